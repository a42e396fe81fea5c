"""Sample or hash device tensors that are not copied into a slot, because another rank saves them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from baft_client._parallel import map_parallel, split_range
from baft_client.device.host_memory import HostMemory
from baft_client.device.runtime import Direction, Stream, pack
from baft_client.device.streams import DeviceStreams, DeviceWarnings, Marker, poll_until
from baft_client.device.tensors import DeviceTensors
from baft_client.source import SourceTable
from baftd.errors import Degraded

BUFFER_BYTES = 64 << 20
"""Size of the pinned buffer through which tensors are hashed."""
CLOSE_TIMEOUT = 2.0
"""Seconds that `close` waits for the enqueued copies."""

_retained: list[DeviceReader] = []
"""Readers whose buffers a device may still write to. They stay allocated until the process exits."""


class DeviceReader:
    """Reads some stable tensors of one device. Device errors and timeouts raise `Degraded`.

    `read_samples` and `read_digests` use the rescue stream and allocate nothing, so they work while the compute stream
    is stuck. The device must have reached the step boundary before they are called.
    """

    def __init__(
        self,
        streams: DeviceStreams,
        sources: SourceTable,
        indices: Sequence[int],
        slots: Sequence[int],
        warnings: DeviceWarnings,
    ) -> None:
        """Allocate the buffers for the sources at `indices`, with one for the samples of each of `slots`."""
        self.indices = indices
        self._streams = streams
        self._tensors = DeviceTensors(streams, sources, dict.fromkeys(indices, 0))
        self._memory = HostMemory(streams.runtime, range(0), warnings)
        self._tails: dict[Stream, Marker | None] = {}
        """The marker after the copies on each stream, or None if recording it has failed."""
        size = self._tensors.sample_bytes
        buffer_bytes = max(size, min(BUFFER_BYTES, self._tensors.total))
        with streams.runtime.current():
            self._stream = streams.stream("rescue")
        try:
            self._buffer = self._memory.allocate(buffer_bytes + size * len(slots))
        except Degraded as error:
            warnings.warn("not_registered", error, "training blocks while replicas are sampled")
            self._memory.kind = "pageable"
            self._buffer = self._memory.allocate(buffer_bytes + size * len(slots))
        self._samples = {slot: self._buffer + buffer_bytes + size * number for number, slot in enumerate(slots)}

    def _compute_stream(self) -> Stream | None:
        """Return the compute stream. If the framework exposes none, wait for the device instead."""
        compute = self._streams.compute
        if compute.is_capturing():
            raise Degraded("the step ended during a graph capture.", hint="Call ckpt.step() outside the capture.")
        if (stream := compute.stream()) is None:
            compute.synchronize()
        return stream

    def _enqueue(self, stream: Stream, copies: Callable[[Stream], None]) -> Marker:
        with self._streams.runtime.current():
            self._tails[stream] = None
            copies(stream)
            marker = self._tails[stream] = self._streams.mark(stream)
        return marker

    def _wait(self, marker: Marker | None, timeout: float) -> None:
        with self._streams.runtime.current():
            if marker is None or not poll_until(partial(self._streams.is_done, marker), timeout):
                raise Degraded(f"{self._streams.runtime.name} did not supply its replicas within {timeout:.3g} s.")

    def wait_for_step(self, timeout: float) -> None:
        """Wait until the device has finished all operations issued so far."""
        with self._streams.runtime.current():
            if (stream := self._compute_stream()) is not None:
                self._wait(self._streams.mark(stream), timeout)

    def start_samples(self, sources: SourceTable, slot: int, timeout: float) -> Callable[[], bytes]:
        """Enqueue the samples at a step boundary. Return a function that waits for their fingerprints."""
        tensors, buffer = self._tensors, self._samples[slot]
        with self._streams.runtime.current():
            stream = self._compute_stream()
            tensors.refresh(sources)
        if stream is None or tensors.sample is None:
            return partial(bytes, self.read_samples(sources, timeout))
        marker = self._enqueue(stream, partial(tensors.sample, buffer))

        def finish() -> bytes:
            self._wait(marker, timeout)
            return tensors.fingerprints(buffer)

        return finish

    def read_samples(self, sources: SourceTable, timeout: float) -> bytes:
        """Return the fingerprint of each tensor's samples."""
        self._wait(self._enqueue(self._stream, partial(self._tensors.sample_each, sources, self._buffer)), timeout)
        return self._tensors.fingerprints(self._buffer)

    def read_digests(self, sources: SourceTable, digest: Callable[[int, int], bytes], timeout: float) -> list[bytes]:
        """Return the chunk digests of each tensor. `digest` computes those of an (address, size) in host memory."""
        found = dict.fromkeys(self.indices, b"")
        batch: list[tuple[int, int, int, int]] = []  # the source's index, and its copy
        used = 0

        def flush() -> None:
            copies = partial(self._streams.runtime.enqueue, pack(row[1:] for row in batch), Direction.TO_HOST)
            self._wait(self._enqueue(self._stream, copies), timeout)
            for row, digests in zip(batch, map_parallel(lambda row: digest(row[1], row[3]), batch, used), strict=True):
                found[row[0]] += digests

        for index in self.indices:
            for offset, nbytes in split_range(sources[index].entry.nbytes):
                if used + nbytes > BUFFER_BYTES:
                    flush()
                    batch, used = [], 0
                batch.append((index, self._buffer + used, sources.addresses[index] + offset, nbytes))
                used += nbytes
        flush()
        return list(found.values())

    def close(self) -> None:
        """Free the buffers, or keep them for good and raise `Degraded` if the device may still write to them."""
        _retained.append(self)
        for marker in self._tails.values():
            self._wait(marker, CLOSE_TIMEOUT)
        _retained.remove(self)
        self._memory.close()
