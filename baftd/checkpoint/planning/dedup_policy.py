"""Decide whether a node deduplicates its ranks' tensors, and which of them.

A node may give up full copies for their overhead. `MemoryPolicy` decides the same for their memory. Deduplication is
limited to the tensors whose replicas can be compared and have not been found to differ.

The plan itself is in `dedup.py`, which is imported only when it is needed, because it imports NumPy.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from baftd.checkpoint.planning.node_dedup import DedupPlan, find_replicas
from baftd.checkpoint.serialization.shard import TensorEntry

__all__ = ["NodeSizes", "is_interval_long", "is_worth_switching", "node_sizes", "with_comparisons", "without_unequal"]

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


def without_unequal(
    registered: Mapping[int, Sequence[TensorEntry]],
    on_device: Mapping[int, Collection[int]],
    is_per_rank: Callable[[str], bool],
) -> dict[int, list[TensorEntry]]:
    """Return the entries to plan with. Those that every holder must save are volatile, which no plan shares.

    Fingerprints can be compared only if all holders have the same strides and the same kind of memory.
    """
    forms: dict[tuple[str, object], set[object]] = defaultdict(set)
    for rank, entries in registered.items():
        indices = set(on_device[rank])
        for index, entry in enumerate(entries):
            forms[entry.name, entry.ranges].add((entry.strides, index in indices))
    names = {name for (name, _), found in forms.items() if len(found) > 1 or is_per_rank(name)}
    return {
        rank: [replace(entry, kind="volatile") if entry.name in names else entry for entry in entries]
        for rank, entries in registered.items()
    }


def with_comparisons(plan: DedupPlan, registered: Mapping[int, Sequence[TensorEntry]]) -> DedupPlan:
    """Return the plan with `compared`: the entries that one of their holders does not save in full."""
    shared: set[tuple[str, object]] = set()
    for rank, entries in registered.items():
        whole = {one.entry for one in plan.slices[rank] if one.ranges is None}
        shared.update((one.name, one.ranges) for index, one in enumerate(entries) if one.nbytes and index not in whole)
    compared = {
        rank: [index for index, entry in enumerate(entries) if (entry.name, entry.ranges) in shared]
        for rank, entries in registered.items()
    }
    return replace(plan, compared={rank: indices for rank, indices in compared.items() if indices})
