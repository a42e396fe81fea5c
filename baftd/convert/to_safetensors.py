"""Export a checkpoint as standard safetensors files: `model-00001-of-0000N.safetensors` and an index.

The shards are verified first. Their tensors are then consolidated and streamed, 16 MiB at a time, into a temporary
directory next to the target, which is synced and renamed. Auxiliary state (RNGs, schedulers, data position) is per rank
and is not exported, except for the tensors in the values of `extra`.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from baftd.convert.consolidate import ConsolidatedTensor
from baftd.convert.extra_values import value_tensors
from baftd.convert.rounding import RoundedTensor, lossy_note, round_tensors
from baftd.convert.shard_files import ExportContext, Progress, ShardLocation, open_export
from baftd.convert.tensor_reader import TensorReader
from baftd.convert.torch_state import TorchState
from baftd.formats.lossy import lossy_metadata
from baftd.storage.io.file_ops import FileOps

__all__ = ["FILE_LIMIT", "ExportResult", "export_shards", "group_by_size", "write_safetensors", "write_sharded"]

_Item = TypeVar("_Item")

FILE_LIMIT = 5_000_000_000
"""Maximum tensor bytes per file, unless a single tensor is larger."""
INDEX = "model.safetensors.index.json"


@dataclass(frozen=True)
class ExportResult:
    """Summary of a finished export."""

    files: tuple[Path, ...]
    """The safetensors files, then the index."""
    tensors: int
    nbytes: int
    """Total size of the tensors."""
    notes: tuple[str, ...]
    """Remarks for the user, one sentence each."""
    ratios: dict[str, float] = field(default_factory=dict)
    """How many times smaller an archive and its tables are than in the checkpoint."""


def export_shards(
    images: Sequence[ShardLocation],
    out_dir: str | Path,
    *,
    progress: Progress | None = None,
    file_limit: int = FILE_LIMIT,
    file_ops: FileOps | None = None,
    weights_only: bool = False,
    model_key: str | None = None,
    dtype: str | None = None,
) -> ExportResult:
    """Export the consolidated tensors of one checkpoint. See `open_export` for the arguments and errors.

    `weights_only` selects the parameters and buffers of a PyTorch job. See `TorchState` for `model_key`.
    `dtype` ("BF16" or "F16") implies `weights_only`, rounds the weights and marks the files as lossy.
    """
    with open_export(images, out_dir, progress=progress, file_ops=file_ops) as export:
        consolidator = export.consolidator
        if weights_only or dtype:
            state = TorchState(export, "--dtype" if dtype else "--weights-only", model_key)
            names = state.stored_names(state.weights())
            if dtype:
                state.refuse_rounding_quantized(names)
            tensors = round_tensors(consolidator.consolidate(names), dtype)
        else:
            values = value_tensors(export)
            tensors = consolidator.consolidate(consolidator.saved.keys() - values.keys())
            tensors += [tensor for each in values.values() for tensor in each]
        export.count.total += sum(tensor.nbytes for tensor in tensors)
        files = write_sharded(export, tensors, file_limit, consolidator.aliases, dtype)
    notes = [*consolidator.notes, "Auxiliary state (RNGs, schedulers, data position) is not exported."]
    if dtype:
        notes[-1] = lossy_note(dtype)
    foreign = sorted(tensor.name for tensor in tensors if not tensor.native)
    if foreign:
        notes.append(
            f"{len(foreign)} tensors have dtypes that safetensors does not support and are stored as bytes (see "
            f"`baft.foreign` in the metadata): {', '.join(foreign[:5])}."
        )
    paths = [Path(os.path.abspath(out_dir), name) for name in files]
    return ExportResult(tuple(paths), len(tensors), sum(tensor.nbytes for tensor in tensors), tuple(notes))


# ---------------------------------------------------------------------------------------------- writing


def write_sharded(
    export: ExportContext,
    tensors: Sequence[ConsolidatedTensor],
    file_limit: int,
    aliases: Mapping[str, str],
    rounded_to: str | None = None,
) -> list[str]:
    """Write `tensors` to files of at most `file_limit` bytes, followed by the index. Return the file names."""
    files = _split(tensors, file_limit)
    for name, part in files.items():
        write_safetensors(export, name, part, aliases, rounded_to)
    _write_index(export, files)
    return [*files, INDEX]


def group_by_size(items: Sequence[_Item], nbytes: Callable[[_Item], int], limit: int) -> list[list[_Item]]:
    """Split `items` into consecutive groups of at most `limit` bytes, unless a single item is larger."""
    groups: list[list[_Item]] = [[]]
    size = 0
    for item in items:
        if groups[-1] and size + nbytes(item) > limit:
            groups.append([])
            size = 0
        groups[-1].append(item)
        size += nbytes(item)
    return groups


def _split(tensors: Sequence[ConsolidatedTensor], limit: int) -> dict[str, list[ConsolidatedTensor]]:
    """Assign tensors to files in name order."""
    groups = group_by_size(tensors, lambda tensor: tensor.nbytes, limit)
    if len(groups) == 1:
        return {"model.safetensors": groups[0]}
    return {f"model-{n:05d}-of-{len(groups):05d}.safetensors": group for n, group in enumerate(groups, 1)}


def write_safetensors(
    export: ExportContext,
    name: str,
    tensors: Sequence[ConsolidatedTensor],
    aliases: Mapping[str, str],
    rounded_to: str | None = None,
) -> None:
    """Write one safetensors file. `aliases` maps other names of tied tensors to their names in `tensors`.

    `rounded_to` is the dtype that `round_tensors` was called with. It marks the file as lossy.
    """
    # Packing by descending element size keeps every tensor aligned without padding.
    tensors = sorted(tensors, key=lambda tensor: (-(tensor.itemsize if tensor.native else 1), tensor.name))
    image = export.shards[0].image
    header = _header(tensors, aliases, lossy_metadata(rounded_to, image.job, image.step) if rounded_to else {})
    reader = TensorReader(export.shards)
    with export.directory.file(name, len(header) + sum(tensor.nbytes for tensor in tensors)) as file:
        file.write(memoryview(header))
        for tensor in tensors:
            for block in tensor.blocks(reader) if isinstance(tensor, RoundedTensor) else reader.blocks(tensor):
                file.write(block)
                export.count.add(len(block))


def _header(tensors: Sequence[ConsolidatedTensor], aliases: Mapping[str, str], marker: Mapping[str, str]) -> bytes:
    names = {tensor.name for tensor in tensors}
    # Store the aliases of tied tensors as metadata, like `safetensors.torch.save_model`.
    metadata = {alias: name for alias, name in sorted(aliases.items()) if name in names}
    metadata.update(marker, format="pt")
    foreign = {t.name: {"dtype": t.dtype, "shape": t.shape} for t in tensors if not t.native}
    if foreign:
        metadata["baft.foreign"] = json.dumps(foreign)
    described: dict[str, Any] = {"__metadata__": metadata}
    at = 0
    for tensor in tensors:
        described[tensor.name] = {
            "dtype": tensor.dtype if tensor.native else "U8",
            "shape": tensor.shape if tensor.native else (tensor.nbytes,),
            "data_offsets": (at, at + tensor.nbytes),
        }
        at += tensor.nbytes
    text = json.dumps(described, separators=(",", ":")).encode()
    text += b" " * (-(8 + len(text)) % 64)
    return len(text).to_bytes(8, "little") + text


def _write_index(export: ExportContext, files: dict[str, list[ConsolidatedTensor]]) -> None:
    index = {
        "metadata": {"total_size": sum(tensor.nbytes for group in files.values() for tensor in group)},
        "weight_map": {tensor.name: name for name, group in files.items() for tensor in group},
    }
    text = json.dumps(index, indent=2, sort_keys=True).encode()
    with export.directory.file(INDEX, len(text)) as file:
        file.write(memoryview(text))
