"""Choose the chunks of host tensors that the engine compares with a slot's contents before it copies them."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence

import numpy as np

from baft_client.engine.base import CopyEngine
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES

__all__ = ["UnchangedChunks"]

REWRITE_PERIOD = 4096
"""Every chunk of a slot is rewritten at least once in this many copies to it, so undetected damage does not last."""
MIN_REWRITE_PERIOD = 256
REWRITE_SHARE = 0.1
"""Between these two periods, the bytes that are rewritten per copy as a fraction of the bytes that change."""


class UnchangedChunks:
    """Remembers the digests of the chunks that each slot holds.

    A chunk is expected to be unchanged if it was the same in the last two snapshots and the slot holds that version. A
    wrong guess only costs time, because the engine hashes the source of every chunk that it does not copy.
    """

    def __init__(self, engine: CopyEngine, segments: Sequence[int]) -> None:
        """Initialize the tracker for segments of the given sizes in bytes."""
        sizes = np.array([min(CHUNK, size - start) for size in segments for start in range(0, size, CHUNK)], float)
        self._shares = sizes / max(1.0, sizes.sum())
        """Each chunk's fraction of all bytes."""
        self._ends: list[float] = (np.cumsum(sizes) / max(1.0, sizes.sum())).tolist()
        self._engine = engine
        self._held: dict[int, bytes] = {}
        """Per slot, the digest of each chunk, or zeros where it is unknown."""
        self._latest = b""
        self._steady = b""
        """The latest snapshot's digests, with zeros for the chunks that differ from the snapshot before it."""
        self._unfinished: int | None = None
        """The slot of the engine's latest copy, unless that copy has been recorded."""
        self._rewritten: dict[int, float] = {}
        """Per slot, the fraction of its bytes that the current rotation has rewritten."""
        self._rate = 1 / MIN_REWRITE_PERIOD

    def begin(self, slot: int) -> bytes:
        """Return `expected` for `CopyEngine.start`, and forget the slot's contents. The engine must be idle."""
        if self._unfinished is not None:
            self._held[self._unfinished], self._unfinished = self._engine.retained(), None
        expected = self._engine.common_digests(self._held.pop(slot, b""), self._steady)
        if expected == bytes(len(expected)):
            return b""
        begin = self._rewritten.get(slot, 0.0)
        end = begin + self._turn
        start, stop, wrapped = (DIGEST_BYTES * bisect_right(self._ends, each) for each in (begin, end, end - 1))
        return bytes(wrapped) + expected[wrapped:start] + bytes(stop - start) + expected[stop:]

    @property
    def _turn(self) -> float:
        """The fraction of a slot's bytes that the next copy rewrites."""
        return max(self._rate, 1 / REWRITE_PERIOD)

    def record_start(self, slot: int) -> None:
        """Record that the engine is armed. If the snapshot is dropped, the chunks that it left alone stay known."""
        self._unfinished = slot
        self._rewritten[slot] = (self._rewritten.get(slot, 0.0) + self._turn) % 1

    def record_copy(self, slot: int) -> None:
        """Record that the engine's copy is complete and has passed the mutation checks."""
        digests = self._held[slot] = self._engine.chunk_digests()
        before, self._steady = self._steady, self._engine.common_digests(digests, self._latest)
        self._latest, self._unfinished = digests, None
        if self._steady and self._steady != before:
            changed = np.frombuffer(self._steady, f"S{DIGEST_BYTES}") == b""
            self._rate = min(REWRITE_SHARE * float(self._shares[changed].sum()), 1 / MIN_REWRITE_PERIOD)

    def forget(self, slot: int) -> None:
        """Forget a slot's contents."""
        self._held.pop(slot, None)
        if self._unfinished == slot:
            self._unfinished = None
