"""An append-only record log from which a restarted daemon recovers its state.

Records are framed by `baftd.checkpoint.serialization.framing`. One journal is stored with a job's slots on tmpfs,
without fsync, and is lost with them. The others are in the state directory and are synced.

An interrupted append leaves a torn tail, which is truncated when the journal is opened. After damage in the middle of
the file, the later records are recovered by their framing and returned separately, and the damaged file is kept next to
the new one.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from baftd.checkpoint.serialization.framing import encode_record, replay, salvage
from baftd.errors import BaftError, NoRoom

__all__ = [
    "REWRITE_BYTES",
    "FileOps",
    "Journal",
    "Record",
    "Replay",
    "is_worth_rewriting",
    "parse_journal",
    "read_journal",
]

Record: TypeAlias = Mapping[str, Any]

REWRITE_BYTES: Final = 4 << 20
"""Size above which a journal should be compacted with `rewrite`."""
_NO_SPACE_ERRORS: Final = {errno.ENOSPC, errno.EDQUOT}


class FileOps:
    """The file operations of a journal, behind one class so that tests can inject faults."""

    def open(self, path: str, flags: int, mode: int = 0o600) -> int:
        """Open a file with close-on-exec, without following a symlink."""
        return os.open(path, flags | os.O_NOFOLLOW | os.O_CLOEXEC, mode)

    def read(self, fd: int) -> bytes:
        """Read until the end of the file."""
        parts = []
        while part := os.read(fd, 1 << 20):
            parts.append(part)
        return b"".join(parts)

    def write(self, fd: int, data: bytes) -> int:
        """Write once and return the byte count, which may be short."""
        return os.write(fd, data)

    def truncate(self, fd: int, length: int) -> None:
        """Set the file's length."""
        os.ftruncate(fd, length)

    def fsync(self, fd: int) -> None:
        """Flush the file to the device."""
        os.fsync(fd)

    def rename(self, source: str, destination: str) -> None:
        """Rename a file atomically."""
        os.rename(source, destination)

    def sync_directory(self, path: str) -> None:
        """Flush a directory's entries to the device."""
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def close(self, fd: int) -> None:
        """Close the descriptor."""
        os.close(fd)


@dataclass(frozen=True)
class Replay:
    """The contents of a journal.

    Attributes:
        records: All records up to the first problem.
        later: Records recovered after a damaged region. Records that they depend on may be missing.
        problem: A sentence for the log, or None.
        torn: Whether the only problem is an incomplete last append.
    """

    records: tuple[dict[str, Any], ...]
    later: tuple[dict[str, Any], ...] = ()
    problem: str | None = None
    torn: bool = False
    good_bytes: int = 0

    @property
    def all_records(self) -> tuple[dict[str, Any], ...]:
        """All readable records, in order."""
        return self.records + self.later


def read_journal(path: str | os.PathLike[str], *, ops: FileOps | None = None) -> Replay:
    """Read a journal without modifying it. A missing file counts as empty. Raise `OSError` on failure."""
    path = os.fspath(path)
    ops = ops or FileOps()
    try:
        fd = ops.open(path, os.O_RDONLY)
    except FileNotFoundError:
        return Replay(())
    try:
        return parse_journal(path, ops.read(fd))
    finally:
        ops.close(fd)


def parse_journal(path: str, data: bytes) -> Replay:
    """Parse the contents of the journal `path`."""
    found = replay(data)
    records, unknown = _dicts(found.records)
    if found.problem is None:
        return Replay(records, problem=_format_unknown_records(path, unknown), good_bytes=found.good_bytes)
    later, unknown_later = _dicts(salvage(data, found.good_bytes))
    if found.torn and not later:
        problem = f"journal {path}: the last append was incomplete ({found.problem} of {len(data)}) and was dropped."
        return Replay(records, problem=problem, torn=True, good_bytes=found.good_bytes)
    problem = (
        f"journal {path} is damaged: {found.problem} of {len(data)}; {len(records)} records before and {len(later)} "
        f"after the damage are readable{' (some are not baftd records)' if unknown or unknown_later else ''}."
    )
    return Replay(records, later, problem, False, found.good_bytes)


def _dicts(values: Iterable[Any]) -> tuple[tuple[dict[str, Any], ...], int]:
    values = tuple(values)
    kept = tuple(value for value in values if isinstance(value, dict))
    return kept, len(values) - len(kept)


def _format_unknown_records(path: str, count: int) -> str | None:
    return f"journal {path}: skipped {count} records that baftd did not write." if count else None


def is_worth_rewriting(size: int, rewritten_size: int) -> bool:
    """Return whether a journal has grown enough since its last rewrite to be compacted."""
    return size > REWRITE_BYTES and size > 2 * rewritten_size


class Journal:
    """An open journal, created with `open`. Supports a single writer."""

    def __init__(self, path: str, fd: int, size: int, fsync: bool, ops: FileOps) -> None:
        self.path = path
        self.size = size
        """Bytes in the file."""
        self._fd = fd
        self._fsync = fsync
        self._ops = ops
        self._rewritten_size = 0
        self._broken = ""

    @classmethod
    def open(
        cls, path: str | os.PathLike[str], *, fsync: bool = False, ops: FileOps | None = None
    ) -> tuple[Journal, Replay]:
        """Open or create a journal, and return it with its contents.

        A torn tail is truncated. A damaged journal is kept as `<path>.damaged` and replaced by one with all readable
        records. Raises `OSError` or `NoRoom`.
        """
        path = os.fspath(path)
        ops = ops or FileOps()
        fd = ops.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND)
        try:
            found = parse_journal(path, ops.read(fd))
            if found.torn:
                ops.truncate(fd, found.good_bytes)
                if fsync:
                    ops.fsync(fd)
            if fsync:
                ops.sync_directory(os.path.dirname(path) or ".")
        except BaseException:
            ops.close(fd)
            raise
        journal = cls(path, fd, found.good_bytes, fsync, ops)
        if found.problem and not found.torn:
            try:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(f"{path}.damaged")
                os.link(path, f"{path}.damaged")
                journal.rewrite(found.all_records)
            except BaseException:
                journal.close()
                raise
        return journal, found

    @property
    def needs_rewrite(self) -> bool:
        """Whether the journal has grown enough to be worth compacting with `rewrite`."""
        return is_worth_rewriting(self.size, self._rewritten_size)

    def append(self, *records: Record, sync: bool | None = None) -> None:
        """Append records, and fsync them if `sync` is set. `sync` defaults to the journal's `fsync` setting.

        Raises `NoRoom` if the file system is full, `FormatError` if a record is not plain data, or `OSError`. A failed
        append is rolled back. If the rollback fails too, every append raises until `rewrite` is called.
        """
        if self._broken:
            raise BaftError(f"journal {self.path} is not writable: {self._broken}.", hint="It must be rewritten.")
        data = b"".join(encode_record(dict(record)) for record in records)
        try:
            self._write(self._fd, data)
            if self._fsync if sync is None else sync:
                self._ops.fsync(self._fd)
        except OSError as error:
            self._roll_back(error)
            raise self._translate_error(error) from error
        self.size += len(data)

    def rewrite(self, records: Iterable[Record]) -> None:
        """Replace the contents atomically: write and sync a temporary file, rename it, and sync the directory.

        Raises the same errors as `append`. After an error, the old contents remain.
        """
        data = b"".join(encode_record(dict(record)) for record in records)
        temporary = f"{self.path}.new"
        ops = self._ops
        fd = ops.open(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND)
        try:
            self._write(fd, data)
            ops.fsync(fd)
            ops.rename(temporary, self.path)
        except OSError as error:
            self._discard(fd, temporary)
            raise self._translate_error(error) from error
        except BaseException:
            self._discard(fd, temporary)
            raise
        old, self._fd = self._fd, fd
        ops.close(old)
        self.size = self._rewritten_size = len(data)
        self._broken = ""
        if self._fsync:
            ops.sync_directory(os.path.dirname(self.path) or ".")

    def close(self) -> None:
        """Close the file."""
        if self._fd >= 0:
            self._ops.close(self._fd)
            self._fd = -1

    def __enter__(self) -> Journal:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def _write(self, fd: int, data: bytes) -> None:
        done = 0
        while done < len(data):
            done += self._ops.write(fd, data[done:])

    def _discard(self, fd: int, temporary: str) -> None:
        self._ops.close(fd)
        with contextlib.suppress(OSError):
            os.unlink(temporary)

    def _roll_back(self, error: OSError) -> None:
        """Truncate a failed append, or mark the journal as broken if that fails.

        After a failed fsync, the bytes may or may not be on disk and a later fsync would not report it, so only a
        rewrite is safe.
        """
        try:
            self._ops.truncate(self._fd, self.size)
            if self._fsync:
                self._ops.fsync(self._fd)
        except OSError as rollback_error:
            self._broken = (
                f"an append failed ({error.strerror}) and could not be rolled back ({rollback_error.strerror})"
            )

    def _translate_error(self, error: OSError) -> Exception:
        if error.errno in _NO_SPACE_ERRORS:
            return NoRoom(f"journal {self.path} cannot grow: {error.strerror}.", hint="Free space on its file system.")
        return error
