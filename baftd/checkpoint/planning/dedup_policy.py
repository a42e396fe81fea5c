"""Decide whether a node gives up full copies for their overhead. `MemoryPolicy` decides the same for their memory."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from baftd.checkpoint.planning.node_dedup import DedupPlan, find_replicas
from baftd.checkpoint.serialization.shard import TensorEntry

__all__ = ["NodeSizes", "is_interval_long", "is_worth_switching", "node_sizes"]

MIN_SPEEDUP = 3.0
"""Factor by which deduplication must reduce the busiest rank's bytes to be chosen for overhead alone. With full copies,
a killed rank's step is salvaged from its live replicas, which is worth more than a somewhat shorter interval.
"""
MIN_INTERVAL_STEPS, MIN_INTERVAL_SECONDS = 8, 10.0
"""An automatic snapshot interval below either of these risks too little work to give up full copies."""


class NodeSizes(NamedTuple):
    """The bytes of a node's full copies, as defined by `MemoryPolicy`, and of its largest one."""

    shards: int
    unique: int
    largest: int


def node_sizes(registered: Mapping[int, Sequence[TensorEntry]], aux_capacity: int) -> NodeSizes:
    """Add up the full copies of a node's ranks."""
    sizes = [sum(entry.nbytes for entry in entries) for entries in registered.values()]
    shards = sum(sizes) + len(sizes) * aux_capacity
    replicated = sum(entry.nbytes * len(ranks) for entry, ranks in find_replicas(registered).items())
    return NodeSizes(shards, shards - replicated, max(sizes))


def is_interval_long(every: int, stride: int, step_seconds: float) -> bool:
    """Return whether a snapshot every `every` steps risks enough work to consider deduplication."""
    return every >= MIN_INTERVAL_STEPS * stride and every * step_seconds >= MIN_INTERVAL_SECONDS


def is_worth_switching(sizes: NodeSizes, plan: DedupPlan) -> bool:
    """Return whether `plan` shortens the slowest rank's copy enough."""
    return max(plan.nbytes) * MIN_SPEEDUP <= sizes.largest
