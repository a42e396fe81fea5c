"""The JSON documents that the web page renders. They are private to the page and may change in any release.

Fields are copied one by one, so that nothing is published by accident, and all free text is redacted.
"""

from __future__ import annotations

import bisect
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from baftd.daemon.http.redaction import Redactor
from baftd.daemon.runtime.activity import JobActivity
from baftd.inspection.account import all_entries, describe_entry, format_totals
from baftd.inspection.health import (
    RUNNING_STATES,
    Issue,
    daemon_issues,
    job_health,
    job_issues,
    node_issues,
    rank_state,
)
from baftd.inspection.incidents import incident_title
from baftd.inspection.stragglers import holdback_lines, unwatched_lines
from baftd.supervision.model.account import END, Account
from baftd.wire.messages import JobStatus, ListReply, NodeStatus, StatusReply

__all__ = ["checkpoints_view", "daemon_view", "jobs_view", "nodes_view"]

Json = dict[str, Any]


MAX_NODES = 256
MAX_CHECKPOINTS = 100


def _issues_view(issues: Iterable[Issue], redact: Redactor) -> list[Json]:
    """Format the problems as sentences, except those that an earlier one quotes."""
    rows: list[Json] = []
    for issue in issues:
        if issue.severity != "note" and not any(redact(issue.text) in row["text"] for row in rows):
            text = redact(str(issue) if issue.label else issue.text)
            rows.append({"severity": issue.severity, "text": text[:1].upper() + text[1:]})
    return rows


# ---------------------------------------------------------------- the daemon and the cluster


def daemon_view(status: StatusReply, redact: Redactor, *, stopping: bool) -> Json:
    """Describe the daemon and the problems that affect all of its jobs."""
    issues = [*daemon_issues(status), *node_issues(status)]
    if stopping and not status.ending:
        issues.append(Issue("warning", "The daemon is stopping."))
    return {
        "node": status.node,
        "version": status.version,
        "pid": status.pid,
        "uptime": status.uptime,
        "rss_bytes": status.rss_bytes,
        "coordinator": redact(status.coordinator),
        "durable": redact(status.durable_dir),
        "issues": _issues_view(issues, redact),
    }


def _node_state(node: NodeStatus) -> str:
    return "alive" if node.alive else "retired" if node.retired else "stopped" if node.stopped else "lost"


def nodes_view(status: StatusReply) -> Json:
    """List this node, then the nodes that are down, then the others, and count them by state."""
    if not status.nodes:  # a single node, or the coordinator is unreachable
        row = {"name": status.node, "state": "alive", "version": status.version}
        return {"nodes": [row], "node_counts": {} if status.coordinator_away is not None else {"alive": 1}}
    ordered = sorted(
        status.nodes, key=lambda node: (node.name != status.node, node.retired, node.alive, node.stopped, node.name)
    )
    rows = [
        {
            "name": one.name,
            "state": _node_state(one),
            "version": one.version,
            "domain": one.domain,
            "silent": one.silent,
        }
        for one in ordered[:MAX_NODES]
    ]
    return {"nodes": rows, "node_counts": Counter(map(_node_state, status.nodes))}


# ---------------------------------------------------------------- jobs


def jobs_view(
    records: Sequence[JobActivity], remote: Sequence[str], status: StatusReply, redact: Redactor
) -> list[Json]:
    """Describe the jobs that need attention, then the running ones, this node's first, then the recently ended."""

    def order(record: JobActivity) -> tuple[bool, bool, float, str]:
        is_running = status.progress[record.name].state in RUNNING_STATES
        return not is_running, record.name in remote, 0.0 if is_running else -(record.ended_at or 0.0), record.name

    every = [*records, *(JobActivity(name=name, updated_at=0.0) for name in remote)]
    jobs = [_job_view(record, status, redact) for record in sorted(every, key=order)]
    return sorted(jobs, key=lambda job: not job["needs_attention"])


def _job_view(record: JobActivity, status: StatusReply, redact: Redactor) -> Json:
    """Describe one job, which may have no memory on this node."""
    job, progress = next((job for job in status.jobs if job.job == record.name), None), status.progress[record.name]
    account, failure, incident = progress.account, None, None
    if (first := progress.failure) is not None and not first.has_followed:
        failure = {"rank": first.rank, "node": first.node, "step": first.step, "error": redact(first.error)}
    if progress.incident is not None and progress.incident.is_ongoing:
        incident = {"title": incident_title(progress.incident), "reason": redact(progress.incident.reason)}
    summary = progress.summary
    tiers = {tier: {"step": saved.step, "saved_at": saved.saved_at} for tier, saved in summary.checkpoints.items()}
    roles = sorted(
        progress.run.nodes if progress.run else (), key=lambda one: (one.name != status.node, one.role == "member")
    )
    health = job_health(status, record.name)
    return {
        "name": record.name,
        "roles": [
            {"name": one.name, "role": one.label, "node_rank": one.node_rank, "reason": redact(one.reason)}
            for one in roles[:MAX_NODES]
        ],
        "role_counts": Counter(one.label for one in roles),
        "state": progress.outcome or progress.state,
        "health": health,
        "needs_attention": health in ("degraded", "warning") or progress.outcome in ("failed", "vanished"),
        "failure": failure,
        "incident": incident,
        "account": account and _account_view(account, redact),
        "size_note": progress.run and progress.run.size_note,
        "is_remote": status.node not in progress.nodes and (bool(progress.nodes) or not record.updated_at),
        "step_age": progress.step_age,
        "nodes": progress.nodes[:MAX_NODES],
        "issues": _issues_view(job_issues(status, record.name), redact),
        "notes": [*map(redact, holdback_lines(progress)), *unwatched_lines(progress)],
        "step": progress.newest_step,
        "world": job.world if job is not None else progress.world,
        "memory_bytes": job.slot_bytes if job is not None else 0,
        "ended_at": record.ended_at if record.state == progress.state else None,
        "tiers": tiers,
        "resume_step": summary.resume_step,
        "diverged": summary.diverged,
        "diverged_from": summary.diverged_from,
        "overhead": record.overhead,
        "overhead_measured": record.overhead_measured,
        "interval_steps": record.interval_steps,
        "step_seconds": progress.step_seconds,
        "restarts": summary.restarts,
        "goodput": summary.goodput,
        "goodput_from": summary.partial_from,
        "lost_seconds": summary.restart_seconds,
        "diverged_seconds": summary.diverged_seconds,
        "events": _events_view(record, account, redact),
        "ranks": _ranks_view(job) if job is not None else [],
    }


def _account_view(account: Account, redact: Redactor) -> Json:
    """List the entries, newest first."""
    rows = [
        row._replace(reason=redact(row.reason), evidence=(*map(redact, row.evidence),), action=redact(row.action))
        for row in map(describe_entry, reversed(all_entries(account)))
    ]
    return {"rows": [row._asdict() for row in rows], "totals": format_totals(account)}


def _events_view(record: JobActivity, account: Account | None, redact: Redactor) -> list[Json]:
    """List starts, resumes, failures and their costs, newest first. Deaths between two resumes are one failure.

    A failure that the account describes is left out, and so is its cost.
    """
    resume_times = [resume.at for resume in record.resumes]

    def attempt_at(at: float) -> int:
        return bisect.bisect(resume_times, at)

    described = {attempt_at(entry.at) for entry in all_entries(account) if entry.kind != END}
    events: list[Json] = [
        {"kind": "death", "at": death.at, "step": death.step, "ranks": [death.rank], "error": redact(death.error)}
        for death in record.deaths
        if attempt_at(death.at) not in described
    ]
    for resume in record.resumes:
        kind = "start" if resume.tier == "none" else "resume"
        events.append(
            {"kind": kind, "at": resume.at, "step": resume.step, "tier": resume.tier, "seconds": resume.seconds}
        )
    events += [
        {"kind": "cost", "at": cost.at, "steps_redone": cost.steps_redone, "seconds": cost.seconds}
        | {"breakdown": cost.breakdown}
        for cost in record.ledger.restarts
        if attempt_at(cost.at) - 1 not in described
    ]
    merged: list[Json] = []
    for event in sorted(events, key=lambda event: event["at"]):
        if merged and event["kind"] == merged[-1]["kind"] == "death":
            merged[-1]["ranks"] = list(dict.fromkeys(merged[-1]["ranks"] + event["ranks"]))
        else:
            merged.append(event)
    return merged[::-1]


def _ranks_view(job: JobStatus) -> list[Json]:
    pacing = {one.rank: one for one in job.pacing.ranks} if job.pacing is not None else {}
    rows = []
    for client in job.clients:
        row: Json = {"rank": client.rank, "pid": client.pid, "state": rank_state(job, client)}
        if (measured := pacing.get(client.rank)) is not None:
            copied = measured.in_windows + measured.outside + measured.at_fence
            row["snapshot_bytes"] = measured.bytes
            row["in_bubbles"] = measured.in_windows / copied if copied else None
            row["stall_seconds"] = measured.held_seconds or None
        rows.append(row)
    return rows


# ---------------------------------------------------------------- checkpoints


def checkpoints_view(listing: ListReply, listed_at: float, redact: Redactor) -> Json:
    """Describe the newest checkpoints of a job, and what could not be listed."""
    issues: list[Issue] = []
    if listing.durable_problem:
        issues.append(Issue("degraded", f"The durable tier could not be listed: {listing.durable_problem}"))
    if listing.absent:
        issues.append(Issue("warning", f"Some nodes could not be listed: {listing.absent}"))
    rows = [
        {
            "step": row.step,
            "epoch": row.epoch,
            "tiers": row.tiers,
            "bytes": row.bytes,
            "state": row.state,
            "reason": redact(row.reason),
            "pins": row.pins,
        }
        for row in listing.rows[:MAX_CHECKPOINTS]
    ]
    return {"rows": rows, "total": len(listing.rows), "listed_at": listed_at, "issues": _issues_view(issues, redact)}
