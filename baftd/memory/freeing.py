"""Unlink shared-memory files without blocking on the release of their memory.

The kernel takes about 0.1 s to free 1 GiB. For the slots of a large model, that would stall the event loop long enough
to lose the node's lease. Files are therefore unlinked immediately, and their memory is released in background threads,
one file at a time. Call `wait_until_freed` before measuring free memory.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable

__all__ = ["BACKGROUND_FREE_BYTES", "release", "unlink", "wait_until_freed"]

BACKGROUND_FREE_BYTES = 64 << 20
"""File size from which memory is released in a background thread."""

_lock = threading.Lock()
_last: threading.Thread | None = None
"""The latest background thread. It exits only after all earlier ones."""


def unlink(path: str) -> None:
    """Remove a file like `os.unlink`. Processes that have it open keep its memory."""
    try:
        fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
    except FileNotFoundError:
        raise
    except OSError:  # a symlink or socket, or out of descriptors
        os.unlink(path)
        return
    nbytes = 0
    try:
        os.unlink(path)
        nbytes = os.fstat(fd).st_blocks * 512
    finally:
        release(lambda: os.close(fd), nbytes)


def release(close: Callable[[], None], nbytes: int) -> None:
    """Call `close`, which frees or unmaps `nbytes` of memory, in the background unless that is little."""
    global _last
    if nbytes >= BACKGROUND_FREE_BYTES:
        with _lock, contextlib.suppress(RuntimeError):  # cannot start a thread; free the memory inline
            thread = threading.Thread(target=_close, args=(close, _last), name="baftd-free", daemon=True)
            thread.start()
            _last = thread
            return
    close()


def wait_until_freed() -> None:
    """Block until the memory of all unlinked files is free. That can take minutes, so call it in a worker thread."""
    last = _last
    if last is not None:
        last.join()


def _close(close: Callable[[], None], before: threading.Thread | None) -> None:
    if before is not None:
        before.join()
    close()
