"""Restore which parameters share their memory.

`set_data(other)` and `load_param_into_net` make two parameters share memory until one of them is set again. A restarted
script may therefore share what the checkpoint has separated, such as a teacher that starts as a copy of its student,
and loading in place would give both the same values.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from mindspore import Tensor

from baft_client.source import Source

__all__ = ["find_shared", "separate", "share"]


def find_shared(sources: Sequence[Source], addresses: Sequence[int]) -> list[list[str]]:
    """Return the names of each group of tensors with the same memory, shape and type."""
    if len(set(addresses)) == len(addresses):
        return []
    groups = defaultdict(list)
    for source, address in zip(sources, addresses, strict=True):
        if source.entry.nbytes:
            groups[address, source.entry.shape, source.entry.dtype].append(source.entry.name)
    return [names for names in groups.values() if len(names) > 1]


def separate(groups: Iterable[Sequence[Any]]) -> None:
    """Give all but the first tensor of each group a copy of the memory."""
    for _, *others in groups:
        for tensor in others:
            tensor.assign_value(Tensor.convert_bytes_to_tensor(tensor.get_bytes(), tensor.shape, tensor.dtype))


def share(groups: Iterable[Sequence[Any]]) -> None:
    """Make the tensors of each group use the memory of the first, where they are equal to it."""
    for first, *others in filter(None, groups):
        for tensor in others:
            if (tensor.shape, tensor.dtype, tensor.get_bytes()) == (first.shape, first.dtype, first.get_bytes()):
                tensor.assign_value(first)
