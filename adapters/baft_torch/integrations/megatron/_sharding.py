"""Convert the entries of Megatron's `sharded_state_dict()` to global names and shard ranges.

The tensors of the legacy `GroupedMLP` are always saved as rank-local. MindSpeed's DualPipeV numbers its layers in its
own way, so some of its tensors may be too.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from math import prod
from typing import Any

import torch
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import ShardedTensor, ShardedTensorFactory

from baft_torch._layout.layout import ShardSpec
from baft_torch._layout.placements import Chunk
from baftd.checkpoint.sharding.ranges import Box, flat_boxes, volume

__all__ = ["NotReshardableError", "describe_tensor", "flat_shard_spec", "global_name"]

_UNINDEXED_LIST = re.compile(r"\b(?:layers|experts)\.(?!\d|experts\.)")


class NotReshardableError(Exception):
    """A tensor's position in a global tensor is unknown or cannot be expressed. The message is a clause."""


def global_name(key: str, indices: Sequence[int]) -> str:
    """Return the name of one layer's or expert's tensor, which Megatron stacks along prepended axes.

    For example, "decoder.layers.mlp.linear_fc1.weight" at (8,) becomes "model.decoder.layers.8.mlp.linear_fc1.weight".
    """
    for index in indices:
        key, found = _UNINDEXED_LIST.subn(rf"\g<0>{index}.", key, count=1)
        if not found:
            key = f"{key}.{index}"
    return f"model.{key}"


def describe_tensor(entry: Any, tensor: torch.Tensor) -> tuple[str, ShardSpec]:
    """Return the global name of `tensor` and this rank's shard, given its entry in the sharded state dict.

    A factory may split the tensor along dimension 0, as for SwiGLU. Pieces with different keys are concatenated along
    that dimension of the global tensor.

    Raises:
        NotReshardableError: The entry does not describe the tensor's memory in this way.
    """
    pieces = [entry]
    if isinstance(entry, ShardedTensorFactory):
        built = entry.build()
        pieces = list(nested_values(built)) if isinstance(built, dict | list) else [built]
    if not pieces or not all(isinstance(piece, ShardedTensor) for piece in pieces):
        raise NotReshardableError("sharded_state_dict() has no ShardedTensor for it")
    pieces.sort(key=lambda piece: piece.data.data_ptr())
    if not _tile(pieces, tensor):
        raise NotReshardableError("sharded_state_dict() transforms it other than by splitting it along dimension 0")
    axes = pieces[0].prepend_axis_num
    name = global_name(entry.key, pieces[0].global_offset[:axes])
    if not tensor.dim():
        return name, ShardSpec((), (Chunk((), ()),), registered=True)
    origins: dict[str, int] = {}
    chunks, global_rows, local_rows = [], 0, 0
    for piece in pieces:
        if piece.key not in origins:
            origins[piece.key] = global_rows
            global_rows += piece.global_shape[axes]
        offset = (origins[piece.key] + piece.global_offset[axes], *piece.global_offset[axes + 1 :])
        local = (local_rows, *(0 for _ in offset[1:]))
        chunks.append(Chunk(_box(offset, piece.local_shape), _box(local, piece.local_shape)))
        local_rows += piece.local_shape[0]
    if chunks != sorted(chunks, key=lambda chunk: chunk.box):
        raise NotReshardableError("its pieces are not stored in the order of the global tensor")
    shape = (global_rows, *pieces[0].global_shape[axes + 1 :])
    return name, ShardSpec(shape, tuple(chunks), registered=True, is_sharded=tensor.numel() < prod(shape))


def flat_shard_spec(spec: ShardSpec, start: int, stop: int) -> ShardSpec:
    """Return the spec of the elements `start:stop` of the flattened local tensor that `spec` describes.

    With tensor parallelism these elements are not one range of the flattened global tensor, so the result lists the
    blocks that they cover. Each block is contiguous in the flat shard.
    """
    chunks, chunk_start, position = [], 0, 0
    for chunk in spec.chunks:
        size = volume(chunk.box)
        first, last = max(start - chunk_start, 0), min(stop - chunk_start, size)
        for box in flat_boxes(chunk.shape, first, last) if first < last else ():
            shifted = tuple((origin + a, origin + b) for (origin, _), (a, b) in zip(chunk.box, box, strict=True))
            chunks.append(Chunk(shifted, ((position, position + volume(box)),)))
            position += volume(box)
        chunk_start += size
    return replace(spec, chunks=tuple(chunks), is_sharded=True)


def _tile(pieces: Sequence[Any], tensor: torch.Tensor) -> bool:
    """Return True if the pieces are consecutive views of all rows of `tensor`, in the same layer and expert."""
    address, axes = tensor.data_ptr(), pieces[0].prepend_axis_num
    for piece in pieces:
        data = piece.data
        if (data.data_ptr(), data.dtype, data.dim()) != (address, tensor.dtype, tensor.dim()):
            return False
        if data.shape[1:] != tensor.shape[1:] or not data.is_contiguous():
            return False
        if piece.prepend_axis_num != axes or piece.global_offset[:axes] != pieces[0].global_offset[:axes]:
            return False
        address += data.nbytes
    return tensor.is_contiguous() and address == tensor.data_ptr() + tensor.nbytes


def _box(offset: Sequence[int], shape: Sequence[int]) -> Box:
    return tuple((int(start), int(start + size)) for start, size in zip(offset, shape, strict=True))
