"""Test staging, withdrawing and promoting standby snapshots, and the requests that use them."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np
import pytest

from baft_client.arrays import attach_arrays
from baft_client.restore.shard_reader import ShardReader
from baft_client.snapshot import standby_budget
from baft_client.snapshot.standby_budget import StandbyBudget
from baft_client.source import OutcomeKind
from baftd.daemon.slots.partial import read_partial
from baftd.errors import VerificationFailed
from baftd.wire.messages import (
    Begin,
    Committed,
    Leave,
    Message,
    RankLost,
    ResumePlan,
    Seal,
    Skip,
    SnapshotRequest,
    WireToken,
)
from scripts.harness.daemon import Daemon, RunDirs
from tests.support.engines import soon
from tests.support.fakes.scripted_daemon import ScriptedDaemon
from tests.support.trainer import INCARNATION, Places, Trainer

TOKEN = WireToken(1, INCARNATION)
Start = Callable[..., Trainer]


@pytest.fixture
def daemon(where: Places) -> Iterator[ScriptedDaemon]:
    with where.daemon(every=50) as running:
        yield running


@pytest.fixture
def start(where: Places, daemon: ScriptedDaemon, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Yield a function that trains three unscheduled steps, which are staged however short they are."""
    monkeypatch.setattr(standby_budget, "BUDGET_SHARE", 1e9)
    with ExitStack() as stack:

        def run(steps: int = 3, **options: Any) -> Trainer:
            trainer = stack.enter_context(Trainer(where, **options)).join()
            trainer.session._snapshots.registrar.register_early(
                0, trainer.sources, trainer.small
            )  # fetches the schedule
            for _ in range(steps):
                step(trainer)
            return trainer

        yield run


def step(trainer: Trainer) -> OutcomeKind:
    trainer.fence()
    trainer.update()
    trainer.small = {"seed": trainer.step + 1}
    return trainer.boundary().kind


def forward(trainer: Trainer) -> dict[str, bytes]:
    """Change what a forward pass changes, and return the state at the step boundary."""
    before = trainer.bytes()
    trainer.arrays["buffer"] += 1000
    trainer.small["seed"] = -1
    return before


def sent(daemon: ScriptedDaemon, kind: type[Message]) -> list[int]:
    return [message.step for message in daemon.received if isinstance(message, kind)]  # type: ignore[attr-defined]


def leave(trainer: Trainer, daemon: ScriptedDaemon) -> list[int]:
    """End the session and return the steps that it sealed."""
    trainer.close()
    daemon.wait_for(Leave)
    return sent(daemon, Seal)


def assert_saved(where: Places, daemon: ScriptedDaemon, number: int, expected: dict[str, bytes]) -> None:
    image = daemon.image()
    daemon.plan = lambda _: ResumePlan(token=WireToken(2, INCARNATION), step=number, epoch=1, source=image)
    with Trainer(where) as restarted:
        reader = restarted.session.resume().image
        assert isinstance(reader, ShardReader)
        for source in restarted.sources:
            reader.copy_into(source.entry.name, source.address, source.entry.nbytes)
        assert (reader.small, restarted.bytes()) == ({"seed": number}, expected)


def staged_step(daemon: ScriptedDaemon) -> int | None:
    """Return the step that the daemon could salvage from the granted slot."""
    shard = daemon.ranks[0]
    try:
        return read_partial(shard.files[next(iter(shard.granted))]).header.step
    except VerificationFailed:
        return None


def test_staging_is_silent(start: Start, daemon: ScriptedDaemon, caplog: pytest.LogCaptureFixture) -> None:
    trainer = start(20, strict=True)
    counters = trainer.session.counters
    assert (counters.began, counters.sealed, counters.audits, counters.skipped) == (0, 0, 0, {})
    assert staged_step(daemon) == 20
    trainer.fence()
    assert leave(trainer, daemon) == sent(daemon, Begin) == sent(daemon, Skip) == []
    assert not [r for r in caplog.records if r.levelno >= logging.WARNING]


@pytest.mark.parametrize("engine", ["native", "python"])
@pytest.mark.parametrize("trigger", [None, RankLost(token=TOKEN, rank=1), SnapshotRequest(token=TOKEN, step=1)])
def test_promotion_saves_the_state_of_the_boundary(
    start: Start, where: Places, daemon: ScriptedDaemon, trigger: Message | None, engine: str
) -> None:
    trainer = start(engine=engine)
    expected = forward(trainer)
    if trigger is not None:
        daemon.push(trigger)
        daemon.wait_for(Seal)  # without any call from the training thread
    assert leave(trainer, daemon) == sent(daemon, Begin) == [3]
    assert_saved(where, daemon, 3, expected)


@pytest.mark.parametrize("every", [1, 50])
@pytest.mark.parametrize("mutate", [False, True])
def test_a_step_without_a_slot_is_saved_once_one_is_granted(
    start: Start, where: Places, daemon: ScriptedDaemon, every: int, mutate: bool
) -> None:
    daemon.grant, daemon.every = False, every
    trainer = start()
    expected = forward(trainer)
    trainer.arrays["w1"] += mutate
    daemon.grant = True
    daemon.push(*daemon._grants(0))  # type: ignore[arg-type]
    assert leave(trainer, daemon) == ([] if mutate else [3])
    if not mutate:
        assert 3 not in sent(daemon, Skip)
        assert_saved(where, daemon, 3, expected)


@pytest.mark.parametrize("change", ["update", "version", "values", "paused", "cancelled", "blocking", "off"])
def test_a_changed_state_is_never_promoted(start: Start, daemon: ScriptedDaemon, change: str) -> None:
    trainer = start(options={"on_demand": str(change != "off")})
    session = trainer.session
    if change == "update":
        trainer.fence()
    elif change == "version":
        trainer.versions["w0"] += 1
    elif change == "values":
        trainer.arrays["w2"] += 1
    elif change == "cancelled":
        session.cancel("the counter cannot be read")
    elif change == "blocking":
        session._snapshots._audit.blocking = True
        step(trainer)
    elif change == "paused":
        with session.paused():
            session.hurry()
            step(trainer)
    assert leave(trainer, daemon) == sent(daemon, Skip) == []
    assert (session.counters.torn, session.counters.skipped) == (0, {})


@pytest.mark.parametrize("steps", [1, 4])
def test_the_audit_finds_a_script_that_writes_after_every_step(
    start: Start, daemon: ScriptedDaemon, steps: int
) -> None:
    trainer = start(0, size=1 << 16)
    for _ in range(steps):
        step(trainer)
        trainer.arrays["w0"][12345] += 1  # between the sampled elements
    assert leave(trainer, daemon) == []


@pytest.mark.parametrize("gate", ["untrusted", "unaudited", "missed", "no update"])
def test_a_launch_keeps_the_standby_snapshot_only_behind_a_gate(
    start: Start, daemon: ScriptedDaemon, gate: str
) -> None:
    trainer = start(2)
    clock = trainer.session.clock_windows
    clock.believed = gate in ("missed", "no update")
    step(trainer)
    clock.believed, clock.update_skipped = gate != "untrusted", lambda: gate != "missed"
    clock.step_begin()
    assert leave(trainer, daemon) == ([3] if gate == "no update" else [])


@pytest.mark.parametrize("writes", [False, True])
def test_a_standby_snapshot_is_audited_during_a_new_graph(start: Start, daemon: ScriptedDaemon, writes: bool) -> None:
    trainer = start(2)
    clock = trainer.session.clock_windows
    clock.believed, clock.update_skipped = True, lambda: True
    step(trainer)
    clock.step_begin()
    clock.gate_fired()
    step(trainer)
    assert trainer.session._snapshots.steps.standby.reference is None
    clock.step_begin()
    clock.before_graph("evaluation")
    trainer.arrays["w1"][777] += writes
    assert leave(trainer, daemon) == ([] if writes else [4])


def test_the_salvage_mark_outlives_the_barrier_but_not_the_step(start: Start, daemon: ScriptedDaemon) -> None:
    trainer = start()
    trainer.fence()
    trainer.update()
    assert staged_step(daemon) == 3
    trainer.session.pass_by(4)
    assert staged_step(daemon) is None


def test_the_barrier_waits_for_a_promotion(
    start: Start, where: Places, daemon: ScriptedDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = start()
    expected, writer, promoting = forward(trainer), trainer.session._layout.writer, threading.Event()
    assert writer is not None
    start_copy, updated = writer.start_copy, threading.Event()

    def slowly(*args: Any, **options: Any) -> None:
        promoting.set()
        updated.wait(0.2)
        start_copy(*args, **options)

    monkeypatch.setattr(writer, "start_copy", slowly)
    daemon.push(SnapshotRequest(token=TOKEN, step=3))
    assert promoting.wait(10)
    trainer.fence()
    trainer.update()
    updated.set()
    assert leave(trainer, daemon) == [3]
    assert_saved(where, daemon, 3, expected)


def test_a_promoted_step_is_not_forced_again(start: Start, daemon: ScriptedDaemon) -> None:
    trainer = start()
    trainer.session.hurry()
    assert trainer.session.boundary(3, 3, trainer.sources, trainer.small, force=True)
    assert leave(trainer, daemon) == [3]


def test_a_staged_grant_survives_a_reconnect(start: Start, daemon: ScriptedDaemon) -> None:
    trainer = start()
    state = trainer.session._state
    daemon.stop()
    soon(lambda: state.outages == 1, "the daemon is away")
    assert state.granted == 1
    daemon.start()
    assert trainer.session._link.wait_connected(10)
    assert leave(trainer, daemon) == [3]


def request(trainer: Trainer, daemon: ScriptedDaemon, number: int, *, active: bool = True) -> None:
    daemon.push(SnapshotRequest(token=TOKEN, step=number, active=active))
    soon(lambda: (trainer.session._on_demand._daemon_request is not None) == active, "the request has arrived")


@pytest.mark.parametrize("on_demand", ["true", "false"])
def test_a_request_lasts_until_its_step_is_committed(start: Start, daemon: ScriptedDaemon, on_demand: str) -> None:
    trainer = start(options={"on_demand": on_demand})
    trainer.fence()
    request(trainer, daemon, 5)
    kinds = [step(trainer) for _ in range(4)]
    assert kinds == [OutcomeKind.BEGAN] * 2 + [OutcomeKind.NOT_DUE] * 2
    trainer.fence()
    assert leave(trainer, daemon) == [4, 5]


@pytest.mark.parametrize("end", ["withdrawn", "expired", "committed"])
def test_a_request_ends(start: Start, daemon: ScriptedDaemon, end: str) -> None:
    trainer = start(options={"exit_wait": "1 ms" if end == "expired" else "20 s"})
    trainer.fence()
    request(trainer, daemon, 1000)
    if end == "withdrawn":
        request(trainer, daemon, 1000, active=False)
    elif end == "committed":
        daemon.push(Committed(token=TOKEN, step=1000, tier="memory"))
        soon(lambda: trainer.session.counters.committed_memory == 1000, "the commit has arrived")
    else:
        threading.Event().wait(0.002)
    assert [step(trainer) for _ in range(6)].count(OutcomeKind.BEGAN) == (3 if end == "expired" else 0)


def test_a_rank_that_is_behind_a_dead_one_saves_its_next_step(start: Start, daemon: ScriptedDaemon) -> None:
    trainer = start()
    trainer.fence()
    daemon.push(RankLost(token=TOKEN, rank=1))
    soon(lambda: trainer.session._on_demand.lost_at == 3, "the notice has arrived")
    step(trainer)
    assert [seal.step for seal in daemon.wait_for(Seal)] == [4]


@pytest.mark.parametrize(("step_seconds", "expected"), [(0.1, 0.7), (1.0, 2.5), (60.0, 3.0)])
def test_a_rank_that_a_dead_one_blocks_waits_for_about_two_steps(start, daemon, monkeypatch, step_seconds, expected):
    trainer, now = start(), [0.0]
    saver = trainer.session._on_demand
    monkeypatch.setattr(saver, "_clock", lambda: now[0])
    for _ in range(2):
        now[0] += step_seconds
        step(trainer)
    trainer.fence()
    daemon.push(RankLost(token=TOKEN, rank=1))
    soon(lambda: saver.lost_at == 5, "the notice has arrived")
    monkeypatch.setattr(saver._state, "wait_for_change", lambda seconds: now.__setitem__(0, now[0] + seconds))
    monkeypatch.setattr(saver, "_secure", lambda timeout: None)
    signaled_at = now[0]
    trainer.session.tell()
    trainer.session.wait_safe(30.0)
    assert now[0] - signaled_at == pytest.approx(expected, abs=0.06)


def run(budget: StandbyBudget, steps: int, step_time: float, cost: float, *, fixed_interval: bool = False) -> int:
    """Return how many of the steps are staged."""
    staged = 0
    for _ in range(steps):
        budget.record_step(step_time, fixed_interval=fixed_interval)
        if not budget.exceeded:
            budget.record_staging(cost)
            staged += 1
    return staged


def test_the_budget_ignores_one_time_costs() -> None:
    budget = StandbyBudget(0.01)
    assert run(budget, 1, 1.0, 5.0) + run(budget, 99, 1.0, 0.001) == 100


@pytest.mark.parametrize(("step_time", "cost"), [(0.01, 0.001), (1.0, 0.5)])
def test_expensive_staging_stays_within_the_budget_and_recovers(step_time: float, cost: float) -> None:
    budget, steps = StandbyBudget(0.01), 20000
    assert run(budget, steps, step_time, cost) * cost < 0.001 * steps * step_time
    run(budget, steps, step_time, step_time / 1000)
    assert not budget.exceeded


@pytest.mark.parametrize(
    ("step_time", "cost", "staged"), [(0.001, 0.004, 100), (10.0, 0.04, 100), (0.1, 0.006, standby_budget.SAMPLES)]
)
def test_a_fixed_interval_stops_only_expensive_staging(step_time: float, cost: float, staged: int) -> None:
    assert run(StandbyBudget(0.01), 100, step_time, cost, fixed_interval=True) == staged


def test_the_stopwatch_counts_a_blocked_thread() -> None:
    stopwatch = standby_budget.Stopwatch()
    threading.Event().wait(0.02)
    assert stopwatch.elapsed() >= 0.01


def test_the_daemon_sets_the_budget(run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, interval="50 steps", overhead_budget="20 %"):
        settings = run_dirs.settings(overhead_budget="1 %")
        with attach_arrays("job", {"weights": np.zeros(8)}, rank=0, world=1, settings=settings) as ckpt:
            ckpt.resume()
            ckpt.step()
            ckpt.step()
            assert ckpt.session._state.fixed_interval
            assert ckpt.session._snapshots.standby.budget.overhead_budget == 0.2


def test_staging_over_the_budget_is_reported_once(
    start: Start, daemon: ScriptedDaemon, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(standby_budget, "BUDGET_SHARE", 1e-9)
    with caplog.at_level(logging.DEBUG, "baftd"):
        trainer = start(10)
    assert not trainer.session.needs_state(11)
    assert sum("standby_off" in record.getMessage() for record in caplog.records) == 1
    assert leave(trainer, daemon) == []
