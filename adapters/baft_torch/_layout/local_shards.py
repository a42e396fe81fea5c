"""Present the shards that a rank holds of a `ShardedTensor` or an embedding table as one plain tensor."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from baft_torch._layout.layout import ShardSpec
from baft_torch._layout.placements import Chunk
from baftd.errors import UnsupportedTensor

__all__ = ["join_shards", "local_shards", "unwrap_sharded"]


def local_shards(tensor: Any) -> list[torch.Tensor]:
    """Return this rank's non-empty shards of a `ShardedTensor`."""
    return [each.tensor for each in tensor.local_shards() if each.tensor.numel()]


def unwrap_sharded(name: str, tensor: Any) -> tuple[torch.Tensor, ShardSpec] | None:
    """Apply `join_shards` to the local shards of a `ShardedTensor`."""
    shards = [(each.tensor, each.metadata.shard_offsets) for each in tensor.local_shards()]
    return join_shards(name, tensor.metadata().size, shards)


def join_shards(
    name: str, shape: Sequence[int], shards: Sequence[tuple[torch.Tensor, Sequence[int]]]
) -> tuple[torch.Tensor, ShardSpec] | None:
    """Return a view that concatenates the shards along dimension 0, and its spec. Return None if all are empty.

    Args:
        name: The tensor's name, for errors.
        shape: The global shape.
        shards: Each local shard, with its offsets in the global tensor.

    Raises:
        UnsupportedTensor: No view covers the shards.
    """
    shards = sorted((each for each in shards if each[0].numel()), key=lambda each: each[0].data_ptr())
    if not shards:
        return None
    first, chunks, rows = shards[0][0], [], 0
    for shard, offsets in shards:
        if len(shards) > 1 and not (
            shard.is_contiguous()
            and shard.shape[1:] == first.shape[1:]
            and shard.untyped_storage() is first.untyped_storage()
            and shard.storage_offset() == first.storage_offset() + rows * first.stride(0)
        ):
            raise UnsupportedTensor(
                f"tensor {name!r} cannot be saved: its {len(shards)} shards on this rank differ in width or are not "
                "adjacent in memory.",
                hint="Place at most one of its shards on each rank.",
            )
        box = tuple((start, start + size) for start, size in zip(offsets, shard.shape, strict=True))
        chunks.append(Chunk(box, ((rows, rows + len(shard)), *((0, size) for size in shard.shape[1:]))))
        rows += len(shard)
    joined = first if len(shards) == 1 else first.detach().as_strided((rows, *first.shape[1:]), first.stride())
    return joined, ShardSpec(tuple(shape), tuple(chunks), registered=True, is_sharded=True)
