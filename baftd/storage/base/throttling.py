"""For how long a call to the durable tier waits for an object store that asks its clients to slow down.

Transfers of shards and commits wait for `LONG_WAIT`. Other calls wait for `SHORT_WAIT`, because a status query, a sweep
or a restore from memory can do without them. A caller that cannot, or that may want to stop early, uses `run_waiting`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import TypeVar

from baftd.errors import Degraded

T = TypeVar("T")

LONG_WAIT = 600.0
"""Seconds without an accepted request after which a call that a checkpoint or a restore depends on fails."""
SHORT_WAIT = 10.0
"""The same for any other call."""

Waiter = Callable[[float], None]
"""Called several times per second with the seconds waited so far. It may raise a `BaftError` to end the wait."""

current_waiter: ContextVar[Waiter | None] = ContextVar("current_waiter", default=None)


class StoreThrottled(Degraded):
    """The store has throttled a call for too long. This says nothing about the objects that the call is for."""


def run_waiting(waiter: Waiter, work: Callable[..., T], *args: object) -> T:
    """Run `work(*args)`. Its calls to the tier in this thread wait for `LONG_WAIT`, and report to `waiter`."""
    previous = current_waiter.set(waiter)
    try:
        return work(*args)
    finally:
        current_waiter.reset(previous)
