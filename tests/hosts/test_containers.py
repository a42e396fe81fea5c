"""The daemon, its trainers and the command line each run as PID 1 of their own PID, mount, IPC and UTS namespaces."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from scripts.harness.cluster import Node
from scripts.harness.daemon import RunDirs, wait_until
from scripts.harness.namespaces import HostNamespaces, needs_containers
from scripts.harness.zygote import PRELOAD, Zygote
from tests.support.lockstep import PROGRAMS, TIMEOUT, LockstepJob

POD = HostNamespaces(container=True)
OTHER_UID = 60123
slow, full = pytest.mark.slow, pytest.mark.full


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    needs_containers()
    # Another user may be unable to read the installation, so everything that it needs is imported here.
    modules = ("lockstep_trainer", "numpy.random", "baft_client.engine.native", "baft_client.engine.fallback")
    with Zygote(*PRELOAD, *modules, "zmq.utils.garbage", path=[PROGRAMS]) as running:
        yield running


@pytest.fixture
def node(zygote: Zygote, run_dirs: RunDirs) -> Node:
    run_dirs.place = POD
    return Node("node-a", run_dirs, zygote)


def states(node: Node) -> list[str]:
    return [client.state for job in node.daemon.status().jobs for client in job.clients]


def wait_states(node: Node, *expected: str, timeout: float = 30.0) -> None:
    wait_until(lambda: states(node) == list(expected), lambda: f"{expected}, not {states(node)}", timeout=timeout)


def wait_new_commit(node: Node, job: LockstepJob) -> int:
    job.resumed()
    step = job.step + 1
    wait_until(
        lambda: any(one.committed.get("memory", 0) >= step for one in node.daemon.status().jobs),
        lambda: f"step {step} committed: {job.output}",
        timeout=TIMEOUT,
    )
    return step


def without_memory(node: Node) -> HostNamespaces:
    return replace(POD, mounts=[("", str(node.dirs.shm))])


def test_a_trainer_without_the_shared_memory_is_refused_before_training(node: Node) -> None:
    node.daemon.start()
    with LockstepJob(node.zygote, [node.dirs], place=without_memory(node)) as job:
        assert job.ranks[0].wait(TIMEOUT) == 1
        assert job.step == -1
        assert f"the daemon's shm_dir is {node.dirs.shm}" in job.output
        assert "Mount the daemon's shm_dir into this container" in job.output


@pytest.mark.full
@pytest.mark.parametrize("steps", [0, 3])
def test_a_short_lived_trainer_does_not_hold_up_its_successor(node: Node, steps: int) -> None:
    node.daemon.start()
    with LockstepJob(node.zygote, [node.dirs], place=POD, exit_at=steps) as job:
        assert job.ranks[0].wait(TIMEOUT) == 9
        assert "pid 1\n" in job.output
    with LockstepJob(node.zygote, [node.dirs], place=POD) as successor:
        assert successor.resumed() <= steps
        wait_new_commit(node, successor)
    assert "event=rank_died" in node.daemon.log


@full
def test_a_refused_trainer_is_noticed_when_it_exits(node: Node) -> None:
    node.daemon.start()
    with LockstepJob(node.zygote, [node.dirs], place=without_memory(node)):
        wait_states(node, "dead")


@pytest.mark.full
@slow
def test_shared_memory_may_be_mounted_at_another_path(node: Node, tmp_path: Path) -> None:
    node.daemon.start()
    place = replace(POD, mounts=[(str(node.dirs.shm), str(tmp_path)), ("", str(node.dirs.shm))])
    options = {"place": place, "settings": {"shm_dir": str(tmp_path)}, "dedup": True}
    with LockstepJob(node.zygote, [node.dirs] * 2, **options) as job:
        committed = wait_new_commit(node, job)
    with LockstepJob(node.zygote, [node.dirs] * 2, **options) as job:
        assert job.resumed() >= committed


@slow
def test_ranks_with_the_same_pid_die_separately(node: Node) -> None:
    node.daemon.start()
    with LockstepJob(node.zygote, [node.dirs] * 3, place=POD) as job:
        wait_new_commit(node, job)
        job.ranks[1].kill()
        wait_states(node, "training", "dead", "training")
    wait_states(node, "dead", "dead", "dead")


@pytest.mark.full
@slow
def test_a_trainer_that_took_over_outlives_its_predecessor(node: Node) -> None:
    node.daemon.start()
    with LockstepJob(node.zygote, [node.dirs], place=POD) as first:
        wait_new_commit(node, first)
        with LockstepJob(node.zygote, [node.dirs], place=POD, takeover=True) as second:
            second.resumed()
            first.kill()
            second.wait_step(second.step + 10)
            wait_new_commit(node, second)
            assert states(node) == ["training"]
    with LockstepJob(node.zygote, [node.dirs], place=POD) as third:
        third.resumed()
        assert len(list(node.dirs.shm.glob("*/job/*.lock-*"))) <= 2, "the lock files of old attempts are removed"


@slow
@pytest.mark.parametrize(
    "change",
    [
        "nothing",
        *(pytest.param(one, marks=full) for one in ("journal lost", "PIDs become visible", "PIDs become invisible")),
    ],
)
def test_trainers_survive_a_restart_of_the_daemons_container(node: Node, change: str) -> None:
    node.dirs.place = None if change == "PIDs become invisible" else POD
    node.daemon.start()
    with LockstepJob(node.zygote, [node.dirs] * 2, place=POD) as job:
        wait_new_commit(node, job)
        node.dirs.place = None if change == "PIDs become visible" else POD
        for _ in range(2):
            node.daemon.kill()
            job.wait_step(job.step + 3)
            if change == "journal lost":
                next(node.dirs.shm.glob("*/job/journal")).unlink()
                shutil.rmtree(node.dirs.state)
            node.daemon.start()
            assert "dead" not in states(node)
            committed = wait_new_commit(node, job)
        assert "rank_died" not in node.daemon.log
        assert "writer_dead" not in node.daemon.log
    with LockstepJob(node.zygote, [node.dirs] * 2, place=POD) as job:
        assert job.resumed() >= committed


@pytest.mark.full
@slow
def test_a_trainer_that_dies_before_it_reconnects_is_noticed(node: Node) -> None:
    node.daemon.start()
    with LockstepJob(node.zygote, [node.dirs], place=POD) as job:
        committed = wait_new_commit(node, job)
        wait_until(lambda: "granted" in str(node.daemon.status().jobs[0].clients), "a granted slot")
        node.daemon.kill()
        node.dirs.run = node.dirs.base / "elsewhere"  # so that the trainer cannot reconnect
        node.daemon.start()
        assert states(node) == ["joining"]
    wait_states(node, "dead")
    with LockstepJob(node.zygote, [node.dirs], place=POD) as job:
        assert job.resumed() >= committed


@slow
def test_another_user_must_be_listed_in_clients(node: Node) -> None:
    node.dirs.base.chmod(0o711)
    node.dirs.shm.chmod(0o711)
    other = replace(POD, uid=OTHER_UID)
    environment = {"state_dir": "/nonexistent"}
    node.daemon.start()
    with LockstepJob(node.zygote, [node.dirs], place=other, settings=environment) as job:
        assert job.ranks[0].wait(TIMEOUT) == 1
        assert f"add uid:{OTHER_UID} to the daemon's `clients` setting" in job.output
    node.daemon.more["clients"] = f"uid:{OTHER_UID}"
    node.daemon.terminate()
    node.daemon.start()
    with LockstepJob(node.zygote, [node.dirs], place=other, settings=environment) as job:
        wait_new_commit(node, job)
        node.daemon.terminate()
        node.daemon.start()
        committed = wait_new_commit(node, job)
    with LockstepJob(node.zygote, [node.dirs], place=other, settings=environment) as job:
        assert job.resumed() >= committed


@pytest.mark.full
@slow
def test_commands_work_from_another_container(node: Node) -> None:
    node.daemon.start()
    assert "pid 1," in node.baftd("status").output
    for place, expected in ((POD, []), (without_memory(node), ["fail"])):
        node.dirs.place = place
        findings = json.loads(node.baftd("doctor", "--json").output)["findings"]
        assert [finding["state"] for finding in findings if finding["name"] == "daemon's memory"] == expected
    stopped = node.baftd("stop")
    assert (stopped.code, stopped.output) == (0, "baftd (pid 1) has stopped.\n")
    assert node.daemon.process.wait(TIMEOUT) == 0
