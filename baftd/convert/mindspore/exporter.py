"""Export a checkpoint as per-rank files for `mindspore.load_checkpoint` (`baftd restore --format mindspore`).

    DIR/rank_<r>/<job>-<step>.ckpt             or .safetensors
    DIR/strategy/strategy_rank_<r>.ckpt        the sharding of the parameters, for MindSpore's own tools

By default, each rank's file has the shards that the rank held. With `--onto`, tensors are reassembled and resharded to
another job's strategy files, like `mindspore.transform_checkpoints` does.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from baftd.checkpoint.planning.tensor_index import Problem, error_of
from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.sharding.ranges import Box, row_major_parts, whole
from baftd.convert.consolidate import alone
from baftd.convert.mindspore.strategy_files import FoundStrategy, find_strategy
from baftd.convert.rank_files import Part, PlannedFile, write_files
from baftd.convert.shard_files import Exporting, ImageSource, Progress, exporting
from baftd.convert.to_safetensors import ExportResult
from baftd.errors import FormatError
from baftd.formats.mindspore_checkpoint import RECORD_BYTES, crc_ending, record_beginning
from baftd.formats.mindspore_job import JobCuts, deduce_cuts
from baftd.formats.mindspore_safetensors import render_header
from baftd.formats.mindspore_saved import decode_cuts
from baftd.formats.mindspore_types import element_bytes, type_of

if TYPE_CHECKING:
    from baftd.checkpoint.serialization.shard import TensorEntry
    from baftd.convert.consolidate import Merged
    from baftd.formats.mindspore_cuts import Cut

__all__ = ["export_mindspore"]

_STEP_NUM = ("step_num", "Int64", (), 8)
"""Name, type, shape and size of the batch count, as `ModelCheckpoint` saves it."""
_SAID = 5
"""Maximum number of tensor names in a note."""


def export_mindspore(
    images: Sequence[ImageSource],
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
    with exporting(images, out_dir, progress=progress) as export:
        planner = _Saved(export)
        cuts, ranks = planner.as_it_was() if target is None else planner.cut_anew(target)
        plan_file = _safetensors if safetensors else _ckpt
        batches = planner.step_num()
        planned = [plan_file(f"rank_{rank}/{name}", tensors, batches) for rank, tensors in enumerate(ranks) if tensors]
        written = sum(len(tensors) for tensors in ranks)
        nbytes = sum(tensor.part.nbytes for tensors in ranks for tensor in tensors)
        if all(cuts.stages):  # a strategy file without parameters is invalid
            strategies = enumerate(cuts.files())
            planned += [PlannedFile(f"strategy/strategy_rank_{rank}.ckpt", [data]) for rank, data in strategies]
        write_files(export, planned)
    paths = tuple(Path(os.path.abspath(out_dir), file.name) for file in planned)
    return ExportResult(paths, written, nbytes, tuple(planner.notes()))


# ---------------------------------------------------------------------------------------------- tensors of each rank


@dataclass(frozen=True)
class _Tensor:
    """A parameter in a rank's output file."""

    name: str
    part: Part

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


_Ranks = list[list[_Tensor]]
"""The parameters of each rank."""


@dataclass
class _Saved:
    """Decides which tensors go into each rank's file, and collects notes for the user about the result."""

    export: Exporting
    _notes: dict[str, dict[str, None]] = field(default_factory=dict)

    def notes(self) -> Iterator[str]:
        """Yield one sentence per note."""
        for what, names in self._notes.items():
            more = f" and {len(names) - _SAID} more" if len(names) > _SAID else ""
            yield f"{what}: {', '.join(list(names)[:_SAID])}{more}."
        yield "Auxiliary state (random number generators, schedulers, data position) is not exported."

    def step_num(self) -> bytes:
        """Return the data position of a MindSpore job as an Int64, or b"" if it equals the update count."""
        first = self.export.images[0]
        image = first.image
        state = _mindspore_state(bytes(first.read(image.small_offset, image.small_length)))
        if not state or "step_num" in self._names:
            return b""
        data = state.get("data", {})
        position = int(data.get("origin", {}).get("init_step", 0) + data.get("trained", image.step))
        return b"" if position == image.updates else position.to_bytes(8, "little")

    def as_it_was(self) -> tuple[JobCuts, _Ranks]:
        """Return the job's original sharding and the tensors that each rank held."""
        cuts = self._cuts
        ranks: _Ranks = []
        for rank, entries in self._declared.items():
            found: dict[str, _Tensor] = {}
            for name, entry in entries:
                part = self._part(rank, name, entry, cuts)
                if part.nbytes:
                    found[name] = _Tensor(name, part)
                else:
                    self._note("Skipped, because MindSpore does not support empty parameters", name)
            ranks.append(self._checked(found))
        return cuts, ranks

    def cut_anew(self, target: FoundStrategy) -> tuple[JobCuts, _Ranks]:
        """Return the sharding of `target` and each of its ranks' tensors. Raise `LayoutError` if a tensor is
        missing.
        """
        global_tensors = {name: self._whole(name) for name in self._names}
        reasons = dict.fromkeys(target.names - global_tensors.keys(), "no rank saved it")
        reasons |= {name: one for name, one in global_tensors.items() if name in target.names and isinstance(one, str)}
        if reasons:
            problems = [Problem(name, None, "", reasons[name]) for name in sorted(reasons)]
            raise error_of(problems, f"{target.folder} does not match the checkpoint")
        tensors = {name: one for name, one in global_tensors.items() if not isinstance(one, str)}
        cuts = target.cuts(shapes={name: tensors[name].shape for name in target.names})
        unmapped = [name for name in sorted(self._names - target.names) if self._names_in_parts(name)]
        for name in unmapped:
            self._note("Skipped, because the strategy files do not define their sharding", name)
        rank_local = sorted(self._names - target.names - set(unmapped))
        ranks: _Ranks = []
        for rank in range(cuts.world):
            parts = {name: Part(tensors[name], cuts.box(rank, name)) for name in sorted(cuts.of(rank))}
            parts |= {name: self._own_for(rank % cuts.devices, name, global_tensors[name]) for name in rank_local}
            ranks.append(self._checked({name: _Tensor(name, part) for name, part in parts.items() if part.nbytes}))
        return cuts, ranks

    # ------------------------------------------------------------------------------------------ helpers

    @cached_property
    def _declared(self) -> dict[int, list[tuple[str, TensorEntry]]]:
        """The tensors that each rank held, once per name or alias."""
        return {
            image.where.rank: [(name, entry) for entry in image.image.declared for name in (entry.name, *entry.aliases)]
            for image in self.export.images
        }

    @cached_property
    def _names(self) -> set[str]:
        return {name for entries in self._declared.values() for name, _ in entries}

    @cached_property
    def _stored(self) -> dict[str, str]:
        """The stored name for each name or alias of a tensor."""
        return {name: entry.name for entries in self._declared.values() for name, entry in entries}

    @cached_property
    def _wholes(self) -> dict[str, Merged | str]:
        return {name: self.export.merger.whole(name) for name in set(self._stored.values())}

    def _whole(self, name: str) -> Merged | str:
        return self._wholes[self._stored[name]]

    def _names_in_parts(self, name: str) -> bool:
        """Return True if any rank registered the tensor with index ranges."""
        return any(placement.entry.ranges is not None for _, placement in self.export.merger.saved[self._stored[name]])

    def _part(self, rank: int, name: str, entry: TensorEntry, cuts: JobCuts) -> Part:
        """Return the part of a tensor that goes into the file of a rank that held it."""
        own = self.export.merger.own(rank, entry)
        found = self._whole(name) if own is None or entry.ranges is not None else own
        if isinstance(found, str):
            if own is None:
                raise error_of([Problem(name, rank, "", found)], "the saved shards do not form complete tensors")
            self._note("Exported per rank unchanged, because the shards do not form a complete tensor", name)
            found = own
        if found is own:
            return Part(found, whole(found.grid))
        if name in cuts.of(rank):
            return Part(found, cuts.box(rank, name))
        self._note("Exported in full to each rank that held a shard, because no MindSpore strategy matches", name)
        return Part(found, whole(found.grid))

    def _own_for(self, device: int, name: str, found: Merged | str) -> Part:
        """Return a tensor that the target strategy does not name.

        If the saved ranks differ, follow MindSpore and use the saved rank at the same position within its stage.
        """
        if isinstance(found, str):
            saved = dict(self.export.merger.saved[self._stored[name]])
            position = device % self._cuts.devices
            rank = next((one for one in sorted(saved) if one % self._cuts.devices == position), min(saved))
            self._note("Taken from the rank at the same position in its stage, because the ranks' values differ", name)
            found = alone(self._stored[name], rank, saved[rank])
        return Part(found, whole(found.grid))

    @cached_property
    def _cuts(self) -> JobCuts:
        """The job's sharding: its saved MindSpore strategy if that matches the ranks' ranges, else deduced from
        them.
        """
        held: dict[str, dict[int, Box]] = {}
        irregular: set[str] = set()
        shapes: dict[str, tuple[int, ...]] = {}
        for rank, entries in self._declared.items():
            for name, entry in entries:
                if entry.ranges is None or entry.global_shape is None:
                    continue
                if len(entry.ranges) != len(entry.global_shape) or rank in held.get(name, ()):
                    irregular.add(name)  # a flattened range, or several ranges on one rank
                shapes[name] = entry.global_shape
                held.setdefault(name, {})[rank] = entry.ranges
        regular = {name: boxes for name, boxes in held.items() if name not in irregular}
        saved = self._said_cuts(shapes)
        if saved is not None and all(
            name in saved.of(rank) and saved.box(rank, name) == box
            for name, boxes in regular.items()
            for rank, box in boxes.items()
        ):
            return saved
        return deduce_cuts(regular, shapes, len(self._declared))

    def _said_cuts(self, shapes: Mapping[str, tuple[int, ...]]) -> JobCuts | None:
        """Return the strategy that a MindSpore job's ranks saved, restricted to the saved tensors.

        Return None for other frameworks and for jobs without a strategy. `shapes` has the global shapes.
        """
        world = len(self._declared)
        by_rank: list[dict[str, Cut]] = []
        stages = 1
        for image in self.export.images:
            state = _mindspore_state(bytes(image.read(image.image.small_offset, image.image.small_length)))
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

    def _checked(self, found: Mapping[str, _Tensor]) -> list[_Tensor]:
        for name, tensor in found.items():
            if tensor.dtype != type_of(tensor.part.tensor.dtype):
                self._note("Stored as bytes (UInt8), because MindSpore cannot load their dtypes", name)
        return list(found.values())

    def _note(self, what: str, name: str) -> None:
        self._notes.setdefault(what, {})[name] = None


def _mindspore_state(small: bytes) -> dict[str, Any]:
    """Decode a rank's auxiliary state. Return {} unless the MindSpore adapter wrote it."""
    try:
        state = state_tree.decode(small)
    except FormatError:
        return {}  # the shard's digest is valid, so another client wrote this state
    return state if isinstance(state, dict) and state.get("framework") == "mindspore" else {}


# ---------------------------------------------------------------------------------------------- files


def _ckpt(name: str, tensors: Sequence[_Tensor], step_num: bytes) -> PlannedFile:
    content: list[bytes | Part] = [record_beginning(*_STEP_NUM) + step_num] if step_num else []
    for tensor in tensors:
        source = tensor.part.tensor
        for box in row_major_parts(tensor.part.box, RECORD_BYTES // source.itemsize):
            part = Part(source, box)
            content += [record_beginning(tensor.name, tensor.dtype, tensor.shape, part.nbytes), part]
    return PlannedFile(f"{name}.ckpt", content, crc_ending)


def _safetensors(name: str, tensors: Sequence[_Tensor], step_num: bytes) -> PlannedFile:
    # Ordering by decreasing element size keeps every tensor aligned.
    ordered = sorted(tensors, key=lambda tensor: (-(element_bytes(tensor.dtype) or 1), tensor.name))
    described = [(one.name, one.dtype, one.shape, one.part.nbytes) for one in ordered]
    header = render_header([_STEP_NUM, *described] if step_num else described) + step_num
    return PlannedFile(f"{name}.safetensors", [header, *(tensor.part for tensor in ordered)])
