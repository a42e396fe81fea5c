"""Steps are committed and become durable while Redis is unavailable to some or all nodes of a job."""

from __future__ import annotations

import re
import shutil
import signal
from collections.abc import Callable, Iterator

import pytest

from baftd.daemon.interim.takeover import MAX_TAKEOVER_DELAY, MIN_STAY
from scripts.harness.cluster import DEFAULT_TIMEOUT, Cluster
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import PRELOAD, Zygote
from tests.faults.injection import NODE_NAMES
from tests.support.lockstep import PROGRAMS, LockstepJob
from tests.support.object_server import ObjectServer

pytestmark = pytest.mark.slow
full = pytest.mark.full


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    with Zygote(*PRELOAD, "lockstep_trainer", path=[PROGRAMS]) as running:
        yield running


def make_cluster(zygote: Zygote, nodes: int = 2, *, shared: bool = True, **settings: str) -> Cluster:
    """Return a cluster with fixed control ports, in which node-b has a Redis user of its own."""
    cluster = Cluster(nodes, zygote=zygote, shared=shared, **settings)
    cluster.redis._options["user"] = "b on nopass ~* +@all"
    cluster["node-b"].dirs.more["redis"] = cluster.redis.url.replace("//", "//b:any@")
    for node in cluster.nodes.values():
        node.dirs.more["listen"] = f"127.0.0.1:{free_port()}"
    return cluster


def send(*commands: str) -> Callable[[Cluster], None]:
    def run(cluster: Cluster) -> None:
        with cluster.redis.client() as client:
            for command in commands:
                client.execute_command(*command.split())

    return run


OUTAGES: dict[str, tuple[Callable[[Cluster], object], Callable[[Cluster], object]]] = {
    "killed": (lambda c: c.redis.kill(), lambda c: c.redis.restart()),
    "emptied": (lambda c: c.redis.kill(), lambda c: c.redis.restart(empty=True)),
    "hung": (lambda c: c.redis.freeze(), lambda c: c.redis.thaw()),
    "full": (send("CONFIG SET maxmemory 1"), send("CONFIG SET maxmemory 0")),
    "read-only": (send("CONFIG SET min-replicas-to-write 1"), send("CONFIG SET min-replicas-to-write 0")),
    "one node": (send("ACL SETUSER b off", "CLIENT KILL USER b"), send("ACL SETUSER b on")),
}
"""Name -> how to begin and end it."""


def outages(*sampled: str) -> list[object]:
    return [pytest.param(name, marks=() if name in sampled else full) for name in OUTAGES]


def train(zygote: Zygote, cluster: Cluster, names: list[str] = NODE_NAMES, **options: object) -> LockstepJob:
    return LockstepJob(zygote, [cluster[name].dirs for name in names], **options)  # type: ignore[arg-type]


def wait_for(cluster: Cluster, tier: str, step: int, names: list[str] = NODE_NAMES) -> None:
    wait_until(
        lambda: min(cluster.committed(name, tier=tier) for name in names) >= step,
        f"step {step} in tier {tier}",
        timeout=MAX_TAKEOVER_DELAY + DEFAULT_TIMEOUT,
    )


def wait_for_log(cluster: Cluster, event: str, names: list[str] = NODE_NAMES) -> None:
    timeout = DEFAULT_TIMEOUT + (MIN_STAY if event == "interim_ended" else 0.0)
    wait_until(lambda: all(f"event={event}" in cluster[name].daemon.log for name in names), event, timeout=timeout)


def stored_steps(cluster: Cluster, name: str) -> list[int]:
    directory = cluster.durable or cluster[name].dirs.durable
    return sorted(int(path.parent.name[5:].split(".")[0]) for path in look_for(directory, "MANIFEST"))


def reboot(cluster: Cluster, *, disks: bool = False) -> None:
    for node in cluster.nodes.values():
        node.die()
        if disks:
            shutil.rmtree(node.dirs.state / "job")
    for node in cluster.nodes.values():
        node.daemon.spawn()
    for node in cluster.nodes.values():
        node.daemon.wait_ready()


def assert_no_internal_errors(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        errors = [line for line in node.daemon.log.splitlines() if "level=error" in line]
        assert [line for line in errors if "event=task_failed" not in line or "the coordinator " not in line] == []


@pytest.mark.full
@pytest.mark.parametrize("shared", [pytest.param(True, marks=full), False], ids=["shared", "per node"])
@pytest.mark.parametrize("outage", outages("one node"))
def test_periodic_writes_continue(zygote: Zygote, outage: str, shared: bool) -> None:
    begin, end = OUTAGES[outage]
    cluster = make_cluster(zygote, shared=shared, durable_every="5 steps", durable_keep="2")
    with cluster, train(zygote, cluster) as job:
        wait_for(cluster, "durable", 5)
        begin(cluster)
        wait_for_log(cluster, "interim_coordinator")
        first = job.step
        for later in (5, 10, 15):
            wait_for(cluster, "durable", first + later)
        wait_for(cluster, "peer", first)
        for name in NODE_NAMES:
            wait_until(lambda: 0 < len(stored_steps(cluster, name)) <= 2, "retention has run")  # noqa: B023
        assert cluster["node-b"].daemon.status().coordinator_away is not None
        assert all(node.daemon.log.count("event=interim_coordinator") == 1 for node in cluster.nodes.values())
        end(cluster)
        wait_for_log(cluster, "interim_ended")
        wait_for(cluster, "durable", job.step + 1)
        assert_no_internal_errors(cluster)


@pytest.mark.parametrize("outage", outages("hung"))
def test_preemption_saves_the_last_step(zygote: Zygote, outage: str) -> None:
    begin, end = OUTAGES[outage]
    with make_cluster(zygote, node_lease="3 s") as cluster:
        with train(zygote, cluster) as job:
            wait_for(cluster, "memory", 3)
            begin(cluster)
            job.wait_step(job.step + 10)
            reached, daemons = job.step, [node.daemon.process for node in cluster.nodes.values()]
            for process in (*job.ranks, *daemons):
                assert process is not None
                process.send_signal(signal.SIGTERM)
            assert [process.wait(DEFAULT_TIMEOUT) for process in daemons if process] == [0, 0]
        assert max(stored_steps(cluster, "node-a"), default=0) >= reached, job.output
        assert_no_internal_errors(cluster)
        end(cluster)
        reboot(cluster, disks=outage == "emptied")
        with train(zygote, cluster) as job:
            assert job.resumed() >= reached


@full
def test_writes_to_an_object_store_continue(zygote: Zygote, object_server: ObjectServer) -> None:
    store = {"durable_url": object_server.fresh_url(), "durable_endpoint": object_server.endpoint}
    with make_cluster(zygote, durable_every="1 s", node_lease="3 s", **store) as cluster:  # type: ignore[arg-type]
        with train(zygote, cluster) as job:
            wait_for(cluster, "durable", 1)
            cluster.redis.kill()
            wait_for_log(cluster, "interim_coordinator")
            for _ in range(3):
                wait_for(cluster, "durable", reached := job.step)
        cluster.redis.restart(empty=True)
        reboot(cluster, disks=True)
        with train(zygote, cluster) as job:
            assert job.resumed() >= reached


@pytest.mark.full
def test_save_and_finish(node_zygote: Zygote) -> None:
    with make_cluster(node_zygote) as cluster:
        attempt = cluster.launch(NODE_NAMES, steps=6, save_at=4, wait_at=2, settle=False, pause=0.1)
        for rank in attempt.ranks:
            rank.wait_for("waiting")
        wait_for(cluster, "memory", 1)
        cluster.redis.kill()
        for rank in attempt.ranks:
            rank.proceed()
        attempt.finish()
        assert [(rank.last("saved") or {})["step"] for rank in attempt.ranks] == [4, 4]
        assert stored_steps(cluster, "node-a") == [4, 6]
        assert_no_internal_errors(cluster)


@full
@pytest.mark.parametrize("restarted", NODE_NAMES)
def test_daemon_restart_and_crash_flush(zygote: Zygote, restarted: str) -> None:
    with make_cluster(zygote) as cluster, train(zygote, cluster) as job:
        wait_for(cluster, "memory", 3)
        cluster.redis.kill()
        reached, saved = job.step, cluster["node-b"].baftd("save", "--job", "job")
        assert saved.code == 0, saved.output
        assert stored_steps(cluster, "node-a")[-1] >= reached
        cluster[restarted].daemon.restart()
        wait_for(cluster, "memory", reached := job.step + 1)
        job.kill()
        wait_for(cluster, "durable", reached)
        assert [node.daemon.terminate() for node in cluster.nodes.values()] == [0, 0]


def held_steps(cluster: Cluster, name: str) -> set[int]:
    """Return the steps in the slots of the node's only rank."""
    (rank,) = cluster[name].daemon.status().jobs[0].clients
    return {int(step) for step in re.findall(r"step (\d+) of fencing epoch", "\n".join(rank.slots))}


@full
@pytest.mark.parametrize("slots", ["auto", "3"])
def test_a_crash_before_the_interim_takeover_still_gets_a_durable_checkpoint(zygote: Zygote, slots: str) -> None:
    """The newest step that all ranks hold can be old: they may have run out of slots, or skipped different steps."""
    with make_cluster(zygote, slots=slots) as cluster, train(zygote, cluster) as job:
        wait_for(cluster, "memory", 3)
        cluster.redis.kill()
        job.wait_step(job.step + 20)
        job.kill()
        complete_steps = set.intersection(*(held_steps(cluster, name) for name in NODE_NAMES))
        wait_for(cluster, "durable", max(complete_steps))


@full
def test_attempt_that_was_taken_over_cannot_write(zygote: Zygote) -> None:
    """Only the old attempt's node has lost Redis. It coordinates itself, and never learns of its successor."""
    cluster = make_cluster(zygote, durable_every="5 steps", node_lease="3 s")
    with cluster, train(zygote, cluster, ["node-b"] * 2) as old:
        wait_for(cluster, "durable", 5, ["node-b"])
        OUTAGES["one node"][0](cluster)
        wait_for_log(cluster, "interim_coordinator", ["node-b"])
        wait_for(cluster, "durable", written := old.step, ["node-b"])
        with train(zygote, cluster, ["node-a"] * 2, takeover=True) as new:
            assert new.resumed() >= written
            fenced = cluster.committed("node-b", tier="durable")
            wait_for_log(cluster, "durable_write_failed", ["node-b"])
            assert "epoch 1 was superseded by 2" in cluster["node-b"].daemon.log
            assert cluster.committed("node-b", tier="durable") <= fenced + 5
            OUTAGES["one node"][1](cluster)
            wait_for_log(cluster, "interim_ended", ["node-b"])
            wait_for(cluster, "durable", new.step + 1, ["node-a"])


@full
def test_restart_during_the_outage_waits_for_redis(zygote: Zygote) -> None:
    with make_cluster(zygote, rendezvous_timeout="8 s", node_lease="3 s") as cluster:
        with train(zygote, cluster) as job:
            wait_for(cluster, "memory", 3)
            cluster.redis.kill()
            assert cluster["node-a"].baftd("save", "--job", "job").code == 0
            wait_for(cluster, "memory", reached := job.step + 5)
        with train(zygote, cluster) as refused:
            assert all(rank.wait(DEFAULT_TIMEOUT) for rank in refused.ranks)
            assert f"{cluster.redis.port}/0 is unreachable: Connection refused" in refused.output
        cluster.redis.restart()
        with train(zygote, cluster) as job:
            assert job.resumed() >= reached
