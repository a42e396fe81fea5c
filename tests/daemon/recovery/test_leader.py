"""Starts whose restore does not go smoothly."""

from __future__ import annotations

import asyncio
import gc
from contextlib import suppress
from typing import Any, Literal

import msgpack
import pytest

from baftd.checkpoint.model.metadata import ShardInventory
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.recovery.leader import LONG_POLL_TIMEOUT
from baftd.daemon.recovery.restore import Restore
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.daemon.service import Service
from baftd.errors import TryAgain, Unreachable
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.rendezvous import RankPresence, RendezvousRequest
from baftd.wire.messages.nodes.restore import LoadShardsRequest
from baftd.wire.records import plan_record
from scripts.harness.daemon import RunDirs, look_for, wait_until
from tests.support.fakes.wire_rank import WireRank, start_of, train


@pytest.mark.parametrize("method", ["history", "plan", "open_epoch"])
def test_a_coordinator_that_is_away_for_a_moment_fails_no_start(run_dirs: RunDirs, method: str) -> None:
    asked = []

    async def start() -> None:
        service = Service(run_dirs.settings())
        serving = asyncio.ensure_future(service.serve())
        rank = WireRank(run_dirs, 0, 1, "1" * 32)
        try:
            await asyncio.to_thread(rank.hello)
            coordinator = service.context.coordinator
            real = getattr(coordinator, method)

            async def away_once(*arguments: Any, **named: Any) -> Any:
                asked.append(method)
                if len(asked) == 1:
                    raise Unreachable("the coordinator does not answer: the test says so.")
                return await real(*arguments, **named)

            setattr(coordinator, method, away_once)
            await asyncio.to_thread(rank.resume)
        finally:
            rank.close()
            service.stop()
            await serving

    asyncio.run(start())
    assert len(asked) > 1


def test_a_start_waits_for_an_operators_restore(run_dirs: RunDirs) -> None:
    """Else one of them would plan from what the other is about to change."""

    async def start() -> None:
        service = Service(run_dirs.settings())
        serving = asyncio.ensure_future(service.serve())
        rank = WireRank(run_dirs, 0, 1, "1" * 32)
        try:
            await asyncio.to_thread(rank.hello)
            coordinator = service.context.coordinator
            await coordinator.lease(WireRank.job, "baftd restore", 60.0)
            resuming = asyncio.ensure_future(asyncio.to_thread(rank.resume))
            job = await service.job(WireRank.job)
            restoring = job.rendezvous.phase
            await asyncio.to_thread(
                wait_until, lambda: restoring("1" * 32, 0.0).text == "restoring", "all ranks are here"
            )
            done, _ = await asyncio.wait({resuming}, timeout=0.5)
            assert not done
            assert job.token is None
            await coordinator.release(WireRank.job, "baftd restore")
            await resuming
            await coordinator.lease(WireRank.job, "baftd restore", 60.0)  # nobody has it any more
        finally:
            rank.close()
            service.stop()
            await serving

    asyncio.run(asyncio.wait_for(start(), 60))


def test_a_superseded_request_may_fail(run_dirs: RunDirs) -> None:
    """A leader whose daemon is gone is no fault of this one. The question may miss that it was cancelled."""
    given_up = []

    async def start() -> None:
        service = Service(run_dirs.settings())
        serving = asyncio.ensure_future(service.serve())
        rank = WireRank(run_dirs, 0, 1, "1" * 32)
        try:
            await asyncio.to_thread(wait_until, lambda: hasattr(service, "context"), "the daemon runs")
            ask = service.context.ask

            async def gone_at_first(node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
                if isinstance(message, RendezvousRequest) and not given_up:
                    with suppress(asyncio.CancelledError):
                        await asyncio.Event().wait()
                    given_up.append(message)
                    raise Unreachable("the leader does not answer: the test says so.")
                return await ask(node, message, timeout=timeout)

            service.context.ask = gone_at_first  # type: ignore[method-assign]
            await asyncio.to_thread(rank.hello)
            await asyncio.to_thread(rank.resume)
            gc.collect()  # the loop hears of an error that nobody took when the task goes
            assert service.context.counters["internal_errors"] == 0
        finally:
            rank.close()
            service.stop()
            await serving

    asyncio.run(asyncio.wait_for(start(), 60))
    assert given_up


def test_that_all_have_come_is_told_at_once(run_dirs: RunDirs) -> None:
    """Before the restore is over: a leader after this one must know that a rank was lost, and is not late."""

    async def start() -> None:
        service = Service(run_dirs.settings())
        serving = asyncio.ensure_future(service.serve())
        try:
            rank = WireRank(run_dirs, 0, 1, "2" * 32)
            await asyncio.to_thread(rank.hello)
            rank.close()
            job, node = await service.job(WireRank.job), service.settings.node
            await service.context.coordinator.lease(job.name, "baftd restore", 60.0)

            async def say(rank: int) -> list[int]:
                here = [RankPresence(rank=rank, pid=1, state="resumes")]
                request = RendezvousRequest(
                    node=f"{node}-{rank}", job=job.name, incarnation="1" * 32, world=2, ranks=here, known="waiting",
                    complete=False,
                )  # fmt: skip
                phase = await service.leader.handle_report(request.node, request)
                assert phase.phase == "waiting"
                return phase.missing

            first = asyncio.ensure_future(say(0))
            await asyncio.sleep(0)
            assert await asyncio.wait_for(asyncio.gather(first, say(1)), LONG_POLL_TIMEOUT / 2) == [[], []]
        finally:
            service.stop()
            await serving

    asyncio.run(asyncio.wait_for(start(), 60))


@pytest.mark.parametrize("first", ["resumes", "loads"])
def test_a_new_leader_finds_less_than_the_one_before(run_dirs: RunDirs, first: Literal["resumes", "loads"]) -> None:
    """The epoch is open, and what it was to begin from is gone since. Ranks never go on from different steps."""

    def train_some() -> None:
        with start_of(run_dirs, 2, "1" * 32) as ranks:
            train(ranks, 1, 2)
            wait_until(lambda: bool(look_for(run_dirs.durable, "MANIFEST")), "a durable step")
            train(ranks, 3, 3)

    async def start() -> None:
        service = Service(run_dirs.settings(durable_dir=str(run_dirs.durable), durable_every="1 steps"))
        serving = asyncio.ensure_future(service.serve())
        try:
            await asyncio.to_thread(train_some)
            job, coordinator = await service.job(WireRank.job), service.context.coordinator
            restore = Restore(job, RestoreSpec("2" * 32, 2, dict.fromkeys((0, 1), service.settings.node)))
            token, chosen = await restore.run(), restore.plan
            assert token is not None
            assert chosen.checkpoint is not None
            known = ShardInventory("", "", (), quarantined=((chosen.checkpoint, "the test says so"),))
            await coordinator.join(job.name, known)
            members = [RankPresence(rank=0, pid=1, state=first), RankPresence(rank=1, pid=2, state="resumes")]
            node = service.settings.node
            request = RendezvousRequest(job.name, token.incarnation, world=2, ranks=members, complete=True, node=node)
            phase = await service.leader.handle_report(node, request)
            while phase.phase == "waiting":
                phase = await service.leader.handle_report(node, request)
            head = (await coordinator.history(job.name)).head
            assert head is not None
            assert head.parent is not None
            if first == "resumes":
                assert phase.phase == "ready"
                assert 0 < head.parent.step < chosen.step
                late = msgpack.packb(plan_record(chosen))  # the leader before was only frozen
                with pytest.raises(TryAgain, match="no longer leads this run's rendezvous"):
                    await service.trainers.shards.load_shards(
                        job, LoadShardsRequest(node="b", job=job.name, token=wire_token(token), plan=late)
                    )
            else:
                assert phase.error is not None
                assert "which is no longer available to the others" in phase.error.message
        finally:
            service.stop()
            await serving

    asyncio.run(start())
