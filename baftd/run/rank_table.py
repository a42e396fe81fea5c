"""Compare an Ascend rank table with the assigned node ranks. MindSpore and torch_npu would prefer the table."""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import zip_longest
from pathlib import Path

from baftd.limits import FileLimit
from baftd.system.deadline import call_with_deadline
from baftd.system.input_files import read_limited

_LIMIT = FileLimit("a rank table", 64 << 20)
_NAME_FIELDS = ("server_id", "pod_ip", "container_ip", "host_ip")


def read_servers(path: Path) -> list[set[str]]:
    """Return the addresses and names of each server, in the order of their ranks. Raises `OSError` or `ValueError`."""
    try:
        servers = json.loads(call_with_deadline(path, lambda: read_limited(path, _LIMIT)))["server_list"]
        servers = sorted(servers, key=lambda server: min(int(device["rank_id"]) for device in server["device"]))
    except (KeyError, TypeError, OverflowError, RecursionError) as error:
        raise ValueError("it has no server_list with a rank_id for each device") from error
    if not servers:
        raise ValueError("its server_list is empty")
    return [{str(server[name]) for name in _NAME_FIELDS if server.get(name)} for server in servers]


def find_disagreement(servers: Sequence[set[str]], nnodes: int, nodes: Sequence[str], hosts: Sequence[str]) -> str:
    """Return how a table contradicts the members' names and addresses, or "". The answer is the same on every node."""
    if len(servers) != nnodes:
        return f"its number of servers is {len(servers)}, not {nnodes}"
    if set().union(*servers).isdisjoint([*nodes, *hosts]):  # it uses another network, so its order is unknown
        return ""
    for rank, (server, node, host) in enumerate(zip_longest(servers, nodes, hosts)):
        if server.isdisjoint((node, host)):
            return f"it does not have {node} at node rank {rank}"
    return ""
