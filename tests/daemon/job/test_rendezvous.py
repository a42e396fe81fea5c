"""The rendezvous machine: who is missing, who is claimed twice, who is in the way, for how long, and who has loaded."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from baftd.checkpoint.model.launch import Launch
from baftd.daemon.job.rendezvous import (
    LOAD_TIMEOUT,
    MAX_ENDED_ATTEMPTS,
    NODE_TIMEOUT,
    Phase,
    Predecessor,
    Rendezvous,
    validate_new_rank,
)
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.scheduling.step_progress import StepProgress
from baftd.errors import BaftError, RankError, TryAgain
from baftd.wire.messages.nodes.rendezvous import RankPresence

A = "a" * 32
B = "b" * 32
LIVE = Predecessor(attempt_id=B, epoch=3, processes=("rank 0 (pid 9 on node n)",), nodes=("n",))


def machine(**changes: Any) -> Rendezvous:
    return Rendezvous("gpt", node="n", **{"gather_wait": 30.0, "restore_wait": 60.0, **changes})


def members(ranks: tuple[int, ...], state: Any = "resumes", **flags: Any) -> list[RankPresence]:
    return [RankPresence(rank=rank, pid=100 + rank, state=state, **flags) for rank in ranks]


@pytest.mark.parametrize(
    ("other", "kind"), [("rolled_back", "trains"), ("saved", "trains"), ("own", "failed"), (None, "failed")]
)
def test_no_rank_may_keep_a_checkpoint_that_another_has_found_abandoned(other: Any, kind: str) -> None:
    rendezvous = machine()
    rendezvous.report_ranks(A, 2, "n", members((0,), "loaded", initial_step=0, choice="rolled_back"), 0.0)
    rendezvous.report_ranks(A, 2, "m", members((1,), "loaded", initial_step=0, choice=other), 0.0)
    assert rendezvous.phase(A, 0.0).kind == kind


def test_all_ranks_of_all_nodes_complete_it_once() -> None:
    rendezvous = machine()
    rendezvous.report_ranks(A, 4, "n", members((1, 0)), 0.0)
    assert rendezvous.check(0.0, None) == ()
    text = "gathering on node n only: `redis` is not set"
    assert rendezvous.phase(A, 1.0) == Phase("waiting", text, (2, 3), 1.0, 30.0)
    assert not rendezvous.has_gathered
    rendezvous.report_ranks(A, 4, "m", members((2, 3), fresh=True), 1.0)
    assert rendezvous.has_gathered
    completed = RestoreSpec(A, 4, {0: "n", 1: "n", 2: "m", 3: "m"}, fresh=True, takeover=False, launches=(Launch(),))
    assert rendezvous.check(1.0, None) == (completed,)
    assert rendezvous.check(2.0, None) == ()
    assert rendezvous.phase(A, 2.0).kind == "waiting"
    rendezvous.retry(A)
    assert rendezvous.check(2.0, None) == (completed,)
    rendezvous.mark_ready(A, 3.0)
    assert rendezvous.phase(A, 3.0).kind == "ready"


@pytest.mark.parametrize("reshard_flags", [(True, False), (False, True), (False, False)])
def test_one_rank_speaks_for_all(reshard_flags: tuple[bool, bool]) -> None:
    rendezvous = machine()
    here = [
        RankPresence(rank=rank, pid=100 + rank, state="resumes", reshard=reshard)
        for rank, reshard in enumerate(reshard_flags)
    ]
    rendezvous.report_ranks(A, 2, "n", here, 0.0)
    assert rendezvous.check(0.0, None)[0].reshard is any(reshard_flags)


def test_nobody_trains_before_all_have_loaded() -> None:
    rendezvous = machine()
    rendezvous.report_ranks(A, 2, "n", members((0,)), 0.0)
    rendezvous.report_ranks(A, 2, "m", members((1,)), 0.0)
    rendezvous.check(0.0, None)
    rendezvous.mark_ready(A, 1.0)
    rendezvous.report_ranks(A, 2, "n", members((0,), "loaded"), 2.0)
    rendezvous.report_ranks(A, 2, "m", members((1,), "loads"), 2.0)
    assert rendezvous.phase(A, 2.0).kind == "ready"
    rendezvous.report_ranks(A, 2, "m", members((1,), "loaded"), 3.0)
    assert rendezvous.phase(A, 3.0).kind == "trains"
    assert rendezvous.active_attempts == ()


def test_a_new_leader_goes_on_where_the_old_one_was() -> None:
    """It learns everything from the next round of news, whatever had been reached."""
    rendezvous = machine()
    rendezvous.report_ranks(A, 2, "n", members((0,), "loaded"), 0.0)
    rendezvous.report_ranks(A, 2, "m", members((1,), "loads"), 0.0)
    assert rendezvous.check(0.0, LIVE) == ()
    assert rendezvous.phase(A, 0.0).kind == "ready"
    rendezvous.report_ranks(A, 2, "m", members((1,), "loaded"), 1.0)
    assert rendezvous.phase(A, 1.0).kind == "trains"
    # One had not been told yet: everything is brought once more, and only that one asks for it.
    rendezvous = machine()
    rendezvous.report_ranks(A, 2, "n", members((0,), "loaded"), 0.0)
    rendezvous.report_ranks(A, 2, "m", members((1,), "resumes"), 0.0)
    assert len(rendezvous.check(0.0, None)) == 1


def test_what_a_node_has_lost_is_brought_again() -> None:
    rendezvous = machine()
    rendezvous.report_ranks(A, 1, "n", members((0,)), 0.0)
    assert len(rendezvous.check(0.0, None)) == 1
    rendezvous.mark_ready(A, 1.0)
    rendezvous.report_ranks(A, 1, "n", members((0,)), 1.0)
    assert rendezvous.check(1.0, None) == ()
    rendezvous.report_ranks(A, 1, "n", members((0,)), 2.0, lost=True)
    assert len(rendezvous.check(2.0, None)) == 1


def test_missing_ranks_are_named_at_the_deadline() -> None:
    rendezvous = machine()
    here = [*members((0, 1, 5)), RankPresence(rank=2, pid=102, state="here")]
    for now in (0.0, 14.0, 28.0):
        rendezvous.report_ranks(A, 16, "n", here, now)
    assert rendezvous.check(29.0, None) == ()
    assert rendezvous.phase(A, 29.0).kind == "waiting"
    rendezvous.check(30.0, None)
    failed = rendezvous.phase(A, 30.0)
    text = str(failed.error)
    assert isinstance(failed.error, RankError)
    assert failed.error.is_timeout
    assert "3 of 16" in text
    assert "ranks 3-4, 6-15 never connected on node n" in text
    assert "rank 2 (pid 102) connected but did not call resume()" in text
    assert "redis" in text
    assert rendezvous.active_attempts == ()
    rendezvous.report_ranks(A, 16, "n", members((7,)), 31.0)
    assert rendezvous.phase(A, 31.0) == failed, "who comes late is told the same"


def test_on_several_nodes_the_nodes_are_named() -> None:
    rendezvous = machine(several_nodes=True)
    for now in (0.0, 14.0, 28.0):
        rendezvous.report_ranks(A, 3, "n", members((0,)), now)
        rendezvous.report_ranks(A, 3, "m", members((1,)), now)
    rendezvous.check(30.0, None)
    text = str(rendezvous.phase(A, 30.0).error)
    assert "rank 2 never connected on nodes m, n" in text
    assert "single-node mode" not in text


def test_on_several_nodes_one_that_is_alone_does_not_seem_to_be_the_place() -> None:
    rendezvous = machine(several_nodes=True)
    for now in (0.0, 14.0, 28.0):
        rendezvous.report_ranks(A, 2, "n", members((0,)), now)
    rendezvous.check(30.0, None)
    text = str(rendezvous.phase(A, 30.0).error)
    assert "rank 1 never connected on node n, or on any other" in text
    assert "has no `redis` setting, or a different one" in text


def test_ranks_that_drew_an_incarnation_each_are_told() -> None:
    rendezvous = machine()
    for now in (0.0, 14.0, 28.0):
        rendezvous.report_ranks(A, 2, "n", members((0,)), now)
        rendezvous.report_ranks(B, 2, "n", members((1,)), now)
    rendezvous.check(31.0, None)
    assert "BAFTD_INCARNATION" in str(rendezvous.phase(A, 31.0).error)


def test_two_processes_with_one_rank_and_two_worlds_are_errors() -> None:
    rendezvous = machine()
    rendezvous.report_ranks(A, 2, "n", members((0,)), 0.0)
    with pytest.raises(RankError, match=r"claimed twice, by pid 100 on node n and by pid 100 on node m"):
        rendezvous.report_ranks(A, 2, "m", members((0,)), 0.0)
    with pytest.raises(RankError, match=r"reports 3 ranks.*reports 2"):
        rendezvous.report_ranks(A, 3, "m", members((1,)), 0.0)
    with pytest.raises(RankError, match="does not exist"):
        rendezvous.report_ranks(A, 2, "m", members((2,)), 0.0)
    assert rendezvous.phase(A, 0.0).missing == (1,)


def test_a_newcomer_is_checked_against_those_of_its_node() -> None:
    validate_new_rank("gpt", 1, 101, 2, "n", [(0, 100, 2), (1, 101, 2)])
    with pytest.raises(RankError, match=r"pid 100 and by pid 200"):
        validate_new_rank("gpt", 0, 200, 2, "n", [(0, 100, 2)])
    with pytest.raises(RankError, match=r"reports 3 ranks.*reports 2"):
        validate_new_rank("gpt", 1, 101, 3, "n", [(0, 100, 2)])
    with pytest.raises(RankError, match="does not exist"):
        validate_new_rank("gpt", 2, 102, 2, "n", [])


def test_a_failure_on_one_node_ends_the_start_everywhere() -> None:
    rendezvous = machine()
    rendezvous.report_ranks(A, 2, "n", members((0,)), 0.0)
    error = TryAgain("rank 1 (pid 101 on node m) died.")
    rendezvous.fail(A, error)
    rendezvous.fail(A, BaftError("something later"))
    assert rendezvous.phase(A, 0.0) == Phase("failed", error=error)
    assert rendezvous.check(100.0, None) == ()


def test_a_node_that_falls_silent_is_named() -> None:
    rendezvous = machine(gather_wait=600.0)
    rendezvous.report_ranks(A, 3, "n", members((0,)), 0.0)
    rendezvous.report_ranks(A, 3, "m", members((1,)), 0.0)
    rendezvous.report_ranks(A, 3, "n", members((0,)), NODE_TIMEOUT)
    rendezvous.check(NODE_TIMEOUT + 1, None)
    assert "rank 1 on node m: the node's daemon stopped responding" in str(rendezvous.phase(A, 20.0).error)


def test_ranks_that_were_lost_with_the_leader_are_named() -> None:
    """The new one has never heard of them; those that are left had been told that all had come."""
    rendezvous = machine(gather_wait=600.0)
    for now in (0.0, NODE_TIMEOUT, NODE_TIMEOUT + 1):
        rendezvous.report_ranks(A, 3, "n", members((0,)), now, complete=True)
        assert rendezvous.phase(A, now).kind == "waiting"
        rendezvous.check(now, None)
    text = "ranks 1-2 had asked to resume, but no node reports them any more"
    assert text in str(rendezvous.phase(A, 20.0).error)


def test_ranks_that_come_back_to_a_new_leader_are_waited_for() -> None:
    """However long ago all had come, each absence counts from its own beginning."""
    rendezvous = machine(gather_wait=600.0, restore_wait=600.0)
    for now in range(0, 100, 5):
        rendezvous.report_ranks(A, 2, "n", members((0,)), now, complete=True)
        rendezvous.report_ranks(A, 2, "m", members((1,) if now % 10 else ()), now)
        rendezvous.check(now, LIVE)
    assert rendezvous.phase(A, 100.0).kind == "waiting"


def test_ranks_that_still_receive_data_keep_loading() -> None:
    rendezvous = machine()
    loading = [RankPresence(rank=rank, pid=100 + rank, state="loads") for rank in (0, 1)]
    rendezvous.report_ranks(A, 2, "n", loading, 0.0)
    rendezvous.record_load_progress(100.0)
    for now, kind in [(LOAD_TIMEOUT + 99, "ready"), (LOAD_TIMEOUT + 100, "failed")]:
        rendezvous.report_ranks(A, 2, "n", loading, now)
        assert rendezvous.loading_seconds(now) == now - 100
        rendezvous.check(now, None)
        assert rendezvous.phase(A, now).kind == kind


def test_ranks_that_never_finish_loading_are_named() -> None:
    rendezvous = machine()
    rendezvous.report_ranks(A, 2, "n", members((0, 1)), 0.0)
    rendezvous.check(0.0, None)
    rendezvous.mark_ready(A, 0.0)
    here = [RankPresence(rank=0, pid=100, state="loaded"), RankPresence(rank=1, pid=101, state="loads")]
    rendezvous.report_ranks(A, 2, "n", here, LOAD_TIMEOUT)
    rendezvous.check(LOAD_TIMEOUT, None)
    assert "rank 1 did not finish loading" in str(rendezvous.phase(A, LOAD_TIMEOUT).error)


def test_a_live_predecessor_delays_then_refuses_and_a_dead_one_does_not() -> None:
    rendezvous = machine()
    rendezvous.report_ranks(A, 1, "n", members((0,)), 0.0)
    assert rendezvous.check(0.0, LIVE) == ()
    assert "pid 9" in rendezvous.phase(A, 0.0).text
    assert len(rendezvous.check(10.0, None)) == 1

    rendezvous = machine()
    for now in range(0, 70, 10):
        rendezvous.report_ranks(A, 1, "n", members((0,)), now)
        rendezvous.check(now + 5.0, LIVE)
    error = rendezvous.phase(A, 65.0).error
    assert error is not None
    assert error.exit_code == 75
    assert "epoch 3" in str(error)
    assert "pid 9 on node n" in str(error)


def test_takeover_does_not_wait() -> None:
    rendezvous = machine()
    rendezvous.report_ranks(A, 2, "n", [*members((0,)), *members((1,), takeover=True)], 0.0)
    assert rendezvous.check(0.0, LIVE)[0].takeover


def test_the_incarnation_itself_is_no_predecessor() -> None:
    rendezvous = machine()
    rendezvous.report_ranks(B, 1, "n", members((0,)), 0.0)
    assert len(rendezvous.check(0.0, LIVE)) == 1


def test_an_incarnation_that_has_trained_is_judged_anew() -> None:
    rendezvous = machine()
    rendezvous.report_ranks(A, 1, "n", members((0,), "loaded"), 0.0)
    assert rendezvous.phase(A, 0.0).kind == "trains"
    rendezvous.report_ranks(A, 1, "n", [RankPresence(rank=0, pid=200, state="resumes")], 1.0)
    assert len(rendezvous.check(1.0, None)) == 1


def test_only_the_newest_starts_are_remembered() -> None:
    rendezvous = machine()
    for number in range(MAX_ENDED_ATTEMPTS * 2):
        incarnation = f"{number:032x}"
        rendezvous.report_ranks(incarnation, 1, "n", members((0,), "loaded"), 0.0)
    assert rendezvous.phase(f"{0:032x}", 0.0).kind == "waiting"
    assert rendezvous.phase(incarnation, 0.0).kind == "trains"


STATES = ("here", "resumes", "loads", "loaded")


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 3), st.booleans(), st.integers(0, 3)), max_size=40))
def test_nothing_completes_or_trains_without_every_rank(events: list[tuple[int, int, bool, int]]) -> None:
    """Whatever order news, restores and leaders come in."""
    rendezvous, told = machine(gather_wait=1e9), dict.fromkeys(range(3), (0, -1))
    for now, (node, state, lost, action) in enumerate(events):
        count = 1 + state % 2
        told[node] = (count, state)
        here = [RankPresence(rank=2 * node + i, pid=100, state=STATES[state]) for i in range(count)]  # type: ignore[arg-type]
        rendezvous.report_ranks(A, 6, f"n{node}", here, now * 0.1, lost=lost)
        if action == 0:
            rendezvous.mark_ready(A, now * 0.1)
        for completed in rendezvous.check(now * 0.1, None):
            assert len(completed.rank_nodes) == 6
            assert all(count == 2 and state > 0 for count, state in told.values())
        if rendezvous.phase(A, now * 0.1).kind == "trains":
            assert all(count == 2 for count, _ in told.values())
            break


def test_pace() -> None:
    pace = StepProgress()
    for step in range(1, 5):
        pace.record_boundary(step, 40.0 * step)
        pace.record_boundary(step, 40.0 * step + 5)  # another rank, the same boundary
    assert pace.median_step == 40.0


def test_an_interval_lasts_at_least_one_launch() -> None:
    pace = StepProgress()
    for launch in range(1, 5):
        pace.record_boundary(100 * launch, 200.0 * launch)
    assert pace.median_step == 2.0
    assert (pace.interval_seconds(10), pace.interval_seconds(300)) == (200.0, 600.0)
