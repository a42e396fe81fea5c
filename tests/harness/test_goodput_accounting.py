"""The goodput benchmark's accounting, on hand-made event logs whose true costs are known."""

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


def test_waste_is_split_and_excludes_start_up(analysis):
    options = {"interval": 5, "stall": 0.1, "slowdown": 0.3, "load": 0.5}
    attempts = [
        attempt(analysis, 0, 12, exit_seconds=0.25, **options),  # loses two steps
        attempt(analysis, 10, 8, exit_seconds=1.25, **options),  # takes a second to save on exit
        attempt(analysis, 18, 1, **options),
    ]
    waste = analysis.Waste.from_attempts(attempts, analysis.Cost(1.0, [0.1, 0.1], [0.4, 0.4], 1))
    elapsed = 20 + 3 * 0.4 + 1 + 2 * 0.5
    expected = {"overhead": 2.2, "redone": 2.0, "load": 1.0, "waste": 5.2}
    assert waste.shares() == pytest.approx({name: seconds / elapsed for name, seconds in expected.items()})
    assert attempts[0].startup_seconds == 5.0
    assert analysis.waste_ratio(waste, waste) == (1.0, 0.0)


def test_slow_steps_after_a_restart_count_as_overhead(analysis):
    attempts = [attempt(analysis, first, 20, interval=10) for first in (0, 20, 40)]
    for event in attempts[1].ranks[0]:
        event["at"] += 3.0 * (event["at"] > 7.5 and event["event"] != "failure")
    waste = analysis.Waste.from_attempts(attempts, analysis.Cost(1.0, [0.0, 0.0], [0.0, 0.0], 1))
    assert waste.shares()["overhead"] == pytest.approx(3 / 43)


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
