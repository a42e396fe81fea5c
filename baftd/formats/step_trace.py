"""`step_trace_time.csv` of the Ascend profiler: where the time of each profiled step went on one device.

The profiler writes commas and UTF-8; what a spreadsheet has made of the file is read as well (semicolons or tabs,
decimal commas, a byte order mark, UTF-16). Times are microseconds. Of the device's time

    Computing + Communication(Not Overlapped) + Free

is all, each moment in one of them, and Bubble is the sum of all sends to and receives from other pipeline stages, some
of which may run beside computation. Source: `ascend_step_trace_time_viewer.py` of MindSpore 2.10.
"""

from __future__ import annotations

import csv
from collections.abc import Mapping, Sequence
from math import isfinite
from statistics import median
from typing import NamedTuple

from baftd.errors import FormatError
from baftd.text import decode_text

__all__ = ["TracedStep", "idle_share", "parse_step_trace"]

MAX_FILE = 64 << 20
_COMPUTING, _WAITING, _FREE, _BUBBLE = "Computing", "Communication(Not Overlapped)", "Free", "Bubble"


class TracedStep(NamedTuple):
    """One step. Seconds."""

    computing: float
    communication: float
    """While nothing was computed."""
    free: float
    """Neither computing nor communicating."""
    bubble: float
    """Sending to other stages and receiving from them."""

    @property
    def idle(self) -> float:
        """Part of the step in which the device only waited for other stages; 0 for a step without any time."""
        whole = self.computing + self.communication + self.free
        return min(self.bubble, self.communication) / whole if whole > 0 else 0.0


def parse_step_trace(data: bytes, source: str) -> tuple[TracedStep, ...]:
    """The steps of a file, in their order. `source` names it in errors.

    Raises FormatError, naming file, line and column, for what is no such file, and for one without steps."""
    if len(data) > MAX_FILE:
        raise FormatError(f"{source}: {len(data)} bytes are too many for a step trace ({MAX_FILE} at most).")
    lines = decode_text(data, source, FormatError).splitlines()
    # Spreadsheets may put a title or a "sep=;" line above the header.
    required = [name.lower() for name in (_COMPUTING, _FREE, _BUBBLE)]
    skipped = next((index for index, line in enumerate(lines) if all(name in line.lower() for name in required)), 0)
    lines = lines[skipped:]
    header = lines[0] if lines else ""
    delimiter = max(",;\t", key=header.count)
    try:
        rows = list(csv.reader(lines, delimiter=delimiter, strict=True))
    except csv.Error as error:
        raise FormatError(f"{source}: it is no table: {error}.") from error
    columns = {name.strip().lower(): place for place, name in enumerate(rows[0])} if rows else {}
    missing = [name for name in (_COMPUTING, _WAITING, _FREE, _BUBBLE) if name.lower() not in columns]
    if missing:
        raise FormatError(
            f"{source}: it has no column {', '.join(map(repr, missing))}.",
            hint="Give the step_trace_time.csv of an ASCEND_PROFILER_OUTPUT directory.",
        )
    found = [
        _step(row, columns, f"{source}, line {number}", commas=delimiter != ",")
        for number, row in enumerate(rows[1:], skipped + 2)
        if any(map(str.strip, row))
    ]
    if not found:
        raise FormatError(
            f"{source}: it has no steps.", hint="Profile some steps: the first one is not like the others."
        )
    return tuple(found)


def idle_share(steps: Sequence[TracedStep]) -> float:
    """Part of a usual step for which the device waits for other stages (the median); 0 where none is known."""
    return median(step.idle for step in steps) if steps else 0.0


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
