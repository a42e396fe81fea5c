"""When `baftd run` ends an attempt, on simulated timelines."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from baftd.run.limits import Limits
from baftd.run.liveness import (
    AskFailures,
    AskProgress,
    AskRanks,
    Broken,
    Failures,
    Hung,
    LivenessMonitor,
    NotStarted,
    RemoteRank,
)
from baftd.supervision.rank_state import Phase, RankState

TICK, LEASE, GRACE = 0.25, 10.0, 30.0
SEEDS = range(60)


def rank(number: int = 0, **fields: Any) -> RankState:
    return replace(RankState("gpt", "a", number, 4, pid=100 + number, epoch=1), **fields)


def simulate(
    ranks: Callable[[float], Sequence[RankState]],
    failures: Callable[[float], Failures | None] = lambda now: Failures(),
    *,
    until: float = 200.0,
    start_timeout: float | None = None,
    progress: Callable[[float], bool] = lambda now: False,
    remote: Sequence[RemoteRank] = (),
    member_down: tuple[float, float] = (0, 0),
) -> tuple[float, Broken | Hung | NotStarted] | None:
    """Drive the state machine as `Supervisor` does, and return its first verdict with the time."""
    monitor = LivenessMonitor(Limits(None, start_timeout), GRACE)
    for now in (tick * TICK for tick in range(int(until / TICK))):
        since, back = member_down
        monitor.on_lost_members({"b": now - since} if since + LEASE <= now < back else {})
        result = monitor.observe(now, ranks(now))
        if isinstance(result, AskFailures | AskRanks | AskProgress):
            if isinstance(result, AskFailures):
                monitor.on_failures(now, result, failures(now))
            elif isinstance(result, AskRanks):
                monitor.on_ranks(result, remote)
            else:
                monitor.on_progress(progress(now))
            result = monitor.observe(now, ranks(now))
        if isinstance(result, Broken | Hung | NotStarted):
            return now, result
    return None


def silent_since(heartbeat: float) -> Callable[[float], Failures]:
    """Return what the daemon reports of a node whose last heartbeat was at that time."""
    return lambda now: (
        Failures(lost={"b": (now - heartbeat - LEASE / 3, now - heartbeat)}, missing=[2, 3])
        if now - heartbeat >= LEASE
        else Failures()
    )


def stops_at(end: float, **fields: Any) -> Callable[[float], list[RankState]]:
    """Return a rank that makes a step per second until `end`, and has `fields` from then on."""
    return lambda now: [rank(step=int(min(now, end)), **(fields if now > end else {}))]


@pytest.mark.sample(15)
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_job_that_makes_steps_is_never_ended(seed: int) -> None:
    """Steps vary by up to 80%, with any pauses, while the daemon reports anything that it could."""
    rng = random.Random(seed)
    base = rng.choice([0.05, 0.5, 2.0, 7.0, 20.0])
    ends, pauses = [base * rng.uniform(1, 1.8)], []
    while ends[-1] < 200:
        start = ends[-1]
        if len(ends) > 2 and rng.random() < base / 40:
            pauses.append((start, start := start + rng.uniform(1, 60)))
        ends.append(start + base * rng.uniform(1, 1.8))
    trouble = rng.uniform(ends[0], 100)
    kind = rng.choice(["daemon", "redis", "remote rank", "local rank"] + ["ended"] * (not pauses and base > 1))

    def ranks(now: float) -> list[RankState]:
        step = sum(end <= now for end in ends)
        phase = Phase.WAITING if any(start <= now < end for start, end in pauses) else Phase.TRAINING
        dead = kind == "local rank" and now >= trouble
        return [rank(step=step, phase=phase), rank(1, step=step, process_state="" if dead else "S")]

    def failures(now: float) -> Failures | None:
        if now < trouble or kind == "local rank":
            return Failures()
        reports = {"redis": None, "remote rank": Failures(died=(2, "b")), "ended": Failures(ended_on="b")}
        return reports.get(kind, silent_since(trouble)(now))

    assert simulate(ranks, failures) is None


@pytest.mark.parametrize("seed", SEEDS)
def test_a_daemon_outage_does_not_turn_a_long_step_into_a_lost_node(seed: int) -> None:
    rng = random.Random(seed)
    end = rng.randrange(30, 60)
    heartbeat = rng.choice([rng.uniform(0, end - 6), rng.uniform(end + 3.5, 150)])
    assert simulate(stops_at(end), silent_since(heartbeat)) is None


@pytest.mark.parametrize("seed", SEEDS)
def test_a_broken_job_is_ended_in_time(seed: int) -> None:
    rng = random.Random(seed)
    step, death = rng.uniform(0.05, 1.9), rng.uniform(10, 60)
    kind = rng.choice(["ended", "remote rank", "local rank", "node"])
    lost = silent_since(death - rng.uniform(0, LEASE / 3))

    def ranks(now: float) -> list[RankState]:
        steps = int(min(now, death) / step)
        return [
            rank(step=steps),
            rank(1, step=steps, process_state="" if kind == "local rank" and now > death else "S"),
        ]

    def failures(now: float) -> Failures:
        reports = {"ended": Failures(ended_on="b"), "remote rank": Failures(died=(2, "b")), "node": lost(now)}
        return reports.get(kind, Failures()) if now > death else Failures()

    verdict = simulate(ranks, failures)
    assert verdict is not None
    assert isinstance(verdict[1], Broken)
    assert death < verdict[0] <= death + 5 + (LEASE if kind == "node" else 0)


@pytest.mark.parametrize(
    ("fields", "failures", "expected"),
    [
        ({}, Failures(), None),
        ({}, Failures(died=(2, "b")), 23),
        ({"phase": Phase.WAITING}, Failures(died=(2, "b")), None),
        ({"process_state": "t"}, Failures(died=(2, "b")), None),
        ({"is_restartable": True}, Failures(died=(2, "b")), 65),
        ({"is_signaled": True}, Failures(died=(2, "b")), 65),
        ({"is_signaled": True}, Failures(ended_on="b"), 65),
        ({"is_restartable": True}, Failures(ended_on="b"), 22),
        ({"phase": Phase.WAITING}, Failures(ended_on="b"), 22),
        ({"phase": Phase.FINISHED}, Failures(ended_on="b"), None),
        ({"phase": Phase.LEFT}, Failures(ended_on="b"), None),
        ({"process_state": ""}, Failures(ended_on="b"), None),
    ],
)
def test_what_delays_or_prevents_the_end(fields: dict[str, Any], failures: Failures, expected: int | None) -> None:
    verdict = simulate(stops_at(20, **fields), lambda now: failures if now > 20 else Failures())
    assert (verdict and verdict[0]) == expected


def test_one_long_step_does_not_delay_the_end_after_another_run_has_ended() -> None:
    def ranks(now: float) -> list[RankState]:
        return [rank(step=sum(end <= now for end in (1, 2, 3, 4, 34, 35, 36)))]

    verdict = simulate(ranks, lambda now: Failures(ended_on="b" * (now > 36)))
    assert verdict is not None
    assert verdict[0] == 38


@pytest.mark.parametrize("change", [{"missing": []}, {"waiting": True}])
def test_a_lost_node_needs_missing_ranks_and_no_pause(change: dict[str, Any]) -> None:
    assert simulate(stops_at(20), silent_since(19)) is not None
    assert simulate(stops_at(20), lambda now: replace(silent_since(19)(now), **change)) is None


@pytest.mark.parametrize("steps", [0, 1])
def test_a_silent_node_does_not_end_a_job_whose_pace_is_unknown(steps: int) -> None:
    assert simulate(stops_at(steps), silent_since(steps)) is None


@pytest.mark.parametrize("attached", [0.0, 5.0])
def test_steps_that_finish_between_two_observations_show_the_pace(attached: float) -> None:
    verdict = simulate(
        lambda now: [rank(step=3, boundaries=3) if now >= 5 else rank()] if now >= attached else [], silent_since(5)
    )
    assert verdict is not None
    assert verdict[0] <= 5 + LEASE + 1


def test_a_long_compilation_does_not_hide_a_node_that_is_lost_a_few_fast_steps_later() -> None:
    verdict = simulate(lambda now: [rank(step=3, boundaries=3) if now >= 120 else rank()], silent_since(120))
    assert verdict is not None
    assert verdict[0] <= 120 + LEASE + 1


def test_a_first_launch_of_many_steps_does_not_make_the_second_one_late() -> None:
    def ranks(now: float) -> list[RankState]:
        launches = int(now // 30)
        return [rank(step=100 * launches, boundaries=launches)]

    assert simulate(ranks, silent_since(30)) is None


@pytest.mark.parametrize(("has_crashed", "is_ended"), [(False, False), (True, True)])
def test_a_rank_that_left_has_died_only_if_it_crashed(has_crashed: bool, is_ended: bool) -> None:
    gone = rank(1, phase=Phase.LEFT, process_state="", has_crashed=has_crashed)
    assert (simulate(lambda now: [*stops_at(20)(now), gone]) is not None) == is_ended


@pytest.mark.parametrize(
    ("fields", "others", "ended_at"),
    [
        ({}, lambda now: [], 10),
        ({}, stops_at(20), 23),
        ({"is_restartable": True}, lambda now: [], GRACE + 15),
        ({"world": 1}, lambda now: [], None),
        ({"has_crashed": False}, stops_at(20), None),
        ({}, stops_at(1000), None),
        ({}, stops_at(5, phase=Phase.WAITING), None),
        ({}, lambda now: [rank(pid=200, job="other", world=1)], None),
    ],
)
def test_a_crashed_rank_that_does_not_exit(fields, others, ended_at) -> None:
    crashed = replace(rank(1, phase=Phase.LEFT, has_crashed=True), **fields)
    verdict = simulate(lambda now: [*others(now), crashed])
    assert (verdict and verdict[0]) == ended_at


def test_the_dead_ranks_of_a_launchers_earlier_attempt_are_ignored() -> None:
    earlier = [rank(number, step=9, process_state="") for number in range(2)]
    assert simulate(lambda now: [*earlier, rank(pid=200, attempt_id="b", epoch=2)]) is None


def test_a_broken_job_does_not_take_a_healthy_one_with_it() -> None:
    broken = [rank(step=9), rank(1, process_state="")]
    assert simulate(lambda now: broken) is not None
    assert simulate(lambda now: [*broken, rank(pid=200, job="other", world=1)]) is None
    assert simulate(lambda now: [*broken, rank(job="other", world=1, step=int(now))]) is None


# ---------------------------------------------------------------- lost nodes in every phase


@pytest.mark.parametrize(
    ("ranks", "as_member", "otherwise"),
    [
        (lambda now: [], 50, None),
        (lambda now: [rank(phase=Phase.STARTING, epoch=None)], 50, None),
        (lambda now: [rank(phase=Phase.STARTING)], 80, 323.5),
        (stops_at(0), 80, 323.5),
        (stops_at(20), 30, 30),
        (stops_at(20, phase=Phase.WAITING), 80, 323.5),
        (stops_at(20, phase=Phase.FINISHED), 80, None),
        (stops_at(20, phase=Phase.LEFT, process_state=""), 80, None),
        (stops_at(40), 340, 340),
    ],
)
def test_a_node_that_falls_silent_in_any_phase(ranks, as_member, otherwise) -> None:
    assert simulate(ranks, member_down=(20, 999), until=350) == (as_member, Broken((), "node b is lost", 0, ["b"]))
    verdict = simulate(ranks, silent_since(20), until=350)
    assert (verdict and verdict[0]) == pytest.approx(otherwise, abs=1)


@pytest.mark.parametrize("tail", [1, 10, 29])
def test_a_node_that_is_lost_after_the_last_collective_of_a_long_step(tail: float) -> None:
    verdict = simulate(lambda now: [rank(step=min(int(now / 30), 4))], silent_since(120 - tail))
    assert (verdict and verdict[0]) == 180


@pytest.mark.parametrize("seconds", [1, 45, pytest.param(400, marks=pytest.mark.full)])
def test_steps_of_any_length_continue_without_a_members_daemon(seconds: float) -> None:
    assert not simulate(
        lambda now: [rank(step=int(now / seconds))], member_down=(seconds + 1, 9999), until=320 + 3 * seconds
    )


def test_a_members_daemon_may_restart_during_a_pause_on_any_node() -> None:
    assert not simulate(stops_at(20, phase=Phase.WAITING), member_down=(20, 70))
    assert not simulate(stops_at(20), lambda now: Failures(waiting=now >= 30), member_down=(20, 70))


def test_a_lost_node_that_has_no_ranks_is_not_asked_about_again() -> None:
    monitor = LivenessMonitor(Limits(), GRACE)
    monitor.observe(0, [rank()])
    assert monitor.observe(100, [rank()]) == AskFailures("gpt", 1, 102)
    monitor.on_failures(100, AskFailures("gpt", 1, 102), Failures(lost={"c": (50, 53)}))
    assert monitor.observe(101, [rank()]) == AskFailures("gpt", 1, 3)


# ---------------------------------------------------------------- the start timeout


def test_the_start_timeout_runs_from_the_start_of_the_command() -> None:
    assert simulate(lambda now: [], start_timeout=30) == (30, NotStarted(30))
    verdict = simulate(lambda now: [rank(phase=Phase.STARTING)] if now > 20 else [], start_timeout=30)
    assert verdict == (30, Hung([rank(phase=Phase.STARTING)], 30))


@pytest.mark.parametrize("fields", [{"step": 1}, {"phase": Phase.WAITING}, {"phase": Phase.FINISHED}])
def test_the_start_timeout_ends_with_the_first_step_and_excludes_pauses(fields: dict[str, Any]) -> None:
    assert simulate(lambda now: [rank(**(fields if now > 29 else {})), rank(1)], start_timeout=30) is None


def test_a_pause_on_another_node_suspends_the_start_timeout() -> None:
    assert simulate(lambda now: [rank()], start_timeout=30, remote=[RemoteRank(2, "b", 0, waiting=True)]) is None


def test_a_spare_node_waits_while_the_job_makes_progress() -> None:
    assert simulate(lambda now: [], start_timeout=30, progress=lambda now: now < 100) == (120, NotStarted(30))
