"""A restarted rank restores into memory that was prepared for it."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT, wait_until
from tests.support.supervised import TIMEOUT

SCRIPT = str(ROOT / "tests/support/programs/large_optimizer_job.py")
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=1"]


def reclaimable_mib(run):
    """Return the most memory that one process of the run holds, but that the kernel may take back."""
    sizes = [0]
    for process in run.processes():
        try:
            summary = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
        except (FileNotFoundError, ProcessLookupError):
            continue
        sizes += [int(line.split()[1]) >> 10 for line in summary.splitlines() if line.startswith("LazyFree:")]
    return max(sizes)


@pytest.mark.parametrize(
    ("flags", "launcher", "kills"),
    [
        pytest.param([], [], 1, id="cold", marks=pytest.mark.slow),
        pytest.param(["--warm-restart"], TORCHRUN, 2, id="warm", marks=pytest.mark.full),
    ],
)
def test_the_optimizer_state_is_restored_into_the_reserve(launch, daemon, flags, launcher, kills):
    done = daemon.dirs.base / "done"
    run = launch([sys.executable, *launcher, SCRIPT, str(done)], *flags)
    for count in range(1, kills + 1):
        pid = run.wait_for("training", count)[-1]["pid"]
        if flags:
            wait_until(lambda: reclaimable_mib(run) >= 72, lambda: f"a full reserve: {run.output}", timeout=TIMEOUT)
        os.kill(pid, signal.SIGKILL)
        resumed = run.wait_for("resumed", count)[-1]
        assert (resumed["in_heap"], resumed["exact"]) == (True, True)
    done.touch()
    assert run.wait() == 0
    assert "starts cold" not in run.output
