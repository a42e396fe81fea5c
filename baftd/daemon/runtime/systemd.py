"""Notifications to systemd: readiness, shutdown, a status line and the watchdog. See sd_notify(3).

The protocol is one datagram of `NAME=value` lines per notification, so it needs no library.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable, MutableMapping

from baftd.telemetry import get_logger

__all__ = ["SystemdNotifier"]

STATUS_INTERVAL = 5.0
"""Longest time between notifications, in seconds."""
PINGS_PER_TIMEOUT = 4
"""Watchdog notifications per watchdog timeout."""
STOP_EXTENSION = 60
"""Seconds by which each notification of a stopping daemon defers its SIGKILL. It abandons stalled writes itself."""


class SystemdNotifier:
    """Reports the daemon's state to the service manager. Without an address, every method does nothing."""

    def __init__(self, address: str = "", watchdog_timeout: float = 0.0) -> None:
        """Notify `address`, a path or an `@` and an abstract name. `watchdog_timeout` is in seconds; 0 means none."""
        self._address = address
        self._watchdog_timeout = watchdog_timeout
        self._states: list[str] = []
        """State changes that have not been delivered yet."""
        self._describe: Callable[[], str] = str
        self._timer: asyncio.TimerHandle | None = None
        self._failing = self._is_stopping = False

    @classmethod
    def from_environment(cls, environ: MutableMapping[str, str]) -> SystemdNotifier:
        """Create the notifier that `environ` asks for, and remove the variables so that no child process sees them."""
        address = environ.pop("NOTIFY_SOCKET", "")
        microseconds = environ.pop("WATCHDOG_USEC", "")
        own_pid = str(os.getpid())
        is_watched = environ.pop("WATCHDOG_PID", own_pid) == own_pid and microseconds.isdecimal()
        return cls(address, int(microseconds) / 1e6 if is_watched else 0.0)

    def ready(self, describe: Callable[[], str]) -> None:
        """Report that startup is complete, then keep sending the status line that `describe` returns.

        The running event loop sends the notifications, so the watchdog expires if that loop hangs.
        """
        self._states.append("READY=1")
        self._describe = describe
        self._notify()

    def stopping(self, status: str) -> None:
        """Report that shutdown has begun, and what it is waiting for."""
        self._states.append("STOPPING=1")
        self._is_stopping = True
        self._describe = lambda: status
        self._notify()

    def close(self) -> None:
        """Stop the periodic notifications."""
        if self._timer is not None:
            self._timer.cancel()

    def _notify(self) -> None:
        if not self._address:
            return
        self.close()
        lines = [*self._states, f"STATUS={' '.join(self._describe().split())}"]
        if self._is_stopping:
            lines.append(f"EXTEND_TIMEOUT_USEC={STOP_EXTENSION * 1_000_000}")
        interval = STATUS_INTERVAL
        if self._watchdog_timeout:
            lines.append("WATCHDOG=1")
            interval = min(interval, self._watchdog_timeout / PINGS_PER_TIMEOUT)
        self._timer = asyncio.get_running_loop().call_later(interval, self._notify)
        try:
            self._send("\n".join(lines))
        except OSError as error:  # the next notification repeats the state changes
            if not self._failing:
                get_logger("daemon").warning("systemd_notify_failed", socket=self._address, why=str(error))
            self._failing = True
        else:
            self._states.clear()
            self._failing = False

    def _send(self, message: str) -> None:
        address = "\0" + self._address[1:] if self._address.startswith("@") else self._address
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
            sender.sendto(message.encode(), address)
