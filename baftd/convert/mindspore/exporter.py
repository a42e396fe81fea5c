"""Export a checkpoint as per-rank files for `mindspore.load_checkpoint` (`baftd export --format mindspore`).

    DIR/rank_<r>/<job>-<step>.ckpt             or .safetensors
    DIR/strategy/strategy_rank_<r>.ckpt        the sharding of the parameters, for MindSpore's own tools

By default, each rank's file has the shards that the rank held. With `--onto`, tensors are reassembled and resharded to
another job's strategy files, like `mindspore.transform_checkpoints` does.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from baftd.checkpoint.planning.tensor_index import Problem, to_layout_error
from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.sharding.ranges import Box, full_box, split_row_major
from baftd.convert.consolidate import as_local_tensor
from baftd.convert.mindspore.strategy_files import StrategyFiles, find_strategy
from baftd.convert.rank_files import PlannedFile, TensorSlice, write_files
from baftd.convert.shard_files import ExportContext, Progress, ShardLocation, open_export
from baftd.convert.to_safetensors import ExportResult
from baftd.errors import FormatError
from baftd.formats.extra_tensors import stored_names
from baftd.formats.mindspore_checkpoint import RECORD_BYTES, crc_ending, record_beginning
from baftd.formats.mindspore_job import JobCuts, deduce_cuts
from baftd.formats.mindspore_safetensors import render_header
from baftd.formats.mindspore_saved import decode_cuts
from baftd.formats.mindspore_types import element_bytes, type_of

if TYPE_CHECKING:
    from baftd.checkpoint.serialization.shard import TensorEntry
    from baftd.convert.consolidate import ConsolidatedTensor
    from baftd.formats.mindspore_cuts import Cut

__all__ = ["export_mindspore"]

_MAX_NAMES_IN_NOTE = 5
"""Maximum number of tensor names in a note."""


def export_mindspore(
    images: Sequence[ShardLocation],
    out_dir: str | Path,
    name: str,
    *,
    safetensors: bool = False,
    onto: Path | None = None,
    progress: Progress | None = None,
) -> ExportResult:
    """Write a checkpoint's tensors to `rank_<r>/<name>.ckpt` files in `out_dir`.

    Args:
        images: The serialized shard of each rank.
        out_dir: The directory to create.
        name: The file name, without extension.
        safetensors: Write .safetensors files instead of .ckpt files.
        onto: Strategy files to reshard to.
        progress: Called with the bytes done and the total.

    Raises:
        LayoutError: The strategy files name a tensor that no rank saved. See `exporting` for other errors.
    """
    target = None if onto is None else find_strategy(onto, "--onto")
    with open_export(images, out_dir, progress=progress) as export:
        planner = _ExportPlanner(export)
        cuts, ranks = planner.keep_sharding() if target is None else planner.reshard(target)
        plan_file = _plan_safetensors_file if safetensors else _plan_ckpt_file
        counters = planner.counters()
        planned = [plan_file(f"rank_{rank}/{name}", tensors, counters) for rank, tensors in enumerate(ranks) if tensors]
        written = sum(len(tensors) for tensors in ranks)
        nbytes = sum(tensor.part.nbytes for tensors in ranks for tensor in tensors)
        if all(cuts.stages):  # a strategy file without parameters is invalid
            strategies = enumerate(cuts.files())
            planned += [PlannedFile(f"strategy/strategy_rank_{rank}.ckpt", [data]) for rank, data in strategies]
        write_files(export, planned)
    paths = tuple(Path(os.path.abspath(out_dir), file.name) for file in planned)
    return ExportResult(paths, written, nbytes, tuple(planner.notes()))


# ---------------------------------------------------------------------------------------------- tensors of each rank


_Description = tuple[str, str, tuple[int, ...], int]
"""Name, type, shape and size."""


@dataclass(frozen=True)
class _Tensor:
    """A parameter in a rank's output file."""

    name: str
    part: TensorSlice

    @property
    def dtype(self) -> str:
        """The MindSpore dtype. A dtype that MindSpore cannot load is stored as UInt8, which preserves the bytes."""
        dtype = type_of(self.part.tensor.dtype)
        return dtype if element_bytes(dtype) == self.part.tensor.itemsize else "UInt8"

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the parameter in the output file."""
        size = self.part.tensor.itemsize
        byte_axis = (size,) if self.dtype == "UInt8" and size > 1 else ()
        return (*(stop - start for start, stop in self.part.box), *byte_axis)

    @property
    def description(self) -> _Description:
        return self.name, self.dtype, self.shape, self.part.nbytes


@dataclass(frozen=True)
class _Counter:
    """A scalar that `ModelCheckpoint` would save from its `append_info`."""

    name: str
    value: int | float

    @property
    def data(self) -> bytes:
        return struct.pack("<q" if isinstance(self.value, int) else "<f", self.value)

    @property
    def description(self) -> _Description:
        return self.name, "Int64" if isinstance(self.value, int) else "Float32", (), len(self.data)


_TensorsByRank = list[list[_Tensor]]
"""The parameters of each rank."""


@dataclass
class _ExportPlanner:
    """Decides which tensors go into each rank's file, and collects notes for the user about the result."""

    export: ExportContext
    _notes: dict[str, dict[str, None]] = field(default_factory=dict)

    def notes(self) -> Iterator[str]:
        """Yield one sentence per note."""
        for what, names in self._notes.items():
            more = f" and {len(names) - _MAX_NAMES_IN_NOTE} more" if len(names) > _MAX_NAMES_IN_NOTE else ""
            yield f"{what}: {', '.join(list(names)[:_MAX_NAMES_IN_NOTE])}{more}."
        if skip := self._changed_data_position():
            yield f"The job has skipped data. To continue with its next batch, set data_skip_steps: {skip}."
        yield "Auxiliary state (random number generators, schedulers, data position) is not exported."

    def counters(self) -> list[_Counter]:
        """Return the scalars that tell where a MindSpore job continues."""
        if not self._first_state:
            return []
        values = self._mindformers_counters() if "loop_step" in self._origin else self._batch_count()
        return [_Counter(name, value) for name, value in values.items() if name not in self._names]

    def _batch_count(self) -> dict[str, int | float]:
        """Return the data position, unless `global_step` equals it."""
        position = int(self._origin.get("init_step", 0)) + self._trained
        global_step = self._read_scalar("global_step")
        is_recorded = global_step is not None and int.from_bytes(global_step, "little") == position
        return {} if is_recorded else {"step_num": position}

    def _mindformers_counters(self) -> dict[str, int | float]:
        """Return what MindFormers' `resume_training` reads. Its epoch is the current one, and counts sinks if any."""
        origin = self._origin
        loop_step = origin["loop_step"] + self._trained - origin["initial_step"]
        values: dict[str, int | float] = {
            "step_num": self._trained,
            "epoch_num": -(-loop_step // self._first_state["epoch_steps"]),
            "global_batch_size": origin["global_batch_size"],
        }
        scale = self._read_scalar("scale_sense")
        values["loss_scale"] = struct.unpack("<f", scale)[0] if scale is not None and len(scale) == 4 else 1.0
        return values

    def _changed_data_position(self) -> int:
        """Return the number of batches that a MindFormers job is into its data, or 0 if that equals its step."""
        origin = self._origin
        if "loop_step" not in origin or origin["init_step"] == origin["initial_step"]:
            return 0
        return int(origin["init_step"] + self._trained - origin["initial_step"])

    @property
    def _origin(self) -> dict[str, Any]:
        """Where the job began in its data. Only that of a MindFormers job has the key "loop_step"."""
        return dict(self._first_state.get("data", {}).get("origin", {}))

    @property
    def _trained(self) -> int:
        return int(self._first_state.get("data", {}).get("trained", self.export.shards[0].image.step))

    def _read_scalar(self, name: str) -> bytes | None:
        """Return the bytes of a small tensor, from the first rank that saved it."""
        for shard in self.export.shards:
            for placement in shard.image.placements:
                if placement.entry.name == name and placement.nbytes:
                    return bytes(shard.read(placement.offset, placement.nbytes))
        return None

    def keep_sharding(self) -> tuple[JobCuts, _TensorsByRank]:
        """Return the job's original sharding and the tensors that each rank held."""
        cuts = self._sharding
        ranks: _TensorsByRank = []
        for rank, entries in self._entries_by_rank.items():
            found: dict[str, _Tensor] = {}
            for name, entry in entries:
                part = self._part(rank, name, entry, cuts)
                if part.nbytes:
                    found[name] = _Tensor(name, part)
                else:
                    self._note("Skipped, because MindSpore does not support empty parameters", name)
            ranks.append(self._note_unsupported_dtypes(found))
        return cuts, ranks

    def reshard(self, target: StrategyFiles) -> tuple[JobCuts, _TensorsByRank]:
        """Return the sharding of `target` and each of its ranks' tensors.

        Raise `LayoutError` if a tensor is missing.
        """
        global_tensors = {name: self._global_tensor(name) for name in self._names}
        for name in sorted(target.names & self._names):
            if isinstance(global_tensors[name], str) and self._is_interchangeable(name):
                global_tensors[name] = self.export.consolidator.first_replica(self._stored_names[name])
                self._note("Taken from the first replica, because the replicas' values differ", name)
        reasons = dict.fromkeys(target.names - global_tensors.keys(), "no rank saved it")
        reasons |= {name: one for name, one in global_tensors.items() if name in target.names and isinstance(one, str)}
        if reasons:
            problems = [Problem(name, None, "", reasons[name]) for name in sorted(reasons)]
            raise to_layout_error(problems, f"{target.folder} does not match the checkpoint")
        tensors = {name: one for name, one in global_tensors.items() if not isinstance(one, str)}
        cuts = target.cuts(shapes={name: tensors[name].shape for name in target.names})
        unmapped = [name for name in sorted(self._names - target.names) if self._is_sharded(name)]
        for name in unmapped:
            self._note("Skipped, because the strategy files do not define their sharding", name)
        rank_local = sorted(self._names - target.names - set(unmapped))
        ranks: _TensorsByRank = []
        for rank in range(cuts.world):
            parts = {name: TensorSlice(tensors[name], cuts.box(rank, name)) for name in sorted(cuts.of(rank))}
            parts |= {
                name: self._rank_local_part(rank % cuts.devices, name, global_tensors[name]) for name in rank_local
            }
            ranks.append(
                self._note_unsupported_dtypes(
                    {name: _Tensor(name, part) for name, part in parts.items() if part.nbytes}
                )
            )
        return cuts, ranks

    # ------------------------------------------------------------------------------------------ helpers

    @cached_property
    def _entries_by_rank(self) -> dict[int, list[tuple[str, TensorEntry]]]:
        """The tensors that each rank held, once per name or alias."""
        found = {}
        for shard in self.export.shards:
            held = shard.image.registered
            values = stored_names(shard.aux_state()) if any(one.name.startswith("extra.") for one in held) else ()
            parameters = (entry for entry in held if entry.name not in values)
            found[shard.where.rank] = [(name, entry) for entry in parameters for name in (entry.name, *entry.aliases)]
        return found

    @cached_property
    def _names(self) -> set[str]:
        return {name for entries in self._entries_by_rank.values() for name, _ in entries}

    @cached_property
    def _stored_names(self) -> dict[str, str]:
        """The stored name for each name or alias of a tensor."""
        return {name: entry.name for entries in self._entries_by_rank.values() for name, entry in entries}

    @cached_property
    def _global_tensors(self) -> dict[str, ConsolidatedTensor | str]:
        return {name: self.export.consolidator.global_tensor(name) for name in set(self._stored_names.values())}

    def _global_tensor(self, name: str) -> ConsolidatedTensor | str:
        return self._global_tensors[self._stored_names[name]]

    def _is_sharded(self, name: str) -> bool:
        """Return True if any rank registered the tensor with index ranges."""
        return any(
            placement.entry.ranges is not None
            for _, placement in self.export.consolidator.saved[self._stored_names[name]]
        )

    def _is_interchangeable(self, name: str) -> bool:
        """Return True if the tensor has replicas that no optimizer keeps equal, such as moving averages."""
        entries = (placement.entry for _, placement in self.export.consolidator.saved[self._stored_names[name]])
        is_volatile_shard = all(entry.kind == "volatile" and entry.ranges is not None for entry in entries)
        return is_volatile_shard or name in str(self._first_state.get("alike", "")).split("\n")

    @cached_property
    def _first_state(self) -> dict[str, Any]:
        first = self.export.shards[0]
        return _mindspore_state(bytes(first.read(first.image.aux_offset, first.image.aux_length)))

    def _part(self, rank: int, name: str, entry: TensorEntry, cuts: JobCuts) -> TensorSlice:
        """Return the part of a tensor that goes into the file of a rank that held it."""
        own = self.export.consolidator.local_tensor(rank, entry)
        found = self._global_tensor(name) if own is None or entry.ranges is not None else own
        if isinstance(found, str):
            if own is None:
                raise to_layout_error([Problem(name, rank, "", found)], "the saved shards do not form complete tensors")
            self._note("Exported per rank unchanged, because the shards do not form a complete tensor", name)
            found = own
        if found is own:
            return TensorSlice(found, full_box(found.shape))
        if name in cuts.of(rank):
            return TensorSlice(found, cuts.box(rank, name))
        self._note("Exported in full to each rank that held a shard, because no MindSpore strategy matches", name)
        return TensorSlice(found, full_box(found.shape))

    def _rank_local_part(self, device: int, name: str, found: ConsolidatedTensor | str) -> TensorSlice:
        """Return a tensor that the target strategy does not name.

        If the saved ranks differ, follow MindSpore and use the saved rank at the same position within its stage.
        """
        if isinstance(found, str):
            saved = dict(self.export.consolidator.saved[self._stored_names[name]])
            position = device % self._sharding.devices
            rank = next((one for one in sorted(saved) if one % self._sharding.devices == position), min(saved))
            self._note("Taken from the rank at the same position in its stage, because the ranks' values differ", name)
            found = as_local_tensor(self._stored_names[name], rank, saved[rank])
        return TensorSlice(found, full_box(found.shape))

    @cached_property
    def _sharding(self) -> JobCuts:
        """The job's sharding.

        This is the saved MindSpore strategy if it matches the ranks' ranges. Otherwise it is deduced from them.
        """
        held: dict[str, dict[int, Box]] = {}
        irregular: set[str] = set()
        shapes: dict[str, tuple[int, ...]] = {}
        for rank, entries in self._entries_by_rank.items():
            for name, entry in entries:
                if entry.ranges is None or entry.global_shape is None:
                    continue
                if len(entry.ranges) != len(entry.global_shape) or rank in held.get(name, ()):
                    irregular.add(name)  # a flattened range, or several ranges on one rank
                shapes[name] = entry.global_shape
                held.setdefault(name, {})[rank] = entry.ranges
        regular = {name: boxes for name, boxes in held.items() if name not in irregular}
        saved = self._saved_sharding(shapes)
        if saved is not None and all(
            name in saved.of(rank) and saved.box(rank, name) == box
            for name, boxes in regular.items()
            for rank, box in boxes.items()
        ):
            return saved
        return deduce_cuts(regular, shapes, len(self._entries_by_rank))

    def _saved_sharding(self, shapes: Mapping[str, tuple[int, ...]]) -> JobCuts | None:
        """Return the strategy that a MindSpore job's ranks saved, restricted to the saved tensors.

        Return None for other frameworks and for jobs without a strategy. `shapes` has the global shapes.
        """
        world = len(self._entries_by_rank)
        by_rank: list[dict[str, Cut]] = []
        stages = 1
        for image in self.export.shards:
            state = _mindspore_state(bytes(image.read(image.image.aux_offset, image.image.aux_length)))
            strategy = state.get("strategy")
            if not isinstance(strategy, bytes) or not strategy:
                return None
            cuts, stages = decode_cuts(strategy)
            by_rank.append(
                {name: replace(cut, shape=shapes.get(name)) if cut.shape is None else cut for name, cut in cuts.items()}
            )
        if world % stages:
            return None
        first_of_stage = [by_rank[stage * world // stages] for stage in range(stages)]
        return JobCuts(
            world, tuple({name: cut for name, cut in cuts.items() if name in self._names} for cuts in first_of_stage)
        )

    def _note_unsupported_dtypes(self, found: Mapping[str, _Tensor]) -> list[_Tensor]:
        for name, tensor in found.items():
            if tensor.dtype != type_of(tensor.part.tensor.dtype):
                self._note("Stored as bytes (UInt8), because MindSpore cannot load their dtypes", name)
        return list(found.values())

    def _note(self, what: str, name: str) -> None:
        self._notes.setdefault(what, {})[name] = None


def _mindspore_state(aux_state: bytes) -> dict[str, Any]:
    """Decode a rank's auxiliary state. Return {} unless the MindSpore adapter wrote it."""
    try:
        state = state_tree.decode(aux_state)
    except FormatError:
        return {}  # the shard's digest is valid, so another client wrote this state
    return state if isinstance(state, dict) and state.get("framework") == "mindspore" else {}


# ---------------------------------------------------------------------------------------------- files


def _plan_ckpt_file(name: str, tensors: Sequence[_Tensor], counters: Sequence[_Counter]) -> PlannedFile:
    content: list[bytes | TensorSlice] = [record_beginning(*counter.description) + counter.data for counter in counters]
    for tensor in tensors:
        source = tensor.part.tensor
        for box in split_row_major(tensor.part.box, RECORD_BYTES // source.itemsize):
            part = TensorSlice(source, box)
            content += [record_beginning(tensor.name, tensor.dtype, tensor.shape, part.nbytes), part]
    return PlannedFile(f"{name}.ckpt", content, crc_ending)


def _plan_safetensors_file(name: str, tensors: Sequence[_Tensor], counters: Sequence[_Counter]) -> PlannedFile:
    entries: list[tuple[_Description, bytes | TensorSlice]] = [(item.description, item.data) for item in counters]
    entries += [(tensor.description, tensor.part) for tensor in sorted(tensors, key=lambda tensor: tensor.name)]
    entries.sort(key=lambda entry: -(element_bytes(entry[0][1]) or 1))  # this keeps every tensor aligned
    header = render_header([description for description, _ in entries])
    return PlannedFile(f"{name}.safetensors", [header, *(content for _, content in entries)])
