"""Read and update the fault table in tests/faults/README.md, which has one row per fault and phase."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from scripts.harness.daemon import ROOT

__all__ = ["README", "Row", "listed", "table", "write"]

README = ROOT / "tests" / "faults" / "README.md"

_HEAD = "| Fault | While | Survivors | Steps lost | Restored from | Seconds |"


@dataclass(frozen=True)
class Row:
    """The outcome of one fault in one phase. README.md describes the columns."""

    fault: str
    phase: str
    survivors: str
    lost: int | None = None
    source: str = ""
    seconds: float | None = None

    def line(self) -> str:
        """Format the row in Markdown."""
        lost = "–" if self.lost is None else str(self.lost)
        seconds = "–" if self.seconds is None else f"{self.seconds:.1f}"
        cells = (self.fault, self.phase, self.survivors, lost, self.source or "–", seconds)
        return f"| {' | '.join(cells)} |"


def table(rows: Iterable[Row]) -> str:
    """Format a Markdown table, sorted by fault and phase."""
    return _table(row.line() for row in rows)


def _table(lines: Iterable[str]) -> str:
    return "\n".join([_HEAD, "|---|---|---|---:|---|---:|", *sorted(lines)])


def _name(line: str) -> tuple[str, str]:
    """Return the (fault, phase) of a table row."""
    fault, phase, *_ = line.removeprefix("| ").split(" | ")
    return fault, phase


def write(rows: Iterable[Row], path: Path = README) -> None:
    """Write `rows` to the file's table, replacing the rows with the same fault and phase."""
    before, kept = path.read_text().split(_HEAD)
    lines = {_name(line): line for line in kept.splitlines() if line.startswith("| ")}
    lines.update({(row.fault, row.phase): row.line() for row in rows})
    path.write_text(f"{before}{_table(lines.values())}\n")


def listed(path: Path = README) -> set[tuple[str, str]]:
    """Return the (fault, phase) of every row in the file."""
    _, rows = path.read_text().split(_HEAD)
    return {_name(line) for line in rows.splitlines() if line.startswith("| ")}
