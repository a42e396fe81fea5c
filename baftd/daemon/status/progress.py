"""Summarize a job's progress from the reports of all nodes. This module does no I/O.

Every node applies the same rules to the same reports, so `baftd status` and the web page agree everywhere.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf

from msgspec.structs import replace

from baftd.checkpoint.model._account import Account
from baftd.checkpoint.model._roster import Roster
from baftd.checkpoint.model.membership import NodeLease
from baftd.daemon.job._liveness import RUNNING, STALL_TIMEOUT, judge_attempt
from baftd.daemon.status._stragglers import find_stragglers
from baftd.daemon.status._survival import find_survival
from baftd.inspection._account import final_entry, outcome_of
from baftd.inspection._incidents import select_incident
from baftd.inspection._roles import describe_run, run_outcome
from baftd.wire.messages.progress import JobProgress, JobReport

__all__ = ["STALL_TIMEOUT", "summarize_job", "with_roster"]

_WITH_RANKS = (*RUNNING, "starting", "stalled")
_HUNG = "the job makes no steps; see its incident. If it is waiting on purpose, wrap that in `ckpt.paused()`."


def summarize_job(
    reports: Mapping[str, JobReport],
    node: str,
    *,
    is_complete: bool,
    leases: Sequence[NodeLease] = (),
    roster: Roster | None = None,
    now: float = 0.0,
) -> JobProgress:
    """Combine the nodes' reports of one job.

    Args:
        reports: The reports by node.
        node: The node that asks. Its own problems are reported separately.
        is_complete: Whether all other nodes have reported their jobs.
        leases: The cluster's nodes, if they are known.
        roster: The job's roster, if it has one.
        now: The Unix time.
    """
    incident = select_incident(roster, (report.incident for report in reports.values()))
    attempt, state, alive, stall, warning = judge_attempt(reports, is_complete=is_complete, leases=leases)
    if not attempt:
        step = max(((one.epoch, one.step) for one in reports.values()), default=(0, 0))[1]
        return JobProgress(state=state, step=step, alive=alive, incident=incident)
    problems = [f"on {name}: {one.problem}" for name, one in sorted(attempt.items()) if one.problem and name != node]
    has_own_problem = node in attempt and bool(attempt[node].problem)
    failures = [report.failure for report in attempt.values() if report.failure is not None]
    # Only the incident names suspects. The rank that exits first or is furthest behind may only have waited.
    if incident is not None:
        blamed = incident.suspects if incident.kind in ("error", "shared_error", "hardware") else ()
        causes = [one for one in failures if one.node in blamed or now - one.age > incident.at + STALL_TIMEOUT]
        has_followed = bool(blamed) or incident.kind in ("hang", "lost")
        failures = causes or [replace(one, has_followed=has_followed) for one in failures]
        if incident.is_ongoing and incident.kind == "hang":
            stall, warning = stall and _HUNG, ""
    return JobProgress(
        state="stalled" if stall else state,
        nodes=sorted(attempt),
        world=max(report.world for report in attempt.values()),
        step=max(report.step for report in attempt.values()),
        step_age=min((one.step_age for one in attempt.values() if one.step_age is not None), default=None),
        step_seconds=max(report.step_seconds for report in attempt.values()),
        stall=stall[:4000],
        warnings=[text[:4000] for text in (warning, *problems[: 0 if has_own_problem else 1]) if text],
        failure=max(failures, key=lambda failure: failure.age, default=None),
        survival=find_survival(attempt) if state in RUNNING else None,
        stragglers=find_stragglers(attempt) if state == "training" else [],
        epoch=max(report.epoch for report in attempt.values()),
        alive=alive,
        incident=incident,
    )


def with_roster(progress: JobProgress, roster: Roster, now: float) -> JobProgress:
    """Add what only `baftd run --nnodes` knows: the roles, the account, and the state of a job without ranks."""
    run, state = describe_run(roster, now), progress.state
    # A daemon of 0.4.0 keeps no account.
    account = roster.account if roster.account.entries or not (roster.failures or run.state == "failed") else None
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
        return _with_outcome(progress, account, outcome_of(end.status, end.reason) if end else "vanished", age)
    has_ended = progress.state == "failed" or (progress.state not in _WITH_RANKS and age < _idle_seconds(progress))
    return replace(progress, account=account, state="restarting" if is_supervised and has_ended else progress.state)


def _with_outcome(progress: JobProgress, account: Account | None, outcome: str, age: float) -> JobProgress:
    """Add how a run has ended `age` seconds ago, unless the job has since run without `baftd run`."""
    has_run_since = progress.state == "finished" if outcome == "vanished" else _idle_seconds(progress) + 1 < age
    if has_run_since or progress.state in _WITH_RANKS:
        return progress
    state = {"terminated": "stopped", "failed": "failed", "canceled": "canceled"}.get(outcome, progress.state)
    step = progress.step or (account.entries[-1].step if account and account.entries else 0)
    return replace(progress, state=state, step=step, account=account, outcome=outcome)


def _idle_seconds(progress: JobProgress) -> float:
    """Return the time since a rank last finished a step or failed."""
    ages = [progress.step_age, progress.failure.age if progress.failure else None]
    return min((age for age in ages if age is not None), default=inf)
