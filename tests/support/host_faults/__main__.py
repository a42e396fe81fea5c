"""Run cells of the matrix concurrently, each as PID 1 of its own PID, mount and network namespaces (root only).

    python -m tests.support.host_faults 'durable-hung-*' '*-single-restore'

When a cell's process ends, the kernel kills all that it started and drops its mounts. It ends with this process, which
ends with its parent. The logs of failed cells are kept.
"""

from __future__ import annotations

import argparse
import fnmatch
import gc
import importlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path

from scripts.harness.namespaces import HostNamespaces, end_with_parent, new_network
from scripts.harness.zygote import PRELOAD
from tests.support.host_faults.scenario import Scenario
from tests.support.host_faults.table import CELLS, Cell

CELL_TIMEOUT = 600
START_INTERVAL = 1.0
"""Seconds between the starts of cells, whose setup takes most of their CPU time."""
MODULES = (
    *PRELOAD, "baftd.coordination.redis_coordinator", "baftd.cli.doctor.redis_server", "baftd.cli.doctor.shard_write",
    *(f"baftd.cli.commands.{name}" for name in ("status", "doctor", "list_", "verify")),
)  # fmt: skip


def run_cell(cell: Cell, directory: Path) -> None:
    """Run a cell in a forked child, and write its violations to a file. Does not return."""
    try:
        with (directory / "cell.log").open("w") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        end_with_parent()
        signal.alarm(CELL_TIMEOUT)  # only for the parent that `enter` leaves outside
        HostNamespaces(network=new_network().path, container=True).enter()
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        (directory / "violations.json").write_text(json.dumps(Scenario(cell, directory).run()))
    except BaseException:  # noqa: BLE001  # the parent reports the log
        traceback.print_exc()
    finally:
        os._exit(0)


def report(cell: Cell, directory: Path, seconds: float, results: Path | None) -> bool:
    """Print a finished cell's result, also to a file in `results`, and return whether it passed."""
    found = directory / "violations.json"
    violations = json.loads(found.read_text()) if found.exists() else [(directory / "cell.log").read_text()[-3000:]]
    text = "".join(f"    {line}\n" for line in [*violations, f"logs: {directory}"]) if violations else ""
    print(f"{'FAILED' if violations else 'passed'} {cell.name} in {seconds:.0f} s\n{text}", end="", flush=True)
    if not violations:
        shutil.rmtree(directory)
    if results is not None:
        (results / "next").write_text(text)
        (results / "next").rename(results / cell.name)
    return not violations


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patterns", nargs="+", help="names of cells, with shell wildcards")
    parser.add_argument("--jobs", type=int, default=min(24, 3 * len(os.sched_getaffinity(0))), help="concurrent cells")
    parser.add_argument("--results", type=Path, help="directory for one file per cell, which is empty if it passed")
    arguments = parser.parse_args()
    waiting = [cell for cell in CELLS if any(fnmatch.fnmatch(cell.name, one) for one in arguments.patterns)]
    if not waiting:
        parser.error("no cell matches")
    end_with_parent()
    for name in MODULES:
        importlib.import_module(name)
    gc.freeze()
    running: dict[int, tuple[Cell, Path, float]] = {}
    passed = []
    while waiting or running:
        if waiting and len(running) < arguments.jobs:
            cell, directory = waiting.pop(0), Path(tempfile.mkdtemp(prefix="baftd-cell-", dir="/tmp"))
            if (pid := os.fork()) == 0:
                run_cell(cell, directory)
            running[pid] = (cell, directory, time.monotonic())
        time.sleep(START_INTERVAL)
        for pid in [pid for pid in running if os.waitpid(pid, os.WNOHANG)[0]]:
            cell, directory, began = running.pop(pid)
            passed.append(report(cell, directory, time.monotonic() - began, arguments.results))
    print(f"{sum(passed)} of {len(passed)} cells passed")
    return int(not all(passed))


if __name__ == "__main__":
    sys.exit(main())
