"""Describe the roster of a job for `baftd nodes`, `baftd status`, the web page and the metrics."""

from __future__ import annotations

from typing import get_args

from baftd.supervision.model.account import END, Entry
from baftd.supervision.model.roster import Role, Roster
from baftd.text.display import format_age, pluralize
from baftd.wire.messages.job_reports import NodeRole, RunStatus

ROLES: tuple[str, ...] = (*get_args(Role), "unavailable")
RUN_STATES = ("waiting", "starting", "running", "restarting", "stopping", "failed", "over")


def run_outcome(roster: Roster) -> str:
    """Return `JobProgress.outcome`."""
    if roster.phase != "over" or not roster.run:
        return ""
    end = _end_entry(roster)
    return end.outcome if end is not None else "vanished"


def _end_entry(roster: Roster) -> Entry | None:
    """Return the entry that ends the newest run, if its end has been recorded."""
    ends = [entry for entry in roster.account.entries if entry.kind == END]
    return ends[-1] if ends and roster.has_end_entry else None


def describe_run(roster: Roster, now: float | None = None) -> RunStatus:
    """Return the state of a job's newest run and the roles of its nodes. Only evictions outlast a run."""
    reasons = roster.unhealthy | {
        node: f"{one.reason}; {'it can be shut down' if one.has_moved else 'its shards have not moved yet'}"
        for node, one in roster.evicted.items()
    }
    reasons = roster.set_aside | {node: one.reason for node, one in roster.unavailable.items()} | reasons
    nodes = [
        NodeRole(node, role, rank, reasons.get(node, "")[:4000], role == "spare" and node in roster.unavailable)
        for node, (role, rank) in roster.roles().items()
        if roster.phase != "over" or node in roster.evicted
    ]
    nodes.sort(key=lambda one: (ROLES.index(one.label), one.node_rank or 0, one.name))
    missing, deadline = roster.sizes[0] - len(roster.usable()), None
    end = _end_entry(roster)
    if roster.phase == "over" and end is not None and end.outcome == "failed":
        state, detail = "failed", "; ".join(filter(None, (roster.cause, end.reason)))
    elif roster.phase != "over" and (roster.is_canceled or roster.has_end_entry):
        state, detail = "stopping", roster.request.reason if roster.request else "all nodes are leaving"
    elif roster.phase in ("running", "over"):
        state, detail = roster.phase, ""
    elif roster.phase == "forming" and missing > 0:
        state, detail = "waiting", f"the job needs {pluralize(missing, 'more node')} with the same `baftd run`"
        if (deadline := roster.deadline or None) and now is not None:
            detail += f", and reaches its join timeout in {format_age(max(0, round(deadline - now)))}"
    else:
        state, detail = "restarting" if roster.attempts else "starting", roster.cause
    cut_off = [node.name for node in nodes if roster.unavailable_kind(node.name) == "cut_off"]
    return RunStatus(state, detail[:4000], roster.attempts, roster.nnodes, nodes, deadline, _size_note(roster), cut_off)


def _size_note(roster: Roster) -> str:
    (fewest, most), notes = roster.nnodes, []
    if roster.phase == "running" and len(roster.members) < most:
        notes.append(f"shrunken: the job runs on {len(roster.members)} of {most} nodes")
    if roster.phase != "over" and roster.fixed_size and fewest < most:
        notes.append(f"the job cannot reshard, so it needs exactly {pluralize(roster.fixed_size, 'node')}")
    return "; ".join(notes)
