"""Share a number of threads among concurrent passes over large amounts of memory."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import TypeVar

__all__ = ["CALLING_THREAD", "ThreadBudget"]

MAX_THREADS_PER_PASS = 8
"""Threads that work on one file contend for its page cache lock, and the other ranks' passes run at the same time."""

T = TypeVar("T")
R = TypeVar("R")


class ThreadBudget:
    """Adds helper threads to passes while fewer than `limit` threads are at work. Thread-safe.

    The thread that starts a pass always works on it, so no pass waits for another. Helpers inherit its priority and CPU
    affinity, and leave when other passes need their place.
    """

    def __init__(self, limit: int) -> None:
        self.per_pass = min(limit, MAX_THREADS_PER_PASS)
        self._spare = limit
        self._lock = threading.Lock()

    def map(self, work: Callable[[T], R], items: Sequence[T]) -> list[R]:
        """Return `work(item)` for each item, in order. No thread runs `work` once this has returned or raised."""
        pending = deque(enumerate(items))
        results: dict[int, R] = {}
        errors: list[BaseException] = []
        helpers: list[threading.Thread] = []
        busy_locks: list[threading.Lock] = []

        def run(is_helper: bool) -> None:
            while True:
                with self._lock:
                    if errors or not pending or (is_helper and self._spare < 0):
                        self._spare += 1
                        return
                    index, item = pending.popleft()
                try:
                    if not is_helper:
                        add_helpers()
                    results[index] = work(item)
                except BaseException as error:  # noqa: BLE001 - raised below, once all threads have stopped
                    errors.append(error)

        def assist(busy: threading.Lock) -> None:
            with busy:
                run(is_helper=True)

        def add_helpers() -> None:
            helpers[:] = [helper for helper in helpers if helper.is_alive()]
            for _ in range(min(len(pending), self.per_pass - 1 - len(helpers))):
                with self._lock:
                    if self._spare <= 0:
                        return
                    self._spare -= 1
                busy_locks.append(threading.Lock())
                helper = threading.Thread(target=assist, args=(busy_locks[-1],), name="baftd-helper", daemon=True)
                try:
                    helper.start()
                except RuntimeError:  # no more threads, or the interpreter is exiting; the others do the work
                    with self._lock:
                        self._spare += 1
                    return
                helpers.append(helper)

        with self._lock:
            self._spare -= 1
        try:
            run(is_helper=False)
        except BaseException as error:  # noqa: BLE001 - an interrupt between two items; raised below
            errors.append(error)
        # The caller may free the memory next, so even an interrupt waits. That takes locks, because an interrupted
        # `join` can mark a running thread as stopped. A helper that has not begun finds nothing to do.
        while busy_locks:
            try:
                with busy_locks[-1]:
                    busy_locks.pop()
            except BaseException as error:  # noqa: BLE001 - raised below
                errors.append(error)
        for helper in helpers:
            helper.join()
        if errors:
            pending.clear()  # a helper whose `start` was interrupted may still begin
            del errors[1:]
            raise errors.pop()
        return [results[index] for index in range(len(items))]


CALLING_THREAD = ThreadBudget(1)
"""A budget that never adds a helper."""
