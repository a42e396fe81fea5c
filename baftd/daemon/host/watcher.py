"""One loop that probes everything the daemon depends on, and one classification of what it finds.

A check raises if its dependency is broken. The watcher turns the error into a `HostFault` in `DaemonContext.faults`,
which `baftd status`, `doctor`, the page, the metrics and the trainers' logs show, and clears it when the check passes.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable, Sequence
from concurrent import futures
from dataclasses import dataclass

from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.faults import Dependency
from baftd.errors import BaftError, Degraded, TryAgain
from baftd.system.deadline import HUNG_TIMEOUT, RepeatedCall
from baftd.system.mounts import DependencyChanged, Mount, mount_table
from baftd.wire.messages import HostFault

__all__ = ["BlockingProbe", "Check", "HostWatcher", "classify", "fault_error"]

_FULL = ("full", "Free space there.")
_DENIED = ("read_only", "Give the daemon's user access to it.")
_CAUSES: dict[int | None, tuple[str, str]] = {
    errno.ENOSPC: _FULL,
    errno.EDQUOT: _FULL,
    errno.EROFS: ("read_only", "Mount it writable. The kernel log (dmesg) shows whether an error made it read-only."),
    errno.EACCES: _DENIED,
    errno.EPERM: _DENIED,
    errno.ENOENT: ("missing", "Create or mount it."),
    errno.ENOTDIR: ("missing", "Remove the file that is in its way, or choose another path."),
    errno.ETIMEDOUT: ("hung", "Check the mount and its server."),
}
_OTHER = ("failing", "Check the device or file server, and the kernel log (dmesg).")
_STATES = {"full": "is full", "read_only": "is read-only", "missing": "is missing", "failing": "fails with I/O errors"}
_EFFECTS: dict[Dependency, str] = {
    "run_dir": "Commands and new trainers may be unable to reach the daemon.",
    "state_dir": "The jobs' history is kept in memory until then.",
    "shm_dir": "A job may be unable to start or restart on this node.",
    "durable": "New checkpoints may exist only in memory.",
    "redis": "No job can start or restart.",
}


def classify(dependency: Dependency, place: str, error: BaftError | OSError, *, with_effect: bool = True) -> HostFault:
    """Describe the error with which a dependency failed. `place` names it, as in "state_dir /var/lib/baftd"."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, OSError | DependencyChanged):
        cause = cause.__cause__
    if isinstance(error, TryAgain):  # another daemon holds the lock
        kind, state, hint = "shared", f"is in use: {error.message}", "Stop one of the two daemons."
    elif isinstance(cause, DependencyChanged):
        kind, state, hint = cause.kind, f"{cause.state}.", cause.hint
    elif isinstance(cause, OSError) and (cause is error or cause.errno is not None):
        kind, hint = _CAUSES.get(cause.errno, _OTHER)
        reason = os.strerror(cause.errno) if cause.errno else str(cause)
        state = "is hung: it does not respond." if kind == "hung" else f"{_STATES[kind]}: {reason}."
    else:
        assert isinstance(error, BaftError)
        kind, state, hint = "failing", f"is failing: {error.message}", error.hint
    hint = f"{hint} {_EFFECTS[dependency]}".strip() if with_effect else hint
    return HostFault(dependency, kind, f"{place} {state}"[:4000], hint[:4000])


def fault_error(fault: HostFault) -> Degraded:
    """Return the error for a request that cannot be served because of `fault`."""
    return Degraded(fault.message, hint=fault.hint)


class BlockingProbe:
    """Runs a function that may hang in a thread of its own, and raises `TimeoutError` while it does."""

    def __init__(self, function: Callable[[], object], timeout: float = HUNG_TIMEOUT) -> None:
        self._call = RepeatedCall(function, "baftd-probe")
        self._timeout = timeout
        self._running: futures.Future[object] | None = None
        self._mounts: list[Mount] | None = None
        """The mount table when the running call became overdue."""

    async def __call__(self) -> None:
        """Call the function, or keep waiting for the call that hangs."""
        # A call stays blocked on a mount that was detached, although the path may work again.
        if self._running is None or self._running.done() or self._mounts != mount_table():
            self._running = self._call.start()
            timeout = self._timeout
        else:
            timeout = 1.0
        waiting = asyncio.wrap_future(self._running)
        try:
            await asyncio.wait({waiting}, timeout=timeout)
        finally:
            waiting.cancel()
        if waiting.cancelled():
            self._mounts = mount_table()
            raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
        waiting.result()

    def join(self) -> bool:
        """End the thread, and wait briefly for the running call. Return False if it hangs."""
        self._call.close()
        return self._running is None or bool(futures.wait([self._running], 1.0).done)


@dataclass(frozen=True)
class Check:
    """How to probe one dependency."""

    dependency: Dependency
    place: str
    """The setting and its value, for messages."""
    interval: float
    """Seconds between probes."""
    probe: Callable[[], Awaitable[None]]
    """Raises `BaftError` or `OSError` if the dependency is broken."""


class HostWatcher:
    """Runs each check periodically in a task of its own, so that one that hangs does not delay the others."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context

    def start(self, checks: Sequence[Check]) -> None:
        """Start watching. The tasks end with the daemon's other background tasks."""
        for check in checks:
            self._context.tasks.start(self._watch(check), f"watch of {check.dependency}")

    async def _watch(self, check: Check) -> None:
        while True:
            await self.run(check)
            await asyncio.sleep(check.interval)

    async def run(self, check: Check) -> HostFault | None:
        """Probe a dependency now. Record and return its fault, if any."""
        context, fault = self._context, None
        try:
            await check.probe()
        except (BaftError, OSError) as error:
            fault = classify(check.dependency, check.place, error)
        if context.faults.update(check.dependency, fault):
            if fault is None:
                context.log.info("host_recovered", dependency=check.dependency)
            else:
                why = f"{fault.message} {fault.hint}"
                context.log.warning("host_fault", dependency=fault.dependency, kind=fault.kind, why=why)
        return fault
