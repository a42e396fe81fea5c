"""Cancel tasks that may be inside a redis-py call."""

from __future__ import annotations

import asyncio
from typing import Any

__all__ = ["cancel_and_wait"]


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancel tasks and wait for them.

    Cancels repeatedly, because `asyncio.wait_for` in Python 3.11 and earlier can lose a cancellation that arrives just
    as a send completes.
    """
    running = set(tasks)
    interrupted: asyncio.CancelledError | None = None
    while running:
        for task in running:
            task.cancel()
        try:
            _, running = await asyncio.wait(running, timeout=0.05)
        except asyncio.CancelledError as error:  # Finish first, so that no task outlives the caller.
            interrupted = error
    for task in tasks:
        if not task.cancelled():
            task.exception()  # Mark it as retrieved; the caller has already handled it.
    if interrupted is not None:
        raise interrupted
