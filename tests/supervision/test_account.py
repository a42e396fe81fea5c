"""The costs in a job's account, and the calls of `--on-incident`."""

import json

import pytest

from baftd.inspection.account import describe_entry, format_totals
from baftd.run import hook as _hook
from baftd.run.last_step import ExpectedStep
from baftd.supervision.accounting import MAX_ENTRIES, add_end, add_entry, carry_over, on_attempt_end, on_progress
from baftd.supervision.model.account import MAX_STOP, Account, Entry, Exit
from baftd.supervision.model.incident import BadState, Progress
from baftd.supervision.rank_state import RankState
from tests.supervision.roster_run import LEASE, Run


def progress(resumed, step, began, job="j"):
    """Steps take 6 s."""
    times = {"first_step": resumed + 1, "first_at": began + 6, "last_at": began + 6 * (step - resumed)}
    return Progress(job=job, resumed=resumed, step=step, **(times if step > resumed else {}))


def test_each_second_and_step_is_charged_to_one_entry():
    account = Account()
    on_attempt_end(account, 610, [None, progress(0, 101, 0), progress(0, 100, 0), progress(0, 90, 0)])
    add_entry(account, 610, "lost", "")
    on_attempt_end(account, 700)
    add_entry(account, 700, "error", "")
    on_progress(account, progress(50, 50, 0, job="an earlier stage"))
    for step in (97, 98, 99):
        on_progress(account, progress(97, step, 900))
    assert [(one.steps_lost, one.seconds_lost) for one in account.entries] == [(3, 100 + 3 * 6), (0, 200)]


def ended_run(kind, *, has_vanished=False):
    """Its last step, 100, ends at 600 s, and the run 8 s later."""
    account = Account(started_at=1)
    on_attempt_end(account, 605, [progress(0, 100, 0)])
    add_entry(account, 605, kind, "")
    if not has_vanished:
        on_attempt_end(account, 608)
        add_end(account, 608, 1, Exit(status=1, reason=""))
    return account


@pytest.mark.parametrize("has_roster", [True, False])
@pytest.mark.parametrize(
    ("kind", "resumed", "began", "seconds"),
    [
        ("error", 98, 641, 41 + 2 * 6),
        ("error", 98, 9600, 9000 + 2 * 6),
        ("restart", 98, 641, 41 + 2 * 6),
        ("restart", 98, 609 + MAX_STOP, 8 + 2 * 6),
        pytest.param("error", 500, 9600, 8, id="trained_without_baftd_run"),
    ],
)
def test_a_cost_lasts_until_the_next_run_trains(has_roster, kind, resumed, began, seconds):
    shown = ended_run(kind)
    account = shown if has_roster else Account(started_at=620)
    for step in range(resumed, resumed + 3):
        on_progress(account, progress(resumed, step, began))
        shown = account if has_roster else carry_over(shown, account, progress(resumed, resumed, began))
    assert [*shown.earlier, *shown.entries][0].seconds_lost == seconds


@pytest.mark.parametrize("has_vanished", [False, True])
@pytest.mark.parametrize("has_roster", [True, False])
def test_a_failure_of_the_next_run_takes_over_the_idle_time(has_roster, has_vanished):
    shown = ended_run("error", has_vanished=has_vanished)
    account = shown if has_roster else Account(started_at=620)
    on_attempt_end(account, 650)
    add_entry(account, 650, "hang", "")
    on_progress(account, progress(100, 101, 700))
    if not has_roster:
        shown = carry_over(shown, account, progress(100, 100, 700))
    seconds = {entry.kind: entry.seconds_lost for entry in (*shown.earlier, *shown.entries)}
    first_step = 0 if has_roster else 6  # The new run has yet to measure the duration of a step.
    assert (seconds["error"], seconds["hang"]) == (50, 50 + first_step)


@pytest.mark.parametrize(
    ("kind", "resumed", "own_steps", "diverged_steps"),
    [("error", 79, 0, 21), ("error", 75, 4, 21), ("rollback", 90, 0, 10), ("diverged", 75, 25, 0)],
)
def test_diverged_steps_are_not_charged_to_what_ends_their_attempt(kind, resumed, own_steps, diverged_steps):
    account = Account()
    on_attempt_end(account, 605, [progress(0, 100, 0)], [None, BadState(job="j", step=80, good_step=79, reason="")])
    entry = add_entry(account, 605, kind, "")
    on_attempt_end(account, 610)
    second = add_entry(account, 610, "hang", "")
    on_progress(account, progress(resumed, resumed + 1, 620))
    assert (entry.steps_lost, entry.seconds_lost) == (own_steps, 10 + 6 * own_steps)
    assert (entry.diverged_steps, entry.diverged_seconds) == (diverged_steps, 6 * diverged_steps)
    assert (entry.step - entry.steps_redone, second.steps_redone) == (resumed, 0)
    assert sum(total.steps_lost for total in account.totals.values()) == 100 - resumed
    assert account.totals["diverged"].count == 1
    assert format_totals(carry_over(account, Account(started_at=700), None)) == format_totals(account)
    assert (f"after a divergence that cost {diverged_steps} steps" in describe_entry(entry).cost) == (
        kind != "diverged"
    )


def test_the_totals_outlast_the_entries():
    account = Account()
    for number in range(100):
        on_attempt_end(account, 100 * number + 70, [progress(9 * number, 9 * number + 10, 100 * number)])
        add_entry(account, 0, "error", "\udcff" * 5000)
    total = account.totals["error"]
    assert (len(account.entries), total.count, total.steps_lost, total.seconds_lost) == (MAX_ENTRIES, 100, 99, 99 * 46)
    assert len(account.entries[-1].reason.encode()) == 1000


def test_another_node_takes_over_a_notification():
    run = Run("abs", 2)
    run.report("abs", "running", notified=())
    run.end("a")
    assert run.roster.notifiers == {1: run.roster.nodes["b"]}
    run.lose("b")
    assert run.roster.notifiers == {1: run.roster.nodes["s"]}
    run.report("s", "ready", notified=(1,))
    run.turn()
    assert run.roster.notifiers == {}


def test_the_next_run_records_that_all_nodes_had_vanished():
    run = Run("ab", 2)
    run.lose("ab")
    run.join("xy")
    assert run.start(LEASE) == "xy"
    assert [(one.kind, one.status) for one in run.roster.account.entries] == [("end", None)]


def call_hook(command, *reasons):
    warnings = []
    hook = _hook.IncidentHook(command, warnings.append)
    for reason in reasons:
        hook.notify("j", "a", Entry(number=1, at=0, kind="error", reason=reason))
    return hook, warnings


def test_the_hook_reads_literal_text_and_blocks_nothing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    reasons = ["'; touch a; $(touch b) `touch c`\n", "0000:ab:00.0 \u4e2d"]
    hook, warnings = call_hook("until test -e go; do sleep 0.02; done; cat >>log", *reasons)
    (tmp_path / "go").touch()
    hook.close()
    assert [json.loads(line)["reason"] for line in (tmp_path / "log").read_text().splitlines()] == reasons
    assert (warnings, sorted(one.name for one in tmp_path.iterdir())) == ([], ["go", "log"])


def test_a_hook_that_fails_or_hangs_is_reported(monkeypatch):
    hook, warnings = call_hook("exit 3", "x" * 100_000)
    hook.close()
    assert warnings == ["warning: the command of --on-incident exited with status 3."]
    monkeypatch.setattr(_hook, "TIMEOUT", 0.1)
    hook, warnings = call_hook("sleep 1000; true", "")
    hook.close()
    assert "is being killed" in warnings[0]


def test_a_canceled_node_may_be_one_step_ahead_of_the_others():
    for world, is_canceled, needed in [(2, True, 33), (1, True, 34), (2, False, 34)]:
        expected = ExpectedStep([RankState("j", "", 0, world, 1, step=34, epoch=1)], is_canceled=is_canceled)
        assert next(filter(expected.is_met_by, range(40))) == needed
