"""Parse the Ascend profiler's `step_trace_time.csv`, a time breakdown of each profiled step on one device.

The profiler writes comma-separated UTF-8. Files saved from a spreadsheet are also accepted (semicolons or tabs, decimal
commas, a byte order mark, UTF-16). Times are in microseconds. The device's total time is the sum of three disjoint
columns:

    Computing + Communication(Not Overlapped) + Free

Bubble is the total time of sends to and receives from other pipeline stages, some of which may overlap computation.
Source: `ascend_step_trace_time_viewer.py` of MindSpore 2.10.
"""

from __future__ import annotations

import csv
from collections.abc import Mapping, Sequence
from math import isfinite
from statistics import median
from typing import NamedTuple

from baftd.errors import FormatError
from baftd.text.parsing import decode_text, syntax_hint

__all__ = ["TracedStep", "idle_share", "parse_step_trace"]

MAX_FILE = 64 << 20
_COMPUTING, _WAITING, _FREE, _BUBBLE = "Computing", "Communication(Not Overlapped)", "Free", "Bubble"


class TracedStep(NamedTuple):
    """The time breakdown of one step, in seconds."""

    computing: float
    communication: float
    """Communication that did not overlap computation."""
    free: float
    """Neither computing nor communicating."""
    bubble: float
    """Sends to and receives from other pipeline stages."""

    @property
    def idle(self) -> float:
        """Return the fraction of the step spent only waiting for other stages, or 0 for an empty step."""
        total = self.computing + self.communication + self.free
        return min(self.bubble, self.communication) / total if total > 0 else 0.0


def parse_step_trace(data: bytes, source: str) -> tuple[TracedStep, ...]:
    """Parse the steps of a trace file, in order. `source` is its name in error messages.

    Raises:
        FormatError: The file is malformed or has no steps. The message gives the line and column.
    """
    if len(data) > MAX_FILE:
        raise FormatError(f"{source}: the step trace is too large: {len(data)} bytes, and the limit is {MAX_FILE}.")
    text = decode_text(data, source, FormatError)
    if text.lstrip().startswith("```"):
        raise FormatError(f"{source}: it is not valid CSV.", hint=syntax_hint(text))
    lines = text.splitlines()
    # Spreadsheets may put a title or a "sep=;" line above the header.
    required = [name.lower() for name in (_COMPUTING, _FREE, _BUBBLE)]
    skipped = next((index for index, line in enumerate(lines) if all(name in line.lower() for name in required)), 0)
    lines = lines[skipped:]
    header = lines[0] if lines else ""
    delimiter = max(",;\t", key=header.count)
    try:
        rows = list(csv.reader(lines, delimiter=delimiter, strict=True))
    except csv.Error as error:
        raise FormatError(f"{source}: it is not valid CSV: {error}.") from error
    columns = {name.strip().lower(): place for place, name in enumerate(rows[0])} if rows else {}
    missing = [name for name in (_COMPUTING, _WAITING, _FREE, _BUBBLE) if name.lower() not in columns]
    if missing:
        raise FormatError(
            f"{source}: it has no column {', '.join(map(repr, missing))}.",
            hint="Pass the step_trace_time.csv from an ASCEND_PROFILER_OUTPUT directory.",
        )
    steps = [
        _step(row, columns, f"{source}, line {number}", commas=delimiter != ",")
        for number, row in enumerate(rows[1:], skipped + 2)
        if any(map(str.strip, row)) and not _is_summary(row)
    ]
    if not steps:
        raise FormatError(f"{source}: it has no steps.", hint="Profile several steps: the first is not representative.")
    return tuple(steps)


def idle_share(steps: Sequence[TracedStep]) -> float:
    """Return the median fraction of a step spent waiting for other stages, or 0 if there are no steps."""
    return median(step.idle for step in steps) if steps else 0.0


def _is_summary(row: Sequence[str]) -> bool:
    """Return whether a row is a total or an average that was added in a spreadsheet."""
    label = row[0].strip().lower()
    return label.startswith(("total", "grand total", "sum", "average", "mean"))


def _step(row: Sequence[str], columns: Mapping[str, int], where: str, *, commas: bool) -> TracedStep:
    def seconds(name: str) -> float:
        column = columns[name.lower()]
        text = row[column].strip() if column < len(row) else ""
        try:
            value = float(text.replace(",", ".") if commas else text)
        except ValueError:
            value = -1.0
        if not (isfinite(value) and value >= 0):
            raise FormatError(f"{where}: {name} is {text!r}, not a number of microseconds.")
        return value * 1e-6

    return TracedStep(seconds(_COMPUTING), seconds(_WAITING), seconds(_FREE), seconds(_BUBBLE))
