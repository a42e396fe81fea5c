"""Keep the error report of a failed device if baftd has read it before the framework could.

CANN hands the report of a failure to the first thread that queries an event, waits or enqueues, and reading it clears
it. While a snapshot is in flight, that is usually baftd's sealing thread. The script's exception then has only a code,
so the report is kept here until `RunReporter` adds it to the rank's failure.

The reports are kept per process, because they must outlive the session whose thread has read them.
"""

from __future__ import annotations

import threading

from baftd.telemetry import get_logger

__all__ = ["clear", "discard", "keep", "read", "read_all"]

_lock = threading.RLock()
"""Reentrant, because a signal handler may call the device."""
_reports: dict[str, str] = {}
"""By the name of the device."""
_logged_lengths: dict[tuple[str, int], int] = {}
"""The length of the longest text that was logged for each device and error code."""


def keep(device: str, code: int, text: str) -> None:
    """Keep and log the message of a failed call, unless it only repeats that the device has failed. Any thread.

    Every later call fails too, with a shorter message. Another thread may bring that here before the report arrives.
    """
    with _lock:
        if len(text) <= len(read(device)):
            return
        _reports[device] = text
        if len(text) <= _logged_lengths.get((device, code), 0):
            return
        _logged_lengths[device, code] = len(text)
    get_logger("client").warning("device_error", device=device, code=code, why=" ".join(text.split()))


def read(device: str) -> str:
    """Return the report of one device, or ""."""
    return _reports.get(device, "")


def discard(device: str, text: str) -> None:
    """Forget a result of `read`, because the device has worked since. It must not be blamed for a later failure."""
    with _lock:
        if read(device) == text:
            _reports.pop(device, None)


def read_all() -> dict[str, str]:
    """Return the reports by the name of their device."""
    return dict(_reports)


def clear() -> None:
    """Forget all devices."""
    _reports.clear()
    _logged_lengths.clear()
