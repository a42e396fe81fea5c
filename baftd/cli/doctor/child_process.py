"""Work that a file system may hold for ever: done by a child, which is left behind if it does not come back.

No signal ends a process that waits for a disk or a server of files that has gone, and a thread would keep the whole
process from ending.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import time
from collections.abc import Callable

__all__ = ["aside"]

_REAPED = 0.2
"""Seconds for a child to die that nothing holds."""


def aside(work: Callable[[], str], seconds: float) -> str | None:
    """What `work` returns, done in a child; None if that takes longer than `seconds`, or if the child fails."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        with contextlib.suppress(BaseException):
            nothing = os.open(os.devnull, os.O_RDWR)
            for stream in (0, 1, 2):  # whoever reads what this command says must not wait for the child
                os.dup2(nothing, stream)
            with open(writer, "w", encoding="utf-8") as answer:
                answer.write(work())
        os._exit(0)
    os.close(writer)
    try:
        found, deadline = b"", time.monotonic() + seconds
        while select.select([reader], [], [], max(0.0, deadline - time.monotonic()))[0]:
            part = os.read(reader, 1 << 16)
            if not part:
                os.waitpid(child, 0)
                return found.decode("utf-8") or None
            found += part
        os.kill(child, signal.SIGKILL)
        until = time.monotonic() + _REAPED
        while not os.waitpid(child, os.WNOHANG)[0] and time.monotonic() < until:
            time.sleep(0.005)  # else it ends when the file system lets go of it, and is nobody's child by then
        return None
    finally:
        os.close(reader)
