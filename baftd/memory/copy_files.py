"""Copies of shards of other nodes, as files beside the slots of a job.

Each rank has two places: one holds the newest copy that is safe, the other takes the next one. A place is an image
without the header block of a slot, and as sparse as the copy: chunks that slots of this node hold too are holes. What
it holds stands in a file of its own, which is written last and goes first.

    rank-00003.copy-0           the image's bytes, as far as they are kept
    rank-00003.copy-0.facts     MessagePack: the fields of `Copy`
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass

import msgpack

from baftd.checkpoint.model.metadata import ShardFacts
from baftd.errors import FormatError
from baftd.memory import freeing
from baftd.memory.arena import JobArena

__all__ = ["Copy", "CopyFiles", "runs_of"]


@dataclass(frozen=True)
class Copy:
    """A verified copy of a shard. `lengths`: of all chunks. `kept`: runs of chunk numbers that lie in its file, each as
    (first, the one behind the last); the others lie in slots of this node's ranks `rests_on`, at the same step."""

    shard: ShardFacts
    lengths: tuple[int, ...]
    kept: tuple[tuple[int, int], ...]
    place: int
    rests_on: tuple[int, ...] = ()


class CopyFiles:
    """The copies of one job on this node. Every method blocks for a moment; `begin` and `finish` of one place must not
    overlap."""

    def __init__(self, arena: JobArena) -> None:
        self._arena = arena

    def load(self) -> list[Copy]:
        """What is here, by rank and place. What is not complete is removed."""
        found: list[Copy] = []
        for rank, place in self._arena.copies():
            try:
                found.append(self._read(rank, place))
            except (OSError, FormatError):
                self.remove(rank, place)
        return found

    def _read(self, rank: int, place: int) -> Copy:
        with open(self._facts(rank, place), "rb") as file:
            data = file.read()
        try:
            record, lengths, kept, ranks = msgpack.unpackb(data)
            shard = ShardFacts.from_record(record)
            runs = tuple((int(first), int(end)) for first, end in kept)
            copy = Copy(shard, tuple(map(int, lengths)), runs, place, tuple(map(int, ranks)))
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise FormatError(f"{self._facts(rank, place)}: it does not describe a copy: {error!r}") from error
        size = os.stat(self._arena.copy_path(rank, place), follow_symlinks=False).st_size
        if shard.rank != rank or size < sum(copy.lengths) or sum(copy.lengths) != shard.image_length:
            raise FormatError(f"{self._facts(rank, place)}: the copy beside it is another one.")
        return copy

    def begin(self, rank: int, place: int, length: int, *, reuse: bool) -> int:
        """A descriptor of the place, for `length` bytes; what it held counts for nothing any more. `reuse`: nobody
        reads it, and the same chunks will be kept, so that its memory can be written again. Raises OSError."""
        path = self._arena.copy_path(rank, place)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._facts(rank, place))
        if not reuse:  # who still reads the old file keeps it
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            os.ftruncate(fd, length)
        except BaseException:
            os.close(fd)
            raise
        return fd

    def finish(self, copy: Copy) -> None:
        """All of the copy is in its place, verified. Raises OSError."""
        path = self._facts(copy.shard.rank, copy.place)
        fd = os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        with open(fd, "wb") as file:
            file.write(msgpack.packb([copy.shard.to_record(), copy.lengths, copy.kept, copy.rests_on]))
        os.rename(f"{path}.new", path)

    def open(self, copy: Copy) -> int:
        """A descriptor for reading. Raises OSError."""
        path = self._arena.copy_path(copy.shard.rank, copy.place)
        return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)

    def remove(self, rank: int, place: int) -> None:
        """Free the place."""
        for path in (self._facts(rank, place), self._arena.copy_path(rank, place)):
            with contextlib.suppress(FileNotFoundError):
                freeing.unlink(path)

    def _facts(self, rank: int, place: int) -> str:
        return f"{self._arena.copy_path(rank, place)}.facts"


def runs_of(numbers: Sequence[int]) -> tuple[tuple[int, int], ...]:
    """Rising numbers as runs: (first, the one behind the last)."""
    runs: list[tuple[int, int]] = []
    for number in numbers:
        if runs and runs[-1][1] == number:
            runs[-1] = (runs[-1][0], number + 1)
        else:
            runs.append((number, number + 1))
    return tuple(runs)
