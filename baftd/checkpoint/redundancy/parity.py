"""XOR parity within a group of nodes: which bytes of which shards each member protects.

A node's shards of one step, in rank order, form one sequence of chunks. The sequence is split into one piece for each
other member of the group, and each member stores the XOR of the pieces that it receives:

    a stores b1 ^ c1        b stores a1 ^ c2        c stores a2 ^ b2

If b is lost, a and c recover b1 and b2 by XORing out each other's pieces. Each byte is sent once, parity takes
1 / (g - 1) of the size of a node's shards, and every other member takes part in a rebuild. Two failures in one group
are not recoverable. In a group of two, parity is a plain replica.

Pieces consist of whole chunks, so that everything sent or rebuilt can be checked against a digest. A short piece is
treated as padded with zeros.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

from baftd.checkpoint.model.ids import CheckpointId, ReplicatedCheckpoint
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.records import Record
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.errors import FormatError, UsageError

__all__ = ["ChunkRun", "ChunkedShard", "ParityBlock", "relevant_parity", "split_into_pieces"]


class ChunkRun(NamedTuple):
    """Chunks `[first, end)` of the shard of `rank`, within one piece.

    `start` is their byte offset in the shard, `piece_offset` their byte offset in the piece, and `length` their size.
    """

    rank: int
    first: int
    end: int
    start: int
    piece_offset: int
    length: int


@dataclass(frozen=True)
class ChunkedShard:
    """A shard with its chunk digests and chunk lengths. Raises `FormatError` if they are inconsistent."""

    shard: ShardMetadata
    lengths: tuple[int, ...]

    def __post_init__(self) -> None:
        shard = self.shard
        consistent = sum(self.lengths) == shard.image_length and min(self.lengths, default=0) > 0
        if not consistent or len(shard.digests) != DIGEST_BYTES * len(self.lengths):
            raise FormatError(
                f"invalid chunk table: {len(self.lengths)} chunks do not match the shard of rank {shard.rank}."
            )

    @cached_property
    def starts(self) -> tuple[int, ...]:
        """The offset of each chunk, followed by the total length."""
        return (0, *accumulate(self.lengths))


def split_into_pieces(shards: Sequence[ChunkedShard], count: int) -> tuple[tuple[ChunkRun, ...], ...]:
    """Split a node's shards into `count` pieces of whole chunks.

    No piece exceeds its equal share by more than one chunk. If there are few chunks, some pieces are empty.
    """
    total = sum(chunked.starts[-1] for chunked in shards)
    pieces: list[list[ChunkRun]] = [[] for _ in range(count)]
    lengths = [0] * count
    offset = 0
    for chunked in shards:
        starts = chunked.starts
        middles = [2 * offset + starts[i] + starts[i + 1] for i in range(len(chunked.lengths))]
        first = 0
        for index in range(count):
            end = bisect_left(middles, -(-2 * total * (index + 1) // count)) if index + 1 < count else len(middles)
            if end > first:
                length = starts[end] - starts[first]
                pieces[index].append(ChunkRun(chunked.shard.rank, first, end, starts[first], lengths[index], length))
                lengths[index] += length
                first = end
        offset += starts[-1]
    return tuple(map(tuple, pieces))


@dataclass(frozen=True)
class ParityBlock:
    """Describes the parity that `holder` stores: the XOR of one piece from each other member of `group`.

    Attributes:
        group: The members, in an order that all of them know.
        shards: The shards of each other member, in rank order.
        attempt_epoch: The epoch of the attempt that computed the parity. A new attempt recomputes it for the resume
            checkpoint, because the shards may have moved.

    Raises:
        UsageError: The shards are from several steps or attempts, or are not exactly those of the other members.
    """

    group: tuple[str, ...]
    holder: str
    shards: Mapping[str, tuple[ChunkedShard, ...]]
    attempt_epoch: int

    def __post_init__(self) -> None:
        others = [node for node in self.group if node != self.holder]
        if len(others) != len(self.group) - 1 or not others or len(set(others)) != len(others):
            raise UsageError(
                f"invalid parity group: {self.holder} must be one of two or more distinct members, got "
                f"{', '.join(self.group) or 'no nodes'}."
            )
        if set(self.shards) != set(others) or not all(self.shards.values()):
            raise UsageError(f"parity on node {self.holder} must cover exactly the shards of {', '.join(others)}.")
        all_shards = [chunked.shard for shards in self.shards.values() for chunked in shards]
        if len({(shard.token, shard.step) for shard in all_shards}) != 1:
            raise UsageError("all shards of a parity block must be from the same step and attempt.")
        if len({shard.rank for shard in all_shards}) != len(all_shards):
            raise UsageError("two nodes of a parity group report a shard of the same rank.")

    @cached_property
    def checkpoint(self) -> CheckpointId:
        """The checkpoint that all shards belong to."""
        return next(iter(self.shards.values()))[0].shard.checkpoint

    @cached_property
    def pieces(self) -> Mapping[str, tuple[ChunkRun, ...]]:
        """The piece that each other member contributes to this block."""
        position = self.group.index(self.holder)
        return {
            node: split_into_pieces(self.shards[node], len(self.group) - 1)[position - (position > index)]
            for index, node in enumerate(self.group)
            if node != self.holder
        }

    @cached_property
    def length(self) -> int:
        """The size of the block in bytes, which is that of the longest piece."""
        return max(sum(run.length for run in runs) for runs in self.pieces.values())

    def find(self, rank: int) -> tuple[str, ChunkedShard] | None:
        """Return the node and shard of `rank`, if this block protects it."""
        for node, shards in self.shards.items():
            for chunked in shards:
                if chunked.shard.rank == rank:
                    return node, chunked
        return None

    def rebuildable_run(self, rank: int, chunk: int = 0, max_bytes: int | None = None) -> ChunkRun | None:
        """Return the run of the rank's shard that this block can rebuild, starting at `chunk`, or None.

        The run has at most `max_bytes` bytes, but always at least one chunk.
        """
        run = next((run for runs in self.pieces.values() for run in runs if run.rank == rank), None)
        found = self.find(rank)
        if run is None or found is None or chunk >= run.end:
            return None
        starts = found[1].starts
        first, end = max(run.first, chunk), run.end
        if max_bytes is not None:
            end = max(first + 1, min(end, bisect_right(starts, starts[first] + max_bytes) - 1))
        return ChunkRun(
            rank, first, end, starts[first], run.piece_offset + starts[first] - run.start, starts[end] - starts[first]
        )

    def overlapping_runs(self, part: ChunkRun) -> Mapping[str, tuple[ChunkRun, ...]]:
        """Return the chunks of the other nodes' pieces that overlap `part`.

        XORing them out of the parity yields `part`.
        """
        lost = self.find(part.rank)
        assert lost is not None
        end = part.piece_offset + part.length
        by_node: dict[str, tuple[ChunkRun, ...]] = {}
        for node, runs in self.pieces.items():
            chunks = {chunked.shard.rank: chunked.starts for chunked in self.shards[node]}
            if node != lost[0]:
                overlapping = [
                    run for run in runs if run.piece_offset < end and run.piece_offset + run.length > part.piece_offset
                ]
                by_node[node] = tuple(_narrow(run, chunks[run.rank], part.piece_offset, end) for run in overlapping)
        return by_node

    def location(self, node: str) -> Record:
        """Return the `ShardAddress.place` of this block for a member's shards. See `recovery.parity_sources`."""
        return {"parity": list(self.group), "of": node, "start": self.attempt_epoch}

    # ------------------------------------------------------------------ serialization

    def to_record(self) -> Record:
        """Encode as a dict of MessagePack types."""
        shards = {node: [[c.shard.to_record(), c.lengths] for c in chunked] for node, chunked in self.shards.items()}
        return {"group": self.group, "keeper": self.holder, "shards": shards, "start": self.attempt_epoch}

    @staticmethod
    def from_record(record: Record) -> ParityBlock:
        """Decode the result of `to_record`. Raise `FormatError` if it is malformed."""
        try:
            shards = {
                str(node): tuple(
                    ChunkedShard(ShardMetadata.from_record(shard), tuple(map(int, sizes))) for shard, sizes in entries
                )
                for node, entries in record["shards"].items()
            }
            group, start = tuple(map(str, record["group"])), int(record["start"])
            return ParityBlock(group, str(record["keeper"]), shards, start)
        except (AttributeError, KeyError, TypeError, ValueError, UsageError) as error:
            raise FormatError(f"malformed parity record: {error!r}") from error


def relevant_parity(
    blocks: Mapping[int, ParityBlock], last_replicated: ReplicatedCheckpoint | None
) -> dict[int, CheckpointId]:
    """Return the checkpoint in each parity buffer that `choose_buffer` must take into account.

    If several attempts resumed from one checkpoint, both buffers may hold it. Only the block of the attempt named by
    `last_replicated` then counts, because it is the last that is complete on all nodes. The other is either unfinished,
    or older and computed for groups that have since changed.
    """
    return {
        buffer: parity.checkpoint
        for buffer, parity in blocks.items()
        if last_replicated is None
        or parity.checkpoint != last_replicated.checkpoint
        or parity.attempt_epoch == last_replicated.attempt_epoch
    }


def _narrow(run: ChunkRun, starts: Sequence[int], low: int, high: int) -> ChunkRun:
    """Return the chunks of a run that overlap bytes `[low, high)` of the block. `starts` is `ChunkedShard.starts`."""
    shift = run.start - run.piece_offset
    first = max(run.first, bisect_right(starts, low + shift) - 1)
    end = min(run.end, bisect_left(starts, high + shift))
    return ChunkRun(run.rank, first, end, starts[first], starts[first] - shift, starts[end] - starts[first])
