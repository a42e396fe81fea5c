"""At interval 50, no finished step is lost to a signal, an exception or the death of a rank that has replicas."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from baftd.wire.messages import RestoreReply, RestoreRequest, SaveReply, SaveRequest
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import Daemon, RunDirs, look_for, wait_until
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, Run

pytestmark = pytest.mark.slow

pytest.importorskip("torch")

PROGRAM = "tests.support.programs.on_demand_job"
SETTINGS = {
    "interval": "50 steps",
    "durable_every": "1000000 steps",
    "save_signal": "SIGUSR1",
}
STEP = 7

Reference = Callable[[bool], list[str]]


class Job:
    """Runs the program under a new job name, and reads its results."""

    def __init__(self, jobs: Jobs, out: Path, *, pipeline: bool = False) -> None:
        self.jobs, self.out, self.pipeline = jobs, out, pipeline
        self.name = out.name.replace("_", "-")

    def run(self, **options: Any) -> Run:
        return self.jobs.run(world=2, out=str(self.out), job=self.name, pipeline=self.pipeline, **options)

    @contextmanager
    def holding(self, step: int, **options: Any) -> Iterator[Future[Run]]:
        """Run the job in the background. It stays in the forward pass after `step` until the block ends."""
        with ThreadPoolExecutor(1) as pool:
            run = pool.submit(self.run, hold_at=step, **options)
            try:
                wait_until(lambda: len(list(self.out.glob("holding-*"))) == 2 or run.done(), "no hold", timeout=60)
                assert not run.done(), run.result().output
                yield run
            finally:
                (self.out / "continue").touch()

    def states(self) -> list[str]:
        return [(self.out / f"state-{rank}").read_text() for rank in range(2)]

    def resumed(self) -> int:
        (step,) = {(self.out / f"resumed-{rank}").read_text().split()[-1] for rank in range(2)}
        return int(step)

    def resume(self, reference: Reference) -> int:
        """Run to the end, check that the result equals an uninterrupted run's, and return the first step."""
        self.run().check()
        assert self.states() == reference(self.pipeline)
        return self.resumed()

    def durable_steps(self, durable: Path) -> list[int]:
        names = [path.parent.name for path in look_for(durable / self.name, "MANIFEST")]
        return sorted(int(name.removeprefix("step-").split(".")[0]) for name in names)


@pytest.fixture(scope="module")
def torch_zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM) as running:
        yield running


@contextmanager
def start_daemon(zygote: Zygote, **settings: str) -> Iterator[Daemon]:
    with (
        closing(RunDirs(**SETTINGS, **settings)) as dirs,
        Daemon(dirs, zygote=zygote, durable_dir=str(dirs.durable)) as daemon,
    ):
        yield daemon


@pytest.fixture(scope="module")
def node(node_zygote: Zygote) -> Iterator[Daemon]:
    with start_daemon(node_zygote) as daemon:
        yield daemon


@pytest.fixture
def run_dirs(node: Daemon) -> RunDirs:
    """Return the shared directories, so that a failed test shows the daemon's log."""
    return node.dirs


@pytest.fixture
def jobs(torch_zygote: Zygote, run_dirs: RunDirs) -> Jobs:
    return Jobs(torch_zygote, PROGRAM, run_dirs)


@pytest.fixture(scope="module")
def cluster(node_zygote: Zygote) -> Iterator[Cluster]:
    """Three nodes. The last one runs no rank."""
    with Cluster(3, zygote=node_zygote, **SETTINGS) as running:
        yield running


@pytest.fixture
def cluster_job(torch_zygote: Zygote, cluster: Cluster, tmp_path: Path) -> Job:
    nodes = [cluster["node-a"].dirs, cluster["node-b"].dirs]
    return Job(Jobs(torch_zygote, PROGRAM, nodes[0], nodes=nodes), tmp_path)


@pytest.fixture(scope="module")
def reference(torch_zygote: Zygote, node: Daemon, tmp_path_factory: pytest.TempPathFactory) -> Reference:
    """Return a function that returns the final states of an uninterrupted run."""

    @cache
    def states(pipeline: bool) -> list[str]:
        job = Job(Jobs(torch_zygote, PROGRAM, node.dirs), tmp_path_factory.mktemp("reference"), pipeline=pipeline)
        job.run().check()
        return job.states()

    return states


@pytest.mark.parametrize(("pipeline", "fault"), [(False, "SIGKILL"), (False, "raise"), (True, "raise")])
@pytest.mark.sample(1)
def test_rank_failure(jobs: Jobs, tmp_path: Path, reference: Reference, pipeline: bool, fault: str) -> None:
    job = Job(jobs, tmp_path, pipeline=pipeline)
    assert any(job.run(faults=[(1, STEP, fault)]).codes)
    assert job.resume(reference) == STEP


@pytest.mark.sample(1)
@pytest.mark.parametrize(("pipeline", "ranks"), [(False, [1]), (False, [0, 1]), (True, [0])])
def test_sigterm(jobs: Jobs, tmp_path: Path, reference: Reference, pipeline: bool, ranks: list[int]) -> None:
    job = Job(jobs, tmp_path, pipeline=pipeline)
    run = job.run(faults=[(rank, STEP, "SIGTERM") for rank in ranks], hold_at=STEP + 4)
    assert run.codes[ranks[0]] == -signal.SIGTERM, run.output
    assert job.durable_steps(jobs.dirs.durable)[-1] >= STEP
    assert job.resume(reference) >= STEP


@pytest.mark.sample(1)
@pytest.mark.parametrize("cause", ["pipeline", "deduplicated"])
def test_failed_salvage_keeps_the_older_step(
    torch_zygote: Zygote, node_zygote: Zygote, tmp_path: Path, reference: Reference, cause: str
) -> None:
    """No survivor saves the killed rank's stage, or its share of the deduplicated tensors."""
    with start_daemon(node_zygote, redundancy="none" if cause == "deduplicated" else "auto", slots="2") as node:
        job = Job(Jobs(torch_zygote, PROGRAM, node.dirs), tmp_path, pipeline=cause == "pipeline")
        with job.holding(STEP, faults=[(1, STEP + 3, "SIGKILL")]) as run:
            assert isinstance(node.request(SaveRequest(job.name, memory=True), 60), SaveReply)
        run.result().check_killed()
        assert job.resume(reference) == STEP, node.log
        assert "event=step_not_rescued" in node.log


@pytest.mark.full
def test_salvage_after_daemon_restart(
    torch_zygote: Zygote, node_zygote: Zygote, tmp_path: Path, reference: Reference
) -> None:
    """The rank dies while no daemon runs, and the survivor is stuck."""
    with start_daemon(node_zygote, slots="2") as node:
        job = Job(Jobs(torch_zygote, PROGRAM, node.dirs), tmp_path)
        with job.holding(STEP, grace=60) as run:
            pid = node.status().jobs[0].clients[1].pid
            node.kill()
            os.kill(pid, signal.SIGKILL)
            node.start()
            wait_until(lambda: "event=step_rescued" in node.log, lambda: node.log[-3000:])
        run.result().check_killed()
        assert job.resume(reference) == STEP


def test_save_signal(jobs: Jobs, node: Daemon, tmp_path: Path, reference: Reference) -> None:
    job = Job(jobs, tmp_path)
    with job.holding(STEP, faults=[(rank, STEP, "SIGUSR1") for rank in range(2)]) as run:
        wait_until(lambda: f"event=saved_on_signal job={job.name}" in node.log, lambda: node.log[-3000:])
        assert job.durable_steps(jobs.dirs.durable) == [STEP]
        assert (jobs.dirs.durable / job.name / f"TAG-requested-step-{STEP}.e1").exists()
    run.result().check()
    assert job.states() == reference(False)
    assert node.log.count(f"event=saved_on_signal job={job.name}") == 1


@pytest.mark.full
@pytest.mark.parametrize("pipeline", [False, True])
def test_save_command(jobs: Jobs, node: Daemon, tmp_path: Path, reference: Reference, pipeline: bool) -> None:
    job = Job(jobs, tmp_path, pipeline=pipeline)
    with job.holding(STEP) as run:
        reply = node.request(SaveRequest(job.name, pin="kept"), 60)
    assert isinstance(reply, SaveReply)
    assert (reply.step, reply.tier, reply.pin) == (STEP, "durable", "kept")
    run.result().check()
    assert job.states() == reference(pipeline)
    assert isinstance(node.request(RestoreRequest(job=job.name, step=STEP), 60), RestoreReply)
    assert job.resume(reference) == STEP


@pytest.mark.sample(1)
@pytest.mark.parametrize("fault", ["SIGKILL", "raise", "SIGTERM"])
def test_two_nodes(cluster: Cluster, cluster_job: Job, reference: Reference, fault: str) -> None:
    assert any(cluster_job.run(faults=[(1, STEP, fault)], hold_at=STEP + 4).codes)
    if fault == "SIGTERM":
        assert cluster.durable is not None
        assert cluster_job.durable_steps(cluster.durable)[-1] >= STEP
    assert cluster_job.resume(reference) >= STEP


@pytest.mark.full
def test_save_from_a_node_without_ranks(cluster: Cluster, cluster_job: Job) -> None:
    with cluster_job.holding(STEP) as run:
        result = cluster["node-c"].baftd("save", "--job", cluster_job.name, "--json")
    assert result.code == 0, result.output
    reply = json.loads(result.output)
    assert (reply["step"], reply["tier"]) == (STEP, "durable")
    assert Path(reply["path"], "MANIFEST").exists()
    run.result().check()


@pytest.mark.full
@pytest.mark.timeout(300)
def test_torchrun_restart(jobs: Jobs, tmp_path: Path, reference: Reference) -> None:
    job = Job(jobs, tmp_path)
    options = {"out": str(tmp_path), "job": job.name, "faults": [(0, STEP, "SIGKILL")]}
    command = [
        sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--max-restarts=1",
        "--monitor-interval=0.1", "-m", PROGRAM, json.dumps(options), "", "240",
    ]  # fmt: skip
    environ = jobs.dirs.environ() | {"GLOO_SOCKET_IFNAME": "lo", "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    result = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=240, check=False)
    assert result.returncode == 0, result.stderr[-8000:]
    assert (job.resumed(), job.states()) == (STEP, reference(False))
