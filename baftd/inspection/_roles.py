"""Describe the roster of a job for `baftd nodes`, `baftd status`, the web page and the metrics."""

from __future__ import annotations

from typing import get_args

from baftd.checkpoint.model._roster import Role, Roster
from baftd.display import pluralize
from baftd.wire.messages.progress import NodeRole, RunStatus

ROLES: tuple[Role, ...] = get_args(Role)
RUN_STATES = ("waiting", "starting", "running", "restarting", "failed", "over")


def describe_run(roster: Roster) -> RunStatus:
    """Return the state of a job's newest run and the roles of its nodes. Only evictions outlast a run."""
    reasons = roster.unhealthy | {
        node: f"{one.reason}; {'it can be shut down' if one.has_moved else 'its shards have not moved yet'}"
        for node, one in roster.evicted.items()
    }
    reasons = roster.set_aside | reasons
    nodes = [
        NodeRole(node, role, rank, reasons.get(node, "")[:4000])
        for node, (role, rank) in roster.roles().items()
        if roster.phase != "over" or node in roster.evicted
    ]
    nodes.sort(key=lambda one: (ROLES.index(one.role), one.node_rank or 0, one.name))
    missing = roster.nnodes[0] - sum(one.role in ("member", "spare") for one in nodes)
    run, status, reason = roster.result
    if roster.phase == "over" and status and run == roster.run:
        state, detail = "failed", f"{roster.cause}; {reason}"
    elif roster.phase in ("running", "over"):
        state, detail = roster.phase, ""
    elif roster.phase == "forming" and missing > 0:
        state, detail = "waiting", f"the job needs {pluralize(missing, 'more node')} with the same `baftd run`"
    else:
        state, detail = "restarting" if roster.attempts else "starting", roster.cause
    return RunStatus(state, detail[:4000], roster.attempts, roster.nnodes, nodes)
