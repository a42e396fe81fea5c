"""Salvaging the snapshots of ranks that died during the copy, so that their last finished step is not lost.

The state that only the dead rank had has been in its slot since the step boundary. The rest is there too if the copy
had finished; otherwise it is taken from the verified shard of a rank that holds the same ranges, on any node. The
result is an ordinary verified shard. Surviving ranks finish their copies when they are notified of the death, so such a
replica may take a moment to appear.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Protocol

import msgpack

from baftd.checkpoint.model.metadata import Held, Ready, ShardFacts
from baftd.checkpoint.node.commands import NodeInstruction, ReceiveSlot, Rescue
from baftd.checkpoint.node.machine import NodeJob
from baftd.checkpoint.node.slots import Slot
from baftd.checkpoint.recovery.codec import inventory_from
from baftd.checkpoint.recovery.salvage import RescuePlan, plan_rescue
from baftd.daemon.job.divergence import DivergenceMonitor
from baftd.daemon.job.verifier import SlotVerifier
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import Context, may_go_unheard
from baftd.daemon.slots.fetch import FetchingJob, fetch_chunks
from baftd.daemon.slots.partial import Begun, complete_from, complete_here, complete_with, read_begun
from baftd.errors import BaftError, Degraded, Unreachable
from baftd.telemetry.counters import Counters
from baftd.telemetry.log import Logger
from baftd.wire.messages.nodes import Holdings, HoldingsRequest, NodeReply

__all__ = ["Rescues"]

PATIENCE = 10.0
"""Seconds that a new attempt waits for ranks that may still produce a replica."""
GIVE_UP = 60.0
"""Seconds after a rank's death during which a replica may still appear."""
LOOK = 0.1
"""Seconds between checks for a local replica."""
ASK = 1.0
"""Seconds between queries to other nodes."""
ASK_WITHIN = 10.0
"""Seconds for another node to answer."""


class SalvagingJob(FetchingJob, Protocol):
    """The parts of `LocalJob` that salvaging uses."""

    context: Context
    clients: ClientTable
    core: NodeJob
    divergence: DivergenceMonitor
    verifier: SlotVerifier
    counters: Counters
    log: Logger
    closed: bool

    def apply(self, ready: Ready[NodeInstruction]) -> None:
        """Execute the output of the state machine."""
        ...


class Rescues:
    """Runs the salvage tasks of one job on this node. Use only on the event loop."""

    def __init__(self, job: SalvagingJob) -> None:
        self._job = job
        self._running: dict[asyncio.Task[None], _Rescue] = {}

    def start(self, order: Rescue) -> None:
        """Complete the slot of a dead rank, or free it if that is impossible."""
        salvage = _Rescue(self._job, order)
        task = self._job.context.tasks.start(salvage.run(), f"salvage of {self._job.name} rank {order.rank}")
        self._running[task] = salvage
        task.add_done_callback(self._running.pop)

    async def settled(self) -> None:
        """Wait for the running tasks. Those that still lack a replica are awaited for at most `SETTLE_TIMEOUT`."""
        clock = self._job.context.clock
        until = clock() + PATIENCE
        while waiting := {task for task, salvage in self._running.items() if salvage.copying or clock() < until}:
            await asyncio.wait(waiting, timeout=LOOK)


class _Rescue:
    """Salvages one slot."""

    def __init__(self, job: SalvagingJob, order: Rescue) -> None:
        self.copying = False
        self._job = job
        self._order = order
        self._shard = order.shard
        self._began = job.context.clock()
        self._asked = float("-inf")
        self._asking: dict[str, asyncio.Task[NodeReply]] = {}
        """Node -> query that it has not answered yet."""
        self._living_elsewhere = False

    async def run(self) -> None:
        job, command, step = self._job, self._order, self._shard.step
        try:
            shard = await self._complete()
            await job.divergence.screen(command.slot, shard)
        except asyncio.CancelledError:
            raise  # the daemon is shutting down; its successor finds the slot unchanged
        except (BaftError, OSError) as error:
            reason = error.message if isinstance(error, BaftError) else str(error)
            job.log.warning("step_not_rescued", rank=command.rank, step=step, why=reason)
            job.apply(job.core.receive_failed(command.rank, command.slot, command.generation))
            return
        finally:
            for task in self._asking.values():
                task.cancel()
        job.counters.add("rescued")
        job.log.info("step_rescued", rank=command.rank, step=step, bytes=shard.image_length)
        job.apply(job.core.rescued(command.rank, command.slot, command.generation, shard))

    async def _complete(self) -> ShardFacts:
        """Complete the snapshot. Raises `BaftError` with the reason if that is impossible."""
        job, command, workers = self._job, self._order, self._job.context.workers
        partial = await workers.urgent(read_begun, job.files.get(command.rank, command.slot))
        if partial.stable_bytes == command.copied:
            return await self._copy(complete_here, partial)
        unreplicated = [place.entry.name for place in plan_rescue(partial.image, {command.rank: partial.image}).own]
        while True:
            self._check_wanted()
            replicas = {} if unreplicated else self._replicas()
            layouts = {
                rank: await workers.urgent(job.files.layout_of, rank, slot.index, shard.tree_digest)
                for rank, (slot, shard) in replicas.items()
            }
            plan = plan_rescue(partial.image, layouts)
            if not plan.own:
                return await self._take(partial, plan, replicas)
            remote = None if unreplicated else await self._elsewhere()
            if remote is not None:
                try:
                    return await self._fetch(partial, remote)
                except (Degraded, Unreachable) as error:  # retry, on this node or another
                    job.log.warning("replica_not_fetched", rank=command.rank, step=self._shard.step, why=error.message)
            if unreplicated or not self._others_may_come():
                names = unreplicated or [place.entry.name for place in plan.own]
                more = f" and {len(names) - 1} more were" if len(names) > 1 else " was"
                raise Degraded(
                    f"the rank died before {names[0]!r}{more} copied, and no other rank has saved the same data."
                )
            await asyncio.sleep(LOOK)

    async def _copy(self, work: Callable[..., ShardFacts], *given: object) -> ShardFacts:
        """Run `work` in a thread. Meanwhile, `SnapshotSalvager.wait` does not time out."""
        self.copying = True
        try:
            return await self._job.context.workers.urgent(work, *given)
        finally:
            self.copying = False

    def _check_wanted(self) -> None:
        view, shard = self._job.core.last_view, self._shard
        if self._job.closed or self._job.core.token != shard.token:
            raise Degraded("a newer run of the job has resumed without it.")
        done = view.committed if view is not None else None
        if done is not None and done.epoch == shard.token.epoch and done.step >= shard.step:
            raise Degraded(f"step {done.step} is already committed.")

    def _others_may_come(self) -> bool:
        """Return True if another rank may still seal the step."""
        job, attempt_id = self._job, self._shard.token.incarnation
        if job.context.clock() - self._began > GIVE_UP:
            return False
        others = [client for client in job.clients.of_job(job.name) if client.rank != self._order.rank]
        return (
            self._living_elsewhere
            or job.verifier.is_busy
            or any(
                client.alive and client.state == "training" and client.incarnation == attempt_id for client in others
            )
        )

    # ------------------------------------------------------------------ replicas on this node

    def _replicas(self) -> dict[int, tuple[Slot, ShardFacts]]:
        """Return the other ranks' verified shards of the same step on this node."""
        found = {}
        for rank, table in self._job.core.tables.items():
            slot = table.content(self._shard.token, self._shard.step)
            if slot is not None and slot.shard is not None and rank != self._order.rank:
                found[rank] = (slot, slot.shard)
        return found

    async def _take(
        self, begun: Begun, plan: RescuePlan, replicas: Mapping[int, tuple[Slot, ShardFacts]]
    ) -> ShardFacts:
        """Copy the missing data from local slots, holding them so that they are not overwritten."""
        job, machine = self._job, self._job.core
        sources = {rank: replicas[rank] for rank in {one.rank for one in plan.taken}}
        in_use = [(rank, slot.index, slot.generation) for rank, (slot, _) in sources.items()]
        for rank, _, _ in in_use:
            machine.send(rank, self._shard.checkpoint)
        try:
            files = {rank: (job.files.get(rank, slot.index), shard.digests) for rank, (slot, shard) in sources.items()}
            return await self._copy(complete_from, begun, plan, files)
        finally:
            for rank, slot, generation in in_use:
                job.apply(machine.sent(rank, slot, generation))

    # ------------------------------------------------------------------ replicas on other nodes

    async def _elsewhere(self) -> Held | None:
        """Find a replica with the same layout in another node's memory."""
        context, shard = self._job.context, self._shard
        if not context.coordinator.several_nodes or context.clock() - self._asked < ASK:
            return None
        self._asked = context.clock()
        try:
            leases = await context.coordinator.nodes()
        except Unreachable:  # the membership is unknown, so assume that ranks are alive
            self._living_elsewhere = True
            return None
        names = [lease.facts.name for lease in leases if lease.alive and lease.facts.name != context.node]
        request = HoldingsRequest(node=context.node, job=self._job.name, rescue=True)
        for name in names:
            if name not in self._asking:
                self._asking[name] = may_go_unheard(context.ask(name, request, timeout=ASK_WITHIN))
        if self._asking:
            # do not let one unresponsive node hide the others' replies
            await asyncio.wait(self._asking.values(), timeout=ASK)
        done = [self._asking.pop(name) for name, task in list(self._asking.items()) if task.done()]
        answers = [task.result() for task in done if not task.cancelled() and task.exception() is None]
        holdings = [answer for answer in answers if isinstance(answer, Holdings)]
        # A node that has not replied may have live ranks.
        self._living_elsewhere = any(one.living for one in holdings) or len(holdings) < len(names)
        found = [held for one in holdings for record in one.inventories for held in _shards_of(record)]
        return next((held for held in found if _same_layout(held.shard, shard)), None)

    async def _fetch(self, begun: Begun, held: Held) -> ShardFacts:
        """Fetch the missing chunks from a remote replica. Existing data is untouched, so a failure can be retried."""
        job, command = self._job, self._order
        self.copying = True
        try:
            target = ReceiveSlot(command.rank, command.slot, command.generation)
            digests = await fetch_chunks(job.context, job, target, held, frozenset(begun.missing))
            return await job.context.workers.urgent(complete_with, begun, digests)
        finally:
            self.copying = False


def _shards_of(record: bytes) -> tuple[Held, ...]:
    return inventory_from(msgpack.unpackb(record)).shards


def _same_layout(one: ShardFacts, other: ShardFacts) -> bool:
    """Return True if both shards are of the same step and store their stable tensors at the same offsets."""
    return (one.token, one.step, one.tree_digest, one.plan) == (other.token, other.step, other.tree_digest, b"")
