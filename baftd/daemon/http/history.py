"""The recent overhead of a job, in bounded memory."""

from __future__ import annotations

import struct
from typing import NamedTuple

__all__ = ["OverheadHistory", "OverheadSample"]

SAMPLE_INTERVAL = 2.0
RECENT_SAMPLES = 450
"""Samples kept at full resolution: 15 minutes."""
OLDER_INTERVAL = 180.0
OLDER_SAMPLES = 480
"""Older samples kept, one per `OLDER_INTERVAL`: 24 hours."""

_SAMPLE = struct.Struct("=dQQQddd")


class OverheadSample(NamedTuple):
    """The planner's estimate at the Unix time `at`. `overhead` and its standard `error` are fractions of a step."""

    at: float
    epoch: int
    step: int
    interval_steps: int
    overhead: float
    error: float
    step_seconds: float


class OverheadHistory:
    """Keeps recent samples and a subset of older ones. They are packed, so that a full history takes 52 KB."""

    def __init__(self) -> None:
        self._recent = bytearray()
        self._older = bytearray()
        self._next_older = 0.0

    def add(self, sample: OverheadSample) -> None:
        """Append a sample."""
        self._recent += _SAMPLE.pack(*sample)
        if len(self._recent) <= RECENT_SAMPLES * _SAMPLE.size:
            return
        evicted_at = _SAMPLE.unpack_from(self._recent)[0]
        if evicted_at >= self._next_older:
            self._next_older = evicted_at + OLDER_INTERVAL
            self._older += self._recent[: _SAMPLE.size]
            del self._older[: -OLDER_SAMPLES * _SAMPLE.size]
        del self._recent[: _SAMPLE.size]

    def samples(self) -> list[OverheadSample]:
        """Return the samples, oldest first."""
        return [OverheadSample._make(fields) for fields in _SAMPLE.iter_unpack(self._older + self._recent)]
