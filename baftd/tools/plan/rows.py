"""Aggregate per-rank byte counts by pipeline stage and by replica group."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from math import prod
from typing import TYPE_CHECKING

from baftd.text.display import format_bytes

if TYPE_CHECKING:
    from baftd.checkpoint.planning.assignment import Assignment
    from baftd.checkpoint.sharding.layout import Layout


__all__ = ["SaverRow", "Spread", "StageRow", "saver_rows", "share_rows", "stage_rows", "stages_of"]


@dataclass(frozen=True)
class Spread:
    """The minimum (`least`), median and maximum (`most`) of a value over ranks. The field names are `--json` keys."""

    least: int
    median: int
    most: int

    @staticmethod
    def of(values: Sequence[int]) -> Spread:
        """Summarize a non-empty sequence."""
        return Spread(min(values), int(statistics.median_low(values)), max(values))

    def __str__(self) -> str:
        ends = list(dict.fromkeys((format_bytes(self.least), format_bytes(self.median), format_bytes(self.most))))
        return " / ".join(
            ends if len(ends) != 2 else (format_bytes(self.least), format_bytes(self.median), format_bytes(self.most))
        )


@dataclass(frozen=True)
class StageRow:
    """Bytes per rank for the ranks that hold one set of stages. The field names are `--json` keys.

    `held` is the state on the rank, `divided` its share after deduplication, and `saved` what it saves in the chosen
    mode.
    """

    stages: tuple[int, ...]
    ranks: int
    held: Spread
    divided: Spread
    saved: Spread


@dataclass(frozen=True)
class SaverRow:
    """The tensor ranges that are replicated on `holders` ranks along `axes`. The field names are `--json` keys.

    `copy` is their size in bytes without duplicates, and `each` the bytes that each of the `ranks` saving ranks saves.
    """

    stages: tuple[tuple[int, ...], ...]
    axes: tuple[str, ...]
    holders: int
    ranks: int
    copy: int
    each: Spread


def stages_of(layout: Layout, rank: int) -> tuple[int, ...]:
    """Return a rank's pipeline stages, or () if they are unknown."""
    place = layout.place(rank)
    return () if place is None else place.stages


def stage_rows(layout: Layout, divided: Assignment, chosen: Assignment) -> list[StageRow]:
    """Return one row for each set of stages that ranks hold."""
    ranks_of: dict[tuple[int, ...], list[int]] = {}
    for rank in range(layout.world):
        # In a bidirectional pipeline, one rank has stages (0, 3) and another (3, 0).
        ranks_of.setdefault(tuple(sorted(stages_of(layout, rank))), []).append(rank)
    return [
        StageRow(
            stages,
            len(ranks),
            Spread.of([layout.bytes_of(rank) for rank in ranks]),
            Spread.of([divided.bytes_of(rank) for rank in ranks]),
            Spread.of([chosen.bytes_of(rank) for rank in ranks]),
        )
        for stages, ranks in sorted(ranks_of.items())
    ]


def saver_rows(layout: Layout, assignment: Assignment) -> list[SaverRow]:
    """Return one row for each combination of stages, replication axes and number of replicas."""
    places = [layout.place(rank) for rank in range(layout.world)]
    coordinates = [place.coordinates if place is not None else {} for place in places]
    groups: dict[tuple[tuple[tuple[int, ...], ...], tuple[str, ...], int], tuple[int, dict[int, int]]] = {}
    stage_sets = [tuple(sorted(stages_of(layout, rank))) for rank in range(layout.world)]
    for one in assignment.classes:
        stages = tuple(sorted({stage_sets[rank] for rank in one.holders}))
        key = stages, _replication_axes(one.holders, coordinates), len(one.holders)
        unique_bytes, bytes_by_rank = groups.setdefault(key, (0, {}))
        for rank, nbytes in one.taken.items():
            bytes_by_rank[rank] = bytes_by_rank.get(rank, 0) + nbytes
        groups[key] = unique_bytes + one.nbytes, bytes_by_rank
    rows = [
        SaverRow(
            stages, axes, holders, len(bytes_by_rank), unique_bytes, Spread.of(list(bytes_by_rank.values()) or [0])
        )
        for (stages, axes, holders), (unique_bytes, bytes_by_rank) in groups.items()
    ]
    rows.sort(key=lambda row: (row.stages, row.holders, row.axes))
    return rows


def share_rows(layout: Layout, assignment: Assignment, rank: int) -> list[tuple[str, str, int]]:
    """Return (tensor, range, bytes) for everything that `rank` saves."""
    from baftd.checkpoint.sharding.ranges import format_box, volume

    rows = []
    for share in assignment.ranges_of(rank):
        tensor = layout.tensors[share.tensor]
        rows.append((tensor.name, format_box(share.box), volume(share.box) * tensor.itemsize))
    return rows


def _replication_axes(holders: Sequence[int], coordinates: Sequence[Mapping[str, int]]) -> tuple[str, ...]:
    """Return the fewest mesh axes along which `holders` form a full grid, or () if there are none."""
    if len(holders) == 1 or not coordinates[holders[0]]:
        return ()
    # The expert axes are a second view of the same ranks. Use them only if the regular axes are not enough.
    candidates = sorted(coordinates[holders[0]], key=lambda axis: (axis in ("ep", "etp", "edp"), axis))
    values = {axis: len({coordinates[rank].get(axis) for rank in holders}) for axis in candidates}
    varying = [axis for axis in candidates if values[axis] > 1]
    for count in range(1, len(varying) + 1):
        for axes in combinations(varying, count):
            sizes = prod(values[axis] for axis in axes)
            if sizes == len(holders) == len({tuple(coordinates[rank].get(axis) for axis in axes) for rank in holders}):
                return axes
    return ()
