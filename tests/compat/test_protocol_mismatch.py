"""A process of another protocol is refused cleanly. The other side is a copy of this tree with new numbers."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import pytest
import redis

from baftd import __version__
from baftd.protocol import PROTOCOL
from baftd.run import daemon_watch
from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.namespaces import HostNamespaces, needs_containers
from scripts.harness.zygote import PRELOAD, Zygote
from tests.compat.variant import start_variant
from tests.support.lockstep import PROGRAMS, TIMEOUT, LockstepJob

pytestmark = pytest.mark.slow

FUTURE = PROTOCOL + 1


@pytest.fixture(scope="module")
def current() -> Iterator[Zygote]:
    with Zygote(*PRELOAD, "lockstep_trainer", path=[PROGRAMS]) as running:
        yield running


@pytest.fixture(scope="module")
def future(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Zygote]:
    with start_variant(tmp_path_factory.mktemp("future"), version="9.0", protocol=FUTURE) as running:
        yield running


def words(text: str) -> str:
    return " ".join(text.split())


def files(dirs: RunDirs) -> dict[str, tuple[int, int]]:
    """Return the size and the time of the last change of everything that a daemon stores."""
    paths = [path for root in (dirs.shm, dirs.state, dirs.durable) for path in root.rglob("*")]
    # A trainer keeps writing to its control page, and to the slot that it was granted.
    stored = [path for path in paths if path.suffix != ".control" and ".slot-" not in path.name]
    return {str(path): (path.stat().st_size, path.stat().st_mtime_ns) for path in stored}


def test_a_trainer_and_a_command_of_another_protocol(current: Zygote, future: Zygote, run_dirs: RunDirs) -> None:
    node = Node("node-a", run_dirs, current)
    node.daemon.start()
    ours, theirs = f"baftd {__version__} (protocol {PROTOCOL})", f"baftd 9.0 (protocol {FUTURE})"
    seen_by_client = f"the daemon runs {ours}, but this process runs {theirs}"
    with LockstepJob(future, [run_dirs]) as job:
        assert job.ranks[0].wait(TIMEOUT) == 1
        assert f"{seen_by_client}. Use one version" in job.output
    seen_by_daemon = f"a client runs {theirs}, but the daemon runs {ours}"
    assert seen_by_daemon in node.daemon.log
    status = node.baftd("status")
    assert (status.code, seen_by_daemon in words(status.output)) == (5, True), status.output
    for command in ("status", "start", "doctor"):
        result = Node("node-a", run_dirs, future).baftd(command)
        assert result.code != 0
        assert "protocol version mismatch" in result.output
        assert command == "doctor" or seen_by_client in words(result.output)


@pytest.mark.parametrize("containers", [False, pytest.param(True, marks=pytest.mark.full)])
def test_an_upgrade_under_a_running_job_is_refused(
    current: Zygote, future: Zygote, run_dirs: RunDirs, containers: bool
) -> None:
    """An operator meets both refusals, and can go back to the previous daemon until the job has ended."""
    if containers:
        needs_containers()
        run_dirs.place = HostNamespaces(container=True)
    old, new = Node("node-a", run_dirs, current), Node("node-a", run_dirs, future)
    old.daemon.start()
    with LockstepJob(current, [run_dirs], place=run_dirs.place) as job:
        job.wait_step(5)
        trainers = "job job" if containers else f"job job (pid {job.ranks[0].pid})"
        refused = new.baftd("stop")
        assert refused.code == 75, refused.output
        assert f"could not save its trainers: {trainers}" in words(refused.output)
        assert "`baftd stop --force`" in words(refused.output)
        assert old.daemon.running

        assert new.baftd("stop", "--force").code == 0
        assert old.daemon.process.wait(TIMEOUT) == 0
        before = files(run_dirs)
        new.daemon.spawn()
        assert new.daemon.process.wait(TIMEOUT) == 2
        expected = f"(protocol {FUTURE}) cannot save the trainers of {trainers}, which use protocol {PROTOCOL}"
        assert expected in words(new.daemon.log)
        assert files(run_dirs) == before

        old.daemon.start()
        assert old.baftd("status", "--wait-protected", f"{TIMEOUT} s").code == 0
        committed = old.daemon.status().jobs[0].committed["memory"]
    if containers:  # The daemon polls the lock of a trainer whose PID it cannot see.
        wait_until(lambda: all(each.state != "training" for each in old.daemon.status().jobs[0].clients), "the exit")
    stopped = new.baftd("stop")
    assert stopped.code == 0, stopped.output
    assert old.daemon.process.wait(TIMEOUT) == 0
    new.daemon.spawn()  # A trainer waits for its daemon.
    with LockstepJob(future, [run_dirs], place=run_dirs.place) as job:
        assert job.resumed() >= committed


@pytest.mark.full
def test_a_daemon_of_another_protocol_does_not_join(current: Zygote, future: Zygote) -> None:
    with Cluster(1, zygote=current) as cluster:
        node = cluster.add()
        node.daemon.zygote = future
        node.daemon.spawn()
        assert node.daemon.process.wait(TIMEOUT) == 2
        expected = f"node-a runs baftd {__version__} (protocol {PROTOCOL}), but node node-b runs baftd 9.0"
        assert expected in words(node.daemon.log)
        assert "End the cluster's jobs and stop all of its daemons" in words(node.daemon.log)
        assert cluster["node-a"].baftd("status").code == 0


@pytest.mark.full
def test_a_daemon_that_joined_during_an_outage_is_reported(current: Zygote, future: Zygote) -> None:
    with Cluster(1, zygote=current, node_lease="3 s") as cluster:
        node, other = cluster["node-a"], cluster.add()
        cluster.redis.kill()
        other.daemon.zygote = future
        other.daemon.spawn()
        wait_until(lambda: "event=started" in other.daemon.log, lambda: other.daemon.log, timeout=TIMEOUT)
        cluster.redis.start()
        wait_until(lambda: bool(node.daemon.status().incompatible), "the other node", timeout=TIMEOUT)
        expected = f"node-b runs baftd 9.0 (protocol {FUTURE}), but node node-a runs baftd {__version__}"
        status = node.baftd("status")
        assert (status.code, expected in words(status.output)) == (5, True), status.output
        assert node.baftd("doctor").code == 5  # it contacts the other nodes
        assert expected in node.daemon.log


def test_state_of_another_format_in_redis_is_left_alone(current: Zygote) -> None:
    with Cluster(1, zygote=current) as cluster, redis.Redis.from_url(cluster.redis.url) as server:
        node, state = cluster["node-a"], {b"protocol": b"2", b"release": b"9.0"}
        server.hset("baft:{job}:state", mapping=state)
        expected = f"written by baftd 9.0 in format 2, which this daemon, baftd {__version__}, cannot read"
        with LockstepJob(current, [node.dirs]) as job:
            assert job.ranks[0].wait(TIMEOUT) == 1
            assert expected in job.output
        assert expected in node.daemon.log
        assert expected in words(node.baftd("status").output)
        assert server.hgetall("baft:{job}:state") == state


def test_a_run_that_has_met_another_protocol_starts_no_daemon(future: Zygote, run_dirs: RunDirs, monkeypatch) -> None:
    """Its daemon would be a downgrade, on state that the other one has written."""
    monkeypatch.setattr(daemon_watch, "OWNER_DELAY", 0.0)
    reports: list[str] = []
    checks = itertools.count()
    watch = daemon_watch.DaemonWatch(run_dirs.settings(), run_dirs.environ(), may_start=True, report=reports.append)
    monkeypatch.setattr(watch, "_spawn", lambda: pytest.fail("a daemon was started"))
    with Daemon(run_dirs, zygote=future) as other:

        def sleep() -> bool:
            if (count := next(checks)) == 3:
                other.terminate()
            return count == 6

        monkeypatch.setattr(watch, "_sleep", sleep)
        watch._recover()
    assert sum("protocol version mismatch" in report for report in reports) == 1
