"""Benchmark the simulated site: simulated seconds per real second, for 4 nodes of 8 ranks and 3 s steps."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from _report import Report, make_parser, median

GOAL = 20.0
"""Ten minutes in 30 s."""
SCENARIOS = {
    "ten_minutes": "4 GB per rank, and a snapshot at every step",
    "ten_minutes_with_large_shards": "48 GB per rank, and a snapshot every 8 steps",
}


def speedups(scenario: str, seeds: int) -> list[float]:
    """Run the scenario, and return the speedup of each seed, including the start of its interpreter."""
    command = [sys.executable, "-m", "tests.site", scenario, "--seeds", str(seeds)]
    output = subprocess.check_output(command, cwd=Path(__file__).resolve().parents[2], text=True, timeout=700 * seeds)
    return [float(simulated) / float(real) for real, simulated in re.findall(r"passed in (\S+) s: (\d+)", output)]


def main() -> None:
    """Run the benchmark and print the report."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--seeds", type=int, default=1, help="runs of each scenario (default: 1)")
    options, report = parser.parse_args(), Report("simulated_site")
    for scenario, how in ({"killed_rank": "a small site"} if options.quick else SCENARIOS).items():
        measured = median(speedups(scenario, options.seeds))
        report.add(f"{scenario}_speedup", measured, unit="", goal=GOAL, better="higher", how=how)
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
