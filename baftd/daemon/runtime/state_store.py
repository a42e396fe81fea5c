"""The state directory as the daemon sees it: a copy in memory that a thread writes back.

No caller waits long for the disk or fails because of it. While the directory is hung, full or unmounted, changes stay
in memory and are written when it recovers. If it is deleted, it is written again. This is safe because the slot journal
and the durable tier also record a job's lineage.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from baftd.checkpoint.model.records import Record
from baftd.checkpoint.serialization.framing import encode_record
from baftd.coordination.files import OpenedLog
from baftd.daemon.runtime.state_files import JournalFiles
from baftd.memory.journal import FileOps, is_worth_rewriting, parse_journal
from baftd.system.deadline import HUNG_TIMEOUT, call_with_deadline
from baftd.system.mounts import DependencyChanged, Mount, mount_of
from baftd.telemetry import get_logger

__all__ = ["IDENTITY_FILE", "StateAppeared", "StateStore"]

IDENTITY_FILE = "node.json"
"""Its presence shows that the path still leads to this node's directory."""
DISK_TIMEOUT = 2.0
"""Seconds for which a caller waits for the disk before it continues without it."""
RETRY_DELAY = 1.0
APPEND_DELAY = 2.0
"""Seconds for which records that need no sync wait for another write. A job appends one at every commit."""
_NODE_FILES = (IDENTITY_FILE, ".activity.json", ".durable.json", ".memory.json")
_JOB_FILES = ("coordinator.json", "history", "manifest")


class StateAppeared(DependencyChanged):
    """A file system with this node's state was mounted over the directory that the daemon started with."""


@dataclass(eq=False)
class _File:
    data: bytearray
    stored: int | None = None
    """The length of the prefix of `data` that is on disk, or None if the file must be replaced."""
    is_open: bool = False


class _Log:
    """A `RecordLog` in a `StateStore`."""

    def __init__(self, store: StateStore, path: Path, file: _File) -> None:
        self._store = store
        self._path = path
        self._file = file
        self._rewritten_size = 0

    @property
    def needs_rewrite(self) -> bool:
        return is_worth_rewriting(len(self._file.data), self._rewritten_size)

    def append(self, *records: Record, sync: bool) -> None:
        self._store.change(self._path, self._file, _encode(records), append=True, wait=sync)

    def rewrite(self, records: Iterable[Record], *, sync: bool = True) -> None:
        self._store.change(self._path, self._file, _encode(records), append=False, wait=sync)
        self._rewritten_size = len(self._file.data)

    def close(self) -> None:
        self._file.is_open = False


class StateStore:
    """Implements `StateFiles`. Thread-safe.

    `cached`, `put` and `load_log` never wait, and neither does a log without `sync`, so the event loop may call them.
    The other methods wait for at most `DISK_TIMEOUT`, and not at all once the directory is known to be broken.
    """

    def __init__(self, path: Path, ops: FileOps | None = None) -> None:
        self.path = path
        self._ops = ops or FileOps()
        self._disk = JournalFiles(self._ops)
        self._files: dict[Path, _File] = {}
        self._directories: set[Path] = set()
        self._dirty: dict[Path, None] = {}
        """The files and directories to write or remove, in order."""
        self._is_due = False
        """Whether any of them must be written without delay."""
        self._changed = threading.Condition()
        self._version = self._written = 0
        """The number of changes made, and of those that are on disk."""
        self._error: Exception | None = None
        self._writing_since: float | None = None
        self._identity: bytes | None = None
        """The identity file as last seen on disk."""
        self._mount: Mount | None = None
        self._closed = False
        self._thread: threading.Thread | None = None
        self._log = get_logger("daemon")

    def load(self) -> None:
        """Read the directory, which need not exist. Blocks. Raises `OSError` if it cannot be listed."""
        self._mount = mount_of(self.path)
        for name in _NODE_FILES:
            self._load_file(self.path / name)
        self._identity = self.cached(self.path / IDENTITY_FILE)
        self._load_directories()
        for directory in sorted(self._directories):
            for name in _JOB_FILES:
                try:
                    self._load_file(directory / name)
                except OSError as error:  # opening that job reads it again, and fails
                    self._log.warning("state_unreadable", path=directory / name, why=error.strerror)

    def close(self) -> bool:
        """Write the pending changes if possible. Return False if the writer hangs."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        if self._thread is not None:
            self._thread.join(0 if self._blocked_for > HUNG_TIMEOUT else HUNG_TIMEOUT / 2)
        if self._dirty or self._blocked_for:
            self._log.warning("state_not_written", path=self.path, why=self._error or "it does not respond")
        return not self._blocked_for

    def check(self) -> None:
        """Raise `DependencyChanged` or `OSError` if the directory is not in place or a write has failed. Blocks."""
        self._check_place()
        if self._blocked_for > 2 * HUNG_TIMEOUT:
            raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
        if (error := self._error) is not None:
            raise error

    # ------------------------------------------------------------------ without waiting

    def cached(self, path: Path) -> bytes | None:
        """Return a file's contents from memory, or None if it does not exist."""
        with self._changed:
            file = self._files.get(path)
            return None if file is None else bytes(file.data)

    def put(self, path: Path, data: bytes) -> None:
        """Replace a file."""
        with self._changed:
            self._files[path] = _File(bytearray(data))
            self._mark(path)

    def load_log(self, path: Path) -> OpenedLog:
        """Open or create a log from memory. A torn tail is dropped; a corrupt file is set aside and rewritten."""
        with self._changed:
            file = self._files.setdefault(path, _File(bytearray()))
            file.is_open = True
            found = parse_journal(str(path), bytes(file.data))
            log = _Log(self, path, file)
            if found.problem and not found.torn:
                self.put(path.with_name(f"{path.name}.damaged"), bytes(file.data))
            if found.problem or not file.data:
                log.rewrite(found.all_records, sync=False)
        return OpenedLog(log, found.all_records, found.problem)

    # ------------------------------------------------------------------ StateFiles

    def directories(self, path: Path) -> Sequence[str]:
        """See `StateFiles.directories`."""
        self._refresh(self._load_directories)
        with self._changed:
            return sorted(directory.name for directory in self._directories if directory.parent == path)

    def make_directory(self, path: Path) -> None:
        """Do nothing: a directory is created with its first file."""

    def open_log(self, path: Path) -> OpenedLog:
        """See `StateFiles.open_log`."""
        self.read(path)
        return self.load_log(path)

    def read(self, path: Path) -> bytes | None:
        """See `StateFiles.read`. Raises `OSError` if only this file is unreadable, and memory has no copy."""
        error = self._refresh(lambda: self._load_file(path))
        data = self.cached(path)
        if data is None and error is not None:
            raise error
        return data

    def replace(self, path: Path, data: bytes) -> None:
        """See `StateFiles.replace`."""
        self.put(path, data)
        self._wait()

    def remove(self, path: Path) -> None:
        """See `StateFiles.remove`."""
        with self._changed:
            self._files.pop(path, None)
            self._mark(path)

    def remove_directory(self, path: Path) -> None:
        """See `StateFiles.remove_directory`."""
        with self._changed:
            if not any(file.parent == path for file in self._files):
                self._directories.discard(path)
                self._mark(path)
        self._wait()

    def change(self, path: Path, file: _File, data: bytes, *, append: bool, wait: bool) -> None:
        """Change an open log, unless it has been removed."""
        with self._changed:
            if self._files.get(path) is not file:
                return
            if append:
                file.data += data
            else:
                file.data, file.stored = bytearray(data), None
            self._mark(path, can_wait=append and not wait)
        if wait:
            self._wait()

    # ------------------------------------------------------------------ reading

    def _refresh(self, load: Callable[[], None]) -> OSError | None:
        """Pick up changes that others have made, if the directory works. Return the error of `load`, if any."""

        def run() -> OSError | None:
            self._check_place()
            try:
                load()
            except OSError as error:
                return error
            return None

        self._wait()  # Nothing is loaded while changes are pending.
        if not self._is_broken:
            with contextlib.suppress(OSError, DependencyChanged):  # `check` reports it, and memory has a copy
                return call_with_deadline(self.path, run, DISK_TIMEOUT)
        return None

    def _load_file(self, path: Path) -> None:
        with self._changed:
            version, known = self._version, self._files.get(path)
            if version != self._written or (known is not None and known.is_open):
                return
        data = self._disk.read(path)
        with self._changed:
            if version != self._version or (known is not None and known.is_open):
                return
            self._files.pop(path, None)
            if data is not None:
                self._files[path] = _File(bytearray(data), len(data))

    def _load_directories(self) -> None:
        written = self._written
        found = {self.path / name for name in self._disk.directories(self.path)}
        with self._changed:
            if written == self._version:
                self._directories = found

    def _check_place(self) -> None:
        """Raise `DependencyChanged` unless the path leads to this node's directory. Rebuild it if it was deleted."""
        path = self.path / IDENTITY_FILE
        expected = self._identity
        found, mount = self._disk.read(path), mount_of(self.path)
        with self._changed:
            own = self.cached(path)
            if found != expected and (found is None or found != own) and expected == self._identity:
                self._on_identity_changed(found, own, mount)
            if found is not None:
                self._identity = found
            self._mount = mount

    def _on_identity_changed(self, found: bytes | None, own: bytes | None, mount: Mount) -> None:
        assert self._mount is not None
        node = _node_in(found)
        if node is not None and node != _node_in(own):
            raise DependencyChanged("shared", f"is also used by node {node}", hint="Give each node its own state_dir.")
        if mount != self._mount and not mount.replaces(self._mount):
            if node is not None and self._mount.exists():
                raise StateAppeared("replaced", f"now leads to {mount}, which has this node's state")
            raise DependencyChanged.of(self._mount, mount)
        if node is None:
            self._log.warning("state_dir_emptied", path=self.path, note="writing it again from memory")
            self._identity = None
            for name, file in self._files.items():
                file.stored = None
                self._mark(name)

    # ------------------------------------------------------------------ writing

    @property
    def _blocked_for(self) -> float:
        since = self._writing_since
        return 0.0 if since is None else time.monotonic() - since

    @property
    def _is_broken(self) -> bool:
        return self._error is not None or self._blocked_for >= DISK_TIMEOUT

    def _mark(self, path: Path, *, can_wait: bool = False) -> None:
        """Queue a file or directory for the writer. The caller holds the lock."""
        self._version += 1
        if can_wait and path in self._dirty:
            return
        if path in self._files and path.parent != self.path:
            self._directories.add(path.parent)
        self._dirty[path] = None
        self._is_due |= not can_wait
        if self._thread is None:
            self._thread = threading.Thread(target=self._write_back, name="baftd-state", daemon=True)
            self._thread.start()
        self._changed.notify_all()

    def _wait(self) -> None:
        with self._changed:
            version = self._version
            if self._dirty and not self._is_due:
                self._is_due = True
                self._changed.notify_all()
            self._changed.wait_for(lambda: self._written >= version or self._is_broken, DISK_TIMEOUT)

    def _write_back(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._dirty or self._closed)
                self._changed.wait_for(lambda: self._is_due or self._closed or self._error, APPEND_DELAY)
                if not self._dirty:
                    return
                is_last, version, paths = self._closed, self._version, list(self._dirty)
                self._is_due = False
            error = self._write_all(paths)
            with self._changed:
                self._error, self._writing_since = error, None
                if error is None:  # A file that has changed meanwhile was written with that change, or is dirty again.
                    self._written = version if self._dirty else self._version
                self._changed.notify_all()
                if error is not None:
                    if is_last:
                        return
                    self._changed.wait_for(lambda: self._closed, RETRY_DELAY)

    def _write_all(self, paths: list[Path]) -> Exception | None:
        """Write the given files. Return the first error; one file's does not hold up the others."""
        errors = []
        self._writing_since = time.monotonic()
        try:
            self._check_place()
        except (OSError, DependencyChanged) as error:
            return error
        for path in paths:
            self._writing_since = time.monotonic()
            try:
                self._write(path)
            except OSError as error:
                errors.append(error)
                with self._changed:
                    self._dirty[path] = None
        return errors[0] if errors else None

    def _write(self, path: Path) -> None:
        with self._changed:
            del self._dirty[path]
            file = self._files.get(path)
            if file is not None:
                data, stored = file.data, file.stored
                end, new = len(data), bytes(data[stored or 0 :])
                file.stored = None  # until the write has succeeded
        if file is None:
            try:
                self._disk.remove(path)
            except IsADirectoryError:
                self._disk.remove_directory(path)
            return
        if stored is None or not self._append(path, new, stored):
            self._disk.make_directory(path.parent)
            self._disk.replace(path, bytes(data[:end]))
        with self._changed:
            if file.data is data:
                file.stored = end
            if path == self.path / IDENTITY_FILE:
                self._identity = bytes(data)

    def _append(self, path: Path, data: bytes, size: int) -> bool:
        """Append to a file of `size` bytes and sync it. Return False if there is no such file."""
        try:
            fd = self._ops.open(str(path), os.O_WRONLY | os.O_APPEND)
        except FileNotFoundError:
            return False
        try:
            if os.fstat(fd).st_size != size:
                return False
            while data:
                data = data[self._ops.write(fd, data) :]
            self._ops.fsync(fd)
            return True
        finally:
            self._ops.close(fd)


def _encode(records: Iterable[Record]) -> bytes:
    return b"".join(encode_record(dict(record)) for record in records)


def _node_in(identity: bytes | None) -> str | None:
    """Return the node that an identity file names, or None if it is missing or damaged."""
    try:
        return str(json.loads(identity or b"")["node"])
    except (ValueError, KeyError, TypeError):
        return None
