"""Limit deduplication to the tensors whose replicas can be compared and have not been found to differ."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from baftd.checkpoint.planning.node_dedup import DedupPlan
from baftd.checkpoint.serialization.shard import TensorEntry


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
