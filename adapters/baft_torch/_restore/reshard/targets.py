"""Destinations for resharded data: live tensors filled in place, and new tensors for missing optimizer state."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import prod

import torch
from torch.autograd.graph import increment_version

from baft_client.restore.checkpoint_reader import SavedShards
from baft_torch._device.tensors import collapse_expanded, local_tensor
from baft_torch._layout.placements import Chunk
from baftd.checkpoint.planning.reshard import ReadPlan, ReadRequest
from baftd.checkpoint.sharding.ranges import volume

__all__ = ["Target"]


@dataclass(eq=False)
class Target:
    """One tensor to fill. `make` returns or allocates it at load time, and `chunks` are regions of its local tensor."""

    name: str
    saved_name: str
    """The name to look up in the checkpoint."""
    make: Callable[[], torch.Tensor]
    wanted: list[ReadRequest] = field(default_factory=list)
    chunks: list[Chunk] = field(default_factory=list)
    """One chunk for each element of `wanted`."""
    fills: list[ReadPlan] = field(default_factory=list)
    """One read plan for each element of `wanted`, set during planning."""

    @classmethod
    def create(
        cls,
        name: str,
        make: Callable[[], torch.Tensor],
        chunks: Iterable[Chunk],
        *,
        saved_name: str,
        dtype: str,
        shape: tuple[int, ...],
        itemsize: int,
        from_rank: int | None = None,
    ) -> Target:
        """Create a target. `shape` is the global shape; see `ReadRequest` for `from_rank`."""
        target = cls(name, saved_name, make)
        for chunk in chunks:
            if volume(chunk.box):
                target.wanted.append(ReadRequest(saved_name, dtype, shape, chunk.box, itemsize, from_rank))
                target.chunks.append(chunk)
        return target

    def fill(self, reader: SavedShards) -> torch.Tensor:
        """Copy the saved bytes into the tensor and return it."""
        tensor = self.make()
        local = collapse_expanded(local_tensor(tensor, self.name), self.name)
        for fill, part in zip(self.fills, self.chunks, strict=True):
            _fill(reader, fill, local[part.slices] if part.slices else local)
        if self.fills and not tensor.is_inference():
            increment_version(tensor)
            increment_version(local)  # a DTensor's local tensor has its own counter
        return tensor


def _fill(reader: SavedShards, fill: ReadPlan, view: torch.Tensor) -> None:
    if view.device.type == "cpu" and view.is_contiguous() and not view.is_conj() and not view.is_neg():
        reader.read(fill, view.data_ptr())
        return
    fresh = torch.empty(tuple(view.shape), dtype=view.dtype, device="cpu")
    assert fresh.numel() == prod(stop - start for start, stop in fill.request.box), fill.request.name
    reader.read(fill, fresh.data_ptr())
    with torch.no_grad():
        view.copy_(fresh)
