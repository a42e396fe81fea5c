"""Check that this daemon can work with the other versions of baftd in its cluster."""

from __future__ import annotations

from collections.abc import Sequence

from baftd import __version__
from baftd.checkpoint.model.membership import (
    FIRST_RELEASE,
    PROTOCOL_HINT,
    NodeLease,
    describe_protocol_mismatch,
    running_nodes,
)
from baftd.daemon.runtime.context import DaemonContext
from baftd.display import join_limited
from baftd.errors import Unreachable, UsageError

__all__ = ["check_cluster", "list_mismatches"]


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
    outdated = [node.name for node in others if node.version == FIRST_RELEASE]
    if outdated and context.settings.durable_incremental:
        raise UsageError(
            f"durable_incremental is on in baftd {__version__} on node {context.node}, but baftd {FIRST_RELEASE} on "
            f"{join_limited(outdated, 8)} cannot restore incremental checkpoints and may delete them.",
            hint="Upgrade all daemons first, then turn durable_incremental on.",
        )


def list_mismatches(context: DaemonContext, nodes: Sequence[NodeLease]) -> list[str]:
    """Describe the running nodes, recent clients and stored jobs whose protocol this daemon does not support."""
    found = (describe_protocol_mismatch(context.node, node) for node in running_nodes(nodes))
    return [*[f"{text} {PROTOCOL_HINT}" for text in found if text][:8], *context.server.mismatches.recent()]
