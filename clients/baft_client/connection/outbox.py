"""Ordering of Seal and Skip messages while device copies are in flight."""

from __future__ import annotations

import threading
from collections.abc import Callable
from operator import attrgetter

from baftd.wire.messages import Seal, Skip

__all__ = ["Outbox"]


class Outbox:
    """Holds back the messages about a step, and all later ones, while a device may still write to that step's slot.

    The daemon needs both: it rejects the seal of a step that the rank has passed, and reuses a skipped step's slot.
    Thread-safe.
    """

    def __init__(self, post: Callable[[Seal | Skip], None]) -> None:
        self._post = post
        self._lock = threading.Lock()
        self._holds: list[int] = []
        self._held: list[Seal | Skip] = []

    def hold(self, step: int) -> None:
        """Hold back messages from `step` on, until `release`."""
        with self._lock:
            self._holds.append(step)

    def release(self, step: int) -> None:
        """End a `hold`, and send the messages that no other one covers."""
        with self._lock:
            self._holds.remove(step)
            self._flush()

    def post(self, message: Seal | Skip) -> None:
        """Send the message, now or when it is no longer held back."""
        with self._lock:
            if not (self._holds or self._held):
                self._post(message)
                return
            if message.slot is None:  # the daemon infers earlier skips, so a stuck device cannot grow the list
                self._held = [held for held in self._held if held.slot is not None or held.step > message.step]
            self._held.append(message)
            self._held.sort(key=attrgetter("step"))
            self._flush()

    def _flush(self) -> None:
        while self._held and all(self._held[0].step < step for step in self._holds):
            self._post(self._held.pop(0))
