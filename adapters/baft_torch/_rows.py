"""Map a live tensor to its saved entries: one entry, or one per disjoint range of the global tensor."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import torch

from baft_client.source import Source
from baft_torch._layout import Held
from baft_torch._placements import Part
from baft_torch._tensors import Extent, is_dtensor, plain
from baftd.checkpoint.serialization.shard import TensorEntry, check_entries

__all__ = ["Item", "rows_of"]


@dataclass(eq=False)
class Item:
    """One saved entry and the live memory that backs it."""

    source: Source
    live: torch.Tensor
    """The framework's object: a Parameter, state tensor, buffer or DTensor."""
    local: torch.Tensor
    """The strided tensor whose pointer and version are read: `live` itself, or a DTensor's local tensor."""
    extent: Extent
    """Memory layout of the entire local tensor."""
    held: Held
    """This rank's shard of the tensor. It is also set for rank-local tensors."""
    base: str
    """The name without the adapter's pipeline stage prefix."""
    part: Part | None
    """The entry's chunk if the tensor has several entries, or None if the entry covers the local tensor."""
    stored_name: str
    """The entry's name in the serialized shard."""
    staging: torch.Tensor | None = None
    rows: tuple[Item, ...] = field(default=(), repr=False)
    """All items of the same tensor, including this one."""

    @property
    def entry(self) -> TensorEntry:
        """Return the registered entry."""
        return self.source.entry

    @property
    def holder(self) -> torch.Tensor:
        """Return the tensor that snapshots copy from."""
        return self.local if self.staging is None else self.staging

    def address(self) -> int:
        """Return the address of the first byte. It is valid only for host tensors."""
        start = 0 if self.part is None else self.part.local[0][0] * self.holder.stride(0)
        return self.holder.data_ptr() + start * self.holder.element_size()

    def target(self) -> torch.Tensor:
        """Return a view of the live tensor's elements that this entry covers."""
        found = plain(self.live, self.entry.name)
        return found if self.part is None else found[self.part.where]


def rows_of(name: str, base: str, live: torch.Tensor, held: Held, kind: str) -> Sequence[Item]:
    """Return at least one item for a tensor, without addresses. Raise UnsupportedTensor if it cannot be saved."""
    view = plain(live, name)
    local = live._local_tensor if is_dtensor(live) else live
    extent = Extent.of(view, name)
    if held.declared and extent.shape != tuple(view.shape):
        held = held.own(remark="it has expanded dimensions, so it stores fewer elements than its shape implies")
    chunks: Sequence[Part | None] = (None,)
    if held.declared and held.flat is None and len(held.parts) > 1:
        chunks = held.parts
        if extent.strides is not None:  # Chunks are contiguous only in a row-major copy.
            extent = replace(extent, strides=None, staged=True)
    staging = None
    if extent.staged:
        kind = "volatile"
        staging = torch.empty(extent.shape, dtype=view.dtype, device=view.device)
    items = []
    for chunk in chunks:
        entry = _entry(name, extent, held, chunk, view.element_size(), kind)
        source = Source(entry, 0, None, view.element_size())
        items.append(Item(source, live, local, extent, held, base, chunk, name, staging))
    siblings = tuple(items)
    names = check_entries([item.entry for item in siblings]) if len(siblings) > 1 else [name]
    for item, stored_name in zip(siblings, names, strict=True):
        item.rows, item.stored_name = siblings, stored_name
    return siblings


def _entry(name: str, extent: Extent, held: Held, part: Part | None, itemsize: int, kind: str) -> TensorEntry:
    shape, nbytes = extent.shape, extent.nbytes
    ranges = held.box if part is None else part.box
    if part is not None:
        shape = part.shape
        nbytes = itemsize
        for size in shape:
            nbytes *= size
    if held.flat is not None:
        ranges = (held.flat,)
    return TensorEntry(
        name=name,
        dtype=extent.dtype,
        shape=shape,
        nbytes=nbytes,
        kind="stable" if kind == "stable" else "volatile",
        global_shape=held.shape if held.declared else None,
        ranges=ranges if held.declared else None,
        strides=extent.strides,
    )
