"""The time for which a thread could have run, but had no core."""

from __future__ import annotations

import os

__all__ = ["core_wait_ns"]


def core_wait_ns() -> int:
    """Return the calling thread's total wait in a run queue, or 0 if the kernel does not record it."""
    try:
        descriptor = os.open("/proc/thread-self/schedstat", os.O_RDONLY)
        try:
            return int(os.read(descriptor, 128).split()[1])
        finally:
            os.close(descriptor)
    except (OSError, IndexError, ValueError):
        return 0
