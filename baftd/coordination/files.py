"""The file interface through which the in-process coordinator persists its state.

`baftd.memory` implements the journals, and the daemon injects that implementation. Tests inject one that fails or
exits the process at a chosen operation.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from baftd.checkpoint.model.records import Record

__all__ = ["OpenedLog", "RecordLog", "StateFiles"]


class RecordLog(Protocol):
    """An append-only file of records."""

    @property
    def needs_rewrite(self) -> bool:
        """Return True if the file has grown enough to be worth compacting."""
        ...

    def append(self, *records: Record, sync: bool) -> None:
        """Append records. With `sync`, they survive a power loss once this returns. Raise `NoRoom` or `OSError`."""
        ...

    def rewrite(self, records: Iterable[Record], *, sync: bool = True) -> None:
        """Replace the contents atomically and, with `sync`, durably. Raise `NoRoom` or `OSError` on failure."""
        ...

    def close(self) -> None:
        """Close the file."""
        ...


@dataclass(frozen=True)
class OpenedLog:
    """An open log and its records. `problem` describes any part that could not be read."""

    log: RecordLog
    records: Sequence[Record]
    problem: str | None = None


class StateFiles(Protocol):
    """Access to files under the state directory. All methods block, and paths are absolute."""

    def directories(self, path: Path) -> Sequence[str]:
        """Return the names of the directories in `path`, or nothing if it does not exist."""
        ...

    def make_directory(self, path: Path) -> None:
        """Durably create a directory with mode 0700, unless it exists."""
        ...

    def open_log(self, path: Path) -> OpenedLog:
        """Open or create a log. A torn tail is truncated; a corrupt file is set aside and rewritten."""
        ...

    def read(self, path: Path) -> bytes | None:
        """Return the contents of a small file, or None if it does not exist."""
        ...

    def replace(self, path: Path, data: bytes) -> None:
        """Write a small file atomically and durably."""
        ...

    def remove(self, path: Path) -> None:
        """Remove a file if it exists."""
        ...

    def remove_directory(self, path: Path) -> None:
        """Remove a directory if it is empty."""
        ...
