"""When `baftd run` declares a hang, and which rank it names."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest

from baftd.launch.hang_detection import RemoteRank, diagnose
from baftd.launch.liveness import AskRanks, Hung, LivenessMonitor
from baftd.supervision.rank_state import Phase, Probe, RankState


def rank(number: int, world: int = 2, **fields: Any) -> RankState:
    return replace(RankState("gpt", "a", number, world, pid=100 + number, step=7, epoch=1), **fields)


def first_hang(*periods: tuple[int, list[RankState]], remote: Sequence[RemoteRank] | None = ()) -> int | None:
    """Observe each list of ranks for its number of seconds, and return when a 10 s timeout expires."""
    monitor = LivenessMonitor(10.0, None, 30.0)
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
    monitor = LivenessMonitor(10.0, None, 30.0)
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


WAITS, SLEEPS = Probe(["all_reduce (c10d.py:1)"]), Probe(["load (train.py:2)"])


def counted(now: dict[str, int], before: int = 5) -> Probe:
    return Probe(["main (train.py:1)"], now, dict.fromkeys(now, before))


@pytest.mark.parametrize(
    ("ranks", "probes", "conclusion"),
    [
        ([rank(0), rank(1, process_state="T")], [WAITS], "rank 1 (pid 101) stalled: stopped by a signal"),
        ([rank(0), rank(1, process_state="")], [WAITS], "rank 1 (pid 101) stalled: exited"),
        ([rank(0), rank(1)], [counted({"0": 5}), counted({"0": 6})], "rank 0 (pid 100) stalled: did not enter"),
        (  # rank 1 is behind in group "dp" only because it waits for rank 2 in "tp"
            [rank(0, 3), rank(1, 3), rank(2, 3)],
            [counted({"dp": 6}), counted({"dp": 5, "tp": 6}), counted({"tp": 5})],
            "rank 2 (pid 102) stalled: did not enter",
        ),
        ([rank(0), rank(1)], [counted({"0": 5}), counted({"0": 9}, before=9)], "cannot tell"),
        ([rank(0), rank(1, process_state="D")], [WAITS, WAITS], "rank 1 (pid 101) probably stalled: blocked in the"),
        ([rank(0), rank(1)], [WAITS], "rank 1 (pid 101) probably stalled: no Python thread"),
        ([rank(0, step=6), rank(1)], [WAITS, WAITS], "rank 0 (pid 100) probably stalled: still at step 6"),
        ([rank(0, 3), rank(1, 3), rank(2, 3)], [WAITS, SLEEPS, WAITS], "rank 1 (pid 101) probably stalled: all other"),
        ([rank(0), rank(1)], [WAITS, SLEEPS], "cannot tell"),
        ([rank(0), rank(1)], [], "cannot tell"),
    ],
)
def test_the_strongest_evidence_names_the_rank(ranks: list[RankState], probes: list[Probe], conclusion: str) -> None:
    assert diagnose(ranks, dict(enumerate(probes)))[0].startswith(conclusion)


@pytest.mark.parametrize(
    ("remote", "conclusion"),
    [
        ([RemoteRank(1, "b", 7, silent=60.0)], "rank 1 on b probably stalled: its daemon gets no heartbeats"),
        ([RemoteRank(1, "b", 6)], "rank 1 on b probably stalled: still at step 6"),
        ([RemoteRank(1, "b", 8)], "rank 0 (pid 100) probably stalled: still at step 7"),
        ([], "rank 1 probably stalled: exited, or on a node"),
        ([RemoteRank(1, "b", 7)], "cannot tell which rank stalled: nothing singles one out. Compare the stacks"),
    ],
)
def test_ranks_on_other_nodes_are_named(remote: list[RemoteRank], conclusion: str) -> None:
    assert diagnose([rank(0)], {0: WAITS}, remote)[0].startswith(conclusion)


def test_ranks_in_the_same_place_share_a_line() -> None:
    assert diagnose([rank(0, 3), rank(1, 3), rank(2, 3)], {0: WAITS, 1: WAITS, 2: SLEEPS})[1:] == [
        "  ranks 0-1: after step 7, in all_reduce (c10d.py:1)",
        "  rank 2: after step 7, in load (train.py:2)",
    ]
