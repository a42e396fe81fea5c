"""The tensors that one device holds of a layout, with cached copies, so that a snapshot does no work per tensor."""

from __future__ import annotations

import ctypes
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import xxhash

from baft_client.device.interface import CopyOptions
from baft_client.device.runtime import SAMPLE_WIDTH, Copies, Sample, Stream, pack
from baft_client.device.selection import SPLIT_ALIGNMENT, Selection
from baft_client.device.streams import DeviceStreams
from baft_client.source import Source, SourceTable
from baftd.checkpoint.serialization.fingerprints import SAMPLE_ROWS, sample_shape

__all__ = ["DeviceTensors", "Staging"]

RESAMPLE_BYTES = SAMPLE_ROWS * SAMPLE_WIDTH
MAX_SPLITS = 4096
"""Most places at which the windows of one snapshot split tensors. Each needs space for two more samples."""
STAGING_ALIGNMENT = 512


class Staging(NamedTuple):
    """The copies through the staging buffer of the selected bytes from position `start` on."""

    start: int
    inward: Copies
    outward: Copies


class DeviceTensors:
    """One device's tensors."""

    def __init__(self, streams: DeviceStreams, sources: Sequence[Source], offsets: dict[int, int]) -> None:
        """Index the tensors. `offsets` maps the index of each in `sources` to its offset in a slot."""
        self.streams = streams
        self.sample: Callable[[int, Stream], None] | None = None
        """Enqueues a copy of the samples to a host address. None if there are no samples."""
        self._stable = [i for i in offsets if sources[i].entry.kind == "stable"]
        self._volatile = [i for i in offsets if sources[i].entry.kind == "volatile"]
        self._extents = {i: range(offset, offset + sources[i].entry.nbytes) for i, offset in offsets.items()}
        self._names = [sources[i].entry.name for i in self._stable]
        sizes = [sources[i].entry.nbytes for i in self._stable]
        self.volatile_extents = [self._extents[i] for i in self._volatile]
        """The place of each volatile tensor in a slot."""
        self.total = sum(sizes)
        """Bytes of the stable tensors."""
        self.addresses: list[int] = []
        """The addresses of all sources at the last `refresh`."""
        self._copies: dict[int, tuple[Copies, Selection]] = {}
        """The copies of all volatile and all stable bytes, for each target address."""
        self._shapes = [sample_shape(size) for size in sizes]
        rows = [
            offsets[i] + pitch * np.arange(count) for i, (pitch, count) in zip(self._stable, self._shapes, strict=True)
        ]
        self._sample_offsets = (np.concatenate([np.arange(0), *rows])[:, None] + np.arange(SAMPLE_WIDTH)).ravel()
        self.sample_bytes = self._sample_offsets.size
        self._sample_starts = [0, *accumulate(SAMPLE_WIDTH * count for _, count in self._shapes)]
        self._sample_slices = list(map(slice, self._sample_starts, self._sample_starts[1:]))
        splits = min(MAX_SPLITS, self.total // SPLIT_ALIGNMENT) + 3  # and for staging, the barrier and a failed window
        self.buffer_bytes = self.sample_bytes + 2 * splits * RESAMPLE_BYTES
        """Size of a snapshot's sample buffer: the samples of the step boundary, then those from `resample`."""
        self._sampled: list[tuple[int, int]] = []
        self._staging_buffer: range | None = None
        self.staging_bytes = 0

    def moved(self, sources: SourceTable) -> list[Source]:
        """Return the sources whose address has changed since the last `refresh`, or all before the first."""
        now, before = sources.addresses, self.addresses
        if now is before:
            return []
        return [sources[i] for i in self._extents if not before or now[i] != before[i]]

    def refresh(self, sources: SourceTable) -> None:
        """Follow the tensors that have moved. Earlier snapshots keep their copies."""
        now = sources.addresses
        if now is self.addresses:
            return
        # A sampler may refer to an owner, which may have been freed and replaced by another at the same address.
        sampled = [(now[i], id(sources.keep[i])) for i in self._stable]
        if sampled != self._sampled:
            samples = [
                Sample(range(now[i], now[i] + len(self._extents[i])), pitch, rows, sources.keep[i])
                for i, (pitch, rows) in zip(self._stable, self._shapes, strict=True)
                if rows
            ]
            self.sample, self._sampled = self.streams.runtime.sampler(samples) if samples else None, sampled
        if now != self.addresses:
            self._copies.clear()
        self.addresses = now

    def copy_volatile(self, targets: Iterable[int]) -> Copies:
        """Return the copies of the volatile tensors to one address each."""
        pairs = zip(targets, self._volatile, strict=True)
        return pack((target, self.addresses[i], len(self._extents[i])) for target, i in pairs)

    def select(self, base: int, options: CopyOptions) -> tuple[Copies, Selection]:
        """Return the volatile and the stable bytes to transfer to the slot or bounce buffer at `base`."""
        if base not in self._copies:
            volatile = self.copy_volatile(base + extent.start for extent in self.volatile_extents)
            self._copies[base] = volatile, self._select(base, CopyOptions())
        volatile, stable = self._copies[base]
        return volatile, self._select(base, options) if options.skipped else stable

    def _select(self, base: int, options: CopyOptions) -> Selection:
        extents, addresses = self._extents, self.addresses
        # The refreshed pieces come first, so that the staged bytes at the end are the same in every snapshot.
        pieces: list[tuple[int, int, int]] = [piece for piece in options.refreshed if piece.source in extents]
        pieces += [(i, 0, len(extents[i])) for i in self._stable if i not in options.skipped]
        copies = pack((base + extents[i].start + at, addresses[i] + at, end - at) for i, at, end in pieces)
        return Selection(copies, [piece[0] for piece in pieces])

    def resample(self, source: int, buffer: int, number: int, stream: Stream) -> None:
        """Enqueue another sample of one tensor, as the `number`-th such sample in the sample buffer at `buffer`."""
        view = range(self.addresses[source], self.addresses[source] + len(self._extents[source]))
        sample = Sample(view, *sample_shape(len(view)))
        self.streams.runtime.resample(sample, buffer + self.sample_bytes + number * RESAMPLE_BYTES, stream)

    def sample_each(self, sources: SourceTable, buffer: int, stream: Stream) -> None:
        """Like `sample`, but on any stream and without launching a kernel."""
        for i, (pitch, rows), start in zip(self._stable, self._shapes, self._sample_starts, strict=False):
            if rows:
                view = range(sources.addresses[i], sources.addresses[i] + len(self._extents[i]))
                self.streams.runtime.resample(Sample(view, pitch, rows), buffer + start, stream)

    @property
    def stable(self) -> Sequence[int]:
        """The indices of the stable sources, in the order of `fingerprints`."""
        return self._stable

    def fingerprints(self, buffer: int) -> bytes:
        """Return 8 bytes for each stable tensor, from the samples that have arrived at `buffer`."""
        samples = ctypes.string_at(buffer, self.sample_bytes)
        return b"".join(map(xxhash.xxh3_64_digest, map(samples.__getitem__, self._sample_slices)))

    def find_changed(self, slot: int, buffer: int, resampled: Sequence[int]) -> str | None:
        """Return the name of a tensor whose copy, or a later sample of it, differs from its sample at the boundary.

        Args:
            slot: Address of the slot.
            buffer: Address of the sample buffer.
            resampled: The tensors that were passed to `resample`, in order.
        """
        if not self.sample_bytes:
            return None
        image, starts = _host_bytes(slot, int(self._sample_offsets.max()) + 1), self._sample_starts
        differing = np.flatnonzero(image[self._sample_offsets] != _host_bytes(buffer, self.sample_bytes))
        if differing.size:
            return self._names[bisect_right(starts, int(differing[0])) - 1]
        samples = ctypes.string_at(buffer, self.sample_bytes + len(resampled) * RESAMPLE_BYTES)
        for number, source in enumerate(resampled):
            i = bisect_right(self._stable, source) - 1
            if not samples.startswith(samples[starts[i] : starts[i + 1]], self.sample_bytes + number * RESAMPLE_BYTES):
                return self._names[i]
        return None

    # ------------------------------------------------------------ staging in device memory

    def allocate_staging(self, nbytes: int) -> None:
        """Allocate a buffer that can stage `nbytes`."""
        padding = SPLIT_ALIGNMENT + STAGING_ALIGNMENT * len(self._stable)
        self._staging_buffer = self.streams.runtime.allocate_device(nbytes + padding)
        self.staging_bytes = nbytes

    def free_staging(self) -> None:
        """Free the staging buffer, if any."""
        buffer, self._staging_buffer = self._staging_buffer, None
        if buffer is not None:
            with self.streams.runtime.current():
                self.streams.runtime.free_device(buffer)

    def staging(self, selection: Selection, nbytes: int) -> Staging:
        """Return the copies through the staging buffer for the last `nbytes` selected bytes, or as many as fit."""
        start = selection.align(max(0, selection.total - min(nbytes, self.staging_bytes)))
        if start == selection.total or self._staging_buffer is None:
            return Staging(selection.total, pack(()), pack(()))
        inward = selection.between(start, selection.total)
        outward, padded = inward[:], (size + -size % STAGING_ALIGNMENT for size in inward[2:-1:3])
        inward[0::3] = outward[1::3] = array("Q", accumulate(padded, initial=self._staging_buffer.start))
        return Staging(start, inward, outward)


def _host_bytes(address: int, nbytes: int) -> npt.NDArray[np.uint8]:
    return np.frombuffer(memoryview((ctypes.c_char * nbytes).from_address(address)), dtype=np.uint8)
