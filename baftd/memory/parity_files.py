"""Parity of other nodes' shards, as files beside the slots of a job.

There are two places: one holds the newest parity that is safe, the other takes the next one. What it is made of stands
in a file of its own, which is written last and goes first.

    parity-0            the bytes
    parity-0.facts      MessagePack: the group, and each shard with the lengths and digests of its chunks
"""

from __future__ import annotations

import contextlib
import os

import msgpack

from baftd.checkpoint.redundancy.parity import Parity
from baftd.checkpoint.redundancy.replica_buffers import PLACES
from baftd.errors import FormatError
from baftd.memory import freeing
from baftd.memory.arena import JobArena

__all__ = ["ParityFiles"]


class ParityFiles:
    """The parity of one job on this node. Every method blocks for a moment; `begin` and `finish` of one place must not
    overlap."""

    def __init__(self, arena: JobArena) -> None:
        self._arena = arena

    def load(self) -> dict[int, Parity]:
        """What is here, by place. What is not complete is removed."""
        found: dict[int, Parity] = {}
        for place in range(PLACES):
            try:
                found[place] = self._read(place)
            except (OSError, FormatError):
                self.remove(place)
        return found

    def _read(self, place: int) -> Parity:
        with open(self._facts(place), "rb") as file:
            data = file.read()
        try:
            parity = Parity.from_record(msgpack.unpackb(data))
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise FormatError(f"{self._facts(place)}: it does not describe parity: {error!r}") from error
        if os.stat(self._arena.parity_path(place), follow_symlinks=False).st_size < parity.length:
            raise FormatError(f"{self._facts(place)}: the parity beside it is another one.")
        return parity

    def begin(self, place: int) -> None:
        """What the place held counts for nothing any more."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._facts(place))

    def make(self, place: int, length: int) -> int:
        """A descriptor of a new file of `length` bytes, so far without memory, in the place. Who has the old one open
        keeps it. Raises OSError."""
        path = self._arena.parity_path(place)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        return _sized(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600), length)

    def finish(self, place: int, parity: Parity) -> None:
        """All of the parity is in its place. Raises OSError."""
        path = self._facts(place)
        fd = os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        with open(fd, "wb") as file:
            file.write(msgpack.packb(parity.to_record()))
        os.rename(f"{path}.new", path)

    def open(self, place: int) -> int:
        """A descriptor of the parity that lies there. Raises OSError."""
        return os.open(self._arena.parity_path(place), os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)

    def scratch(self, length: int) -> int:
        """A file of `length` bytes without a name and, so far, without memory. Raises OSError."""
        return _sized(os.open(self._arena.path, os.O_RDWR | os.O_TMPFILE | os.O_CLOEXEC, 0o600), length)

    def remove(self, place: int) -> None:
        """Free the place."""
        for path in (self._facts(place), self._arena.parity_path(place)):
            with contextlib.suppress(FileNotFoundError):
                freeing.unlink(path)

    def _facts(self, place: int) -> str:
        return f"{self._arena.parity_path(place)}.facts"


def _sized(fd: int, length: int) -> int:
    try:
        os.ftruncate(fd, length)
    except BaseException:
        os.close(fd)
        raise
    return fd
