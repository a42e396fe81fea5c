"""A job under torchrun resumes after automatic restarts, and saves its newest step on SIGTERM."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import Daemon, RunDirs, look_for, wait_until
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow

pytest.importorskip("torch")

STEPS = 30
ENVIRON = {
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "lo",
    # Else ranks of the next start find the addresses of dead ones in the agents' store, and hang before they get to us.
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
}


@contextlib.contextmanager
def torchrun(cluster: Cluster, out: Path, *arguments: str) -> Iterator[list[subprocess.Popen[bytes]]]:
    """One agent a node with one rank each; none is left at the end."""
    port = free_port()
    agents = []
    try:
        for name, node in cluster.nodes.items():
            command = [
                sys.executable, "-m", "torch.distributed.run", "--nnodes=2", "--nproc-per-node=1", "--max-restarts=4",
                "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=test", "--monitor-interval=0.1",
                "-m", "tests.support.programs.torchrun_job", f"--steps={STEPS}", f"--out={out}", *arguments,
            ]  # fmt: skip
            environ = {**node.dirs.environ(), **ENVIRON}
            with (node.dirs.base / f"torchrun-{name}.log").open("wb") as log:
                agents.append(subprocess.Popen(command, env=environ, stdout=log, stderr=log))
        yield agents
    finally:
        for agent in agents:
            agent.terminate()  # it ends its ranks
        for agent in agents:
            agent.wait(30)


def losses(out: Path, rank: int) -> dict[int, str]:
    """Loss values of a rank by step; a step that was trained twice must have given the same one."""
    found: dict[int, str] = {}
    for line in (out / f"loss-{rank}").read_text().splitlines():
        step, loss = line.split()
        assert found.setdefault(int(step), loss) == loss, f"rank {rank}, step {step}: {found[int(step)]} then {loss}"
    return found


@pytest.mark.timeout(300)
@pytest.mark.full
def test_torchrun_restarts_a_job_of_two_nodes(node_zygote: Zygote, tmp_path: Path) -> None:
    """A rank dies while the other waits for it in a collective, then the other one in its update, two steps later: no
    step that both had finished is lost. The variables that count restarts say nothing that could be trusted."""
    from tests.support.programs.torchrun_job import uninterrupted

    kills = ["--replicas", "--kill=1:7:collective", "--kill=0:9:optimizer"]
    with Cluster(2, zygote=node_zygote) as cluster, torchrun(cluster, tmp_path, *kills) as agents:
        for agent in agents:
            assert agent.wait(100) == 0, "see the logs"
    assert len(list(tmp_path.glob("killed-*"))) == 2, "every rank died where it was told to"
    assert [losses(tmp_path, rank) for rank in range(2)] == uninterrupted(STEPS, 2)
    assert [(tmp_path / f"resumed-{rank}").read_text().split() for rank in range(2)] == [["0", "7", "9"]] * 2


@pytest.mark.full
def test_torchrun_that_is_told_to_end_brings_the_newest_step_to_safety(run_dirs: RunDirs, tmp_path: Path) -> None:
    """As a scheduler does it that takes the node away. Both ranks wait for what never comes."""
    options = {"steps": 9, "job": "ended", "arrays": 2, "elements": 1000, "replicas": True, "stuck_at": 5}
    program = "from scripts.harness.numpy_trainer import main; main()"
    command = [
        sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--no-python",
        sys.executable, "-c", program, json.dumps(options),
    ]  # fmt: skip
    output = tmp_path / "output"
    with (
        Daemon(run_dirs, durable_dir=str(run_dirs.durable), durable_every="1000000 steps") as daemon,
        output.open("wb") as log,
        subprocess.Popen(command, env={**daemon.environ(), "BAFTD_INCARNATION": "5e" * 16}, stdout=log) as agent,
    ):
        wait_until(lambda: output.read_text().count('"stuck"') == 2, output.read_text, timeout=60)
        agent.terminate()
        agent.wait(30)
        assert [path.parent.name for path in look_for(run_dirs.durable, "MANIFEST")] == ["step-5.e1"]
