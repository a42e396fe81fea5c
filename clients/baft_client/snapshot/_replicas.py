"""Take fingerprints of the tensors that a deduplicating rank shares with others, for the daemon to compare."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import TypeAlias

import xxhash

from baft_client.device._reader import DeviceReader
from baft_client.device.copier import StreamCopier
from baft_client.device.streams import DeviceStreams
from baft_client.engine.base import CopyEngine, SegmentTable
from baft_client.engine.fallback import digest_chunks
from baft_client.snapshot._segments import consecutive_segments
from baft_client.snapshot.audit import digest_segments
from baft_client.source import Source, SourceTable
from baftd.checkpoint.serialization.fingerprints import Fingerprints, tensor_id

CHEAP_BYTES = 4 << 20
"""Bytes of replicas in host memory up to which every snapshot compares all of them."""

Peek: TypeAlias = Callable[[Sequence[Source], bool], Iterable[memoryview]]
"""Yields all bytes (True) or a sample (False) of each source that has no address, without keeping a copy."""


class ReplicaReader:
    """Reads the stable sources at `indices`, wherever they are. Device errors and timeouts raise `Degraded`."""

    def __init__(
        self,
        sources: SourceTable,
        indices: Sequence[int],
        device: StreamCopier | None,
        peek: Peek | None,
        engine: CopyEngine | None = None,
        slots: Sequence[int] = (),
    ) -> None:
        """Prepare to read. Samples need the `engine`, and the `slots` whose snapshots they belong to."""
        self._copier = device
        self._engine = engine
        self._peek = peek
        self._host = [index for index in indices if not sources[index].device]
        self._table: tuple[list[int], SegmentTable] | None = None
        groups: dict[DeviceStreams, list[int]] = {}
        self._devices: list[DeviceReader] = []
        if device is not None:
            for index in indices:
                if sources[index].device:
                    groups.setdefault(device.streams_of(sources[index]), []).append(index)
            self._devices = [DeviceReader(key, sources, group, slots, device.warnings) for key, group in groups.items()]
        self.ids = b"".join(tensor_id(sources[i].entry) for group in (self._host, *groups.values()) for i in group)
        self.needs_addresses = indices if peek is None else ()
        self.has_device_tensors = bool(groups)
        self._is_cheap = not groups and sum(sources[index].entry.nbytes for index in indices) <= CHEAP_BYTES

    def wait_for_step(self, timeout: float) -> None:
        """Wait until the devices have computed the step."""
        for device in self._devices:
            device.wait_for_step(timeout)

    def start(self, blank: Fingerprints, sources: SourceTable, slot: int, timeout: float) -> Callable[[], Fingerprints]:
        """Take samples at a step boundary, without waiting for a device. The result adds them to `blank`."""
        host = self._sample_host(sources)
        pending = [device.start_samples(sources, slot, timeout) for device in self._devices]
        return lambda: replace(blank, ids=self.ids, samples=host + b"".join(finish() for finish in pending))

    def read(self, blank: Fingerprints, sources: SourceTable, timeout: float, *, all_bytes: bool) -> Fingerprints:
        """Return `blank` with the fingerprints of a step that the devices have computed."""
        began = time.monotonic()
        samples = [self._sample_host(sources), *(one.read_samples(sources, timeout) for one in self._devices)]
        digests = self.digests(sources, timeout) if all_bytes else b""
        seconds = 0.0 if self._is_cheap else time.monotonic() - began
        return replace(blank, ids=self.ids, samples=b"".join(samples), digests=digests, seconds=seconds)

    def digests(self, sources: SourceTable, timeout: float) -> bytes:
        """Return the digest of all bytes of each tensor, for a step that the devices have computed."""
        if self._peek is not None:
            return _hash_each(self._peek([sources[index] for index in self._host], True))
        digest = digest_chunks if self._engine is None else self._engine.digest
        found = digest_segments(digest, consecutive_segments(sources, self._host))
        for device in self._devices:
            found += device.read_digests(sources, digest, timeout)
        return _hash_each(found)

    def _sample_host(self, sources: SourceTable) -> bytes:
        if self._peek is not None:
            return _hash_each(self._peek([sources[index] for index in self._host], False))
        assert self._engine is not None
        if self._table is None or self._table[0] != sources.addresses:
            self._table = sources.addresses, self._engine.prepare(consecutive_segments(sources, self._host))
        return self._engine.canary(self._table[1])

    def close(self) -> None:
        """Free the devices' buffers."""
        while self._copier is not None and self._devices:
            self._copier.warnings.release(self._devices.pop().close)


def _hash_each(values: Iterable[bytes | memoryview]) -> bytes:
    return b"".join(map(xxhash.xxh3_64_digest, values))
