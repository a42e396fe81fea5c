"""Compare `baftd restore` of a durable step on 16 and on 4 simulated nodes, with two ranks of 11 GB on each."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from _report import Report, make_parser

GOAL = 1.5


def restore_seconds(scenario: str) -> float:
    """Run the scenario, and return the simulated duration of its restore."""
    command = [sys.executable, "-m", "tests.site", scenario, "--trace"]
    output = subprocess.check_output(command, cwd=Path(__file__).resolve().parents[2], text=True, timeout=1800)
    figures = next(line for line in output.splitlines() if line.startswith("figures "))
    return float(json.loads(figures.removeprefix("figures "))["restore_s"])


def main() -> None:
    """Run the benchmark and print the report."""
    options = make_parser(__doc__ or "").parse_args()
    small = restore_seconds("restore_of_a_durable_step_on_4_nodes")
    large = restore_seconds("restore_of_a_durable_step")
    how = f"simulated: {large:g} s on 16 nodes, and {small:g} s on 4"
    report = Report("restore_scale")
    report.add("restore_ratio", (large / small, 0.0), unit="", goal=GOAL, better="lower", how=how)
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
