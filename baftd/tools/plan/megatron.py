"""Compute the layout of a Megatron-LM transformer from its parallelism degrees.

The model follows Megatron-Core; file names refer to its source tree.

- Weights are column-, row- or vocabulary-parallel. Norms and the biases of row-parallel layers are replicated on every
  tensor-parallel rank (`tensor_parallel/layers.py`). The vocabulary is padded to a multiple of 128 x tp.
  Context-parallel ranks hold identical parameters. A gated layer stores two ranges: its part of the gate, then its part
  of the value.
- Experts are split into equal contiguous groups over ep and sharded over etp. Routers are dense.
- Layers are split evenly over virtual stages, or according to `stage_layers`. Chunk c of pipeline rank p is virtual
  stage c * pp + p. A tied embedding is on both the first and the last stage.
- Mixed precision: parameters use `dtype`, and each has the F32 `states`: a master weight and two moments.
- ZeRO 1 and 2 use the distributed optimizer (`distributed/param_and_grad_buffer.py`). Each model chunk has one flat
  buffer for dense and one for expert parameters, in reverse model order. Parameters are aligned to 64 elements. A
  bucket ends once it has `bucket` elements (0 means one bucket) and before and after a tied embedding, and is padded to
  a multiple of lcm(128, ranks). Each data-parallel (x context-parallel) rank owns an equal part of every bucket, which
  usually starts and ends inside a parameter. ZeRO 3 shards the parameters in the same way.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from math import lcm, prod
from typing import TypeAlias

from baftd.checkpoint.sharding.layout import Layout, LayoutBuilder, RankPosition, ShardingSpec
from baftd.checkpoint.sharding.mesh import Mesh, ParallelDescription
from baftd.checkpoint.sharding.ranges import Box, flat_boxes, volume
from baftd.checkpoint.sharding.tensor_layout import RankSet
from baftd.errors import UsageError
from baftd.limits import MAX_RANGES
from baftd.tools.plan.transformer import Parameter, TransformerShape

__all__ = ["ADAM", "VOCABULARY_MULTIPLE", "flat_parts", "megatron_layout", "stage_runs"]

ADAM = (("master", "F32"), ("exp_avg", "F32"), ("exp_avg_sq", "F32"))
"""States of mixed-precision Adam: master weight, first and second moment."""
VOCABULARY_MULTIPLE = 128
"""`--make-vocab-size-divisible-by`: the vocabulary is padded to a multiple of this times tp."""

_PARAMETER_MULTIPLE = 64
_BUCKET_MULTIPLE = 128

_Groups: TypeAlias = "tuple[tuple[tuple[Box, ...], tuple[int, ...]], ...]"
"""Pairs of boxes and the ranks that hold them."""
_Flat: TypeAlias = "tuple[tuple[int, int, int], ...]"
"""(data-parallel rank, start, stop) for each rank that owns a part of a parameter's local shard."""


def megatron_layout(
    shape: TransformerShape,
    parallel: ParallelDescription,
    *,
    dtype: str = "BF16",
    states: Sequence[tuple[str, str]] = ADAM,
    stage_layers: Sequence[int] = (),
    vocabulary_multiple: int = VOCABULARY_MULTIPLE,
    bucket: int = 0,
) -> Layout:
    """Return the layout of the tensors `model.<name>` and `optim.0.<name>.<state>`.

    Args:
        shape: The model's dimensions.
        parallel: The parallelism degrees.
        dtype: The parameter dtype.
        states: The (name, dtype) of each optimizer state.
        stage_layers: Layers per virtual stage. Empty means an even split.
        vocabulary_multiple: The vocabulary is padded to a multiple of this value times tp.
        bucket: Elements after which the distributed optimizer closes a bucket. 0 means one bucket per buffer.

    Raises:
        UsageError: The model and the parallelism degrees are incompatible.
    """
    _check(shape, parallel)
    padded = -(-shape.vocab // (vocabulary_multiple * parallel.tp)) * vocabulary_multiple * parallel.tp
    runs = stage_runs(shape.layers, parallel.virtual_stages, stage_layers)
    grids = _grids(parallel)
    chunks = [_Chunk(*grids[stage % parallel.pp], len(runs) > 1, bucket) for stage in range(len(runs))]
    order: dict[str, tuple[Parameter, list[_Chunk]]] = {}
    for parameter, stages in _placed(shape, runs):
        if parameter.vocabulary:
            parameter = replace(parameter, shape=(padded, *parameter.shape[1:]))
        order[parameter.name] = parameter, [chunks[stage] for stage in stages]
        for stage in stages:
            chunks[stage].parameters.append(parameter)
    # On the last stage, a tied embedding takes the position of the output head, after all other parameters.
    last = chunks[-1].parameters
    last.sort(key=lambda parameter: parameter.place == "ends" and len(chunks) > 1)

    builder = LayoutBuilder(parallel.world)
    for rank in range(parallel.world):
        builder.place(RankPosition(rank, stages=parallel.stages(rank), coordinates=parallel.coordinates(rank)))
    for parameter, owners in order.values():
        if parallel.zero:
            sharded = _holding(parameter, [chunk.sharded(parameter) for chunk in owners])
        weights = (
            sharded if parallel.zero == 3 else _holding(parameter, [chunk.replicated(parameter) for chunk in owners])
        )
        builder.add(f"model.{parameter.name}", dtype, parameter.shape, weights)
        for state, state_dtype in states:
            held = sharded if parallel.zero else weights
            builder.add(f"optim.0.{parameter.name}.{state}", state_dtype, parameter.shape, held)
    return builder.build()


def stage_runs(layers: int, stages: int, stage_layers: Sequence[int] = ()) -> tuple[range, ...]:
    """Return the layers of each virtual stage. Raise UsageError if they cannot be split as requested."""
    if not stage_layers:
        if layers % stages:
            raise UsageError(
                f"{layers} layers do not divide into {stages} stages (pp x vpp).",
                hint=f"Set the layers per stage: --stage-layers {_suggestion(layers, stages)}.",
            )
        stage_layers = (layers // stages,) * stages
    if len(stage_layers) != stages:
        raise UsageError(f"layers are given for {len(stage_layers)} stages, but there are {stages} (pp x vpp).")
    if sum(stage_layers) != layers or min(stage_layers) < 0:
        raise UsageError(f"the stages have {sum(stage_layers)} layers in total, but the model has {layers}.")
    ends = accumulate(stage_layers)
    return tuple(range(end - count, end) for end, count in zip(ends, stage_layers, strict=True))


def _suggestion(layers: int, stages: int) -> str:
    """Suggest the most even split. The last and first stages, which also hold the head and embedding, get fewer."""
    largest = -(-layers // stages)
    smaller = largest * stages - layers
    head, tail = smaller // 2, smaller - smaller // 2
    parts = [(largest - 1, head), (largest, stages - smaller), (largest - 1, tail)]
    return ",".join(f"{count}x{times}" if times > 1 else str(count) for count, times in parts if times)


def _check(shape: TransformerShape, parallel: ParallelDescription) -> None:
    """Raise UsageError for a configuration that Megatron would reject."""
    if parallel.world * parallel.vpp > MAX_RANGES:
        raise UsageError(f"{parallel.world} ranks x vpp {parallel.vpp} exceed the limit of {MAX_RANGES:,} chunks.")
    for value, label in ((shape.heads, "heads"), (shape.key_heads, "key-value heads")):
        if value % parallel.tp:
            raise UsageError(f"{value} {label} do not divide among tp = {parallel.tp} ranks.")
    width = parallel.expert_tp if shape.experts else parallel.tp
    if shape.inner % width:
        raise UsageError(f"a feed-forward width of {shape.inner} does not divide among {width} tensor-parallel ranks.")
    if parallel.ep > 1 and not shape.experts:
        raise UsageError(f"ep = {parallel.ep}, but the model has no experts.", hint="Pass --experts, or omit ep.")
    if parallel.expert_tp != parallel.tp and not shape.experts:
        raise UsageError(f"etp = {parallel.etp}, but the model has no experts.", hint="Pass --experts, or omit etp.")
    if shape.experts % parallel.ep:
        raise UsageError(f"{shape.experts} experts do not divide among ep = {parallel.ep} ranks.")


def _placed(shape: TransformerShape, runs: Sequence[range]) -> Iterator[tuple[Parameter, tuple[int, ...]]]:
    """Yield each parameter with the virtual stages that hold it."""
    stage_of = {layer: stage for stage, run in enumerate(runs) for layer in run}
    last = len(runs) - 1
    ends = {"first": (0,), "last": (last,), "ends": tuple(sorted({0, last}))}
    for parameter in shape.parameters():
        place = parameter.place
        yield parameter, (stage_of[place],) if isinstance(place, int) else ends[place]


def _holding(parameter: Parameter, groups: Sequence[_Groups]) -> ShardingSpec:
    """Combine the groups of one or more stages into a `ShardingSpec`."""
    return ShardingSpec.of_groups(parameter.shape, [group for stage in groups for group in stage])


def flat_parts(boxes: Sequence[Box], start: int, stop: int) -> tuple[Box, ...]:
    """Return elements `start` to `stop` of the concatenated row-major `boxes`, as boxes."""
    parts: list[Box] = []
    begin = 0
    for box in boxes:
        size = volume(box)
        low, high = max(start - begin, 0), min(stop - begin, size)
        if low < high:
            for part in flat_boxes([end - first for first, end in box], low, high):
                parts.append(tuple((p + first, q + first) for (p, q), (first, _) in zip(part, box, strict=True)))
        begin += size
    return tuple(parts)


@dataclass(frozen=True)
class _Grid:
    """The ranks of one stage. The ranks in `blocks[i]` hold identical parameters and are in data-parallel order."""

    blocks: tuple[tuple[int, ...], ...]
    tensor: tuple[int, ...]
    """Tensor-parallel coordinate of each block."""
    expert: tuple[int, ...]
    """Expert-parallel coordinate of each block."""
    tensor_size: int
    expert_size: int

    @property
    def replicas(self) -> int:
        """Return the number of data-parallel ranks per block."""
        return len(self.blocks[0])


def _grids(parallel: ParallelDescription) -> list[tuple[_Grid, _Grid]]:
    """Return the dense and the expert grid of each pipeline rank."""

    def by_stage(mesh: Mesh, groups: Sequence[tuple[int, ...]], axis: str, size: int, ep: int) -> Iterator[_Grid]:
        blocks: list[list[tuple[tuple[int, ...], int, int]]] = [[] for _ in range(parallel.pp)]
        for group in groups:
            at = mesh.coordinates(group[0])
            blocks[parallel.dense.coordinates(group[0])["pp"]].append((RankSet.of(group), at[axis], at.get("ep", 0)))
        for stage in blocks:
            ranks, tensor, expert = zip(*stage, strict=True)
            yield _Grid(ranks, tensor, expert, size, ep)

    dense = list(by_stage(parallel.dense, parallel.data_parallel_groups(), "tp", parallel.tp, 1))
    expert = by_stage(parallel.expert, parallel.expert_data_parallel_groups(), "etp", parallel.expert_tp, parallel.ep)
    return list(zip(dense, expert, strict=True))


class _Chunk:
    """One model chunk: the parameters of a virtual stage, the ranks that hold it, and its flat buffers."""

    def __init__(self, dense: _Grid, expert: _Grid, has_multiple_stages: bool, bucket: int) -> None:
        self.parameters: list[Parameter] = []
        self._dense, self._expert = dense, expert
        self._bucket = bucket
        self._has_multiple_stages = has_multiple_stages
        self._owned: dict[str, _Flat] | None = None

    def replicated(self, parameter: Parameter) -> _Groups:
        """Return each rank's boxes when the data-parallel ranks hold identical replicas."""
        return tuple(zip(self._boxes(parameter), self._grid(parameter).blocks, strict=True))

    def sharded(self, parameter: Parameter) -> _Groups:
        """Return each rank's boxes when the data-parallel ranks shard the flat buffers."""
        if self._owned is None:
            self._owned = {}
            for expert in (False, True):
                self._owned.update(self._buffer([p for p in self.parameters if p.expert == expert]))
        return tuple(
            (flat_parts(boxes, start, stop), (block[index],))
            for boxes, block in zip(self._boxes(parameter), self._grid(parameter).blocks, strict=True)
            for index, start, stop in self._owned[parameter.name]
        )

    def _grid(self, parameter: Parameter) -> _Grid:
        return self._expert if parameter.expert else self._dense

    def _boxes(self, parameter: Parameter) -> list[tuple[Box, ...]]:
        """Return the boxes of each block of ranks."""
        grid = self._grid(parameter)
        places = zip(grid.tensor, grid.expert, strict=True)
        return [_local(parameter, tensor, grid.tensor_size, expert, grid.expert_size) for tensor, expert in places]

    def _buffer(self, parameters: Sequence[Parameter]) -> Mapping[str, _Flat]:
        """Lay out one flat buffer, and return the range that each data-parallel rank owns of each parameter."""
        if not parameters:
            return {}
        grid = self._grid(parameters[0])
        multiple = lcm(grid.replicas, _BUCKET_MULTIPLE)
        buckets: list[tuple[int, int]] = []
        placed: list[tuple[str, int, int, int]] = []
        begin = position = 0
        for parameter in reversed(parameters):
            own_bucket = parameter.place == "ends" and self._has_multiple_stages
            position = _round_up(position, _PARAMETER_MULTIPLE)
            if own_bucket and position > begin:
                buckets.append((begin, _round_up(position, multiple)))
                begin = position = buckets[-1][1]
            size = parameter.elements // (grid.expert_size if parameter.expert else 1)
            size //= grid.tensor_size if parameter.cut != "none" else 1
            placed.append((parameter.name, position, position + size, len(buckets)))
            position += size
            if own_bucket or (self._bucket and position - begin >= self._bucket):
                buckets.append((begin, _round_up(position, multiple)))
                begin = position = buckets[-1][1]
        if position > begin:
            buckets.append((begin, _round_up(position, multiple)))
        owned = {}
        for name, start, stop, number in placed:
            first, end = buckets[number]
            part = (end - first) // grid.replicas
            owned[name] = tuple(
                (index, max(first + index * part, start) - start, min(first + (index + 1) * part, stop) - start)
                for index in range((start - first) // part, -(-(stop - first) // part))
            )
        return owned


def _round_up(value: int, multiple: int) -> int:
    return -(-value // multiple) * multiple


def _local(parameter: Parameter, tensor: int, tensor_size: int, expert: int, expert_size: int) -> tuple[Box, ...]:
    """Return the ranges of a parameter that a rank at these coordinates holds, in storage order."""
    spans = [[(0, size)] for size in parameter.shape]
    if parameter.expert:
        run = parameter.shape[0] // expert_size
        spans[0] = [(expert * run, (expert + 1) * run)]
    if parameter.cut != "none":
        axis = parameter.cut_dimension
        halves = 2 if parameter.cut == "gated" else 1
        half = parameter.shape[axis] // halves
        run = half // tensor_size
        spans[axis] = [(half * part + tensor * run, half * part + (tensor + 1) * run) for part in range(halves)]
    count = prod(len(choices) for choices in spans)
    return tuple(tuple(choices[part if len(choices) > 1 else 0] for choices in spans) for part in range(count))
