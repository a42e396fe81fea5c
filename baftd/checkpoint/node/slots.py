"""The lifecycle of one rank's slots on one node.

    FREE ──grant──▶ FILLING ──seal──▶ SEALED ──digest──▶ VERIFIED
      ▲               │ skip, writer dead  │ digest mismatch  │ no longer needed, and not held
      └───────────────┴────────────────────┴──────────────────┘

A slot is granted to one writer, once, under a generation number. The grant invalidates the old contents. Only that
writer's seal, skip or exit ends the grant, because a stale process may keep writing for as long as it is alive.

A device copy can outlive the grant: one that is queued behind a stalled stream writes whenever the stream continues. A
slot is therefore *reserved* for a device rank's process from the grant until that process seals it with no copy left in
the queue, or exits. A reserved slot can be read and freed as usual, but only that process may fill it.

The *disposition* of a verified slot (`SlotTable.disposition`) follows from the coordinator's latest view. A slot that
holds the newest commit, or is being persisted, sent or restored, is never overwritten. A slot is never freed merely
because newer slots exist, only because a newer step is committed or its own step is aborted, quarantined or abandoned.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

from baftd.checkpoint.model.ids import FencingToken, WriterId
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.records import Record, token_from_record, token_record
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.errors import FormatError

__all__ = [
    "DAEMON",
    "Backing",
    "Disposition",
    "DispositionReason",
    "Slot",
    "SlotHeaderInfo",
    "SlotTable",
    "rebuild_table",
    "slot_record",
    "table_records",
]

DAEMON = WriterId(0, 0)
"""The writer of a slot that the daemon fills itself, when it fetches a shard for a restore."""


@dataclass(frozen=True)
class SlotHeaderInfo:
    """The contents of a slot header as read by the daemon. `shard` and `writer` are set unless the slot is FREE."""

    state: SlotState
    generation: int
    shard: ShardMetadata | None = None
    writer: WriterId | None = None
    has_boundary_digest: bool = False
    """The slot is FILLING and holds all data that is unique to its rank. See `baftd.checkpoint.recovery.salvage`."""
    copied: int = 0
    """Bytes of stable tensors that are also present: their copy had finished, and nothing can have modified them
    since.
    """


class Backing(Enum):
    """Whether a slot has memory. See `baftd.checkpoint.node.pool`."""

    UNBACKED = "no memory"
    BACKING = "being allocated"
    BACKED = "allocated"
    RELEASING = "being released"


class Disposition(Enum):
    """What may be done with a slot's contents."""

    KEEP = "keep"
    """The contents are the newest commit, in use, or still undecided, and must be kept."""
    ROTATE = "rotate"
    """May be overwritten if no slot is free: unreported, abandoned, or only useful if a node fails right now."""
    FREE = "free"
    """The contents are no longer needed."""


class DispositionReason(Enum):
    """The reason for a slot's disposition, with a description for logs and status output."""

    EMPTY = Disposition.FREE, "free"
    GRANTED = Disposition.KEEP, "granted"
    DIGESTING = Disposition.KEEP, "being verified"
    PERSIST = Disposition.KEEP, "pinned (persist)"
    SEND = Disposition.KEEP, "pinned (send)"
    RESTORE = Disposition.KEEP, "pinned (restore)"
    COMMITTED = Disposition.KEEP, "newest committed"
    LAST_FINITE = Disposition.KEEP, "the last finite checkpoint"
    FALLBACK = Disposition.KEEP, "from before the loss scaler's last applied update"
    LAST_CLEAN = Disposition.KEEP, "the last checkpoint with finite normalization statistics"
    COPYING = Disposition.KEEP, "being replicated"
    COPIED = Disposition.KEEP, "newest replicated"
    UNHEARD = Disposition.KEEP, "waiting for the coordinator"
    AHEAD = Disposition.KEEP, "from a fencing epoch that the coordinator does not know yet"
    WAITING = Disposition.KEEP, "waiting for the other ranks"
    UNREPORTED = Disposition.ROTATE, "not reported yet"
    LEFT = Disposition.ROTATE, "abandoned"
    UNDO = Disposition.ROTATE, "abandoned, kept so that the rollback can be undone"
    PREEMPTIBLE = Disposition.ROTATE, "superseded, still read by a background transfer"
    LIGHT = Disposition.ROTATE, "needed by auxiliary-state replicas"
    ABANDONED = Disposition.FREE, "abandoned"
    QUARANTINED = Disposition.FREE, "quarantined"
    SUPERSEDED = Disposition.FREE, "a newer step is committed"
    DEAD = Disposition.FREE, "aborted: a rank has no snapshot of this step"

    def __init__(self, disposition: Disposition, description: str) -> None:
        self.fate = disposition
        self.words = description


class Lineage(Protocol):
    """The part of `History` that is needed to determine a slot's disposition."""

    @property
    def epoch(self) -> int: ...

    def in_lineage(self, token: FencingToken, step: int) -> bool: ...


@dataclass
class Slot:
    """One slot. The fields after `state` describe the grant (FILLING) or the contents (SEALED, VERIFIED)."""

    index: int
    generation: int = 0
    state: SlotState = SlotState.FREE
    writer: WriterId | None = None
    token: FencingToken | None = None
    step: int | None = None
    shard: ShardMetadata | None = None
    reported: bool = False
    """A memory report has been sent, so the coordinator may know about these contents."""
    acked: bool = False
    """The coordinator has acknowledged that report."""
    obsolete: bool = False
    """The coordinator has declared the step aborted or superseded. This is final, even while the slot is held."""
    persisting: bool = False
    """A durable write is reading the slot."""
    sending: int = 0
    """The number of transfers to other nodes that are reading the slot."""
    preemptible: int = 0
    """How many of those transfers may be interrupted when training needs the slot."""
    undo: bool = False
    """The slot holds the checkpoint that was the newest when a rollback abandoned it."""
    is_fallback: bool = False
    """The slot is superseded, but holds the newest checkpoint before `SlotTable.keep_before`."""
    in_doubt: bool = False
    """The step was being replicated when the coordinator was lost, so other nodes may consider it the newest
    replicated.
    """
    backs_aux_replicas: bool = False
    """Other nodes hold or are receiving this step's auxiliary state. Those replicas rely on the tensors in this
    slot.
    """
    suspect: bool = False
    """The bytes may not match their digests, so the trainer must not reuse them in its next snapshot."""
    unreadable: str = ""
    """Why a SEALED slot could not be digested yet."""
    retired: bool = False
    """The slot belongs to an older layout. It is no longer granted, and is removed once it is free."""
    dead_writer: WriterId | None = None
    """The process that died while filling the slot, if the daemon is salvaging it."""
    reserved_for: WriterId | None = None
    """The process whose device may still write to the slot."""
    backing: Backing = Backing.BACKED
    """Only a FREE slot can lack memory."""

    @property
    def is_backed(self) -> bool:
        """True if the slot has all its memory."""
        return self.backing is Backing.BACKED

    def accepts(self, writer: WriterId) -> bool:
        """Return True unless the slot is reserved for another process."""
        return self.reserved_for in (None, writer)

    def clear(self) -> None:
        """Reset the grant and the contents, but keep the generation and the reservation."""
        self.state, self.writer, self.token, self.step, self.shard = SlotState.FREE, None, None, None, None
        self.dead_writer = None
        self.reported = self.acked = self.obsolete = self.persisting = self.in_doubt = self.backs_aux_replicas = (
            self.undo
        ) = False
        self.sending = self.preemptible = 0
        self.suspect, self.unreadable = False, ""
        self.is_fallback = False


@dataclass
class SlotTable:
    """The slots of one rank on one node. Bookkeeping only: `SlotAllocator` issues the commands."""

    rank: int
    slots: dict[int, Slot] = field(default_factory=dict)
    keep_before: int = field(default=0, kw_only=True)
    """See `SlotAllocator.keep_before`."""
    removed: dict[int, int] = field(default_factory=dict)
    """The generations of removed slots. A recreated slot continues from there, so that late messages cannot match
    it.
    """
    rank_removed: bool = False
    """The rank does not run here in the current attempt, its slots are removed, and the daemon has been notified."""

    def __iter__(self) -> Iterator[Slot]:
        return iter(self.slots.values())

    # ------------------------------------------------------------ layout

    def set_active(self, indices: Iterable[int]) -> list[Slot]:
        """Make `indices` the active slots, creating missing ones and retiring the rest.

        Return the newly retired slots.
        """
        wanted = set(indices)
        self.rank_removed = False
        for index in sorted(wanted - set(self.slots)):
            self.slots[index] = Slot(index, self.removed.pop(index, 0))
        retired = []
        for slot in self:
            if slot.index not in wanted and not slot.retired:
                slot.retired = True
                retired.append(slot)
            elif slot.index in wanted:
                slot.retired = False
        return retired

    def remove(self, index: int) -> None:
        """Forget a slot whose file is being removed or is missing."""
        self.removed[index] = self.slots.pop(index).generation

    # ------------------------------------------------------------ queries

    def filling(self, writer: WriterId) -> Slot | None:
        """Return the slot that is granted to this writer, if any."""
        return next((s for s in self if s.state is SlotState.FILLING and s.writer == writer), None)

    def find(self, token: FencingToken, step: int) -> Slot | None:
        """Return the verified slot that holds `step` of the attempt `token`, if any."""
        return next(
            (s for s in self.verified_slots() if s.shard and s.shard.token == token and s.shard.step == step), None
        )

    def verified_slots(self) -> Iterator[Slot]:
        """Iterate over the verified slots."""
        return (s for s in self if s.state is SlotState.VERIFIED and s.shard is not None)

    def live_steps(self, token: FencingToken) -> tuple[int, ...]:
        """Return the sealed or verified steps of the attempt `token` that can still be committed.

        Aborted and superseded steps are excluded, even if a hold keeps them in memory for a while.
        """
        steps = [
            slot.shard.step
            for slot in self.slots.values()
            if slot.shard is not None
            and not slot.obsolete
            and slot.state >= SlotState.SEALED
            and slot.shard.token == token
        ]
        return tuple(sorted(steps))

    # ------------------------------------------------------------ disposition

    def reason_from_view(self, shard: ShardMetadata, slot: Slot, lineage: Lineage, view: JobView) -> DispositionReason:
        """Classify a verified shard according to the coordinator's view, ignoring local holds."""
        in_lineage = lineage.in_lineage(shard.token, shard.step)
        checkpoint = shard.checkpoint
        if in_lineage:
            if checkpoint == view.restored:
                return DispositionReason.RESTORE
            if checkpoint == view.committed:
                return DispositionReason.COMMITTED
            if checkpoint == view.last_finite:
                return DispositionReason.LAST_FINITE
        if checkpoint in view.quarantined:
            return DispositionReason.QUARANTINED
        if not in_lineage:
            if shard.token.epoch > lineage.epoch:
                return DispositionReason.AHEAD
            if view.has_own_commit:
                return DispositionReason.ABANDONED
            return DispositionReason.UNDO if slot.undo else DispositionReason.LEFT
        if view.committed is not None and shard.step < view.committed.step:
            return DispositionReason.SUPERSEDED
        if shard.token == view.token:
            if slot.obsolete or shard.step in view.aborted:
                return DispositionReason.DEAD
            if not slot.reported:
                return DispositionReason.UNREPORTED
        return DispositionReason.WAITING

    def reason(self, slot: Slot, lineage: Lineage, view: JobView | None) -> DispositionReason:
        """Return why the slot must be kept or may be reused. `view` is None before the first coordinator view."""
        state, shard = slot.state, slot.shard
        if state is SlotState.FREE:
            return DispositionReason.EMPTY
        if state is SlotState.FILLING:
            return DispositionReason.GRANTED
        if state is SlotState.SEALED or shard is None:
            return DispositionReason.DIGESTING
        if slot.persisting:
            return DispositionReason.PERSIST
        if slot.sending > slot.preemptible:
            return DispositionReason.SEND
        if view is None:
            return DispositionReason.UNHEARD
        reason = self.reason_from_view(shard, slot, lineage, view)
        if reason.fate is not Disposition.KEEP and shard.checkpoint in view.persisting:
            return DispositionReason.PERSIST
        # A new coordinator knows of no newer commit, so it reports a superseded slot as aborted.
        if reason in (DispositionReason.SUPERSEDED, DispositionReason.DEAD):
            if shard.checkpoint == view.peer:
                return DispositionReason.COPIED
            if slot.in_doubt or shard.checkpoint == view.replicating:
                return DispositionReason.COPYING
            if slot.is_fallback and not slot.retired:
                return DispositionReason.FALLBACK
            if shard.checkpoint == view.last_clean and not slot.retired:
                return DispositionReason.LAST_CLEAN
            if slot.sending:
                return DispositionReason.PREEMPTIBLE
            if slot.backs_aux_replicas and not slot.retired and reason is DispositionReason.SUPERSEDED:
                return DispositionReason.LIGHT
        return DispositionReason.SEND if slot.sending else reason

    def disposition(self, slot: Slot, lineage: Lineage, view: JobView | None) -> Disposition:
        """Return what may be done with the slot."""
        return self.reason(slot, lineage, view).fate

    def describe_slot(self, slot: Slot, lineage: Lineage, view: JobView | None) -> str:
        """Describe the slot's contents and the reason why they are kept."""
        reason = self.reason(slot, lineage, view)
        if reason is DispositionReason.EMPTY:
            return reason.words if slot.is_backed else slot.backing.value
        if reason is DispositionReason.GRANTED:
            return f"granted to {slot.writer} for {'its next step' if slot.step is None else f'step {slot.step}'}"
        if slot.shard is None:
            return reason.words
        return f"step {slot.shard.step} of fencing epoch {slot.shard.token.epoch}: {reason.words}"

    def choose(self, lineage: Lineage, view: JobView | None, fitting: Collection[int] | None = None) -> Slot | None:
        """Return the slot to grant next, or None.

        Prefer a free slot, then one with abandoned contents, then the one with the oldest unreported step.

        Retired and unbacked slots are never chosen. If `fitting` is given, only those slots are considered. The newest
        step is never overwritten before it is reported: a caller may be waiting for it, and its replacement would be
        overwritten in turn.
        """
        usable = [s for s in self if s.is_backed and not s.retired and (fitting is None or s.index in fitting)]
        free = [s for s in usable if s.state is SlotState.FREE]
        if free:
            return min(free, key=lambda s: (s.generation, s.index))
        reusable = [
            s
            for s in usable
            if self.disposition(s, lineage, view) is not Disposition.KEEP
            and not self._is_newest_unreported(s, lineage, view)
        ]
        if not reusable:
            return None

        def order(s: Slot) -> tuple[int, ...]:
            assert s.shard is not None
            return (
                lineage.in_lineage(s.shard.token, s.shard.step),
                s.undo,
                s.sending,
                s.shard.token.epoch,
                s.shard.step,
            )

        return min(reusable, key=order)

    def _is_newest_unreported(self, slot: Slot, lineage: Lineage, view: JobView | None) -> bool:
        """Return True if the slot holds the rank's newest step and that step has not been reported."""
        shard = slot.shard
        if shard is None or self.reason(slot, lineage, view) is not DispositionReason.UNREPORTED:
            return False
        return self.live_steps(shard.token)[-1:] == (shard.step,)

    def describe(self, lineage: Lineage, view: JobView | None) -> list[str]:
        """Return one line for each slot that has memory or is getting it, for `baftd status`."""
        return [
            f"slot {slot.index}: {slot.state.name} {self.describe_slot(slot, lineage, view)}"
            for slot in sorted(self, key=lambda s: s.index)
            if slot.backing is not Backing.UNBACKED
        ]


# ---------------------------------------------------------------- journal


def slot_record(kind: str, rank: int, slot: Slot) -> Record:
    """Return the journal record of a slot transition. `kind` is "grant", "verified" or "free"."""
    record: Record = {"k": kind, "rank": rank, "slot": slot.index, "gen": slot.generation}
    if slot.reserved_for is not None:
        record["reserved"] = [slot.reserved_for.pid, slot.reserved_for.start]
    if kind == "grant":
        writer = slot.dead_writer or slot.writer  # A restarted daemon finds this writer dead and restarts the salvage.
        assert writer is not None
        assert slot.token is not None
        record["writer"] = [writer.pid, writer.start]
        record["token"] = token_record(slot.token)
    elif kind == "verified":
        assert slot.shard is not None
        record["shard"] = slot.shard.to_record()
        if slot.undo:
            record["undo"] = True
        if slot.is_fallback:
            record["fallback"] = True
    return record


def table_records(table: SlotTable) -> list[Record]:
    """Return the minimal records that describe the table, for journal compaction.

    Sealed slots rely on their headers. A reserved one keeps its grant record, because headers have no reservation.
    """
    kinds = {SlotState.FREE: "free", SlotState.VERIFIED: "verified"}
    removed = [Slot(index, generation) for index, generation in table.removed.items()]
    return [
        slot_record(kinds.get(slot.state, "grant"), table.rank, slot)
        for slot in (*removed, *table)
        if slot.state is not SlotState.SEALED or (slot.reserved_for is not None and slot.token is not None)
    ]


def rebuild_table(
    table: SlotTable, records: Iterable[Record], headers: Mapping[int, SlotHeaderInfo | None]
) -> list[Record]:
    """Fill an empty table from the journal and from newer information in the slot headers. Return new journal records.

    The journal decides who may write to a slot, and a header counts only under the generation that the journal granted.
    If records were lost (the journal does not know the slot or its generation), the header alone is used and the
    contents are verified again.

    A FILLING header does not show that a snapshot has begun, because a standby snapshot writes one too. The grant
    counts as unused until the trainer repeats its `Begin`.

    Raises:
        FormatError: A record is malformed.
    """
    known: set[int] = set()
    for record in records:
        if record.get("k") in ("grant", "verified", "free") and record.get("rank") == table.rank:
            known.add(_replay(table, record))
    for index in [index for index in table.slots if index not in headers]:
        table.remove(index)
    written: list[Record] = []
    for index, header in headers.items():
        slot = table.slots.setdefault(index, Slot(index))
        if index not in known or (header is not None and header.generation > slot.generation):
            slot.clear()
            if header is not None:
                _restore_from_header(slot, header)
        elif slot.state is SlotState.VERIFIED:
            if header is None or header.generation != slot.generation or not _matches_header(slot, header):
                slot.clear()
        elif slot.state is SlotState.FILLING and header is not None and header.generation == slot.generation:
            _restore_seal(slot, header)
        if slot.state is SlotState.FILLING and slot.writer == DAEMON:
            slot.clear()
        if slot.state is SlotState.FREE:
            written.append(slot_record("free", table.rank, slot))
    return written


def _replay(table: SlotTable, record: Record) -> int:
    try:
        index, generation = int(record["slot"]), int(record["gen"])
        slot = table.slots.setdefault(index, Slot(index))
        slot.clear()
        slot.generation = generation
        slot.reserved_for = WriterId(*map(int, record["reserved"])) if "reserved" in record else None
        if record["k"] == "grant":
            pid, start = record["writer"]
            slot.state, slot.writer, slot.token = (
                SlotState.FILLING,
                WriterId(pid, start),
                token_from_record(record["token"]),
            )
        elif record["k"] == "verified":
            slot.shard = ShardMetadata.from_record(record["shard"])
            slot.state, slot.step = SlotState.VERIFIED, slot.shard.step
            slot.undo = bool(record.get("undo"))
            slot.is_fallback = bool(record.get("fallback"))
        return index
    except (KeyError, TypeError, ValueError) as error:
        raise FormatError(f"malformed slot record: {error!r}") from error


def _restore_from_header(slot: Slot, header: SlotHeaderInfo) -> None:
    slot.generation = header.generation
    if header.state is SlotState.FILLING and header.shard is not None and header.writer is not None:
        slot.state, slot.writer, slot.token = SlotState.FILLING, header.writer, header.shard.token
    else:
        _restore_seal(slot, header)


def _restore_seal(slot: Slot, header: SlotHeaderInfo) -> None:
    if header.state in (SlotState.SEALED, SlotState.VERIFIED) and header.shard is not None:
        slot.state, slot.shard, slot.step = SlotState.SEALED, header.shard, header.shard.step


def _matches_header(slot: Slot, header: SlotHeaderInfo) -> bool:
    shard = slot.shard
    return (
        shard is not None
        and header.shard is not None
        and header.state in (SlotState.SEALED, SlotState.VERIFIED)
        and (header.shard.token, header.shard.rank, header.shard.step) == (shard.token, shard.rank, shard.step)
    )
