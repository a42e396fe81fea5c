"""Keep a step that has no snapshot savable for `finish()` and `save()`, although the script has moved on.

By the time of those calls, a loop may have fetched the next batch, drawn random numbers or loaded averaged weights. A
`StepRecord` holds what is cheap to copy at the step boundary, and samples of the rest. Unlike a standby snapshot, it
needs no slot and outlasts the staging barrier.
"""

from __future__ import annotations

import ctypes
import time
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any

import numpy as np

from baft_client.adapter.epoch_loop import is_epoch_name
from baft_client.connection.state import SessionState
from baft_client.snapshot.aux_state import AuxState
from baft_client.snapshot.standby_budget import BUDGET_SHARE, StandbyBudget, Stopwatch
from baft_client.source import Source, SourceTable
from baftd.checkpoint.serialization import state_tree

__all__ = ["ROUNDING_ULPS", "SAMPLED_WEIGHTS", "StepRecord", "StepRecorder", "has_new_epoch"]

MAX_COPIED_BYTES = 1 << 20
"""The smallest volatile tensors are copied up to this total. The others are sampled like stable ones."""
MIN_ALLOWANCE = 0.001
"""Seconds that a record may take however short the steps are."""
SAMPLES = 4
SAMPLE_BYTES = 8
SAMPLED_WEIGHTS = 4
"""Number of weights that an adapter samples through its framework, which needs no record and reaches a device."""
ROUNDING_ULPS = 4
"""Error allowed to a `paused()` block that restores the weights arithmetically, as schedule-free optimizers do."""


class _HostReader:
    """Reads the host tensors of one table. Use it only while their addresses are known to be valid."""

    def __init__(self, table: SourceTable) -> None:
        self.entries, self.addresses = table.entries, table.addresses
        sizes = [entry.nbytes for entry in table.entries]
        host = [i for i, size in enumerate(sizes) if size and table.addresses[i] and not table.on_device[i]]
        volatile = sorted((i for i in host if table.entries[i].kind == "volatile"), key=sizes.__getitem__)
        self.copied = volatile[: bisect_right(list(accumulate(sizes[i] for i in volatile)), MAX_COPIED_BYTES)]
        self.sampled = sorted(set(host).difference(self.copied))
        self._copies = [table.addresses[i] for i in self.copied], [sizes[i] for i in self.copied]
        starts, lengths = np.array([table.addresses, sizes], np.int64)[:, self.sampled, None]
        offsets = np.maximum(lengths - SAMPLE_BYTES, 0) * np.arange(SAMPLES) // (SAMPLES - 1)
        positions = starts[..., None] + np.minimum(offsets[..., None] + np.arange(SAMPLE_BYTES), lengths[..., None] - 1)
        # One gather reads all samples from an array that spans the tensors. The gaps between them are never touched.
        low, high = (int(positions.min()), int(positions.max())) if self.sampled else (1, 0)
        self.__array_interface__ = {"data": (low, True), "shape": (high - low + 1,), "typestr": "|u1", "version": 3}
        self._positions = positions - low

    def copy(self) -> list[bytes]:
        return list(map(ctypes.string_at, *self._copies))

    def sample(self) -> np.ndarray[Any, Any]:
        return np.asarray(np.asarray(self).take(self._positions))


@dataclass(eq=False)
class StepRecord:
    """The auxiliary state and the small volatile tensors at a step boundary, and samples of the other host tensors."""

    _aux_state: AuxState
    _reader: _HostReader
    _copies: list[bytes]
    _samples: np.ndarray[Any, Any]

    def aux_state(self) -> dict[str, Any]:
        """Return the auxiliary state. Raise Degraded if a device does not deliver its part."""
        self._aux_state.complete(wait=True)
        return dict(state_tree.decode_lossless(self._aux_state.encoded))

    def matches_layout(self, sources: Sequence[Source]) -> bool:
        """Return whether `sources` are the tensors that were recorded, if any were."""
        return not self._reader.entries or self._reader.entries == SourceTable.of(sources).entries

    def find_write(self, sources: Sequence[Source], *, stable_only: bool) -> str:
        """Return the name of a sampled tensor that has changed, or "". `sources` must have just been collected."""
        reader = _HostReader(SourceTable.of(sources))
        samples = zip(self._reader.sampled, self._samples, strict=True)
        before = {self._reader.entries[index]: sample for index, sample in samples}
        for index, sample in zip(reader.sampled, reader.sample(), strict=True):
            entry = reader.entries[index]
            if (entry.kind == "stable" or not stable_only) and (before.get(entry, sample) != sample).any():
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


class StepRecorder:
    """Takes a `StepRecord` at step boundaries, as long as that fits the overhead budget."""

    def __init__(self, state: SessionState, overhead_budget: float) -> None:
        self.record: StepRecord | None = None
        self.why_missing = ""
        """Why the last step has no record."""
        self._state, self._overhead_budget = state, overhead_budget
        self._budget = StandbyBudget(1 / BUDGET_SHARE)  # it is given each step's allowance instead of its duration
        self._reader = _HostReader(SourceTable())
        self._last_boundary, self._step_seconds = time.monotonic(), 0.0

    def begin_boundary(self) -> None:
        """Forget the previous step."""
        now = time.monotonic()
        self.record, self._step_seconds, self._last_boundary = None, now - self._last_boundary, now
        self.why_missing = "this job's state_dict() methods are called only for snapshots"

    def _exceeds_budget(self) -> bool:
        state = self._state
        share = BUDGET_SHARE * (state.overhead_budget or self._overhead_budget)
        self._budget.record_step(max(MIN_ALLOWANCE, share * self._step_seconds), fixed_interval=state.fixed_interval)
        return self._budget.exceeded

    def take(self, read: Callable[[], tuple[Sequence[Source], object]]) -> None:
        """Record the sources and the auxiliary state that `read` returns. Never raises."""
        standby = self._state.steps.standby
        if standby is None and self._exceeds_budget():
            self.why_missing = "reading the state at every step exceeds overhead_budget"
            return
        stopwatch = Stopwatch() if standby is None else None
        try:
            sources, aux_state = read()
            encoded = AuxState(aux_state) if standby is None else standby.aux_state
        except Exception as error:  # noqa: BLE001  raised by a user's state_dict(); a snapshot reports a lasting one
            self.why_missing = f"reading the state failed: {type(error).__name__}: {error}"
        else:
            table = SourceTable.of(sources)
            if (table.entries, table.addresses) != (self._reader.entries, self._reader.addresses):
                self._reader = _HostReader(table)
            self.record = StepRecord(encoded, self._reader, self._reader.copy(), self._reader.sample())
        if stopwatch is not None:
            self._budget.record_staging(stopwatch.elapsed())


def has_new_epoch(before: object, now: object, name: str = "") -> bool:
    """Return whether a script's own epoch counter, in nested dicts, is one higher than before."""
    if isinstance(before, Mapping) and isinstance(now, Mapping):
        return any(has_new_epoch(value, now.get(key), str(key)) for key, value in before.items())
    return type(before) is int and type(now) is int and now == before + 1 and is_epoch_name(name)
