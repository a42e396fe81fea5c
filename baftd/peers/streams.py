"""Decide how many TCP streams a node's incoming transfers use.

One stream cannot fill a fast link, and many streams on a slow link only fill its queues, which delays heartbeats. A
link's nominal speed is often unknown or shared, so the count follows the measured rate. While the streams are the
bottleneck, each carries more than `STREAM_RATE` and their number multiplies, until the link or the cores limit it.
"""

from __future__ import annotations

import contextlib
import math
import threading
from collections.abc import Iterator

from baftd.system.cgroups import usable_cores

MIN_STREAMS, MAX_STREAMS = 2, 64
MAX_TLS_STREAMS = 4
"""A TLS stream takes the GIL for every 16 KiB, so more of them would mostly delay the event loop."""
MAX_STREAMS_PER_TRANSFER = 14
"""Servers accept 16 connections per ticket, including broken ones that they have not noticed yet."""
MIN_TRANSFERS = 4
STREAM_RATE = 125e6
"""Measured bytes per second that justify one stream."""
LIMITED_TRANSFER_RATE = 4e6
"""Bytes per second of a rate limit for each concurrent transfer. With less, the sender would see long pauses."""
MEASURE_SECONDS = 0.25
DECAY = 0.9
"""The count falls by at most this factor per measurement, so that a short dip closes few connections."""


class StreamBudget:
    """Shares a node's streams equally among its transfers. Thread-safe. The caller passes in the time."""

    def __init__(self, *, cores: int | None = None, encrypted: bool = False) -> None:
        cores = cores or usable_cores()
        self.maximum = max(MIN_STREAMS, min(cores // 2, MAX_TLS_STREAMS if encrypted else MAX_STREAMS))
        self.count: float = MIN_STREAMS
        """The streams that the measured rate justifies. It is kept between transfers."""
        self.transfers = 0
        self._lock = threading.Lock()
        self._since = 0.0
        self._received = 0

    @property
    def share(self) -> int:
        """The number of streams for each running transfer."""
        return min(MAX_STREAMS_PER_TRANSFER, math.ceil(self.count / max(1, self.transfers)))

    def concurrency(self, rate_limit: float = 0) -> int:
        """Return how many shards to transfer at a time. `rate_limit` is in bytes per second, or 0 for none."""
        count = max(MIN_TRANSFERS, self.maximum)
        return min(count, math.ceil(rate_limit / LIMITED_TRANSFER_RATE)) if rate_limit else count

    @contextlib.contextmanager
    def transfer(self, now: float) -> Iterator[None]:
        """Count a transfer as running."""
        with self._lock:
            if not self.transfers:
                self._since, self._received = now, 0
            self.transfers += 1
        try:
            yield
        finally:
            with self._lock:
                self.transfers -= 1

    def record(self, nbytes: int, now: float) -> None:
        """Record bytes that any transfer has received."""
        with self._lock:
            self._received += nbytes
            if now - self._since >= MEASURE_SECONDS:
                justified = self._received / (now - self._since) / STREAM_RATE
                self.count = min(self.maximum, max(MIN_STREAMS, justified, DECAY * self.count))
                self._since, self._received = now, 0
