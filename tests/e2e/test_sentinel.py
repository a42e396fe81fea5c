"""Train through Redis Sentinel failovers with real daemons. Every restored state must match an uninterrupted run."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from typing import Any

import pytest

from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.service import ServiceHooks
from scripts.harness.cluster import Attempt, Cluster
from scripts.harness.daemon import RunDirs, wait_until
from scripts.harness.numpy_trainer import TrainerProcess, state_digest
from scripts.harness.redis_sentinel import SentinelService
from scripts.harness.redis_server import RedisServer
from scripts.harness.zygote import Zygote
from tests.support.own_daemon import own_daemon

pytestmark = pytest.mark.slow

FOREVER = 1_000_000
NODES = ["node-a", "node-b"]
TIMEOUT = 120.0


@contextlib.contextmanager
def deploy(zygote: Zygote, settings: dict[str, Any], **options: Any) -> Iterator[tuple[SentinelService, Cluster]]:
    with SentinelService(**options) as service, Cluster(2, zygote=zygote, redis=service.url, **settings) as cluster:
        yield service, cluster


def train(cluster: Cluster, **options: Any) -> Attempt:
    attempt = cluster.launch(NODES, steps=FOREVER, pause=0.02, **options)
    attempt.wait_committed(attempt.resumed() + 5)
    return attempt


def committed_on(server: RedisServer) -> tuple[int, int]:
    """Return the epoch and step of the newest commit that a server knows."""
    with server.client() as client:
        epoch, step = (client.hget("baft:{job}:state", "committed") or b"0.0").split(b".")
    return int(epoch), int(step)


def wait_for_commits(attempt: Attempt, server: RedisServer) -> None:
    """Wait until `server` commits new steps and the ranks learn of them."""
    step = attempt.committed + 5
    wait_until(lambda: committed_on(server)[1] >= step, "commits on the new primary", timeout=TIMEOUT)
    attempt.wait_committed(step)


def kill_and_finish(cluster: Cluster, attempt: Attempt) -> None:
    attempt.kill()
    committed = attempt.committed
    assert cluster.launch(NODES[::-1], steps=committed + 50).finish() >= committed


def test_primary_is_killed(node_zygote: Zygote) -> None:
    """One of the three Sentinels is down too."""
    with deploy(node_zygote, {}, down_after=2.0) as (service, cluster):
        attempt = train(cluster)
        service.sentinels[0].kill()
        old = service.primary()
        old.kill()
        wait_for_commits(attempt, service.wait_for_failover(old))
        assert cluster["node-a"].daemon.status().coordinator == service.url
        again = cluster["node-a"].baftd("start")
        assert again.code == 0, again.output
        kill_and_finish(cluster, attempt)


@pytest.mark.full
def test_failover_loses_a_fresh_start(node_zygote: Zygote) -> None:
    """There is no durable tier, so only the nodes know that the first branch was abandoned."""
    settings = {"node_lease": "3 s", "durable_url": "off", "durable_dir": "off"}
    with deploy(node_zygote, settings, sentinels=1, proxy=True) as (service, cluster):
        first = train(cluster)
        first.wait_committed(60)
        service.wait_for_replication()
        assert service.proxy is not None
        service.proxy.stalled = True
        first.kill()
        second = cluster.launch(NODES, steps=FOREVER, fresh=True, wait_at=8, settle=True)
        assert second.resumed() == 0
        second.wait_committed(7)
        second.kill()
        assert committed_on(service.servers[1])[0] == 1, "the replica does not lag"
        service.servers[0].kill()
        service.fail_over()
        assert cluster.launch(NODES, steps=20).finish() in (7, 8)


@pytest.mark.full
def test_failover_loses_a_manual_restore(node_zygote: Zygote) -> None:
    with deploy(node_zygote, {"durable_every": "5 steps"}, sentinels=1, proxy=True) as (service, cluster):
        first = train(cluster)
        wait_until(lambda: cluster.committed("node-a", tier="durable") > 0, "a durable checkpoint")
        pinned = cluster["node-a"].baftd(
            "pin", "--job", "job", step := str(cluster.committed("node-a", tier="durable"))
        )
        assert pinned.code == 0, pinned.output
        first.wait_committed(int(step) + 20)
        first.kill()
        service.wait_for_replication()
        assert service.proxy is not None
        service.proxy.stalled = True
        restored = cluster["node-b"].baftd("restore", "--job", "job", "--step", step)
        assert restored.code == 0, restored.output
        service.servers[0].kill()
        service.fail_over()
        assert cluster.launch(NODES, steps=int(step) + 10).finish() == int(step)


@pytest.mark.full
@pytest.mark.parametrize("restart", [False, True], ids=["same-attempt", "restarted"])
@pytest.mark.parametrize("old_primary", ["killed", "running"])
def test_lagging_replica_is_promoted_during_training(node_zygote: Zygote, restart: bool, old_primary: str) -> None:
    with deploy(node_zygote, {"durable_every": "10 steps"}, sentinels=1, proxy=True) as (service, cluster):
        attempt = train(cluster)
        service.wait_for_replication()
        assert service.proxy is not None
        service.proxy.stalled = True
        if restart:
            attempt.kill()
            attempt = train(cluster)
        attempt.wait_committed(attempt.committed + 30)
        assert committed_on(service.servers[1]) < committed_on(service.servers[0])
        if old_primary == "killed":
            service.servers[0].kill()
        wait_for_commits(attempt, service.fail_over())
        durable = attempt.committed
        wait_until(lambda: cluster.committed("node-b", tier="durable") > durable, "a new durable checkpoint")
        kill_and_finish(cluster, attempt)


@pytest.mark.full
def test_frozen_primary_returns(node_zygote: Zygote) -> None:
    with deploy(node_zygote, {}, down_after=2.0) as (service, cluster):
        attempt = train(cluster)
        old = service.primary()
        old.freeze()
        new = service.wait_for_failover(old)
        wait_for_commits(attempt, new)
        old.thaw()
        cluster["node-b"].daemon.restart()  # while the old primary still accepts writes
        wait_for_commits(attempt, new)
        kill_and_finish(cluster, attempt)


@pytest.mark.full
def test_manual_failover_and_back(node_zygote: Zygote) -> None:
    with deploy(node_zygote, {}) as (service, cluster):
        attempt = train(cluster)
        for _ in range(2):
            service.wait_for_replication()
            wait_for_commits(attempt, service.fail_over())
        assert service.primary() is service.servers[0]
        kill_and_finish(cluster, attempt)


@pytest.mark.full
@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_all_sentinels_are_down(node_zygote: Zygote, fault: str) -> None:
    with deploy(node_zygote, {}) as (service, cluster):
        attempt = train(cluster)
        for sentinel in service.sentinels:
            getattr(sentinel, fault)()
        wait_until(lambda: "sentinels_unreachable" in cluster["node-a"].daemon.log, "a warning")
        wait_for_commits(attempt, service.servers[0])
        kill_and_finish(cluster, attempt)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(6))
def test_failover_while_a_job_starts(node_zygote: Zygote, seed: int) -> None:
    """The replica lacks the previous attempt too. The failover comes after a random number of server commands."""
    with deploy(node_zygote, {"node_lease": "3 s"}, sentinels=1, proxy=True) as (service, cluster):
        train(cluster).kill()
        service.wait_for_replication()
        assert service.proxy is not None
        service.proxy.stalled = True
        second = train(cluster)
        second.kill()
        with service.servers[0].client() as client, client.monitor() as monitor:
            third = cluster.launch(NODES, steps=second.committed + 50)
            while b"lease" not in monitor.connection.read_response():
                pass
            for _ in range(random.Random(seed).randrange(200)):
                monitor.connection.read_response()
        if seed % 2:
            service.servers[0].kill()
        service.fail_over()
        assert third.finish() >= second.committed


@pytest.mark.full
def test_plan_is_discarded_if_the_coordinator_loses_its_history(
    run_dirs: RunDirs, node_zygote: Zygote, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Emptying the server stands for a failover between the survey and the plan."""

    def run_job(steps: int) -> dict[str, Any]:
        with contextlib.closing(TrainerProcess(run_dirs, steps=steps, zygote=node_zygote)) as trainer:
            assert trainer.wait(TIMEOUT) == 0, trainer.events
            return trainer.last("resumed") or {}

    plan = Restorer.plan

    async def lose_history_once(*arguments: Any, **options: Any) -> Any:
        monkeypatch.setattr(Restorer, "plan", plan)
        server.empty()
        return await plan(*arguments, **options)

    with RedisServer() as server:
        settings = run_dirs.settings(redis=server.url, durable_dir=str(run_dirs.durable), node_lease="2 s")
        with own_daemon(settings, ServiceHooks()):
            run_job(5)
            monkeypatch.setattr(Restorer, "plan", lose_history_once)
            resumed = run_job(8)
    assert (resumed["step"], resumed["digest"]) == (5, state_digest(5, 0))
