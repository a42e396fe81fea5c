"""The accounting of restarts, for a job with 1 s steps."""

import msgspec
import pytest

from baftd.daemon.runtime.goodput import GoodputLedger
from baftd.run.restart_costs import format_cost
from baftd.supervision.model.account import MAX_STOP


def train(ledger, first, last, began):
    """Finish the steps from `first` to `last`, and return the costs that they complete."""
    costs = [ledger.on_step(step, began + step - first + 1, 1.0) for step in range(first, last + 1)]
    return [cost for cost in costs if cost is not None]


@pytest.fixture
def ledger():
    """Return the ledger of a job that started at time 100 and finished step 10 at time 110."""
    ledger = GoodputLedger()
    ledger.on_resume(1, 0, 100.0, 0.5)
    assert ledger.goodput is None
    assert not train(ledger, 1, 10, 100.0)
    assert ledger.goodput == 1
    return ledger


def test_the_phases_add_up_to_the_delay_of_the_next_new_step(ledger):
    ledger.on_exit(110.25, failed=True)
    ledger.on_exit(110.5, failed=True)
    ledger = msgspec.json.decode(msgspec.json.encode(ledger), type=GoodputLedger)  # the daemon restarts
    ledger.on_resume(2, 7, 118.0, 2.0)
    assert ledger.goodput == 10 / 18
    for seconds in (0.1, 0.7, 0.7, 0.2):  # the heartbeats of several ranks
        ledger.on_data_restore(seconds)
    (cost,) = train(ledger, 8, 12, 119.0)  # the first step takes 2 s
    assert cost.seconds == {"stop": 0.5, "start": 5.5, "load": 2.0, "redo": 4.0}
    assert cost.total == cost.at - 111
    assert ledger.goodput == 12 / 24
    phases = "stop 0.5 s, start 5.5 s, load 2.0 s, data 0.7 s, first step 0.3 s, redo 3.0 s"
    assert format_cost("a", cost) == f"job a has caught up. The restart cost 12.0 s ({phases}) and 3 steps redone."
    assert "load 2.0 s, redo 4.0 s)" in format_cost("a", msgspec.structs.replace(cost, redo_parts={}))  # from 0.4.0


def test_data_and_first_steps_add_up_over_the_attempts_of_one_restart(ledger):
    ledger.on_resume(2, 5, 120.0, 1.0)
    ledger.on_data_restore(9.0)
    ledger.on_exit(130.0, failed=True)  # without a step, so this is "stop"
    for epoch, began, last in ((3, 140.0, 7), (4, 160.0, 11)):
        ledger.on_resume(epoch, 5, began, 1.0)
        ledger.on_data_restore(2.0)
        train(ledger, 6, last, began + 5)
    ledger.on_resume(5, 11, 200.0, 1.0)
    ledger.on_data_restore(50.0)  # most of it preceded the load
    train(ledger, 12, 12, 201.0)
    assert [cost.redo_parts for cost in ledger.restarts] == [{"data": 4, "first_step": 6}, {"data": 1, "first_step": 0}]
    assert [cost.breakdown["redo"] for cost in ledger.restarts] == [7, 0]


def test_a_failure_while_catching_up_extends_the_restart(ledger):
    ledger.on_exit(110.0, failed=True)
    ledger.on_resume(2, 5, 113.0, 1.0)
    assert not train(ledger, 6, 7, 113.0)
    ledger.on_exit(115.5, failed=True)
    ledger.on_resume(3, 5, 118.5, 1.0)
    (cost,) = train(ledger, 6, 11, 118.5)
    assert (cost.epoch, cost.steps_redone) == (3, 7)
    assert cost.seconds == {"stop": 0.5, "start": 4.0, "load": 2.0, "redo": 7.0}


def test_an_exit_and_steps_that_were_not_seen(ledger):
    ledger.on_resume(2, 11, 120.0, 1.0)
    cost = ledger.on_step(14, 123.5, 1.0)
    assert (cost.steps_redone, cost.seconds) == (0, {"stop": 0.0, "start": 9.0, "load": 1.0, "redo": 0.5})


@pytest.mark.parametrize(
    ("failed", "downtime", "counts"), [(False, 5, True), (False, MAX_STOP + 5, False), (True, MAX_STOP + 5, True)]
)
def test_a_long_orderly_stop_is_not_a_restart(ledger, failed, downtime, counts):
    ledger.on_exit(110.0, failed=failed)
    ledger.on_resume(2, 10, 110.0 + downtime, 1.0)
    assert len(train(ledger, 11, 12, 110.0 + downtime)) == counts
    assert ledger.goodput == 12 / (12 + downtime * counts)


def test_a_job_that_finished_or_ran_elsewhere_has_lost_nothing(ledger):
    ledger.on_exit(110.0, failed=True)
    ledger.on_resume(3, 500, 700.0, 1.0)
    assert not train(ledger, 501, 502, 700.0)
    ledger.on_finish()
    ledger.on_resume(4, 502, 710.0, 1.0)
    assert not train(ledger, 503, 504, 710.0)
    assert ledger.goodput == 1


def test_a_clock_that_is_set_back_makes_no_phase_negative(ledger):
    ledger.on_exit(50.0, failed=True)
    ledger.on_resume(2, 10, 40.0, 1.0)
    (cost,) = train(ledger, 11, 11, 40.0)
    assert cost.total == 0


@pytest.mark.parametrize("is_woken", [False, True])
def test_a_hang_costs_the_same_whether_or_not_its_termination_finishes_the_step(is_woken):
    ledger = GoodputLedger()
    ledger.on_resume(1, 0, 0.0, 0.0)
    ledger.on_step(10, 10.0, 1.0)
    if is_woken:
        ledger.on_step(11, 130.0, 1.0)
    ledger.on_exit(131.0, failed=False)
    ledger.on_hang(10.0)
    ledger.on_resume(2, ledger.step, 140.0, 0.0)
    cost = ledger.on_step(ledger.step + 1, 141.0, 1.0)
    assert (cost.seconds["stop"], cost.total, ledger.training_seconds) == (121, 130, 11)


def test_diverged_steps_are_lost_once(ledger):
    ledger.on_divergence(9, 1.0)
    train(ledger, 11, 20, 110.0)
    assert (ledger.goodput, ledger.diverged_seconds) == (8 / 20, 12)
    ledger.on_exit(120.0, failed=True)
    ledger.on_resume(2, 8, 125.0, 1.0)
    assert ledger.goodput == 8 / 25
    train(ledger, 9, 14, 125.0)
    assert ledger.goodput == pytest.approx(14 / 31)
    (cost,) = train(ledger, 15, 21, 131.0)
    assert (cost.steps_redone, cost.total, ledger.diverged_seconds, ledger.goodput) == (12, 17, 0, 21 / 38)


def test_diverged_steps_stay_lost_after_a_long_orderly_stop(ledger):
    ledger.on_divergence(7, 1.0)
    ledger.on_exit(110.0, failed=False)
    ledger.on_resume(2, 6, 1000.0, 1.0)
    train(ledger, 7, 16, 1000.0)
    assert ledger.goodput == 16 / 20


@pytest.mark.parametrize(("was_false_alarm", "goodput"), [(False, 16 / 20), (True, 1)])
def test_a_divergence_that_ends_by_itself(ledger, was_false_alarm, goodput):
    ledger.on_divergence(9, 1.0)
    train(ledger, 11, 12, 110.0)
    ledger.on_recovery(was_false_alarm=was_false_alarm)
    train(ledger, 13, 20, 112.0)
    assert ledger.goodput == goodput


def test_steps_are_redone_from_the_slowest_rank(ledger):
    for step in (10, 9):
        ledger.on_exit(110.0, failed=True, step=step)
    ledger.on_resume(2, 5, 115.0, 1.0)
    (cost,) = train(ledger, 6, 11, 115.0)
    assert cost.steps_redone == 4
