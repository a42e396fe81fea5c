"""What the loss of a node would cost a job now, for `baftd status`."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence

from baftd.checkpoint.health.node_loss import cost_of_a_node
from baftd.checkpoint.model.membership import NodeFacts, NodeLease
from baftd.checkpoint.model.metadata import JobView
from baftd.checkpoint.recovery.planner import what_remains
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.recovery.restore import Restorer
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.context import Context
from baftd.errors import BaftError, NoRoom
from baftd.memory import preflight
from baftd.settings import Settings
from baftd.settings.addresses import parse_address
from baftd.wire.messages.nodes import Room, RoomRequest
from baftd.wire.messages.operator import IncompleteStatus, NodeLossStatus

__all__ = ["free_memory", "incomplete", "look_around", "node_loss", "what_is_left"]

LOOK_WITHIN = 5.0
"""Seconds for another node to answer."""


async def what_is_left(
    context: Context, restorer: Restorer, job: JobOnNode, nodes: Sequence[NodeLease]
) -> NodeLossStatus | None:
    """Of a job of which ranks are gone, or that has made nothing of its own yet, as all nodes that live say; None: it
    trains, or that cannot be told now."""
    view, head = job.view, job.core.history.head
    if view is None or head is None or view.finished or not context.coordinator.several_nodes:
        return None
    begins = view.restored is not None and not view.copied_now  # perhaps it needs no copies: each node has all of it
    if all(lease.alive for lease in nodes) and not _lacks_ranks(job) and not begins:
        return None
    try:
        found = await restorer.look(job.name, shards=False, hold=False, quick=True)
        living = {one.rank for holdings in found.holdings.values() for one in holdings.living}
        gone = len(living) < head.world
        if not gone and not begins:
            return None
        found = await restorer.look(job.name, hold=False, quick=True)
        history = await context.coordinator.history(job.name)
        remains = await context.workers.urgent(what_remains, history, found.inventories)
    except BaftError as error:
        job.log.info("remains_not_known", why=error.message)
        return None
    step = remains.safe.step if remains.safe is not None else 0
    reached = max(found.reached, job.reached) if gone else _reached(job, view, ())
    if found.absent or not reached:
        return None  # those that do not answer may have all that seems to be missing
    return NodeLossStatus(
        steps=max(0, reached - step),
        step=step,
        tier=remains.tier,
        seconds=max(0, reached - step) * job.pace.median_step,
        copies=context.settings.redundancy != "none",
        parity=context.settings.redundancy == "parity",
        gone=gone,
        goes_on=remains.newest.step if remains.newest is not None else 0,
    )


def _lacks_ranks(job: JobOnNode) -> bool:
    """Whether ranks of the job's newest start are gone, as far as this node has heard, or none is here."""
    here = [client for client in job.clients.of_job(job.name) if client.token == job.token]
    whole = bool(here) and all(client.alive and client.state == "training" for client in here)
    return not whole or job.token in (job.lost_in, job.withdrawn_in)


def node_loss(context: Context, job: JobOnNode, nodes: Sequence[NodeLease]) -> NodeLossStatus | None:
    """Of a job that trains here and on other nodes; else None. `nodes`: those of the cluster."""
    view, head = job.view, job.core.history.head
    here = [client for client in job.clients.of_job(job.name) if client.token == job.token]
    if view is None or head is None or not context.coordinator.several_nodes:
        return None
    if len(here) >= head.world or _lacks_ranks(job):
        return None
    now = context.clock()
    job.copy_watch.look(view, now)
    copies = context.settings.redundancy != "none"
    stores = {lease.facts.store for lease in nodes if lease.alive}
    found = cost_of_a_node(
        view,
        job.copy_watch,
        reached=_reached(job, view, here),
        now=now,
        copies=copies,
        durable=len(stores) < 2,  # else a part of each durable checkpoint lies on disks of the node that is lost
    )
    waited, why, lacking = found.waited, found.why, incomplete(job)
    if copies and not why and lacking is not None:
        waited, why = lacking.seconds, "no step is complete"
    return NodeLossStatus(
        steps=found.steps,
        step=found.step,
        tier=found.tier,
        seconds=found.steps * job.pace.median_step,
        copies=copies,
        parity=context.settings.redundancy == "parity",
        waited=waited,
        why=why[:4000],
        late=found.late,
    )


def _reached(job: JobOnNode, view: JobView, here: Sequence[Client]) -> int:
    """The newest step that the running start has trained, or began from: what an earlier one had trained beyond that is
    lost already."""
    known = [view.committed, view.line[0].parent] if view.line else [view.committed]
    steps = [checkpoint.step for checkpoint in known if checkpoint is not None]
    return max(0, job.pacing.newest + 1, *steps, *(client.step for client in here))


def incomplete(job: JobOnNode) -> IncompleteStatus | None:
    """Whether the steps of the running start are incomplete in memory, and why."""
    found = job.incomplete.look(job.token.epoch) if job.token is not None else None
    return IncompleteStatus(found.steps, found.seconds, found.why[:4000], found.late) if found is not None else None


def free_memory(settings: Settings) -> int:
    """Bytes of shared memory that slots and copies may still take on this node. Blocks for a moment."""
    try:
        return max(0, preflight.check(settings.shm_dir, own=0).available - settings.memory_reserve)
    except (NoRoom, OSError):
        return 0


async def look_around(context: Context, nodes: Sequence[NodeLease]) -> dict[str, tuple[int | None, str]]:
    """Other live nodes: how many bytes of copies each could keep, and why it could not keep any."""
    others = [lease.facts for lease in nodes if lease.alive and lease.facts.name != context.node]
    found = await asyncio.gather(*(_look(context, one) for one in others))
    return dict(zip((one.name for one in others), found, strict=True))


async def _look(context: Context, node: NodeFacts) -> tuple[int | None, str]:
    """Ask the node, and connect to the port from which shards are fetched."""
    try:
        answer = await context.ask(node.name, RoomRequest(node=context.node), timeout=LOOK_WITHIN)
    except BaftError as error:
        return None, error.message
    free = answer.free if isinstance(answer, Room) else None
    try:
        host, port = parse_address(node.bulk)
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, port), LOOK_WITHIN)
        writer.close()
    except (OSError, ValueError, asyncio.TimeoutError) as error:
        why = os.strerror(error.errno) if isinstance(error, OSError) and error.errno else "no answer"
        return free, f"{node.bulk or 'its port for shards'} cannot be connected to from {context.node}: {why}"
    return free, ""
