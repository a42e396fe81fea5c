"""Prepare the host memory that a restarted rank will restore into, since a restore is mostly page faults.

Under `baftd run`, a rank leaves a note with the size of its state in host memory. Its successor reserves that much of
its heap: while it is parked for a warm restart, or else in a thread while the script starts. `baftd.bootstrap` calls
the functions for parked processes. State in device memory needs no reserve.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from baft_client.process.launcher import find_rank
from baftd.deadline import call_with_deadline
from baftd.errors import RankError
from baftd.supervision.rank_file import DIRECTORY_VARIABLE
from baftd.system.heap import HeapBlock
from baftd.system.processes import find_process
from baftd.telemetry import get_logger

__all__ = ["fill_while_parked", "fill_while_starting", "hand_to_fork", "record_size", "release"]

MIN_BYTES, MAX_BYTES = 64 << 20, 8 << 30
"""Smaller states need no reserve, and larger ones get one for this much."""
PARKED_DELAY = 3.0
"""Seconds after a note at which a parked process begins. Earlier, it would slow down the rank's first steps."""
TIMEOUT = 1.0
"""Seconds for which a hung run directory may delay the process."""


@dataclass(frozen=True)
class _Note:
    pid: int
    nbytes: int
    age: float


@dataclass
class _Reserve:
    block: HeapBlock | None = None
    thread: threading.Thread | None = None
    stop: threading.Event = field(default_factory=threading.Event)
    is_unavailable: bool = False


_reserve = _Reserve()


def record_size(nbytes: int) -> None:
    """Leave the size of this rank's state in host memory for its successor."""
    if nbytes >= MIN_BYTES and (path := _note_path()) is not None:
        try:
            call_with_deadline(path, partial(path.write_text, f"{os.getpid()} {nbytes}\n"), TIMEOUT)
        except OSError as error:
            get_logger("client").debug("size_not_recorded", why=str(error))


def fill_while_starting() -> None:
    """If this process replaces a rank that has ended, fill its reserve in the background until `release`."""
    if "_baftd_parked" in sys.modules or _reserve.block is not None:
        return
    if (note := _take_note()) is not None and (block := _allocate(note)) is not None:
        _reserve.thread = threading.Thread(
            target=block.fill, args=(_reserve.stop.is_set,), name="baft-reserve", daemon=True
        )
        _reserve.thread.start()


def fill_while_parked(should_stop: Callable[[], bool]) -> None:
    """Fill the reserve of a parked process, if its rank is training. It uses no thread, which would prevent forks."""
    note = None if (path := _note_path()) is None else _read_note(path)
    if note is not None and note.age >= PARKED_DELAY and find_process(note.pid) and (block := _allocate(note)):
        block.fill(should_stop)


def hand_to_fork() -> None:
    """Leave the reserve's pages to the fork that this parked process has just made."""
    if _reserve.block is not None:
        _reserve.block.drop_pages()


def release() -> None:
    """Make the reserve available to the next allocations."""
    if _reserve.thread is not None:
        _reserve.stop.set()
        _reserve.thread.join(TIMEOUT)
        if _reserve.thread.is_alive():  # it still writes to the block
            return
    block, _reserve.block = _reserve.block, None
    if block is not None:
        block.release()
        _take_note()


def _allocate(note: _Note) -> HeapBlock | None:
    if _reserve.block is None and not _reserve.is_unavailable:
        _reserve.block = HeapBlock.allocate(min(note.nbytes, MAX_BYTES))
        _reserve.is_unavailable = _reserve.block is None
    return _reserve.block


def _note_path() -> Path | None:
    """Return the note of this rank. It is beside the directories of the attempts."""
    environ = dict(os.environ)  # a parked process that has looked up a variable refuses attempts with another value
    if not (directory := environ.get(DIRECTORY_VARIABLE)):
        return None
    try:
        return Path(directory).parent / f"rank-{find_rank(environ).rank}.bytes"
    except RankError:  # attach() reports it, unless it is given the rank
        return None


def _read_note(path: Path) -> _Note | None:
    try:
        pid, nbytes = map(int, path.read_text().split())
        return _Note(pid, nbytes, time.time() - path.stat().st_mtime)
    except (OSError, ValueError):  # there is none, or it is being written
        return None


def _take_note() -> _Note | None:
    """Return and remove the note of a rank that has ended, so that the script's child processes find none."""

    def take(path: Path) -> _Note | None:
        if (note := _read_note(path)) is None or find_process(note.pid) is not None:
            return None
        path.unlink()
        return note

    try:
        return None if (path := _note_path()) is None else call_with_deadline(path, partial(take, path), TIMEOUT)
    except OSError:  # another process has taken it, or `RunReporter` will report the directory
        return None
