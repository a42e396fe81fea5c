"""Blocking reads and writes of device memory, for restoring tensors and for checking their layout."""

from __future__ import annotations

import ctypes
from types import TracebackType

from baft_client.device.runtime import Device, Direction, pack
from baft_client.device.streams import DeviceStreams, DeviceWarnings, poll_until
from baft_client.source import Source
from baftd.errors import Degraded
from baftd.telemetry import get_logger

__all__ = ["DeviceMemory"]

CHUNK_BYTES = 32 << 20
"""Size of the pinned buffer through which the bytes pass."""
CHUNK_TIMEOUT = 60.0
"""Seconds to wait for the copy of one chunk."""


class DeviceMemory:
    """Copies between pageable host memory and tensors that no kernel is using. Use it as a context manager.

    It makes no device call until the first copy. Copies raise `Degraded` if they fail or time out.
    """

    def __init__(self, device: Device) -> None:
        self._runtime = device.runtime
        self._streams = DeviceStreams(device)
        self._warnings = DeviceWarnings(get_logger("mindspore"))
        self._buffer: int | None = None
        """Address of the pinned buffer, 0 if it cannot be allocated, or None before the first copy."""
        self._in_flight = False

    def __enter__(self) -> DeviceMemory:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        # A copy that is not known to have finished may still use the stream and the buffer.
        if self._buffer is not None and not self._in_flight:
            self._warnings.release(self._release)

    def read(self, source: Source, host: int) -> None:
        """Copy all bytes of `source` to the address `host`."""
        self._copy(source, 0, host, source.entry.nbytes, Direction.TO_HOST)

    def write(self, source: Source, offset: int, host: int, nbytes: int) -> None:
        """Copy `nbytes` from the address `host` into `source`, starting at its byte `offset`."""
        self._copy(source, offset, host, nbytes, Direction.TO_DEVICE)

    def _copy(self, source: Source, offset: int, host: int, nbytes: int, direction: Direction) -> None:
        with self._runtime.current():
            buffer = self._pinned_buffer()
            for start in range(0, nbytes, CHUNK_BYTES):
                size = min(CHUNK_BYTES, nbytes - start)
                on_device, on_host = source.address + offset + start, buffer or host + start
                if direction is Direction.TO_HOST:
                    self._run(source.entry.name, on_host, on_device, size, direction)
                    if buffer:
                        ctypes.memmove(host + start, buffer, size)
                else:
                    if buffer:
                        ctypes.memmove(buffer, host + start, size)
                    self._run(source.entry.name, on_device, on_host, size, direction)

    def _run(self, name: str, target: int, source: int, nbytes: int, direction: Direction) -> None:
        stream = self._streams.stream("copy")
        self._in_flight = True
        self._runtime.enqueue(pack([(target, source, nbytes)]), direction, stream)
        marker = self._streams.mark(stream)
        if not poll_until(lambda: self._streams.is_done(marker), CHUNK_TIMEOUT):
            raise Degraded(
                f"{self._runtime.name} did not copy {name!r} within {CHUNK_TIMEOUT:g} s.",
                hint="Check the device's health, and restart the job.",
            )
        self._in_flight = False

    def _pinned_buffer(self) -> int:
        if self._buffer is None:
            self._buffer = 0
            try:
                self._buffer = self._runtime.allocate_host(CHUNK_BYTES)
            except Degraded as error:
                self._warnings.warn("no_pinned_buffer", error, "tensors are copied through pageable memory")
        return self._buffer

    def _release(self) -> None:
        buffer, self._buffer = self._buffer, None
        with self._runtime.current():
            self._streams.close()
            if buffer:
                self._runtime.free_host(buffer)
