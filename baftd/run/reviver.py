"""Bring a background daemon back after it has died.

A daemon in the foreground has a service manager or an operator for that. One in the background forks a *reviver* before
it starts any thread. The reviver sleeps on a pipe until the daemon is gone, then forks its own reviver and becomes the
next daemon. That daemon therefore has the same code and settings, even if their files have changed since.

A daemon stays down in these cases:

- It was asked to stop. It then kills its reviver first, so that it can safely be killed while it finishes its writes.
- It never became ready, which `baftd start` reports.
- The lock file no longer names it: another daemon has run since, `baftd stop` has been called, or `run_dir` is gone.
- It keeps dying soon after its start.
"""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType

from baftd.errors import BaftError
from baftd.wire.lock import DaemonLock, recorded_pid

__all__ = ["Reviver", "cancel_revival", "revival_delay"]

STABLE_UPTIME = 60.0
"""Seconds after which a daemon's death no longer counts toward a crash loop."""
MAX_REVIVALS = 12
"""The most daemons that are started in one crash loop. Their delays add up to about six minutes."""
FIRST_DELAY, MAX_DELAY = 0.5, 60.0
_POLL_INTERVAL = 0.25


def revival_delay(deaths: int) -> float | None:
    """Return the seconds to wait after so many deaths in a row, or None if the daemon stays down."""
    return min(FIRST_DELAY * 2.0 ** (deaths - 1), MAX_DELAY) if deaths <= MAX_REVIVALS else None


def cancel_revival(lock: Path) -> None:
    """Keep a daemon that has died from coming back. Raises `TryAgain` if the next one is already starting."""
    if recorded_pid(lock) is not None:
        DaemonLock(lock).release()


class Reviver:
    """Runs a daemon, and its successors in forked processes.

    Attributes:
        deaths: How many daemons in a row have died before the one in this process.
    """

    def __init__(self, lock: Path, on_crash_loop: Callable[[], None]) -> None:
        self.deaths = 0
        self._lock = lock
        self._on_crash_loop = on_crash_loop
        self._daemons: list[int] = []
        """The PIDs of the daemons since the last stable one. Some may have died before they took the lock."""
        self._child: int | None = None
        self._pipe = -1
        self._was_ready = False

    def run(self, serve: Callable[[], None]) -> None:
        """Call `serve`, which must call `arm` and `dismiss`. This process must not have started any thread."""
        while not self._fork():
            if not self._await_turn():
                return
            os.setsid()
        signal.signal(signal.SIGTERM, self._terminate)  # until the daemon has its own handler
        try:
            serve()
        except KeyboardInterrupt:
            self.dismiss()
            raise
        except Exception:
            if not (self._was_ready or self.deaths):
                self.dismiss()
            # A failing daemon empties the lock file as it unwinds, which would look like a stop.
            if self._child is not None and self._lock.exists():
                with contextlib.suppress(BaftError):  # another daemon has the lock
                    DaemonLock(self._lock).close()
            raise

    def arm(self) -> None:
        """Record that the daemon is ready, so that its death is no longer a failure to start."""
        self._was_ready = True
        with contextlib.suppress(BrokenPipeError):  # the reviver has been dismissed or killed
            os.write(self._pipe, b"\0")

    def dismiss(self) -> None:
        """End the reviver, because the daemon is stopping on purpose."""
        child, self._child = self._child, None
        if child is not None:
            os.kill(child, signal.SIGKILL)
            with contextlib.suppress(ChildProcessError):  # SIGCHLD is ignored
                os.waitpid(child, 0)

    def _terminate(self, number: int, frame: FrameType | None) -> None:
        self.dismiss()
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    def _fork(self) -> bool:
        """Fork a reviver. Return True in the daemon."""
        self._daemons.append(os.getpid())
        read, write = os.pipe()
        self._child = os.fork() or None
        is_daemon = self._child is not None
        self._pipe = write if is_daemon else read
        os.close(read if is_daemon else write)
        return is_daemon

    def _await_turn(self) -> bool:
        """Wait until the daemon is gone, and return whether this process replaces it."""
        with contextlib.suppress(OSError):
            Path("/proc/self/comm").write_text("baft-reviver")  # `pgrep baftd` finds only the daemon
        with open(self._pipe, "rb", buffering=0) as pipe:
            was_ready = bool(pipe.read(1))
            ready_at = time.monotonic()
            pipe.read()
        if not (was_ready or self.deaths):
            return False
        if time.monotonic() - ready_at >= STABLE_UPTIME:
            self.deaths = 0
            del self._daemons[:-1]
        self.deaths += 1
        delay = revival_delay(self.deaths)
        if delay is None:
            self._on_crash_loop()
            return False
        start_at = time.monotonic() + delay
        while recorded_pid(self._lock) in self._daemons:
            if time.monotonic() >= start_at:
                return True
            time.sleep(_POLL_INTERVAL)
        return False
