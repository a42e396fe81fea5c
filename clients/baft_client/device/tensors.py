"""The tensors that one device holds of a layout, with cached views, so that a snapshot does no work per tensor."""

from __future__ import annotations

import ctypes
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from baft_client.device.interface import CopyOptions
from baft_client.device.runtime import SAMPLE_WIDTH, Sample, Stream, View
from baft_client.device.selection import SPLIT_ALIGNMENT, Selection
from baft_client.device.streams import DeviceStreams
from baft_client.source import Source, SourceTable

__all__ = ["DeviceTensors", "Staging", "Views"]

SAMPLE_ROWS = 16
"""Number of places per tensor that the mutation check samples."""
STAGING_ALIGNMENT = 512


class Views(NamedTuple):
    """One view of each stable and each volatile tensor."""

    stable: list[View]
    volatile: list[View]


class Staging(NamedTuple):
    """The views in the staging buffer of the selected bytes from position `start` on."""

    start: int
    views: list[View]


class DeviceTensors:
    """One device's tensors."""

    def __init__(self, streams: DeviceStreams, sources: Sequence[Source], offsets: dict[int, int]) -> None:
        """Index the tensors. `offsets` maps the index of each in `sources` to its offset in a slot."""
        self.streams = streams
        self.sources = Views([], [])
        """The tensors in device memory, as of the last `refresh`."""
        self.sample: Callable[[int, Stream], None] | None = None
        """Enqueues a copy of the samples to a host address. None if there are no samples."""
        self._stable = [i for i in offsets if sources[i].entry.kind == "stable"]
        self._volatile = [i for i in offsets if sources[i].entry.kind == "volatile"]
        self._extents = {i: range(offset, offset + sources[i].entry.nbytes) for i, offset in offsets.items()}
        self._names = [sources[i].entry.name for i in self._stable]
        sizes = [sources[i].entry.nbytes for i in self._stable]
        self._numbers = {index: number for number, index in enumerate(self._stable)}
        self._stable_extents = [self._extents[i] for i in self._stable]
        self.volatile_extents = [self._extents[i] for i in self._volatile]
        """The place of each volatile tensor in a slot."""
        self.total = sum(sizes)
        """Bytes of the stable tensors."""
        self._addresses: list[int] = []
        self._whole: dict[int, Selection] = {}
        """The selection of all stable bytes, for each target address."""
        self._targets: dict[int, Views] = {}
        self._shapes = [_sample_shape(size) for size in sizes]
        rows = [
            offsets[i] + pitch * np.arange(count) for i, (pitch, count) in zip(self._stable, self._shapes, strict=True)
        ]
        self._sample_offsets = (np.concatenate([np.arange(0), *rows])[:, None] + np.arange(SAMPLE_WIDTH)).ravel()
        self.sample_bytes = self._sample_offsets.size
        self._owners: list[int] = []
        self._staging_buffer: View | None = None
        self._staging_sizes: list[int] = []
        self._staging_views: list[View] = []
        self.staging_bytes = 0

    def moved(self, sources: SourceTable) -> list[Source]:
        """Return the sources whose address has changed since the last `refresh`, or all before the first."""
        now, before = sources.addresses, self._addresses
        if now is before:
            return []
        return [sources[i] for i in self._extents if not before or now[i] != before[i]]

    def refresh(self, sources: SourceTable) -> None:
        """Update the views of tensors that have moved. Earlier snapshots keep their lists."""
        now, before = sources.addresses, self._addresses
        if now is before:
            return
        runtime, (stable, volatile) = self.streams.runtime, self.sources
        # A view refers to its owner, which may have been freed and replaced by another at the same address.
        owners = [id(sources.keep[i]) for i in self._stable]
        if owners != self._owners or any(now[i] != before[i] for i in self._stable):
            stable = [runtime.device_view(sources[i]) for i in self._stable]
            samples = [Sample(view, *shape) for view, shape in zip(stable, self._shapes, strict=True) if shape[1]]
            self.sample = runtime.sampler(samples) if samples else None
        if not before or any(now[i] != before[i] for i in self._volatile):
            volatile = [runtime.device_view(sources[i]) for i in self._volatile]
        self.sources, self._addresses, self._owners = Views(stable, volatile), now, owners
        self._whole.clear()

    def targets(self, base: int) -> Views:
        """Return the tensors' places in the slot or bounce buffer at `base`."""
        if base not in self._targets:
            first = min(extent.start for extent in self._extents.values())
            last = max(extent.stop for extent in self._extents.values())
            memory = self.streams.runtime.host_view(base + first, last - first)
            views = {i: memory[extent.start - first : extent.stop - first] for i, extent in self._extents.items()}
            self._targets[base] = Views([views[i] for i in self._stable], [views[i] for i in self._volatile])
        return self._targets[base]

    def select(self, base: int, options: CopyOptions) -> Selection:
        """Return the stable bytes to transfer to the slot or bounce buffer at `base`."""
        sources, targets, extents = self.sources.stable, self.targets(base).stable, self._stable_extents
        if not options.skipped:
            if base not in self._whole:
                self._whole[base] = Selection(sources, targets, extents)
            return self._whole[base]
        # The refreshed pieces come first, so that the staged bytes at the end are the same in every snapshot.
        parts = [(self._numbers[i], slice(start, stop)) for i, start, stop in options.refreshed if i in self._numbers]
        whole = [number for index, number in self._numbers.items() if index not in options.skipped]

        def pick(views: list[View]) -> list[View]:
            return [views[number][part] for number, part in parts] + [views[number] for number in whole]

        return Selection(pick(sources), pick(targets), pick(extents))

    def find_changed(self, slot: int, sample: int) -> str | None:
        """Return the name of a tensor whose bytes in the slot differ from the samples at the address `sample`."""
        if not self.sample_bytes:
            return None
        image = _host_bytes(slot, int(self._sample_offsets.max()) + 1)
        differing = np.flatnonzero(image[self._sample_offsets] != _host_bytes(sample, self.sample_bytes))
        if not differing.size:
            return None
        ends = list(accumulate(rows for _, rows in self._shapes))
        return self._names[bisect_right(ends, int(differing[0]) // SAMPLE_WIDTH)]

    # ------------------------------------------------------------ staging in device memory

    def allocate_staging(self, nbytes: int) -> None:
        """Allocate a buffer that can stage `nbytes`."""
        padding = SPLIT_ALIGNMENT + STAGING_ALIGNMENT * len(self._stable)
        self._staging_buffer = self.streams.runtime.allocate_device(nbytes + padding)
        self.staging_bytes = nbytes

    def free_staging(self) -> None:
        """Free the staging buffer, if any."""
        buffer, self._staging_buffer = self._staging_buffer, None
        self._staging_sizes, self._staging_views = [], []
        if buffer is not None:
            with self.streams.runtime.current():
                self.streams.runtime.free_device(buffer)

    def staging(self, selection: Selection, nbytes: int) -> Staging:
        """Return the places in the staging buffer for the last `nbytes` selected bytes, or as many as fit."""
        start = selection.align(max(0, selection.total - min(nbytes, self.staging_bytes)))
        if start == selection.total or self._staging_buffer is None:
            return Staging(selection.total, [])
        sizes = selection.sizes_from(start)
        if sizes != self._staging_sizes:
            views, offset = [], 0
            for size in sizes:
                views.append(self._staging_buffer[offset : offset + size])
                offset += size + -size % STAGING_ALIGNMENT
            self._staging_sizes, self._staging_views = sizes, views
        return Staging(start, self._staging_views)


def _sample_shape(nbytes: int) -> tuple[int, int]:
    """Return the pitch and the number of rows that sample a tensor evenly."""
    words = nbytes // SAMPLE_WIDTH
    stride = words // SAMPLE_ROWS | 1  # odd, so that both halves of 8-byte elements are sampled
    return stride * SAMPLE_WIDTH, min(SAMPLE_ROWS, -(-words // stride))


def _host_bytes(address: int, nbytes: int) -> npt.NDArray[np.uint8]:
    return np.frombuffer(memoryview((ctypes.c_char * nbytes).from_address(address)), dtype=np.uint8)
