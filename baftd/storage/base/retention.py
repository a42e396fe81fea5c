"""The retention policy: select the durable checkpoints to delete. Does no I/O.

A checkpoint is *required*, *optional* or expired. Required ones stay even if the store is full: the newest few, pins,
milestones, and the last good step before a divergence. `to_delete` selects all others. Of those, `Policy.decide` spares
the optional ones: those that a script or an operator has asked for, and a few older ones to roll back to. They are
*shed*, the least valuable first, when the store runs short of space.

Nodes with separate stores decide separately, and a checkpoint is useless unless all of them keep it. The decision
therefore depends on manifests and tags, which are the same in every store, and ages do not depend on a node's clock.
Only the free space differs, so a store that sheds a checkpoint has the others delete it too.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from baftd.checkpoint.model.cadence import crosses
from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.errors import UsageError
from baftd.storage.base.interface import DurableCheckpoint
from baftd.storage.base.paths import checkpoint_of
from baftd.storage.base.tags import PIN, Tag

__all__ = ["Decision", "Limits", "Policy", "requested_tag", "shed_tag", "stored_bytes", "to_delete"]

DEFAULT_KEEP = 3
"""The recent checkpoints that are required, unless the user has set a limit."""
MAX_REQUESTED = 100
"""Bounds a job's requested checkpoints, and its recent ones if a framework keeps all. A bucket is never full."""
ROLLBACK_PERIODS = (3600.0, 86400.0)
"""Seconds. For each, a checkpoint of about that age is kept, and the one that will replace it."""
MIN_AGE_SHARE = 0.75
"""A checkpoint replaces an older one at this share of the period, so the age stays within 0.75 to 1.75 periods."""
SPARE_WRITES = 2
"""Optional checkpoints leave room for this many more: a periodic one, and a final save that follows it at once."""
FREE_SHARE = 0.25
"""They also leave this share of their own size free, so that a job with many does not fill the store for the next."""

ABANDONED = "abandoned"
"""Tag kind. `created` starts the grace period. `detail` is the last epoch that descended from the checkpoint, so that
a branch that is restored and abandoned again gets a new period."""
REQUESTED = "requested"
"""Kind of the tag of a checkpoint that a script or an operator has asked for."""
SHED = "shed"
"""Kind of the tag of an optional checkpoint that makes room for a write. All writers to the store obey it."""
_TAG_VERSION = "v1"


def requested_tag(checkpoint: CheckpointId, now: float) -> Tag:
    """Return the tag that makes a checkpoint optional instead of expired."""
    return Tag(REQUESTED, str(checkpoint), checkpoint, now, _TAG_VERSION)


def shed_tag(checkpoint: CheckpointId, writing: CheckpointId, now: float) -> Tag:
    """Return the tag of a checkpoint that makes room for `writing`. It refers to step 0, to outlive the checkpoint."""
    return Tag(SHED, str(checkpoint), CheckpointId(checkpoint.epoch, 0), now, _shed_detail(writing))


def _shed_detail(writing: CheckpointId) -> str:
    return f"{_TAG_VERSION} {writing}"


def stored_bytes(stored: DurableCheckpoint) -> int:
    """Return the size of the part of a checkpoint that is in this store."""
    return sum(part.nbytes for part in stored.parts) if stored.elsewhere else stored.nbytes


@dataclass(frozen=True)
class Limits:
    """The numbers of checkpoints that follow from `durable_keep` and a framework's own option."""

    required: int
    recent: int
    """The recent checkpoints to keep if there is space, including the required ones."""
    is_set_by_user: bool
    """No checkpoint is kept for its age, or because it was requested."""

    @classmethod
    def of(cls, durable_keep: int | None, framework: FrameworkLimit | None = None) -> Limits:
        """Return the limits of a job. `durable_keep` is None for "auto", and otherwise takes precedence."""
        if durable_keep is not None:
            return cls(durable_keep, durable_keep, is_set_by_user=True)
        if framework is None:
            return cls(DEFAULT_KEEP, DEFAULT_KEEP, is_set_by_user=False)
        recent = framework.count or MAX_REQUESTED
        return cls(min(recent, DEFAULT_KEEP), recent, is_set_by_user=bool(framework.count) and not framework.is_default)

    @property
    def min_space(self) -> int:
        """Return the number of checkpoints that must fit in the store, including the one that is being written."""
        return self.required + 1

    @property
    def full_space(self) -> int:
        """Return the number that must fit so that a steady job sheds nothing, without requested ones and pins."""
        aged = 0 if self.is_set_by_user else 2 * len(ROLLBACK_PERIODS)
        return self.recent + aged + SPARE_WRITES


@dataclass(frozen=True)
class Decision:
    """What one retention pass does in one store."""

    expired: list[CheckpointId]
    """To delete now, oldest first."""
    optional: dict[CheckpointId, int]
    """To keep while there is space, the least valuable first, with the bytes that each takes in this store."""
    requested: frozenset[CheckpointId]
    new_tags: list[Tag]
    stale_tags: list[Tag]
    write_bytes: int
    """The space that the next checkpoint is expected to take in this store."""
    spans_stores: bool
    has_shed_for_write: bool
    """Some pass has already shed checkpoints for the write that is in progress."""

    def to_shed(self, free: float, *, is_over_quota: bool = False) -> list[CheckpointId]:
        """Return the optional checkpoints to delete.

        Args:
            free: `Tier.free_bytes` without the expired checkpoints, or infinity.
            is_over_quota: The write does not fit, whatever `free` says. That happens to all ranks at once, and only the
                first may cost checkpoints.
        """
        held = sum(self.optional.values())
        is_in_vain = free + held <= 0  # Other data has used up the store's reserve.
        if is_in_vain or (is_over_quota and self.has_shed_for_write):
            return []
        share = FREE_SHARE
        if is_over_quota:
            free, share = min(free, 0), 0
        selected = []
        for checkpoint, nbytes in self.optional.items():
            if free >= max(SPARE_WRITES * self.write_bytes, share * held):
                break
            selected.append(checkpoint)
            free += nbytes
            held -= nbytes
        return selected


@dataclass(frozen=True)
class Policy:
    """The settings `durable_keep` (None for "auto"), `durable_keep_every` and `abandoned_retention`."""

    keep: int | None
    keep_every: int
    grace_period: float

    def decide(
        self,
        checkpoints: Sequence[DurableCheckpoint],
        tags: Sequence[Tag],
        history: History,
        now: float,
        *,
        in_use: Collection[CheckpointId] = (),
        writing: CheckpointId | None = None,
        full: bool = False,
    ) -> Decision:
        """Classify a job's checkpoints in one store. `in_use` are required. See `to_delete` for the last arguments."""
        checkpoints = sorted(checkpoints, key=lambda stored: stored.checkpoint)
        by_id = {stored.checkpoint: stored for stored in checkpoints}
        limits = Limits.of(self.keep, _newest_framework_limit(checkpoints, history))
        in_grace, new_tags = self._grace_periods(checkpoints, tags, history, now)
        pins = [tag.checkpoint for tag in tags if tag.kind == PIN]
        diverged = {checkpoint for checkpoint in by_id if history.divergence(checkpoint)}
        parents = [epoch.parent for epoch in history.lineage if epoch.parent]
        branch_ends = in_grace if self.keep is not None else _newest_of_each_branch(in_grace, limits.required + 1)
        unneeded = to_delete(
            checkpoints,
            keep_last=limits.required,
            keep_every=self.keep_every,
            pinned={*in_use, *pins, *branch_ends},
            abandoned=history.is_abandoned,
            quarantined=list(history.quarantined),
            diverged=diverged,
            keep_before=[parent for parent in parents if history.divergence(parent)],
            current_epoch=history.epoch,
            writing=writing,
            full=full,
        )

        complete = [stored for stored in checkpoints if stored.state == "complete"]
        intact = [stored for stored in complete if stored.checkpoint not in history.quarantined]
        off_lineage = diverged.union(filter(history.is_abandoned, by_id))
        requested = frozenset(tag.checkpoint for tag in tags if tag.kind == REQUESTED)
        shed = [tag for tag in tags if tag.kind == SHED and tag.detail.partition(" ")[0] == _TAG_VERSION]
        may_stay = set(unneeded).difference(checkpoint_of(tag.name) for tag in shed)
        worth_keeping = _worth_keeping(intact, limits, requested, in_grace, off_lineage)
        optional = [checkpoint for checkpoint in worth_keeping if checkpoint in may_stay]
        newest = complete[-1] if complete else None
        # An optional checkpoint may be known only by its header, which has its size in all stores together.
        local_share = stored_bytes(newest) / newest.nbytes if newest and newest.nbytes else 1
        return Decision(
            expired=sorted(set(unneeded).difference(optional)),
            optional={checkpoint: round(local_share * by_id[checkpoint].nbytes) for checkpoint in optional},
            requested=requested,
            new_tags=new_tags,
            stale_tags=[tag for tag in shed if writing is None and checkpoint_of(tag.name) not in by_id],
            write_bytes=stored_bytes(newest) if newest else 0,
            spans_stores=newest is not None and bool(newest.elsewhere),
            has_shed_for_write=writing is not None and any(tag.detail == _shed_detail(writing) for tag in shed),
        )

    def _grace_periods(
        self, checkpoints: Sequence[DurableCheckpoint], tags: Sequence[Tag], history: History, now: float
    ) -> tuple[dict[CheckpointId, str], list[Tag]]:
        """Return the branch of each abandoned checkpoint in its grace period, and the tags that start new periods."""
        abandoned_at = {(tag.checkpoint, tag.detail): tag.created for tag in tags if tag.kind == ABANDONED}
        in_grace: dict[CheckpointId, str] = {}
        new_tags = []
        for stored in checkpoints:
            checkpoint = stored.checkpoint
            if stored.state == "incomplete" or not history.is_abandoned(checkpoint):
                continue
            branch = str(history.last_descendant(checkpoint))
            if now - abandoned_at.get((checkpoint, branch), now) >= self.grace_period:
                continue
            in_grace[checkpoint] = branch
            if (checkpoint, branch) not in abandoned_at:
                new_tags.append(Tag(ABANDONED, str(checkpoint), checkpoint, now, branch))
        return in_grace, new_tags


def _newest_framework_limit(checkpoints: Sequence[DurableCheckpoint], history: History) -> FrameworkLimit | None:
    """Return the last limit that a manifest records. One that was written after the trainers had gone has none."""
    lineage = (stored for stored in reversed(checkpoints) if not history.is_abandoned(stored.checkpoint))
    return next((stored.framework_limit for stored in lineage if stored.framework_limit), None)


def _newest_of_each_branch(branch_of: Mapping[CheckpointId, str], count: int) -> list[CheckpointId]:
    """Return the checkpoints that undo a rollback. The rest of a branch must not keep a full store from saving."""
    branches: dict[str, list[CheckpointId]] = {}
    for checkpoint in sorted(branch_of):
        branches.setdefault(branch_of[checkpoint], []).append(checkpoint)
    return [checkpoint for branch in branches.values() for checkpoint in branch[-count:]]


def _worth_keeping(
    intact: Sequence[DurableCheckpoint],
    limits: Limits,
    requested: Collection[CheckpointId],
    in_grace: Collection[CheckpointId],
    off_lineage: Collection[CheckpointId],
) -> list[CheckpointId]:
    """Return those of the sorted checkpoints that should stay if there is space, the least valuable first."""
    good = [stored for stored in intact if stored.checkpoint not in off_lineage]
    others = [stored.checkpoint for stored in intact if stored.checkpoint in off_lineage]
    abandoned = [checkpoint for checkpoint in others if checkpoint in in_grace]
    recent = [stored.checkpoint for stored in good[-limits.recent :]]
    if limits.is_set_by_user:
        return [*abandoned, *recent]
    aged = sorted({checkpoint for period in ROLLBACK_PERIODS for checkpoint in _spaced_by(good, period)})
    candidates = [*others, *(stored.checkpoint for stored in good)]
    asked_for = [checkpoint for checkpoint in candidates if checkpoint in requested][-MAX_REQUESTED:]
    # A checkpoint that is kept for several reasons has the value of the last.
    rank = {checkpoint: index for index, checkpoint in enumerate([*abandoned, *recent, *aged, *asked_for])}
    return sorted(rank, key=rank.__getitem__)


def _spaced_by(checkpoints: Sequence[DurableCheckpoint], period: float) -> Iterator[CheckpointId]:
    """Yield one of the sorted checkpoints that is about `period` seconds older than the last, and its successors.

    A checkpoint reaches an age only if it is kept while it is younger, so the first one of each hour or day stays until
    a later such one is old enough. Those periods are fixed in Unix time. A store that lacks some checkpoints, because
    its node has joined later, therefore keeps all that the other stores keep.
    """
    first_of_period: dict[float, DurableCheckpoint] = {}
    for stored in checkpoints:
        first_of_period.setdefault(stored.written_at // period, stored)
    for _, stored in sorted(first_of_period.items(), reverse=True):
        yield stored.checkpoint
        if checkpoints[-1].written_at - stored.written_at >= MIN_AGE_SHARE * period:
            return


def to_delete(
    checkpoints: Sequence[DurableCheckpoint],
    *,
    keep_last: int,
    keep_every: int = 0,
    pinned: Collection[CheckpointId] = (),
    abandoned: Callable[[CheckpointId], bool] = lambda _: False,
    quarantined: Collection[CheckpointId] = (),
    diverged: Collection[CheckpointId] = (),
    keep_before: Collection[CheckpointId] = (),
    current_epoch: int,
    writing: CheckpointId | None = None,
    full: bool = False,
) -> list[CheckpointId]:
    """Return the checkpoints of one job that are not required, oldest first.

    Abandoned, quarantined, damaged and incomplete checkpoints do not count toward `keep_last`. Abandoned ones are
    deleted once the current epoch has a finite checkpoint of its own, except for milestones (the caller pins them
    during their grace period). Quarantined and damaged ones are deleted once `keep_last` newer finite ones
    exist, and incomplete ones once a newer complete one exists. Unavailable ones neither count nor are deleted. Nothing
    but the remains of failed writes is deleted unless the lineage has a complete checkpoint.

    Args:
        keep_last: Number of complete checkpoints to keep, at least 1.
        keep_every: Also keep the first complete checkpoint at or after each multiple of this step, on every branch. 0
            disables it.
        pinned: Checkpoints that are never deleted.
        abandoned: Returns whether a checkpoint is past the step that a later epoch resumed from.
        quarantined: Checkpoints that failed verification.
        diverged: These do not count toward `keep_last`, and one is kept only while it is the newest.
        keep_before: Keep the newest finite checkpoint before each of these.
        current_epoch: The epoch of the running attempt.
        writing: The checkpoint that is being written. One write runs at a time, so all earlier ones have ended, and
            what they left incomplete is deleted.
        full: That write does not fit, so nothing may wait for it. Abandoned checkpoints then need only a finite one
            in the lineage, and quarantined and damaged ones only a newer finite one.
    """
    if keep_last < 1:
        raise UsageError(f"durable retention must keep at least 1 checkpoint, not {keep_last}")
    if keep_every < 0:
        raise UsageError(f"durable retention step multiple must not be negative, got {keep_every}; 0 disables it")
    protected = set(pinned)
    protected.update(found.checkpoint for found in checkpoints if found.in_use)
    protected.update(_in_state(checkpoints, "unavailable"))
    bad = set(quarantined)
    complete = sorted(checkpoint for checkpoint in _in_state(checkpoints, "complete") if checkpoint not in bad)
    lineage = [checkpoint for checkpoint in complete if not abandoned(checkpoint)]
    failed: set[CheckpointId] = set()
    if writing is not None:
        protected.add(writing)
        failed = _failed_writes(checkpoints, writing, current_epoch) - protected
    if not lineage:
        return sorted(failed)

    newest = lineage[-1]
    finite = [checkpoint for checkpoint in lineage if checkpoint not in diverged]
    kept = {newest, *finite[-keep_last:], *_newest_before_each(finite, keep_before)}
    if keep_every:
        kept.update(_milestones(complete, keep_every, abandoned))

    current_epoch_has_finite = any(checkpoint.epoch >= current_epoch for checkpoint in finite)
    may_delete_abandoned = current_epoch_has_finite or (full and bool(finite))
    successors_needed = 1 if full else keep_last
    expired: list[CheckpointId] = []
    for found in checkpoints:
        checkpoint = found.checkpoint
        if checkpoint in kept or checkpoint in protected:
            continue
        if checkpoint in failed:
            remove = True
        elif abandoned(checkpoint):
            remove = may_delete_abandoned
        elif found.state == "incomplete":
            remove = checkpoint < newest
        elif found.state == "damaged" or checkpoint in bad:
            successors = sum(other > checkpoint for other in finite)
            remove = successors >= successors_needed
        else:
            remove = True
        if remove:
            expired.append(checkpoint)
    return sorted(expired)


def _in_state(checkpoints: Sequence[DurableCheckpoint], state: str) -> list[CheckpointId]:
    return [found.checkpoint for found in checkpoints if found.state == state]


def _failed_writes(
    checkpoints: Sequence[DurableCheckpoint], writing: CheckpointId, current_epoch: int
) -> set[CheckpointId]:
    """Return the incomplete checkpoints that precede `writing` or belong to an earlier epoch."""
    incomplete = _in_state(checkpoints, "incomplete")
    return {checkpoint for checkpoint in incomplete if checkpoint < writing or checkpoint.epoch < current_epoch}


def _newest_before_each(
    checkpoints: Sequence[CheckpointId], limits: Collection[CheckpointId]
) -> Iterator[CheckpointId]:
    """Yield the newest of the sorted `checkpoints` before each limit that has one."""
    for limit in limits:
        if earlier := [checkpoint for checkpoint in checkpoints if checkpoint < limit]:
            yield earlier[-1]


def _milestones(
    checkpoints: Sequence[CheckpointId], every: int, abandoned: Callable[[CheckpointId], bool]
) -> Iterator[CheckpointId]:
    """Yield those of the sorted `checkpoints` that are the first of their branch to reach a multiple of `every`.

    Deleting the others does not change the result.
    """
    trunk = 0  # the newest step so far that has not been abandoned
    for before, checkpoint in zip((None, *checkpoints), checkpoints, strict=False):
        previous = before.step if before is not None and before.epoch == checkpoint.epoch else trunk
        if crosses(min(previous, checkpoint.step - 1), checkpoint.step, every):
            yield checkpoint
        if not abandoned(checkpoint):
            trunk = checkpoint.step
