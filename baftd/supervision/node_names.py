"""Name nodes in incidents and in the roster's events."""

from __future__ import annotations

from collections.abc import Collection

from baftd.text.display import join_limited


def name_nodes(nodes: Collection[str]) -> str:
    """Return "node a" or "nodes a, b"."""
    return f"{'nodes' if len(nodes) > 1 else 'node'} {join_limited(list(nodes))}"
