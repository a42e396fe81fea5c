"""Let one rank exit last, because most launchers kill all ranks as soon as one exits with an error.

This must work without the daemon, and must cost a healthy job nothing. On one host, a rank that still works therefore
just holds an empty memory file, which the others can see in /proc. Across hosts, ranks that have failed to save count
themselves in the framework's key-value store, if an adapter provides one.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from baftd.system.processes import Process, find_process
from baftd.system.syscalls import memfd_create
from baftd.telemetry import get_logger

__all__ = ["WORK_TIMEOUT", "ExitOrder", "SharedCounters"]

WORK_TIMEOUT = 24 * 3600.0
"""Seconds for which the other ranks' work is awaited. It may be a whole job, and a collective has its own timeout."""
ARRIVAL_TIMEOUT = 30.0
"""Seconds after which a rank on another host that has reported no failure is assumed to have none."""
TEARDOWN_TIMEOUT = 10.0
"""Seconds for a rank's exit after its work. It may never exit first: MPI_Finalize, for one, waits for all ranks."""
REMOTE_TEARDOWN = 3.0
"""Seconds for the same on another host, where the exit cannot be seen."""
_POLL_INTERVAL = 0.1


class SharedCounters(Protocol):
    """The part of `torch.distributed.Store` that is needed. It raises `RuntimeError` once its server is gone."""

    def add(self, key: str, amount: int, /) -> int:
        """Add to a counter that all ranks share, and return its value."""


class ExitOrder:
    """The ranks that this process works with."""

    def __init__(self) -> None:
        self._markers: dict[str, int] = {}
        """The descriptors of this process's memory files, by group."""
        self._counters: SharedCounters | None = None
        self._attempt_id = ""
        self._world = 0
        self._failed_at = 0.0
        self._log = get_logger("client")

    def join(self, group: str) -> None:
        """Show the other processes of `group` on this host that this one is working."""
        if group not in self._markers:
            try:
                self._markers[group] = memfd_create(f"baft-rank-{group}")
            except OSError as error:
                self._log.debug("exit_order_unknown", why=str(error))

    def join_remote(self, counters: SharedCounters, attempt_id: str, world: int) -> None:
        """Do the same for other hosts, after a failure. Only the first one counts."""
        if self._counters is None:
            self._counters, self._attempt_id, self._world = counters, attempt_id, world
            self._failed_at = time.monotonic()
            self._add("failed", 1)

    def leave_host(self) -> None:
        """Close the memory files. A forked child must do so too."""
        while self._markers:
            os.close(self._markers.popitem()[1])

    def leave(self) -> None:
        """Report that this process has no more work."""
        self.leave_host()
        self._add("done", 1)

    def leave_last(self, on_wait: Callable[[], None]) -> None:
        """Like `leave`, and wait for the other ranks. `on_wait` is called if some of them are still working."""
        names = {f"/memfd:baft-rank-{group} (deleted)" for group in self._markers}
        self.leave()
        markers = _find_markers(names) if names else {}

        def is_working() -> bool:
            return any(_target(link) in names for link in markers) or self._is_remote_rank_working()

        if is_working():
            on_wait()
            _wait_while(is_working, WORK_TIMEOUT)
        if self._counters is not None:
            time.sleep(REMOTE_TEARDOWN)
        _wait_while(lambda: any(find_process(peer.pid) == peer for peer in markers.values()), TEARDOWN_TIMEOUT)

    def _is_remote_rank_working(self) -> bool:
        done = self._add("done", 0)
        may_arrive = self._counters is not None and time.monotonic() < self._failed_at + ARRIVAL_TIMEOUT
        return done < (self._world if may_arrive else self._add("failed", 0))

    def _add(self, name: str, amount: int) -> int:
        if self._counters is not None:
            try:
                return self._counters.add(f"baft/exit/{self._attempt_id}/{name}", amount)
            except RuntimeError as error:
                self._log.debug("exit_order_unknown", why=str(error))
                self._counters = None
        return 0


def _find_markers(names: set[str]) -> dict[Path, Process]:
    """Return the descriptors in /proc that lead to one of `names`, with their processes."""
    found = {}
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # it has exited, or belongs to another user
            for link in Path(f"/proc/{pid}/fd").iterdir():
                if _target(link) in names and (process := find_process(int(pid))) is not None:
                    found[link] = process
    return found


def _target(link: Path) -> str:
    try:
        return os.readlink(link)
    except OSError:  # the descriptor has been closed
        return ""


def _wait_while(condition: Callable[[], bool], timeout: float) -> None:
    deadline = time.monotonic() + timeout
    while condition() and time.monotonic() < deadline:
        time.sleep(_POLL_INTERVAL)
