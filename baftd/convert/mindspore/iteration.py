"""Present a MindFormers `iteration_*` directory as the shards of a job."""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import format_box
from baftd.convert.importer import ForeignShard
from baftd.convert.mindspore.importer import OpenCheckpoint, opened_checkpoints
from baftd.convert.mindspore.strategy_files import read_file
from baftd.errors import FormatError, UsageError
from baftd.formats.mindformers import Block, Common, parse_common, parse_metadata
from baftd.formats.mindspore_types import tag_of

__all__ = ["Iteration", "has_optimizer_files", "open_iteration"]

_FILE_NAME = re.compile(r"(?:.*-)?(?P<kind>model|opt)-(?P<index>[0-9]{7})-(?P<count>[0-9]{7})\.safetensors")


@dataclass(frozen=True)
class Iteration:
    """An open `iteration_*` directory."""

    common: Common
    files: Sequence[OpenCheckpoint]
    shards: list[ForeignShard]
    has_optimizer: bool


@dataclass(frozen=True)
class _Tensor:
    entry: TensorEntry
    fill: Callable[[int, memoryview], None]


def has_optimizer_files(directory: Path) -> bool:
    """Return True if an `iteration_*` directory has any optimizer file."""
    return any(match["kind"] == "opt" for match in _list_files(directory).values())


@contextmanager
def open_iteration(directory: Path) -> Iterator[Iteration]:
    """Open the files of one step and assign their tensors to the ranks that held them.

    Raises:
        FormatError: A file is missing or truncated, or the files contradict `metadata.json`.
        UsageError: A file cannot be read.
    """
    names = _list_files(directory)
    _check_complete(directory, names)
    common = parse_common(_read_required(directory / "common.json"), str(directory / "common.json"))
    metadata = directory / "metadata.json"
    sharded = metadata.exists() or any(int(match["count"]) > 1 for match in names.values())
    blocks = parse_metadata(_read_required(metadata), str(metadata)) if sharded else []
    has_optimizer = any(match["kind"] == "opt" for match in names.values())
    with opened_checkpoints([directory / name for name in names]) as files:
        ranks = _assign_blocks(directory, blocks, {file.path.name: file for file in files})
        # With remove_redundancy, the index in a file name is not the rank.
        writers = {name: rank for block in blocks for rank, name in block.files.items()}
        listed = {block.name for block in blocks}
        for file in files:
            rank = writers.get(file.path.name, int(names[file.path.name]["index"]))
            if rank >= len(ranks):
                raise FormatError(f"{metadata} describes {len(ranks)} ranks, but {file.path.name} is from rank {rank}.")
            for name, parameter in file.parameters.items():
                if name not in listed:
                    entry = TensorEntry(name, tag_of(parameter.dtype), parameter.shape, parameter.nbytes)
                    ranks[rank].setdefault(name, _Tensor(entry, partial(file.fill, parameter)))
        scalars = _scalars(common, has_optimizer)
        yield Iteration(common, files, [_shard(scalars | tensors) for tensors in ranks], has_optimizer)


def _list_files(directory: Path) -> dict[str, re.Match[str]]:
    try:
        return {path.name: match for path in sorted(directory.iterdir()) if (match := _FILE_NAME.fullmatch(path.name))}
    except OSError as error:
        raise UsageError(f"{directory} cannot be read: {error.strerror}.") from error


def _read_required(path: Path) -> bytes:
    if not path.exists():
        raise FormatError(f"{path} is missing.")
    return read_file(path)


def _check_complete(directory: Path, names: Mapping[str, re.Match[str]]) -> None:
    """Raise `FormatError` unless the directory has all model files, and all optimizer files or none."""
    for kind in ("model", "opt"):
        found = [(int(match["index"]), int(match["count"])) for match in names.values() if match["kind"] == kind]
        if not found:
            if kind == "model":
                raise FormatError(f"{directory} has no model files.")
            continue
        count = max(count for _, count in found)
        if len(found) != count or sorted(found) != [(index, count) for index in range(count)]:
            raise FormatError(f"{directory} has {len(found)} {kind} files instead of one set of {count}.")


def _assign_blocks(
    directory: Path, blocks: Sequence[Block], files: Mapping[str, OpenCheckpoint]
) -> list[dict[str, _Tensor]]:
    """Return each rank's blocks. A rank that did not save its block gets the copy of a replica."""
    world = 1 + max((max(block.ranks) for block in blocks), default=0)
    listed = len({rank for block in blocks for rank in block.ranks})
    if world > listed + len(files):
        raise FormatError(f"{directory / 'metadata.json'} names rank {world - 1}, but lists only {listed} ranks.")
    ranks: list[dict[str, _Tensor]] = [{} for _ in range(world)]
    for block in blocks:
        copies = {}
        for rank, file_name in block.files.items():
            file = files.get(file_name)
            parameter = None if file is None else file.parameters.get(block.name)
            if file is None or parameter is None:
                lacks = "is missing" if file is None else f"has no parameter {block.name!r}"
                raise FormatError(f"{directory / file_name} {lacks}, but metadata.json lists it.")
            if parameter.shape != tuple(stop - start for start, stop in block.box):
                raise FormatError(
                    f"{file.path}: parameter {block.name!r} has shape {parameter.shape}, but metadata.json assigns "
                    f"{format_box(block.box)} to rank {rank}."
                )
            dtype = tag_of(parameter.dtype)
            entry = TensorEntry(
                block.name, dtype, parameter.shape, parameter.nbytes, "stable", block.global_shape, block.box
            )
            copies[rank] = _Tensor(entry, partial(file.fill, parameter))
        replica = next(iter(copies.values()))
        for rank in block.ranks:
            ranks[rank][block.name] = copies.get(rank, replica)
    return ranks


def _scalars(common: Common, has_optimizer: bool) -> dict[str, _Tensor]:
    """Return the parameters that MindFormers restores from `common.json`."""
    values: list[tuple[str, str, tuple[int, ...], bytes]] = []
    if common.loss_scale is not None and not common.is_pynative:
        values.append(("scale_sense", "F32", (), struct.pack("<f", common.loss_scale)))
        # MindFormers does not save the counters of DynamicLossScaleUpdateCell. It resumes with their initial values.
        values.append(("current_iterator_step", "I32", (), struct.pack("<i", 1)))
        values.append(("last_overflow_iterator_step", "I32", (), struct.pack("<i", 0)))
    if common.global_step is not None and has_optimizer:
        values.append(("global_step", "I32", (1,), struct.pack("<i", common.global_step)))
    return {
        name: _Tensor(TensorEntry(name, dtype, shape, len(data)), partial(_copy, data))
        for name, dtype, shape, data in values
    }


def _copy(data: bytes, offset: int, buffer: memoryview) -> None:
    buffer[:] = data[offset : offset + len(buffer)]


def _shard(by_name: Mapping[str, _Tensor]) -> ForeignShard:
    tensors = [by_name[name] for name in sorted(by_name)]
    return ForeignShard(
        [tensor.entry for tensor in tensors],
        lambda index, offset, buffer: tensors[index].fill(offset, buffer),
        state_tree.encode({"format": 1, "framework": "mindspore", "imported": True}),
    )
