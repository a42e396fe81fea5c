"""What a daemon asks others when its training processes are told to end."""

from __future__ import annotations

import asyncio
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, MagicMock

import pytest

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.checkpoint.model.node_view import NodeView
from baftd.daemon.handlers import termination
from baftd.daemon.handlers.snapshot import SnapshotHandler
from baftd.daemon.handlers.termination import TerminationHandler
from baftd.daemon.job.attempt_end import AttemptEnd
from baftd.daemon.job.recorder import TERMINATION_TIMEOUT, ActivityRecorder
from baftd.daemon.job.snapshot_requests import SnapshotRequester
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.runtime.clients import Client, ClientState
from baftd.wire.messages import TerminationRequest, WireToken
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.durable import WritesExpedited
from tests.support.bulk_nodes import two_nodes
from tests.support.images import make_slot


def test_all_ranks_of_a_node_have_the_others_asked_once(shm_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A preempted job ends on all nodes at once. Each node sends one request to the delegate for all of its ranks."""
    asked: list[str] = []

    async def ask(node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        asked.append(node)
        await asyncio.sleep(0)
        return WritesExpedited(has_lost_trainer=node == "node-7")

    async def nodes(**_: object) -> NodeView:
        names = sorted(["node-a", *(f"node-{number}" for number in range(1, 512))])
        return NodeView([NodeLease(NodeInfo(name, "0" * 32), True, 0.0) for name in names])

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path)) as (a, _, links):
            monkeypatch.setattr(links, "request", ask)
            monkeypatch.setattr(type(a.context.coordinator), "is_multi_node", True)
            monkeypatch.setattr(a.context.coordinator, "nodes", nodes)
            a.context.leaders[a.job.name] = "node-7"
            endings = TerminationHandler(
                a.context,
                cast("SnapshotHandler", None),
                RankFailureNotifier(a.context),
                SnapshotRequester(a.context, {}),
            )
            ranks = [cast("Client", SimpleNamespace(attempt_id="ab" * 16, token=None)) for _ in range(8)]
            assert await asyncio.gather(*(endings._has_dead_rank(a.job, rank) for rank in ranks)) == [True] * 8
            assert asked == ["node-7"]
            assert await endings._has_dead_rank(a.job, ranks[0])
            assert asked == ["node-7"] * 2  # what was true then may have changed

    asyncio.run(body())


TOKEN = WireToken(1, "ab" * 16)


def signaled_trainer(monkeypatch: pytest.MonkeyPatch) -> tuple[TerminationHandler, Any, Client]:
    """Return a daemon with an `exit_wait` of 20 s, and a job and trainer whose step 5 is never committed."""
    monkeypatch.setattr(termination, "POLL_INTERVAL", 0)
    monkeypatch.setattr(termination, "finished_step", lambda job, client: 5)
    token = FencingToken(TOKEN.epoch, TOKEN.incarnation)
    context = MagicMock(tier=None, clock=lambda: 0, coordinator=AsyncMock(is_multi_node=False))
    context.settings.exit_wait = 20
    job = MagicMock(context=context, token=token, view=None, closed=False, flush=AsyncMock(), wait_until=AsyncMock())
    job.end = job.end_of.return_value = AttemptEnd()
    job.machine.last_view.committed = CheckpointId(1, 4)
    job.recorder = ActivityRecorder(context, job.machine, job.clients, job.files)
    client = Client("job", token.incarnation, 0, 2, 1, 1, MagicMock(), token=token, process=MagicMock())
    client.state = ClientState.TRAINING
    return TerminationHandler(context, MagicMock(authorize=lambda *_: token), MagicMock(), MagicMock()), job, client


@pytest.mark.parametrize("seconds", [120, 10], ids=["longer", "shorter"])
def test_the_trainer_sets_the_deadline(monkeypatch: pytest.MonkeyPatch, seconds: int) -> None:
    handler, job, client = signaled_trainer(monkeypatch)
    client.exit_wait = seconds
    job.progress.interval_seconds.return_value = 0
    job.context.clock = lambda: sum(call.args[1] for call in job.wait_until.call_args_list)
    asyncio.run(handler.on_ending(job, client, TerminationRequest(TOKEN, 0, 5)))
    assert job.context.clock() == seconds / 2  # the wait for a common step
    job.context.clock = count(seconds + TERMINATION_TIMEOUT).__next__
    assert [job.recorder.was_terminated(client, rank_lost=True) for _ in range(2)] == [True, False]


@pytest.mark.parametrize("seconds", [120, 0])
def test_a_signaled_daemon_stays_for_as_long_as_its_trainer_waits(
    monkeypatch: pytest.MonkeyPatch, seconds: int
) -> None:
    handler, job, client = signaled_trainer(monkeypatch)
    client.exit_wait = seconds
    handler.on_notice(client)
    job.context.clock = count().__next__
    asyncio.run(handler.wait_for_trainers(cast("Any", [client])))
    assert job.context.clock() == seconds + termination.NOTICE_GRACE + 1
