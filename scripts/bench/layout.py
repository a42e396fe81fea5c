"""Benchmark save planning for 10,000 tensors on thousands of ranks: build, assign, check and encode the layout.

The job is a Megatron-style transformer (tp 8, pp 16, dp over the remaining ranks) with 16-bit parameters and three
optimizer tensors per parameter. As in Megatron's distributed optimizer, each rank's parameters form one flat buffer
that is split evenly over the data-parallel ranks, regardless of tensor boundaries. This is the hard case, because
almost every optimizer tensor is sharded differently. Per-tensor sharding (FSDP, DeepSpeed) is measured too.

The scaling figures run `baftd plan` on a layout file and on one with 8 times the tensors or ranks, in CPU time.
"""

from __future__ import annotations

import contextlib
import gc
import io
import json
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from math import prod
from pathlib import Path
from typing import TypeAlias

from _report import Report, interleave, make_parser, median, ratio, timed

from baftd.checkpoint.planning.assignment import assign_deduplicated
from baftd.checkpoint.planning.commit_plan import CommitPlan
from baftd.checkpoint.sharding.layout import Box, Layout, LayoutBuilder, RankPosition, ShardingSpec
from baftd.checkpoint.sharding.mesh import ParallelDescription
from baftd.checkpoint.sharding.ranges import flat_boxes
from baftd.cli.main import main as run_baftd

WIDTH = 12288
STATES = ("exp_avg", "exp_avg_sq", "master")
LAYER: tuple[tuple[str, tuple[int, ...], int | None], ...] = (
    ("input_norm.weight", (WIDTH,), None),
    ("input_norm.bias", (WIDTH,), None),
    ("qkv.weight", (3 * WIDTH, WIDTH), 0),
    ("qkv.bias", (3 * WIDTH,), 0),
    ("proj.weight", (WIDTH, WIDTH), 1),
    ("proj.bias", (WIDTH,), None),
    ("mlp_norm.weight", (WIDTH,), None),
    ("mlp_norm.bias", (WIDTH,), None),
    ("fc1.weight", (4 * WIDTH, WIDTH), 0),
    ("fc1.bias", (4 * WIDTH,), 0),
    ("fc2.weight", (WIDTH, 4 * WIDTH), 1),
    ("fc2.bias", (WIDTH,), None),
)
"""Name, shape and tensor-parallel dimension (None if replicated) of each parameter."""

Part: TypeAlias = "tuple[tuple[Box, ...], tuple[int, ...]]"
"""Index ranges, and the ranks that hold them."""


@dataclass(frozen=True)
class Parameter:
    """A parameter of one stage, with its offset in each rank's flat buffer."""

    name: str
    stage: int
    shape: tuple[int, ...]
    axis: int | None
    offset: int


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    options = make_parser(__doc__ or "").parse_args()
    quick: bool = options.quick
    report = Report("layout")
    tensors, rounds = (600, 1) if quick else (10_000, 5)
    measure(report, ParallelDescription(tp=8, pp=16, dp=8, zero=1), tensors, rounds)
    measure(report, ParallelDescription(tp=8, pp=16, dp=32, zero=1), tensors, rounds, goal_s=10, goal_mb=8)
    measure_per_tensor(report, ParallelDescription(tp=8, pp=16, dp=32, zero=1), tensors, rounds)
    shrink, rounds = (256, 1) if quick else (1, 3)
    measure_scaling(report, "tensors", (112_500 // shrink, 8), (900_000 // shrink, 8), rounds)
    measure_scaling(report, "ranks", (2000, 8192 // shrink), (2000, 65_536 // shrink), rounds)
    if quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)


def measure(
    report: Report,
    description: ParallelDescription,
    tensors: int,
    rounds: int,
    *,
    goal_s: float | None = None,
    goal_mb: float | None = None,
) -> None:
    """Report planning time, layout size and decoding time with flat optimizer buffers."""
    world = description.world
    seconds, layout = time_planning(lambda: build(description, tensors, per_tensor=False), rounds)
    encoded = layout.encode()
    reading = [timed(lambda: Layout.decode(encoded)) for _ in range(rounds)]
    what = f"{len(layout.tensors)} tensors, tp 8, pp 16, dp {description.dp}, flat optimizer buffers"
    report.add(
        f"plan_s_{world}",
        median(seconds),
        unit="s",
        goal=goal_s,
        better="lower",
        how=f"build, assign to ranks, check coverage, encode and digest: {what}",
    )
    report.add(
        f"layout_mb_{world}",
        (len(encoded) / 1e6, 0.0),
        unit="MB",
        goal=goal_mb,
        better="lower",
        how="size of the encoded layout",
    )
    report.add(f"decode_s_{world}", median(reading), unit="s", goal=None, better="lower", how="decode and validate")
    ranges = sum(len(holding.cells) * len(numbers) for holding, numbers in layout.by_holding)
    report.note(
        f"{world} ranks: {layout.held_bytes / 1e12:.1f} TB in total, {layout.unique_bytes / 1e12:.1f} TB unique, "
        f"{ranges} ranges in {len(layout.by_holding)} distinct shardings"
    )


def measure_per_tensor(report: Report, description: ParallelDescription, tensors: int, rounds: int) -> None:
    """Report planning time and layout size with each optimizer tensor sharded separately."""
    seconds, layout = time_planning(lambda: build(description, tensors, per_tensor=True), rounds)
    world = description.world
    report.add(
        f"plan_apart_s_{world}",
        median(seconds),
        unit="s",
        goal=None,
        better="lower",
        how=f"like plan_s_{world}, with each optimizer tensor sharded separately over {description.dp} ranks",
    )
    report.add(
        f"layout_apart_mb_{world}",
        (len(layout.encode()) / 1e6, 0.0),
        unit="MB",
        goal=None,
        better="lower",
        how="size of the encoded layout with per-tensor sharding",
    )


def measure_scaling(report: Report, name: str, small: tuple[int, int], large: tuple[int, int], rounds: int) -> None:
    """Report the CPU time of `baftd plan` for the `large` (tensors, ranks), and its ratio to that for `small`."""
    methods = {"small": partial(plan_cpu_seconds, *small), "large": partial(plan_cpu_seconds, *large)}
    seconds = interleave(methods, rounds, warm_up=0)
    what = f"{large[0]} tensors on {large[1]} ranks"
    how = f"CPU time of `baftd plan` for {what}"
    report.add(f"plan_cpu_s_{name}", median(seconds["large"]), unit="s", goal=None, better="lower", how=how)
    how = f"the same over that for {small[0]} tensors on {small[1]} ranks; 8 is linear and 64 quadratic"
    report.add(f"scaling_{name}", ratio(seconds["large"], seconds["small"]), unit="x", goal=12, better="lower", how=how)


def plan_cpu_seconds(tensors: int, ranks: int) -> float:
    """Return the CPU time of `baftd plan` for tensors that are split over all ranks."""
    rule = {"name": "t{i}", "each": {"i": tensors}, "shape": [65536, 64], "dtype": "BF16", "split": {"0": "dp"}}
    declaration = {"world": ranks, "axes": {"dp": ranks}, "tensors": [rule]}
    with tempfile.TemporaryDirectory() as directory, contextlib.redirect_stdout(io.StringIO()):
        path = Path(directory, "layout.json")
        path.write_text(json.dumps(declaration))
        gc.collect()
        began = time.process_time()
        if run_baftd(["plan", "--layout", str(path)]):
            raise RuntimeError(f"baftd plan failed for {tensors} tensors on {ranks} ranks")
        return time.process_time() - began


def time_planning(make: Callable[[], Layout], rounds: int) -> tuple[list[float], Layout]:
    """Return the planning time of each round, with cold caches, and the last layout."""
    seconds: list[float] = []
    digests: set[bytes] = set()
    for _ in range(rounds):
        gc.collect()
        began = time.perf_counter()
        layout = make()
        plan = CommitPlan.of(assign_deduplicated(layout))  # checks that the plan covers the layout
        layout.encode()
        digests.add(plan.digest)
        seconds.append(time.perf_counter() - began)
    if len(digests) > 1:
        raise RuntimeError("planning is not deterministic: identical jobs produced different plans")
    return seconds, layout


def build(description: ParallelDescription, tensors: int, *, per_tensor: bool) -> Layout:
    """Build the layout of a job with about `tensors` tensors. With `per_tensor`, shard optimizer tensors separately."""
    builder = LayoutBuilder(description.world)
    for rank in range(description.world):
        place = RankPosition(rank, description.stages(rank), description.coordinates(rank), f"node{rank // 8:04}")
        builder.place(place)
    layers = max(1, tensors // (len(LAYER) * (1 + len(STATES)) * description.pp))
    for stage in range(description.pp):
        ranks = stage_ranks(description, stage)
        parts: dict[object, ShardingSpec] = {}
        sharded: dict[object, ShardingSpec] = {}
        parameters, length = stage_parameters(description, stage, layers)
        for param in parameters:
            key = (param.shape, param.axis)
            if key not in parts:
                parts[key] = ShardingSpec.of_groups(param.shape, parameter_shards(description, param, ranks))
            if not per_tensor:
                state = ShardingSpec.of_groups(param.shape, flat_shards(description, param, length, ranks))
            elif key not in sharded:
                state = sharded[key] = ShardingSpec.of_groups(param.shape, per_tensor_shards(description, param, ranks))
            else:
                state = sharded[key]
            builder.add(param.name, "BF16", param.shape, parts[key])
            for name in STATES:
                builder.add(f"optim.{name}.{param.name}", "F32", param.shape, state)
    return builder.build()


def stage_parameters(description: ParallelDescription, stage: int, layers: int) -> tuple[list[Parameter], int]:
    """Return a stage's parameters in flat-buffer order, and the length of the buffer."""
    params: list[Parameter] = []
    offset = 0
    for layer in range(stage * layers, (stage + 1) * layers):
        for name, shape, axis in LAYER:
            params.append(Parameter(f"decoder.layers.{layer}.{name}", stage, shape, axis, offset))
            offset += elements(description, params[-1])
    return params, offset


def elements(description: ParallelDescription, param: Parameter) -> int:
    """Return the number of elements of a parameter on one tensor-parallel rank."""
    return prod(param.shape) // (1 if param.axis is None else description.tp)


def stage_ranks(description: ParallelDescription, stage: int) -> list[list[int]]:
    """Return a stage's ranks, indexed by data-parallel and then tensor-parallel coordinate."""
    mesh = description.dense
    axes = [mesh.axis(name) for name in ("pp", "cp", "dp", "tp")]
    ranks: list[list[int]] = mesh.grid.transpose(axes)[stage, 0].tolist()
    return ranks


def global_boxes(description: ParallelDescription, param: Parameter, tp: int, start: int, stop: int) -> tuple[Box, ...]:
    """Convert elements `start` to `stop` of a tensor-parallel rank's shard to boxes of the global tensor."""
    if param.axis is None:
        return flat_boxes(param.shape, start, stop)
    width = param.shape[param.axis] // description.tp
    local_shape = (*param.shape[: param.axis], width, *param.shape[param.axis + 1 :])
    return tuple(
        tuple(
            (low + tp * width, high + tp * width) if axis == param.axis else (low, high)
            for axis, (low, high) in enumerate(box)
        )
        for box in flat_boxes(local_shape, start, stop)
    )


def parameter_shards(description: ParallelDescription, param: Parameter, ranks: list[list[int]]) -> Iterator[Part]:
    """Yield the shards of a parameter: split over tensor-parallel ranks, replicated over data-parallel ranks."""
    for tp in range(description.tp):
        yield global_boxes(description, param, tp, 0, elements(description, param)), tuple(row[tp] for row in ranks)


def flat_shards(
    description: ParallelDescription, param: Parameter, length: int, ranks: list[list[int]]
) -> Iterator[Part]:
    """Yield the shards of an optimizer tensor on the ranks whose slice of the flat buffer overlaps it."""
    per_rank = -(-length // description.dp)
    count = elements(description, param)
    for dp in range(param.offset // per_rank, (param.offset + count - 1) // per_rank + 1):
        start, stop = max(0, dp * per_rank - param.offset), min(count, (dp + 1) * per_rank - param.offset)
        for tp in range(description.tp):
            yield global_boxes(description, param, tp, start, stop), (ranks[dp][tp],)


def per_tensor_shards(description: ParallelDescription, param: Parameter, ranks: list[list[int]]) -> Iterator[Part]:
    """Yield the shards of an optimizer tensor as equal ranges of each flattened tensor-parallel shard."""
    count = elements(description, param)
    for dp in range(description.dp):
        start, stop = count * dp // description.dp, count * (dp + 1) // description.dp
        for tp in range(description.tp):
            yield global_boxes(description, param, tp, start, stop), (ranks[dp][tp],)


if __name__ == "__main__":
    main()
