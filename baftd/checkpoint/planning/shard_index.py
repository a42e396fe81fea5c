"""A compact index of the tensors in all shards of a checkpoint. Does no I/O.

A large job saves millions of entries, of which a rank reads a few thousand. The index keeps a row of integers for each,
and creates a `SavedTensor` only for those that are asked for.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from itertools import chain
from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt

from baftd.checkpoint.planning.tensor_index import SavedTensor
from baftd.checkpoint.serialization.outline import TensorRow, TensorType
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, TensorEntry
from baftd.checkpoint.sharding.ranges import Box, row_major_strides

MAX_REPLICAS = 8
"""How many byte-identical replicas of a range a reader chooses among. It parses the header of each that it reads."""

_RANK, _FIRST_CHUNK, _NBYTES, _RANGES = range(4)
"""The columns of a row. The start and stop of each range follow from `_RANGES` on."""


class ShardIndex:
    """The tensors of the shards that have been added, grouped by their `TensorType`."""

    def __init__(self, reader: int = 0) -> None:
        """Create an empty index for the rank `reader`. Different readers choose different replicas."""
        self.reader = reader
        self.digests: dict[int, bytes] = {}
        """The chunk digests of each shard. They are empty if unknown."""
        self._groups: dict[tuple[Any, ...], IndexedGroup] = {}
        self._name_sets: dict[int, int] = {}
        self._name_set_ids: dict[bytes, int] = {}

    def add(self, rank: int, rows: Iterable[TensorRow], digests: bytes) -> None:
        """Add the tensors of a rank's shard."""
        self.digests[rank] = digests
        groups = self._groups
        numbers = array("q")
        for tensor_type, first_chunk, nbytes, ranges in rows:
            group = groups.get(tensor_type)
            if group is None:
                group = groups[tensor_type] = IndexedGroup(self, len(groups), tensor_type)
            group.cells.extend(sum(ranges, (rank, first_chunk, nbytes)))
            numbers.append(group.number)
        self._name_sets[rank] = self._name_set_ids.setdefault(numbers.tobytes(), len(self._name_set_ids))

    @property
    def groups(self) -> Sequence[IndexedGroup]:
        """The groups of all tensor types."""
        return list(self._groups.values())

    def name_set(self, rank: int) -> int:
        """Return a number that two ranks share only if their tensors have the same names and aliases."""
        return self._name_sets[rank]

    def distinct_entries(self) -> list[tuple[str, TensorEntry]]:
        """Return the last rank's entry of each tensor type and stored name, ordered by that rank."""
        tensors = chain.from_iterable(group.last_tensors() for group in self._groups.values())
        return [(tensor.stored_name, tensor.entry) for tensor in sorted(tensors, key=lambda tensor: tensor.rank)]


class IndexedGroup:
    """The saved entries of one `TensorType`. Implements `TensorGroup`."""

    def __init__(self, index: ShardIndex, number: int, fields: tuple[Any, ...]) -> None:
        self.number = number
        self.cells = array("q")
        """The rows, one after another."""
        self._type = TensorType(*fields)
        self._digests = index.digests
        self._reader = index.reader

    @property
    def names(self) -> tuple[str, ...]:
        """The tensor's name and its aliases."""
        return self._type.name, *self._type.aliases

    def tensors(self, rank: int | None = None) -> list[SavedTensor]:
        """Return all entries, or those that `rank` saved."""
        rows = self._rows()
        if rank is not None:
            rows = rows[rows[:, _RANK] == rank]
        return [self._tensor(row) for row in rows.tolist()]

    def candidates(self, box: Box | None) -> list[SavedTensor]:
        """See `TensorGroup.candidates`."""
        rows = self._rows()
        if box is not None and self._type.range_count is not None:
            overlaps = self._overlaps(rows, box)
            rows = rows[overlaps] if overlaps.any() else rows[[rows[:, _NBYTES].argmax()]]
        replicas: dict[tuple[object, ...], list[list[int]]] = {}
        for row in rows[rows[:, _RANK].argsort(kind="stable")].tolist():
            content = self._chunk_digests(row)
            # Without digests, no replica is known to equal another.
            replicas.setdefault((row[_RANK] if content is None else content, *row[_RANGES:]), []).append(row)
        return [self._tensor(row) for identical in replicas.values() for row in self._choose(identical)]

    def last_tensors(self) -> list[SavedTensor]:
        """Return the highest rank's entry for each stored name."""
        rows = self._rows()
        rows = rows[rows[:, _RANK].argsort(kind="stable")]
        if not self._type.has_suffix:
            return [self._tensor(rows[-1].tolist())]
        by_ranges = {tuple(row[_RANGES:]): row for row in rows.tolist()}
        return [self._tensor(row) for row in by_ranges.values()]

    def _rows(self) -> npt.NDArray[np.int64]:
        return np.array(self.cells, np.int64).reshape(-1, _RANGES + 2 * (self._type.range_count or 0))

    def _overlaps(self, rows: npt.NDArray[np.int64], box: Box) -> npt.NDArray[np.bool_]:
        """Return which rows may have elements in `box`. A flat range is compared with the span of the box."""
        shape = self._type.shape
        low = [start for start, _ in box]
        high = [stop for _, stop in box]
        if len(box) != len(shape) or not prod(stop - start for start, stop in box):
            return np.zeros(len(rows), bool)
        if self._type.range_count != len(shape):
            strides = row_major_strides(shape)
            low = [sum(start * stride for start, stride in zip(low, strides, strict=True))]
            high = [sum((stop - 1) * stride for stop, stride in zip(high, strides, strict=True)) + 1]
        starts = rows[:, _RANGES::2]
        stops = rows[:, _RANGES + 1 :: 2]
        return np.logical_and.reduce((starts < high) & (stops > low), axis=1)  # type: ignore[no-any-return]

    def _choose(self, identical: list[list[int]]) -> list[list[int]]:
        """Return at most `MAX_REPLICAS` rows, which include the reader's own if it has one."""
        if len(identical) <= MAX_REPLICAS:
            return identical
        ranks = [row[_RANK] for row in identical]
        first = ranks.index(self._reader) if self._reader in ranks else self._reader % len(ranks)
        return [identical[(first + offset) % len(identical)] for offset in range(MAX_REPLICAS)]

    def _chunk_digests(self, row: list[int]) -> bytes | None:
        digests = self._digests[row[_RANK]]
        start = DIGEST_BYTES * row[_FIRST_CHUNK]
        return digests[start : start + DIGEST_BYTES * -(-row[_NBYTES] // CHUNK)] if digests else None

    def _tensor(self, row: list[int]) -> SavedTensor:
        name, dtype, shape, range_count, kind, aliases, strides, has_suffix = self._type
        stored_name = name
        if range_count is None:
            entry = TensorEntry(name, dtype, shape, row[_NBYTES], kind, None, None, aliases, strides)
        else:
            ranges = tuple(zip(row[_RANGES::2], row[_RANGES + 1 :: 2], strict=True))
            part = tuple(stop - start for start, stop in ranges)
            entry = TensorEntry(name, dtype, part, row[_NBYTES], kind, shape, ranges, aliases, strides)
            if has_suffix:
                stored_name += "@" + ",".join(f"{start}:{stop}" for start, stop in ranges)
        return SavedTensor(row[_RANK], stored_name, entry, self._chunk_digests(row))
