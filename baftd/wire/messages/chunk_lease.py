"""Messages with which a trainer reads partial shards through a bounded amount of shared memory."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

from baftd.wire.messages.common import Count, Message, Rank, WireToken

Chunk: TypeAlias = tuple[int, int]
"""A saving rank, and the index of a chunk in its shard."""
ChunkRun: TypeAlias = tuple[Rank, Count, Count]
"""A saving rank, and the start and stop of a range of chunk indices."""


class LeaseChunks(Message, tag="lease_chunks"):
    """End the rank's previous lease, and make as many of `wanted` readable as its share of the memory allows.

    Reply: `ResumeProgress` (several), then `ChunksLeased` or `ErrorReply`.
    """

    token: WireToken
    rank: Rank
    sequence: Count
    """Increases with every lease, so that a request that is repeated after a reconnect cannot end a later one."""
    wanted: list[ChunkRun]
    """Distinct chunks, in the order in which the rank will read them."""
    planned: list[ChunkRun] | None = None
    """If set, all chunks that the rank expects to read from now on. The node keeps these if it has the memory."""
    finished: list[ChunkRun] = []
    """Planned chunks that the rank does not expect to ask for again."""


class ChunksLeased(Message, tag="chunks_leased"):
    """The first `count` wanted chunks, at least one if any, are verified and readable until the next `LeaseChunks`."""

    count: Count


def to_runs(chunks: Iterable[Chunk]) -> list[ChunkRun]:
    """Merge consecutive chunks, keeping their order."""
    runs: list[ChunkRun] = []
    for rank, number in chunks:
        if runs and (runs[-1][0], runs[-1][2]) == (rank, number):
            runs[-1] = (rank, runs[-1][1], number + 1)
        else:
            runs.append((rank, number, number + 1))
    return runs


def by_rank(chunks: Iterable[Chunk]) -> dict[int, list[int]]:
    """Group the indices of chunks by their saving rank."""
    numbers: dict[int, list[int]] = {}
    for rank, number in chunks:
        numbers.setdefault(rank, []).append(number)
    return numbers
