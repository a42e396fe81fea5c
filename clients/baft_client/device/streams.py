"""The streams and events that baftd owns on one device."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Literal

from baft_client.device.runtime import Device, Event, Stream
from baftd.errors import Degraded
from baftd.telemetry import Logger

__all__ = ["DeviceStreams", "DeviceWarnings", "Marker", "poll_until"]

MIN_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.0001, 0.002


def poll_until(condition: Callable[[], bool], timeout: float) -> bool:
    """Return True as soon as `condition` holds, or False after `timeout` seconds.

    The runtimes' own waits have no deadline and would block signal handlers.
    """
    until, interval = time.monotonic() + timeout, MIN_POLL_INTERVAL
    while not condition():
        if time.monotonic() >= until:
            return False
        time.sleep(interval)
        interval = min(MAX_POLL_INTERVAL, interval * 1.25)
    return True


class DeviceWarnings:
    """Logs device problems that training survives, once per kind."""

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._seen: set[str] = set()

    def warn(self, event: str, error: Degraded | str, note: str) -> None:
        """Log `error` and its consequence `note`, unless `event` was logged before."""
        if event not in self._seen:
            self._seen.add(event)
            self._log.warning(event, why=str(error), note=note)

    def release(self, free: Callable[[], None]) -> None:
        """Call a function that frees a resource, and warn if it fails."""
        try:
            free()
        except Degraded as error:
            self.warn("not_released", error, "the resource stays allocated until this process exits")


class Marker:
    """A position in a stream. Its event is reused once the marker is no longer referenced."""

    __slots__ = ("_pool", "done", "event")

    def __init__(self, event: Event, pool: list[Event]) -> None:
        self.event = event
        self.done = False
        """Whether the stream is known to have reached this position."""
        self._pool = pool

    def __del__(self) -> None:
        self._pool.append(self.event)


class DeviceStreams:
    """Creates streams and events on demand. Call its methods inside `runtime.current()`."""

    def __init__(self, device: Device) -> None:
        self.runtime, self.compute = device
        self._streams: dict[str, Stream] = {}
        self._events: list[Event] = []
        self._free_events: list[Event] = []

    def stream(self, purpose: Literal["copy", "rescue"]) -> Stream:
        """Return the stream for ordinary copies, or the one for copies that must bypass it."""
        if purpose not in self._streams:
            self._streams[purpose] = self.runtime.create_stream()
        return self._streams[purpose]

    def mark(self, stream: Stream) -> Marker:
        """Return a marker after all work that is now on the stream."""
        try:
            event = self._free_events.pop()
        except IndexError:
            event = self.runtime.create_event()
            self._events.append(event)
        marker = Marker(event, self._free_events)
        self.runtime.record(event, stream)
        return marker

    def is_done(self, marker: Marker) -> bool:
        """Return True if the stream has reached the marker."""
        if not marker.done and self.runtime.query(marker.event):
            marker.done = True
        return marker.done

    def elapsed_ns(self, start: Marker, end: Marker) -> int:
        """Return the time between two markers that have been reached."""
        return int(self.runtime.elapsed_ms(start.event, end.event) * 1e6)

    def close(self) -> None:
        """Destroy the streams, which must be idle, and the events."""
        self._free_events = []
        while self._events:
            self.runtime.destroy_event(self._events.pop())
        while self._streams:
            self.runtime.destroy_stream(self._streams.popitem()[1])
