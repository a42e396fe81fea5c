"""Run benchmarks with --quick and validate their reports."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

from scripts.harness.daemon import ROOT

__all__ = ["checked", "quick"]


def quick(name: str, *more: str, timeout: float) -> dict[str, Any]:
    """Run `scripts/bench/<name>.py --quick --json` and return its validated report."""
    done = subprocess.run(
        [sys.executable, str(ROOT / "scripts" / "bench" / f"{name}.py"), "--quick", "--json", *more],
        capture_output=True, text=True, timeout=timeout, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-4000:] + done.stdout[-4000:]  # a failed job is in the notes
    return checked(name, done.stdout)


def checked(name: str, output: str) -> dict[str, Any]:
    """Parse a benchmark's JSON report and check the keys that all reports share."""
    report: dict[str, Any] = json.loads(output)
    assert set(report) == {"bench", "machine", "figures", "notes"}
    assert report["bench"] == name
    return report
