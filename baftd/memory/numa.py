"""Find the CPUs of NUMA nodes, and run a thread on them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

__all__ = ["bound_node", "node_cpus", "parse_list", "run_on_node"]

NODE_DIRECTORY = Path("/sys/devices/system/node")


def node_cpus(node: int, directory: Path = NODE_DIRECTORY) -> set[int]:
    """Return the CPUs of a NUMA node, or an empty set if the node is unknown or has only memory."""
    try:
        return parse_list((directory / f"node{node}" / "cpulist").read_text())
    except OSError:
        return set()


def parse_list(text: str) -> set[int]:
    """Parse a list of CPUs or nodes in the kernel's format, such as "0-3,8"."""
    bounds = (span.partition("-") for span in text.replace(",", " ").split())
    return {number for first, _, last in bounds for number in range(int(first), int(last or first) + 1)}


def bound_node(directory: Path = NODE_DIRECTORY) -> int:
    """Return the NUMA node that this process is bound to, or -1 if it spans several or the host has only one."""
    allowed = os.sched_getaffinity(0)
    nodes: dict[int, set[int]] = {}
    for path in directory.glob("node[0-9]*"):
        with contextlib.suppress(ValueError):
            node = int(path.name.removeprefix("node"))
            if cpus := node_cpus(node, directory):
                nodes[node] = cpus
    ours = [node for node, cpus in nodes.items() if cpus & allowed]
    return ours[0] if len(ours) == 1 and len(nodes) > 1 else -1


@contextlib.contextmanager
def run_on_node(node: int, directory: Path = NODE_DIRECTORY) -> Iterator[None]:
    """Restrict the calling thread to a node's CPUs for the duration of a block, if it may run on any of them.

    Threads that it starts inherit that. Linux takes their new pages from the node for as long as it has free memory.
    """
    allowed = os.sched_getaffinity(0)
    cpus = node_cpus(node, directory) & allowed if node >= 0 else set()
    if cpus:
        _set_affinity(cpus)
    try:
        yield
    finally:
        if cpus:
            _set_affinity(allowed)


def _set_affinity(cpus: set[int]) -> None:
    with contextlib.suppress(OSError):  # Placement is an optimization, and some sandboxes deny it.
        os.sched_setaffinity(0, cpus)
