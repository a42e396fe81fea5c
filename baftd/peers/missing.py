"""Track which chunks of a shard still have to be fetched. Not thread-safe: `fetch` holds a lock.

The state outlives connections and tickets, so an interrupted fetch resumes at the chunk where it stopped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Sequence
from itertools import accumulate

from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.errors import ProtocolError, VerificationFailed

__all__ = ["MissingChunks", "Run"]

RUN_BYTES = 8 << 20
"""Maximum bytes of whole chunks per request, unless a single chunk is larger."""
MAX_MISMATCHES = 3
"""Digest mismatches after which a chunk counts as corrupt. A single mismatch may be a transmission error."""

Run = range
"""A range of consecutive chunk indices."""


class MissingChunks:
    """The chunks that a transfer still needs.

    `lengths` and `digests` (16 bytes each) describe all chunks, in order and without gaps. `present` holds the indices
    of chunks that are already available locally. Raises `ProtocolError` if the lengths and digests do not match.
    """

    def __init__(self, lengths: Sequence[int], digests: bytes, present: Container[int] = ()) -> None:
        if len(digests) != DIGEST_BYTES * len(lengths) or min(lengths, default=0) <= 0:
            raise ProtocolError(f"{len(digests)} bytes of digests do not match {len(lengths)} chunks", field="digests")
        self.starts = (0, *accumulate(lengths))
        """The offset of each chunk, followed by the total length."""
        self.digests = digests
        self.longest = max(lengths, default=0)
        """Length of the longest chunk."""
        self.done = 0
        """Bytes received and verified."""
        self.wanted = 0
        """Total bytes to fetch."""
        self._runs: deque[Run] = deque()
        self._failed: dict[int, int] = {}
        first = 0
        for number in range(len(lengths) + 1):
            end = number == len(lengths) or number in present
            if number > first and (end or self.starts[number + 1] - self.starts[first] > RUN_BYTES):
                self._runs.append(range(first, number))
                self.wanted += self.starts[number] - self.starts[first]
                first = number
            if end:
                first = number + 1

    @property
    def total(self) -> int:
        """Return the length of all chunks, including those already present."""
        return self.starts[-1]

    @property
    def complete(self) -> bool:
        """Return True if every needed chunk has been received and verified."""
        return self.done == self.wanted

    def take(self) -> Run | None:
        """Return the next run to request, or None if all have been requested."""
        return self._runs.popleft() if self._runs else None

    def requeue(self, run: Run) -> None:
        """Requeue chunks whose connection failed before they arrived."""
        if run:
            self._runs.appendleft(run)

    def verify_chunk(self, number: int, digest: bytes) -> bool:
        """Check a received chunk's digest. On a mismatch, requeue the chunk and return False.

        Raises `VerificationFailed` after repeated mismatches.
        """
        at = DIGEST_BYTES * number
        start, end = self.starts[number : number + 2]
        if digest == self.digests[at : at + DIGEST_BYTES]:
            self.done += end - start
            return True
        failed = self._failed[number] = self._failed.get(number, 0) + 1
        if failed == MAX_MISMATCHES:
            raise VerificationFailed(
                f"chunk {number} of {len(self.starts) - 1} (bytes {start} to {end}) did not match its digest in "
                f"{failed} transfers."
            )
        self._runs.appendleft(range(number, number + 1))
        return False
