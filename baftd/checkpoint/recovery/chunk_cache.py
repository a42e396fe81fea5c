"""Decide which chunks of a node's partial shards occupy memory. This module does no I/O.

A rank reads only chunks that it has leased, and a leased chunk is never evicted. Each rank may lease an equal share of
the capacity. It never waits for another rank's lease, because that rank may be waiting for it in a collective.

Other chunks stay only while some rank may still read them and the capacity allows it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, takewhile
from typing import TypeAlias

_Chunk: TypeAlias = tuple[int, int]

MIN_LEASE_LIMIT = 64 << 20
MAX_LEASE_LIMIT = 2 << 30
LEASES_PER_CHECKPOINT = 32
"""Between those limits, leases grow with the checkpoint. Every fetch reads manifests, which grow likewise."""


@dataclass
class _Reader:
    leased: set[_Chunk] = field(default_factory=set)
    planned: set[_Chunk] | None = None
    """None until the rank has announced what it will read."""

    def may_read(self, chunk: _Chunk) -> bool:
        return self.planned is None or chunk in self.planned or chunk in self.leased


class ChunkCache:
    """Tracks chunks, which are identified by (saving rank, index). `size_of` returns the bytes of one."""

    def __init__(self, size_of: Callable[[_Chunk], int]) -> None:
        self.nbytes = 0
        """The size of the chunks that have memory, apart from the pinned ones."""
        self._size_of = size_of
        self._readers: dict[int, _Reader] = {}
        self._pinned: set[_Chunk] = set()
        self._sizes: dict[_Chunk, int] = {}
        """The other chunks that have memory, the least recently leased first."""
        self._released: set[_Chunk] = set()
        """The chunks that may have lost their last reader since the last eviction."""

    def __contains__(self, chunk: _Chunk) -> bool:
        return chunk in self._sizes or chunk in self._pinned

    def add_reader(self, rank: int) -> None:
        """Register a local rank, unless it is known."""
        self._readers.setdefault(rank, _Reader())

    def remove_reader(self, rank: int) -> None:
        """End the lease and the plan of a rank that no longer reads."""
        del self._readers[rank]
        self._released.update(self._sizes)

    def update_plan(self, rank: int, planned: Iterable[_Chunk] | None, finished: Sequence[_Chunk]) -> None:
        """Replace the chunks that a rank expects to read, unless `planned` is None, and remove the `finished` ones."""
        reader = self._readers[rank]
        if planned is not None:
            reader.planned = set(planned)
            self._released.update(self._sizes)
        if reader.planned is not None:
            reader.planned.difference_update(finished)
            self._released.update(finished)

    def capacity(self, available: int) -> int:
        """Return the bytes to use if `available` more are free. The ranks allocate their own tensors meanwhile."""
        return (self.nbytes + available) // 2

    def lease(self, rank: int, wanted: Sequence[_Chunk], capacity: int, checkpoint_bytes: int) -> Sequence[_Chunk]:
        """Replace a rank's lease with a prefix of `wanted`, and return it. The first chunk is always included."""
        limit = min(max(MIN_LEASE_LIMIT, checkpoint_bytes // LEASES_PER_CHECKPOINT), MAX_LEASE_LIMIT)
        share = min(limit, capacity // len(self._readers))
        fitting = list(takewhile(lambda total: total <= share, accumulate(map(self._size_of, wanted))))
        granted = wanted[: max(1, len(fitting))]
        reader = self._readers[rank]
        self._released |= reader.leased
        reader.leased = set(granted)
        for chunk in granted:
            if chunk in self._sizes:
                self._sizes[chunk] = self._sizes.pop(chunk)
        return granted

    def evict(self, capacity: int) -> list[_Chunk]:
        """Remove and return the chunks that no rank will read, and other unleased ones that exceed `capacity`."""
        readers = self._readers.values()
        evicted = []
        for chunk in self._released:
            if chunk in self._sizes and not any(reader.may_read(chunk) for reader in readers):
                self.nbytes -= self._sizes.pop(chunk)
                evicted.append(chunk)
        self._released.clear()
        surplus = []
        for chunk, size in self._sizes.items():
            if self.nbytes <= capacity:
                break
            if not any(chunk in reader.leased for reader in readers):
                self.nbytes -= size
                surplus.append(chunk)
        for chunk in surplus:
            del self._sizes[chunk]
        return evicted + surplus

    def missing_bytes(self, chunks: Iterable[_Chunk]) -> int:
        """Return the size of those chunks that have no memory."""
        return sum(self._size_of(chunk) for chunk in chunks if chunk not in self)

    def add(self, chunks: Iterable[_Chunk]) -> None:
        """Record that leased chunks have memory."""
        for chunk in chunks:
            if chunk not in self:
                self._sizes[chunk] = self._size_of(chunk)
                self.nbytes += self._sizes[chunk]

    def pin(self, chunks: Iterable[_Chunk]) -> None:
        """Record that chunks have memory, and must never be evicted."""
        for chunk in chunks:
            self.nbytes -= self._sizes.pop(chunk, 0)
            self._pinned.add(chunk)
