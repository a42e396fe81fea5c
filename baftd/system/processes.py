"""Inspect and terminate a tree of processes."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from baftd.system.procfs import stat_fields

__all__ = ["Process", "Terminator", "descendants", "fatal_signal", "find_process", "top_level"]

_PF_EXITING = 0x4


@dataclass(frozen=True)
class Process:
    """A running process. Its PID and start time identify it, because PIDs are reused."""

    pid: int
    start: int
    parent: int = field(default=0, compare=False)
    group: int = field(default=0, compare=False)
    state: str = field(default="", compare=False)
    """The state letter in /proc, such as "T" for stopped."""
    exit_ticks: int = field(default=0, compare=False)
    """Its CPU time in the kernel if it is exiting, and otherwise 0. This grows while its memory is being released."""

    def send(self, number: int) -> None:
        """Send a signal, unless the process has exited or belongs to another user."""
        if find_process(self.pid) == self:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(self.pid, number)


def find_process(pid: int) -> Process | None:
    """Return the process with this PID, or None if it has exited or is hidden."""
    try:
        fields = stat_fields(pid)
    except PermissionError:
        return None
    if fields is None or (fields[0] in (b"Z", b"X") and int(fields[17]) <= 1):
        return None
    exit_ticks = int(fields[12]) if int(fields[6]) & _PF_EXITING else 0
    return Process(pid, int(fields[19]), int(fields[1]), int(fields[2]), fields[0].decode(), exit_ticks)


def fatal_signal(pid: int, start: int) -> int:
    """Return the signal that has killed a process which is still exiting or is a zombie, and otherwise 0."""
    with contextlib.suppress(PermissionError):
        fields = stat_fields(pid) or []
        if len(fields) > 49 and int(fields[19]) == start and int(fields[6]) & _PF_EXITING:
            return int(fields[49]) & 0x7F
    return 0


def descendants(roots: Iterable[int]) -> list[Process]:
    """Return all running descendants of the processes `roots`, parents first."""
    children: dict[int, list[Process]] = {}
    for name in os.listdir("/proc"):
        if name.isdecimal() and (process := find_process(int(name))) is not None:
            children.setdefault(process.parent, []).append(process)
    found = [child for root in roots for child in children.pop(root, ())]
    for process in found:  # the list grows during the loop
        found.extend(children.pop(process.pid, ()))
    return found


def top_level(processes: Collection[Process]) -> list[Process]:
    """Return the processes whose parent is not among `processes`."""
    pids = {process.pid for process in processes}
    return [process for process in processes if process.parent not in pids]


class Terminator:
    """Terminates a process tree from the top down, so that a launcher's own forwarding signals no worker twice.

    A process gets SIGTERM when it has no parent left in the tree. All that remain at the deadline get SIGKILL.
    """

    def __init__(self, deadline: float, signaled: Iterable[Process] = ()) -> None:
        """Initialize the terminator. The processes in `signaled` have already been asked to exit."""
        self.deadline = deadline
        self.progress_at = deadline
        """The deadline, or when a killed process was last seen releasing its memory."""
        self._exit_ticks = 0
        self._signaled = set(signaled)

    def advance(self, processes: Collection[Process], now: float) -> None:
        """Signal the processes that are still running. Call this repeatedly until there are none."""
        if now >= self.deadline:
            if (ticks := sum(process.exit_ticks for process in processes)) != self._exit_ticks:
                self._exit_ticks, self.progress_at = ticks, now
            for process in processes:
                process.send(signal.SIGKILL)
            return
        for process in top_level(processes):
            if process not in self._signaled:
                self._signaled.add(process)
                process.send(signal.SIGTERM)
        for process in processes:
            if process.state == "T":
                process.send(signal.SIGCONT)  # a stopped process cannot handle SIGTERM
