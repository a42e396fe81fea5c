"""Describe the host faults in a daemon's status, in the same words for `baftd status`, `doctor` and the web page."""

from __future__ import annotations

from typing import TYPE_CHECKING

from baftd.display import join_limited

if TYPE_CHECKING:
    from baftd.wire.messages import HostFault, StatusReply

__all__ = ["describe_faults", "describe_outage", "has_faults", "peer_faults"]

MAX_PEER_FAULTS = 16
"""Distinct faults of other nodes that are described."""


def has_faults(status: StatusReply) -> bool:
    """Return whether a directory or server is known not to work on any node."""
    return bool(status.faults or status.peer_faults) or status.coordinator_away is not None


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
    """Describe the faults of this node, then those of others, except the one that `describe_outage` covers."""
    own = [fault for fault in status.faults if fault.dependency != "redis" or status.coordinator_away is None]
    groups = [*((fault, [status.node]) for fault in own), *peer_faults(status)]
    shown, omitted = groups[: len(own) + MAX_PEER_FAULTS], groups[len(own) + MAX_PEER_FAULTS :]
    texts = [f"host fault on {join_limited(nodes)}: {fault.message} {fault.hint}".rstrip() for fault, nodes in shown]
    if omitted:
        names = sorted({node for _, nodes in omitted for node in nodes})
        texts.append(f"more host faults on {join_limited(names)}: `baftd status --json` lists them all.")
    return texts


def describe_outage(status: StatusReply, duration: str, effect: str) -> str:
    """Describe an unavailable coordinator: for how long, the cause, the sentence `effect`, and the next step."""
    fault = next((fault for fault in status.faults if fault.dependency == "redis"), None)
    cause = f": {fault.message}" if fault is not None else f" ({status.coordinator_why})."
    hint = fault.hint if fault is not None and fault.hint else "Run `baftd doctor` to diagnose it."
    return f"the coordinator has been unavailable for {duration}{cause} {effect} {hint}"
