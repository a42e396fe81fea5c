"""Correct what a job's ranks show with what its `baftd run` has recorded. This module has no I/O."""

from __future__ import annotations

from math import inf

from msgspec.structs import replace

from baftd.inspection.account import final_entry
from baftd.inspection.roles import describe_run, run_outcome
from baftd.supervision.model.account import Account
from baftd.supervision.model.roster import Roster
from baftd.wire.messages.job_reports import JobProgress

_WITH_RANKS = ("training", "paused", "starting", "stalled")


def with_roster(progress: JobProgress, roster: Roster, now: float) -> JobProgress:
    """Add what only `baftd run --nnodes` knows: the roles, the account, and the state of a job without ranks."""
    run, state = describe_run(roster, now), progress.state
    account = roster.account
    if roster.phase == "over":
        end = final_entry(account)
        ended_at = end.at if end else max((at for _, at, _ in roster.events), default=inf)
        progress = _with_outcome(progress, account, run_outcome(roster), now - ended_at)
        return replace(progress, run=run if progress.outcome else replace(run, state="over", detail=""))
    if run.state != "running":
        state = run.state if progress.stale_seconds is None else state
    elif state not in (*_WITH_RANKS, "unknown") and _idle_seconds(progress) > now - roster.started_at:
        state = "starting"
    return replace(progress, state=state, run=run, account=account, stall=progress.stall if state == "stalled" else "")


def with_account(progress: JobProgress, account: Account, now: float, *, is_supervised: bool | None) -> JobProgress:
    """Add the account of a run without a roster. `is_supervised` is None unless it is known whether that is alive."""
    age = now - account.entries[-1].at if account.entries else inf
    if (end := final_entry(account)) is not None or is_supervised is False:
        return _with_outcome(progress, account, end.outcome if end else "vanished", age)
    has_ended = progress.state == "failed" or (progress.state not in _WITH_RANKS and age < _idle_seconds(progress))
    return replace(progress, account=account, state="restarting" if is_supervised and has_ended else progress.state)


def _with_outcome(progress: JobProgress, account: Account, outcome: str, age: float) -> JobProgress:
    """Add how a run has ended `age` seconds ago, unless the job has since run without `baftd run`."""
    has_run_since = progress.state == "finished" if outcome == "vanished" else _idle_seconds(progress) + 1 < age
    if has_run_since or progress.state in _WITH_RANKS:
        return progress
    state = {"terminated": "stopped", "failed": "failed", "canceled": "canceled"}.get(outcome, progress.state)
    step = progress.step or _recorded_step(account)
    return replace(progress, state=state, step=step, account=account, outcome=outcome)


def _recorded_step(account: Account) -> int:
    """Return the step of the newest entry, or 0 if the job has resumed since and may have gone far beyond it."""
    if not account.entries or account.entries[-1].steps_lost is not None:
        return 0
    return account.entries[-1].step


def may_have_vanished(roster: Roster | None, account: Account | None) -> bool:
    """Return whether a job's newest run can have ended without a record of its step."""
    if roster is not None and roster.phase != "over":
        return False
    if account is not None:
        return final_entry(account) is None
    return roster is not None and run_outcome(roster) == "vanished"


def with_last_commit(progress: JobProgress, step: int) -> JobProgress:
    """Add the newest step that the coordinator knows to a vanished run, if none of its nodes can report one."""
    if progress.outcome != "vanished" or progress.nodes:
        return progress
    return replace(progress, step=max(progress.step, step))


def _idle_seconds(progress: JobProgress) -> float:
    """Return the time since a rank last finished a step or failed."""
    ages = [progress.step_age, progress.failure.age if progress.failure else None]
    return min((age for age in ages if age is not None), default=inf)
