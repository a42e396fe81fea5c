"""Decide which frozen device tensors a snapshot can leave in its slot instead of transferring them again.

The host cannot hash device memory, so unlike `UnchangedChunks` this relies on identities and version counters. Writes
that bypass them are looked for in three ways: a tensor is skipped only after two full copies of it were equal, its
sample is compared with the slot in every snapshot, and a rotating part of it is transferred and compared.

A sparse untracked write can still be missing from checkpoints until an audit or the rotation reaches it. A tensor that
fails a check is never skipped again.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from baft_client.device.interface import Piece
from baft_client.source import Source, SourceTable
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES
from baftd.telemetry import get_logger

__all__ = ["FrozenTensors", "SkipPlan"]

REFRESH_SHARE = 0.1
"""Skipped bytes that are transferred anyway, as a fraction of the bytes of the other stable tensors."""
MAX_REFRESH_PERIOD = 4096
"""Most snapshots that one rotation through all skipped bytes may take."""


@dataclass(slots=True)
class _Record:
    """What is known about a frozen tensor for as long as its identity stays the same."""

    identity: tuple[int, ...]
    revision: int
    digests: bytes = b""
    confirmed: bool = False
    """Whether a second full copy had the same digests."""
    slots: set[int] = field(default_factory=set)
    """The slots that hold the bytes with these digests."""


@dataclass
class SkipPlan:
    """The treatment of the frozen tensors in one snapshot. Keys are source indices."""

    slot: int
    basis: dict[int, _Record]
    """The records that the plan relies on. It is void if they have been discarded."""
    skipped: dict[int, _Record] = field(default_factory=dict)
    copied: dict[int, _Record] = field(default_factory=dict)
    refreshed: list[Piece] = field(default_factory=list)
    """Chunks of skipped tensors that are transferred anyway."""
    nbytes: int = 0
    """Bytes that are not transferred."""


class FrozenTensors:
    """Tracks the frozen tensors of one layout. `plan` runs at the step boundary, the rest in the sealing thread."""

    def __init__(self, sources: Sequence[Source], stable: Sequence[int]) -> None:
        """Initialize the tracker for the stable device tensors, given as ascending indices into `sources`."""
        self._entries = {i: sources[i].entry for i in stable}
        self._all_stable = [i for i, source in enumerate(sources) if source.entry.kind == "stable"]
        self._total = sum(entry.nbytes for entry in self._entries.values())
        self._records: dict[int, _Record] = {}
        self._untrusted: set[str] = set()
        self._cursor = (0, 0)
        """Source index and byte offset of the next chunk to refresh."""
        self._credit = 0.0

    def forget(self, slot: int) -> None:
        """Forget a slot's contents."""
        for record in self._records.values():
            record.slots.discard(slot)

    def plan(self, slot: int, sources: Sequence[Source], *, skip: bool) -> SkipPlan:
        """Choose what to transfer into a slot. It is known to hold nothing until `verify` has passed."""
        records = self._records
        plan = SkipPlan(slot, records)
        identities = dict(zip(self._all_stable, SourceTable.of(sources).identities, strict=True))
        for i, entry in self._entries.items():
            source, record = sources[i], records.get(i)
            if not source.frozen or entry.name in self._untrusted:
                records.pop(i, None)
            elif record is None or record.identity != identities[i] or record.revision != source.revision:
                # It is not digested yet, since it may change at every step.
                records[i] = _Record(identities[i], source.revision)
            else:
                if skip and record.confirmed and slot in record.slots:
                    plan.skipped[i] = record
                    plan.nbytes += entry.nbytes
                else:
                    plan.copied[i] = record
                record.slots.discard(slot)
        if plan.skipped:
            self._choose_refreshed(plan)
        return plan

    def _choose_refreshed(self, plan: SkipPlan) -> None:
        others = self._total - plan.nbytes - sum(self._entries[i].nbytes for i in plan.copied)
        self._credit += max(REFRESH_SHARE * others, plan.nbytes / MAX_REFRESH_PERIOD)
        indices = list(plan.skipped)
        while plan.nbytes:
            index = indices[bisect_left(indices, self._cursor[0]) % len(indices)]
            start, size = self._cursor[1] if index == self._cursor[0] else 0, self._entries[index].nbytes
            stop = min(start + CHUNK, size)
            if stop - start > self._credit:
                return
            plan.refreshed.append(Piece(index, start, stop))
            plan.nbytes -= stop - start
            self._credit -= stop - start
            self._cursor = (index, stop) if stop < size else (index + 1, 0)
        self._credit = 0.0

    def verify(self, plan: SkipPlan, digest: Callable[[Piece], bytes]) -> str | None:
        """Compare what has arrived in the slot with earlier copies, and record what the slot holds.

        Returns:
            None, or the name of a tensor with an untracked write if the skipped tensors may be stale. The name is empty
            if an earlier snapshot found the write.
        """
        if plan.skipped and plan.basis is not self._records:
            return ""
        for piece in plan.refreshed:
            at = piece.start // CHUNK * DIGEST_BYTES
            if digest(piece) != plan.skipped[piece.source].digests[at : at + DIGEST_BYTES]:
                self.distrust(name := self._entries[piece.source].name)
                return name
        for i, record in plan.copied.items():
            found = digest(Piece(i, 0, self._entries[i].nbytes))
            if record.digests in (b"", found):
                record.digests, record.confirmed = found, bool(record.digests)
                record.slots.add(plan.slot)
            elif record.confirmed:
                self.distrust(name := self._entries[i].name)
                if plan.skipped:  # the same code may have written to them
                    return name
            else:  # it has never been skipped
                self._untrusted.add(self._entries[i].name)
                record.digests, record.slots = found, {plan.slot}
        for record in plan.skipped.values():
            record.slots.add(plan.slot)
        return None

    def is_skipped(self, plan: SkipPlan, name: str) -> bool:
        """Return whether the plan skips a tensor of this name."""
        return any(self._entries[i].name == name for i in plan.skipped)

    def distrust(self, name: str) -> None:
        """Never skip this tensor again, and verify the others again, since the same code may write to them."""
        if name not in self._untrusted:
            get_logger("client").warning(
                "frozen_tensor_changed", tensor=name,
                why="it was written without a change of its version, for example through .data or a pointer",
                note="it is now copied in every snapshot; if the write was sparse, recent checkpoints may lack it",
            )  # fmt: skip
        self._untrusted.add(name)
        self._records = {}
