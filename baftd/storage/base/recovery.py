"""Convert a job's durable checkpoints, fence and tags into the inputs of the recovery planner."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace

from msgspec import structs

from baftd.checkpoint.model.divergence import DIVERGED, Divergence
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.errors import FormatError
from baftd.storage.base.interface import DurableCheckpoint, Tier
from baftd.storage.base.launch import recover_launch
from baftd.storage.base.lineage import StoredLineage
from baftd.storage.base.rollback import read_rollback
from baftd.storage.base.tags import Tag

__all__ = ["NO_INSTANCE_ID", "StoredJob", "assume_epoch", "divergence_tag", "durable_inventory"]

NO_INSTANCE_ID = "0" * 32
"""The instance ID of an inventory that does not describe a node's memory."""


@dataclass(frozen=True)
class StoredJob:
    """What the durable tier records about one job."""

    checkpoints: Sequence[DurableCheckpoint]
    fence: FencingToken | None
    tags: Sequence[Tag]
    damage: dict[str, str] = field(default_factory=dict)
    """The damaged records that have been needed so far: "fence" or "lineage" -> error message."""
    unread: Sequence[CheckpointId] = ()
    """The further checkpoints, newest first."""
    epochs: Sequence[EpochMetadata] = ()
    """The epochs of those."""

    @classmethod
    def read(cls, tier: Tier, job: str) -> StoredJob:
        """Read the job's manifests, fence and tags. Raise `Degraded` if the tier is unreadable."""
        return cls._read_rest(tier, job, list(tier.list(job)))

    @classmethod
    def read_newest(cls, tier: Tier, job: str, history: History, from_step: int) -> StoredJob:
        """Like `read`, but leave checkpoints `unread` that are before `from_step` or outside the lineage of `history`.

        `inventory` yields the same epochs as after `read`, so any checkpoint that these depend on is read too.
        """
        stored = tier.checkpoint_ids(job)
        epochs = _read_epochs(tier, job, stored)
        newest = {found for found in stored if found.step >= from_step and not history.is_abandoned(found)}
        wanted = newest | {found for found in stored if found.epoch not in epochs}
        described = tier.list(job, only=wanted) if wanted else ()
        unread = [found for found in stored if found not in wanted]
        result = cls._read_rest(tier, job, described, unread)
        return replace(result, epochs=list(epochs.values()))._read_assumed_parent(tier, job, history)

    @classmethod
    def read_only(cls, tier: Tier, job: str, checkpoints: Collection[CheckpointId]) -> StoredJob:
        """Read just `checkpoints`, which `read_newest` has left unread. Those that no longer exist stay `unread`."""
        described = tier.list(job, only=checkpoints)
        vanished = set(checkpoints).difference(found.checkpoint for found in described)
        return cls(described, None, (), unread=sorted(vanished, reverse=True))

    @classmethod
    def _read_rest(
        cls, tier: Tier, job: str, checkpoints: Sequence[DurableCheckpoint], unread: Sequence[CheckpointId] = ()
    ) -> StoredJob:
        damage = {}
        try:
            fence = tier.newest_token(job)
        except FormatError as error:
            fence, damage["fence"] = None, str(error)
        return cls(checkpoints, fence, tier.tags(job) if checkpoints or unread else (), damage, unread)

    def _read_assumed_parent(self, tier: Tier, job: str, history: History) -> StoredJob:
        """Read checkpoints until `assume_epoch` finds the one that it would find among all."""
        fence = self._unknown_fence(history)
        if fence is None:
            return self
        is_ancestor = self.ancestor_filter(fence.epoch)
        stored = self
        for checkpoint in self.unread:
            parent = assume_epoch(fence, stored.checkpoints, is_ancestor).parent
            if parent is not None and parent > checkpoint:
                break
            if checkpoint.epoch < fence.epoch and (is_ancestor is None or is_ancestor(checkpoint)):
                checkpoints = [*stored.checkpoints, *tier.list(job, only=[checkpoint])]
                unread = [other for other in stored.unread if other != checkpoint]
                stored = replace(stored, checkpoints=checkpoints, unread=unread)
        return stored

    def _unknown_fence(self, history: History) -> FencingToken | None:
        """Return the newest token, unless `history` or `epochs` has its epoch."""
        if self.fence is None or history.find(self.fence.epoch) is not None:
            return None
        return None if any(epoch.token.epoch == self.fence.epoch for epoch in self.epochs) else self.fence

    def inventory(self, history: History, node: str, store: str = "") -> ShardInventory:
        """Return the shards, with the epochs and their annotations to merge into `history`. See `durable_inventory`."""
        fence = self._unknown_fence(history)
        is_ancestor = self.ancestor_filter(fence.epoch) if fence is not None else None
        inventory = durable_inventory(self.checkpoints, fence, node, store, is_ancestor)
        unknown = [tag for tag in self.tags if tag.kind == DIVERGED and not history.divergence(tag.checkpoint)]
        by_number = {epoch.token.epoch: epoch for epoch in (*inventory.epochs, *self.epochs)}
        epochs = [_with_marks(epoch, unknown) for epoch in by_number.values()]
        is_launch_known = any(epoch.launch for epoch in history.epochs())
        launch = [] if is_launch_known else recover_launch(self.tags, [*history.epochs(), *epochs])
        return replace(
            inventory,
            epochs=(*epochs, *self._recover_rollback(history, epochs), *launch),
            highest_step=max([inventory.highest_step, *(checkpoint.step for checkpoint in self.unread)]),
            unread=tuple(self.unread),
        )

    def _recover_rollback(self, history: History, epochs: Sequence[EpochMetadata]) -> list[EpochMetadata]:
        """Return the newest epoch with the stored rollback as an annotation, if `history` has lost that."""
        stored = read_rollback(self.tags)
        if stored is None:
            return []
        is_known = any(epoch.rollback and epoch.rollback.epoch >= stored.epoch for epoch in history.epochs())
        newest = max([*history.lineage, *epochs], key=lambda epoch: epoch.token.epoch, default=None)
        if is_known or newest is None:
            return []
        # A record from a later epoch than the head would prevail over the next rollback.
        return [replace(newest, rollback=structs.replace(stored, epoch=min(stored.epoch, newest.token.epoch)))]

    def ancestor_filter(self, head: int) -> Callable[[CheckpointId], bool] | None:
        """Return a test for the checkpoints that the newest epoch, `head`, can descend from, or None if all qualify."""
        try:
            lineage = StoredLineage.from_tags(self.tags)
        except FormatError as error:
            # Any checkpoint may have been abandoned, so an operator must select one.
            self.damage["lineage"] = str(error)
            return lambda checkpoint: False
        return lineage.includes if lineage is not None and lineage.epoch <= head else None


def _read_epochs(tier: Tier, job: str, checkpoints: Collection[CheckpointId]) -> dict[int, EpochMetadata]:
    """Return each epoch by number, from the newest of its `checkpoints` that has an intact header."""
    epochs: dict[int, EpochMetadata] = {}
    left = sorted(checkpoints)
    while left:
        newest = {checkpoint.epoch: checkpoint for checkpoint in left}
        for header in tier.read_headers(job, newest.values()):
            assert header.token is not None
            epochs[header.token.epoch] = EpochMetadata(header.token, header.world, header.parent)
        left = [found for found in left if found.epoch not in epochs and found != newest[found.epoch]]
    return epochs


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


def assume_epoch(
    token: FencingToken, checkpoints: Iterable[DurableCheckpoint], is_ancestor: Callable[[CheckpointId], bool] | None
) -> EpochMetadata:
    """Describe an epoch without a manifest, assuming that it started from the newest complete ancestor before it.

    An unavailable checkpoint counts as complete. Otherwise the assumption would abandon it.
    """
    complete = [c for c in checkpoints if c.state in ("complete", "unavailable") and c.checkpoint.epoch < token.epoch]
    if is_ancestor is not None:
        complete = [c for c in complete if is_ancestor(c.checkpoint)]
    newest = max(complete, key=lambda c: c.checkpoint, default=None)
    parent = newest.checkpoint if newest is not None else None
    return EpochMetadata(token, max(1, newest.world) if newest is not None else 1, parent, revision=-1)


def durable_inventory(
    checkpoints: Sequence[DurableCheckpoint],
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
        epochs[fence.epoch] = assume_epoch(fence, checkpoints, is_ancestor)
    unavailable = tuple((one.checkpoint, one.reason) for one in checkpoints if one.state == "unavailable")
    return ShardInventory(
        node, NO_INSTANCE_ID, tuple(shards), tuple(epochs.values()), highest, tuple(bad), unavailable=unavailable
    )
