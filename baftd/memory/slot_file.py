"""A slot: a tmpfs file that contains a header block and one serialized shard.

The daemon creates the file, and the trainer maps it. A slot is never truncated, because accessing a truncated mapping
raises SIGBUS. The daemon survives that (see `MemoryFile`), but the trainer does not.

A *sparse* slot has memory only for its header. Accessing the rest of its mapping raises SIGBUS if the file system is
full, so the daemon reserves all pages (`back`) before it grants the slot.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import stat
from typing import TYPE_CHECKING

from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.serialization.shard import CHUNK, PAGE
from baftd.errors import Degraded, FormatError, NoRoom, UsageError
from baftd.memory.header import (
    CHECKSUM_OFFSET,
    HEADER_BYTES,
    HEADER_USED,
    MAGIC,
    STATE_OFFSET,
    SlotHeader,
    pack_state,
    unpack_state,
)
from baftd.memory.memory_file import MemoryFile
from baftd.memory.numa import run_on_node
from baftd.system.procfs import leads_to
from baftd.system.threads import CALLING_THREAD, ThreadBudget

if TYPE_CHECKING:
    from collections.abc import Callable

    import numpy as np
    import numpy.typing as npt

__all__ = ["IMAGE_OFFSET", "SlotFile", "file_size", "release_range"]

IMAGE_OFFSET = HEADER_BYTES
RELEASE_STEP = 256 << 20
_PUNCH_HOLE = 0x03  # FALLOC_FL_KEEP_SIZE | FALLOC_FL_PUNCH_HOLE
_NO_SPACE_ERRORS = {errno.ENOSPC, errno.EDQUOT, errno.ENOMEM, errno.EFBIG}

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]


def file_size(image_capacity: int) -> int:
    """Return the size of a slot file for shards of up to `image_capacity` bytes."""
    return IMAGE_OFFSET + -(-image_capacity // PAGE) * PAGE


def release_range(fd: int, path: str, start: int, stop: int) -> None:
    """Zero a range of an open file, and free the pages that are entirely within it. Raises `OSError`."""
    for offset in range(start, stop, RELEASE_STEP):
        while _libc.fallocate(fd, _PUNCH_HOLE, offset, min(RELEASE_STEP, stop - offset)) != 0:
            if (code := ctypes.get_errno()) != errno.EINTR:
                raise OSError(code, f"the memory of slot {path} cannot be released: {os.strerror(code)}")


class SlotFile(MemoryFile):
    """An open slot, created with `create`, `open_rw` or `open_ro`.

    Offsets are relative to the start of the serialized shard (the image). Only the inherited methods are thread-safe.
    """

    data_offset = IMAGE_OFFSET

    def __init__(self, path: str, fd: int, size: int, writable: bool) -> None:
        super().__init__(path, fd, size)
        self.writable = writable
        self._map: mmap.mmap | None = None
        self._view: npt.NDArray[np.uint8] | None = None
        self._filling: int | None = None
        """The generation that this object marked FILLING, if it has not changed the state since."""

    # ------------------------------------------------------------------------------------ create and open

    @classmethod
    def create(
        cls,
        path: str | os.PathLike[str],
        image_capacity: int,
        *,
        sparse: bool = False,
        threads: ThreadBudget = CALLING_THREAD,
    ) -> SlotFile:
        """Create a FREE slot for shards of up to `image_capacity` bytes and, unless `sparse`, reserve all its memory.

        Pages may not be cleared yet; see `prefault`. The file appears only once it is complete, so a crash or an
        error leaves nothing behind. Raises `NoRoom` or `FileExistsError`.
        """
        path = os.fspath(path)
        if image_capacity <= 0:
            raise UsageError(f"the slot capacity must be positive, got {image_capacity} bytes.")
        if os.path.lexists(path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        size = file_size(image_capacity)
        linked = False
        try:
            fd, linked = _new_file(path)
        except OSError as error:
            if error.errno in _NO_SPACE_ERRORS:
                raise NoRoom(
                    f"slot {path} cannot be created: its file system accepts no more files ({error.strerror}).",
                    hint="Remove old slots, or mount the tmpfs with a larger nr_inodes.",
                ) from error
            raise
        try:
            MemoryFile(path, fd, IMAGE_OFFSET if sparse else size).reserve(threads)
            os.ftruncate(fd, size)
            _write(fd, MAGIC + pack_state(SlotState.FREE, 0), 0)
            if not linked:
                _link_file(fd, path)
        except OSError as error:
            free_space = _format_free_space(fd)
            _discard_file(fd, path if linked else None)
            if error.errno in _NO_SPACE_ERRORS:
                raise NoRoom(
                    f"slot {path} needs {size / 1e6:.1f} MB, but {free_space} ({error.strerror}).",
                    hint="Enlarge the tmpfs (mount -o remount,size=...; Docker: --shm-size) or remove old slots "
                    "(baftd gc --dry-run shows them).",
                ) from error
            raise
        except BaseException:
            _discard_file(fd, path if linked else None)
            raise
        return cls(path, fd, size, writable=True)

    @classmethod
    def open_rw(cls, path: str | os.PathLike[str]) -> SlotFile:
        """Open a slot for writing. Raises FileNotFoundError, PermissionError, FormatError."""
        return cls._open(os.fspath(path), os.O_RDWR)

    @classmethod
    def open_ro(cls, path: str | os.PathLike[str]) -> SlotFile:
        """Open a slot for reading. Raises FileNotFoundError, PermissionError, FormatError."""
        return cls._open(os.fspath(path), os.O_RDONLY)

    @classmethod
    def _open(cls, path: str, flags: int) -> SlotFile:
        try:
            fd = os.open(path, flags | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
        except OSError as error:
            if error.errno in (errno.ELOOP, errno.ENXIO):
                raise FormatError(f"slot {path} is not a regular file.") from error
            raise
        try:
            found = os.fstat(fd)
            if not stat.S_ISREG(found.st_mode):
                raise FormatError(f"slot {path} is not a regular file.")
            if found.st_size <= IMAGE_OFFSET or found.st_size % PAGE:
                raise FormatError(f"slot {path} has {found.st_size} bytes: it was truncated, or is not a slot.")
        except BaseException:
            os.close(fd)
            raise
        return cls(path, fd, found.st_size, writable=flags == os.O_RDWR)

    @property
    def capacity(self) -> int:
        """The maximum shard size, in bytes."""
        return self.size - IMAGE_OFFSET

    def is_linked(self) -> bool:
        """Return whether `path` still leads to this file."""
        return leads_to(self.path, self.fd)

    def duplicate(self) -> SlotFile:
        """Return another handle of the same file, which works even if it has been deleted."""
        return SlotFile(self.path, os.dup(self.fd), self.size, self.writable)

    def copy_from(self, source: SlotFile) -> None:
        """Copy the shard of another slot, and then its header. A slot that holds none is skipped."""
        if (header := source.read_header()) is not None:
            for offset in range(0, header.image_length, CHUNK):
                self.pwrite(source.pread(offset, min(CHUNK, header.image_length - offset)), offset)
            self.write_header(header)

    def close(self) -> None:
        """Close and unmap the slot. A view returned by `image` keeps the mapping alive until it is released."""
        super().close()
        self._view = None
        if self._map is not None:
            # BufferError means that a view still exists. The mapping is then released with the last view.
            with contextlib.suppress(BufferError):
                self._map.close()
            self._map = None

    def __enter__(self) -> SlotFile:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    # ------------------------------------------------------------------------------------ header

    def read_header(self) -> SlotHeader | None:
        """Return the header, or None if the slot is FREE. Raise `FormatError` if it is invalid."""
        try:
            header = SlotHeader.decode(os.pread(self.fd, HEADER_USED, 0))
            if header is not None and header.image_length > self.capacity:
                raise FormatError(
                    f"slot header: a shard of {header.image_length} bytes exceeds the capacity of {self.capacity}."
                )
        except FormatError as error:
            raise FormatError(f"{self.path}: {error}") from error
        return header

    def read_state(self) -> tuple[SlotState, int]:
        """Return only the state and generation. Raise `FormatError` if they are invalid."""
        word = os.pread(self.fd, 16, 0)
        if word[:8] != MAGIC or len(word) < 16:
            raise FormatError(f"{self.path}: slot header: not a baftd slot, or truncated.")
        return unpack_state(word[8:])

    def mark_filling(self, generation: int) -> None:
        """Mark the slot FILLING under a new generation, which invalidates its contents. The fields follow later."""
        _write(self.fd, pack_state(SlotState.FILLING, generation), STATE_OFFSET)
        self._filling = generation

    def write_header(self, header: SlotHeader) -> None:
        """Write the fields, then the state word.

        The slot is first marked FILLING, unless this object already did so, so that no reader pairs the old state with
        the new fields. A crash between two writes is detected by the checksum or the generation.
        """
        block = header.encode()
        if self._filling != header.generation:
            _write(self.fd, pack_state(SlotState.FILLING, header.generation), STATE_OFFSET)
        _write(self.fd, block[CHECKSUM_OFFSET:HEADER_USED], CHECKSUM_OFFSET)
        if header.state is SlotState.FILLING:
            self._filling = header.generation
            return
        self._filling = None
        _write(self.fd, block[STATE_OFFSET:CHECKSUM_OFFSET], STATE_OFFSET)

    def set_state(self, state: SlotState, generation: int) -> None:
        """Write only the state word."""
        self._filling = None
        _write(self.fd, pack_state(state, generation), STATE_OFFSET)

    def free(self, generation: int) -> None:
        """Mark the slot FREE. This also rewrites the magic, and so repairs a damaged slot; filling never does."""
        self._filling = None
        _write(self.fd, MAGIC + pack_state(SlotState.FREE, generation), 0)

    # ------------------------------------------------------------------------------------ memory

    @property
    def is_backed(self) -> bool:
        """Whether memory is reserved for every page."""
        return os.fstat(self.fd).st_blocks * 512 >= self.size

    def back(
        self,
        *,
        cancel: Callable[[], bool] = lambda: False,
        numa_node: int = -1,
        pace: Callable[[int], object] | None = None,
        threads: ThreadBudget = CALLING_THREAD,
    ) -> None:
        """Prefault all pages of a slot that holds nothing. If that fails, release them again.

        Raises `NoRoom`, `Degraded` if cancelled, `FormatError` or `OSError`.
        """
        done = 0
        try:
            with run_on_node(numa_node):
                done = self.prefault(cancel, pace, threads)
        except OSError as error:
            if error.errno not in _NO_SPACE_ERRORS:
                raise
            message = f"slot {self.path} needs {self.size / 1e6:.1f} MB, but {_format_free_space(self.fd)}."
            missing = self.size - os.fstat(self.fd).st_blocks * 512
            raise NoRoom(message, hint="Enlarge the tmpfs.", missing=missing) from error
        finally:
            if done < self.size:
                with contextlib.suppress(OSError):  # the original error is the one to report
                    self.release()
        if done < self.size:
            raise Degraded(f"the allocation of slot {self.path} was canceled.")

    def release(self) -> None:
        """Free the memory of everything but the header. The size and all mappings stay valid. Raises `OSError`."""
        before = os.fstat(self.fd)
        release_range(self.fd, self.path, IMAGE_OFFSET, self.size)
        os.utime(self.fd, ns=(before.st_atime_ns, before.st_mtime_ns))  # `memory_retention` counts from this time

    def pread(self, offset: int, length: int) -> bytes:
        """Read `length` bytes of the shard. Raise `FormatError` if the file is truncated."""
        buffer = bytearray(length)
        self.pread_into(buffer, offset)
        return bytes(buffer)

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Write fetched shard data. Raise `UsageError` if it does not fit, since a slot never grows."""
        if offset < 0 or offset + len(data) > self.capacity:
            raise UsageError(f"{len(data)} bytes at {offset} do not fit slot {self.path} of {self.capacity} bytes.")
        _write(self.fd, data, IMAGE_OFFSET + offset)

    # ------------------------------------------------------------------------------------ training process

    def image(self) -> npt.NDArray[np.uint8]:
        """Return the mapped shard area as an array of `capacity` bytes, writable if the slot is."""
        if self._view is None:
            import numpy as np  # imported lazily: the daemon never needs this view

            self._view = np.frombuffer(self._mapped(), dtype=np.uint8)[IMAGE_OFFSET:]
        return self._view

    @property
    def address(self) -> int:
        """The address of the mapped shard's first byte, valid until `close`."""
        return self._mapped_address() + IMAGE_OFFSET

    def _mapped(self) -> mmap.mmap:
        if self._map is None:
            if os.fstat(self.fd).st_size < self.size:
                raise FormatError(f"slot {self.path} was truncated: accessing its mapping would raise SIGBUS.")
            access = mmap.PROT_READ | (mmap.PROT_WRITE if self.writable else 0)
            self._map = mmap.mmap(self.fd, self.size, flags=mmap.MAP_SHARED, prot=access)
        return self._map

    def _mapped_address(self) -> int:
        mapped = self._mapped()
        if not self.writable:
            return int(self.image().ctypes.data) - IMAGE_OFFSET
        first = ctypes.c_char.from_buffer(mapped)
        return ctypes.addressof(first)


def _new_file(path: str) -> tuple[int, bool]:
    """Create a file, unnamed if O_TMPFILE is supported. Return (descriptor, whether it is already linked)."""
    if os.path.exists("/proc/self/fd"):
        try:
            return os.open(os.path.dirname(path) or ".", os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600), False
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL):
                raise
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600), True


def _link_file(fd: int, path: str) -> None:
    """Link an unnamed file at `path`. Raise `FileExistsError` instead of replacing an existing file."""
    directory = os.open(os.path.dirname(path) or ".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        # Python passes AT_SYMLINK_FOLLOW, which the /proc link needs, only if a directory descriptor is given.
        os.link(f"/proc/self/fd/{fd}", os.path.basename(path), src_dir_fd=directory, dst_dir_fd=directory)
    finally:
        os.close(directory)


def _discard_file(fd: int, path: str | None) -> None:
    if path is not None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
    os.close(fd)


def _write(fd: int, data: bytes | bytearray | memoryview, offset: int) -> None:
    view = data if type(data) is bytes else memoryview(data).cast("B")
    done = 0
    while done < len(view):
        done += os.pwrite(fd, view[done:], offset + done)


def _format_free_space(fd: int) -> str:
    found = os.fstatvfs(fd)
    return f"{found.f_bavail * found.f_frsize / 1e6:.1f} MB of {found.f_blocks * found.f_frsize / 1e6:.1f} MB are free"
