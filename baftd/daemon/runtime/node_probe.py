"""Test the connections between this daemon and the others, for `baftd doctor`."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence

from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError
from baftd.settings.addresses import parse_address
from baftd.wire.messages.nodes.status import CapacityReply, CapacityRequest

PROBE_TIMEOUT = 5.0
"""Seconds for another node to answer."""
CALL_BACK_TIMEOUT = PROBE_TIMEOUT + 2.0
MAX_CALL_BACKS = 3
"""The nodes that also test the opposite direction. A node cannot tell by itself that its own ports are blocked."""


async def probe_nodes(context: DaemonContext, nodes: Sequence[NodeLease]) -> dict[str, tuple[int | None, str]]:
    """Return, for each other live node, its free bytes for replicas and any problem in the connections with it."""
    others = [lease.info for lease in nodes if lease.alive and lease.info.name != context.node]
    probes = (_probe_node(context, node, wants_call_back=index < MAX_CALL_BACKS) for index, node in enumerate(others))
    return dict(zip((node.name for node in others), await asyncio.gather(*probes), strict=True))


async def call_back(context: DaemonContext, name: str) -> str:
    """Return why this node does not reach the one that has probed it, or "" if it does or cannot tell."""
    try:
        lease = (await context.coordinator.nodes()).get(name)
    except BaftError as error:  # That node's own status reports an outage of Redis.
        context.log.debug("coordinator_away", why=str(error))
        return ""
    if lease is None:
        return ""
    _, problem = await _probe_node(context, lease.info, wants_call_back=False)
    return problem[:3000]


async def _probe_node(context: DaemonContext, node: NodeInfo, *, wants_call_back: bool) -> tuple[int | None, str]:
    """Query a node's free memory, and test the connection to its bulk transfer port."""
    request = CapacityRequest(node=context.node, wants_call_back=wants_call_back)
    try:
        answer = await context.ask(node.name, request, timeout=CALL_BACK_TIMEOUT if wants_call_back else PROBE_TIMEOUT)
    except BaftError as error:
        return None, error.message
    free = answer.free if isinstance(answer, CapacityReply) else None
    if isinstance(answer, CapacityReply) and answer.call_back_problem:
        return free, f"cannot reach this node: {answer.call_back_problem}"
    try:
        host, port = parse_address(node.bulk)
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, port), PROBE_TIMEOUT)
        writer.close()
    except (OSError, ValueError, asyncio.TimeoutError) as error:
        why = os.strerror(error.errno) if isinstance(error, OSError) and error.errno else "no response"
        return free, f"cannot connect to {node.bulk or 'its bulk transfer port'} from {context.node}: {why}"
    return free, ""
