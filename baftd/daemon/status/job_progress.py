"""Summarize a job's progress from the reports of all nodes. This module does no I/O.

Every node applies the same rules to the same reports, so `baftd status` and the web page agree everywhere.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from msgspec.structs import replace

from baftd.checkpoint.model.membership import NodeLease
from baftd.checkpoint.recovery.planner import format_ranks
from baftd.daemon.job.liveness import RUNNING, STALL_TIMEOUT, judge_attempt
from baftd.daemon.status.holdbacks import find_holdbacks, find_slow_senders
from baftd.daemon.status.job_summary import select_summary
from baftd.daemon.status.stragglers import compare_nodes
from baftd.daemon.status.survival import find_survival
from baftd.inspection.incidents import select_incident
from baftd.inspection.runs import with_roster
from baftd.supervision.model.roster import Roster
from baftd.text.display import join_limited
from baftd.wire.messages.job_reports import AttemptFailure, IncidentStatus, JobProgress, JobReport

__all__ = ["STALL_TIMEOUT", "summarize_job", "with_roster"]

_HUNG = "the job makes no steps; see its incident. If it is waiting on purpose, wrap that in `ckpt.paused()`."


def summarize_job(
    reports: Mapping[str, JobReport],
    node: str,
    *,
    is_complete: bool,
    leases: Sequence[NodeLease] = (),
    unresponsive: Collection[str] = (),
    roster: Roster | None = None,
    now: float = 0.0,
) -> JobProgress:
    """Combine the nodes' reports of one job.

    Args:
        reports: The reports by node.
        node: The node that asks. Its own problems are reported separately.
        is_complete: Whether all other nodes have reported their jobs.
        leases: The cluster's nodes, if they are known.
        unresponsive: The live nodes that were asked in vain.
        roster: The job's roster, if it has one.
        now: The Unix time.
    """
    incident = select_incident(roster, (report.incident for report in reports.values()))
    attempt, state, alive, stall, warning = judge_attempt(reports, is_complete=is_complete, leases=leases)
    summary = select_summary(reports, node)
    if not attempt:
        _, step = max(((report.epoch, report.step) for report in reports.values()), default=(0, 0))
        return JobProgress(
            state=state, step=step, alive=alive, incident=incident, goodput=summary.goodput, summary=summary
        )
    if incident is not None and incident.is_ongoing and incident.kind == "hang":
        stall = _HUNG if stall else ""
        warning = ""
    statistics = max(report.bad_statistics for report in attempt.values())
    warnings = [warning, statistics, _describe_remote_problem(attempt, node)]
    if state in RUNNING and not stall:
        warnings.append(_describe_unreported_ranks(attempt, unresponsive))
    if state in RUNNING and node not in attempt:  # A member has its own estimate.
        warnings.append(max(report.replication_problem for report in attempt.values()))
    step_ages = [report.step_age for report in attempt.values() if report.step_age is not None]
    comparison = compare_nodes(attempt if state == "training" else {})
    running = attempt.values() if state in RUNNING else ()
    return JobProgress(
        state="stalled" if stall else state,
        nodes=sorted(attempt),
        world=max(report.world for report in attempt.values()),
        step=max(report.step for report in attempt.values()),
        step_age=min(step_ages, default=None),
        step_seconds=max(report.step_seconds for report in attempt.values()),
        stall=stall[:4000],
        warnings=[text[:4000] for text in warnings if text],
        failure=_select_failure(attempt, incident, now),
        survival=find_survival(attempt) if state in RUNNING else None,
        stragglers=comparison.stragglers,
        unwatched=comparison.unwatched,
        holdbacks=find_holdbacks(attempt) if state == "training" and not stall else [],
        slow_senders=find_slow_senders(attempt),
        has_coordinator=all(report.has_coordinator for report in running),
        interim_coordinator=max((report.interim_coordinator for report in running), default=""),
        epoch=max(report.epoch for report in attempt.values()),
        alive=alive,
        incident=incident,
        goodput=summary.goodput,
        summary=summary,
    )


def _describe_remote_problem(attempt: Mapping[str, JobReport], node: str) -> str:
    """Return the problem of the first node that has one, or an empty string if `node` has a problem of its own."""
    troubled = [name for name, report in attempt.items() if report.problem]
    if not troubled or node in troubled:
        return ""
    first = min(troubled)
    return f"on {first}: {attempt[first].problem}"


def _describe_unreported_ranks(attempt: Mapping[str, JobReport], unresponsive: Collection[str]) -> str:
    """Return a warning if ranks may be on nodes that do not answer. Those may be lost, although their leases last."""
    if not unresponsive:
        return ""
    world = max(report.world for report in attempt.values())
    missing = set(range(world)).difference(*(report.present for report in attempt.values()))
    if not missing:
        return ""
    return f"no report of {format_ranks(missing)}: there is no answer from {join_limited(sorted(unresponsive))}"


def _select_failure(
    attempt: Mapping[str, JobReport], incident: IncidentStatus | None, now: float
) -> AttemptFailure | None:
    """Return the earliest failure that may be a cause, or else the earliest one."""
    failures = [report.failure for report in attempt.values() if report.failure is not None]
    if incident is not None:
        # Only the incident names suspects. The rank that exits first or is furthest behind may only have waited.
        blamed = incident.suspects if incident.kind in ("error", "shared_error", "hardware") else ()
        ended_at = incident.at + STALL_TIMEOUT  # A later failure has a cause of its own.
        causes = [failure for failure in failures if failure.node in blamed or now - failure.age > ended_at]
        has_followed = bool(blamed) or incident.kind in ("hang", "lost")
        failures = causes or [replace(failure, has_followed=has_followed) for failure in failures]
    return max(failures, key=lambda failure: failure.age, default=None)
