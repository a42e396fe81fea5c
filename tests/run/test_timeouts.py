"""When `baftd run` declares a hang."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import inf
from typing import Any

import pytest

from baftd.run.limits import Limits
from baftd.run.liveness import AskRanks, Hung, LivenessMonitor, RemoteRank
from baftd.supervision.model.incident import History
from baftd.supervision.rank_state import Phase, RankState


def rank(number: int, world: int = 2, **fields: Any) -> RankState:
    return replace(RankState("gpt", "a", number, world, pid=100 + number, step=7, epoch=1), **fields)


def first_hang(*periods: tuple[int, list[RankState]], remote: Sequence[RemoteRank] | None = ()) -> int | None:
    """Observe each list of ranks for its number of seconds, and return when a 10 s timeout expires."""
    monitor = LivenessMonitor(Limits(10.0), 30.0)
    timeline = [ranks for seconds, ranks in periods for _ in range(seconds)]
    for now, ranks in enumerate(timeline):
        if isinstance(result := monitor.observe(now, ranks), AskRanks):
            monitor.on_ranks(result, remote)
            result = monitor.observe(now, ranks)
        if isinstance(result, Hung):
            return now
    return None


def test_the_timeout_runs_from_the_last_step() -> None:
    assert first_hang((9, [rank(0), rank(1)]), (99, [rank(0, step=8), rank(1, step=8)])) == 19


def test_one_stalled_rank_is_enough() -> None:
    assert first_hang(*((1, [rank(0, step=step), rank(1)]) for step in range(1, 99))) == 10


@pytest.mark.parametrize("phase", [Phase.STARTING, Phase.WAITING, Phase.FINISHED])
def test_ranks_that_wait_for_a_busy_rank_do_not_hang(phase: Phase) -> None:
    assert first_hang((99, [rank(0), rank(1, phase=phase)])) is None


def test_the_first_step_after_a_resume_has_no_timeout() -> None:
    assert first_hang((99, [rank(0, resumed_step=7), rank(1, resumed_step=7)])) is None


def test_a_pause_suspends_the_timeout() -> None:
    assert first_hang((5, [rank(0)]), (50, [rank(0, phase=Phase.WAITING)]), (99, [rank(0)])) == 60


@pytest.mark.parametrize("phase", [Phase.STARTING, Phase.TRAINING, Phase.WAITING])
def test_a_stopped_rank_hangs_in_any_phase(phase: Phase) -> None:
    assert first_hang((99, [rank(0, step=0), rank(1, step=0, phase=phase, process_state="T")])) == 10


def test_work_after_the_session_is_not_a_hang() -> None:
    assert first_hang((99, [rank(0, phase=Phase.LEFT), rank(1, phase=Phase.LEFT)])) is None


def test_the_dead_ranks_of_a_launchers_earlier_attempt_are_ignored() -> None:
    restarted = rank(0, attempt_id="b", pid=200, resumed_step=7)
    assert first_hang((99, [rank(0, process_state=""), restarted])) is None


def test_an_idle_job_does_not_hang_a_process_that_trains_another() -> None:
    assert first_hang(*((1, [rank(0), rank(0, job="other", step=step)]) for step in range(1, 99))) is None


def test_time_in_which_the_observer_was_suspended_does_not_count() -> None:
    monitor = LivenessMonitor(Limits(10.0), 30.0)
    assert [monitor.observe(now, [rank(0, 1)]) for now in (0.0, 3600.0)] == [None, None]
    assert isinstance(monitor.observe(3605.0, [rank(0, 1)]), Hung)


@pytest.mark.parametrize(
    ("remote", "hangs"),
    [
        ([RemoteRank(1, "b", 7)], True),
        ([RemoteRank(1, "b", 7, waiting=True)], False),
        ([RemoteRank(1, "b", 7, waiting=True, silent=60.0)], True),
        ([], True),
        (None, False),
    ],
)
def test_a_rank_that_is_paused_on_another_node_is_waited_for(remote: list[RemoteRank] | None, hangs: bool) -> None:
    assert first_hang((99, [rank(0)]), remote=remote) == (10 if hangs else None)


def expiry(limits, steps_at, *, attaches_at=0, tolerated=(), works_at=(), moves_until=0, until=8000, **fields):
    """Return when an attempt is ended whose only rank finishes its steps at the given seconds."""
    monitor = LivenessMonitor(limits, 30.0)
    for now in range(0, until, 5):
        step = sum(at <= now for at in steps_at)
        ranks = [rank(0, 1, step=step, boundaries=step, **fields)] * (now >= attaches_at)
        monitor.is_tolerated |= now in tolerated
        if monitor.observe(now, ranks) is not None:
            return now
        if now in works_at:
            monitor.on_work()
        if now <= moves_until:
            monitor.on_movement()
    return None


def unattended(hang_timeout=None, start_timeout=None, **history):
    return Limits(hang_timeout, start_timeout, True, History(**history))


@pytest.mark.parametrize(
    ("limits", "steps_at", "expected"),
    [
        (Limits(), [200, 205, 210], None),
        (unattended(), [200, 205, 210], 330),
        (unattended(), [200, 205, 305, 310], 810),
        (unattended(), [200], 1200),  # the second step may compile again
        (unattended(longest_gap=100), [200, 205, 210], 710),
        (unattended(30), [200, 220, 240], 270),
        (unattended(inf), [200, 205, 210], None),
    ],
)
def test_the_limit_between_steps_is_learned_unless_it_is_set(limits, steps_at, expected):
    assert expiry(limits, steps_at) == expected


@pytest.mark.parametrize("attaches_at", [10, inf])
@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        (unattended(slowest_start=200), 400),
        (unattended(slowest_start=200, expired_starts=2), 1600),
        (unattended(slowest_start=5), 120),
        (unattended(30, slowest_start=5), 30),
        (unattended(None, 50, slowest_start=200, expired_starts=2), 50),
        (unattended(None, inf, slowest_start=200), None),
        (Limits(30, history=History(slowest_start=5)), None),
    ],
)
def test_the_limit_of_a_restart_is_learned_unless_it_is_set(limits, expected, attaches_at):
    assert expiry(limits, [], attaches_at=attaches_at, moves_until=inf) == expected


@pytest.mark.parametrize(("options", "expected"), [({"moves_until": 4000}, 7600), ({"attaches_at": inf}, None)])
def test_a_first_start_is_ended_only_after_an_hour_at_one_place(options, expected):
    assert expiry(unattended(), [], **options) == expected


def test_a_tolerated_stall_gets_an_hour_and_loosens_no_other_limit():
    assert expiry(unattended(), [5, 10, 15], tolerated=[30]) == 3615
    assert expiry(unattended(), [5, 10, 15, 2000, 2005], tolerated=[30]) == 2125


@pytest.mark.parametrize(
    ("limits", "steps_at", "expected"),
    [
        (unattended(), [5, 10, 15], 1120),
        (unattended(), [5, 10, 15, 1005], 1125),  # the work loosens no limit
        (unattended(), [5, 10, 15, 1100], 1600),  # but the silence after it does
        (unattended(200), [5, 10, 15], 215),
        (unattended(200, slowest_start=10), [], 1200),
        (unattended(None, 200), [], 200),
    ],
)
def test_only_a_learned_limit_counts_from_the_last_progress(limits, steps_at, expected):
    assert expiry(limits, steps_at, works_at=range(20, 1001, 10)) == expected


def test_progress_within_ordinary_steps_does_not_shorten_their_limit():
    assert expiry(unattended(), [100, 200, 300], works_at=range(0, 300, 10)) == 800


def test_the_work_of_other_ranks_does_not_excuse_a_stopped_one():
    assert expiry(unattended(), [], works_at=range(0, 8000, 10), process_state="T", until=4000) is not None


@pytest.mark.parametrize("attaches_at", [10, inf])
@pytest.mark.parametrize(
    ("history", "is_uncached", "expected"),
    [({}, True, 3600), ({"expects_compilation": True}, False, 3600), ({"has_uncached_start": True}, True, 400)],
)
def test_a_start_that_may_compile_gets_an_hour(history, is_uncached, expected, attaches_at):
    limits = replace(unattended(slowest_start=200, **history), is_uncached=is_uncached)
    assert expiry(limits, [], attaches_at=attaches_at, moves_until=inf) == expected


def test_the_next_job_of_a_sweep_may_compile():
    monitor = LivenessMonitor(unattended(slowest_start=10), 30.0)
    monitor.observe(0, [rank(0, 1)])
    ranks = [rank(0, 1, phase=Phase.FINISHED), rank(0, 1, job="next", step=0)]
    assert next(now for now in range(5, 8000, 5) if monitor.observe(now, ranks)) == 3600


@pytest.mark.parametrize(
    ("limits", "saves_at", "expected"),
    [
        (Limits(30, 30), [], None),
        (Limits(30, 30), [500], None),
        (Limits(30, 30), [500, 1000], 2500),
        (unattended(), [500, 1000], 3500),
        (unattended(slowest_start=600, longest_gap=500), [], 2700),
    ],
)
def test_a_job_that_reports_only_saves_gets_three_of_their_gaps(limits, saves_at, expected):
    assert expiry(limits, saves_at, reports_saves=True) == expected
