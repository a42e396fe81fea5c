"""Conversion of a job's durable checkpoints into an inventory for recovery."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from baftd.checkpoint.model.divergence import DIVERGED, Divergence
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.daemon.durable.lineage import StoredLineage
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.verify import NO_INSTANCE_ID
from baftd.errors import BaftError, FormatError
from baftd.storage.base.interface import DurableCheckpoint
from baftd.storage.base.tags import Tag

__all__ = ["divergence_tag", "durable_inventory", "read_durable"]


def divergence_tag(checkpoint: CheckpointId, mark: Divergence, now: float) -> Tag:
    """Return the tag that marks a durable checkpoint as diverged."""
    return Tag(DIVERGED, str(checkpoint), checkpoint, now, f"{mark.rank} {mark.tensor}")


def _with_marks(epoch: EpochMetadata, tags: list[Tag]) -> EpochMetadata:
    """Add the marks that `tags` record for checkpoints of `epoch`."""
    marks = []
    for tag in tags:
        if tag.checkpoint.epoch == epoch.token.epoch:
            rank, _, tensor = tag.detail.partition(" ")
            step = tag.checkpoint.step
            marks.append(Divergence(step, step + 1, int(rank) if rank.isdecimal() else 0, tensor or "unknown"))
    return epoch.with_annotations(replace(epoch, divergences=tuple(marks)))


async def read_durable(context: DaemonContext, job: str, problems: list[str] | None = None) -> ShardInventory | None:
    """Return the durable tier's inventory of a job.

    Return None if there is no tier or it is unreadable. The latter is logged and appended to `problems`.
    """
    tier = context.tier
    if tier is None:
        return None
    history = await context.coordinator.history(job)
    try:
        store = await private_store_id(context)
        found, fence = await context.workers.query_storage(lambda: (list(tier.list(job)), _newest_token(context, job)))
        tags = await context.workers.query_storage(tier.tags, job) if found else ()
    except (BaftError, OSError) as error:
        # An unreadable directory must not prevent a restore from memory.
        context.log.warning("durable_unreadable", job=job, why=str(error))
        if problems is not None:
            problems.append(str(error))
        return None
    forgotten = fence if fence is not None and history.find(fence.epoch) is None else None
    is_ancestor = _ancestor_filter(context, job, tags, forgotten) if forgotten is not None else None
    inventory = durable_inventory(found, forgotten, context.node, store, is_ancestor)
    unknown = [tag for tag in tags if tag.kind == DIVERGED and not history.divergence(tag.checkpoint)]
    return replace(inventory, epochs=tuple(_with_marks(epoch, unknown) for epoch in inventory.epochs))


def _ancestor_filter(
    context: DaemonContext, job: str, tags: Iterable[Tag], fence: FencingToken
) -> Callable[[CheckpointId], bool] | None:
    """Return a test for the checkpoints that the epoch of `fence` can descend from, or None if all qualify."""
    try:
        lineage = StoredLineage.from_tags(tags)
    except FormatError as error:
        # Any checkpoint may have been abandoned, so an operator must select one.
        context.log.warning("lineage_damaged", job=job, why=str(error))
        return lambda checkpoint: False
    return lineage.includes if lineage is not None and lineage.epoch <= fence.epoch else None


async def private_store_id(context: DaemonContext) -> str:
    """Return the ID of this node's durable directory if a live node uses a different one, else ""."""
    if context.tier is None or not context.coordinator.is_multi_node:
        return ""
    own = await context.workers.query_storage(context.tier.identity)
    stores = {lease.info.store for lease in await context.coordinator.nodes() if lease.alive}
    return own if stores - {own} else ""


def _newest_token(context: DaemonContext, job: str) -> FencingToken | None:
    assert context.tier is not None
    try:
        return context.tier.newest_token(job)
    except FormatError as error:
        context.log.warning("fence_damaged", job=job, why=str(error))
        return None


def durable_inventory(
    checkpoints: list[DurableCheckpoint],
    fence: FencingToken | None,
    node: str,
    store: str = "",
    is_ancestor: Callable[[CheckpointId], bool] | None = None,
) -> ShardInventory:
    """Build a recovery inventory from a list of durable checkpoints.

    Args:
        checkpoints: The checkpoints in the tier.
        fence: The tier's newest token, if no other source knows its epoch because the state directory was lost. That
            epoch is assumed to start from the newest complete checkpoint before it, and the next epoch is higher.
        node: Name of this node.
        store: ID of the directory if not every node can read it. Its shards are then attributed to `node`.
        is_ancestor: Restricts the checkpoints that the epoch of `fence` is assumed to start from.
    """
    shards: list[StoredShard] = []
    epochs: dict[int, EpochMetadata] = {}
    bad: list[tuple[CheckpointId, int, str]] = []
    highest = 0
    for checkpoint in checkpoints:
        highest = max(highest, checkpoint.checkpoint.step)
        if checkpoint.token is not None and checkpoint.world:
            epochs.setdefault(
                checkpoint.token.epoch, EpochMetadata(checkpoint.token, checkpoint.world, checkpoint.parent)
            )
        if checkpoint.state != "complete" or checkpoint.token is None:
            bad.append((checkpoint.checkpoint, 0, f"durable: {checkpoint.state}: {checkpoint.reason}"))
            continue
        for part in checkpoint.parts:
            shard = ShardMetadata(
                token=checkpoint.token,
                rank=part.rank,
                world=checkpoint.world,
                step=checkpoint.checkpoint.step,
                updates=checkpoint.updates,
                tree_digest=part.tree_digest,
                root_digest=part.root_digest,
                image_length=part.nbytes,
                plan=part.plan,
            )
            location = replace(part, store=store).to_fields()
            shards.append(StoredShard(shard, ShardAddress("durable", node if store else "", location)))
    if fence is not None and fence.epoch not in epochs:
        complete = [
            c for c in checkpoints if c.state == "complete" and c.token is not None and c.token.epoch < fence.epoch
        ]
        if is_ancestor is not None:
            complete = [c for c in complete if is_ancestor(c.checkpoint)]
        newest = max(complete, key=lambda c: c.checkpoint, default=None)
        parent = newest.checkpoint if newest is not None else None
        epochs[fence.epoch] = EpochMetadata(fence, newest.world if newest is not None else 1, parent, revision=-1)
    return ShardInventory(node, NO_INSTANCE_ID, tuple(shards), tuple(epochs.values()), highest, tuple(bad))
