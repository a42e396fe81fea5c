"""MindSpore's strategy files where a flag names a directory of them, or one file: found by rank and read."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.errors import LayoutError, UsageError

if TYPE_CHECKING:
    from baftd.formats.mindspore_job import JobCuts

__all__ = ["FoundStrategy", "find_strategy", "read_file"]

_MOST_BYTES = 256 << 20
_RANK = re.compile(r"rank[_-]?([0-9]{1,6})(?![0-9])")


@dataclass(frozen=True)
class FoundStrategy:
    """Files of one job.

    files, groups: strategy and group files by rank. merged: the one strategy file of all ranks, where there is that.
    data: content of the strategy files. stages, devices: pipeline stages that they name (1 where they name none), and
    ranks of each. names: of the parameters that a checkpoint needs. left_out: a sentence about files without a rank.
    """

    folder: Path
    files: Mapping[int, Path]
    merged: Path | None
    groups: Mapping[int, Path]
    data: Mapping[Path, bytes] = field(repr=False)
    stages: int
    devices: int
    names: frozenset[str]
    left_out: str

    @property
    def ranks(self) -> int:
        """Ranks of which there are files: up to the highest."""
        return max((*self.files, *self.groups), default=-1) + 1

    def by_rank(self) -> dict[int, bytes]:
        """Content of each rank's strategy file."""
        return {rank: self.data[path] for rank, path in self.files.items()}

    def sources(self) -> dict[int, str]:
        """Their names, for errors."""
        return {rank: str(path) for rank, path in self.files.items()}

    def cuts(
        self,
        *,
        world: int = 0,
        shapes: Mapping[str, Sequence[int]] | None = None,
        part_shapes: Mapping[int, Mapping[str, Sequence[int]]] | None = None,
    ) -> JobCuts:
        """How they cut the parameters of a job. One file a stage will do.

        world: ranks of the job; 0: as many as the files are for. shapes, part_shapes: of whole parameters, and of what
        ranks have of them: binary files have none. Raises LayoutError and FormatError naming the file.
        """
        from baftd.formats.mindspore_layout import cuts_from_merged_strategy, cuts_from_strategy_files

        world = world or max(self.ranks, self.stages * self.devices)
        stages = max(self.stages, world // self.devices)
        if self.merged is not None:
            data, source = self.data[self.merged], str(self.merged)
            return cuts_from_merged_strategy(data, source, world, stages, shapes, part_shapes=part_shapes)
        files, sources = self.by_rank(), self.sources()
        for rank in range(world):
            stage = rank // self.devices
            alike = next((one for one in sorted(self.files) if one // self.devices == stage), None)
            if rank not in files and alike is not None:
                files[rank], sources[rank] = files[alike], sources[alike]
        return cuts_from_strategy_files(files, world, stages, shapes, part_shapes=part_shapes, sources=sources)

    def check_ranks(self, world: int, stages: int) -> None:
        """Raise LayoutError where a rank of a job of `world` ranks in `stages` stages has no file."""
        missing = next((rank for rank in range(world) if rank not in self.files), None)
        if self.merged is None and missing is not None and world == stages * self.devices:
            each = f"{stages} stage{'s' * (stages != 1)} of {self.devices} ranks by dev_matrix"
            raise LayoutError(
                f"{self.folder}: rank {missing} of {world} has no strategy file ({each}).",
                hint=f"Every rank writes one, *rank<N>*.ckpt (or .json); or give the merged one alone.{self.left_out}",
                rank=missing,
            )


def find_strategy(where: Path, flag: str, *, other: Path | None = None) -> FoundStrategy:
    """Find and read the strategy files that `flag` names: a directory, or one file (merged; that of any rank will do
    for a job of one stage). other: a file in there that is none.

    Raises UsageError where there is none, or two of one rank.
    """
    other = other and other.resolve()
    try:
        found = [where] if where.is_file() else sorted(path for path in where.iterdir() if path.is_file())
    except OSError as error:
        raise UsageError(f"{flag} {where} cannot be read: {error.strerror}.") from error
    groups = _by_rank([path for path in found if path.suffix == ".pb"], where)
    strategies = [path for path in found if path.suffix in (".ckpt", ".json") and path.resolve() != other]
    files = _by_rank(strategies, where) if where.is_dir() else {}
    merged = strategies[0] if not files and len(strategies) == 1 else None
    nameless = [path.name for path in strategies if path not in files.values()]
    left_out = f" Left out, without rank<N> in the name: {', '.join(nameless[:4])}." if nameless else ""
    if not files and merged is None:
        raise UsageError(
            f"{where} has no strategy file.",
            hint=f"They are called *rank<N>*.ckpt (or .json), one for each rank; or give a merged one alone.{left_out}",
        )
    data = {path: read_file(path) for path in ([merged] if merged is not None else files.values())}
    return FoundStrategy(where, files, merged, groups, data, *_described(data), left_out)


def _described(files: Mapping[Path, bytes]) -> tuple[int, int, frozenset[str]]:
    """Pipeline stages of a job, as its strategy files tell them (1 where they say nothing), the ranks of each, and the
    names of parameters."""
    from baftd.formats.mindspore_layout import TRANSIENT
    from baftd.formats.mindspore_strategy import parse_strategy

    # The ranks of a stage usually write equal files.
    different = {data: path for path, data in files.items()}
    parsed = [parse_strategy(data, str(path)) for data, path in different.items()]
    devices = {file.source: prod(next(iter(file.tensors.values())).dev_matrix) for file in parsed}
    # As most files say: one of another job is told by comparing it with the others.
    usual, _ = Counter(devices[str(different[data])] for data in files.values()).most_common(1)[0]
    names = {
        tensor.name for file in parsed for tensor in file.tensors.values() if not tensor.name.startswith(TRANSIENT)
    }
    return max((stage for file in parsed for stage in file.stages), default=0) + 1, usual, frozenset(names)


def _by_rank(paths: Sequence[Path], folder: Path) -> dict[int, Path]:
    """Files by the rank in their names; others are left out."""
    found: dict[int, Path] = {}
    for path in paths:
        match = _RANK.search(path.name)
        if match is None:
            continue
        rank = int(match[1])
        if rank in found:
            raise UsageError(
                f"{folder} has two files of rank {rank}: {found[rank].name} and {path.name}.",
                hint="Put the strategy and group files of one job, and nothing else, into a folder.",
            )
        found[rank] = path
    return found


def read_file(path: Path) -> bytes:
    """Content of a file that describes a layout. Raises UsageError for one that cannot be read, or is too large."""
    try:
        if path.stat().st_size > _MOST_BYTES:
            raise UsageError(f"{path} is larger than {_MOST_BYTES >> 20} MiB: no layout is.")
        return path.read_bytes()
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}.") from error
