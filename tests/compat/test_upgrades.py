"""Real daemons are restarted and upgraded: while a job trains, or between protocols with one restart of the job."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from baftd import __version__
from baftd.protocol import PROTOCOL
from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import RunDirs, wait_until
from scripts.harness.zygote import PRELOAD, Zygote
from tests.compat.release import RELEASES, Release, start_release
from tests.compat.variant import start_variant
from tests.support.lockstep import PROGRAMS, TIMEOUT, LockstepJob

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
full = pytest.mark.full
with_releases = pytest.mark.parametrize(
    "old", [*(pytest.param(old, marks=full) for old in RELEASES[:-1]), RELEASES[-1]], ids=str
)

LAST_STEP = 12


@pytest.fixture(scope="module")
def current() -> Iterator[Zygote]:
    with Zygote(*PRELOAD, "lockstep_trainer", path=[PROGRAMS]) as running:
        yield running


@pytest.fixture(autouse=True)
def only_settings_of_every_release(monkeypatch):
    def environ(dirs, real=RunDirs.environ, **settings):
        return {name: value for name, value in real(dirs, **settings).items() if name != "BAFTD_LAUNCH_CALLBACK"}

    monkeypatch.setattr(RunDirs, "environ", environ)


def make_cluster(current: Zygote, daemons: list[Zygote], **settings: str) -> Cluster:
    """Return a cluster whose commands are current, with one daemon from each of `daemons`."""
    defaults = {"redundancy": "peer", "durable_every": "1 h", "overhead_budget": "100%"}  # the budget spaces replicas
    cluster = Cluster(len(daemons), zygote=current, **{**defaults, **settings})
    for node, zygote in zip(cluster.nodes.values(), daemons, strict=True):
        node.daemon.zygote = zygote
    return cluster


def start(node: Node, zygote: Zygote) -> None:
    node.daemon.zygote = zygote
    node.daemon.start(timeout=TIMEOUT)


def launch(cluster: Cluster, zygote: Zygote, per_node: int = 1, **options: object) -> LockstepJob:
    return LockstepJob(zygote, [node.dirs for node in cluster.nodes.values() for _ in range(per_node)], **options)


def run(node: Node, *arguments: str) -> tuple[int, str]:
    result = node.baftd(*arguments, timeout=2 * TIMEOUT)
    return result.code, " ".join(result.output.split())


def wait_protected(node: Node, job: LockstepJob) -> int:
    """Pass the operator's gate, and return a new step that is replicated."""
    job.resumed()
    step = job.step
    code, output = run(node, "status", "--wait-protected", f"{TIMEOUT} s")
    assert code == 0, output

    def replicated() -> int:
        return node.daemon.status().jobs[0].committed["peer" if node.dirs.more.get("redis") else "memory"]

    wait_until(lambda: replicated() > step, f"a protected step after {step}", timeout=TIMEOUT)
    return replicated()


def restart(node: Node, job: LockstepJob, zygote: Zygote, how: str = "sigterm") -> int:
    """Replace a daemon, and check that training continues meanwhile and is protected afterward."""
    if how == "stop":
        code, output = run(node, "stop")
        assert code == 0, output
        assert node.daemon.process.wait(TIMEOUT) == 0
    else:
        assert node.daemon.terminate(timeout=TIMEOUT) == 0
    job.wait_step(job.step + 6)
    start(node, zygote)
    return wait_protected(node, job)


def assert_no_errors(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        assert "Traceback" not in node.daemon.log
        assert "event=settings_differ" not in node.daemon.log
        assert "event=quarantined" not in node.daemon.log


@pytest.mark.full
@pytest.mark.parametrize("redundancy", ["peer", pytest.param("parity", marks=full)])
def test_daemons_restart_one_at_a_time(current: Zygote, redundancy: str) -> None:
    with make_cluster(current, [current] * 3, redundancy=redundancy) as cluster:
        with launch(cluster, current) as job:
            wait_protected(cluster["node-a"], job)
            for node, how in zip(cluster.nodes.values(), ("stop", "sigterm", "stop"), strict=True):
                replicated = restart(node, job, current, how)
            assert not any("rank_died" in node.daemon.log for node in cluster.nodes.values())
        cluster.replace("node-b")
        with launch(cluster, current) as job:
            assert job.resumed() >= replicated
        assert_no_errors(cluster)


@full
def test_a_restart_may_take_longer_than_the_lease(current: Zygote) -> None:
    with make_cluster(current, [current] * 2, node_lease="3 s") as cluster, launch(cluster, current) as job:
        wait_protected(cluster["node-a"], job)
        cluster["node-b"].daemon.terminate(timeout=TIMEOUT)
        wait_until(lambda: cluster["node-a"].daemon.status().nodes[1].silent > 6, "an expired lease", timeout=TIMEOUT)
        cluster["node-b"].daemon.start()
        for node in cluster.nodes.values():
            wait_protected(node, job)


@full
def test_the_gate_stays_closed_while_a_daemon_is_down(current: Zygote) -> None:
    with make_cluster(current, [current] * 2) as cluster, launch(cluster, current) as job:
        wait_protected(cluster["node-a"], job)
        cluster["node-b"].daemon.kill()
        job.wait_step(job.step + 8)
        code, output = run(cluster["node-a"], "status", "--wait-protected", "1 s")
        assert code == 5
        assert "job job has not committed a" in output
        assert run(cluster["node-b"], "status", "--wait-protected", "0.1 s")[0] == 6


def test_a_cluster_is_upgraded_within_its_protocol_while_it_trains(current: Zygote, tmp_path: Path) -> None:
    with (
        start_variant(tmp_path, version="9.0", protocol=PROTOCOL) as newer,
        make_cluster(current, [current] * 2) as cluster,
    ):
        first, second = cluster.nodes.values()
        with launch(cluster, current) as job:
            wait_protected(first, job)
            restart(first, job, newer)
            assert f"versions differ: {__version__} on node-b" in run(first, "status")[1]
            replicated = restart(second, job, newer, "stop")
            assert "versions differ" not in run(first, "status")[1]
        cluster.replace("node-a")
        with launch(cluster, newer) as job:
            assert job.resumed() >= replicated
        assert_no_errors(cluster)


@with_releases
def test_a_released_job_is_upgraded_without_losing_a_step(current: Zygote, old: Release, tmp_path: Path) -> None:
    """Follow docs/upgrades.md on two nodes with Redis. Each rank compares what it resumes with a run without baftd."""
    with start_release(old, tmp_path) as release, make_cluster(current, []) as cluster:
        nodes = [cluster.add(), cluster.add()]
        for node in nodes:
            start(node, release)
        with launch(cluster, release, pause_at=LAST_STEP) as job:
            job.wait_step(LAST_STEP)
            for node, rank in zip(nodes, job.ranks, strict=True):
                code, output = run(node, "stop")
                assert (code, f"could not save its trainers: job job (pid {rank.pid})" in output) == (75, True), output
            job.terminate()
        for node in nodes:
            code, output = run(node, "stop")
            assert code == 0, output
            assert node.daemon.process.wait(TIMEOUT) == 0
        for node in nodes:
            node.daemon.zygote = current
            node.daemon.start(timeout=TIMEOUT)
        with launch(cluster, current) as job:
            assert job.resumed() == LAST_STEP
            wait_protected(nodes[0], job)
        assert_no_errors(cluster)


@pytest.mark.full
@with_releases
def test_no_daemon_starts_beside_a_released_trainer(
    current: Zygote, old: Release, run_dirs: RunDirs, tmp_path: Path
) -> None:
    node = Node("node-a", run_dirs, current)
    with start_release(old, tmp_path) as release:
        start(node, release)
        with LockstepJob(release, [run_dirs]) as job:
            job.wait_step(3)
            assert run(node, "stop", "--force")[0] == 0
            code, output = run(node, "start")
            assert code == 2, output
            assert f"the trainers of job job (pid {job.ranks[0].pid}), which use protocol 1" in output


@pytest.mark.full
def test_stop_waits_for_a_released_run_that_is_between_attempts(
    current: Zygote, run_dirs: RunDirs, tmp_path: Path
) -> None:
    """It would otherwise outlive the upgrade, and start a daemon of its own release once the new one has stopped."""
    node = Node("node-a", run_dirs, current)
    script = "import numpy, baft_client; baft_client.attach_arrays('job', {'w': numpy.zeros(9)}).resume(); 1 / 0"
    with start_release(RELEASES[-1], tmp_path) as release, (tmp_path / "run.log").open("w") as log:
        start(node, release)
        environ = run_dirs.environ() | {"PYTHONPATH": f"{tmp_path}:{tmp_path / 'clients'}"}
        arguments = ["run", "--restart-delay", "10 min", "--", sys.executable, "-c", script]
        process = release.start("baftd.cli.main", arguments, env=environ, cwd=tmp_path, stdout=log, stderr=log)
        try:
            read_log = Path(log.name).read_text
            wait_until(lambda: "Restart 1 in" in read_log(), read_log, timeout=TIMEOUT)
            code, output = run(node, "stop")
            assert (code, "`baftd cancel --job job`" in output) == (75, True), output
        finally:
            process.terminate()
            process.wait(TIMEOUT)
        assert run(node, "stop")[0] == 0
        assert node.daemon.process.wait(TIMEOUT) == 0
