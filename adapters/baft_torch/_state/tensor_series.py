"""Read a long list of small, similar tensors, such as the losses of an epoch, as one tensor.

Such a list usually gains an item per step. Looking at every item in every snapshot would take longer than the rest of
the snapshot, so only the new ones are checked and stacked.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter, is_
from typing import Any

import torch

__all__ = ["SeriesReader", "TensorSeries"]

_MAX_ITEM_BYTES = 16 << 10
_version = attrgetter("_version")
_form = attrgetter("shape", "dtype", "device", "layout")


class TensorSeries:
    """The items of one list, tuple or deque."""

    def __init__(self, sequence: Any) -> None:
        self.sequence = sequence
        self._items: list[torch.Tensor] = []
        self._writable: list[torch.Tensor] = []
        """Without the inference tensors, which have no version counter."""
        self._versions: list[int] = []
        self._stacked: torch.Tensor | None = None

    def has_only_grown(self) -> bool:
        """Return True if the known items are still in their places, and have not been written."""
        is_prefix = len(self._items) <= len(self.sequence) and all(map(is_, self._items, self.sequence))
        return is_prefix and list(map(_version, self._writable)) == self._versions

    def extend(self) -> bool:
        """Add the new items of the sequence. Return False if they cannot be stacked with its first one."""
        form, added = _form(self.sequence[0]), list(self.sequence)[len(self._items) :]
        if not all(type(item) is torch.Tensor and _form(item) == form for item in added):
            return False
        writable = [item for item in added if not item.is_inference()]
        self._items += added
        self._writable += writable
        self._versions += map(_version, writable)
        return True

    def stack(self) -> torch.Tensor:
        """Return the items as the rows of a tensor. This does not wait for their device."""
        known = [] if self._stacked is None else [self._stacked]
        added = self._items[sum(map(len, known)) :]
        if added or self._stacked is None:
            with torch.no_grad():
                self._stacked = torch.cat([*known, torch.stack(added)])
        return self._stacked


class SeriesReader:
    """Keeps the series of one snapshot for the next."""

    def __init__(self) -> None:
        self._previous: dict[int, TensorSeries] = {}
        self._current: dict[int, TensorSeries] = {}

    def begin(self) -> None:
        """Begin a snapshot, and release the series that the last one did not have."""
        self._previous, self._current = self._current, {}

    def read(self, sequence: Any, is_data: Callable[[torch.Tensor], bool]) -> TensorSeries | None:
        """Return a sequence as a series, or None unless its items are alike, and the first `is_data`."""
        first = sequence[0] if len(sequence) > 1 else None
        if type(first) is not torch.Tensor or not is_data(first) or first.nbytes > _MAX_ITEM_BYTES:
            return None
        series = self._previous.get(id(sequence))
        if series is None or not series.has_only_grown():
            series = TensorSeries(sequence)
        if not series.extend():
            return None
        self._current[id(sequence)] = series
        return series
