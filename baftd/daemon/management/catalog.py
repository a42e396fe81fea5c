"""Collect a job's checkpoints and tags from all nodes, and resolve the step that a user has named.

A restore's survey asks another question: which shards can be loaded. It reopens the job on every node, reports its
history to the coordinator, and leaves out the nodes that have no part in the newest steps. A catalog changes nothing,
lists one entry per checkpoint instead of one per shard, and names all silent nodes, because a removal needs them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import LOADS, Kinds
from baftd.daemon.runtime.fanout import ask_node, ask_nodes, gather_all
from baftd.daemon.runtime.stores import nodes_by_store
from baftd.errors import BaftError, Unreachable, UsageError
from baftd.storage.base.tags import PIN
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes import NodeRequest
from baftd.wire.messages.nodes.management import CatalogEntry, CatalogRequest, NodeCatalog, WireTag

__all__ = ["Catalog", "broadcast", "noting_on_error", "read_catalog", "select_checkpoint"]


METADATA_TIMEOUT = 60.0
"""Seconds for a node to answer a request that moves no shard data."""


async def broadcast(
    context: DaemonContext,
    nodes: Iterable[str],
    request: NodeRequest,
    timeout: float = METADATA_TIMEOUT,
    *,
    follow: Kinds = (),
) -> None:
    """Send a request to several daemons and wait until all have acknowledged it."""
    (await ask_nodes(context, nodes, request, Ack, timeout, follow=follow)).raise_first_error()


@contextmanager
def noting_on_error(change: str) -> Iterator[None]:
    """Add a sentence about what has already changed to an error of the block."""
    try:
        yield
    except BaftError as error:
        error.message += f" {change}"
        raise


@dataclass(frozen=True)
class Catalog:
    """What the cluster holds of one job."""

    job: str
    nodes: dict[str, NodeCatalog]
    stores: list[str]
    """One node for each distinct durable directory or object store."""
    offline: list[str]

    @property
    def exists(self) -> bool:
        """Return whether any node has a trace of the job."""
        return any(node.exists for node in self.nodes.values())

    @property
    def checkpoints(self) -> set[CheckpointId]:
        """Return the checkpoints of all tiers, complete or not."""
        return {CheckpointId(*entry.checkpoint) for node in self.nodes.values() for entry in node.entries}

    @property
    def tags(self) -> set[WireTag]:
        """Return the tags of all stores."""
        return {tag for node in self.nodes.values() for tag in node.tags}

    @property
    def pins(self) -> set[tuple[CheckpointId, str]]:
        """Return (checkpoint, name) for every pin."""
        return {(CheckpointId(*tag.checkpoint), tag.name) for tag in self.tags if tag.kind == PIN}

    def entries(self, checkpoint: CheckpointId, tier: str) -> dict[str, CatalogEntry]:
        """Return, by node, the parts of a checkpoint in `tier` ("memory" or "durable")."""
        return {
            name: entry
            for name, node in self.nodes.items()
            for entry in node.entries
            if entry.tier == tier and CheckpointId(*entry.checkpoint) == checkpoint
        }

    def is_durable(self, checkpoint: CheckpointId) -> bool:
        """Return whether the reachable stores together hold every shard of a checkpoint."""
        complete = [entry for entry in self.entries(checkpoint, "durable").values() if not entry.problem]
        return bool(complete) and len({rank for entry in complete for rank in entry.ranks}) == complete[0].world

    def resolve(self, step: int, epoch: int | None) -> CheckpointId:
        """Return the checkpoint of `step`. Raise `UsageError` if there is none, or more than one."""
        self.check_exists()
        return select_checkpoint(self.job, self.checkpoints, step, epoch, "checkpoint")

    def check_exists(self) -> None:
        """Raise `UsageError` for an unknown job."""
        if not self.exists:
            raise UsageError(f"there is no job named {self.job}.", hint="`baftd list` shows all jobs.")


def select_checkpoint(
    job: str, candidates: Collection[CheckpointId], step: int, epoch: int | None, noun: str
) -> CheckpointId:
    """Return the only candidate with this step and epoch. `noun` names the candidates in the `UsageError`."""
    matches = sorted(one for one in candidates if one.step == step and epoch in (None, one.epoch))
    if not matches:
        in_epoch = f" in fencing epoch {epoch}" if epoch is not None else ""
        raise UsageError(
            f"job {job} has no {noun} at step {step}{in_epoch}.", hint=f"`baftd list --job {job}` shows its {noun}s."
        )
    if len(matches) > 1:
        epochs = ", ".join(str(one.epoch) for one in matches)
        raise UsageError(
            f"step {step} of job {job} exists in fencing epochs {epochs}.", hint="Choose one with --epoch."
        )
    return matches[0]


async def read_catalog(context: DaemonContext, job: str, *, from_step: int = 0) -> Catalog:
    """Ask every live node about a job, as `CatalogRequest`. Raise `Degraded` if a node cannot read its durable tier."""
    leases = await context.coordinator.nodes(sure=True)
    nodes: dict[str, NodeCatalog] = {}

    async def ask(node: str, *, durable: bool) -> bool:
        request = CatalogRequest(node=context.node, job=job, durable=durable, from_step=from_step)
        try:
            nodes[node] = await ask_node(context, node, request, NodeCatalog, METADATA_TIMEOUT, follow=LOADS)
        except BaftError as error:
            if node == context.node:
                raise
            if not isinstance(error, Unreachable):
                error.message = f"node {node}: {error.message}"
                raise
            context.log.warning("node_does_not_answer", job=job, node=node, why=str(error))
        return node in nodes

    async def ask_group(members: list[str]) -> None:
        """Read the store through the first member that answers, and only the memory of the others."""
        remaining = iter(members)
        for node in remaining:
            if await ask(node, durable=True):
                break
        await gather_all(ask(node, durable=False) for node in remaining)

    await gather_all(ask_group(members) for members in nodes_by_store(context, leases))
    stores = sorted(name for name, node in nodes.items() if node.durable)
    return Catalog(job, nodes, stores, sorted(lease.info.name for lease in leases if lease.info.name not in nodes))
