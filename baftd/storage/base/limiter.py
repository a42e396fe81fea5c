"""A rate limiter shared by all durable writes of a node."""

from __future__ import annotations

import threading
from collections.abc import Callable

from baftd.errors import UsageError

__all__ = ["TokenBucket"]


class TokenBucket:
    """A `Limiter` that reserves bytes and returns the number of seconds to wait before writing them.

    Bytes are reserved in call order, so concurrent writers share the rate fairly. A request may exceed the burst size,
    and the debt delays later requests.

    Args:
        rate: Bytes per second.
        burst: Bytes that an idle bucket admits without delay.
        clock: Returns monotonic seconds.
    """

    def __init__(self, rate: float, burst: float, clock: Callable[[], float]) -> None:
        if rate <= 0 or burst < 0:
            raise UsageError(
                f"invalid rate limit: expected rate > 0 and burst >= 0, got {rate} bytes per second and {burst}"
            )
        self._rate = rate
        self._burst = burst
        self._clock = clock
        self._lock = threading.Lock()
        self._level = burst
        self._updated_at = clock()

    def __call__(self, nbytes: int) -> float:
        """Reserve `nbytes` and return the number of seconds to wait before writing them."""
        with self._lock:
            now = self._clock()
            self._level = min(self._burst, self._level + max(0.0, now - self._updated_at) * self._rate)
            self._updated_at = now
            self._level -= nbytes
            return max(0.0, -self._level / self._rate)
