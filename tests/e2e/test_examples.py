"""Run the examples as a user would, and check that a second run resumes after the last step of the first."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT, Daemon, look_for

pytestmark = pytest.mark.slow

EXAMPLES = ROOT / "scripts" / "examples"


def run(daemon: Daemon, *command: str) -> str:
    """Run a command to completion and return its stdout."""
    done = subprocess.run(
        [sys.executable, *command],
        env={**daemon.environ(), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def own_packages() -> dict[str, str]:
    """Return this process's environment with this checkout on PYTHONPATH."""
    paths = [str(ROOT), str(ROOT / "clients"), str(ROOT / "adapters"), os.environ.get("PYTHONPATH", "")]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(path for path in paths if path)}


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    "command",
    [
        (str(EXAMPLES / "plain_torch.py"),),
        ("-m", "torch.distributed.run", "--nproc-per-node=2", "--standalone",
         str(EXAMPLES / "distributed_torch.py"), "--kind=fsdp2"),
    ],
    ids=["plain", "torchrun-fsdp2"],
)  # fmt: skip
@pytest.mark.full
def test_a_second_start_goes_on_after_the_first(command: tuple[str, ...], daemon: Daemon) -> None:
    first = run(daemon, *command, "--steps", "40")
    assert [line.split()[1] for line in first.splitlines() if line.startswith("step")] == ["20", "40"]
    again = run(daemon, *command, "--steps", "80")
    assert [line.split()[1] for line in again.splitlines() if line.startswith("step")] == ["60", "80"]
    assert not look_for(Path(daemon.dirs.shm), "*.slot-*")


@pytest.mark.full
@pytest.mark.timeout(300)
def test_the_cluster_demo_survives_its_failures() -> None:
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / "cluster.py")],
        env=own_packages(),
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("bit-identical") == 4, done.stdout
    for name in ("shm-dir", "run-dir"):
        assert not Path((ROOT / ".quickstart" / name).read_text().strip()).exists()
