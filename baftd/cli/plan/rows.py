"""What `baftd plan` says of ranks and stages: numbers by stage, and who saves what, added up where they are alike."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby

from baftd.capacity.rows import SaverRow, StageRow
from baftd.display import format_bytes

__all__ = ["merged_saver_rows", "merged_stage_rows"]


def merged_stage_rows(rows: Sequence[StageRow]) -> list[tuple[str, int, str, str]]:
    """(stages, ranks, held, divided) as text: neighbours that read alike are one row."""

    def read(row: StageRow) -> tuple[object, ...]:
        return len(row.stages), row.ranks, str(row.held), str(row.divided)

    merged = []
    for _, group in groupby(rows, read):
        alike = list(group)
        first = alike[0]
        ranks = sum(row.ranks for row in alike)
        stages = numbers_of([row.stages for row in alike])
        merged.append((stages, ranks, str(first.held), str(first.divided)))
    return merged


def merged_saver_rows(rows: Iterable[SaverRow]) -> list[tuple[str, str, int, str, str]]:
    """(stages, held by, ranks, one copy, each saves) as text; rows of several stages that read alike are one."""
    found: dict[tuple[int, tuple[str, ...], int, int, str, str], list[SaverRow]] = {}
    for row in rows:
        key = len(row.stages), row.axes, row.holders, row.ranks, format_bytes(row.copy), str(row.each)
        found.setdefault(key, []).append(row)
    merged = []
    ordered = sorted(found.items(), key=lambda item: (item[0][2], item[0][1], item[1][0].stages))
    for (count, axes, holders, ranks, _, each), alike in ordered:
        if count == 1:
            stages = numbers_of([row.stages[0] for row in alike])
        else:
            stages = "; ".join(" and ".join("+".join(map(str, one)) or "-" for one in row.stages) for row in alike)
        along = f" along {' x '.join(axes)}" if axes else ""
        held = "one rank" if holders == 1 else f"{holders} ranks{along}"
        merged.append((stages, held, ranks * len(alike), format_bytes(sum(row.copy for row in alike)), each))
    return merged


def numbers_of(sets: Sequence[tuple[int, ...]]) -> str:
    """Sets of stages, one a rank: "1-14"; sets of several as "0+4, 1+5"."""
    if all(len(one) == 1 for one in sets):
        return numbers([one[0] for one in sets])
    return ", ".join("+".join(map(str, one)) for one in sets) if any(sets) else "-"


def numbers(listed: Sequence[int]) -> str:
    """Numbers with runs: "0, 2-5"."""
    runs: list[list[int]] = []
    for number in sorted(listed):
        if runs and number == runs[-1][-1] + 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return ", ".join(str(run[0]) if len(run) == 1 else f"{run[0]}-{run[-1]}" for run in runs) or "-"
