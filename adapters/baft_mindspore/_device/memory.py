"""Blocking reads and writes of device memory, for restoring tensors and for checking their layout."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from types import TracebackType

import numpy as np
from numpy.typing import NDArray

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

    def chunks(self, source: Source) -> list[range]:
        """Return the element indices of `source`, in ranges of which `read` takes one at a time."""
        size = source.entry.nbytes // source.itemsize
        step = CHUNK_BYTES // source.itemsize
        return [range(start, min(start + step, size)) for start in range(0, size, step)]

    def read(self, source: Source, ranges: Sequence[range]) -> NDArray[np.uint8]:
        """Return the bytes of the elements in `ranges`, at most `CHUNK_BYTES`. They are valid until the next call."""
        nbytes = sum(map(len, ranges)) * source.itemsize
        assert nbytes <= CHUNK_BYTES
        with self._runtime.current():
            if buffer := self._pinned_buffer():
                host = np.ctypeslib.as_array((ctypes.c_uint8 * nbytes).from_address(buffer))
            else:
                host = np.empty(nbytes, np.uint8)
            target = int(host.ctypes.data)
            copies = []
            for elements in ranges:
                size = len(elements) * source.itemsize
                copies.append((target, source.address + elements.start * source.itemsize, size))
                target += size
            self._run(source.entry.name, copies, Direction.TO_HOST)
        return host

    def write(self, source: Source, offset: int, host: int, nbytes: int) -> None:
        """Copy `nbytes` from the address `host` into `source`, starting at its byte `offset`."""
        with self._runtime.current():
            buffer = self._pinned_buffer()
            for start in range(0, nbytes, CHUNK_BYTES):
                size = min(CHUNK_BYTES, nbytes - start)
                if buffer:
                    ctypes.memmove(buffer, host + start, size)
                copy = (source.address + offset + start, buffer or host + start, size)
                self._run(source.entry.name, [copy], Direction.TO_DEVICE)

    def _run(self, name: str, copies: Sequence[tuple[int, int, int]], direction: Direction) -> None:
        """Run copies of (target, source, nbytes), and wait for them."""
        stream = self._streams.stream("copy")
        self._in_flight = True
        self._runtime.enqueue(pack(copies), direction, stream)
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
