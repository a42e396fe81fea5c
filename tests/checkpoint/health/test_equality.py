"""The rules for replicas that differ. tests/site/scenarios/equality.py runs them in whole jobs."""

import pytest

from baftd.checkpoint.health.equality import Difference, EqualityState, is_optimizer_state

MOMENTUM, VARIANCE = "optim.0.w.momentum", "optim.0.w.variance"


@pytest.mark.parametrize("name", [MOMENTUM, "optimizer.state.w.m", "app.optim.state.model.w.m", "opt_state.0.mu.w"])
def test_optimizer_state_may_differ_only_from_its_first_commit(name):
    assert EqualityState().allow([name], committed=["model.w"])
    assert not EqualityState().allow([name], committed=[name])


def test_weights_may_never_differ():
    assert not any(map(is_optimizer_state, ["model.w", "model.opt.layers.0.weight", "adopt.w", "params.w"]))
    assert not EqualityState().allow([MOMENTUM, "model.w"], committed=())


def test_an_optimizer_with_per_rank_state_may_gain_more():
    state = EqualityState()
    state.allow([MOMENTUM], committed=())
    assert (state.is_per_rank("optim.0.other.momentum"), state.is_per_rank(VARIANCE)) == (True, False)
    assert state.allow([VARIANCE], committed=[VARIANCE])


@pytest.mark.parametrize("sampled", [False, True])
def test_a_difference_marks_earlier_steps_only_if_their_comparison_was_sampled(sampled):
    state = EqualityState()
    state.record_equal(10, all_bytes=True)
    state.record_equal(20, all_bytes=not sampled)
    state = EqualityState.from_record(state.to_record())
    mark = state.record_difference(Difference(30, (0, 1), ["model.w"]), "why")
    assert (mark and (mark.start, mark.stop)) == ((11, 30) if sampled else None)
    state.record_equal(25, all_bytes=True)
    assert state.difference == "why", "an earlier step that arrives late proves nothing"
    state.record_equal(40, all_bytes=True)
    assert not state.difference


def test_full_comparisons_follow_the_plan_the_budget_and_retention():
    state = EqualityState()
    state.record_comparison(b"plan", now=0, cost=1, budget=0.01)
    assert [state.needs_all_bytes(b"plan", now, durable_keep=3) for now in (1999, 2001)] == [False, True]
    assert state.needs_all_bytes(b"other", 0, durable_keep=3)
    state.record_durable(5)
    assert [state.needs_all_bytes(b"plan", 0, keep) for keep in (1, 2, 3)] == [True, True, False]
