"""Plan which part of its registered tensors each rank saves when replicated ranges are deduplicated.

The plan depends only on the registrations of all ranks, so every process computes the same one. `assignment` splits the
ranges and `commit_plan` checks the coverage. A rank saves each of its entries in one of three ways:

    in full     rank-local and volatile tensors, and ranges that only it holds or that were assigned to it whole
    in part     a range of rows that is contiguous in the entry's memory
    not at all  another holder saves it

An entry is split only if every holder stores it as the same row-major range of the global tensor. Deduplication is
skipped for a tensor whose holders have different overlapping ranges or flat ranges, or whose name is ambiguous.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from math import prod

from baftd.checkpoint.planning.assignment import assign_deduplicated
from baftd.checkpoint.planning.commit_plan import CommitPlan
from baftd.checkpoint.planning.node_dedup import DedupPlan
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.layout import Layout
from baftd.checkpoint.sharding.ranges import Box, contains
from baftd.checkpoint.sharding.slicing import EntrySlice

__all__ = ["plan_dedup"]


def plan_dedup(
    registered: Mapping[int, Sequence[TensorEntry]], unsplittable: Mapping[int, Collection[int]]
) -> DedupPlan:
    """Deduplicate the tensors that the ranks of a job have registered.

    Args:
        registered: The entries of every rank.
        unsplittable: For each rank, the indices of entries that cannot be split because they are on a device.

    Raises:
        LayoutError: Ranks disagree about a tensor, or their ranges of it are inconsistent.
    """
    layout = Layout.of_entries(registered, world=len(registered))
    tensor_indices = {
        tensor.name: tensor_index for tensor_index, tensor in enumerate(layout.tensors) if tensor.owner is None
    }
    entry_indices: dict[tuple[int, int, Box], int] = {}
    unsplit: set[int] = set()
    no_dedup: set[int] = {
        tensor_index
        for tensor in layout.tensors
        if tensor.owner is not None and (tensor_index := tensor_indices.get(tensor.name)) is not None
    }
    saved_in_full: dict[int, list[int]] = defaultdict(list)
    for rank, entries in registered.items():
        for entry_index, entry in enumerate(entries):
            tensor_index = None if entry.ranges is None else tensor_indices.get(entry.name)
            if tensor_index is None or entry.ranges is None or not layout.tensors[tensor_index].replicated:
                saved_in_full[rank].append(entry_index)
                continue
            if len(entry.ranges) != len(entry.global_shape or ()) or entry.nbytes % max(1, prod(entry.shape)):
                no_dedup.add(tensor_index)
            if entry.aliases or entry.strides is not None or entry_index in unsplittable.get(rank, ()):
                unsplit.add(tensor_index)
            entry_indices[rank, tensor_index, entry.ranges] = entry_index
    for tensor_index in tensor_indices.values():
        tensor = layout.tensors[tensor_index]
        if any((rank, tensor_index, cell.box) not in entry_indices for cell in tensor.cells() for rank in cell.holders):
            no_dedup.add(tensor_index)
    for (rank, tensor_index, _), entry_index in entry_indices.items():
        if tensor_index in no_dedup:
            saved_in_full[rank].append(entry_index)
    plan = CommitPlan.of(assign_deduplicated(layout, unsplit=unsplit, no_dedup=no_dedup))
    slices: list[tuple[EntrySlice, ...]] = []
    for rank in sorted(registered):
        rank_slices = [EntrySlice(entry_index, None) for entry_index in saved_in_full[rank]]
        for tensor_index, box in plan.assignment.ranges_of(rank):
            tensor = layout.tensors[tensor_index]
            if tensor.owner is not None or not tensor.replicated or tensor_index in no_dedup:
                continue  # Already included in full.
            cell = next(cell.box for cell in tensor.cells() if contains(cell.box, box))
            rank_slices.append(EntrySlice(entry_indices[rank, tensor_index, cell], None if cell == box else box))
        slices.append(tuple(sorted(rank_slices, key=lambda item: (item.entry, item.ranges or ()))))
    return DedupPlan(plan.digest, tuple(slices), plan.assignment.loads)
