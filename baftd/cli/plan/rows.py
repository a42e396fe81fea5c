"""Format the stage and saver tables of `baftd plan`, merging rows that would print the same values."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby

from baftd.text.display import format_bytes
from baftd.tools.plan.rows import SaverRow, StageRow

__all__ = ["merged_saver_rows", "merged_stage_rows"]


def merged_stage_rows(rows: Sequence[StageRow]) -> list[tuple[str, int, str, str]]:
    """Return (stages, ranks, held, deduplicated) cells. Adjacent rows with the same text are merged."""

    def cells(row: StageRow) -> tuple[object, ...]:
        return len(row.stages), row.ranks, str(row.held), str(row.divided)

    merged = []
    for _, group in groupby(rows, cells):
        similar = list(group)
        first = similar[0]
        ranks = sum(row.ranks for row in similar)
        stages = _format_stage_sets([row.stages for row in similar])
        merged.append((stages, ranks, str(first.held), str(first.divided)))
    return merged


def merged_saver_rows(rows: Iterable[SaverRow]) -> list[tuple[str, str, int, str, str]]:
    """Return (stages, held by, ranks, unique size, saved per rank) cells. Rows with the same text are merged."""
    groups: dict[tuple[int, tuple[str, ...], int, int, str, str], list[SaverRow]] = {}
    for row in rows:
        key = len(row.stages), row.axes, row.holders, row.ranks, format_bytes(row.copy), str(row.each)
        groups.setdefault(key, []).append(row)
    merged = []
    ordered = sorted(groups.items(), key=lambda item: (item[0][2], item[0][1], item[1][0].stages))
    for (count, axes, holders, ranks, _, each), similar in ordered:
        if count == 1:
            stages = _format_stage_sets([row.stages[0] for row in similar])
        else:
            stages = "; ".join(" and ".join("+".join(map(str, one)) or "-" for one in row.stages) for row in similar)
        along = f" along {' x '.join(axes)}" if axes else ""
        held = "one rank" if holders == 1 else f"{holders} ranks{along}"
        merged.append((stages, held, ranks * len(similar), format_bytes(sum(row.copy for row in similar)), each))
    return merged


def _format_stage_sets(sets: Sequence[tuple[int, ...]]) -> str:
    """Format the stages of several ranks: "1-14" if each has one stage, else "0+4, 1+5"."""
    if all(len(one) == 1 for one in sets):
        return _format_runs([one[0] for one in sets])
    return ", ".join("+".join(map(str, one)) for one in sets) if any(sets) else "-"


def _format_runs(listed: Sequence[int]) -> str:
    """Format numbers with runs collapsed: "0, 2-5"."""
    runs: list[list[int]] = []
    for number in sorted(listed):
        if runs and number == runs[-1][-1] + 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return ", ".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs) or "-"
