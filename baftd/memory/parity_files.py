"""Parity of other nodes' shards, stored as files next to a job's slots.

There are two buffers: one holds the newest complete parity while the other receives the next. A separate metadata file
describes each buffer. It is written last and removed first.

    parity-0            the parity bytes
    parity-0.facts      metadata in MessagePack: the group, and each shard's chunk lengths and digests
"""

from __future__ import annotations

import contextlib
import os

import msgpack

from baftd.checkpoint.redundancy.parity import ParityBlock
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.errors import FormatError
from baftd.memory import freeing
from baftd.memory.arena import JobArena
from baftd.memory.copy_files import open_sized, publish_metadata

__all__ = ["ParityFiles"]


class ParityFiles:
    """The parity of one job on this node.

    All methods block briefly. Calls to `begin` and `finish` for the same buffer must not overlap.
    """

    def __init__(self, arena: JobArena) -> None:
        self._arena = arena

    def load(self) -> dict[int, ParityBlock]:
        """Return the stored parity by buffer, and remove incomplete buffers. Raise `OSError` if one cannot be read."""
        found: dict[int, ParityBlock] = {}
        for buffer in range(NUM_BUFFERS):
            try:
                found[buffer] = self._read(buffer)
            except (FileNotFoundError, FormatError):
                self.remove(buffer)
        return found

    def _read(self, buffer: int) -> ParityBlock:
        with open(self._metadata_path(buffer), "rb") as file:
            data = file.read()
        try:
            parity = ParityBlock.from_record(msgpack.unpackb(data))
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise FormatError(f"{self._metadata_path(buffer)}: invalid parity metadata: {error!r}") from error
        if os.stat(self._arena.parity_path(buffer), follow_symlinks=False).st_size < parity.length:
            raise FormatError(f"{self._metadata_path(buffer)}: the metadata does not match the parity file.")
        return parity

    def begin(self, buffer: int) -> None:
        """Invalidate a buffer by removing its metadata."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._metadata_path(buffer))

    def create(self, buffer: int, length: int) -> int:
        """Replace a buffer with a sparse file of `length` bytes and return its descriptor.

        Current readers keep the old file. Raises `OSError`.
        """
        path = self._arena.parity_path(buffer)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        return open_sized(path, os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, length)

    def finish(self, buffer: int, parity: ParityBlock) -> None:
        """Publish parity that has been fully written. Raise `OSError` on failure."""
        publish_metadata(self._metadata_path(buffer), parity.to_record())

    def open(self, buffer: int) -> int:
        """Open a buffer for reading and return the descriptor. Raise `OSError` on failure."""
        return os.open(self._arena.parity_path(buffer), os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)

    def scratch(self, length: int) -> int:
        """Return the descriptor of an unnamed sparse file of `length` bytes. Raise `OSError` on failure."""
        return open_sized(self._arena.path, os.O_TMPFILE, length)

    def remove(self, buffer: int) -> None:
        """Delete a buffer and its metadata."""
        for path in (self._metadata_path(buffer), self._arena.parity_path(buffer)):
            with contextlib.suppress(FileNotFoundError):
                freeing.unlink(path)

    def _metadata_path(self, buffer: int) -> str:
        return f"{self._arena.parity_path(buffer)}.facts"
