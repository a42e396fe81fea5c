"""Benchmark snapshots in the pipelines of real training programs, with sleeps in place of device time.

Each stack has a module `_stack_<name>.py` with `add_options(parser)` and `bench(report, options)`. `bench` raises
`Unavailable` if the stack is not installed. _stacks.py describes the measurement.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

from _budget import parse_minutes
from _report import Report, make_parser
from _stacks import Unavailable


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    sys.path.append(str(Path(__file__).resolve().parents[2]))  # The stacks import scripts.harness.
    paths = sorted(Path(__file__).parent.glob("_stack_*.py"))
    stacks = {path.stem.removeprefix("_stack_"): importlib.import_module(path.stem) for path in paths}
    parser = make_parser("Benchmark snapshots in real pipeline programs, with sleeps in place of device time.")
    parser.add_argument("--disk", type=Path, default=Path("/var/tmp"), help="directory for checkpoint files")
    parser.add_argument("--only", choices=list(stacks), action="append", help="run only this stack; may be repeated")
    parser.add_argument(
        "--minutes", type=parse_minutes, default=15.0, help="time for which a program's jobs take turns (default: 15)"
    )
    for stack in stacks.values():
        stack.add_options(parser)
    options = parser.parse_args()
    report = Report("stacks")
    report.note("Simulated device time: the programs run on CPUs, and sleep in each forward and backward pass.")
    for name in dict.fromkeys(options.only or stacks):
        try:
            stacks[name].bench(report, options)
        except Unavailable as error:
            if options.only:
                parser.error(f"cannot measure {name}: {error}")
            report.note(f"{name} was not measured: {error}")
    if options.quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
