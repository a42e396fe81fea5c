"""Find and read MindSpore strategy files, given a directory of per-rank files or a single file."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.errors import LayoutError, UsageError
from baftd.limits import LAYOUT_FILE
from baftd.system.input_files import read_input

if TYPE_CHECKING:
    from baftd.formats.mindspore_job import JobCuts

__all__ = ["StrategyFiles", "find_strategy", "read_file"]

_RANK = re.compile(r"rank[_-]?([0-9]{1,6})(?![0-9])")


@dataclass(frozen=True)
class StrategyFiles:
    """The strategy and group files of one job.

    Attributes:
        folder: The path that was searched.
        files: The strategy file of each rank.
        merged: The merged strategy file for all ranks, if there is one.
        groups: The group file of each rank.
        data: The contents of the strategy files.
        stages: The number of pipeline stages in the files, or 1 if they name none.
        devices: Ranks per stage.
        names: The parameters that a checkpoint must contain.
        skipped_note: A sentence for hints about files that were skipped because their name has no rank.
    """

    folder: Path
    files: Mapping[int, Path]
    merged: Path | None
    groups: Mapping[int, Path]
    data: Mapping[Path, bytes] = field(repr=False)
    stages: int
    devices: int
    names: frozenset[str]
    skipped_note: str

    @property
    def ranks(self) -> int:
        """The highest rank that has a file, plus one."""
        return max((*self.files, *self.groups), default=-1) + 1

    def by_rank(self) -> dict[int, bytes]:
        """Return the contents of each rank's strategy file."""
        return {rank: self.data[path] for rank, path in self.files.items()}

    def sources(self) -> dict[int, str]:
        """Return the path of each rank's strategy file, for error messages."""
        return {rank: str(path) for rank, path in self.files.items()}

    def cuts(
        self,
        *,
        world: int = 0,
        shapes: Mapping[str, Sequence[int]] | None = None,
        part_shapes: Mapping[int, Mapping[str, Sequence[int]]] | None = None,
        leave_out: Sequence[str] = (),
    ) -> JobCuts:
        """Return the sharding of the job's parameters. One file per stage is enough.

        Args:
            world: The number of ranks, or 0 to derive it from the files.
            shapes: Global parameter shapes. Binary strategy files contain no shapes.
            part_shapes: The local parameter shapes of each rank, as an alternative to `shapes`.
            leave_out: Name prefixes of parameters to omit, in addition to the gradient accumulators.

        Raises:
            LayoutError: The files do not describe a valid sharding.
            FormatError: A file is malformed.
        """
        from baftd.formats.mindspore_layout import (
            TRANSIENT,
            cuts_from_merged_strategy,
            cuts_from_strategy_files,
            devices_of_stage,
        )

        leave_out = (*TRANSIENT, *leave_out)
        world = world or max(self.ranks, self.stages * self.devices)
        stages = max(self.stages, world // self.devices)
        if self.merged is not None:
            data, source = self.data[self.merged], str(self.merged)
            return cuts_from_merged_strategy(
                data, source, world, stages, shapes, part_shapes=part_shapes, leave_out=leave_out
            )
        files, sources = self.by_rank(), self.sources()
        devices_of_stage(world, stages)
        first_of_stage = {rank // self.devices: rank for rank in sorted(self.files, reverse=True)}
        for rank in range(world):
            same_stage = first_of_stage.get(rank // self.devices)
            if rank not in files and same_stage is not None:
                files[rank], sources[rank] = files[same_stage], sources[same_stage]
        return cuts_from_strategy_files(
            files, world, stages, shapes, part_shapes=part_shapes, sources=sources, leave_out=leave_out
        )

    def check_ranks(self, world: int, stages: int) -> None:
        """Raise `LayoutError` if a rank has no strategy file, for a job with `world` ranks in `stages` stages."""
        missing = next((rank for rank in range(world) if rank not in self.files), None)
        if self.merged is None and missing is not None and world == stages * self.devices:
            each = f"{stages} stage{'s' * (stages != 1)} of {self.devices} ranks according to dev_matrix"
            raise LayoutError(
                f"{self.folder}: rank {missing} of {world} has no strategy file ({each}).",
                hint="Every rank writes a *rank<N>*.ckpt (or .json) file. Or pass only the merged "
                f"file.{self.skipped_note}",
                rank=missing,
            )


def find_strategy(location: Path, flag: str, *, ignore: Path | None = None) -> StrategyFiles:
    """Find and read the strategy files at `location`.

    Args:
        location: A directory, or a single file: a merged one or, for a job with one stage, that of any rank.
        flag: The flag that gave `location`, for error messages.
        ignore: A file in the directory that is not a strategy file.

    Raises:
        UsageError: There is no strategy file, or a rank has two.
    """
    ignore = ignore and ignore.resolve()
    try:
        found = [location] if location.is_file() else sorted(path for path in location.iterdir() if path.is_file())
    except OSError as error:
        raise UsageError(f"{flag} {location} cannot be read: {error.strerror}.") from error
    groups = _by_rank([path for path in found if path.suffix == ".pb"], location)
    strategies = [path for path in found if path.suffix in (".ckpt", ".json")]
    strategies = [path for path in strategies if ignore is None or path.resolve() != ignore]
    files = _by_rank(strategies, location) if location.is_dir() else {}
    merged = strategies[0] if not files and len(strategies) == 1 else None
    ranked = set(files.values())
    nameless = [path.name for path in strategies if path not in ranked]
    skipped_note = f" Skipped files without rank<N> in the name: {', '.join(nameless[:4])}." if nameless else ""
    if not files and merged is None:
        raise UsageError(
            f"{location} has no strategy file.",
            hint=f"Expected one *rank<N>*.ckpt (or .json) file per rank, or a single merged file.{skipped_note}",
        )
    data: dict[Path, bytes] = {}
    distinct: dict[bytes, bytes] = {}  # thousands of equal files take the memory of one
    for path in [merged] if merged is not None else files.values():
        contents = read_file(path)
        data[path] = distinct.setdefault(contents, contents)
    return StrategyFiles(location, files, merged, groups, data, *_summarize(data), skipped_note)


def _summarize(files: Mapping[Path, bytes]) -> tuple[int, int, frozenset[str]]:
    """Return the number of pipeline stages (1 if the files name none), the ranks per stage and the parameter names."""
    from baftd.formats.mindspore_layout import TRANSIENT
    from baftd.formats.mindspore_strategy import parse_strategy

    # The ranks of a stage usually write equal files.
    different = {data: path for path, data in files.items()}
    parsed = [parse_strategy(data, str(path)) for data, path in different.items()]
    devices = {file.source: prod(next(iter(file.tensors.values())).dev_matrix) for file in parsed}
    # Use the majority. A file from another job is detected later, by comparison with the others.
    usual, _ = Counter(devices[str(different[data])] for data in files.values()).most_common(1)[0]
    names = {
        tensor.name for file in parsed for tensor in file.tensors.values() if not tensor.name.startswith(TRANSIENT)
    }
    return max((stage for file in parsed for stage in file.stages), default=0) + 1, usual, frozenset(names)


def _by_rank(paths: Sequence[Path], folder: Path) -> dict[int, Path]:
    """Return the files by the rank in their names, skipping names without one."""
    found: dict[int, Path] = {}
    for path in paths:
        match = _RANK.search(path.name)
        if match is None:
            continue
        rank = int(match[1])
        if rank in found:
            raise UsageError(
                f"{folder} has two files of rank {rank}: {found[rank].name} and {path.name}.",
                hint="Use a directory that contains only the strategy and group files of one job.",
            )
        found[rank] = path
    return found


def read_file(path: Path) -> bytes:
    """Read a layout or strategy file. Raise `UsageError` if it is unreadable or too large."""
    return read_input(path, LAYOUT_FILE)
