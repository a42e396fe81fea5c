"""The copier for tensors in accelerator memory.

`transfer` shows the stream operations of a snapshot. The staging barrier orders only the current stream. If an update
on another stream overtakes the copy, the rank logs `blocking_barrier`, and the host waits at every later barrier. A
device error drops the snapshot, and after a sticky one nothing more is committed.

With staging, one stream does all copies, so the next snapshot cannot overwrite the device buffer early.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import groupby

from baft_client.device._gaps import CopyGaps
from baft_client.device.copy import Runs, StreamCopy
from baft_client.device.host_memory import HostMemory
from baft_client.device.interface import CopyOptions, SlotMemory
from baft_client.device.runtime import Device
from baft_client.device.standby_buffer import StandbyBuffer
from baft_client.device.streams import DeviceStreams, DeviceWarnings, Marker
from baft_client.device.tensors import DeviceTensors
from baft_client.device.transfer import Transfer
from baft_client.source import Source, SourceTable
from baftd.errors import Degraded
from baftd.telemetry import get_logger
from baftd.wire.messages import DeviceInfo

__all__ = ["StreamCopier", "StreamLayoutCopier"]

MAX_STANDBY_BYTES = 16 << 20
"""Most bytes that a standby snapshot copies on the compute stream. The host cannot time that copy without waiting."""


class StreamCopier:
    """Copies device tensors into slots without blocking the host. Assign it to `Session.device`.

    It makes no device call until a layout with device tensors is registered.
    """

    def __init__(self, device_of: Callable[[Source], Device], *, devices: Sequence[Device] = ()) -> None:
        """Create a copier.

        Args:
            device_of: Returns the device of a source in accelerator memory. Equal devices must be the same object.
            devices: Devices for which to pin the slots even if no source is on one, because the caller copies.
        """
        self.warnings = DeviceWarnings(get_logger("client"))
        self._device_of = device_of
        self._devices = devices
        self.always_pins = bool(devices)
        """Whether it pins slots even if all tensors are in host memory, which the daemon cannot tell."""
        self._streams: dict[int, DeviceStreams] = {}

    @property
    def in_use(self) -> bool:
        """Whether the copier may hold resources of a device."""
        return bool(self._streams)

    def streams_of(self, source: Source) -> DeviceStreams:
        """Return the streams of the device that holds the source."""
        return self._open(self._device_of(source))

    def describe(self, sources: Sequence[Source], staging_bytes: int) -> tuple[DeviceInfo | None, int]:
        """Return the first device of a layout and its NUMA node, or (None, -1) if all tensors are in host memory."""
        on_device = [source for source in sources if source.device and source.entry.nbytes]
        if not on_device:
            return None, -1
        runtime = self.streams_of(on_device[0]).runtime
        nbytes = sum(source.entry.nbytes for source in on_device if source.entry.kind == "stable")
        info = DeviceInfo(name=runtime.name, nbytes=nbytes, staging_bytes=min(nbytes, staging_bytes))
        try:
            with runtime.current():
                return info, runtime.numa_node()
        except Degraded as error:
            self.warnings.warn("no_numa_node", error, "the slots may be far from the device")
            return info, -1

    def _open(self, device: Device) -> DeviceStreams:
        if id(device.runtime) not in self._streams:
            self._streams[id(device.runtime)] = DeviceStreams(device)
        return self._streams[id(device.runtime)]

    def bind(self, sources: Sequence[Source], offsets: Sequence[int], staging_bytes: int) -> StreamLayoutCopier | None:
        """Return the copier for a layout, or None if it involves no device.

        Args:
            sources: All tensors of the layout.
            offsets: The offset of each in a slot.
            staging_bytes: Most device memory to use for staging.
        """
        groups: dict[DeviceStreams, dict[int, int]] = {}
        for index, source in enumerate(sources):
            if source.device and source.entry.nbytes:
                groups.setdefault(self.streams_of(source), {})[index] = offsets[index]
        first = next(iter(groups), None) or next(map(self._open, self._devices), None)
        if first is None:
            return None
        runs = _find_runs(sources, offsets)
        both = runs.stable + runs.volatile
        extent = range(min((run.start for run in both), default=0), max((run.stop for run in both), default=0))
        tensors = [DeviceTensors(streams, sources, group) for streams, group in groups.items()]
        memory = HostMemory(first.runtime, extent, self.warnings)
        return StreamLayoutCopier(self, tensors, memory, runs, staging_bytes)

    def close(self) -> None:
        """Destroy the streams and events. No copy may be in flight."""
        while self._streams:
            self.warnings.release(self._close_next)

    def _close_next(self) -> None:
        streams = self._streams.popitem()[1]
        with streams.runtime.current():
            streams.close()


class StreamLayoutCopier:
    """Copies the device tensors of one registered layout into its slots. `tensors` has one item per device."""

    def __init__(
        self, owner: StreamCopier, tensors: list[DeviceTensors], memory: HostMemory, runs: Runs, staging_bytes: int
    ) -> None:
        self.tensors = tensors
        self.memory = memory
        self._runs = runs
        self._staging_bytes = staging_bytes
        self._owner = owner
        self.warnings = owner.warnings
        self._gaps = [CopyGaps(device.streams, self.warnings) for device in tensors]
        self._samples: dict[tuple[SlotMemory, int], int] = {}
        """The sample buffer of each slot and device."""
        self.standby = StandbyBuffer(tensors[0]) if len(tensors) == 1 else None

    def holds(self, sources: Sequence[Source]) -> bool:
        """Return whether each device tensor is still on the same device."""
        streams_of, table = self._owner.streams_of, SourceTable.of(sources)
        return all(streams_of(source) is each.streams for each in self.tensors for source in each.moved(table))

    def pin(self, slot: SlotMemory, *, replaced: bool) -> None:
        """Make a granted slot a target for copies. If `replaced`, pages that were pinned earlier may be gone."""
        self.memory.pin(slot, replaced=replaced)

    def prepare(self, sources: Sequence[Source], slot: SlotMemory, options: CopyOptions) -> StreamCopy:
        """Return a copy of the layout's device tensors at their current addresses. Nothing is enqueued yet."""
        base, transfers, staged = self.memory.acquire(slot), [], options.staged
        if self.memory.kind == "pageable":
            staged = 0
            options = options._replace(gaps=False)
        elif staged and self._staging_bytes:
            self._allocate_staging()
        try:
            for number, tensors in enumerate(self.tensors):
                sample = self._sample_buffer(slot, number)
                with tensors.streams.runtime.current():
                    tensors.refresh(SourceTable.of(sources))
                    own = options._replace(staged=staged)
                    gaps = self._gaps[number]
                    transfers.append(Transfer(tensors, base, sample, own, split=self.memory.has_pieces, gaps=gaps))
                staged = max(0, staged - transfers[-1].staged)
        except BaseException:
            self.memory.release(base)
            raise
        return StreamCopy(
            transfers, options, slot=slot, base=base, memory=self.memory, runs=self._runs, warnings=self.warnings
        )

    def _sample_buffer(self, slot: SlotMemory, number: int) -> int:
        if (slot, number) not in self._samples:
            self._samples[slot, number] = self.memory.allocate(self.tensors[number].buffer_bytes)
        return self._samples[slot, number]

    def find_standby_obstacle(self) -> str:
        """Return why this layout cannot have standby snapshots, or an empty string."""
        if self.standby is None:
            return "the rank has tensors on several devices"
        if self.memory.kind != "pinned":
            return "the slots cannot be pinned"
        if self.standby.nbytes > MAX_STANDBY_BYTES:
            return f"the buffers on the device exceed {MAX_STANDBY_BYTES >> 20} MiB"
        return "a copy from the device has failed" if self.standby.failed else ""

    def stage(self, sources: Sequence[Source], slot: SlotMemory) -> Marker | None:
        """Enqueue the boundary of a standby snapshot for a pinned slot. See `StandbyBuffer.capture`."""
        assert self.standby is not None
        self._sample_buffer(slot, 0)  # at a promotion, an allocation could wait for a stuck stream
        return self.standby.capture(SourceTable.of(sources))

    def promote(self, sources: Sequence[Source], slot: SlotMemory, boundary: Marker) -> StreamCopy:
        """Return a started copy for a boundary that is in `standby`. Its `rescue` copies the stable tensors."""
        assert self.standby is not None
        copy = self.prepare(sources, slot, CopyOptions(gated=True))
        (transfer,) = copy.transfers
        self.standby.unload(slot.address, transfer.sample)
        transfer.start_after(boundary)
        return copy

    def _allocate_staging(self) -> None:
        """Allocate the staging buffers when a plan first needs them. By then training has reached its peak usage."""
        left, self._staging_bytes = self._staging_bytes, 0
        try:
            for tensors in self.tensors:
                if nbytes := min(left, tensors.total):
                    with tensors.streams.runtime.current():
                        tensors.allocate_staging(nbytes)
                    left -= nbytes
        except Degraded as error:
            self.warnings.warn("no_staging", error, "the update waits for the whole copy. Lower `device_staging`")

    def close(self) -> None:
        """Release the slots and all buffers. Every copy must be idle."""
        for tensors in self.tensors:
            self.warnings.release(tensors.free_staging)
        for gaps in self._gaps:
            self.warnings.release(gaps.close)
        self.memory.close()
        if self.standby is not None:
            self.warnings.release(self.standby.close)


def _find_runs(sources: Sequence[Source], offsets: Sequence[int]) -> Runs:
    """Merge neighboring device tensors of the same kind."""
    runs = Runs([], [])
    order = sorted((i for i, source in enumerate(sources) if source.entry.nbytes), key=offsets.__getitem__)
    for (device, kind), group in groupby(order, lambda i: (sources[i].device, sources[i].entry.kind)):
        if device:
            indices = list(group)
            run = range(offsets[indices[0]], offsets[indices[-1]] + sources[indices[-1]].entry.nbytes)
            (runs.stable if kind == "stable" else runs.volatile).append(run)
    return runs
