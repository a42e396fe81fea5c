"""What is cheap to copy of a step at its boundary, and samples of the rest. `LastStep` decides when to use it."""

from __future__ import annotations

import ctypes
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any

import numpy as np

from baft_client.engine.base import CopyEngine
from baft_client.snapshot._segments import consecutive_segments
from baft_client.snapshot.aux_state import AuxState
from baft_client.source import Source, SourceTable
from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.shard import TensorEntry

__all__ = ["HostReader", "StepRecord"]

MAX_COPIED_BYTES = 1 << 20
"""The smallest volatile tensors are copied up to this total. The others are sampled like stable ones."""
SAMPLES = 4
SAMPLE_BYTES = 8


class HostReader:
    """Reads the host tensors of one table. Use it only while their addresses are known to be valid."""

    def __init__(self, table: SourceTable, engine: CopyEngine | None = None) -> None:
        """Locate the samples. With an `engine`, its canary takes the place of those of the stable tensors."""
        self.entries, self.addresses, self.engine = table.entries, table.addresses, engine
        sizes = [entry.nbytes for entry in table.entries]
        host = [i for i, size in enumerate(sizes) if size and table.addresses[i] and not table.on_device[i]]
        volatile = sorted((i for i in host if table.entries[i].kind == "volatile"), key=sizes.__getitem__)
        self.copied = volatile[: bisect_right(list(accumulate(sizes[i] for i in volatile)), MAX_COPIED_BYTES)]
        self.in_canary = [] if engine is None else sorted(set(host).difference(volatile))
        self.sampled = sorted(set(host).difference(self.copied, self.in_canary))
        self._copies = [table.addresses[i] for i in self.copied], [sizes[i] for i in self.copied]
        starts, lengths = np.array([table.addresses, sizes], np.int64)[:, self.sampled, None]
        offsets = np.maximum(lengths - SAMPLE_BYTES, 0) * np.arange(SAMPLES) // (SAMPLES - 1)
        positions = starts[..., None] + np.minimum(offsets[..., None] + np.arange(SAMPLE_BYTES), lengths[..., None] - 1)
        # One gather reads all samples from an array that spans the tensors. The gaps between them are never touched.
        low, high = (int(positions.min()), int(positions.max())) if self.sampled else (1, 0)
        self.__array_interface__ = {"data": (low, True), "shape": (high - low + 1,), "typestr": "|u1", "version": 3}
        self._positions = positions - low

    def copy(self) -> list[bytes]:
        """Return the contents of the small volatile tensors."""
        return list(map(ctypes.string_at, *self._copies))

    def sample(self) -> bytes:
        """Return the samples of the tensors that are neither copied nor in the canary."""
        return np.asarray(self).take(self._positions).tobytes() if self.sampled else b""

    def take_canary(self, sources: Sequence[Source]) -> bytes:
        """Return the canary that a standby snapshot of `sources` would have."""
        segments = consecutive_segments(sources, self.in_canary)
        return b"" if self.engine is None else self.engine.canary(self.engine.prepare(segments))

    def split(self, canary: bytes, samples: bytes) -> dict[TensorEntry, bytes]:
        """Return each tensor's part of a canary or of the samples."""
        return {
            self.entries[index]: data[n * len(data) // len(indices) : (n + 1) * len(data) // len(indices)]
            for indices, data in ((self.in_canary, canary), (self.sampled, samples))
            for n, index in enumerate(indices)
        }


@dataclass(eq=False)
class StepRecord:
    """The auxiliary state and the small volatile tensors at a step boundary, and samples of the other host tensors."""

    _aux_state: AuxState
    _reader: HostReader
    _copies: list[bytes]
    _canary: bytes
    _samples: bytes

    def aux_state(self) -> dict[str, Any]:
        """Return the auxiliary state. Raise Degraded if a device does not deliver its part."""
        self._aux_state.complete(wait=True)
        return dict(state_tree.decode_lossless(self._aux_state.encoded))

    def matches_layout(self, sources: Sequence[Source]) -> bool:
        """Return whether `sources` are the tensors that were recorded, if any were."""
        return not self._reader.entries or self._reader.entries == SourceTable.of(sources).entries

    def find_write(self, sources: Sequence[Source], *, stable_only: bool) -> str:
        """Return the name of a sampled tensor that has changed, or "". `sources` must have just been collected."""
        reader = HostReader(SourceTable.of(sources), self._reader.engine)
        before = self._reader.split(self._canary, self._samples)
        for entry, sample in reader.split(reader.take_canary(sources), reader.sample()).items():
            if (entry.kind == "stable" or not stable_only) and before.get(entry, sample) != sample:
                return entry.name
        return ""

    def rewind(self, sources: Sequence[Source]) -> Sequence[Source]:
        """Return `sources`, which must match the layout, with the recorded copies in place of the live tensors."""
        rewound = list(sources)
        for index, data in zip(self._reader.copied, self._copies, strict=True):
            rewound[index] = replace(sources[index], keep=data, address=np.frombuffer(data, np.uint8).ctypes.data)
        table = SourceTable(rewound)
        table.identities = SourceTable.of(sources).identities
        return table
