"""A job's history: its epochs, their lineage, and its quarantined checkpoints.

Each epoch records its parent, the checkpoint that it resumed from. Following the parents from the newest epoch (the
*head*) gives the *lineage*: the head, then each ancestor up to the step at which training branched off. A checkpoint
outside the lineage is *abandoned*. It is never selected automatically, and a later epoch may reuse its step number. If
an operator opens an epoch from an abandoned checkpoint, that branch becomes the lineage again.

A *provisional* epoch never trains, so it does not branch: its lineage is that of the epoch before it, whatever its
parent. A daemon opens one to persist an older checkpoint while a newer one may still be on a node that is down.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.checkpoint.model.records import Record, checkpoint_from_record, checkpoint_record
from baftd.checkpoint.model.rollback import Rollback, merge_rollbacks
from baftd.errors import FormatError, TryAgain, UsageError

__all__ = ["BadSource", "EpochConflict", "History"]


class EpochConflict(TryAgain):
    """Another caller opened an epoch concurrently. Read the current epoch and retry."""

    code = "epoch_conflict"


@dataclass(frozen=True)
class BadSource:
    """A location of one rank's shard that failed verification. It is not retried automatically.

    Only the coordinator stores these, so no node can bring one back after it was lifted.
    """

    checkpoint: CheckpointId
    rank: int
    tier: str
    node: str
    reason: str

    def to_record(self, kind: str) -> Record:
        """Encode as a history record of `kind`."""
        place = {"rank": self.rank, "tier": self.tier, "node": self.node}
        return {"k": kind, "checkpoint": checkpoint_record(self.checkpoint), **place, "reason": self.reason}


class _Ancestry(NamedTuple):
    """See `History.lineage` and `History.limits`."""

    lineage: tuple[EpochMetadata, ...]
    limits: Mapping[int, int | None]


class History:
    """The epochs, lineage, quarantine and highest step of one job.

    Mutating methods return the records to persist, with fsync, before the change is published. An empty tuple means
    that nothing changed. `History.replay(records)` rebuilds the same history.
    """

    def __init__(self) -> None:
        self._epochs: dict[int, EpochMetadata] = {}
        self._quarantined: dict[CheckpointId, str] = {}
        self._bad: dict[tuple[CheckpointId, int, str, str], BadSource] = {}
        self._highest = 0
        self._traced: _Ancestry | None = None
        """Traced on first use after a change, so that adding many epochs takes linear time."""
        self._damaged_durable: tuple[CheckpointId, ...] | None = None
        """Collected on first use after a change, because every view has it and each rank can have a bad source."""

    def copy(self) -> History:
        """Return a copy that is safe to modify."""
        other = History()
        other._epochs = dict(self._epochs)
        other._quarantined = dict(self._quarantined)
        other._bad = dict(self._bad)
        other._highest = self._highest
        other._traced = self._traced
        other._damaged_durable = self._damaged_durable
        return other

    # ------------------------------------------------------------ queries

    @property
    def epoch(self) -> int:
        """The number of the newest epoch, or 0 for a new job."""
        head = self.head
        return head.token.epoch if head else 0

    @property
    def head(self) -> EpochMetadata | None:
        """The newest epoch."""
        lineage = (self._traced or self._ancestry()).lineage  # Every message asks many times.
        return lineage[0] if lineage else None

    @property
    def token(self) -> FencingToken | None:
        """The token of the newest epoch, which is the only one that may write."""
        head = self.head
        return head.token if head else None

    @property
    def highest_step(self) -> int:
        """The highest step ever seen in any epoch."""
        return self._highest

    @property
    def lineage(self) -> tuple[EpochMetadata, ...]:
        """The head and its ancestors, newest first."""
        return self._ancestry().lineage

    @property
    def quarantined(self) -> dict[CheckpointId, str]:
        """The quarantined checkpoints, with the reason for each."""
        return dict(self._quarantined)

    @property
    def bad_sources(self) -> tuple[BadSource, ...]:
        """The shard locations that failed verification."""
        return tuple(self._bad.values())

    @property
    def damaged_durable(self) -> tuple[CheckpointId, ...]:
        """The checkpoints that have a bad source in the durable tier, which holds each shard only once."""
        if self._damaged_durable is None:
            damaged = {bad.checkpoint for bad in self._bad.values() if bad.tier == "durable"}
            self._damaged_durable = tuple(sorted(damaged))
        return self._damaged_durable

    @property
    def limits(self) -> Mapping[int, int | None]:
        """For each epoch in the lineage, its last step that is in the lineage, or None if all are."""
        return dict(self._ancestry().limits)

    @property
    def rollback(self) -> Rollback | None:
        """What rollbacks have abandoned. It also applies to a head that was opened without a record of its own."""
        merged = None
        for epoch in reversed(self.epochs()):
            is_fresh_start = epoch.parent is None and epoch.revision >= 0 and epoch.rollback is None
            if is_fresh_start:
                break
            merged = merge_rollbacks(merged, epoch.rollback)
        return merged

    def epochs(self) -> tuple[EpochMetadata, ...]:
        """Return all known epochs, oldest first."""
        return tuple(self._epochs[number] for number in sorted(self._epochs))

    def find(self, epoch: int) -> EpochMetadata | None:
        """Return the epoch with this number, if it is known."""
        return self._epochs.get(epoch)

    def in_lineage(self, token: FencingToken, step: int) -> bool:
        """Return True if `step` of the attempt `token` belongs to the head epoch or is one of its ancestors."""
        known = self._epochs.get(token.epoch)
        return known is not None and known.token == token and self._includes(token.epoch, step)

    def is_abandoned(self, checkpoint: CheckpointId) -> bool:
        """Return True if the checkpoint is past a branch point or in an epoch outside the lineage."""
        return not self._includes(checkpoint.epoch, checkpoint.step)

    def descends_from(self, checkpoint: CheckpointId | None, ancestor: CheckpointId) -> bool:
        """Return True if training passed through `ancestor` on its way to `checkpoint`, or they are the same."""
        for epoch in reversed(self.epochs()):
            if checkpoint is not None and checkpoint.epoch == epoch.token.epoch > ancestor.epoch:
                checkpoint = epoch.parent
        return checkpoint is not None and checkpoint.epoch == ancestor.epoch and checkpoint >= ancestor

    def last_descendant(self, checkpoint: CheckpointId) -> int:
        """Return the newest epoch whose lineage includes the checkpoint."""
        descendants: set[int] = set()
        for epoch in self.epochs():
            parent = epoch.parent
            if parent and (parent >= checkpoint if parent.epoch == checkpoint.epoch else parent.epoch in descendants):
                descendants.add(epoch.token.epoch)
        return max(descendants, default=checkpoint.epoch)

    def divergence(self, checkpoint: CheckpointId) -> Divergence | None:
        """Return the divergence that marks the checkpoint, if any."""
        epoch = self._epochs.get(checkpoint.epoch)
        return epoch.divergence(checkpoint.step) if epoch is not None else None

    def order(self, checkpoint: CheckpointId) -> tuple[int, int]:
        """Return the sort key for checkpoints in the lineage. A higher step is newer."""
        return (checkpoint.step, checkpoint.epoch)

    def valid(self, checkpoint: CheckpointId | None) -> CheckpointId | None:
        """Return the checkpoint if it is in the lineage and not quarantined, else None."""
        if checkpoint is None or self.is_abandoned(checkpoint) or checkpoint in self._quarantined:
            return None
        return checkpoint

    def valid_replicated(self, replicated: ReplicatedCheckpoint | None) -> ReplicatedCheckpoint | None:
        """Return `replicated` if its checkpoint is `valid`, else None."""
        return replicated if replicated is not None and self.valid(replicated.checkpoint) is not None else None

    def _includes(self, epoch: int, step: int) -> bool:
        limits = self._ancestry().limits
        if epoch not in limits:
            return False
        limit = limits[epoch]
        return limit is None or step <= limit

    def _ancestry(self) -> _Ancestry:
        if self._traced is None:
            self._traced = _trace_ancestry(self._epochs)
        return self._traced

    # ------------------------------------------------------------ updates

    def open_epoch(
        self,
        token: FencingToken,
        *,
        world: int,
        parent: CheckpointId | None,
        expected: int,
        rollback: Rollback | None = None,
    ) -> tuple[Record, ...]:
        """Open an epoch by compare-and-set: `expected` must be the newest epoch, and `token` must be the next one.

        Reopening the head with the same token and parent changes nothing.

        Raises:
            EpochConflict: The newest epoch is not `expected`.
            UsageError: The token or the parent is invalid.
        """
        head = self.head
        if head is not None and head.token == token and head.world == world:
            if head.parent == parent:
                return ()
            raise EpochConflict(f"fencing epoch {token.epoch} is already open with parent {head.parent}, not {parent}.")
        if self.epoch != expected:
            raise EpochConflict(
                f"fencing epoch conflict: expected the newest to be {expected}, but it is {self.epoch}."
            )
        if token.epoch != expected + 1:
            raise UsageError(f"fencing epoch {token.epoch} cannot follow fencing epoch {expected}.")
        if any(known.token.incarnation == token.incarnation for known in self._epochs.values()):
            raise UsageError(
                f"attempt ID {token.incarnation} was already used by an earlier fencing epoch of this job.",
                hint="Set a new BAFTD_INCARNATION for every run or restart of a job.",
            )
        if parent is not None and self.is_abandoned(parent) and parent.epoch not in self._epochs:
            raise UsageError(f"cannot resume from {parent}: fencing epoch {parent.epoch} is not in the job's history.")
        return self._add(EpochMetadata(token, world, parent, rollback=rollback))

    def reparent(self, token: FencingToken, parent: CheckpointId | None) -> tuple[Record, ...]:
        """Give the head an older parent because the planned one failed verification.

        The caller must ensure that the epoch has not trained a step yet.

        Raises:
            UsageError: `token` is not the head's, or `parent` is not an older checkpoint in the lineage.
        """
        head = self.head
        if head is None or head.token != token:
            raise UsageError(f"fencing epoch {token.epoch} is not the newest.")
        if head.parent == parent:
            return ()
        if head.parent is None or parent is None or parent.step >= head.parent.step or self.is_abandoned(parent):
            raise UsageError(
                f"fencing epoch {token.epoch} cannot fall back from {head.parent or 'a fresh start'} to "
                f"{parent or 'a fresh start'}: the fallback must be an older checkpoint in the job's lineage."
            )
        return self._add(replace(head, parent=parent, revision=head.revision + 1))

    def observe_step(self, step: int) -> tuple[Record, ...]:
        """Record that training has reached `step`."""
        if step <= self._highest:
            return ()
        self._highest = step
        return ({"k": "highest", "step": step},)

    def quarantine(self, checkpoint: CheckpointId, reason: str) -> tuple[Record, ...]:
        """Exclude the checkpoint from all future restores. The first reason is kept."""
        if checkpoint in self._quarantined:
            return ()
        self._quarantined[checkpoint] = reason
        return ({"k": "quarantine", "checkpoint": checkpoint_record(checkpoint), "reason": reason},)

    def quarantine_source(self, bad: BadSource) -> tuple[Record, ...]:
        """Exclude one location of a rank's shard. Other locations of the same shard stay usable."""
        key = (bad.checkpoint, bad.rank, bad.tier, bad.node)
        if key in self._bad:
            return ()
        self._bad[key] = bad
        self._damaged_durable = None
        return (bad.to_record("bad_source"),)

    def lift_source(self, bad: BadSource) -> tuple[Record, ...]:
        """Allow a quarantined location again, because it was read and found intact."""
        if self._bad.pop((bad.checkpoint, bad.rank, bad.tier, bad.node), None) is None:
            return ()
        self._damaged_durable = None
        return (bad.to_record("source_verified"),)

    def find_bad_source(self, checkpoint: CheckpointId, rank: int, tier: str, node: str) -> BadSource | None:
        """Return the recorded failure of this shard location, if any."""
        return self._bad.get((checkpoint, rank, tier, node))

    def merge(self, epochs: Iterable[EpochMetadata]) -> tuple[Record, ...]:
        """Merge epochs from a node manifest or a durable manifest. Known information takes precedence.

        An unknown epoch is added even if it is newer than the head, which is how a wiped coordinator recovers its head.
        An epoch that is known under another token is left unchanged, and the other token's shards are never restored.
        If one token has two parents, the later revision wins, and otherwise the older parent, as the conservative
        choice. Annotations accumulate.
        """
        records: list[Record] = []
        for epoch in sorted(epochs, key=lambda e: e.token.epoch):
            known = self._epochs.get(epoch.token.epoch)
            if known is None:
                records += self._add(epoch)
            elif known.token == epoch.token and known != epoch:
                merged = epoch.with_annotations(known) if _supersedes(epoch, known) else known.with_annotations(epoch)
                if merged != known:
                    records += self._add(merged)
        return tuple(records)

    def overwrite(self, lineage: Iterable[EpochMetadata]) -> tuple[Record, ...]:
        """Apply the coordinator's lineage, even where it contradicts the known history.

        An earlier revision of a known epoch is ignored. It comes from a coordinator that has lost its newest writes.
        """
        records: list[Record] = []
        for epoch in sorted(lineage, key=lambda e: e.token.epoch):
            known = self._epochs.get(epoch.token.epoch)
            if known == epoch:
                continue
            if known is not None and known.token == epoch.token:
                epoch = (
                    known.with_annotations(epoch) if known.revision > epoch.revision else epoch.with_annotations(known)
                )
            if known != epoch:
                records += self._add(epoch)
        return tuple(records)

    # ------------------------------------------------------------ records

    def to_records(self) -> tuple[Record, ...]:
        """Return the minimal records that describe the history, for journal compaction."""
        records: list[Record] = [{"k": "epoch", **epoch.to_record()} for epoch in self.epochs()]
        records += [
            {"k": "quarantine", "checkpoint": checkpoint_record(checkpoint), "reason": reason}
            for checkpoint, reason in self._quarantined.items()
        ]
        records += [bad.to_record("bad_source") for bad in self._bad.values()]
        if self._highest:
            records.append({"k": "highest", "step": self._highest})
        return tuple(records)

    @classmethod
    def replay(cls, records: Iterable[Record]) -> History:
        """Rebuild a history from journal records, ignoring other record kinds.

        Raise `FormatError` for a malformed one.
        """
        history = cls()
        for record in records:
            history.apply(record)
        return history

    def apply(self, record: Record) -> None:
        """Replay one record. Raise `FormatError` if it is malformed."""
        try:
            kind = record["k"]
            if kind == "epoch":
                self._add(EpochMetadata.from_record(record))
            elif kind == "highest":
                self._highest = max(self._highest, int(record["step"]))
            elif kind in ("quarantine", "bad_source", "source_verified"):
                checkpoint = checkpoint_from_record(record["checkpoint"])
                if checkpoint is None:
                    raise FormatError("malformed quarantine record: it has no checkpoint")
                if kind == "quarantine":
                    self.quarantine(checkpoint, str(record["reason"]))
                    return
                place = int(record["rank"]), str(record["tier"]), str(record["node"])
                source = BadSource(checkpoint, *place, str(record["reason"]))
                if kind == "bad_source":
                    self.quarantine_source(source)
                else:
                    self.lift_source(source)
        except (KeyError, TypeError, ValueError) as error:
            raise FormatError(f"malformed history record: {error!r}") from error

    def _add(self, metadata: EpochMetadata) -> tuple[Record, ...]:
        self._epochs[metadata.token.epoch] = metadata
        self._traced = None
        if metadata.parent is not None:
            self._highest = max(self._highest, metadata.parent.step)
        return ({"k": "epoch", **metadata.to_record()},)


def _trace_ancestry(epochs: Mapping[int, EpochMetadata]) -> _Ancestry:
    """Follow the parents from the newest epoch."""
    if not epochs:
        return _Ancestry((), {})
    lineage: list[EpochMetadata] = []
    limits: dict[int, int | None] = {}
    epoch, limit = max(epochs), None
    while True:
        limits[epoch] = limit
        known = epochs.get(epoch)
        if known is None:  # An unknown ancestor: its limit is known, but its own ancestors are not.
            break
        lineage.append(known)
        if known.token.is_provisional and epoch - 1 in epochs:
            epoch, limit = epoch - 1, None
        elif known.parent is None or known.parent.epoch in limits:
            break
        else:
            epoch, limit = known.parent.epoch, known.parent.step
    return _Ancestry(tuple(lineage), limits)


def _supersedes(candidate: EpochMetadata, other: EpochMetadata) -> bool:
    """Return True if `candidate` should replace `other` as the record of their epoch."""
    if candidate.revision != other.revision or candidate.parent == other.parent:
        return candidate.revision > other.revision
    return candidate.parent is None or (other.parent is not None and candidate.parent.step < other.parent.step)
