"""Find the tensors of a rank's own shard by name, and copy their bytes.

Copies into host memory with the saved strides are queued, so that threads can share them. All others go through one
staging buffer. The bytes are verified during the copy, and no result refers to the shard's memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from msgspec import Struct
from torch.autograd.graph import increment_version

from baft_torch._device.tensors import (
    collapse_expanded,
    local_tensor,
)
from baft_torch._state.training_state import TensorItem
from baft_torch._util.dtypes import dtype_of
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import row_major_strides
from baftd.errors import FormatError
from baftd.formats.tensor_subclasses import Description, decode_subclasses, inner_names

__all__ = ["SavedChunks", "ShardSource", "ShardTensors", "allocate", "bump_versions", "read_tensor", "write_tensor"]


class ShardSource(Protocol):
    """The part of `baft_client.restore.shard_reader.ShardReader` that this module uses."""

    @property
    def entries(self) -> Mapping[str, TensorEntry]:
        """Return the saved tensor entries by name."""

    def copy_all(self, copies: Iterable[tuple[str, int, int]]) -> None:
        """Copy the bytes of each (name, address, nbytes), verifying them during the copy."""


class SavedChunks(Struct, frozen=True):
    """The saved entries of one tensor.

    There is usually one, and several if the rank held disjoint ranges of the global tensor. The local tensor
    concatenates them along dimension 0.
    """

    entries: tuple[tuple[str, TensorEntry], ...]
    """(stored name, entry) pairs, sorted by range."""

    @property
    def first(self) -> TensorEntry:
        """Return the first entry. All entries have its dtype, and its shape except in dimension 0."""
        return self.entries[0][1]

    @property
    def shape(self) -> tuple[int, ...]:
        """Return the shape of the local tensor."""
        if len(self.entries) == 1:
            return self.first.shape
        return (sum(entry.shape[0] for _, entry in self.entries), *self.first.shape[1:])

    @property
    def strides(self) -> tuple[int, ...]:
        """Return the strides with which the local tensor's bytes are stored."""
        saved = self.first.strides if len(self.entries) == 1 else None
        return row_major_strides(self.shape) if saved is None else saved

    @property
    def dtype(self) -> torch.dtype:
        """Return the dtype. Raises FormatError if this version of PyTorch lacks it."""
        first = self.first
        dtype = dtype_of(first.dtype)
        if dtype is None:
            raise FormatError(
                f"tensor {first.name!r} has dtype {first.dtype}, which torch {torch.__version__} does not support."
            )
        return dtype

    def targets_in(self, item: TensorItem) -> list[tuple[str, TensorEntry, torch.Tensor]]:
        """Return each stored name and entry with its view of a live tensor that has the same chunks."""
        if len(self.entries) == 1:
            return [(*self.entries[0], item.target())]
        local = local_tensor(item.live, item.entry.name)
        views = {chunk.box: local[chunk.slices] for chunk in item.spec.chunks}
        return [(stored, entry, views[entry.ranges or ()]) for stored, entry in self.entries]

    def ordered_like(self, param: TensorItem | None) -> SavedChunks:
        """Return the entries in the order in which the parameter's local tensor stores the same ranges."""
        if len(self.entries) == 1 or param is None:
            return self
        order = [chunk.box for chunk in param.spec.chunks]
        if {entry.ranges for _, entry in self.entries} != set(order):
            return self
        return SavedChunks(tuple(sorted(self.entries, key=lambda each: order.index(each[1].ranges or ()))))


@dataclass
class ShardTensors:
    """The saved model and optimizer tensors, by name and by alias."""

    image: ShardSource
    tensors: dict[str, SavedChunks]
    subclasses: dict[str, Description]
    """The tensors that were saved as their inner tensors."""
    _queued: list[tuple[SavedChunks, torch.Tensor]] = field(default_factory=list)
    _staging: torch.Tensor | None = None

    @classmethod
    def from_shard(cls, image: ShardSource, aux_state: Mapping[str, Any]) -> ShardTensors:
        found: dict[str, list[tuple[str, TensorEntry]]] = {}
        for stored, entry in image.entries.items():
            for name in (entry.name, *entry.aliases):
                found.setdefault(name, []).append((stored, entry))
        for entries in found.values():
            if len(entries) > 1:
                entries.sort(key=lambda each: each[1].ranges or ())
        tensors = {name: SavedChunks(tuple(entries)) for name, entries in found.items()}
        subclasses = decode_subclasses(aux_state)
        if missing := {inner for each in subclasses.items() for inner in inner_names(*each)} - tensors.keys():
            raise FormatError(f"the auxiliary state refers to tensor {min(missing)!r}, which is not in the shard.")
        return cls(image, tensors, subclasses)

    def outer_names(self) -> list[str]:
        """Return the saved names, with each wrapper subclass in place of its inner tensors."""
        outer = {inner: name for name, each in self.subclasses.items() for inner in inner_names(name, each)}
        return list(dict.fromkeys([*(outer.get(name, name) for name in self.tensors), *self.subclasses]))

    def queue(self, rows: SavedChunks, target: torch.Tensor) -> torch.Tensor:
        """Have the next `flush` fill a host tensor that has the saved strides, and return that tensor."""
        self._queued.append((rows, target))
        return target

    def flush(self) -> None:
        """Fill the queued tensors. Threads share them all, which also keeps the cores busy with small ones."""
        copies: list[tuple[str, int, int]] = []
        for rows, target in self._queued:
            address = target.data_ptr()
            for stored, entry in rows.entries:
                if entry.nbytes:
                    copies.append((stored, address, entry.nbytes))
                    address += entry.nbytes
        self.image.copy_all(copies)
        self._queued.clear()

    def stage(self, rows: SavedChunks) -> torch.Tensor:
        """Return the saved tensor in a host buffer that the next call overwrites.

        New memory for each tensor would cost more in page faults than the copy itself.
        """
        dtype, nbytes = rows.dtype, sum(entry.nbytes for _, entry in rows.entries)
        if self._staging is None or len(self._staging) < nbytes:
            self._staging = None  # free it first
            self._staging = torch.empty(nbytes, dtype=torch.uint8, device="cpu")
        staged = self.queue(rows, self._staging[:nbytes].view(dtype).as_strided(rows.shape, rows.strides))
        self.flush()
        return staged


def write_tensor(saved: ShardTensors, stored: str, entry: TensorEntry, target: torch.Tensor, name: str) -> None:
    """Copy saved bytes into `target`, which may have any strides and be on any device, by the next `saved.flush()`."""
    target = collapse_expanded(target, name)
    if entry.nbytes == 0:
        return
    direct = target.is_cpu and not target.is_conj() and not target.is_neg()
    rows = SavedChunks(((stored, entry),))
    if direct and tuple(target.stride()) == rows.strides:
        saved.queue(rows, target)
    else:
        with torch.no_grad():
            target.copy_(saved.stage(rows))


def bump_versions(*tensors: torch.Tensor) -> None:
    """Increment the version counters after a raw memory write, so that autograd and the mutation check see it."""
    for tensor in tensors:  # a wrapper and the tensors in it have separate counters
        if not tensor.is_inference():
            increment_version(tensor)


def allocate(rows: SavedChunks) -> torch.Tensor:
    """Return an uninitialized host tensor with the saved shape and strides."""
    return torch.empty_strided(rows.shape, rows.strides, dtype=rows.dtype, device="cpu")


def read_tensor(saved: ShardTensors, rows: SavedChunks, device: torch.device) -> torch.Tensor:
    """Return a new tensor with the saved elements and strides."""
    if device.type != "cpu":
        return saved.stage(rows).to(device, copy=True)
    tensor = saved.queue(rows, allocate(rows))
    saved.flush()
    return tensor
