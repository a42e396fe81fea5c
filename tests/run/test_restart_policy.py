"""The restart policy of `baftd run`."""

from __future__ import annotations

import pytest

from baftd.run.liveness import RemoteRank
from baftd.run.restart_policy import MAX_DELAY, AttemptResult, RankZeroWait, Restart, RestartPolicy, Stop
from baftd.supervision.model.incident import Action
from baftd.supervision.rank_state import RankState


def failure(resumed: int, committed: int) -> AttemptResult:
    return AttemptResult(1, resumed={"gpt": resumed}, committed={"gpt": committed})


def reason(decision: Restart | Stop) -> str:
    assert isinstance(decision, Stop)
    return decision.reason


def test_success_and_termination_are_not_restarted() -> None:
    assert RestartPolicy(None, 3, 1.0).decide(AttemptResult(0)) == Stop()
    assert "termination" in reason(RestartPolicy(None, 3, 1.0).decide(AttemptResult(143, terminated=True)))


@pytest.mark.parametrize("status", [126, 127])
def test_a_missing_program_is_retried_only_if_training_had_begun(status: int) -> None:
    assert "cannot be executed" in reason(RestartPolicy(None, 3, 1.0).decide(AttemptResult(status)))
    assert RestartPolicy(None, 3, 1.0).decide(AttemptResult(status, resumed={"gpt": 0})) == Restart(1, 1.0)


def test_progress_allows_any_number_of_restarts_without_backing_off() -> None:
    policy = RestartPolicy(None, 3, 1.0)
    assert [policy.decide(failure(n, n + 1)) for n in range(50)] == [Restart(n + 1, 1.0) for n in range(50)]


def test_the_delay_doubles_up_to_a_limit_and_progress_resets_it() -> None:
    policy = RestartPolicy(None, 10_000, 1.0)
    decisions = [policy.decide(failure(5, 5)) for _ in range(2000)]
    assert decisions[:4] == [Restart(1, 1.0), Restart(2, 2.0), Restart(3, 4.0), Restart(4, 8.0)]
    assert decisions[-1] == Restart(2000, MAX_DELAY)
    assert policy.decide(failure(5, 6)) == Restart(2001, 1.0)


def test_by_default_only_failures_without_progress_are_delayed() -> None:
    policy = RestartPolicy(None, 5, None)
    decisions = [policy.decide(failure(*steps)) for steps in [(0, 5), (5, 5), (5, 5), (5, 6), (6, 6)]]
    assert decisions == [Restart(number, delay) for number, delay in enumerate([0, 1, 2, 0, 1], start=1)]


def test_the_step_of_an_earlier_run_is_not_progress() -> None:
    policy = RestartPolicy(None, 2, 1.0)
    assert isinstance(policy.decide(failure(40, 40)), Restart)
    assert reason(policy.decide(failure(40, 40))) == (
        "crash loop: 2 attempts in a row failed without committing a newer step (job gpt is still at step 40)"
    )


def test_a_script_that_always_starts_afresh_is_a_crash_loop() -> None:
    policy = RestartPolicy(None, 3, 1.0)
    decisions = [policy.decide(failure(0, committed)) for committed in (49, 48, 49, 48)]
    assert [type(decision) for decision in decisions] == [Restart, Restart, Restart, Stop]


def test_progress_in_any_job_counts() -> None:
    policy = RestartPolicy(None, 1, 1.0)
    assert policy.decide(AttemptResult(1, resumed={"a": 9, "b": 0}, committed={"a": 9, "b": 1})) == Restart(1, 1.0)


def test_max_restarts_applies_despite_progress() -> None:
    assert "--max-restarts 0" in reason(RestartPolicy(0, 3, 1.0).decide(failure(0, 1)))
    policy = RestartPolicy(1, 3, 1.0)
    assert policy.decide(failure(0, 1)) == Restart(1, 1.0)
    assert "--max-restarts 1" in reason(policy.decide(failure(1, 2)))


def test_steps_after_a_rollback_are_progress() -> None:
    policy = RestartPolicy(None, 1, 1.0)
    attempts = [failure(0, 1000), failure(500, 600), failure(600, 700), failure(700, 800)]
    assert all(isinstance(policy.decide(attempt), Restart) for attempt in attempts)
    assert "still at step 800" in reason(policy.decide(failure(800, 800)))


def test_a_new_job_in_every_attempt_is_a_crash_loop() -> None:
    policy = RestartPolicy(None, 3, 1.0)
    decisions = [policy.decide(AttemptResult(1, resumed={job: 0}, committed={job: 49})) for job in "abcd"]
    assert [type(decision) for decision in decisions] == [Restart, Restart, Restart, Stop]
    assert "job d started from step 0 instead of resuming" in reason(decisions[-1])


def test_a_search_that_finishes_new_jobs_makes_progress() -> None:
    policy = RestartPolicy(None, 1, 1.0)
    for job in "abcd":
        assert isinstance(policy.decide(AttemptResult(1, False, {job: 0}, {job: 49}, finished={job})), Restart)


def test_reaching_the_checkpoint_of_another_job_is_progress() -> None:
    policy = RestartPolicy(None, 2, 1.0)
    decisions = [policy.decide(AttemptResult(1, resumed={job: 12}, committed={job: 12})) for job in "abcddd"]
    assert [type(decision) for decision in decisions] == [*[Restart] * 5, Stop]


@pytest.mark.parametrize(("standby", "stops"), [(5.0, True), (600.0, False)])
def test_a_spare_nodes_wait_is_not_a_crash_loop(standby: float, stops: bool) -> None:
    policy = RestartPolicy(None, 3, None)
    decisions = [policy.decide(AttemptResult(1, duration=standby, advanced_in_cluster=True)) for _ in range(3)]
    assert isinstance(decisions[-1], Stop) == stops


@pytest.mark.parametrize(
    ("advanced", "resumed", "succeeds"), [(True, {}, True), (False, {}, False), (True, {"gpt": 5}, False)]
)
def test_only_a_spare_succeeds_with_the_other_nodes(advanced: bool, resumed: dict[str, int], succeeds: bool) -> None:
    result = AttemptResult(1, resumed=resumed, advanced_in_cluster=advanced, finished_in_cluster=True)
    assert RestartPolicy(None, 3, 1.0).decide(result) == (
        Stop(finished_elsewhere=True) if succeeds else Restart(1, 1.0)
    )


def test_trainers_that_cannot_report_are_judged_by_their_commits() -> None:
    policy = RestartPolicy(None, 1, 1.0)
    decisions = [policy.decide(AttemptResult(1, committed={"gpt": step}, initial={"gpt": 5})) for step in (6, 7, 7)]
    assert [type(decision) for decision in decisions] == [Restart, Restart, Stop]


@pytest.mark.parametrize(("now", "step", "node"), [(1, 8, "a"), (1, 9, None), (1, None, None), (60, 7, None)])
def test_rank_zero_is_awaited_until_it_exits_or_trains_on(now: float, step: int | None, node: str | None) -> None:
    wait = RankZeroWait([RankState("gpt", "x", 1, 2, pid=100, epoch=1)], deadline=60)
    assert wait.awaited_node(0, [RemoteRank(0, "a", 7)]) == "a"
    assert wait.awaited_node(now, [] if step is None else [RemoteRank(0, "a", step)]) == node


@pytest.mark.parametrize(
    ("limit", "keeps_trying", "status", "minutes"),
    [(None, True, 1, 60), (None, True, 127, 60), (3, True, 1, 2), (None, False, 1, 2)],
)
def test_a_crash_loop_lasts_an_hour_only_if_unattended_and_without_a_limit(limit, keeps_trying, status, minutes):
    policy, action = RestartPolicy(None, limit, None), Action(keeps_trying=keeps_trying)
    decisions = [policy.decide(AttemptResult(status, action=action, ended_at=1e6 + 60 * n)) for n in range(minutes + 1)]
    assert decisions.pop().is_crash_loop
    assert [one.retries_for / 60 for one in decisions] == [0, 0, *range(minutes - 2, 0, -1)]
    assert [one.delay for one in decisions] == [min(2**n, MAX_DELAY) for n in range(minutes)]


def test_a_program_that_only_one_node_lacks_does_not_end_the_run():
    assert isinstance(RestartPolicy(None, None, None).decide(AttemptResult(127, is_node_at_fault=True)), Restart)
