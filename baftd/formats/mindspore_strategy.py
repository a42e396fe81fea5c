"""Read and write MindSpore strategy files, which describe each parameter's sharding, without MindSpore.

A rank's file (`strategy_ckpt_config={"save_file": ..., "only_trainable_params": False}`, or
`AutoParallel.save_param_strategy_file`) has two forms, distinguished by the first byte:

- protobuf `mindspore.straspb.ParallelStrategyMap` (any file name), without global shapes;
- JSON (file names ending in `.json`), with global shapes.

`merge_pipeline_strategys` combines one file per stage into the merged form, in which every parameter name starts with
"<stage>-".

The parser preserves the file's values, including fields from newer versions. Two are misleading: `current_stage` is not
the pipeline stage (operators carry that), and an `opt_weight_shard_size` of -1 means all replicas.

Message and field numbers are from node_strategy.proto of MindSpore 2.10, and the JSON form from its
`StrategyCheckpointInfo::to_json`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NoReturn

from baftd.checkpoint.model.ids import MAX_WORLD
from baftd.errors import FormatError
from baftd.formats.protobuf import Message, bytes_field, number_field, read_message, signed
from baftd.limits import LARGEST, LAYOUT_FILE, MAX_DIMENSIONS
from baftd.text.parsing import decode_lossy, decode_text, parse_json, syntax_hint, unique_keys

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

__all__ = ["OperatorStrategy", "StrategyFile", "TensorStrategy", "checked_tensor", "parse_strategy", "render_strategy"]

MAX_FILE = LAYOUT_FILE.nbytes
"""Maximum file size in bytes. Ten thousand parameters need about one megabyte."""
MAX_NAME = 1024
MAX_DEVICES = 1 << 31
MAX_SIZE = LARGEST
_CURRENT_STAGE = 2  # MindSpore writes this value for every stage.

_LAYOUT_KEYS = {
    "dev_matrix", "tensor_map", "tensor_shape", "field", "opt_weight_shard_step", "opt_weight_shard_size",
    "param_split_shape", "indices_offset",
}  # fmt: skip
_STAGE = re.compile(r"(0|[1-9][0-9]{0,5})-(.+)", re.DOTALL)


@dataclass(frozen=True)
class OperatorStrategy:
    """An operator's pipeline `stage` and sharding. `cuts` has the slices per dimension for each input."""

    name: str
    stage: int
    cuts: tuple[tuple[int, ...], ...]


@dataclass(frozen=True)
class TensorStrategy:
    """A parameter's sharding, in MindSpore's terms.

    Attributes:
        name: The parameter name, without a stage prefix.
        dev_matrix: The stage's devices as a matrix, with the last dimension varying fastest.
        tensor_map: For each tensor dimension, the `dev_matrix` dimensions that shard it, counted from the right and
            outermost first. () means not sharded.
        split_shape: Rows of each slice of a manually split embedding ("manual_split"); otherwise empty.
        indices_offset: First row of each such slice.
        field: Number of fields of an embedding that is sharded within each field; otherwise 0.
        shard_step: Rank distance between adjacent optimizer shards.
        shard_size: Pieces into which optimizer sharding splits dimension 0 again. 0 means none and -1 all replicas.
        shape: The global shape, if the file has it (JSON).
        stage: The stage prefix in a merged file, or None in a rank's own file.
    """

    name: str
    dev_matrix: tuple[int, ...]
    tensor_map: tuple[tuple[int, ...], ...]
    split_shape: tuple[int, ...] = ()
    indices_offset: tuple[int, ...] = ()
    field: int = 0
    shard_step: int = 0
    shard_size: int = 0
    shape: tuple[int, ...] | None = None
    stage: int | None = None


@dataclass(frozen=True)
class StrategyFile:
    """A parsed strategy file. It is `merged` if its parameters have stage prefixes. `current_stage` is meaningless.

    `tensors` is keyed by the name in the file, including any "<stage>-" prefix. `unknown` holds unrecognized protobuf
    fields or JSON values by path, such as "ParallelStrategyMap.parallel_layout_item[3]".
    """

    source: str
    form: Literal["protobuf", "json"]
    current_stage: int
    operators: tuple[OperatorStrategy, ...]
    tensors: Mapping[str, TensorStrategy]
    unknown: Mapping[str, object]

    @property
    def merged(self) -> bool:
        return any(tensor.stage is not None for tensor in self.tensors.values())

    @property
    def stages(self) -> tuple[int, ...]:
        """Return the sorted pipeline stages of the file's operators, if it has any."""
        return tuple(sorted({operator.stage for operator in self.operators}))


def parse_strategy(data: bytes, source: str) -> StrategyFile:
    """Parse a strategy file. `source` is its name in error messages.

    Raises:
        FormatError: The file is incomplete or inconsistent. The message gives the location.
    """
    if not data:
        raise FormatError(f"{source}: the strategy file is empty.")
    if len(data) > MAX_FILE:
        raise FormatError(f"{source}: the strategy file is too large: {len(data)} bytes, and the limit is {MAX_FILE}.")
    # The binary form starts with a field tag. A comment or a Markdown fence gets the JSON reader's explanation.
    text = decode_lossy(data[:256]).lstrip(" \t\n").startswith(("{", "[", "//", "/*", "```"))
    reader = _JsonReader(source) if text else _ProtobufReader(source)
    file = reader.file(data)
    if not file.tensors:
        why = "it has no parameters, so it is truncated or is another kind of file (pass a group file as a group file)"
        raise FormatError(f"{source}: {why}.")
    if any(tensor.stage is None for tensor in file.tensors.values()) and file.merged:
        plain = next(tensor.name for tensor in file.tensors.values() if tensor.stage is None)
        raise FormatError(f"{source}: some parameter names have a stage prefix, but {plain!r} does not.")
    return file


def render_strategy(tensors: Iterable[TensorStrategy], stage: int) -> bytes:
    """Serialize the protobuf strategy file for a rank of pipeline stage `stage`.

    MindSpore merges files by the stage of their operators, so the file contains one operator with no inputs.
    """
    operator = bytes_field(1, b"baftd") + bytes_field(2, number_field(1, stage))
    items = b"".join(bytes_field(3, _encode_tensor(tensor)) for tensor in tensors)
    return number_field(1, _CURRENT_STAGE) + bytes_field(2, operator) + items


def _encode_tensor(tensor: TensorStrategy) -> bytes:
    """Serialize a `ParallelLayoutItem`. MindSpore requires the first four fields even if they are empty."""
    if any(len(axes) > 1 for axes in tensor.tensor_map):
        maps = [axes or (-1,) for axes in tensor.tensor_map]
        maps += [()] * (len(maps) == 1)  # A single map would be read as one axis per dimension.
    else:
        maps = [tuple(axes[0] if axes else -1 for axes in tensor.tensor_map)]
    layout = b"".join(
        bytes_field(number, b"".join(number_field(1, value) for value in values))
        for number, values in (
            (1, tensor.dev_matrix),
            *((2, axes) for axes in maps),
            (3, tensor.split_shape),
            (4, tensor.indices_offset),
        )
    )
    layout += number_field(5, tensor.field) + number_field(6, tensor.shard_step) + number_field(7, tensor.shard_size)
    return bytes_field(1, tensor.name.encode()) + bytes_field(2, layout)


def checked_tensor(name: str, strategy: TensorStrategy, source: str) -> TensorStrategy:
    """Return `strategy` if its values are consistent. Otherwise raise FormatError, naming `source` and `name`."""

    def fail(why: str) -> NoReturn:
        raise FormatError(f"{source}: parameter {name!r}: {why}.")

    if len(strategy.dev_matrix) > MAX_DIMENSIONS:
        fail(f"dev_matrix has {len(strategy.dev_matrix):,} dimensions, but the limit is {MAX_DIMENSIONS}")
    devices = 1
    for size in strategy.dev_matrix:
        if size < 1:
            fail(f"dev_matrix {strategy.dev_matrix} has a dimension below 1")
        devices *= size
        if devices > MAX_DEVICES:
            fail(f"dev_matrix {strategy.dev_matrix} has more than {MAX_DEVICES} devices")
    used: set[int] = set()
    for axes in strategy.tensor_map:
        for axis in axes:
            if not 0 <= axis < len(strategy.dev_matrix):
                why = f"no dimension {axis} in dev_matrix {strategy.dev_matrix}"
                fail(f"tensor_map {strategy.tensor_map}: {why}")
            if axis in used:
                fail(f"tensor_map {strategy.tensor_map} uses dimension {axis} of dev_matrix twice")
            used.add(axis)
    for label, values in (("split_shape", strategy.split_shape), ("indices_offset", strategy.indices_offset)):
        if any(not -MAX_SIZE <= value <= MAX_SIZE for value in values):
            fail(f"{label} {values} is out of range")
    if any(rows < 0 for rows in strategy.split_shape):
        fail(f"split_shape {strategy.split_shape} has a negative size")
    if strategy.indices_offset and len(strategy.indices_offset) != len(strategy.split_shape):
        fail(f"got {len(strategy.split_shape)} split shapes but {len(strategy.indices_offset)} offsets")
    if not 0 <= strategy.field <= MAX_SIZE:
        fail(f"field {strategy.field} is out of range")
    if not -1 <= strategy.shard_size <= MAX_DEVICES or not 0 <= strategy.shard_step <= MAX_DEVICES:
        fail(f"opt_weight_shard_size {strategy.shard_size}, step {strategy.shard_step} are out of range")
    if strategy.shape is not None:
        if len(strategy.shape) != len(strategy.tensor_map):
            fail(f"tensor_map {strategy.tensor_map} does not match tensor_shape {strategy.shape}")
        if any(not 0 <= size <= MAX_SIZE for size in strategy.shape):
            fail(f"tensor_shape {strategy.shape} is out of range")
    return strategy


class _Reader:
    """State and validation shared by both file forms."""

    def __init__(self, source: str) -> None:
        self.source = source
        self.unknown: dict[str, object] = {}

    def tensor_map(self, name: str, entries: Iterable[Sequence[int]]) -> tuple[tuple[int, ...], ...]:
        """Return the `dev_matrix` dimensions that shard each tensor dimension, dropping -1 (not sharded)."""
        axes = tuple(tuple(axis for axis in entry if axis != -1) for entry in entries)
        if len(axes) > MAX_DIMENSIONS:
            raise FormatError(f"{self.source}: parameter {name!r}: tensor_map has {len(axes)} dimensions.")
        return axes


class _ProtobufReader(_Reader):
    """Reads the binary form."""

    def file(self, data: bytes) -> StrategyFile:
        message = read_message(data, self.source, "ParallelStrategyMap")
        self.keep_unknown(message, {1, 2, 3}, "ParallelStrategyMap")
        current = message.number(1, "current_stage")
        operators = []
        for index, item in enumerate(message.many(2, "parallel_strategy_item")):
            operators.append(self.operator(item, f"parallel_strategy_item[{index}]"))
        tensors: dict[str, TensorStrategy] = {}
        for index, item in enumerate(message.many(3, "parallel_layout_item")):
            name = item.text(1, "param_name", MAX_NAME)
            if name in tensors:
                item.refuse(f"duplicate parameter {name!r}")
            tensors[name] = self.layout(name, item, f"parallel_layout_item[{index}]")
        return StrategyFile(self.source, "protobuf", current, tuple(operators), tensors, self.unknown)

    def operator(self, item: Message, path: str) -> OperatorStrategy:
        self.keep_unknown(item, {1, 2}, path)
        strategies = item.one(2, "parallel_strategys")
        self.keep_unknown(strategies, {1, 2}, f"{path}.parallel_strategys")
        cuts = tuple(one.numbers(1, "dim", MAX_DIMENSIONS) for one in strategies.many(2, "parallel_strategy"))
        return OperatorStrategy(item.text(1, "node_name", 64 * MAX_NAME), strategies.number(1, "stage"), cuts)

    def layout(self, name: str, item: Message, path: str) -> TensorStrategy:
        self.keep_unknown(item, {1, 2}, path)
        layout = item.one(2, "parallel_layouts")
        self.keep_unknown(layout, {1, 2, 3, 4, 5, 6, 7}, f"{path}.parallel_layouts")
        maps = [
            tuple(signed(value) for value in one.numbers(1, "dim", MAX_DIMENSIONS))
            for one in layout.many(2, "tensor_map")
        ]
        stage, plain = _stage_of(name)
        return checked_tensor(
            name,
            TensorStrategy(
                name=plain,
                stage=stage,
                dev_matrix=self.single_list(layout, 1, "dev_matrix", MAX_DIMENSIONS),
                tensor_map=self.tensor_map(name, [(one,) for one in maps[0]] if len(maps) == 1 else filter(None, maps)),
                split_shape=self.single_list(layout, 3, "param_split_shape", MAX_WORLD),
                indices_offset=self.single_list(layout, 4, "indices_offset", MAX_WORLD),
                field=signed(layout.number(5, "field")),
                shard_step=signed(layout.number(6, "opt_weight_shard_step")),
                shard_size=signed(layout.number(7, "opt_weight_shard_size")),
            ),
            self.source,
        )

    def single_list(self, layout: Message, number: int, name: str, limit: int) -> tuple[int, ...]:
        messages = layout.many(number, name)
        if len(messages) > 1:
            layout.refuse(f"{name} occurs {len(messages)} times")
        return tuple(signed(value) for value in messages[0].numbers(1, "dim", limit)) if messages else ()

    def keep_unknown(self, message: Message, known: set[int], path: str) -> None:
        extra = message.unknown(frozenset(known))
        if extra:
            self.unknown[path] = extra


class _JsonReader(_Reader):
    """Reads the JSON form."""

    def file(self, data: bytes) -> StrategyFile:
        try:
            tree = parse_json(decode_text(data, self.source, FormatError), self.source, FormatError, unique_keys)
        except ValueError as problem:
            message = f"{self.source}: it is not valid JSON, or is truncated: {problem}."
            raise FormatError(message, hint=syntax_hint(decode_lossy(data))) from problem
        items = self.members(tree, "the file")
        self.keep_unknown(items, {"current_stage", "parallel_strategy_item", "parallel_layout_item"}, "")
        operators = tuple(
            self.operator(name, item)
            for name, item in self.members(items.get("parallel_strategy_item", {}), "parallel_strategy_item").items()
        )
        tensors = {
            name: self.layout(name, item)
            for name, item in self.members(items.get("parallel_layout_item", {}), "parallel_layout_item").items()
        }
        current = self.integer(items, "current_stage", "the file")
        return StrategyFile(self.source, "json", current, operators, tensors, self.unknown)

    def operator(self, name: str, item: object) -> OperatorStrategy:
        where = f"parallel_strategy_item {name!r}"
        items = self.members(item, where)
        self.keep_unknown(items, {"stage", "parallel_strategy"}, f"parallel_strategy_item.{name}")
        cuts = self.require(items, "parallel_strategy", where)
        if not isinstance(cuts, list):
            self.fail(where, "parallel_strategy is not a list")
        inputs = tuple(self.integers(cut, where, "parallel_strategy") for cut in cuts)
        return OperatorStrategy(name, self.integer(items, "stage", where), inputs)

    def layout(self, name: str, item: object) -> TensorStrategy:
        where = f"parameter {name!r}"
        if not 0 < len(name) <= MAX_NAME:
            self.fail(where, f"expected a name of 1 to {MAX_NAME} characters, got {len(name)}")
        items = self.members(item, where)
        self.keep_unknown(items, _LAYOUT_KEYS, f"parallel_layout_item.{name}")
        maps = self.require(items, "tensor_map", where)
        if not isinstance(maps, list):
            self.fail(where, "tensor_map is not a list")
        entries = [self.integers(one if isinstance(one, list) else [one], where, "tensor_map") for one in maps]
        stage, plain = _stage_of(name)
        shape = items.get("tensor_shape")
        return checked_tensor(
            name,
            TensorStrategy(
                name=plain,
                stage=stage,
                dev_matrix=self.integers(self.require(items, "dev_matrix", where), where, "dev_matrix"),
                tensor_map=self.tensor_map(name, entries),
                split_shape=self.integers(items.get("param_split_shape", []), where, "param_split_shape"),
                indices_offset=self.integers(items.get("indices_offset", []), where, "indices_offset"),
                field=self.integer(items, "field", where),
                shard_step=self.integer(items, "opt_weight_shard_step", where),
                shard_size=self.integer(items, "opt_weight_shard_size", where),
                shape=None if shape is None else self.integers(shape, where, "tensor_shape"),
            ),
            self.source,
        )

    def keep_unknown(self, items: Mapping[str, object], known: set[str], path: str) -> None:
        for key, value in items.items():
            if key not in known:
                self.unknown[f"{path}.{key}".lstrip(".")] = value

    def members(self, value: object, where: str) -> dict[str, object]:
        if not isinstance(value, dict):
            self.fail(where, "it is not a JSON object")
        return value

    def require(self, items: Mapping[str, object], key: str, where: str) -> object:
        if key not in items:
            self.fail(where, f"{key} is missing")
        return items[key]

    def integer(self, items: Mapping[str, object], key: str, where: str) -> int:
        return self.integers([self.require(items, key, where)], where, key)[0]

    def integers(self, value: object, where: str, name: str) -> tuple[int, ...]:
        if not isinstance(value, list):
            self.fail(where, f"{name} is not a list")
        for number in value:
            if type(number) is not int or not -MAX_SIZE <= number <= MAX_SIZE:
                self.fail(where, f"{name} {str(value)[:80]} contains a value that is not an integer or is too large")
        return tuple(value)

    def fail(self, where: str, why: str) -> NoReturn:
        raise FormatError(f"{self.source}: {where}: {why}.")


def _stage_of(name: str) -> tuple[int | None, str]:
    """Split a name into its stage prefix (None if absent) and the rest."""
    match = _STAGE.fullmatch(name)
    return (int(match[1]), match[2]) if match else (None, name)
