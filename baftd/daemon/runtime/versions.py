"""Check that this daemon can work with the trainers on its node and the daemons of its cluster."""

from __future__ import annotations

from collections.abc import Sequence

from baftd import __version__
from baftd.checkpoint.model.membership import (
    PROTOCOL_HINT,
    NodeLease,
    describe_protocol_mismatch,
    running_nodes,
)
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import Unreachable, UsageError
from baftd.memory.arena import ArenaRoot
from baftd.protocol import PROTOCOL
from baftd.text.display import format_trainers

__all__ = ["check_cluster", "check_trainers", "list_mismatches"]


def check_trainers(root: ArenaRoot) -> None:
    """Raise `UsageError` if trainers of another protocol are alive. Call it before anything is changed.

    This daemon could never serve them, and would keep the one that can from starting. They would train on unsaved.
    """
    if not root.check():
        return
    pids: dict[str, list[int]] = {}
    protocols: set[int] = set()
    for job in root.jobs():
        for _, holder in root.job(job).held_locks():
            if holder.protocol != PROTOCOL:
                pids.setdefault(job, []).append(holder.pid)
                protocols.add(holder.protocol)
    if pids:
        raise UsageError(
            f"version {__version__} (protocol {PROTOCOL}) cannot save the trainers of {format_trainers(pids)}, which "
            f"use protocol {min(protocols)}. They are training without checkpoints.",
            hint="To lose no step, stop this version's daemons on all nodes, and go back to the installation that the "
            "trainers use. Run its `baftd start`, and wait until its `baftd list` shows a new step. Then end each job "
            "with its `baftd cancel --job JOB`, or without `baftd run` with SIGTERM, which saves the last step. Then "
            "run `baftd stop`, and start this version.",
        )


async def check_cluster(context: DaemonContext) -> None:
    """Raise `UsageError` if this daemon must not join the running nodes. Call it before any job is opened.

    While Redis is unreachable nothing is checked. Incompatible nodes are then refused when they are contacted.
    """
    if not context.coordinator.is_multi_node or not context.coordinator.health().reachable:
        return
    try:
        others = [node for node in running_nodes(await context.coordinator.nodes()) if node.name != context.node]
    except Unreachable as error:
        context.log.warning("versions_not_checked", why=str(error))
        return
    for node in others:
        if mismatch := describe_protocol_mismatch(context.node, node):
            raise UsageError(mismatch, hint=PROTOCOL_HINT)


def list_mismatches(context: DaemonContext, nodes: Sequence[NodeLease]) -> list[str]:
    """Describe the running nodes, recent clients and stored jobs whose protocol this daemon does not support."""
    found = (describe_protocol_mismatch(context.node, node) for node in running_nodes(nodes))
    return [*[f"{text} {PROTOCOL_HINT}" for text in found if text][:8], *context.server.mismatches.recent()]
