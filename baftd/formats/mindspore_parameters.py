"""Parse MindSpore's `net.parameter_layout_dict`, the compiled network's sharding of each parameter on one rank.

An entry is (dev_matrix, tensor_map, slice_shape, field_size, uniform_split, opt_shard_group, full_shape, slice_shape in
split form, ...). It differs from a strategy file in three ways. A dimension that two matrix dimensions shard is split
in two. Optimizer sharding appears only as a group whose name starts with its size. For a manually split tensor, each
rank knows only its own slice.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import NoReturn

from baftd.errors import LayoutError
from baftd.formats.mindspore_cuts import Cut

__all__ = ["cut_of_entry"]

_WORLD_GROUP = "_world_group"  # "hccl_world_group": all ranks of the job
_GROUP_SIZE = re.compile(r"([1-9][0-9]{0,6})-.+")


def cut_of_entry(name: str, entry: Sequence[object], rank: int) -> Cut:
    """Parse one `parameter_layout_dict` entry. Raise LayoutError if it is malformed.

    For a manually split tensor, `split_shape` contains only this rank's slice.
    """

    def fail(why: str) -> NoReturn:
        message = f"parameter_layout_dict of rank {rank}: tensor {name!r}: {why}"
        raise LayoutError(f"{message}: {str(entry)[:200]}.", tensor=name, rank=rank)

    def numbers(index: int) -> tuple[int, ...]:
        value = entry[index]
        if not isinstance(value, (list, tuple)) or any(type(item) is not int for item in value):
            fail(f"its element {index} is not a list of integers")
        return tuple(value)

    if isinstance(entry, (str, bytes)) or len(entry) < 7:
        fail("it has fewer than 7 elements")
    dev_matrix, tensor_map, shape, group = numbers(0), numbers(1), numbers(6), entry[5]
    if any(not -1 <= axis < len(dev_matrix) for axis in tensor_map) or any(size < 1 for size in dev_matrix):
        fail("its tensor_map does not match its dev_matrix")
    if not isinstance(group, str):
        fail("its optimizer-shard group is not a string")
    match = _GROUP_SIZE.fullmatch(group)
    if group and not match and not group.endswith(_WORLD_GROUP):
        fail("the name of its optimizer-shard group does not start with the group size")
    shard_size = int(match[1]) if match else -1 if group else 0
    axes: tuple[tuple[int, ...], ...] = tuple((axis,) if axis != -1 else () for axis in tensor_map)
    field = entry[3]
    if type(field) is not int:
        fail("its field size is not an integer")
    rows = () if entry[4] else numbers(2)[:1]
    if not entry[4] and (not rows or not axes or rows[0] < 0):
        fail("it is split unevenly, but its slice has no rows")
    cut = Cut(dev_matrix, axes, split_shape=rows, field=field, shard_size=shard_size)
    if len(axes) != len(shape):
        part = numbers(7) if len(entry) > 7 else ()
        if len(part) != len(axes):
            fail("its tensor_map does not match its shape")
        split = tuple(size * parts for size, parts in zip(part, cut.parts, strict=True))
        cut = replace(cut, shape=split)
    shaped = cut.in_shape(shape)
    if shaped is None:
        fail("its tensor_map does not match its shape")
    return shaped
