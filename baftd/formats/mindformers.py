"""Parse the JSON files and file names of MindFormers checkpoints.

With `use_legacy_format: False`, each step is a directory:

    latest_checkpointed_iteration.txt                 the last step that all ranks finished
    iteration_<step>/common.json                      counters and loss scale
    iteration_<step>/metadata.json                    the blocks in each file; only with several ranks
    iteration_<step>/[<prefix>-]model-<index>-<count>.safetensors, and the same with "opt"

Sources: `mindformers.checkpoint` and `CheckpointMonitor` of MindFormers 1.8.0 to 2.1.0.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from math import prod
from typing import TYPE_CHECKING, Annotated, TypeVar

import msgspec
from msgspec import Meta, Struct

from baftd.checkpoint.model.ids import MAX_WORLD
from baftd.errors import FormatError
from baftd.formats.mindspore_cuts import Cut, coordinates
from baftd.limits import LARGEST, MAX_DIMENSIONS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from baftd.checkpoint.sharding.ranges import Box

__all__ = ["Block", "Common", "is_never_saved", "parse_common", "parse_last_file", "parse_metadata"]

_NEVER_SAVED = (
    "accu_grads", "fi_parameter", "zeros_k_pe", "zeros_k_nope", "zeros_value_states", "_cache", "_device_local_norm",
    "_device_local_loss", "expert_load", "max_logits_val",
)  # fmt: skip
_BLOCK_ID = re.compile(r"\('(.+)', \(([0-9]{1,9}),\)\)")
"""A parameter name and the row-major index of a block, which MindFormers calls `global_offset`."""
_MAX_FLOAT32 = 3.4e38

_T = TypeVar("_T")
_Count = Annotated[int, Meta(ge=0, le=LARGEST)]
_Rank = Annotated[int, Meta(ge=0, lt=MAX_WORLD)]


class Common(Struct):
    """The contents of `common.json`. `global_step` counts optimizer updates."""

    step_num: _Count | None = None
    global_step: Annotated[int, Meta(ge=0, lt=2**31)] | None = None
    loss_scale: Annotated[float, Meta(ge=0, le=_MAX_FLOAT32)] | None = None
    ckpt_status: int | None = None
    """Nonzero if the health monitor found the step abnormal."""
    consumed_samples: int | None = None

    @property
    def is_pynative(self) -> bool:
        """Return True if the PyNative trainer wrote the file. Only that trainer counts samples."""
        return self.consumed_samples is not None

    @property
    def step(self) -> int | None:
        """Return the number of steps trained. The PyNative trainer stores its step limit in `step_num`."""
        return self.global_step if self.is_pynative else self.step_num


@dataclass(frozen=True)
class Block:
    """A block of a parameter, the ranks that hold it, and the file name of each rank that saved it."""

    name: str
    global_shape: tuple[int, ...]
    box: Box
    ranks: frozenset[int]
    files: dict[int, str]


class _Layout(Struct):
    device_matrix: Annotated[tuple[Annotated[int, Meta(ge=1, le=MAX_WORLD)], ...], Meta(max_length=MAX_DIMENSIONS)]
    tensor_map: tuple[int | tuple[int, ...], ...]
    rank_list: tuple[_Rank, ...]


class _Tensor(Struct):
    global_shape: Annotated[tuple[_Count, ...], Meta(max_length=MAX_DIMENSIONS)]
    axis_fragmentations: tuple[Annotated[int, Meta(ge=1)], ...] | None = None
    layout: msgspec.Raw = msgspec.Raw(b"null")
    """Decoded only if needed, because the PyNative trainer writes another structure."""


class _Storage(Struct):
    file_name: str
    storage_rank: _Rank
    rank_group: tuple[_Rank, ...] | None = None
    """All ranks that hold the block. MindFormers 1.8 does not write it."""


class _Metadata(Struct):
    state_dict_metadata: dict[str, _Tensor]
    storage_data: dict[str, Annotated[list[_Storage], Meta(min_length=1)]]


class _LegacyMeta(Struct):
    last_ckpt_file: str


def is_never_saved(name: str) -> bool:
    """Return True if `CheckpointMonitor` omits this parameter from its files."""
    return any(part in name for part in _NEVER_SAVED)


def parse_common(data: bytes, source: str) -> Common:
    """Parse `common.json`. Raise `FormatError` if it is malformed."""
    return _decode(data, source, Common)


def parse_last_file(data: bytes, source: str) -> str:
    """Return the file name in a legacy `meta.json`. Raise `FormatError` if it is malformed."""
    return _decode(data, source, _LegacyMeta).last_ckpt_file


def parse_metadata(data: bytes, source: str) -> list[Block]:
    """Return the blocks in `metadata.json`. Raise `FormatError` if it is malformed or a parameter lacks a block."""
    metadata = _decode(data, source, _Metadata)
    stored: dict[str, dict[int, list[_Storage]]] = {name: {} for name in metadata.state_dict_metadata}
    for block_id, copies in metadata.storage_data.items():
        match = _BLOCK_ID.fullmatch(block_id)
        if match is None or match[1] not in stored:
            raise FormatError(f"{source}: storage_data has an entry for an unknown block, {block_id[:200]}.")
        stored[match[1]][int(match[2])] = copies
    blocks = []
    holders: dict[tuple[bytes, tuple[int, ...]], dict[Box, list[int]]] = {}  # most parameters share a few layouts
    for name, tensor in metadata.state_dict_metadata.items():
        shape = tensor.global_shape
        parts = tensor.axis_fragmentations or (1,) * len(shape)
        if len(parts) != len(shape) or any(size % count for size, count in zip(shape, parts, strict=True)):
            raise FormatError(f"{source}: parameter {name!r} of shape {shape} has no equal split into {parts} blocks.")
        if len(stored[name]) != prod(parts) or max(stored[name]) >= prod(parts):
            raise FormatError(f"{source}: storage_data does not list all {prod(parts)} blocks of parameter {name!r}.")
        sizes = [size // count for size, count in zip(shape, parts, strict=True)]
        for index, copies in stored[name].items():
            box = tuple((at * size, (at + 1) * size) for at, size in zip(coordinates(parts, index), sizes, strict=True))
            files = {copy.storage_rank: copy.file_name for copy in copies}
            group: Sequence[int] | None = copies[0].rank_group
            if group is None:
                key = (bytes(tensor.layout), shape)
                if key not in holders:
                    holders[key] = _find_holders(*key, f"{source}: the layout of parameter {name!r}")
                group = holders[key].get(box)
            if group is None:
                raise FormatError(f"{source}: the layout of parameter {name!r} does not split it into {parts} blocks.")
            blocks.append(Block(name, shape, box, frozenset((*group, *files)), files))
    if not blocks:
        raise FormatError(f"{source} lists no parameters.")
    return blocks


def _find_holders(data: bytes, shape: tuple[int, ...], source: str) -> dict[Box, list[int]]:
    """Return the ranks that hold each block of a parameter, given its layout as JSON."""
    layout = _decode(data, source, _Layout)
    tensor_map = ((axes,) if isinstance(axes, int) else axes for axes in layout.tensor_map)
    cut = Cut(layout.device_matrix, tuple(tuple(axis for axis in axes if axis != -1) for axes in tensor_map), shape)
    if cut.devices != len(layout.rank_list):
        raise FormatError(f"{source} has {cut.devices} devices, but lists {len(layout.rank_list)} ranks.")
    if not all(0 <= axis < len(cut.dev_matrix) for axes in cut.tensor_map for axis in axes):
        raise FormatError(f"{source} is invalid: tensor_map names a dimension that device_matrix lacks.")
    if problem := cut.problem():
        raise FormatError(f"{source} is invalid: {problem}.")
    holders: dict[Box, list[int]] = {}
    for rank, box in zip(layout.rank_list, cut.boxes(tensor="", rank=0), strict=True):
        holders.setdefault(box, []).append(rank)
    return holders


def _decode(data: bytes, source: str, kind: type[_T]) -> _T:
    try:
        return msgspec.json.decode(data, type=kind)
    except RecursionError:
        raise FormatError(f"{source} is malformed: it is nested too deeply.") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise FormatError(f"{source} is malformed: {error}.") from error
