"""Checks of the limits that only a large cluster reaches. A limit that suffices gives no finding.

Any node can become a job's leader, which talks to all others at once, so every node needs the same limits.
"""

from __future__ import annotations

import resource
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from baftd.cli.doctor.finding import Finding
from baftd.text.display import format_bytes
from baftd.wire.links import DESCRIPTORS_PER_LINK, LISTEN_BACKLOG

__all__ = ["NodeLimits", "check_node_limits", "check_redis_limits", "read_node_limits"]

_REDIS_CONNECTIONS_PER_NODE = 3
"""One each for calls, events and heartbeats."""
_REPLY_BYTES_PER_NODE = 8192
"""An estimate for the largest reply, which describes every shard of a durable checkpoint, with 8 ranks per node."""
_BASE_DESCRIPTORS = 1024
"""An allowance for a daemon's ranks, slots and files."""
_NEARLY_FULL = 0.9


@dataclass(frozen=True)
class NodeLimits:
    """This machine's limits. None means unlimited, or not visible in this container."""

    descriptors: int | None
    listen_backlog: int | None
    neighbors: int | None


def read_node_limits(sysctls: Path = Path("/proc/sys")) -> NodeLimits:
    """Read the limits that a daemon would have if this shell started it."""
    descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return NodeLimits(
        descriptors=None if descriptors == resource.RLIM_INFINITY else descriptors,
        listen_backlog=_read_number(sysctls / "net/core/somaxconn"),
        neighbors=_read_number(sysctls / "net/ipv4/neigh/default/gc_thresh3"),
    )


def _read_number(path: Path) -> int | None:
    try:
        return int(path.read_text())
    except (OSError, ValueError):
        return None


def check_node_limits(nodes: int, limits: NodeLimits) -> list[Finding]:
    """Report this machine's limits that are too low for the leader of `nodes` nodes."""
    findings = []
    for_links = nodes * (DESCRIPTORS_PER_LINK + 1)  # Each node also connects to the leader.
    needed = _BASE_DESCRIPTORS + for_links
    # The general check of the limits covers a cluster whose links are the smaller part.
    if limits.descriptors is not None and limits.descriptors < needed and for_links > _BASE_DESCRIPTORS:
        text = f"the limit is {limits.descriptors}, but leading {nodes} nodes takes about {needed}: restarts may fail"
        value = _with_headroom(needed)
        advice = f"On every node, start the daemon with `ulimit -Hn {value}`, or with systemd's LimitNOFILE={value}."
        findings.append(Finding("cluster descriptors", "warn", text, advice))
    if limits.listen_backlog is not None and limits.listen_backlog < min(nodes, LISTEN_BACKLOG):
        text = (
            f"net.core.somaxconn is {limits.listen_backlog}, but {nodes} nodes connect to their leader at once: "
            "connections may time out during a restart"
        )
        advice = f"On every node, run `sysctl -w net.core.somaxconn={LISTEN_BACKLOG}`, and restart the daemon."
        findings.append(Finding("listen backlog", "warn", text, advice))
    if limits.neighbors is not None and nodes > _NEARLY_FULL * limits.neighbors:
        text = (
            f"the kernel keeps at most {limits.neighbors} neighbors: if the {nodes} nodes share a subnet, their leader "
            "and Redis cannot reach them all"
        )
        command = f"sysctl -w net.ipv4.neigh.default.gc_thresh3={_with_headroom(nodes)}"
        advice = f"On every node and on Redis's host, run `{command}`. With IPv6, do the same for net.ipv6."
        findings.append(Finding("neighbor table", "warn", text, advice))
    return findings


def check_redis_limits(nodes: int, info: Mapping[str, str], config: Mapping[str, str]) -> list[Finding]:
    """Report the server's limits that are too low for `nodes` nodes. Those that it does not reveal are skipped."""
    findings = (_check_clients(nodes, info), _check_backlog(nodes, config), _check_output_buffers(nodes, config))
    return [finding for finding in findings if finding is not None]


def _check_clients(nodes: int, info: Mapping[str, str]) -> Finding | None:
    if "maxclients" not in info:
        return None
    limit = int(info["maxclients"])
    connected = int(info.get("connected_clients", 0))
    needed = nodes * _REDIS_CONNECTIONS_PER_NODE
    if max(needed, connected) <= _NEARLY_FULL * limit:
        return None
    text = f"maxclients is {limit}, {connected} are connected, and {nodes} nodes need {needed}: it refuses any more"
    advice = (
        f"Set `maxclients {_with_headroom(max(needed, connected))}` in redis.conf. Redis lowers that value unless its "
        "own limit on open files is at least 32 higher."
    )
    return Finding("redis clients", "fail" if needed > limit else "warn", text, advice)


def _check_backlog(nodes: int, config: Mapping[str, str]) -> Finding | None:
    if "tcp-backlog" not in config or int(config["tcp-backlog"]) >= nodes:
        return None
    text = f"tcp-backlog is {config['tcp-backlog']}, but {nodes} nodes reconnect at once after an outage: some time out"
    value = _with_headroom(nodes * _REDIS_CONNECTIONS_PER_NODE)
    advice = f"Set `tcp-backlog {value}` in redis.conf and net.core.somaxconn={value} on its host, and restart Redis."
    return Finding("redis backlog", "warn", text, advice)


def _check_output_buffers(nodes: int, config: Mapping[str, str]) -> Finding | None:
    words = config.get("client-output-buffer-limit", "").split()
    if "normal" not in words:
        return None
    limit = int(words[words.index("normal") + 1])
    needed = nodes * _REPLY_BYTES_PER_NODE
    if limit == 0 or limit >= needed:
        return None
    text = (
        f"it disconnects a client whose reply exceeds {format_bytes(limit)}, but with {nodes} nodes one may have about "
        f"{format_bytes(needed)}: durable writes may never finish"
    )
    return Finding("redis buffers", "warn", text, "Set `client-output-buffer-limit normal 0 0 0` in redis.conf.")


def _with_headroom(needed: int) -> int:
    """Return the smallest power of two that is at least twice `needed`."""
    return 1 << (2 * needed - 1).bit_length()
