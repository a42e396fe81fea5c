"""Run benchmarks with --quick and validate their reports."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from scripts.harness.daemon import ROOT

__all__ = ["checked", "plot_labels", "quick"]


def quick(name: str, *more: str, timeout: float) -> dict[str, Any]:
    """Run `scripts/bench/<name>.py --quick --json` and return its validated report."""
    # SIGINT lets a benchmark that is late stop its daemons and trainers, which SIGKILL would leave running.
    deadline = ["timeout", "--foreground", "--verbose", "--signal=INT", "--kill-after=8", str(timeout)]
    done = subprocess.run(
        [*deadline, sys.executable, str(ROOT / "scripts" / "bench" / f"{name}.py"), "--quick", "--json", *more],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-4000:] + done.stdout[-4000:]  # a failed job is in the notes
    return checked(name, done.stdout)


def plot_labels(report: dict[str, Any], directory: Path) -> list[str | None]:
    """Plot a report with its benchmark's script, and return the texts in the SVG."""
    (directory / "report.json").write_text(json.dumps(report))
    script = ROOT / "scripts" / "bench" / f"plot_{report['bench']}.py"
    subprocess.run([sys.executable, script, "report.json", "-o", "plot.svg"], cwd=directory, timeout=60, check=True)
    return [element.text for element in ElementTree.parse(directory / "plot.svg").findall("{*}text")]


def checked(name: str, output: str) -> dict[str, Any]:
    """Parse a benchmark's JSON report and check the keys that all reports share."""
    report: dict[str, Any] = json.loads(output)
    assert set(report) == {"bench", "machine", "figures", "notes"}
    assert report["bench"] == name
    return report
