"""Destinations for resharded data: live tensors filled in place, and new tensors for missing optimizer state."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import prod
from typing import Protocol

import torch
from torch.autograd.graph import increment_version

from baft_torch._placements import Part
from baft_torch._tensors import plain, reduced
from baftd.checkpoint.planning.reshard import Fill, Wanted
from baftd.checkpoint.sharding.ranges import volume

__all__ = ["Reader", "Target"]


class Reader(Protocol):
    """The part of `baft_client.restore.checkpoint_reader.SavedShards` that reads tensor data."""

    def read(self, fill: Fill, address: int) -> None:
        """Copy the regions in `fill` into the row-major buffer for its box at `address`."""


@dataclass(eq=False)
class Target:
    """One tensor to fill. `make` returns or allocates it at load time, and `chunks` are regions of its local tensor."""

    name: str
    asked: str
    """The name to look up in the checkpoint."""
    make: Callable[[], torch.Tensor]
    wanted: list[Wanted] = field(default_factory=list)
    parts: list[Part] = field(default_factory=list)
    """One chunk for each element of `wanted`."""
    fills: list[Fill] = field(default_factory=list)
    """One read plan for each element of `wanted`, set during planning."""

    @classmethod
    def of(
        cls,
        name: str,
        make: Callable[[], torch.Tensor],
        parts: Iterable[Part],
        *,
        asked: str,
        dtype: str,
        shape: tuple[int, ...],
        itemsize: int,
        from_rank: int | None = None,
    ) -> Target:
        """Create a target. `shape` is the global shape; see `Wanted` for `from_rank`."""
        target = cls(name, asked, make)
        for chunk in parts:
            if volume(chunk.box):
                target.wanted.append(Wanted(asked, dtype, shape, chunk.box, itemsize, from_rank))
                target.parts.append(chunk)
        return target

    def fill(self, reader: Reader) -> torch.Tensor:
        """Copy the saved bytes into the tensor and return it."""
        tensor = self.make()
        local = reduced(plain(tensor, self.name), self.name)
        for fill, part in zip(self.fills, self.parts, strict=True):
            _fill(reader, fill, local[part.where] if part.where else local)
        if self.fills and not tensor.is_inference():
            increment_version(tensor)
            increment_version(local)  # a DTensor's local tensor has its own counter
        return tensor


def _fill(reader: Reader, fill: Fill, view: torch.Tensor) -> None:
    if view.device.type == "cpu" and view.is_contiguous() and not view.is_conj() and not view.is_neg():
        reader.read(fill, view.data_ptr())
        return
    fresh = torch.empty(tuple(view.shape), dtype=view.dtype)
    assert fresh.numel() == prod(stop - start for start, stop in fill.wanted.box), fill.wanted.name
    reader.read(fill, fresh.data_ptr())
    with torch.no_grad():
        view.copy_(fresh)
