"""`baftd save` and snapshot requests, against a real daemon and ranks that the test controls message by message."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest

from baftd.memory.control import ControlPage
from baftd.wire.messages import (
    Ack,
    Message,
    RankLost,
    Save,
    Saved,
    SaveReply,
    SaveRequest,
    SnapshotRequest,
    TerminationNotice,
    TerminationRequest,
)
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.redis_server import RedisServer
from scripts.harness.zygote import Zygote
from tests.support.cli import Cli
from tests.support.fakes.wire_rank import JOB, T, WireRank, together, train


class Rank(WireRank):
    """A rank that records snapshot requests."""

    def __init__(self, dirs: RunDirs, rank: int) -> None:
        super().__init__(dirs, rank, 2, "ab" * 16)
        self.received: list[Message] = []

    def _next(self, deadline: float, what: str) -> Message:
        self.received.append(super()._next(deadline, what))
        return self.received[-1]

    def wait_for(self, kind: type[T]) -> T:
        """Return the oldest message of this type that was not returned yet."""
        deadline = time.monotonic() + 20
        while (found := next((one for one in self.received if isinstance(one, kind)), None)) is None:
            self._next(deadline, f"no {kind.__name__}")
        self.received.remove(found)
        return found

    def finish_step(self, step: int) -> None:
        """Pass a step boundary without a snapshot."""
        assert self.declared is not None
        assert self.token is not None
        with ControlPage.open(self.declared.control_path) as page:
            page.set("step", step)
            page.set("epoch", self.token.epoch)


@contextmanager
def training(dirs: RunDirs, zygote: Zygote, *, durable: bool = True) -> Iterator[list[Rank]]:
    """Start a daemon and two ranks with two slots each, which have committed step 50 and finished step 57."""
    settings = {"durable_dir": str(dirs.durable), "durable_every": "1000000 steps"} if durable else {}
    with ExitStack() as stack:
        stack.enter_context(Daemon(dirs, zygote=zygote, interval="50 steps", slots="2", **settings))
        ranks = [stack.enter_context(closing(Rank(dirs, rank))) for rank in range(2)]
        for rank in ranks:
            rank.hello()
        together(ranks, lambda rank: rank.resume())
        train(ranks, 50, 50)
        for rank in ranks:
            rank.finish_step(57)
        yield ranks


def meet_a_step_apart(behind: Rank, ahead: Rank) -> None:
    """Seal step 57 on one rank only. Step 58 needs that slot back before the other rank seals anything."""
    assert [rank.wait_for(SnapshotRequest).step for rank in (behind, ahead)] == [57, 57]
    behind.snapshot(57)
    begun = ahead.begin(58)
    behind.snapshot(58)
    ahead.seal(begun)


@pytest.mark.parametrize("coordinator", ["local", "redis"])
def test_ranks_a_step_apart_meet(
    run_dirs: RunDirs, node_zygote: Zygote, coordinator: str, redis_server: RedisServer
) -> None:
    if coordinator == "redis":
        run_dirs.more["redis"] = redis_server.url
    with training(run_dirs, node_zygote) as ranks, ThreadPoolExecutor(1) as pool:
        saving = pool.submit(run_dirs.daemons[0].request, SaveRequest(JOB, timeout=20))
        meet_a_step_apart(*ranks)
        reply = saving.result()
    assert isinstance(reply, SaveReply)
    assert (reply.step, reply.tier, reply.running) == (58, "durable", True)
    assert Path(reply.path, "MANIFEST").exists()


@pytest.mark.sample(1)
@pytest.mark.parametrize("durable", [True, False])
def test_termination_waits_for_a_common_step(run_dirs: RunDirs, node_zygote: Zygote, durable: bool) -> None:
    with training(run_dirs, node_zygote, durable=durable) as (signaled, other):
        assert signaled.token is not None
        signaled.say(TerminationNotice(token=signaled.token, rank=0))
        signaled.say(TerminationRequest(id=1000, token=signaled.token, rank=0, step=50))
        meet_a_step_apart(signaled, other)
        if durable:
            assert signaled.wait_for(Saved).step == 58
        else:
            signaled.expect(Ack, 1000)
            assert signaled.committed[-1] == 58


@pytest.mark.full
def test_a_save_outlasts_the_loss_of_the_coordinators_state(
    run_dirs: RunDirs, node_zygote: Zygote, redis_server: RedisServer
) -> None:
    run_dirs.more["redis"] = redis_server.url
    with training(run_dirs, node_zygote) as (saving, other), redis_server.client() as client:
        assert saving.token is not None
        saving.snapshot(57)
        with client.monitor() as monitor:
            saving.say(Save(id=1000, token=saving.token, rank=0, step=57))
            deadline = time.monotonic() + 20
            while b"want_durable" not in monitor.connection.read_response():
                if time.monotonic() > deadline:
                    pytest.fail("the request did not reach Redis")
        redis_server.empty()
        other.snapshot(57)
        assert saving.wait_for(Saved).step == 57


@pytest.mark.full
def test_timeout_names_the_missing_ranks(run_dirs: RunDirs, node_zygote: Zygote, cli: Cli) -> None:
    with training(run_dirs, node_zygote) as ranks:
        ranks[1].finish_step(56)
        code, _, error = cli("save", "--job", JOB, "--timeout", "0.2 s")
        while ranks[0].wait_for(SnapshotRequest).active:
            pass
    assert code == 75
    for text in ("step 57 or later", "rank 1: step not finished", "rank 0: no snapshot", "step 50, is durable"):
        assert text in error


def test_stopped_job(run_dirs: RunDirs, node_zygote: Zygote, cli: Cli) -> None:
    with training(run_dirs, node_zygote) as ranks:
        ranks[0].leave()
        assert ranks[1].wait_for(RankLost).rank == 0
        ranks[1].leave()
        assert "Step 50 (fencing epoch 1) of job gpt is in memory." in cli("save", "--job", JOB, "--memory")[1]
        code, reply = cli.json("save", "--job", JOB, "--pin", "last")
        assert (code, reply["step"], reply["tier"], reply["running"], reply["note"]) == (0, 50, "durable", False, "")
        assert "last" in cli("list", "--job", JOB)[1]
        assert "already durable" in cli("save", "--job", JOB)[1]


@pytest.mark.full
def test_without_a_durable_tier(run_dirs: RunDirs, node_zygote: Zygote, cli: Cli) -> None:
    with training(run_dirs, node_zygote, durable=False) as ranks:
        train(ranks, 57, 57)
        code, out, _ = cli("save", "--job", JOB)
        assert code == 0
        assert "Step 57 (fencing epoch 1) of job gpt is in memory.\nNote: no durable tier" in out
        assert cli("save", "--job", JOB, "--pin", "last")[0] == 2
        assert cli("save", "--job", "other")[::2] == (
            2,
            "baftd: there is no job named other. `baftd list` shows all jobs.\n",
        )


@pytest.mark.parametrize("arguments", [["--timeout", "0"], ["--memory", "--pin", "a"], ["--pin", "a/b"]], ids=" ".join)
def test_invalid_arguments(cli: Cli, arguments: list[str]) -> None:
    assert cli("save", "--job", JOB, *arguments)[0] == 2


def test_no_daemon(cli: Cli) -> None:
    assert cli("save", "--job", JOB)[0] == 6
