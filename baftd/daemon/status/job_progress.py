"""Summarize a job's progress from the reports of all nodes. This module does no I/O.

Every node applies the same rules to the same reports, so `baftd status` and the web page agree everywhere.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import median_high

from msgspec.structs import replace

from baftd.checkpoint.health.node_loss import MIN_SLOW_SECONDS
from baftd.checkpoint.model.membership import NodeLease
from baftd.checkpoint.recovery.planner import format_ranks
from baftd.checkpoint.redundancy.fault_tolerance import fault_tolerance
from baftd.checkpoint.redundancy.placement import name_order
from baftd.checkpoint.redundancy.replica_plan import ReplicaPlan
from baftd.daemon.job.liveness import RUNNING, STALL_TIMEOUT, judge_attempt
from baftd.daemon.status.job_summary import select_summary
from baftd.daemon.status.stragglers import compare_nodes
from baftd.inspection.incidents import select_incident
from baftd.inspection.runs import with_roster
from baftd.supervision.model.roster import Roster
from baftd.text.display import join_limited
from baftd.wire.messages.job_reports import (
    AttemptFailure,
    CommitTimes,
    Holdback,
    IncidentStatus,
    JobProgress,
    JobReport,
    Survival,
)

__all__ = ["STALL_TIMEOUT", "summarize_job", "with_roster"]

_HUNG = "the job makes no steps; see its incident. If it is waiting on purpose, wrap that in `ckpt.paused()`."

MIN_ABORTED = 3
MIN_LAG, MIN_STEP_SHARE = 1.0, 0.5
"""The seconds, and the share of a step, by which a node must usually report after the others."""
MIN_OPEN_SECONDS = 30.0
"""Seconds for which other nodes must have waited for a report that is missing."""
MAX_SLOW_SENDERS = 16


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
        survival=_find_survival(attempt) if state in RUNNING else None,
        stragglers=comparison.stragglers,
        unwatched=comparison.unwatched,
        holdbacks=_find_holdbacks(attempt) if state == "training" and not stall else [],
        slow_senders=_find_slow_senders(attempt),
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


def _find_holdbacks(reports: Mapping[str, JobReport]) -> list[Holdback]:
    """Return the nodes that keep an attempt's steps from being committed, the worst first."""
    times = {node: report.commits for node, report in sorted(reports.items()) if report.commits is not None}
    if len(times) < 2 or not all(report.has_coordinator for report in reports.values()):
        return []
    step_seconds = max(report.step_seconds for report in reports.values())
    # While a report is missing, the other nodes run out of slots, so their skips only follow.
    if missing := list(_missing_nodes(reports, times, max(MIN_OPEN_SECONDS, 3 * step_seconds))):
        return missing
    skipping = sorted(_skipping_nodes(times), key=lambda found: -found.steps)
    late = sorted(_late_nodes(times, max(MIN_LAG, MIN_STEP_SHARE * step_seconds)), key=lambda found: -found.seconds)
    return skipping + late


def _find_slow_senders(reports: Mapping[str, JobReport]) -> list[str]:
    """Return the nodes that a long round of replication still waits for. It may be the job's usual time."""
    slow = (node for node, report in reports.items() if report.sending_seconds > MIN_SLOW_SECONDS / 2)
    return sorted(slow)[:MAX_SLOW_SENDERS]


def _missing_nodes(
    reports: Mapping[str, JobReport], times: Mapping[str, CommitTimes], limit: float
) -> Iterator[Holdback]:
    """Yield the nodes that have trained past a step without reporting it. One that has not may only be waiting."""
    oldest = max(times.values(), key=lambda own: own.open_seconds)
    if oldest.open_seconds < limit:
        return
    for node, own in times.items():
        if own.reported_step < oldest.open_step < reports[node].step:
            text = f"has not reported step {oldest.open_step}, for which others have waited {oldest.open_seconds:.0f} s"
            yield Holdback(node=node, kind="missing", text=text, seconds=oldest.open_seconds)


def _skipping_nodes(times: Mapping[str, CommitTimes]) -> Iterator[Holdback]:
    for node, own in times.items():
        if own.aborted >= MIN_ABORTED:
            text = f"has aborted {own.aborted} of the last {own.decided} snapshots for all nodes ({own.reason})"
            yield Holdback(node=node, kind="skips", text=text, steps=own.aborted)


def _late_nodes(times: Mapping[str, CommitTimes], limit: float) -> Iterator[Holdback]:
    waits = {node: own.wait for node, own in times.items() if own.wait is not None}
    usual = median_high(waits.values()) if waits else 0.0
    for node, wait in waits.items():
        if (lag := usual - wait) >= limit:
            text = f"usually reports its snapshots {lag:.1f} s after the other nodes"
            yield Holdback(node=node, kind="late", text=text, seconds=lag)


def _find_survival(reports: Mapping[str, JobReport]) -> Survival | None:
    """Derive which losses a running attempt survives from where its nodes have put their replicas.

    Claim nothing unless the reports account for all of its ranks.
    """
    nodes = sorted(reports, key=name_order)
    placed = {node: placement for node in nodes if (placement := reports[node].placement) is not None}
    problem = next((f"on {node}: {one.problem}"[:4000] for node, one in placed.items() if one.problem), "")
    ranks = sum(len(reports[node].ranks) for node in placed)
    holders = {holder for one in placed.values() for holder in one.holders}
    if not placed or ranks < max(report.world for report in reports.values()) or not holders <= placed.keys():
        exposed = sorted({one.domain for one in placed.values() if one.problem})
        return Survival(fatal_domains=exposed, problem=problem) if problem else None
    plan = ReplicaPlan(
        "auto",
        peers={node: dict.fromkeys(one.holders, 0) for node, one in placed.items()},
        groups=tuple((node, *one.holders) for node, one in placed.items() if one.parity),
    )
    fatal_sets = fault_tolerance(placed, plan, max_failures=len(placed)).fatal_sets
    position = {node: index for index, node in enumerate(placed)}
    spans = [[position[node] for node in lost] for lost in fatal_sets]
    labels = [{placed[node].domain for node in lost} for lost in fatal_sets]
    fatal = {domain for domains in labels if len(domains) == 1 for domain in domains} - {""}
    return Survival(
        nodes=len(fatal_sets[0]) - 1,
        neighbors=min(max(span) - min(span) for span in spans),
        domains=sorted({one.domain for one in placed.values()} - fatal - {""}),
        fatal_domains=sorted(fatal),
        unlabeled=[node for node, one in placed.items() if not one.domain],
        problem=problem,
    )
