"""The accounting of the goodput and recovery benchmarks, on synthetic event logs whose true costs are known."""

import importlib

import pytest

from scripts.harness.daemon import ROOT


@pytest.fixture
def analysis(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "scripts" / "bench")
    return importlib.import_module("_goodput_analysis")


def attempt(analysis, first, steps, *, interval, stall=0.0, slowdown=0.0, background=1, load=0.0, exit_seconds=0.0):
    """Return an attempt with 1 s steps, each save of which slows `background` steps by `slowdown` in total."""
    now, stalled, affected = 5.0 + load, 0.0, 0
    events = [{"event": "ready", "at": 5.0}, {"event": "resumed", "at": now, "step": first}]
    for step in range(first + 1, first + steps + 1):
        now += 1.0 + (slowdown / background if affected else 0.0)
        affected = max(0, affected - 1)
        events.append({"event": "updated", "at": now, "step": step, "loss": 0.0})
        saved, busy = step % interval == 0, affected > 0
        if saved:
            now, stalled, affected = now + stall, stalled + stall, background
        events.append({"event": "boundary", "at": now, "saved": saved, "busy": busy, "stall": stalled})
    events.append({"event": "failure", "at": now})
    return analysis.Attempt(0.0, now + exit_seconds, [events])


@pytest.mark.parametrize("background", [1, 3])
def test_the_cost_includes_the_slowdown_of_later_steps(analysis, background):
    run = attempt(analysis, 0, 30, interval=5, stall=0.1, slowdown=0.3, background=background)
    cost = analysis.measure_cost(run.steps, run.stalls)
    assert cost.step == pytest.approx(1.0)
    assert cost.background_steps == background
    assert cost.totals == pytest.approx([0.4] * 5)
    assert cost.slowdowns == pytest.approx([0.3] * 5)


def test_a_run_without_control_steps_is_refused(analysis):
    run = attempt(analysis, 0, 30, interval=1)
    with pytest.raises(RuntimeError, match="too few to compare"):
        analysis.measure_cost(run.steps, run.stalls)


def test_waste_is_split_and_includes_start_up(analysis):
    options = {"interval": 5, "stall": 0.1, "slowdown": 0.3, "load": 0.5}
    attempts = [
        attempt(analysis, 0, 12, exit_seconds=0.25, **options),  # loses two steps
        attempt(analysis, 10, 8, exit_seconds=1.25, **options),  # takes a second to save on exit
        attempt(analysis, 18, 1, **options),
    ]
    waste = analysis.Waste.from_attempts(attempts, analysis.Cost(1.0, [0.1, 0.1], [0.4, 0.4], 1))
    elapsed = 20 + 3 * 0.4 + 1 + 2 * 5.25 + 2 * 0.5
    expected = {"overhead": 2.2, "startup": 10.5, "redone": 2.0, "load": 1.0, "waste": 15.7}
    assert waste.shares() == pytest.approx({name: seconds / elapsed for name, seconds in expected.items()})
    assert attempts[0].startup_seconds == 5.0
    assert analysis.waste_ratio(waste, waste) == (1.0, 0.0)


def test_slow_steps_after_a_restart_count_as_overhead(analysis):
    attempts = [attempt(analysis, first, 20, interval=10, exit_seconds=3.0 * (first == 20)) for first in (0, 20, 40)]
    for event in attempts[1].ranks[0]:
        event["at"] += 3.0 * (event["at"] > 7.5)
    waste = analysis.Waste.from_attempts(attempts, analysis.Cost(1.0, [0.0, 0.0], [0.0, 0.0], 1))
    assert waste.shares()["overhead"] == pytest.approx(3 / 53)


def test_the_interrupted_step_and_a_slow_first_step_are_waste(analysis):
    attempts = [attempt(analysis, first, 10, interval=10, exit_seconds=0.5) for first in (0, 10)]
    attempts[0].ranks[0][-1]["at"] += 0.5
    for event in attempts[1].ranks[0][2:]:
        event["at"] += 2.0
    shares = analysis.Waste.from_attempts(attempts, analysis.Cost(1.0, [0.0, 0.0], [0.0, 0.0], 1)).shares()
    assert (shares["redone"], shares["startup"]) == pytest.approx((0.5 / 17.5, 7 / 17.5))


def test_a_step_that_finishes_after_sigterm_is_not_part_of_the_exit(analysis):
    run = attempt(analysis, 0, 10, interval=10, exit_seconds=0.5)
    run.ranks[0][-1]["at"] -= 0.75
    assert (run.exit_seconds, run.interrupted_seconds) == (0.5, 0.0)


@pytest.mark.parametrize(("resumed", "redo"), [(12, 0.0), (10, 2.0), (9, 3.1)])
def test_a_recovery_lasts_until_the_interrupted_step_has_finished(analysis, resumed, redo):
    failed = attempt(analysis, 0, 12, interval=5, stall=0.1, exit_seconds=0.25)
    restarted = attempt(analysis, resumed, 6, interval=5, stall=0.1, load=0.5)
    events = restarted.ranks[0]
    events[:0] = [
        {"event": name, "at": at, "warm": False} for name, at in (("started", 1), ("imported", 4), ("built", 5))
    ]
    for event in events:
        event["at"] += failed.exited
    recovery = importlib.import_module("_recovery_analysis").Recovery.measure("sigkill", failed, restarted)
    expected = {"exit": 0.25, "launch": 1, "imports": 3, "build": 1, "attach": 0, "load": 0.5, "redo": redo, "step": 1}
    assert recovery.phases == pytest.approx(expected)
    assert recovery.steps_redone == 12 - resumed
    finished = next(event for event in restarted.events("updated")[0] if event["step"] == 13)
    assert recovery.seconds == pytest.approx(finished["at"] - failed.failed_at)
    assert recovery.first_steps - recovery.first_stalls == pytest.approx(5)


@pytest.mark.usefixtures("analysis")
def test_seeded_failures_cover_the_interval_evenly():
    failures = importlib.import_module("_recovery_analysis").seeded_failures("sigkill", 4, 2, seed=0)
    placed = [failure.after(21, 8, run_up=3) for failure in failures]
    assert sorted((21 + failure.steps) % 8 for failure in placed) == [1, 3, 5, 7]
    assert all(3 <= failure.steps < 11 for failure in placed)
    assert sorted(failure.rank for failure in placed) == [0, 0, 1, 1]


def test_the_schedule_is_seeded_and_has_the_requested_rate(analysis):
    schedule = analysis.failure_schedule(30, 20, 2, seed=1)
    assert schedule == analysis.failure_schedule(30, 20, 2, seed=1) != analysis.failure_schedule(30, 20, 2, seed=2)
    assert sum(failure.steps for failure in schedule) == pytest.approx(600, rel=0.03)
    assert [failure.kind for failure in schedule].count("sigkill") == 10


@pytest.mark.usefixtures("analysis")
@pytest.mark.parametrize(("checkpoint", "background", "mtbf"), [(0.1, 1, 30), (2, 1, 3600), (0.5, 9, 20), (1e-4, 1, 5)])
def test_the_best_interval_is_the_minimum(checkpoint, background, mtbf):
    model = importlib.import_module("_goodput_model").MethodModel(1.5, checkpoint, background)
    assert model.best_interval(mtbf) == min(range(background, 500), key=lambda steps: model.waste(steps, mtbf))
