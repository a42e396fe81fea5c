"""The device interface for snapshots: streams, events and asynchronous copies by raw address.

`_ascend.py` and `_gpu.py` implement it for MindSpore's two device types, and `_device.py` uses it. Streams and events
are the runtime's own handles and are never 0.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Protocol

__all__ = ["ComputeStream", "DeviceRuntime"]


class DeviceRuntime(Protocol):
    """The runtime of one device.

    All other methods must be called inside `current()`. They raise `Degraded` with the runtime's message on failure.
    """

    def current(self) -> AbstractContextManager[None]:
        """Make this device current for the calling thread, and restore the previous one on exit."""

    def create_stream(self) -> int:
        """Create a stream that does not implicitly synchronize with any other."""

    def destroy_stream(self, stream: int) -> None:
        """Destroy a stream. It must have no pending work."""

    def synchronize(self, stream: int, seconds: float) -> bool:
        """Wait until all work on the stream is done. Return False if that takes more than `seconds`."""

    def create_event(self) -> int:
        """Create an event that streams can wait for and that records a timestamp.

        It may be recorded repeatedly. A wait applies to the latest record at the time of the call.
        """

    def destroy_event(self, event: int) -> None:
        """Destroy an event. No stream may be waiting for it."""

    def record(self, event: int, stream: int) -> None:
        """Record the event after all work that is now on the stream."""

    def wait(self, stream: int, event: int) -> None:
        """Make later work on the stream wait for the event. This does not block the host."""

    def passed(self, event: int) -> bool:
        """Return True if all work before the event's latest record is done."""

    def milliseconds(self, begins: int, ends: int) -> float:
        """Return the time in milliseconds between two completed events."""

    def copy_to_host(self, host: int, device: int, nbytes: int, stream: int) -> None:
        """Enqueue a copy of `nbytes` from address `device` to address `host`.

        It is asynchronous if the host memory was registered or allocated through this runtime, and blocks otherwise.
        """

    def copy_rows_to_host(self, host: int, device: int, width: int, pitch: int, rows: int, stream: int) -> None:
        """Like `copy_to_host`, but gather `rows` pieces of `width` bytes, `pitch` bytes apart, into `host`."""

    def copy_to_device(self, device: int, host: int, nbytes: int, stream: int) -> None:
        """Enqueue a copy of `nbytes` from address `host` to address `device`."""

    def register_host(self, address: int, nbytes: int) -> None:
        """Page-lock host memory, so that copies to and from it are asynchronous. `address` must be page-aligned."""

    def unregister_host(self, address: int) -> None:
        """Undo `register_host`."""

    def allocate_host(self, nbytes: int) -> int:
        """Allocate page-locked host memory and return its address."""

    def free_host(self, address: int) -> None:
        """Free memory from `allocate_host`."""


class ComputeStream(Protocol):
    """Access to the stream on which the framework computes."""

    def stream(self) -> int:
        """Launch all pending operations and return the handle of their stream. Raises Degraded.

        Return 0 if the framework exposes no handle, in which case only `synchronize` is available.
        """

    def synchronize(self) -> None:
        """Wait until the device has finished all operations issued so far. Raises Degraded."""
