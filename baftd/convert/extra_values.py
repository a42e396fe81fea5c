"""Find the tensors inside the objects and dicts of `attach(extra=)`, for an export."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from math import prod
from typing import Any

from baftd.checkpoint.serialization.shard import NATIVE_DTYPES, TensorEntry
from baftd.checkpoint.serialization.state_tree import MAGIC, TreeTensor
from baftd.checkpoint.sharding.ranges import full_box
from baftd.convert.consolidate import ConsolidatedTensor, TensorPiece
from baftd.convert.shard_files import ExportContext
from baftd.formats.extra_tensors import dtype_tag, map_leaves, stored_names

__all__ = ["value_tensors"]


def value_tensors(export: ExportContext) -> dict[str, list[ConsolidatedTensor]]:
    """Return the tensors by name: one if the ranks agree, or else each rank's, called "rank<r>.<name>".

    Values with only counters and scalars, such as a generator or a running loss, are left out.
    """
    consolidator = export.consolidator
    stored: set[str] = set()
    inline: dict[str, dict[int, TreeTensor]] = defaultdict(dict)
    for rank, shard in enumerate(export.shards):
        # A session's own caller may store anything as its auxiliary state.
        is_tree = shard.read(shard.image.aux_offset, min(len(MAGIC), shard.image.aux_length)) == MAGIC
        aux_state = shard.aux_state() if is_tree else None
        if isinstance(aux_state, dict) and "format" in aux_state and isinstance(aux_state.get("extra"), dict):
            stored.update(stored_names(aux_state))
            for value, tree in aux_state["extra"].items():
                for name, tensor in _inline_tensors(tree, f"extra.{value}").items():
                    first = next(iter(inline[name].values()), tensor)
                    inline[name][rank] = first if first == tensor else tensor  # keeps one copy of replicas
    found = {}
    for name in stored:
        one = consolidator.global_tensor(name)
        found[name] = consolidator.consolidate([name]) if isinstance(one, str) else [one]
    for name, by_rank in inline.items():
        tensors = [_as_exported(f"rank{rank}.{name}", rank, each) for rank, each in by_rank.items()]
        if name in consolidator.saved:  # another rank has it in its shard, or the model has the same name
            found[name] = consolidator.consolidate([name]) + tensors
        else:
            found[name] = [replace(tensors[0], name=name)] if len(set(map(id, by_rank.values()))) == 1 else tensors
    return dict(sorted(found.items()))


def _inline_tensors(tree: Any, prefix: str) -> dict[str, TreeTensor]:
    found: dict[str, TreeTensor] = {}
    references: list[str] = []

    def add(name: str, leaf: Any) -> None:
        if name in found:
            name += f"~{len(found)}"
        if isinstance(leaf, dict):
            references.append(name)
        elif isinstance(leaf, TreeTensor):
            found[name] = replace(leaf, dtype=dtype_tag(leaf.dtype))
        elif type(leaf).__name__ == "ndarray" and leaf.dtype.kind in "biufc" and leaf.dtype.isnative:
            found[name] = TreeTensor(dtype_tag(leaf.dtype.name), leaf.shape, leaf.tobytes())

    map_leaves(tree, prefix, add)
    has_weights = any(each.shape and each.dtype.startswith(("F", "BF", "C")) for each in found.values())
    return found if references or has_weights else {}


def _as_exported(name: str, rank: int, tensor: TreeTensor) -> ConsolidatedTensor:
    dtype, shape, data = tensor.dtype, tensor.shape, bytes(tensor.data)
    piece = TensorPiece(rank, 0, TensorEntry(name, dtype, shape, len(data), "volatile"), full_box(shape), data=data)
    itemsize = len(data) // prod(shape) if data else NATIVE_DTYPES.get(dtype, 1)
    return ConsolidatedTensor(name, dtype, shape, itemsize, (piece,))
