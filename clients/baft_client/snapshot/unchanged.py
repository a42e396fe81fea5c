"""Choose the chunks of host tensors that the engine compares with a slot's contents before it copies them."""

from __future__ import annotations

from collections import Counter

from baft_client.engine.base import CopyEngine
from baftd.checkpoint.serialization.shard import DIGEST_BYTES

__all__ = ["UnchangedChunks"]

REWRITE_PERIOD = 256
"""Every chunk of a slot is rewritten at least once in this many copies to it, so undetected damage does not last."""


class UnchangedChunks:
    """Remembers the digests of the chunks that each slot holds.

    A chunk is expected to be unchanged if it was the same in the last two snapshots and the slot holds that version. A
    wrong guess only costs time, because the engine hashes the source of every chunk that it does not copy.
    """

    def __init__(self, engine: CopyEngine) -> None:
        self._engine = engine
        self._held: dict[int, bytes] = {}
        """Per slot, the digest of each chunk, or zeros where it is unknown."""
        self._latest = b""
        self._steady = b""
        """The latest snapshot's digests, with zeros for the chunks that differ from the snapshot before it."""
        self._unfinished: int | None = None
        """The slot of the engine's latest copy, unless that copy has been recorded."""
        self._copies: Counter[int] = Counter()
        """Per slot, the number of copies that were started."""

    def begin(self, slot: int) -> bytes:
        """Return `expected` for `CopyEngine.start`, and forget the slot's contents. The engine must be idle."""
        if self._unfinished is not None:
            self._held[self._unfinished], self._unfinished = self._engine.retained(), None
        expected = self._engine.common_digests(self._held.pop(slot, b""), self._steady)
        chunks, turn = len(expected) // DIGEST_BYTES, self._copies[slot] % REWRITE_PERIOD
        start, stop = (DIGEST_BYTES * (chunks * each // REWRITE_PERIOD) for each in (turn, turn + 1))
        return expected[:start] + bytes(stop - start) + expected[stop:]

    def record_start(self, slot: int) -> None:
        """Record that the engine is armed. If the snapshot is dropped, the chunks that it left alone stay known."""
        self._unfinished = slot
        self._copies[slot] += 1

    def record_copy(self, slot: int) -> None:
        """Record that the engine's copy is complete and has passed the mutation checks.

        Without the checks, a write between hashing and copying could have left other bytes than the digests describe.
        """
        digests = self._held[slot] = self._engine.chunk_digests()
        self._steady = self._engine.common_digests(digests, self._latest)
        self._latest, self._unfinished = digests, None

    def forget(self, slot: int) -> None:
        """Forget a slot's contents."""
        self._held.pop(slot, None)
        if self._unfinished == slot:
            self._unfinished = None
