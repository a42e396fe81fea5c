"""Whether somebody is at work in a directory that several nodes share, told from files under temporary names.

Of this node the process is looked for. Of another node only this can be known: who is at work changes a file now and
then. One that nobody has changed for `QUIET` seconds is nobody's. Its age is the difference of two times that the file
system has given, of that file and of one made right now, so clocks of nodes are never compared. (Where clients stamp
their files themselves, as on Lustre, clocks may differ by `QUIET` less `RENEW` before somebody is taken for dead. That
costs a step, or a source of a restore, never a wrong byte: what has no name yet is not believed, and what is read is
verified.)
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable
from types import TracebackType

from baftd.storage.base.paths import READING, Writer, is_temporary, meant_for
from baftd.storage.io.file_ops import FileOps

__all__ = ["QUIET", "RENEW", "Presence", "Reading"]

QUIET = 1800.0
"""Seconds. A durable write changes its file with every block, each at most a minute after the one before."""
RENEW = 60.0
"""Seconds from one sign of a reader to the next."""


class Presence:
    """Looks at temporary files in `directory`, which is writable, and in directories below it.

    `fenced`: those of other nodes are of a start that was overtaken: it can give nothing its name any more.
    """

    def __init__(self, ops: FileOps, writer: Writer, directory: str) -> None:
        self._ops = ops
        self._writer = writer
        self._directory = directory
        self._now: float | None = None

    def is_dead(self, path: str, *, fenced: bool = False) -> bool:
        """Whether `path` is a temporary file that nobody needs."""
        name = os.path.basename(path)
        final = meant_for(name)
        if not final or (self._writer.is_ours(name) and self._writer.is_live(name)):
            return False
        if self._writer.is_ours(name) or (fenced and final != READING):
            return True
        try:
            changed = self._ops.stat(path).st_mtime
        except FileNotFoundError:
            return False  # it has its name, or another node was faster
        return self._time() - changed > QUIET

    def somebody(self, directory: str, names: Iterable[str], purpose: str) -> str:
        """Who has a file meant for `purpose` among the `names` in `directory`, and lives; empty: nobody."""
        for name in names:
            if is_temporary(name) and meant_for(name) == purpose and not self.is_dead(f"{directory}/{name}"):
                return self._writer.whose(name)
        return ""

    def _time(self) -> float:
        """Of the file system, taken once."""
        if self._now is None:
            path = f"{self._directory}/{self._writer.temporary('clock')}"
            self._ops.close(self._ops.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
            try:
                self._now = self._ops.stat(path).st_mtime
            finally:
                self._ops.unlink(path)
        return self._now


class Reading:
    """While the block runs, and `renew` is called now and then, no node deletes the checkpoint in `directory`.

    Who may not write there, or finds it full, reads all the same: every byte is verified, so a deletion is noticed.
    """

    def __init__(self, ops: FileOps, writer: Writer, directory: str, clock: Callable[[], float]) -> None:
        """`clock`: monotonic seconds."""
        self._ops = ops
        self._path = f"{directory}/{writer.temporary(READING)}"
        self._clock = clock
        self._renewed = clock()

    def __enter__(self) -> Reading:
        with contextlib.suppress(OSError):  # see above; where the directory is gone, reading says so
            self._ops.close(self._ops.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with contextlib.suppress(OSError):  # never made; or it stays, and is old after `QUIET`
            self._ops.unlink(self._path)

    def renew(self) -> None:
        """Say that the reader lives. Cheap; called by any thread."""
        now = self._clock()
        if now - self._renewed >= RENEW:
            self._renewed = now
            with contextlib.suppress(OSError):  # as above
                self._ops.touch(self._path)
