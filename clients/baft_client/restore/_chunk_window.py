"""The chunks of partial shards that a rank may read right now.

The daemon frees chunks that are not leased, after which they read as zeros. All access to the tensors of a partial
shard must therefore go through `ChunkWindow.read`.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import TypeAlias

from baftd.errors import ProtocolError
from baftd.wire.messages.chunk_lease import Chunk

ChunkLeaser: TypeAlias = Callable[[Sequence[Chunk], Sequence[Chunk] | None, Sequence[Chunk]], int]
"""Takes the wanted, planned and finished chunks of `LeaseChunks`, and returns how many of the wanted are readable."""

MIN_READ_AHEAD = 1024
"""The number of chunks to ask for. It grows if they are so small that the daemon grants most of them."""


class ChunkWindow:
    """One rank's lease, which moves along the reads that the rank expects. Not thread-safe."""

    def __init__(self, lease: ChunkLeaser) -> None:
        self._lease = lease
        self._readable: set[Chunk] = set()
        self._expected: OrderedDict[Hashable, Sequence[Chunk]] = OrderedDict()
        """The chunks of each read that has not begun."""
        self._uses: Counter[Chunk] = Counter()
        """The number of expected reads that still need each chunk."""
        self._finished: list[Chunk] = []

    def plan(self, reads: Mapping[Hashable, Sequence[Chunk]]) -> None:
        """Announce all remaining reads in their order, and lease their first chunks."""
        self._expected.clear()
        self._uses.clear()
        self._finished = []
        self.expect(reads)
        self._renew((), planned=sorted(self._uses))

    def expect(self, reads: Mapping[Hashable, Sequence[Chunk]]) -> None:
        """Include the chunks of further reads in the next leases."""
        for key, chunks in reads.items():
            if key not in self._expected:
                self._expected[key] = chunks
                self._uses.update(chunks)

    @property
    def expects_reads(self) -> bool:
        """Whether an expected read has not begun."""
        return bool(self._expected)

    def read(self, key: Hashable, find_chunks: Callable[[], Sequence[Chunk]]) -> Iterator[Sequence[Chunk]]:
        """Yield the chunks of a read in batches. A batch is readable only until the next one is requested.

        `find_chunks` is called unless a read is expected under `key`.
        """
        is_expected = key in self._expected
        chunks = self._expected.pop(key) if is_expected else find_chunks()
        start = 0
        while start < len(chunks):
            if chunks[start] not in self._readable:
                self._renew(chunks[start:])
            stop = start + 1
            while stop < len(chunks) and chunks[stop] in self._readable:
                stop += 1
            batch = chunks[start:stop]
            yield batch
            if is_expected:
                self._uses.subtract(batch)
                self._finished += (chunk for chunk in batch if not self._uses[chunk])
            start = stop

    def _renew(self, needed: Sequence[Chunk], planned: Sequence[Chunk] | None = None) -> None:
        upcoming = chain(needed, chain.from_iterable(self._expected.values()))
        wanted = list(dict.fromkeys(islice(upcoming, max(MIN_READ_AHEAD, 4 * len(self._readable)))))
        self._readable = set()  # The daemon may end the old lease even if the request fails.
        count = self._lease(wanted, planned, self._finished)
        if wanted and not count:
            raise ProtocolError("the daemon leased none of the requested chunks.", field="count")
        self._readable = set(wanted[:count])
        self._finished = []
