"""List the problems in a daemon's status, and rate each job by them, for `baftd status`, `doctor` and the web page."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Literal, NamedTuple

from baftd.inspection.final_save import final_save_warning
from baftd.inspection.node_loss import needs_attention, node_loss_line, survival_line
from baftd.inspection.stragglers import holdback_lines, straggler_warning, unwatched_lines
from baftd.text.display import format_age, join_limited, pluralize

if TYPE_CHECKING:
    from baftd.wire.messages import ClientStatus, HostFault, JobStatus, StatusReply
    from baftd.wire.messages.job_reports import JobProgress

__all__ = [
    "RUNNING_STATES",
    "Issue",
    "daemon_issues",
    "describe_faults",
    "is_degraded",
    "job_health",
    "job_issues",
    "node_issues",
    "node_loss_issue",
    "peer_faults",
    "rank_state",
]

RUNNING_STATES = ("waiting", "starting", "restarting", "stopping", "training", "paused", "stalled")
MAX_PEER_FAULTS = 16
"""Distinct faults of other nodes that are described."""


class Issue(NamedTuple):
    """A problem, or with the severity "note", a risk that is normal. `baftd status` exits with 5 if it is degraded."""

    severity: Literal["degraded", "warning", "note"]
    text: str
    label: str = ""

    def __str__(self) -> str:
        label = self.label or ("degraded" if self.severity == "degraded" else "")
        return f"{label}: {self.text}" if label else self.text


def is_degraded(status: StatusReply) -> bool:
    """Return whether the daemon or any job has a problem that degrades it."""
    names = {*status.progress, *(job.job for job in status.jobs)}
    issues = [*daemon_issues(status), *(issue for name in names for issue in job_issues(status, name))]
    return any(issue.severity == "degraded" for issue in issues)


def job_health(status: StatusReply, name: str) -> Literal["degraded", "warning", "healthy", ""]:
    """Return a job's health, which is empty if it neither trains nor has a problem."""
    job = next((job for job in status.jobs if job.job == name), None)
    state = status.progress[name].state if name in status.progress else ""
    severities = {issue.severity for issue in job_issues(status, name)}
    has_faults = status.faults or status.peer_faults or status.coordinator_away is not None
    if "degraded" in severities or (has_faults and (job is not None or state in RUNNING_STATES)):
        return "degraded"
    incident = status.progress[name].incident if state else None
    if "warning" in severities or state == "failed" or (incident is not None and incident.is_ongoing):
        return "warning"
    return "healthy" if state in ("training", "paused") else ""


def job_issues(status: StatusReply, name: str) -> Iterator[Issue]:
    """Yield the problems of a job, which may have no ranks on this node."""
    if (progress := status.progress.get(name)) is not None:
        if progress.stall:
            yield Issue("degraded", progress.stall, "stalled")
        yield from (Issue("warning", text) for text in progress.warnings)
        yield from _run_issues(progress)
        if (survival := progress.survival) is not None:
            yield Issue("warning" if survival.problem else "note", survival_line(survival))
        if warning := straggler_warning(progress):
            yield Issue("warning", warning, "straggler")
        yield from (Issue("note", text) for text in (*holdback_lines(progress), *unwatched_lines(progress)))
    job = next((job for job in status.jobs if job.job == name), None)
    if (unsaved := status.unsaved.get(name)) and (job is None or unsaved not in job.problems):
        yield Issue("warning", unsaved)
    if job is None:
        return
    if loss := node_loss_issue(status, job):
        yield loss._replace(severity="note") if progress and progress.state == "canceled" else loss
    yield from (Issue("degraded", text, "unprotected") for text in job.problems)
    if dead := [str(client.rank) for client in job.clients if rank_state(job, client) == "dead"]:
        yield Issue("warning", f"died on {status.node}: rank{'s' * (len(dead) > 1)} {join_limited(dead, 16)}")
    if (stall := job.incomplete) is not None:
        yield Issue(
            "degraded" if stall.late else "warning",
            f"no snapshot has completed for {format_age(stall.seconds)} ({stall.steps} in a row); latest failure: "
            f"{stall.why}; run `baftd status` on that rank's node for details",
        )
    if job.copies_on and job.copies_problem:
        yield Issue("warning", job.copies_problem, "reduced redundancy")
    if job.durable_failure:
        yield Issue("warning", job.durable_failure, "not durable")
    if job.final_save is not None and (warning := final_save_warning(job.final_save)):
        yield Issue("warning", warning)


def rank_state(job: JobStatus, client: ClientStatus) -> str:
    """Return a rank's state as it is shown to people, for whom one that was terminated has not died."""
    was_terminated = client.was_terminated or job.outcome == "stopped"  # Older state files record only the latter.
    return "terminated" if client.state == "dead" and was_terminated else client.state


def _run_issues(progress: JobProgress) -> Iterator[Issue]:
    if progress.stale_seconds is not None:
        age = format_age(round(progress.stale_seconds))
        yield Issue("warning", f"the roles and incidents may be {age} old, because Redis cannot be read", "last known")
    elif (run := progress.run) is not None and run.detail and not (progress.outcome and progress.account):
        yield Issue("warning", run.detail, run.state)
    if progress.run is not None and (spares := progress.run.cut_off_spares):
        who = f"{'spares' if len(spares) > 1 else 'spare'} {join_limited(spares)}"
        yield Issue("warning", f"the other nodes have no contact with {who}: check the firewall there", "unavailable")
    if progress.outcome and progress.account:
        yield from (
            Issue("warning", text) for end in progress.account.entries[-1:] if end.status for text in end.evidence
        )
    if progress.outcome == "vanished":
        yield Issue("warning", "no node of the last run reports any more, and none has recorded its end", "vanished")


def node_loss_issue(status: StatusReply, job: JobStatus) -> Issue | None:
    """Describe and rate what the loss of a node would cost a job, if it spans several."""
    if (loss := job.node_loss) is None:
        return None
    unreachable = [node.name for node in status.nodes if not (node.alive or node.retired)]
    progress = status.progress.get(job.job)
    text = node_loss_line(loss, unreachable, progress.slow_senders if progress is not None else ())
    return Issue("degraded" if loss.late else "warning" if needs_attention(loss) else "note", text)


def daemon_issues(status: StatusReply) -> Iterator[Issue]:
    """Yield the problems that affect all jobs."""
    yield from (Issue("degraded", text) for text in describe_faults(status))
    if status.coordinator_away is not None:
        fault = next((fault for fault in status.faults if fault.dependency == "redis"), None)
        cause = f": {fault.message}" if fault is not None else f" ({status.coordinator_why})."
        hint = (fault and fault.hint) or "Run `baftd doctor` to diagnose it. No job can start or restart."
        outage = f"the coordinator has been unavailable for {format_age(status.coordinator_away)}{cause}"
        yield Issue("degraded", " ".join([outage, hint, *_outage_effects(status)]))
    yield from (Issue("degraded", text, "incompatible") for text in status.incompatible)
    if status.disagreement:
        yield Issue("warning", f"settings differ, but must match on all nodes: {status.disagreement}")
    if status.ending:
        text = f"the daemon exits when {status.ending} is durable; `baftd stop --force` stops it without waiting"
        yield Issue("warning", text, "stopping")


def _outage_effects(status: StatusReply) -> Iterator[str]:
    """Yield what an outage of Redis means for each running job."""
    for name, progress in status.progress.items():
        if not progress.has_coordinator:
            queued = pluralize(status.waiting, "report")
            yield f"Job {name} commits nothing until a daemon stands in as its interim coordinator ({queued} queued)."
        elif progress.interim_coordinator:
            yield f"Job {name} keeps committing through its interim coordinator on {progress.interim_coordinator}."


def node_issues(status: StatusReply) -> Iterator[Issue]:
    """Yield warnings about the nodes that are lost or do not answer."""
    if lost := [node.name for node in status.nodes if not (node.alive or node.stopped or node.retired)]:
        advice = "if a lost node is still up, run `baftd start` on it to recover its in-memory checkpoints"
        yield Issue("warning", f"no heartbeat from {join_limited(lost, 16)}: {advice}")
    if silent := list(status.unresponsive):
        yield Issue("warning", f"no answer from {join_limited(silent, 16)}: faults and ranks there are unknown")


def peer_faults(status: StatusReply) -> list[tuple[HostFault, list[str]]]:
    """Return the distinct faults of other nodes, each with the nodes that have it.

    Their Redis faults are left out if this node cannot reach Redis either.
    """
    groups: dict[tuple[str, str], tuple[HostFault, list[str]]] = {}
    for node, faults in status.peer_faults.items():
        for fault in faults:
            if fault.dependency != "redis" or status.coordinator_away is None:
                groups.setdefault((fault.dependency, fault.message), (fault, []))[1].append(node)
    return list(groups.values())


def describe_faults(status: StatusReply) -> list[str]:
    """Describe the faults of this node, then those of others, except an outage of the coordinator."""
    own = [fault for fault in status.faults if fault.dependency != "redis" or status.coordinator_away is None]
    groups = [*((fault, [status.node]) for fault in own), *peer_faults(status)]
    shown, omitted = groups[: len(own) + MAX_PEER_FAULTS], groups[len(own) + MAX_PEER_FAULTS :]
    texts = [f"host fault on {join_limited(nodes)}: {fault.message} {fault.hint}".rstrip() for fault, nodes in shown]
    if omitted:
        names = sorted({node for _, nodes in omitted for node in nodes})
        texts.append(f"more host faults on {join_limited(names)}: `baftd status --json` lists them all.")
    return texts
