"""The compact binary encoding of a layout, in which equal values are stored once.

    4 bytes "BLO1", then one MessagePack array:

    0  world size
    1  positions: [ranks, axes, coordinate + 1 (0: none) per axis, stage lists, index per rank, nodes, index per rank]
    2  types: [[dtype, itemsize, kind], ...]
    3  patterns: [[shape, crossing, box count per part, per dimension nil (full extent) or [starts, stops]], ...]
    4  forms, which are rank sets relative to their first rank: [numbers, ...]
    5  sharding specs: [[pattern, form of each part, first rank of each part], ...]
    6  tensors: [names, type of each, sharding spec of each, {index: aliases}]
    7  rank-local tensors: [[name, type, shape, owners, aliases], ...]

A list of numbers is [0, the numbers ...] or, if shorter, the runs [1, first, count, step, first, count, step ...].
Evenly spaced ranks and equal slices therefore take a few bytes regardless of their number, and the specs of successive
pipeline stages differ only in their first ranks. Tables are ordered by first use, with tensors sorted by name and
owner, so equal layouts have equal encodings.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Annotated, Any, Final, TypeVar, cast

import msgpack
import msgspec

from baftd.checkpoint.model.ids import MAX_WORLD
from baftd.checkpoint.serialization.shard import BytesLike, TensorKind
from baftd.checkpoint.sharding.ranges import Box
from baftd.checkpoint.sharding.tensor_layout import RankPosition, RankSet, ShardingPattern, ShardingSpec, TensorLayout
from baftd.errors import FormatError
from baftd.limits import LAYOUT_FILE, MAX_RANGES, MAX_TENSORS

__all__ = ["MAX_LAYOUT_BYTES", "MAX_NUMBERS", "pack", "unpack"]

MAGIC: Final = b"BLO1"
MAX_LAYOUT_BYTES: Final = LAYOUT_FILE.nbytes
MAX_NUMBERS: Final = 1 << 26
"""The limit on the total decoded length of all lists in a layout, since a few bytes can encode a very long list."""

_T = TypeVar("_T")

_Size = Annotated[int, msgspec.Meta(ge=0)]
_Sizes = tuple[_Size, ...]
_Names = tuple[str, ...]
_Numbers = list[int]
_Positions = tuple[_Numbers, _Names, list[_Numbers], list[_Sizes], _Numbers, _Names, _Numbers]
_Type = tuple[str, _Size, TensorKind]
_Pattern = tuple[_Sizes, bool, _Numbers, list[tuple[_Numbers, _Numbers] | None]]
_Spec = tuple[int, _Numbers, _Numbers]
_Tensors = tuple[_Names, _Numbers, _Numbers, dict[int, _Names]]
_Local = tuple[str, int, _Sizes, _Numbers, _Names]
_Layout = tuple[int, _Positions, list[_Type], list[_Pattern], list[_Numbers], list[_Spec], _Tensors, list[_Local]]
_MALFORMED = (ValueError, TypeError, LookupError, ArithmeticError, msgpack.UnpackException, msgspec.ValidationError)


# -------------------------------------------------------------------------------------------------- encoding


class _InternTable(dict[Any, int]):
    """Assigns consecutive indices to values in order of first use."""

    def __missing__(self, value: Any) -> int:
        number = self[value] = len(self)
        return number


def pack(world: int, places: Sequence[RankPosition], tensors: Sequence[TensorLayout]) -> bytes:
    """Encode a validated layout. `places` must be sorted by rank, and `tensors` by name and owner."""
    types, patterns, forms, holdings = _InternTable(), _InternTable(), _InternTable(), _InternTable()
    names: list[str] = []
    type_of: list[int] = []
    holding_of: list[int] = []
    aliases: dict[int, list[str]] = {}
    local: dict[tuple[str, int, tuple[int, ...], tuple[str, ...]], list[int]] = {}
    for tensor in tensors:
        kind = types[(tensor.dtype, tensor.itemsize, tensor.kind)]
        if tensor.owner is not None:
            local.setdefault((tensor.name, kind, tensor.shape, tensor.aliases), []).append(tensor.owner)
            continue
        if tensor.aliases:
            aliases[len(names)] = list(tensor.aliases)
        names.append(tensor.name)
        type_of.append(kind)
        holding_of.append(holdings[tensor.holding])
    encoded_specs: list[Any] = []
    form = cache(lambda ranks: forms[tuple(rank - ranks[0] for rank in ranks)])
    for holding in holdings:
        form_of = [form(ranks) for ranks in holding.ranks]
        first = [ranks[0] for ranks in holding.ranks]
        encoded_specs.append([patterns[holding.pattern], _encode_numbers(form_of), _encode_numbers(first)])
    value = [
        world,
        _encode_positions(places),
        [list(item) for item in types],
        [_encode_pattern(pattern) for pattern in patterns],
        [_encode_numbers(form) for form in forms],
        encoded_specs,
        [names, _encode_numbers(type_of), _encode_numbers(holding_of), aliases],
        [[name, kind, shape, _encode_numbers(owners), others] for (name, kind, shape, others), owners in local.items()],
    ]
    return MAGIC + cast("bytes", msgpack.packb(value, use_bin_type=True))


def _encode_positions(places: Sequence[RankPosition]) -> list[Any]:
    axes = sorted({axis for place in places for axis in place.coordinates})
    stages, nodes = _InternTable(), _InternTable()
    stage_of = _encode_numbers([stages[place.stages] for place in places])
    node_of = _encode_numbers([nodes[place.node] for place in places])
    return [
        _encode_numbers([place.rank for place in places]),
        axes,
        [_encode_numbers([place.coordinates.get(axis, -1) + 1 for place in places]) for axis in axes],
        [list(item) for item in stages],
        stage_of,
        list(nodes),
        node_of,
    ]


def _encode_pattern(pattern: ShardingPattern) -> list[Any]:
    boxes = [box for part in pattern.parts for box in part]
    columns: list[Any] = []
    for axis, size in enumerate(pattern.shape):
        intervals = [box[axis] for box in boxes]
        if all(interval == (0, size) for interval in intervals):
            columns.append(None)
        else:
            columns.append(
                [_encode_numbers([start for start, _ in intervals]), _encode_numbers([stop for _, stop in intervals])]
            )
    return [list(pattern.shape), pattern.crossing, _encode_numbers([len(part) for part in pattern.parts]), columns]


def _encode_numbers(values: Sequence[int]) -> list[int]:
    """Encode a list of numbers plainly or as arithmetic runs, whichever is shorter."""
    runs: list[int] = [1]
    position, count = 0, len(values)
    while position < count:
        start, end = position, position + 1
        step = values[end] - values[position] if end < count else 0
        while end < count and values[end] - values[end - 1] == step:
            end += 1
        runs += (values[start], end - start, step)
        if len(runs) > count:
            return [0, *values]
        position = end
    return runs if len(runs) < count + 1 else [0, *values]


# -------------------------------------------------------------------------------------------------- decoding


def unpack(data: BytesLike) -> tuple[int, list[RankPosition], list[TensorLayout]]:
    """Decode the result of `pack` into the world size, rank positions and tensors. Only the structure is validated.

    Raises:
        FormatError: The data is not an encoded layout.
    """
    view = memoryview(data).cast("B")
    if len(view) > MAX_LAYOUT_BYTES:
        raise FormatError(f"encoded layout is too large: {len(view)} bytes, the limit is {MAX_LAYOUT_BYTES}.")
    if bytes(view[:4]) != MAGIC:
        raise FormatError(f"invalid layout magic: expected {MAGIC!r}, got {bytes(view[:4])!r}.")
    try:
        value = msgpack.unpackb(view[4:], raw=False, strict_map_key=False)
        return _LayoutDecoder().layout(msgspec.convert(value, _Layout))
    except _MALFORMED as error:
        raise FormatError(f"malformed layout: {error or type(error).__name__}") from error


class _LayoutDecoder:
    """Expands the tables of a layout. Methods raise ValueError or LookupError if they are inconsistent."""

    def __init__(self) -> None:
        self._budget = MAX_NUMBERS
        self._rank_sets: dict[tuple[int, int], tuple[int, ...]] = {}

    def layout(self, value: _Layout) -> tuple[int, list[RankPosition], list[TensorLayout]]:
        world, places, types, patterns, forms, holdings, tensors, local = value
        if not 1 <= world <= MAX_WORLD:
            raise ValueError(f"world size {world} is out of range")
        known_patterns = [self._pattern(item) for item in patterns]
        known_forms = [self._numbers(item) for item in forms]
        known_holdings = [self._holding(item, known_patterns, known_forms) for item in holdings]
        names, type_of, holding_of, aliases = tensors
        decoded: list[TensorLayout] = []
        rows = zip(names, self._numbers(type_of), self._numbers(holding_of), strict=True)
        for index, (name, kind, held) in enumerate(rows):
            others = aliases.pop(index, ())
            decoded.append(TensorLayout(name, *_lookup(types, kind), _lookup(known_holdings, held), None, others))
        if aliases:
            raise ValueError("aliases refer to unknown tensors")
        local_specs: dict[tuple[tuple[int, ...], int], ShardingSpec] = {}
        if len(decoded) + sum(_decoded_length(item[3]) for item in local) > MAX_TENSORS:
            raise ValueError(f"it expands to more than {MAX_TENSORS:,} tensors")
        for name, kind, shape, owners, others in local:
            for owner in self._numbers(owners):
                if (shape, owner) not in local_specs:
                    local_specs[shape, owner] = ShardingSpec.own(shape, owner)
                decoded.append(TensorLayout(name, *_lookup(types, kind), local_specs[shape, owner], owner, others))
        return world, self._places(places), decoded

    def _numbers(self, value: _Numbers) -> list[int]:
        encoding, *rest = value
        if encoding == 0:
            self._spend(len(rest))
            return rest
        if encoding != 1 or len(rest) % 3:
            raise ValueError("a list of numbers has an unknown encoding")
        if _decoded_length(value) > MAX_RANGES:
            raise ValueError(f"a list expands to more than {MAX_RANGES:,} numbers")
        numbers: list[int] = []
        for first, count, step in zip(rest[::3], rest[1::3], rest[2::3], strict=True):
            self._spend(count)
            numbers += range(first, first + count * step, step) if step else [first] * count
        return numbers

    def _spend(self, count: int) -> None:
        self._budget -= count
        if self._budget < 0:
            raise ValueError(f"it expands to more than {MAX_NUMBERS} numbers")

    def _pattern(self, value: _Pattern) -> ShardingPattern:
        shape, crossing, counts, columns = value
        lengths = self._numbers(counts)
        if min(lengths, default=0) < 0:
            raise ValueError("a part has a negative number of boxes")
        total = sum(lengths)
        self._spend(total * max(1, len(shape)))
        intervals: list[list[tuple[int, int]]] = []
        for length, column in zip(shape, columns, strict=True):
            if column is None:
                intervals.append([(0, length)] * total)
                continue
            starts, stops = map(self._numbers, column)
            intervals.append(list(zip(starts, stops, strict=True)))
        boxes: list[Box] = list(zip(*intervals, strict=True)) if shape else [()] * total
        if len(boxes) != total:
            raise ValueError(f"expected {total} boxes, got {len(boxes)}")
        for box in boxes:
            if any(start < 0 or stop <= start for start, stop in box):
                raise ValueError("a box is empty or has a negative start")
        parts: list[tuple[Box, ...]] = []
        at = 0
        for length in lengths:
            parts.append(tuple(boxes[at : at + length]))
            at += length
        return ShardingPattern(shape, tuple(parts), crossing)

    def _holding(self, value: _Spec, patterns: Sequence[ShardingPattern], forms: Sequence[list[int]]) -> ShardingSpec:
        number, form_of, first_of = value
        pattern = _lookup(patterns, number)
        groups: list[tuple[Sequence[Box], Iterable[int]]] = []
        rows = zip(pattern.parts, self._numbers(form_of), self._numbers(first_of), strict=True)
        for boxes, form, first in rows:
            if (form, first) not in self._rank_sets:
                ranks = _lookup(forms, form)
                self._spend(len(ranks))
                self._rank_sets[form, first] = RankSet.of(first + rank for rank in ranks)
            groups.append((boxes, self._rank_sets[form, first]))
        return ShardingSpec.of_groups(pattern.shape, groups, crossing=pattern.crossing)

    def _places(self, value: _Positions) -> list[RankPosition]:
        ranks, axes, coordinates, stages, stage_of, nodes, node_of = value
        columns = [self._numbers(item) for item in coordinates]
        if _decoded_length(ranks) > MAX_WORLD:
            raise ValueError(f"it expands to more than {MAX_WORLD:,} ranks")
        positions = []
        rows = zip(self._numbers(ranks), self._numbers(stage_of), self._numbers(node_of), strict=True)
        for row, (rank, stage, node) in enumerate(rows):
            position = {axis: column[row] - 1 for axis, column in zip(axes, columns, strict=True) if column[row]}
            positions.append(RankPosition(rank, _lookup(stages, stage), position, _lookup(nodes, node)))
        return positions


def _decoded_length(value: _Numbers) -> int:
    """Return the length of an encoded list of numbers."""
    if value[0] == 0:
        return len(value) - 1
    counts = value[2::3]
    if min(counts, default=1) < 1:
        raise ValueError(f"invalid run length {min(counts)}")
    return sum(counts)


def _lookup(table: Sequence[_T], index: int) -> _T:
    """Return a table entry, rejecting negative indices."""
    if index < 0:
        raise ValueError(f"the index {index} is negative")
    return table[index]
