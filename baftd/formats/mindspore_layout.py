"""Convert MindSpore's description of a job's sharding into a framework-neutral `Layout`.

There are two sources, and neither requires MindSpore:

- each rank's strategy file (`layout_from_strategy_files`), as read by `baftd plan --mindspore DIR`;
- one merged strategy file (`layout_from_merged_strategy`).

As in MindSpore, a rank's pipeline stage is rank // (world / stages). A file whose operators name another stage is
rejected. A parameter on several stages (a tied embedding) is one tensor, held by the ranks of all those stages.
Strategy files list it only on the first of them, and `parameter_layout_dict` lists it on each.

Gradient accumulators (`accu_grads.*`) are omitted. They are empty at a step boundary, so no checkpoint needs them, and
at ZeRO level 1 the strategy file wrongly describes them as sharded.

Inconsistent inputs (files from different jobs, a rank without a file, a group file that contradicts the sharding) raise
one LayoutError that names the file, tensor, rank and range.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NoReturn

from baftd.checkpoint.model.ids import MAX_WORLD
from baftd.checkpoint.sharding.layout import Layout, LayoutBuilder
from baftd.checkpoint.sharding.ranges import format_boxes
from baftd.checkpoint.sharding.tensor_layout import RankPosition, ShardingSpec
from baftd.errors import LayoutError
from baftd.formats.mindspore_cuts import Cut, coordinates, cuts_of_tensors
from baftd.formats.mindspore_groups import parse_groups
from baftd.formats.mindspore_job import JobCuts
from baftd.formats.mindspore_strategy import StrategyFile, TensorStrategy, parse_strategy
from baftd.formats.mindspore_types import tag_of
from baftd.limits import MAX_RANGES

if TYPE_CHECKING:
    from baftd.checkpoint.sharding.ranges import Box

__all__ = [
    "TRANSIENT",
    "Job",
    "cuts_from_merged_strategy",
    "cuts_from_strategy_files",
    "devices_of_stage",
    "layout_from_merged_strategy",
    "layout_from_strategy_files",
    "tag_of",
]

TRANSIENT = ("accu_grads.",)
"""Name prefixes of parameters that no checkpoint needs."""
_MOMENT = re.compile(
    r"(?:adam_[mv]|lamb_[mv]|muon_m|moment[12s]?|vhat|accum|stat|mean_square|mean_grad|exp_avg|(?:max_)?exp_avg_sq"
    r"|pma_weight_[a-z]+)\.(.+)"
)
"""Names of optimizer state that MindSpore and MindFormers clone from a parameter, so that it has the same shape."""


def devices_of_stage(world: int, stages: int) -> int:
    """Return the ranks per pipeline stage; rank r is in stage r // result. Raise LayoutError if stages are unequal."""
    if world < 1 or stages < 1 or world % stages:
        raise LayoutError(
            f"{world} ranks cannot be divided into {stages} equal pipeline stages.",
            hint="Specify the number of ranks or stages of the whole job (baftd plan: --world, --pp).",
        )
    if world > MAX_WORLD:
        raise LayoutError(
            f"the job has {world:,} ranks, but the limit is {MAX_WORLD:,}.", hint="Check dev_matrix and the stages."
        )
    return world // stages


def layout_from_strategy_files(
    files: Mapping[int, bytes],
    groups: Mapping[int, bytes] | None,
    world: int,
    stages: int,
    shapes: Mapping[str, Sequence[int]] | None = None,
    dtypes: Mapping[str, str] | None = None,
    *,
    part_shapes: Mapping[int, Mapping[str, Sequence[int]]] | None = None,
    dtype: str = "F32",
    sources: Mapping[int, str] | None = None,
    group_sources: Mapping[int, str] | None = None,
    leave_out: Sequence[str] = TRANSIENT,
) -> Layout:
    """Build a job's layout from the strategy file of each rank.

    Args:
        files: Binary or JSON file contents for every rank from 0 to world - 1.
        groups: Group file contents for any ranks. Their replica lists must agree with the sharding.
        world: Number of ranks, a multiple of `stages`.
        stages: Number of pipeline stages.
        shapes: Global tensor shapes. Binary files have none, so they need this or `part_shapes`. Shapes in a file must
            agree.
        dtypes: MindSpore type names or safetensors tags by tensor. Strategy files contain no types.
        part_shapes: Local shapes by rank. One rank per stage is enough.
        dtype: The type of tensors that are not in `dtypes`.
        sources: Strategy file names by rank, for error messages.
        group_sources: Group file names by rank, for error messages.
        leave_out: Name prefixes of parameters to omit.

    Raises:
        FormatError: A file is malformed.
        LayoutError: The files contradict each other or the shapes.
    """
    job = _load_files(files, world, stages, sources, leave_out)
    job.shape(shapes, part_shapes)
    return job.layout(dtypes, dtype, groups, group_sources)


def layout_from_merged_strategy(
    data: bytes,
    source: str,
    groups: Mapping[int, bytes] | None,
    world: int,
    stages: int,
    shapes: Mapping[str, Sequence[int]] | None = None,
    dtypes: Mapping[str, str] | None = None,
    *,
    part_shapes: Mapping[int, Mapping[str, Sequence[int]]] | None = None,
    dtype: str = "F32",
    group_sources: Mapping[int, str] | None = None,
    leave_out: Sequence[str] = TRANSIENT,
) -> Layout:
    """Build a job's layout from a merged strategy file (`merge_pipeline_strategys`).

    For a single-stage job, any rank's file works too. `layout_from_strategy_files` describes the arguments and errors.
    """
    job = Job(world, stages, leave_out)
    job.take_merged(parse_strategy(data, source))
    job.shape(shapes, part_shapes)
    return job.layout(dtypes, dtype, groups, group_sources)


def cuts_from_strategy_files(
    files: Mapping[int, bytes],
    world: int,
    stages: int,
    shapes: Mapping[str, Sequence[int]] | None = None,
    *,
    part_shapes: Mapping[int, Mapping[str, Sequence[int]]] | None = None,
    sources: Mapping[int, str] | None = None,
    leave_out: Sequence[str] = TRANSIENT,
) -> JobCuts:
    """Return a job's shardings from per-rank files. Arguments and errors are as in `layout_from_strategy_files`."""
    job = _load_files(files, world, stages, sources, leave_out)
    job.shape(shapes, part_shapes)
    return job.cuts()


def cuts_from_merged_strategy(
    data: bytes,
    source: str,
    world: int,
    stages: int,
    shapes: Mapping[str, Sequence[int]] | None = None,
    *,
    part_shapes: Mapping[int, Mapping[str, Sequence[int]]] | None = None,
    leave_out: Sequence[str] = TRANSIENT,
) -> JobCuts:
    """Return a job's shardings from a merged file or, for a single-stage job, from any rank's file."""
    job = Job(world, stages, leave_out)
    job.take_merged(parse_strategy(data, source))
    job.shape(shapes, part_shapes)
    return job.cuts()


def _load_files(
    files: Mapping[int, bytes], world: int, stages: int, sources: Mapping[int, str] | None, leave_out: Sequence[str]
) -> Job:
    """Load every rank's strategy file into a `Job`, without resolving shapes."""
    job = Job(world, stages, leave_out)
    parsed: dict[bytes, StrategyFile] = {}
    for rank in range(world):
        name = (sources or {}).get(rank, f"strategy file of rank {rank}")
        if rank not in files:
            hint = "Every rank writes one; pass all of them, or the merged file."
            raise LayoutError(f"rank {rank} of {world} has no strategy file.", rank=rank, hint=hint)
        # The ranks of a stage usually write identical files, and parsing is the slow part.
        file = parsed.get(files[rank])
        if file is None:
            file = parsed[files[rank]] = parse_strategy(files[rank], name)
        job.take_file(rank, file, name)
    extra = min((rank for rank in files if not 0 <= rank < world), default=None)
    if extra is not None:
        name = (sources or {}).get(extra, f"strategy file of rank {extra}")
        why = (
            f"the file is for rank {extra}, but the job has {world} ranks: it is from another job, or the world size "
            "is wrong"
        )
        raise LayoutError(f"{name}: {why}.", rank=extra)
    job.check_stages()
    return job


@dataclass
class _Stage:
    """The shardings of one pipeline stage, as read from the file `source` of rank `first`."""

    first: int
    source: str = ""
    cuts: dict[str, Cut] | None = None


class Job:
    """Collects the shardings of each stage, checks that they are consistent, and builds the layout."""

    def __init__(self, world: int, stages: int, leave_out: Sequence[str]) -> None:
        self.world = world
        self.devices = devices_of_stage(world, stages)
        self.stages = [_Stage(stage * self.devices) for stage in range(stages)]
        self.leave_out = tuple(leave_out)
        self._cuts_by_file: dict[int, tuple[bool, tuple[int, ...], dict[str, Cut]]] = {}
        self._replicas: dict[int, list[set[int]]] = {}

    def take_file(self, rank: int, file: StrategyFile, source: str) -> None:
        """Add one rank's strategy file."""
        if id(file) not in self._cuts_by_file:  # thousands of ranks share a file
            self._cuts_by_file[id(file)] = file.merged, file.stages, cuts_of_tensors(file.tensors.values())
        merged, file_stages, cuts = self._cuts_by_file[id(file)]
        if merged:
            raise LayoutError(
                f"{source}: expected the strategy file of rank {rank}, got a merged strategy file.",
                hint="Pass it as the merged file of the whole job.",
                rank=rank,
            )
        stage = rank // self.devices
        other = [file_stage for file_stage in file_stages if file_stage != stage]
        if other:
            raise LayoutError(
                f"{source}: the file is for pipeline stage {other[0]}, but with {self.world} ranks in "
                f"{len(self.stages)} stages rank {rank} is in stage {stage}: it is from another rank or job.",
                rank=rank,
            )
        self.take(rank, cuts, source)

    def take_merged(self, file: StrategyFile) -> None:
        """Add the merged strategy file of all ranks."""
        tensors: dict[int, list[TensorStrategy]] = {}
        for tensor in file.tensors.values():
            tensors.setdefault(tensor.stage or 0, []).append(tensor)
        by_stage = {number: cuts_of_tensors(stage_tensors) for number, stage_tensors in tensors.items()}
        for number, stage in enumerate(self.stages):
            if number not in by_stage:
                why = f"the file has no parameters for pipeline stage {number} of {len(self.stages)}"
                raise LayoutError(f"{file.source}: {why}.", rank=stage.first)
            self.take(stage.first, by_stage[number], file.source)
        if len(by_stage) > len(self.stages):
            why = f"the file has parameters for stage {max(by_stage)}, but the job has {len(self.stages)} stages"
            raise LayoutError(f"{file.source}: {why}: it is from another job.", rank=None)

    def take(self, rank: int, cuts: dict[str, Cut], source: str) -> None:
        """Add one rank's shardings, and check them against the other ranks of its stage."""
        stage = self.stages[rank // self.devices]
        if stage.cuts is None:
            for name, cut in cuts.items():
                if cut.devices != self.devices:
                    fit, rest = divmod(self.world, cut.devices)
                    stages = f"{fit} stage{'s' * (fit != 1)}"
                    raise LayoutError(
                        f"{source}: tensor {name!r} is sharded over {cut.devices} devices (dev_matrix "
                        f"{list(cut.dev_matrix)}), but the stage of rank {rank} has {self.devices}: the file is from "
                        f"another job, or world size {self.world} or stage count {len(self.stages)} is wrong.",
                        hint="" if rest else f"With {cut.devices} ranks per stage, {self.world} ranks form {stages}.",
                        tensor=name,
                        rank=rank,
                    )
            stage.first, stage.source, stage.cuts = rank, source, cuts
            return
        if cuts is stage.cuts or cuts == stage.cuts:
            return
        # Binary and JSON files of one job differ only in that binary files have no shapes.
        ours, theirs = _with_shapes(cuts, stage.cuts), _with_shapes(stage.cuts, cuts)
        if ours == theirs:
            stage.cuts = theirs
            return
        name = min(name for name in ours.keys() | theirs.keys() if ours.get(name) != theirs.get(name))
        here, there = (_format_sharding(side.get(name)) for side in (ours, theirs))
        raise LayoutError(
            f"{source}: tensor {name!r} {here} on rank {rank}; on rank {stage.first} of the same stage it {there} "
            f"({stage.source}): the files are from different jobs.",
            tensor=name,
            rank=rank,
        )

    def check_stages(self) -> None:
        """Raise LayoutError unless each stage has its own parameters. Files list a shared one only on its first stage.

        This detects files from a job with fewer stages that are mixed with those of a job with more.
        """
        seen: dict[str, _Stage] = {}
        for stage in self.stages:
            own = {name for name in self._cuts(stage) if not name.startswith(self.leave_out)}
            if len(own) > 1 and own <= seen.keys():
                name = min(own)
                raise LayoutError(
                    f"{stage.source}: all its parameters, such as tensor {name!r} (rank {stage.first}), are also on "
                    f"other stages, this one on rank {seen[name].first} ({seen[name].source}): the files are from "
                    f"different jobs, or stage count {len(self.stages)} is wrong.",
                    tensor=name,
                    rank=stage.first,
                )
            seen |= dict.fromkeys(own - seen.keys(), stage)

    def shape(
        self,
        shapes: Mapping[str, Sequence[int]] | None,
        part_shapes: Mapping[int, Mapping[str, Sequence[int]]] | None,
    ) -> None:
        """Fill in global shapes that the files lack, and check those that they have."""
        for stage in self.stages:
            stage.cuts = {name: cut for name, cut in (stage.cuts or {}).items() if not name.startswith(self.leave_out)}
        known: dict[str, tuple[tuple[int, ...], str]] = {}
        for name, shape in (shapes or {}).items():
            known[name] = tuple(shape), "the given shapes"
        for rank, parts in sorted((part_shapes or {}).items()):
            cuts = self.cuts_of(rank)
            for name, part in parts.items():
                global_shape = cuts[name].whole_of(part) if name in cuts else None
                if global_shape is not None:
                    before = known.setdefault(name, (global_shape, f"the shard of rank {rank}"))
                    if before[0] != global_shape:
                        self._raise_shape_mismatch(name, before, global_shape, f"the shard of rank {rank}", rank)
        for stage in self.stages:
            for name, cut in self._cuts(stage).items():
                if cut.shape is None and cut.split_shape and len(cut.tensor_map) == 1:
                    cut = replace(cut, shape=(sum(cut.split_shape),))
                if cut.shape is not None:
                    before = known.setdefault(name, (cut.shape, stage.source))
                    shaped = cut.in_shape(before[0])
                    if shaped is None:
                        self._raise_shape_mismatch(name, before, cut.shape, stage.source, stage.first)
                    self._cuts(stage)[name] = shaped
        self._infer_moment_shapes(known)
        self._fill_shapes(known)

    def cuts(self) -> JobCuts:
        """Return the shardings of all stages."""
        return JobCuts(self.world, tuple(self._cuts(stage) for stage in self.stages))

    def cuts_of(self, rank: int) -> dict[str, Cut]:
        """Return the shardings of a rank's stage. Raise LayoutError if the rank is out of range."""
        if not 0 <= rank < self.world:
            raise LayoutError(f"rank {rank} is out of range: the job has {self.world} ranks.", rank=rank)
        return self._cuts(self.stages[rank // self.devices])

    def _cuts(self, stage: _Stage) -> dict[str, Cut]:
        return stage.cuts or {}

    def _raise_shape_mismatch(
        self, name: str, before: tuple[tuple[int, ...], str], shape: tuple[int, ...], source: str, rank: int
    ) -> NoReturn:
        raise LayoutError(
            f"tensor {name!r} has shape {before[0]} in {before[1]}, but {shape} in {source} (rank {rank}): the "
            "inputs are from different jobs.",
            tensor=name,
            rank=rank,
        )

    def _infer_moment_shapes(self, known: dict[str, tuple[tuple[int, ...], str]]) -> None:
        """Give each optimizer moment without a known shape the shape of its parameter."""
        for stage in self.stages:
            for name, cut in self._cuts(stage).items():
                match = None if name in known else _MOMENT.fullmatch(name)
                if match and match[1] in known and len(known[match[1]][0]) == len(cut.tensor_map):
                    known[name] = known[match[1]]

    def _fill_shapes(self, known: Mapping[str, tuple[tuple[int, ...], str]]) -> None:
        missing: list[tuple[str, int, str]] = []
        for stage in self.stages:
            for name, cut in self._cuts(stage).items():
                if name not in known:
                    missing.append((name, stage.first, stage.source))
                elif cut.shape is None:
                    self._cuts(stage)[name] = replace(cut, shape=known[name][0])
        if missing:
            name, rank, source = min(missing)
            more = len({name for name, _, _ in missing}) - 1
            others = f" and of {more} other{'s' * (more != 1)}" if more else ""
            raise LayoutError(
                f"{source}: the shape of tensor {name!r} (rank {rank}){others} is unknown: binary strategy files "
                "have no shapes.",
                hint='Pass the global shapes (baftd plan: --shapes FILE, JSON such as {"name": [4, 8]}), or '
                "strategy files that end in .json.",
                tensor=name,
                rank=rank,
            )

    def layout(
        self,
        dtypes: Mapping[str, str] | None,
        dtype: str,
        groups: Mapping[int, bytes] | None,
        group_sources: Mapping[int, str] | None,
    ) -> Layout:
        """Shard every tensor, check the group files, and build the layout."""
        boxes: dict[tuple[int, Cut], tuple[Box, ...]] = {}
        by_tensor: dict[str, list[tuple[int, Cut]]] = {}
        if (total := self.devices * sum(len(set(self._cuts(stage).values())) for stage in self.stages)) > MAX_RANGES:
            raise LayoutError(
                f"{self.stages[0].source}: too many ranges: {total}, and the limit is {MAX_RANGES}.",
                hint="Check dev_matrix. Each distinct shape and sharding has a range on every rank of its stage.",
            )
        for number, stage in enumerate(self.stages):
            for name, cut in self._cuts(stage).items():
                key = (number, cut)
                if key not in boxes:
                    boxes[key] = cut.boxes(tensor=name, rank=number * self.devices, source=stage.source)
                by_tensor.setdefault(name, []).append(key)
        for rank, data in sorted((groups or {}).items()):
            self.check_groups(rank, data, (group_sources or {}).get(rank, f"group file of rank {rank}"), boxes)
        builder = LayoutBuilder(self.world)
        for place in self._places():
            builder.place(place)
        holdings: dict[tuple[tuple[int, Cut], ...], ShardingSpec] = {}
        for name in sorted(by_tensor):
            keys = tuple(by_tensor[name])
            shape = keys[0][1].shape or ()
            if keys not in holdings:
                held = {
                    number * self.devices + device: (box,)
                    for number, cut in keys
                    for device, box in enumerate(boxes[number, cut])
                }
                holdings[keys] = ShardingSpec.of(shape, held)
            builder.add(name, tag_of((dtypes or {}).get(name, dtype)), shape, holdings[keys])
        return builder.build()

    def _places(self) -> Iterable[RankPosition]:
        """Yield each rank's stage, device index and, if all tensors share one `dev_matrix`, its coordinates in it."""
        matrices = {
            tuple(size for size in cut.dev_matrix if size > 1)
            for stage in self.stages
            for cut in self._cuts(stage).values()
        }
        matrix = matrices.pop() if len(matrices) == 1 else ()
        for rank in range(self.world):
            stage, device = divmod(rank, self.devices)
            at = {f"dev{axis}": value for axis, value in enumerate(coordinates(matrix, device))}
            yield RankPosition(rank, (stage,), {"pp": stage, "device": device, **at})

    def check_groups(
        self,
        rank: int,
        data: bytes,
        source: str,
        boxes: Mapping[tuple[int, Cut], tuple[Box, ...]],
        *,
        complete: bool = True,
    ) -> None:
        """Raise LayoutError if a group file's replica list contradicts the shardings.

        `boxes` holds the blocks of all devices of the rank's stage, by stage and sharding. `complete` is True if the
        shardings cover everything that the rank holds. If not, ranks with equal blocks may still differ elsewhere.
        """
        file = parse_groups(data, source)
        if not 0 <= rank < self.world:
            why = f"the file is for rank {rank}, but the job has {self.world} ranks"
            raise LayoutError(f"{source}: {why}: it is from another job, or the world size is wrong.", rank=rank)
        cuts = self.cuts_of(rank)
        listed = {member for ranks in (*file.groups.values(), file.restore_ranks) for member in ranks}
        if max(listed, default=0) >= self.world:
            why = f"the file lists rank {max(listed)}, but the job has {self.world} ranks: it is from another job"
            raise LayoutError(f"{source}: {why}.", rank=rank)
        number, device = divmod(rank, self.devices)
        if rank not in file.restore_ranks:
            why = f"rank {rank} is not among its own replica ranks {list(file.restore_ranks)}"
            raise LayoutError(f"{source}: {why}: the file is from another rank.", rank=rank)
        if number not in self._replicas:
            columns = [boxes[number, cut] for cut in set(cuts.values())]
            by_blocks: dict[tuple[Box, ...], set[int]] = {}
            self._replicas[number] = []
            for other in range(self.devices):
                equal = by_blocks.setdefault(tuple(column[other] for column in columns), set())
                equal.add(number * self.devices + other)
                self._replicas[number].append(equal)
        replicas = self._replicas[number][device]
        claimed = {member for member in file.restore_ranks if member // self.devices == number}
        wrong = claimed ^ replicas if complete else claimed - replicas
        if wrong:
            member = min(wrong)
            other = member % self.devices
            differs = next(
                (name for name, cut in cuts.items() if boxes[number, cut][device] != boxes[number, cut][other]), None
            )
            name = differs or min(cuts, default="")
            mine, theirs = (
                format_boxes([boxes[number, cuts[name]][at]]) if name else "nothing" for at in (device, other)
            )
            verb = "is" if differs else "is not"
            raise LayoutError(
                f"{source}: rank {member} {verb} listed as a replica of rank {rank}, but in the strategy file rank "
                f"{rank} holds {mine} of tensor {name!r} and rank {member} holds {theirs}: the files are from "
                "different jobs.",
                tensor=name,
                rank=rank,
                ranges=mine,
            )
        outsider = next((member for member in file.restore_ranks if member // self.devices != number), None)
        if outsider is not None:
            why = f"rank {outsider} is in a different pipeline stage from rank {rank} and cannot be its replica"
            raise LayoutError(f"{source}: {why}: the file is from another job.", rank=rank)


def _with_shapes(cuts: Mapping[str, Cut], others: Mapping[str, Cut]) -> dict[str, Cut]:
    """Return `cuts` with missing shapes filled in from `others`."""
    return {
        name: replace(cut, shape=others[name].shape) if cut.shape is None and name in others else cut
        for name, cut in cuts.items()
    }


def _format_sharding(cut: Cut | None) -> str:
    """Describe a sharding as a phrase that follows the tensor's name."""
    if cut is None:
        return "is missing"
    axes = [list(axes) for axes in cut.tensor_map]
    shape = "" if cut.shape is None else f", shape {cut.shape}"
    return f"has tensor_map {axes}, dev_matrix {list(cut.dev_matrix)}, shard size {cut.shard_size}{shape}"
