"""Cluster membership: the identity, addresses and lease of each node."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from baftd import __version__
from baftd.protocol import PROTOCOL

__all__ = [
    "PROTOCOL_HINT",
    "NodeInfo",
    "NodeLease",
    "describe_protocol_mismatch",
    "describe_settings_mismatch",
    "running_nodes",
]

PROTOCOL_HINT = "End the cluster's jobs and stop all of its daemons, then start them with one version."


@dataclass(frozen=True)
class NodeInfo:
    """A node as registered by its daemon. Empty strings mean "not set". The field names are stored in Redis."""

    name: str
    incarnation: str
    """The node instance ID, which changes whenever the node's memory is lost (`next_incarnation`)."""
    control: str = ""
    """The control address for other daemons, such as `tcp://10.0.0.3:7411`."""
    bulk: str = ""
    """The address from which they fetch shard data, such as `10.0.0.3:7412`."""
    key: str = ""
    """Public CURVE key, 64 hexadecimal digits."""
    domain: str = ""
    """The failure domain, such as a rack, power supply or switch."""
    store: str = ""
    """The ID of its durable directory. Nodes with the same ID share the directory."""
    version: str = ""
    """The baftd version."""
    policy: str = ""
    """The settings that all nodes must share, as text: "interval every step, durable_every 10 min"."""
    protocol: str = str(PROTOCOL)
    """The daemon's `PROTOCOL`."""
    durable_dir: str = ""
    """The path of its durable directory. Releases before 0.3.0 do not register one."""
    marker: str = ""
    """The name of a file that its daemon has written there, by which other nodes tell that directory from a copy."""


@dataclass(frozen=True)
class NodeLease:
    """A registered node and the state of its lease.

    Attributes:
        alive: True while the lease has not expired.
        silent: The seconds since the last heartbeat. It is 0 for a running node until half of its lease has passed.
        stopped: The daemon has announced its shutdown, possibly to restart. `alive` stays True until the lease expires.
    """

    info: NodeInfo
    alive: bool
    silent: float
    stopped: bool = False


def running_nodes(nodes: Iterable[NodeLease]) -> list[NodeInfo]:
    """Return the nodes whose daemons are neither lost nor stopped."""
    return [lease.info for lease in nodes if lease.alive and not lease.stopped]


def describe_protocol_mismatch(node: str, peer: NodeInfo) -> str:
    """Describe why this daemon, named `node`, cannot work with `peer`. Return an empty string if it can."""
    if peer.protocol == str(PROTOCOL):
        return ""
    return (
        f"protocol version mismatch: node {peer.name} runs baftd {peer.version[:64]} (protocol "
        f"{peer.protocol[:16]}), but node {node} runs baftd {__version__} (protocol {PROTOCOL})."
    )


def describe_settings_mismatch(node: str, nodes: Iterable[NodeLease]) -> str:
    """Describe how the settings of `node` differ from other live nodes. Return an empty string if they agree.

    Each daemon calls the coordinator with its own settings, so a job would otherwise alternate between them.
    """
    live = [info for info in running_nodes(nodes) if info.policy]
    own = next((info.policy for info in live if info.name == node), "")
    others: dict[str, list[str]] = {}
    for info in live:
        if own and info.policy != own:
            others.setdefault(info.policy, []).append(info.name)
    if not others:
        return ""
    common = set(own.split(", ")).intersection(*(policy.split(", ") for policy in others))
    descriptions = [
        f"{_differing_settings(policy, common)} on "
        f"{', '.join(names[:4])}{f' and {len(names) - 4} more' if len(names) > 4 else ''}"
        for policy, names in sorted(others.items(), key=lambda item: -len(item[1]))
    ]
    return f"{node} has {_differing_settings(own, common)}, but other nodes have {'; '.join(descriptions[:4])}."


def _differing_settings(policy: str, common: set[str]) -> str:
    """Return the settings in `policy` that are not common to all nodes."""
    return ", ".join(part for part in policy.split(", ") if part not in common) or policy
