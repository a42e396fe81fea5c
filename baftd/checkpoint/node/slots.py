"""The lifecycle of one rank's slots on one node.

    FREE ──grant──▶ FILLING ──seal──▶ SEALED ──digest──▶ VERIFIED
      ▲               │ skip, writer dead  │ digest mismatch  │ no longer needed, and not held
      └───────────────┴────────────────────┴──────────────────┘

A slot is granted to one writer, once, under a generation number. The grant invalidates the old contents. Only that
writer's seal, skip or exit ends the grant, because a stale process may keep writing for as long as it is alive.

The *disposition* of a verified slot (`SlotTable.disposition`) follows from the coordinator's latest view. A slot that
holds the newest commit, or is being persisted, sent or restored, is never overwritten. A slot is never freed merely
because newer slots exist, only because a newer step is committed or its own step is aborted, quarantined or abandoned.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Protocol

from baftd.checkpoint.model.ids import Token
from baftd.checkpoint.model.metadata import JobView, Record, ShardFacts, Writer, token_from, token_record
from baftd.checkpoint.model.slot_state import SlotState
from baftd.errors import FormatError

__all__ = [
    "DAEMON",
    "Fate",
    "HeaderFacts",
    "Reason",
    "Slot",
    "SlotTable",
    "rebuild_table",
    "slot_record",
    "table_records",
]

DAEMON = Writer(0, 0)
"""The writer of a slot that the daemon fills itself, when it fetches a shard for a restore."""


@dataclass(frozen=True)
class HeaderFacts:
    """The contents of a slot header as read by the daemon. `shard` and `writer` are set unless the slot is FREE."""

    state: SlotState
    generation: int
    shard: ShardFacts | None = None
    writer: Writer | None = None
    marked: bool = False
    """The slot is FILLING and holds all data that is unique to its rank. See `baftd.checkpoint.recovery.salvage`."""
    copied: int = 0
    """Bytes of stable tensors that are also present: their copy had finished, and nothing can have modified them
    since.
    """


class Fate(Enum):
    """What may be done with a slot's contents."""

    KEEP = "keep"
    """The contents are the newest commit, in use, or still undecided, and must be kept."""
    ROTATE = "rotate"
    """May be overwritten if no slot is free: unreported, abandoned, or only useful if a node fails right now."""
    FREE = "free"
    """The contents are no longer needed."""


class Reason(Enum):
    """The reason for a slot's disposition, with a description for logs and status output."""

    EMPTY = Fate.FREE, "free"
    GRANTED = Fate.KEEP, "granted"
    DIGESTING = Fate.KEEP, "being verified"
    PERSIST = Fate.KEEP, "pinned (persist)"
    SEND = Fate.KEEP, "pinned (send)"
    RESTORE = Fate.KEEP, "pinned (restore)"
    COMMITTED = Fate.KEEP, "newest committed"
    LAST_FINITE = Fate.KEEP, "the last finite checkpoint"
    COPYING = Fate.KEEP, "being replicated"
    COPIED = Fate.KEEP, "newest replicated"
    UNHEARD = Fate.KEEP, "waiting for the coordinator"
    AHEAD = Fate.KEEP, "from an epoch that the coordinator does not know yet"
    WAITING = Fate.KEEP, "waiting for the other ranks"
    UNREPORTED = Fate.ROTATE, "not reported yet"
    LEFT = Fate.ROTATE, "abandoned"
    UNDO = Fate.ROTATE, "abandoned, kept so that the rollback can be undone"
    PREEMPTIBLE = Fate.ROTATE, "superseded, still read by a background transfer"
    LIGHT = Fate.ROTATE, "needed by auxiliary-state replicas"
    ABANDONED = Fate.FREE, "abandoned"
    QUARANTINED = Fate.FREE, "quarantined"
    SUPERSEDED = Fate.FREE, "a newer step is committed"
    DEAD = Fate.FREE, "aborted: a rank has no snapshot of this step"

    def __init__(self, fate: Fate, words: str) -> None:
        self.fate = fate
        self.words = words


class Line(Protocol):
    """The part of `History` that is needed to determine a slot's disposition."""

    @property
    def epoch(self) -> int: ...

    def on_line(self, token: Token, step: int) -> bool: ...


@dataclass
class Slot:
    """One slot. The fields after `state` describe the grant (FILLING) or the contents (SEALED, VERIFIED)."""

    index: int
    generation: int = 0
    state: SlotState = SlotState.FREE
    writer: Writer | None = None
    token: Token | None = None
    step: int | None = None
    shard: ShardFacts | None = None
    reported: bool = False
    """A memory report has been sent, so the coordinator may know about these contents."""
    answered: bool = False
    """The coordinator has acknowledged that report."""
    dead: bool = False
    """The coordinator has declared the step aborted or superseded. This is final, even while the slot is held."""
    persisting: bool = False
    """A durable write is reading the slot."""
    sending: int = 0
    """The number of transfers to other nodes that are reading the slot."""
    preemptible: int = 0
    """How many of those transfers may be interrupted when training needs the slot."""
    undo: bool = False
    """The slot holds the checkpoint that was the newest when a rollback abandoned it."""
    doubted: bool = False
    """The step was being replicated when the coordinator was lost, so other nodes may consider it the newest
    replicated.
    """
    light: bool = False
    """Other nodes hold or are receiving this step's auxiliary state. Those replicas rely on the tensors in this
    slot.
    """
    retired: bool = False
    """The slot belongs to an older layout. It is no longer granted, and is removed once it is free."""
    left_by: Writer | None = None
    """The process that died while filling the slot, if the daemon is salvaging it."""

    def clear(self) -> None:
        """Reset the grant and the contents, but keep the generation."""
        self.state, self.writer, self.token, self.step, self.shard = SlotState.FREE, None, None, None, None
        self.left_by = None
        self.reported = self.answered = self.dead = self.persisting = self.doubted = self.light = self.undo = False
        self.sending = self.preemptible = 0


@dataclass
class SlotTable:
    """The slots of one rank on one node. Bookkeeping only: `NodeStateMachine` issues the commands."""

    rank: int
    slots: dict[int, Slot] = field(default_factory=dict)
    removed: dict[int, int] = field(default_factory=dict)
    """The generations of removed slots. A recreated slot continues from there, so that late messages cannot match
    it.
    """
    gone: bool = False
    """The rank does not run here in the current attempt, its slots are removed, and the daemon has been notified."""

    def __iter__(self) -> Iterator[Slot]:
        return iter(self.slots.values())

    # ------------------------------------------------------------ layout

    def lay(self, indices: Iterable[int]) -> list[Slot]:
        """Make `indices` the active slots, creating missing ones and retiring the rest. Return the newly retired
        slots.
        """
        wanted = set(indices)
        self.gone = False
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

    def filling(self, writer: Writer) -> Slot | None:
        """Return the slot that is granted to this writer, if any."""
        return next((s for s in self if s.state is SlotState.FILLING and s.writer == writer), None)

    def content(self, token: Token, step: int) -> Slot | None:
        """Return the verified slot that holds `step` of the attempt `token`, if any."""
        return next((s for s in self.contents() if s.shard and s.shard.token == token and s.shard.step == step), None)

    def contents(self) -> Iterator[Slot]:
        """Iterate over the verified slots."""
        return (s for s in self if s.state is SlotState.VERIFIED and s.shard is not None)

    def held(self, token: Token) -> tuple[int, ...]:
        """Return the sealed or verified steps of the attempt `token` that can still be committed.

        Aborted and superseded steps are excluded, even if a hold keeps them in memory for a while.
        """
        steps = [
            slot.shard.step
            for slot in self.slots.values()
            if slot.shard is not None and not slot.dead and slot.state >= SlotState.SEALED and slot.shard.token == token
        ]
        return tuple(sorted(steps))

    # ------------------------------------------------------------ disposition

    def judge(self, shard: ShardFacts, slot: Slot, line: Line, view: JobView) -> Reason:
        """Classify a verified shard according to the coordinator's view, ignoring local holds."""
        in_lineage = line.on_line(shard.token, shard.step)
        checkpoint = shard.checkpoint
        if in_lineage:
            if checkpoint == view.restored:
                return Reason.RESTORE
            if checkpoint == view.committed:
                return Reason.COMMITTED
            if checkpoint == view.last_finite:
                return Reason.LAST_FINITE
        if checkpoint in view.quarantined:
            return Reason.QUARANTINED
        if not in_lineage:
            if shard.token.epoch > line.epoch:
                return Reason.AHEAD
            if view.begun:
                return Reason.ABANDONED
            return Reason.UNDO if slot.undo else Reason.LEFT
        if view.committed is not None and shard.step < view.committed.step:
            return Reason.SUPERSEDED
        if shard.token == view.token:
            if slot.dead or shard.step in view.dead:
                return Reason.DEAD
            if not slot.reported:
                return Reason.UNREPORTED
        return Reason.WAITING

    def reason(self, slot: Slot, line: Line, view: JobView | None) -> Reason:
        """Return why the slot must be kept or may be reused. `view` is None before the first coordinator view."""
        state, shard = slot.state, slot.shard
        if state is SlotState.FREE:
            return Reason.EMPTY
        if state is SlotState.FILLING:
            return Reason.GRANTED
        if state is SlotState.SEALED or shard is None:
            return Reason.DIGESTING
        if slot.persisting:
            return Reason.PERSIST
        if slot.sending > slot.preemptible:
            return Reason.SEND
        if view is None:
            return Reason.UNHEARD
        reason = self.judge(shard, slot, line, view)
        if reason.fate is not Fate.KEEP and shard.checkpoint in view.persisting:
            return Reason.PERSIST
        # A new coordinator knows of no newer commit, so it reports a superseded slot as aborted.
        if reason in (Reason.SUPERSEDED, Reason.DEAD):
            if shard.checkpoint == view.peer:
                return Reason.COPIED
            if slot.doubted or shard.checkpoint == view.copying:
                return Reason.COPYING
            if slot.sending:
                return Reason.PREEMPTIBLE
            if slot.light and not slot.retired and reason is Reason.SUPERSEDED:
                return Reason.LIGHT
        return Reason.SEND if slot.sending else reason

    def fate(self, slot: Slot, line: Line, view: JobView | None) -> Fate:
        """Return what may be done with the slot."""
        return self.reason(slot, line, view).fate

    def why(self, slot: Slot, line: Line, view: JobView | None) -> str:
        """Describe the slot's contents and the reason why they are kept."""
        reason = self.reason(slot, line, view)
        if reason is Reason.EMPTY:
            return reason.words
        if reason is Reason.GRANTED:
            return f"granted to {slot.writer} for {'its next step' if slot.step is None else f'step {slot.step}'}"
        if slot.shard is None:
            return reason.words
        return f"step {slot.shard.step} of epoch {slot.shard.token.epoch}: {reason.words}"

    def choose(self, line: Line, view: JobView | None, fitting: Collection[int] | None = None) -> Slot | None:
        """Return the slot to grant next, or None: a free slot, else abandoned contents, else the oldest unreported
        step.

        Retired slots are never chosen. If `fitting` is given, only those slots are considered. The newest step is never
        overwritten before it is reported: a caller may be waiting for it, and its replacement would be overwritten in
        turn.
        """
        usable = [s for s in self if not s.retired and (fitting is None or s.index in fitting)]
        free = [s for s in usable if s.state is SlotState.FREE]
        if free:
            return min(free, key=lambda s: (s.generation, s.index))
        reusable = [s for s in usable if self.fate(s, line, view) is not Fate.KEEP and not self._is_news(s, line, view)]
        if not reusable:
            return None

        def order(s: Slot) -> tuple[int, ...]:
            assert s.shard is not None
            return (line.on_line(s.shard.token, s.shard.step), s.undo, s.sending, s.shard.token.epoch, s.shard.step)

        return min(reusable, key=order)

    def _is_news(self, slot: Slot, line: Line, view: JobView | None) -> bool:
        """Return True if the slot holds the rank's newest step and that step has not been reported."""
        shard = slot.shard
        if shard is None or self.reason(slot, line, view) is not Reason.UNREPORTED:
            return False
        return self.held(shard.token)[-1:] == (shard.step,)

    def describe(self, line: Line, view: JobView | None) -> list[str]:
        """Return one line for each slot, for `baftd status`."""
        return [
            f"slot {slot.index}: {slot.state.name} {self.why(slot, line, view)}"
            for slot in sorted(self, key=lambda s: s.index)
        ]


# ---------------------------------------------------------------- journal


def slot_record(kind: str, rank: int, slot: Slot) -> Record:
    """Return the journal record of a slot transition. `kind` is "grant", "verified" or "free"."""
    record: Record = {"k": kind, "rank": rank, "slot": slot.index, "gen": slot.generation}
    if kind == "grant":
        writer = slot.left_by or slot.writer  # A restarted daemon finds this writer dead and restarts the salvage.
        assert writer is not None
        assert slot.token is not None
        record["writer"] = [writer.pid, writer.start]
        record["token"] = token_record(slot.token)
    elif kind == "verified":
        assert slot.shard is not None
        record["shard"] = slot.shard.to_record()
        if slot.undo:
            record["undo"] = True
    return record


def table_records(table: SlotTable) -> list[Record]:
    """Return the minimal records that describe the table, for journal compaction. Sealed slots rely on their
    headers.
    """
    kinds = {SlotState.FREE: "free", SlotState.FILLING: "grant", SlotState.VERIFIED: "verified"}
    removed = [Slot(index, generation) for index, generation in table.removed.items()]
    return [slot_record(kinds[slot.state], table.rank, slot) for slot in (*removed, *table) if slot.state in kinds]


def rebuild_table(
    table: SlotTable, records: Iterable[Record], headers: Mapping[int, HeaderFacts | None]
) -> list[Record]:
    """Fill an empty table from the journal and from newer information in the slot headers. Return new journal records.

    The journal decides who may write to a slot, and a header counts only under the generation that the journal granted.
    If
    records were lost (the journal does not know the slot or its generation), the header alone is used and the contents
    are
    verified again.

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
                _trust_header(slot, header)
        elif slot.state is SlotState.VERIFIED:
            if header is None or header.generation != slot.generation or not _same(slot, header):
                slot.clear()
        elif slot.state is SlotState.FILLING and header is not None and header.generation == slot.generation:
            if header.state in (SlotState.SEALED, SlotState.VERIFIED) and header.shard is not None:
                slot.state, slot.shard, slot.step = SlotState.SEALED, header.shard, header.shard.step
            elif header.state is SlotState.FILLING and header.shard is not None:
                slot.step = header.shard.step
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
        if record["k"] == "grant":
            pid, start = record["writer"]
            slot.state, slot.writer, slot.token = SlotState.FILLING, Writer(pid, start), token_from(record["token"])
        elif record["k"] == "verified":
            slot.shard = ShardFacts.from_record(record["shard"])
            slot.state, slot.step = SlotState.VERIFIED, slot.shard.step
            slot.undo = bool(record.get("undo"))
        return index
    except (KeyError, TypeError, ValueError) as error:
        raise FormatError(f"malformed slot record: {error!r}") from error


def _trust_header(slot: Slot, header: HeaderFacts) -> None:
    slot.generation = header.generation
    if header.state in (SlotState.SEALED, SlotState.VERIFIED) and header.shard is not None:
        slot.state, slot.shard, slot.step = SlotState.SEALED, header.shard, header.shard.step
    elif header.state is SlotState.FILLING and header.shard is not None and header.writer is not None:
        slot.state, slot.writer, slot.token = SlotState.FILLING, header.writer, header.shard.token
        slot.step = header.shard.step


def _same(slot: Slot, header: HeaderFacts) -> bool:
    shard = slot.shard
    return (
        shard is not None
        and header.shard is not None
        and header.state in (SlotState.SEALED, SlotState.VERIFIED)
        and (header.shard.token, header.shard.rank, header.shard.step) == (shard.token, shard.rank, shard.step)
    )
