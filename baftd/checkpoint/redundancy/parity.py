"""Parity of a group of nodes: which bytes of whose shards each member keeps. Pure.

The shards that a node has of a step, in the order of their ranks, are one string of chunks. It is cut into a piece for
each other member of the group, and a member keeps the exclusive or of the pieces that are for it:

    a keeps b1 ^ c1        b keeps a1 ^ c2        c keeps a2 ^ b2

When b is lost, a and c have what is left of b1 and b2 once they take each other's pieces out again. So each byte leaves
its node once, parity takes 1 / (g - 1) of a node's shards, and every other member has a part in bringing a node back.
Two losses in a group are not survived. In a group of two parity is a copy.

Pieces consist of whole chunks: all that is sent and all that is rebuilt can be compared with a digest. A short piece
counts as if zeros followed it.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate
from typing import NamedTuple

from baftd.checkpoint.model.ids import CheckpointId, Copied
from baftd.checkpoint.model.metadata import Record, ShardFacts
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.errors import FormatError, UsageError

__all__ = ["Chunked", "Parity", "Run", "counting", "cut"]


class Run(NamedTuple):
    """Chunks `first` to `end` - 1 of the shard of `rank`, within a piece. All others are bytes: `start` in the image of
    the shard, `at` in the piece."""

    rank: int
    first: int
    end: int
    start: int
    at: int
    length: int


@dataclass(frozen=True)
class Chunked:
    """A shard with the digests of its chunks, and their lengths. Raises `FormatError` where these do not fit."""

    shard: ShardFacts
    lengths: tuple[int, ...]

    def __post_init__(self) -> None:
        shard = self.shard
        fitting = sum(self.lengths) == shard.image_length and min(self.lengths, default=0) > 0
        if not fitting or len(shard.digests) != DIGEST_BYTES * len(self.lengths):
            raise FormatError(f"{len(self.lengths)} chunks do not make the shard of rank {shard.rank}.")

    @cached_property
    def starts(self) -> tuple[int, ...]:
        """First byte of each chunk, and the length of all."""
        return (0, *accumulate(self.lengths))


def cut(shards: Sequence[Chunked], count: int) -> tuple[tuple[Run, ...], ...]:
    """The shards of a node in `count` pieces, as equal as whole chunks allow: none is longer than its share and one
    chunk. Where there are few chunks some pieces are empty."""
    total = sum(one.starts[-1] for one in shards)
    pieces: list[list[Run]] = [[] for _ in range(count)]
    lengths = [0] * count
    before = 0
    for one in shards:
        starts = one.starts
        middles = [2 * before + starts[i] + starts[i + 1] for i in range(len(one.lengths))]
        first = 0
        for number in range(count):
            end = bisect_left(middles, -(-2 * total * (number + 1) // count)) if number + 1 < count else len(middles)
            if end > first:
                length = starts[end] - starts[first]
                pieces[number].append(Run(one.shard.rank, first, end, starts[first], lengths[number], length))
                lengths[number] += length
                first = end
        before += starts[-1]
    return tuple(map(tuple, pieces))


@dataclass(frozen=True)
class Parity:
    """What `keeper` keeps: the exclusive or of one piece of each other member of `group`, whose order all members know.

    `shards`: of each other member, by rank. `start`: the epoch whose start had it made. What a start began from is
    protected anew, where the shards lie by now.

    Raises `UsageError` for shards of several steps or starts, or of others than the members: there is no parity of
    such.
    """

    group: tuple[str, ...]
    keeper: str
    shards: Mapping[str, tuple[Chunked, ...]]
    start: int

    def __post_init__(self) -> None:
        others = [node for node in self.group if node != self.keeper]
        if len(others) != len(self.group) - 1 or not others or len(set(others)) != len(others):
            raise UsageError(f"{self.keeper} is no member of a parity group of {', '.join(self.group) or 'no nodes'}.")
        if set(self.shards) != set(others) or not all(self.shards.values()):
            raise UsageError(f"parity on node {self.keeper} is of the shards of {', '.join(others)}, and of all these.")
        found = [one.shard for shards in self.shards.values() for one in shards]
        if len({(shard.token, shard.step) for shard in found}) != 1:
            raise UsageError("parity is made of shards of one step and one start of the job only.")
        if len({shard.rank for shard in found}) != len(found):
            raise UsageError("two nodes of a parity group say that they hold the shard of the same rank.")

    @cached_property
    def checkpoint(self) -> CheckpointId:
        """Of all its shards."""
        return next(iter(self.shards.values()))[0].shard.checkpoint

    @cached_property
    def pieces(self) -> Mapping[str, tuple[Run, ...]]:
        """Of each other member, what goes into this parity."""
        at = self.group.index(self.keeper)
        return {
            node: cut(self.shards[node], len(self.group) - 1)[at - (at > number)]
            for number, node in enumerate(self.group)
            if node != self.keeper
        }

    @cached_property
    def length(self) -> int:
        """Bytes of the longest piece, and so of the parity."""
        return max(sum(run.length for run in runs) for runs in self.pieces.values())

    def find(self, rank: int) -> tuple[str, Chunked] | None:
        """The node and the shard of a rank that this parity protects."""
        for node, shards in self.shards.items():
            for one in shards:
                if one.shard.rank == rank:
                    return node, one
        return None

    def part(self, rank: int, chunk: int = 0, most: int | None = None) -> Run | None:
        """What of the shard of a rank can be rebuilt here, from a chunk on: `most` bytes, or one chunk; None: none of
        it."""
        run = next((run for runs in self.pieces.values() for run in runs if run.rank == rank), None)
        found = self.find(rank)
        if run is None or found is None or chunk >= run.end:
            return None
        starts = found[1].starts
        first, end = max(run.first, chunk), run.end
        if most is not None:
            end = max(first + 1, min(end, bisect_right(starts, starts[first] + most) - 1))
        return Run(rank, first, end, starts[first], run.at + starts[first] - run.start, starts[end] - starts[first])

    def beside(self, part: Run) -> Mapping[str, tuple[Run, ...]]:
        """What has to be taken out again to be left with `part`: of the other nodes' pieces all chunks of which some
        byte lies over it."""
        lost = self.find(part.rank)
        assert lost is not None
        end = part.at + part.length
        found: dict[str, tuple[Run, ...]] = {}
        for node, runs in self.pieces.items():
            chunks = {one.shard.rank: one.starts for one in self.shards[node]}
            if node != lost[0]:
                near = [run for run in runs if run.at < end and run.at + run.length > part.at]
                found[node] = tuple(_narrow(run, chunks[run.rank], part.at, end) for run in near)
        return found

    def place(self, node: str) -> Record:
        """Of the source that this parity is for the shards of a member: see `baftd.checkpoint.recovery.parity_sources`."""
        return {"parity": list(self.group), "of": node, "start": self.start}

    # ------------------------------------------------------------------ as a record

    def to_record(self) -> Record:
        """A dict of MessagePack types."""
        shards = {node: [[c.shard.to_record(), c.lengths] for c in chunked] for node, chunked in self.shards.items()}
        return {"group": self.group, "keeper": self.keeper, "shards": shards, "start": self.start}

    @staticmethod
    def from_record(record: Record) -> Parity:
        """The inverse of `to_record`; raises `FormatError` for anything else."""
        try:
            shards = {
                str(node): tuple(Chunked(ShardFacts.from_record(one), tuple(map(int, sizes))) for one, sizes in held)
                for node, held in record["shards"].items()
            }
            group, start = tuple(map(str, record["group"])), int(record["start"])
            return Parity(group, str(record["keeper"]), shards, start)
        except (AttributeError, KeyError, TypeError, ValueError, UsageError) as error:
            raise FormatError(f"a record of parity does not have the fields of one: {error!r}") from error


def counting(kept: Mapping[int, Parity], safe: Copied | None) -> dict[int, CheckpointId]:
    """What the next parity must look at to choose its place (`place_for`), of what a node has in each.

    A checkpoint that several starts went on from may lie in both places. Then that parity counts which the start that
    `safe` names had made: it is the last that is whole on all nodes. The other one is either older, and of groups that
    nodes have left since, or was not finished everywhere."""
    return {
        place: parity.checkpoint
        for place, parity in kept.items()
        if safe is None or parity.checkpoint != safe.checkpoint or parity.start == safe.start
    }


def _narrow(run: Run, starts: Sequence[int], low: int, high: int) -> Run:
    """The chunks of a run that lie over bytes `low` to `high` of the parity; `starts`: of all chunks of the shard."""
    shift = run.start - run.at
    first = max(run.first, bisect_right(starts, low + shift) - 1)
    end = min(run.end, bisect_left(starts, high + shift))
    return Run(run.rank, first, end, starts[first], starts[first] - shift, starts[end] - starts[first])
