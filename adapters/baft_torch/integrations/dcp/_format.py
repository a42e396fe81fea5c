"""The stored form of a DCP checkpoint.

Each rank stores every item of its local plan, including those that DCP's deduplication assigns to another rank, so that
a restart with the same layout reads only local memory. Tensors are shard entries under their DCP names, with their
global shape and range. Everything else is plain data in the auxiliary state:

    {"dcp": {"format": 1,
             "bytes": {name: the opaque bytes from the planner},
             "metadata": None, or on a rank that planned the save:
                 {"items": {name: None for a byte item, or [dtype, global shape, requires_grad]},
                  "planner_data": ..., "version": ...}}}
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch.distributed.checkpoint.metadata import (
    BytesStorageMetadata,
    ChunkStorageMetadata,
    Metadata,
    StorageMeta,
    TensorProperties,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import WriteItem, WriteItemType

from baft_torch._device.tensors import check_storage
from baft_torch._util.dtypes import dtype_of, tag_of
from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import FormatError, StateTreeError, UnsupportedTensor, UsageError

__all__ = ["LocalShard", "decode_metadata", "describe_shards", "encode_aux_state", "read_aux_state"]

FORMAT = 1


@dataclass
class LocalShard:
    """A tensor to store, and the write items that resolve to it. Tied tensors have several."""

    entry: TensorEntry
    tensor: torch.Tensor
    items: list[WriteItem]


def describe_shards(resolved: Sequence[tuple[WriteItem, torch.Tensor]], world: int) -> list[LocalShard]:
    """Return the shards to store for the tensor items of a plan, in an order that is independent of the plan's.

    Raises:
        UnsupportedTensor: A tensor is not a dense array of the size that its item states.
    """
    counts = Counter(item.index.fqn for item, _ in resolved)
    shards: dict[object, LocalShard] = {}
    for item, tensor in resolved:
        entry = _entry_of(item, tensor, world)
        if not entry.nbytes and 0 not in (entry.global_shape or ()):
            continue  # other ranks hold all elements
        key: object = (entry.name, entry.ranges)
        if entry.nbytes and counts[entry.name] == 1 and type(tensor) in (torch.Tensor, torch.nn.Parameter):
            memory = (tensor.device, tensor.data_ptr(), tensor.stride(), tensor.is_conj(), tensor.is_neg())
            key = (memory, entry.dtype, entry.kind, entry.global_shape, entry.ranges)
        shard = shards.setdefault(key, LocalShard(entry, tensor, []))
        shard.items.append(item)
        if entry.name != shard.entry.name:
            shard.entry = replace(shard.entry, aliases=(*shard.entry.aliases, entry.name))
    return sorted(shards.values(), key=lambda shard: (shard.entry.name, shard.entry.ranges))


def _entry_of(item: WriteItem, tensor: torch.Tensor, world: int) -> TensorEntry:
    name, data, tag = item.index.fqn, item.tensor_data, tag_of(tensor.dtype)
    assert data is not None
    if tag is None or tensor.layout is not torch.strided or tensor.is_nested or tensor.is_meta:
        raise UnsupportedTensor(
            f"tensor {name!r} ({tensor.dtype}, {tensor.layout}, on {tensor.device}) cannot be saved as raw bytes.",
            hint="Store sparse, nested and quantized tensors as their dense components, and materialize meta tensors.",
        )
    if type(tensor) in (torch.Tensor, torch.nn.Parameter):
        check_storage(tensor, name)
    shape = tuple(tensor.shape)
    if shape != tuple(data.chunk.sizes):
        raise UnsupportedTensor(f"tensor {name!r} has shape {shape}, but the save plan says {tuple(data.chunk.sizes)}.")
    offsets = data.chunk.offsets if tensor.numel() else (0,) * len(shape)
    # The daemon rejects a step whose stable replicas differ. DCP allows that for plain tensors, such as BatchNorm's.
    may_differ = world > 1 and item.type is WriteItemType.TENSOR
    return TensorEntry(
        name=name,
        dtype=tag,
        shape=shape,
        nbytes=tensor.numel() * tensor.element_size(),
        kind="volatile" if may_differ else "stable",
        global_shape=tuple(data.size),
        ranges=tuple((start, start + size) for start, size in zip(offsets, shape, strict=True)),
    )


def encode_aux_state(byte_items: dict[str, bytes], metadata: Metadata | None) -> bytes:
    """Encode a rank's byte items and, if it planned the save, DCP's metadata.

    Raises:
        StateTreeError: The planner's metadata is not plain data.
    """
    plain = None
    if metadata is not None:
        items = {
            name: [tag_of(each.properties.dtype), list(each.size), each.properties.requires_grad]
            if isinstance(each, TensorStorageMetadata)
            else None
            for name, each in metadata.state_dict_metadata.items()
        }
        version = getattr(metadata, "version", None)  # absent in torch 2.6
        plain = {"items": items, "planner_data": metadata.planner_data, "version": version}
    try:
        return state_tree.encode({"dcp": {"format": FORMAT, "bytes": byte_items, "metadata": plain}})
    except StateTreeError as error:
        raise StateTreeError(
            f"the DCP metadata cannot be stored: {error.message}",
            hint="Limit planner_data to plain data, and put other objects in the state dict.",
        ) from error


def read_aux_state(tree: Any, what: str) -> Mapping[str, Any]:
    """Return the DCP part of a rank's decoded auxiliary state. `what` names the checkpoint in errors."""
    found = tree.get("dcp") if isinstance(tree, dict) else None
    if not isinstance(found, dict):
        raise UsageError(
            f"{what} was not saved through torch.distributed.checkpoint.",
            hint="Resume it with attach(), or use another job name.",
        )
    if found.get("format") != FORMAT:
        raise FormatError(f"{what} has DCP format {found.get('format')}, expected {FORMAT}.", hint="Upgrade baftd.")
    return found


def decode_metadata(parts: Iterable[Mapping[str, Any]], step: int) -> Metadata:
    """Merge the metadata that one or more ranks stored.

    Every tensor is presented as one chunk. The reader maps it to the saved ranges, and reports any that are missing.
    """
    metadata = Metadata({}, storage_meta=StorageMeta(checkpoint_id=str(step)))
    for part in parts:
        for name, item in part["items"].items():
            metadata.state_dict_metadata[name] = (
                BytesStorageMetadata() if item is None else _tensor_metadata(name, *item)
            )
        data = part["planner_data"]
        if isinstance(data, dict) and isinstance(metadata.planner_data, dict):
            metadata.planner_data = data | metadata.planner_data
        elif metadata.planner_data is None:
            metadata.planner_data = data
        metadata.version = part["version"]
    return metadata


def _tensor_metadata(name: str, tag: str, shape: list[int], requires_grad: bool) -> TensorStorageMetadata:
    dtype, size = dtype_of(tag), torch.Size(shape)
    if dtype is None:
        raise UnsupportedTensor(f"tensor {name!r} has dtype {tag}, which torch {torch.__version__} does not support.")
    chunk = ChunkStorageMetadata(torch.Size([0] * len(size)), size)
    return TensorStorageMetadata(TensorProperties(dtype, requires_grad=requires_grad), size, [chunk])
