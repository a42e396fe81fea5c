"""Which chunks of a shard are still to come. Pure, and not thread-safe: `fetch` holds its lock.

It outlives connections and tickets: a fetch that broke goes on at the chunk where it stopped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Sequence
from itertools import accumulate

from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.errors import ProtocolError, VerificationFailed

__all__ = ["Missing", "Run"]

RUN = 8 << 20
"""Bytes of whole chunks that are asked for at once, if one chunk is not longer."""
TRIES = 3
"""How often a chunk may come with bytes that are not what its digest says: one flipped bit is bad luck, not damage."""

Run = range
"""Numbers of chunks that lie one behind the other."""


class Missing:
    """`lengths` and `digests` (16 bytes each) of all chunks, in order, without gaps. `here`: numbers of those that are
    not wanted, because their bytes are known already. Raises `ProtocolError`."""

    def __init__(self, lengths: Sequence[int], digests: bytes, here: Container[int] = ()) -> None:
        if len(digests) != DIGEST_BYTES * len(lengths) or min(lengths, default=0) <= 0:
            raise ProtocolError(f"{len(digests)} bytes of digests do not fit {len(lengths)} chunks", field="digests")
        self.starts = (0, *accumulate(lengths))
        """First byte of each chunk, and the length of all."""
        self.digests = digests
        self.longest = max(lengths, default=0)
        """Bytes of the longest chunk."""
        self.done = 0
        """Bytes that have come, verified."""
        self.wanted = 0
        """Bytes that are to come in all."""
        self._runs: deque[Run] = deque()
        self._failed: dict[int, int] = {}
        first = 0
        for number in range(len(lengths) + 1):
            end = number == len(lengths) or number in here
            if number > first and (end or self.starts[number + 1] - self.starts[first] > RUN):
                self._runs.append(range(first, number))
                self.wanted += self.starts[number] - self.starts[first]
                first = number
            if end:
                first = number + 1

    @property
    def total(self) -> int:
        """Bytes of all chunks, wanted or not."""
        return self.starts[-1]

    @property
    def complete(self) -> bool:
        """Whether every chunk that is wanted is there, verified."""
        return self.done == self.wanted

    def take(self) -> Run | None:
        """What to ask for next; None: all of it was asked for."""
        return self._runs.popleft() if self._runs else None

    def give_back(self, run: Run) -> None:
        """These chunks will not come on the connection on which they were asked for."""
        if run:
            self._runs.appendleft(run)

    def came(self, number: int, digest: bytes) -> bool:
        """A chunk has come with bytes of this digest; False: they are wrong, and are asked for again.

        Raises `VerificationFailed` when they are wrong time after time.
        """
        at = DIGEST_BYTES * number
        start, end = self.starts[number : number + 2]
        if digest == self.digests[at : at + DIGEST_BYTES]:
            self.done += end - start
            return True
        failed = self._failed[number] = self._failed.get(number, 0) + 1
        if failed == TRIES:
            raise VerificationFailed(
                f"chunk {number} of {len(self.starts) - 1} (bytes {start} to {end}) has come {failed} times with bytes "
                "that are not what its digest says."
            )
        self._runs.appendleft(range(number, number + 1))
        return False
