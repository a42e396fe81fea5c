"""Test the coordinator against real Sentinels, including failovers that lose acknowledged writes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from baftd.checkpoint.commit.events import PublishView
from baftd.checkpoint.model.history import BadSource, EpochConflict, History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.reports import Verdict
from baftd.checkpoint.model.view import JobView
from baftd.coordination.calls import Finish
from baftd.coordination.redis_link import Address
from baftd.errors import Fenced, Unreachable
from scripts.harness.redis_sentinel import SERVICE, SentinelService
from scripts.harness.redis_server import RedisServer
from tests.coordination.test_redis_faults import Node, node, retry, run, start_job, until

pytestmark = pytest.mark.slow


@pytest.fixture
def service() -> Iterator[SentinelService]:
    with SentinelService(sentinels=1, proxy=True) as running:
        yield running


def stall(service: SentinelService) -> None:
    assert service.proxy is not None
    service.wait_for_replication()
    service.proxy.stalled = True


async def open_epoch(member: Node, attempt: str) -> JobView:
    coordinator = member.coordinator
    expected = (await coordinator.history("gpt")).epoch
    plan = await coordinator.plan("gpt", [], world=2, fresh=True)
    return await coordinator.open_epoch("gpt", attempt * 32, plan, world=2, expected=expected)


def test_lost_epoch_is_retryable_and_is_restored(service: SentinelService) -> None:
    """The old primary stays up and accepts writes throughout."""

    async def scenario() -> None:
        async with node("n0", service.url, lease=1.5) as a, node("n1", service.url, lease=1.5) as b:
            old_token = await start_job(a, b)
            stall(service)
            lost = await open_epoch(a, "b")
            token = lost.token
            assert token is not None
            await until(
                lambda: any(event.view.token == token for event in b.events_of(PublishView)), "n1 sees the epoch"
            )
            await asyncio.to_thread(service.fail_over)
            await until(
                lambda: all(member.events_of(PublishView)[-1].view.store > lost.store for member in (a, b)),
                "idle nodes see the new store",
            )
            assert (await a.coordinator.view("gpt")).token == old_token, "the failover lost nothing"
            with pytest.raises(Unreachable, match="lost fencing epoch 2"):
                await b.coordinator.submit("gpt", Finish(token, 1, 5))
            with pytest.raises(Unreachable, match="lost fencing epoch 2"):
                await b.coordinator.source_failed("gpt", token, BadSource(CheckpointId(1, 1), 0, "memory", "n0", "bad"))
            for member in (a, b):
                await member.coordinator.join("gpt", member.inventory(lost))
            assert await a.send_report(old_token, 0, 8) is Verdict.FENCED
            with pytest.raises(Fenced):
                await a.coordinator.submit("gpt", Finish(old_token, 0, 8))
            assert [await a.send_report(token, 0, 8), await b.send_report(token, 1, 8)] == [
                Verdict.PENDING,
                Verdict.COMMITTED,
            ]

    run(scenario)


@pytest.mark.sample(1)
@pytest.mark.parametrize("reconnects_first", [False, True])
def test_epoch_on_a_former_primary_is_not_acknowledged(service: SentinelService, reconnects_first: bool) -> None:
    async def scenario() -> None:
        async with node("n0", service.url) as a:
            await start_job(a)
            stall(service)
            execute = a.coordinator._jobs.execute

            async def fail_over_before_write(job: str, command: str, arguments: Any) -> Any:
                if command == "write":
                    service.fail_over()  # blocks the event loop, so that the coordinator cannot notice it first
                server = a.coordinator._link.server
                reply = await execute(job, command, arguments)
                if command == "write" and reconnects_first:
                    await until(lambda: a.coordinator._link.server != server, "a heartbeat reaches the new primary")
                return reply

            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(a.coordinator._jobs, "execute", fail_over_before_write)
                with pytest.raises(Unreachable, match="failed over"):
                    await open_epoch(a, "b")
            assert (await open_epoch(a, "b")).token == FencingToken(2, "b" * 32)

    run(scenario)


@pytest.mark.full
def test_survey_waits_for_a_node_that_the_replica_does_not_know(service: SentinelService) -> None:
    async def scenario() -> None:
        async with node("n0", service.url) as a:
            stall(service)
            async with node("n1", service.url):
                old = service.primary()
                old.kill()
                service.fail_over()
                leases = await retry(lambda: a.coordinator.nodes(sure=True))
                assert [lease.info.name for lease in leases if lease.alive] == ["n0", "n1"]

    run(scenario)


@pytest.mark.full
def test_without_sentinels_only_a_replicated_primary_opens_epochs(service: SentinelService) -> None:
    async def scenario() -> None:
        async with node("n0", service.url) as a:
            await start_job(a)
            service.sentinels[0].kill()
            with service.servers[0].client() as client:
                client.client_kill_filter(_type="normal")
            token = (await retry(lambda: open_epoch(a, "b"))).token
            assert token is not None
            service.servers[1].kill()
            with pytest.raises(Unreachable, match="cut off"):
                await open_epoch(a, "c")
            assert [await a.send_report(token, rank, 1) for rank in (0, 1)] == [Verdict.PENDING, Verdict.COMMITTED]
            service.servers[0].restart()
            with pytest.raises(Unreachable, match="no Sentinel"):
                await a.coordinator.view("gpt")

    run(scenario)


@pytest.mark.full
def test_sentinel_that_missed_a_failover_is_outvoted(service: SentinelService) -> None:
    async def scenario() -> None:
        old, new = service.primary(), service.fail_over()
        old.kill()  # Sentinels learn of failovers through the servers.
        options = {"sentinel monitor": f"{SERVICE} 127.0.0.1 {old.port} 9"}
        with RedisServer(tcp=True, sentinel=True, options=options) as stale:
            client = Address(service.url.replace("//", f"//127.0.0.1:{stale.port},")).sentinel_client()
            assert client is not None
            try:
                assert await client.refresh() == ("127.0.0.1", new.port)
                service.sentinels[0].kill()
                assert await client.refresh() == ("127.0.0.1", new.port)
            finally:
                await client.close()

    run(scenario)


def test_history_write_detects_another_history_with_the_same_version(redis_server: RedisServer) -> None:
    redis_server.empty()

    async def scenario() -> None:
        async with node("n0", redis_server.url) as a, node("n1", redis_server.url) as b:
            await start_job(a, b)
            execute, replaced = a.coordinator._jobs.execute, False

            async def replace_history_before_write(job: str, command: str, arguments: Any) -> Any:
                nonlocal replaced
                if command == "write" and not replaced:
                    replaced = True
                    redis_server.empty()
                    other = History()
                    for epoch, attempt in enumerate("ef"):
                        other.open_epoch(FencingToken(epoch + 1, attempt * 32), world=2, parent=None, expected=epoch)
                    await b.coordinator.adopt("gpt", other.to_records())
                return await execute(job, command, arguments)

            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(a.coordinator._jobs, "execute", replace_history_before_write)
                with pytest.raises(EpochConflict):
                    await open_epoch(a, "b")
            assert (await b.coordinator.view("gpt")).token == FencingToken(2, "f" * 32)

    run(scenario)


@pytest.mark.full
def test_node_keeps_a_revision_that_the_coordinator_lost() -> None:
    history = History()
    history.open_epoch(FencingToken(1, "a" * 32), world=1, parent=None, expected=0)
    token = FencingToken(2, "b" * 32)
    history.open_epoch(token, world=1, parent=CheckpointId(1, 9), expected=1)
    stale = history.lineage
    history.reparent(token, CheckpointId(1, 4))
    assert history.overwrite(stale) == ()
    assert history.is_abandoned(CheckpointId(1, 9))
