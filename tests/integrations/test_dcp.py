"""The DCP storage backend, compared with DCP's file-system backend. Most assertions are in the program."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs
from tests.support.torch_versions import needs_fsdp2_on_cpu

pytestmark = pytest.mark.slow

PROGRAM = "tests.support.programs.dcp_job"


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


@pytest.mark.full
def test_one_rank_loads_after_sigkill_and_reshards_to_two(jobs: Jobs) -> None:
    jobs.run(scenario="save", step=3).check_killed()
    assert "step 3 (memory tier" in jobs.run(scenario="load", step=3, dims=[None]).check().output
    jobs.run(scenario="load", world=2, step=3, dims=[0, 1]).check()


def test_two_ranks_load_after_sigkill_and_reshard(jobs: Jobs, daemon: Daemon) -> None:
    jobs.run(scenario="save", world=2, step=3, mode="async").check_killed()
    jobs.run(scenario="load", world=2, step=3, dims=[0]).check()
    assert "reshard=true" not in daemon.log.lower(), "an unchanged layout needs only the rank's own shard"
    jobs.run(scenario="load", world=2, step=3, dims=[1, None]).check()
    assert "reshard=true" in daemon.log.lower()
    jobs.run(scenario="load", world=1, step=3, dims=[None]).check()
    jobs.run(scenario="load", world=3, step=3, dims=[0]).check()
    jobs.run(scenario="save", world=3, step=4).check_killed()
    jobs.run(scenario="load", world=2, step=4, dims=[1]).check()


@pytest.mark.full
def test_durable_tier_alone_loads_and_exports(jobs: Jobs, daemon: Daemon, node_zygote: Zygote, tmp_path: Path) -> None:
    from safetensors import safe_open

    jobs.run(scenario="save", world=2, step=3, mode="async", durable=True).check_killed()
    daemon.kill()
    for directory in (daemon.dirs.shm, daemon.dirs.state):
        shutil.rmtree(directory)
        directory.mkdir(mode=0o700)
    daemon.start()
    assert "step 3 (durable tier" in jobs.run(scenario="load", world=2, step=3, dims=[0, 1]).check().output

    result = Node("node-a", daemon.dirs, node_zygote).baftd("restore", "--job", "job", "--to", str(tmp_path / "out"))
    assert result.code == 0, result.output
    shapes = {}
    for path in (tmp_path / "out").rglob("*.safetensors"):
        with safe_open(path, "numpy") as file:
            shapes.update({name: file.get_slice(name).get_shape() for name in file.keys()})  # noqa: SIM118
    assert shapes["model.large"] == [1100, 1000]
    assert shapes["model.single_element"] == [1, 1]
    assert shapes["model.transposed"] == [5, 3]


@pytest.mark.full
def test_load_from_a_peer_after_a_node_is_lost(zygote: Zygote, node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, node_lease="2 s", durable_url="off") as cluster:  # no durable tier
        jobs = Jobs(zygote, PROGRAM, cluster["node-a"].dirs)

        def run_dirs() -> list[str]:
            return [str(node.dirs.run) for node in cluster.nodes.values()]

        jobs.run(scenario="save", world=2, step=3, mode="async", run_dirs=run_dirs()).check_killed()
        wait_until(lambda: cluster.committed("node-a", tier="peer") == 3, "the peer replicas", timeout=60)
        cluster.replace("node-b")
        jobs.run(scenario="load", world=2, step=3, dims=[0, 1], run_dirs=run_dirs()).check()
        assert cluster.committed("node-a", tier="durable") == 0


@pytest.mark.full
@pytest.mark.parametrize("world", [1, 2])
def test_changing_states_ignore_the_cadence_and_deduplication(zygote: Zygote, run_dirs: RunDirs, world: int) -> None:
    with Daemon(run_dirs, interval="1000 steps", redundancy="none"):
        Jobs(zygote, PROGRAM, run_dirs).run(scenario="changing_saves", world=world).check()


@pytest.mark.full
def test_errors_on_one_rank_fail_all_ranks_and_keep_the_checkpoint(jobs: Jobs) -> None:
    jobs.run(scenario="failures", world=2).check()
    assert "step 3 (durable tier" in jobs.run(scenario="load", world=2, step=3, dims=[0]).check().output


@pytest.mark.sample(1)
@pytest.mark.parametrize("world", [1, 2])
def test_an_incomplete_save_is_never_resumed_from(jobs: Jobs, world: int) -> None:
    jobs.run(scenario="save", world=world, step=3).check_killed()
    jobs.run(scenario="die_while_saving", world=world, step=4).check_killed()
    jobs.run(scenario="load", world=world, step=3, dims=[0]).check()


@pytest.mark.full
def test_a_fenced_store_and_a_checkpoint_process_are_refused(jobs: Jobs) -> None:
    jobs.run(scenario="disturbances").check()


@pytest.mark.full
def test_a_save_waits_for_a_restarting_daemon(jobs: Jobs, daemon: Daemon) -> None:
    with ThreadPoolExecutor(1) as pool:
        run = pool.submit(jobs.run, scenario="save_across_an_outage")
        wait_until((daemon.dirs.base / "saved").exists, "the first save", timeout=60)
        daemon.kill()
        (daemon.dirs.base / "killed").touch()
        daemon.start()
        run.result().check()


@pytest.mark.full
def test_a_job_saved_by_attach_is_refused(jobs: Jobs) -> None:
    jobs.run(scenario="refuse_foreign_job").check()


@pytest.mark.parametrize("world", [1, pytest.param(2, marks=needs_fsdp2_on_cpu)])
@pytest.mark.sample(1)
def test_training_resumes_bit_for_bit(zygote: Zygote, run_dirs: RunDirs, world: int) -> None:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), interval="auto"):
        jobs = Jobs(zygote, PROGRAM, run_dirs)
        reference = jobs.run(scenario="train", world=world, steps=10, baftd=False).check().reports
        jobs.run(scenario="train", world=world, steps=10, kill_at=6).check_killed()
        for resumed in ((4, 6), (10,)):  # the last run finds the job finished
            reports = jobs.run(scenario="train", world=world, steps=10).check().reports
            assert all(each["resumed"] in resumed for each in reports)
            assert [each["weights"] for each in reports] == [each["weights"] for each in reference]
