"""The pinned buffer that receives the volatile tensors and the samples of a standby snapshot.

Enqueued copies cannot be canceled, and the host may be steps ahead of them. They therefore go to this buffer, and never
to a slot that a later snapshot or the daemon may use by the time they run.
"""

from __future__ import annotations

import ctypes
from itertools import accumulate

from baft_client.device.runtime import Direction, Stream, pack
from baft_client.device.streams import Marker, poll_until
from baft_client.device.tensors import DeviceTensors
from baft_client.source import SourceTable
from baftd.errors import Degraded

__all__ = ["StandbyBuffer"]

ALIGNMENT = 64
CLOSE_TIMEOUT = 2.0
"""Seconds that `close` waits for the enqueued copies."""

_retained: list[StandbyBuffer] = []
"""Buffers that a device may still write to. They stay allocated until the process exits."""


class StandbyBuffer:
    """Holds the newest step boundary of one device. Not thread-safe. Device errors raise `Degraded`."""

    def __init__(self, tensors: DeviceTensors) -> None:
        self._tensors = tensors
        self._streams = tensors.streams
        sizes = [tensors.sample_bytes, *map(len, tensors.volatile_extents)]
        *self._offsets, self.nbytes = accumulate(size + -size % ALIGNMENT for size in sizes)
        self._address = 0
        self._copies = pack(())
        self._sources: list[int] = []
        """The addresses for which `_copies` was built."""
        self._stream: Stream | None = None
        self._latest: Marker | None = None
        """Follows all copies into the buffer, unless `failed` is set."""
        self.failed = False
        """Whether a copy may have been enqueued without a marker after it. The buffer is then unusable."""

    def capture(self, sources: SourceTable) -> Marker | None:
        """Enqueue the copies on the compute stream, without waiting for the device.

        Returns:
            The marker after them, or None if there is no compute stream or it is being captured into a graph.
        """
        tensors, streams, runtime = self._tensors, self._streams, self._streams.runtime
        with runtime.current():
            if streams.compute.is_capturing() or (stream := streams.compute.stream()) is None:
                return None
            if not self._address:
                streams.stream("rescue")  # so that a promotion creates nothing
                self._address = runtime.allocate_host(max(1, self.nbytes))
            tensors.refresh(sources)
            if self._sources is not tensors.addresses:
                self._copies = tensors.copy_volatile(self._address + offset for offset in self._offsets)
                self._sources = tensors.addresses
            if self._latest is not None and stream != self._stream:  # the older copies must not arrive last
                runtime.wait(stream, self._latest.event)
            self.failed = True
            if self._copies:
                runtime.enqueue(self._copies, Direction.TO_HOST, stream)
            if tensors.sample is not None:
                tensors.sample(self._address, stream)
            self._latest, self._stream, self.failed = streams.mark(stream), stream, False
        return self._latest

    def wait(self, boundary: Marker, timeout: float) -> bool:
        """Wait until the buffer holds the result of `capture`. Return False on a timeout or after a newer capture."""
        return boundary is self._latest and not self.failed and poll_until(lambda: self._is_done(boundary), timeout)

    def _is_done(self, marker: Marker) -> bool:
        with self._streams.runtime.current():
            return self._streams.is_done(marker)

    def unload(self, slot: int, sample: int) -> None:
        """Copy the volatile tensors to the slot at `slot`, and the samples to `sample`. `wait` must have succeeded."""
        ctypes.memmove(sample, self._address, self._tensors.sample_bytes)
        for offset, extent in zip(self._offsets, self._tensors.volatile_extents, strict=True):
            ctypes.memmove(slot + extent.start, self._address + offset, len(extent))

    def close(self) -> None:
        """Free the buffer, or keep it for good and raise `Degraded` if the device may still write to it."""
        if not self._address:
            return
        _retained.append(self)
        if self.failed or not (self._latest is None or self.wait(self._latest, CLOSE_TIMEOUT)):
            raise Degraded(f"{self._streams.runtime.name} has not finished the copies of a standby snapshot.")
        _retained.remove(self)
        address, self._address, self._latest, self._sources = self._address, 0, None, []
        with self._streams.runtime.current():
            self._streams.runtime.free_host(address)
