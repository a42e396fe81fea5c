"""Find and validate MindSpore checkpoint files, and present them as the shards of a job, to be read in pieces."""

from __future__ import annotations

import os
import re
import struct
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import Box, format_box
from baftd.convert.importer import ForeignShard
from baftd.convert.open_files import OpenFiles
from baftd.errors import FormatError, LayoutError, UsageError, VerificationFailed
from baftd.formats.mindspore_checkpoint import CheckpointFile, Parameter, read_records
from baftd.formats.mindspore_layout import TRANSIENT
from baftd.formats.mindspore_safetensors import read_header
from baftd.formats.mindspore_saved import encode_cuts
from baftd.formats.mindspore_types import tag_of

if TYPE_CHECKING:
    from baftd.formats.mindspore_cuts import Cut
    from baftd.formats.mindspore_job import JobCuts

__all__ = ["OpenCheckpoint", "build_shards", "find_checkpoints", "list_checkpoints", "opened_checkpoints"]

_SUFFIXES = (".ckpt", ".safetensors")
_RANK = re.compile(r"rank_(0|[1-9][0-9]{0,6})")
_COUNTERS = frozenset({"epoch_num", "step_num", "global_batch_size"})
"""Scalars that `ModelCheckpoint` and MindFormers save with the parameters."""
_SCALARS = {"Int32": "<i", "Int64": "<q", "UInt32": "<I", "UInt64": "<Q", "Float32": "<f", "Float64": "<d"}
_CRC_BLOCK_BYTES = 1 << 20
_MAX_NAMES_IN_ERROR = 8
_NAME_HINT = "Pass a file name or a pattern that matches one file per rank, e.g. --name '*-5_100.ckpt'."
_Savers: TypeAlias = "dict[tuple[int, str], dict[Box, OpenCheckpoint]]"
"""By a stage's first rank and a parameter name, the first file that has each block."""


def find_checkpoints(location: Path, pattern: str) -> list[Path]:
    """Return the checkpoint file of each rank.

    Args:
        location: A directory with a rank_<r>/ subdirectory per rank; or, for a single rank, its directory or file.
        pattern: The file name pattern, for directories with several checkpoints.

    Raises:
        UsageError: A rank has no matching file, or more than one.
    """
    return [_only_file(folder, found, pattern) for folder, found in list_checkpoints(location, pattern).items()]


def list_checkpoints(location: Path, pattern: str) -> dict[Path, list[Path]]:
    """Return the matching files in each rank's directory, in rank order. Takes the arguments of `find_checkpoints`."""
    try:
        if location.is_file():
            return {location.parent: [location]}
        folders = {int(match[1]): path for path in location.iterdir() if (match := _RANK.fullmatch(path.name))}
    except OSError as error:
        raise UsageError(f"{location} cannot be read: {error.strerror}.") from error
    missing = next((rank for rank in range(len(folders)) if rank not in folders), None)
    if missing is not None:
        raise UsageError(
            f"{location} has rank_{max(folders)}, but no rank_{missing}.", hint="Copy the files of all ranks into it."
        )
    searched = [folders[rank] for rank in sorted(folders)] or [location]
    parent, name = os.path.split(pattern)
    if parent and os.path.realpath(parent) in map(os.path.realpath, searched):
        pattern = name  # the path of one rank's file, as shell completion produces it
    if os.path.isabs(pattern) or not Path(pattern).parts:
        raise UsageError(f"--name {pattern!r} does not name a file in {searched[0]}.", hint=_NAME_HINT)
    return {folder: _matching_files(folder, pattern) for folder in searched}


def _matching_files(folder: Path, pattern: str) -> list[Path]:
    try:
        os.scandir(folder).close()  # glob() reports an unreadable directory as empty
        return sorted(path for path in folder.glob(pattern) if path.suffix in _SUFFIXES and path.is_file())
    except ValueError as error:
        raise UsageError(f"--name {pattern!r} is not a valid pattern: {error}.", hint=_NAME_HINT) from error
    except OSError as error:
        raise UsageError(f"{error.filename or folder} cannot be read: {error.strerror}.") from error


def _only_file(folder: Path, found: Sequence[Path], pattern: str) -> Path:
    if len(found) == 1:
        return found[0]
    if not found:
        raise UsageError(f"{folder} has no checkpoint file {pattern} (.ckpt or .safetensors).", hint=_NAME_HINT)
    names = ", ".join(path.name for path in found[:_MAX_NAMES_IN_ERROR]) + (
        " ..." if len(found) > _MAX_NAMES_IN_ERROR else ""
    )
    raise UsageError(
        f"{folder} has {len(found)} checkpoint files: {names}.",
        hint="Select one with a pattern for all ranks, e.g. --name '*-5_100.ckpt'.",
    )


class OpenCheckpoint:
    """An open checkpoint file. The constructor raises `FormatError` if the file is not a checkpoint."""

    def __init__(self, path: Path, descriptors: OpenFiles[Path, int]) -> None:
        self.path = path
        self._descriptors = descriptors
        self._state = self._stat()
        read = read_header if path.suffix == ".safetensors" else read_records
        self.file: CheckpointFile = read(self._read, self._state[0], str(path))
        self.parameters: Mapping[str, Parameter] = {one.name: one for one in self.file.parameters}

    def check(self) -> None:
        """Verify the file's CRC, if it has one. Raise `VerificationFailed` on a mismatch."""
        if self.file.crc is None:
            return
        crc = 0
        for part in self.file.covered:
            if isinstance(part, bytes):
                crc = zlib.crc32(part, crc)
                continue
            start, length = part
            for at in range(start, start + length, _CRC_BLOCK_BYTES):
                crc = zlib.crc32(self._read(at, min(_CRC_BLOCK_BYTES, start + length - at)), crc)
        if crc != self.file.crc:
            raise VerificationFailed(f"{self.path} is corrupt: its contents do not match its CRC.")

    def fill(self, parameter: Parameter, offset: int, buffer: memoryview) -> None:
        """Read a parameter's bytes from `offset` into `buffer`. Raise `VerificationFailed` if the file has changed."""
        done = 0
        for start, length in parameter.spans:
            if offset < length and done < len(buffer):
                part = buffer[done : done + length - offset]
                with _reading(self.path):
                    count = os.preadv(self._fd, [part], start + offset)
                if count != len(part):
                    raise VerificationFailed(f"{self.path} was truncated while it was being read.")
                done += len(part)
            offset = max(0, offset - length)
        if self._stat() != self._state:
            hint = "Import it again after it has been written completely."
            raise VerificationFailed(f"{self.path} changed while it was being read.", hint=hint)

    def read_integer(self, name: str) -> int | None:
        """Return the value of a parameter that holds a single whole number, or None if it holds anything else."""
        parameter = self.parameters[name]
        layout = _SCALARS.get(parameter.dtype)
        if layout is None or parameter.nbytes != struct.calcsize(layout):
            return None
        buffer = memoryview(bytearray(parameter.nbytes))
        self.fill(parameter, 0, buffer)
        (value,) = struct.unpack(layout, buffer)
        return int(value) if float(value).is_integer() else None

    @property
    def _fd(self) -> int:
        return self._descriptors.get(self.path)

    def _stat(self) -> tuple[int, int]:
        with _reading(self.path):
            found = os.fstat(self._fd)
        return found.st_size, found.st_mtime_ns

    def _read(self, offset: int, length: int) -> bytes:
        with _reading(self.path):
            return os.pread(self._fd, length, offset)


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror}.") from error


@contextmanager
def _open_descriptor(path: Path) -> Iterator[int]:
    with _reading(path):
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)  # a pipe must not block
    try:
        yield fd
    finally:
        os.close(fd)


@contextmanager
def opened_checkpoints(paths: Sequence[Path]) -> Iterator[list[OpenCheckpoint]]:
    """Open the files of a checkpoint, in rank order. Raise `UsageError` or `FormatError` with the file's name."""
    with closing(OpenFiles(_open_descriptor)) as descriptors:
        files = [OpenCheckpoint(path, descriptors) for path in paths]
        without_crc = next((file for file in files if file.file.crc is None), None)
        with_crc = next((file for file in files if file.file.crc is not None), None)
        if without_crc is not None and with_crc is not None:
            raise FormatError(
                f"{without_crc.path} has no trailing CRC, but {with_crc.path} has one: "
                "the former is truncated, or belongs to another checkpoint."
            )
        yield files


def build_shards(
    files: Sequence[OpenCheckpoint], cuts: JobCuts | None, epoch_and_batch: tuple[int, int] | None = None
) -> tuple[list[ForeignShard], list[str]]:
    """Return the shard of each rank, and the names of the entries that were skipped because they are not parameters.

    If `cuts` is None, no strategy is known, and each rank's parameters are treated as rank-local.

    Raises:
        FormatError: A file lacks a parameter that the strategy names.
        LayoutError: A parameter's shape does not match the strategy.
    """
    shards: list[ForeignShard] = []
    skipped: dict[str, None] = {}
    savers: _Savers = {}
    owned: dict[int, dict[str, tuple[OpenCheckpoint, Parameter]]] = {}  # by position in a stage, from earlier stages
    for rank, file in enumerate(files):
        sources = {name: (file, one) for name, one in file.parameters.items()}
        _add_deduplicated_parameters(sources, files, cuts, rank, savers)
        if cuts is not None and len(cuts.stages) > 1:
            # A parameter that several stages share appears only in the strategy of the first. The others have a
            # placeholder with unrelated values, which MindSpore saves if the graph came from its compile cache.
            earlier = owned.setdefault(rank % cuts.devices, {})
            sources |= {name: earlier[name] for name in sources.keys() - cuts.of(rank).keys() if name in earlier}
            earlier |= {name: sources[name] for name in cuts.of(rank)}
        stages = () if cuts is None else (cuts.of(rank), *cuts.stages)
        named = {name: stage[name] for stage in reversed(stages) for name in sources if name in stage}
        skipped |= dict.fromkeys(file.file.left_out)
        entries: list[TensorEntry] = []
        chosen: list[tuple[OpenCheckpoint, Parameter]] = []
        for name, (source, one) in sorted(sources.items()):
            # MindFormers appends a copy of its `scale_sense` parameter as `loss_scale`.
            appended = not one.shape and (name in _COUNTERS or (name == "loss_scale" and "scale_sense" in sources))
            if name not in named and (name.startswith(TRANSIENT) or appended):
                skipped[name] = None
                continue
            entries.append(
                _tensor_entry(one, rank, source, named.get(name), 0 if cuts is None else rank % cuts.devices)
            )
            chosen.append((source, one))
        state: dict[str, object] = {"format": 1, "framework": "mindspore", "imported": True}
        if epoch_and_batch is not None:
            state["epoch_and_batch"] = epoch_and_batch
        if cuts is not None:
            state["strategy"] = encode_cuts(named, len(cuts.stages))
        shards.append(ForeignShard(entries, _filler(chosen), state_tree.encode(state)))
    return shards, list(skipped)


def _filler(chosen: Sequence[tuple[OpenCheckpoint, Parameter]]) -> Callable[[int, int, memoryview], None]:
    def fill(number: int, offset: int, buffer: memoryview) -> None:
        source, parameter = chosen[number]
        source.fill(parameter, offset, buffer)

    return fill


def _add_deduplicated_parameters(
    sources: dict[str, tuple[OpenCheckpoint, Parameter]],
    files: Sequence[OpenCheckpoint],
    cuts: JobCuts | None,
    rank: int,
    savers: _Savers,
) -> None:
    """Add the parameters that `remove_redundancy` saved only on a replica. Raise `FormatError` if no rank has one."""
    shared = files[rank].file.shared
    if cuts is None:
        if shared:
            raise UsageError(
                f"{files[rank].path} was saved with remove_redundancy: other ranks have some of its parameters.",
                hint="Pass the strategy files with --strategy DIR.",
            )
        return
    missing = [name for name in sorted(cuts.of(rank)) if name not in sources]
    first = rank - rank % cuts.devices
    for name in missing if shared else ():
        if (first, name) not in savers:
            others = reversed(range(first, first + cuts.devices))
            savers[first, name] = {cuts.box(one, name): files[one] for one in others if name in files[one].parameters}
        saver = savers[first, name].get(cuts.box(rank, name))
        if saver is not None:
            sources[name] = saver, saver.parameters[name]
    missing = [name for name in missing if name not in sources]
    if missing:
        more = f" and {len(missing) - _MAX_NAMES_IN_ERROR} more" if len(missing) > _MAX_NAMES_IN_ERROR else ""
        raise FormatError(
            f"{files[rank].path} has no parameter {', '.join(missing[:_MAX_NAMES_IN_ERROR])}{more}, "
            "which the strategy of rank "
            f"{rank} names: the file is truncated, or belongs to another network.",
            hint="If only weights were saved, pass a strategy file for the weights only (only_trainable_params=True).",
        )


def _tensor_entry(parameter: Parameter, rank: int, source: OpenCheckpoint, cut: Cut | None, device: int) -> TensorEntry:
    """Return the shard entry for a parameter, with its global range if the strategy defines one."""
    dtype = tag_of(parameter.dtype)
    if cut is None:
        return TensorEntry(parameter.name, dtype, parameter.shape, parameter.nbytes)
    box = cut.box(device, tensor=parameter.name, rank=rank)
    if tuple(stop - start for start, stop in box) != parameter.shape:
        raise LayoutError(
            f"{source.path}: parameter {parameter.name!r} has shape {parameter.shape}, "
            f"but the strategy assigns {format_box(box)} to "
            f"rank {rank}: the checkpoint and the strategy belong to different jobs.",
            tensor=parameter.name,
            rank=rank,
            ranges=format_box(box),
        )
    return TensorEntry(parameter.name, dtype, parameter.shape, parameter.nbytes, "stable", cut.shape, box)
