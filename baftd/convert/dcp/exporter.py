"""Export a PyTorch checkpoint as a directory for `dcp.load` (`baftd export --format dcp`).

The state dict is `{"model": ..., "optimizer": ..., "extra": {name: ...}, "step": n}`. The first two have the layout of
`torch.distributed.checkpoint.state_dict.get_state_dict`. Tensors are stored in full, so any world size can load them.
A job that saved through DCP keeps its own state dict.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from baftd.checkpoint.serialization.state_tree import TreeTensor, all_equal
from baftd.checkpoint.sharding.ranges import Box, full_box, split_row_major
from baftd.convert.consolidate import ConsolidatedTensor
from baftd.convert.dcp.archive import value_archive, write_tensor_archive
from baftd.convert.dcp.dtypes import BY_TAG, DType
from baftd.convert.dcp.metadata import METADATA_FILE, Chunk, Item, encode_metadata
from baftd.convert.dcp.pickling import Call, Global
from baftd.convert.rank_files import PlannedFile, write_files
from baftd.convert.shard_files import ExportContext, Progress, ShardLocation, open_export
from baftd.convert.tensor_reader import TensorReader
from baftd.convert.to_safetensors import FILE_LIMIT, ExportResult, group_by_size
from baftd.convert.torch_state import AUX_KIND, EXTRA_PREFIX, MODEL_PREFIX, TorchState
from baftd.errors import UsageError
from baftd.formats.dcp_state import KeyPath, StoredStateDict, flat_key
from baftd.formats.extra_tensors import OBJECT, REFERENCE
from baftd.storage.io.atomic_dir import NewFile
from baftd.text.display import join_limited

__all__ = ["export_dcp"]

_CHUNK_BYTES = 256 << 20
"""Maximum size of a chunk. `dcp.load` reads every chunk that a rank needs in full."""
_ATTRIBUTE = "@"
"""Begins the key of a value that the optimizer keeps in an attribute, and that its `state` must not get."""
_WEIGHTS_ONLY_HINT = "Pass --weights-only to export only the model."


@dataclass(frozen=True)
class _SavedName:
    """A leaf of the state dict that is one of the checkpoint's tensors."""

    name: str


@dataclass(frozen=True)
class _Leaf:
    """A value to write: a saved tensor, a tensor of the auxiliary state, or the archive of another value."""

    path: KeyPath
    content: ConsolidatedTensor | TreeTensor | bytes

    @property
    def nbytes(self) -> int:
        """Size of the content. For a tensor, this excludes the archive around it."""
        if isinstance(self.content, ConsolidatedTensor):
            return self.content.nbytes
        return len(self.content.data if isinstance(self.content, TreeTensor) else self.content)


def export_dcp(
    images: Sequence[ShardLocation],
    out_dir: str | Path,
    *,
    weights_only: bool = False,
    model_key: str | None = None,
    optimizer_key: str | None = None,
    file_limit: int = FILE_LIMIT,
    progress: Progress | None = None,
) -> ExportResult:
    """Write a checkpoint to `out_dir` in the format of `dcp.save`.

    Args:
        images: The serialized shard of each rank.
        out_dir: The directory to create.
        weights_only: Write only the model.
        model_key: Dotted path of the model in the state dict, by default "model". "" is the top level.
        optimizer_key: Dotted path of the optimizer state, by default "optimizer".
        file_limit: Maximum tensor bytes per file, unless a single tensor is larger.
        progress: Called with the bytes done and the total.

    Raises:
        LayoutError: A tensor cannot be reconstructed from the ranks' shards.
        UsageError: The state has no equivalent in DCP. See `open_export` for other errors.
    """
    with open_export(images, out_dir, progress=progress) as export:
        state = TorchState(export, "--format dcp", model_key)
        builder = _StateDictBuilder(state)
        if state.state_dict is not None:
            if optimizer_key is not None or (model_key is not None and not weights_only):
                raise UsageError("the job saved its own DCP state dict, whose keys cannot be changed.")
            builder.add_stored(state.state_dict, weights_only=weights_only)
        else:
            builder.add_model(_split_key("model" if model_key is None else model_key))
            if not weights_only:
                builder.add_optimizers(_split_key("optimizer" if optimizer_key is None else optimizer_key))
                builder.add_extra(export.shards[0].image.step)
        leaves = builder.leaves()
        export.count.total += sum(leaf.nbytes for leaf in leaves)
        parts = group_by_size(leaves, lambda leaf: leaf.nbytes, file_limit)
        files = {f"__0_{number}.distcp": part for number, part in enumerate(parts)}
        reader = TensorReader(export.shards)
        items = []
        for name, part in files.items():
            with export.directory.file(name, sum(leaf.nbytes for leaf in part)) as file:
                writer = _DataFileWriter(export, reader, name, file)
                items += [writer.write(leaf) for leaf in part]
        write_files(export, [PlannedFile(METADATA_FILE, [encode_metadata(items)])])
    tensors = [leaf for leaf in leaves if not isinstance(leaf.content, bytes)]
    paths = tuple(Path(os.path.abspath(out_dir), name) for name in (*files, METADATA_FILE))
    return ExportResult(paths, len(tensors), sum(leaf.nbytes for leaf in tensors), (*builder.notes, *state.notes()))


def _split_key(key: str) -> KeyPath:
    return tuple(key.split(".")) if key else ()


# ---------------------------------------------------------------------------------------------- the state dict


class _StateDictBuilder:
    """Collects the leaves of the exported state dict."""

    def __init__(self, state: TorchState) -> None:
        self._state = state
        self._saved: list[tuple[KeyPath, str]] = []
        self._inline: list[_Leaf] = []
        self.notes: list[str] = []

    def leaves(self) -> list[_Leaf]:
        """Assemble the tensors and return all leaves."""
        paths = {flat_key(path): path for path, _ in self._saved}
        tensors = self._state.full_tensors((flat_key(path), name) for path, name in self._saved)
        leaves = [*(_Leaf(paths[tensor.name], tensor) for tensor in tensors), *self._inline]
        seen = set()
        for leaf in leaves:
            key = flat_key(leaf.path)
            if key in seen:
                raise UsageError(f"two values would be exported as {key!r}.", hint="Choose another --model-key.")
            seen.add(key)
            if not isinstance(leaf.content, bytes) and leaf.content.dtype not in BY_TAG:
                raise UsageError(f"--format dcp cannot store {key}, which has dtype {leaf.content.dtype}.")
        return leaves

    def add_stored(self, stored: StoredStateDict, *, weights_only: bool) -> None:
        """Add a state dict that the job saved through DCP. Its other values are copied without being parsed."""
        names = self._state.weights() if weights_only else stored.tensors
        self._saved += [(stored.tensors[name], name) for name in names]
        if not weights_only:
            self._inline += [_Leaf(path, data) for path, data in stored.values.values()]
            if stored.differing:
                listed = join_limited(stored.differing, 3)
                self.notes.append(f"These values differ between ranks, so the first rank's were exported: {listed}.")

    def add_model(self, root: KeyPath) -> None:
        """Add the parameters, buffers and extra states of the modules."""
        state = self._state
        self._saved += [((*root, key), name) for name, key in state.weights().items()]
        for name, values in _by_name(aux.get("modules", {}) for aux in state.aux_states).items():
            if not name.startswith((EXTRA_PREFIX, "optim.")):
                self._add_optional((*root, state.key_of(f"{name}._extra_state")), values)

    def add_extra(self, step: int) -> None:
        """Add the step and the values of `attach(extra=)`."""
        self._add(("step",), step)
        for name, values in _by_name(aux.get("extra", {}) for aux in self._state.aux_states).items():
            self._add_optional(("extra", name), values)
        if any(name not in self._state.values for name in self._state.names(EXTRA_PREFIX)):
            self.notes.append("The modules in attach(extra=) are not exported. --format safetensors includes them.")
        self.notes.append("RNG states and the data position are not exported.")

    def add_optimizers(self, root: KeyPath) -> None:
        """Add the state of all optimizers as one, like `get_state_dict`."""
        by_index = _by_name(dict(enumerate(aux["optimizers"])) for aux in self._state.aux_states)
        groups: list[dict[str, Any]] = []
        for index, ranks in by_index.items():
            if any(saved.get("wrapper") == "stateless" for saved in ranks):
                continue
            self._check_optimizer(index, ranks)
            groups += self._param_groups(index, ranks)
            self._add_optimizer_state((*root, "state"), index, ranks)
        if not groups:
            return
        try:
            self._add((*root, "param_groups"), groups)
        except TypeError as error:
            raise UsageError(f"cannot export the parameter groups: {error}.", hint=_WEIGHTS_ONLY_HINT) from error
        exported = {name for _, name in self._saved}
        if others := [name for name in self._state.names("optim.") if name not in exported]:
            self.notes.append(
                f"{len(others)} tensors that get_state_dict() has no key for, such as master weights, are not "
                f"exported: {join_limited(others, 2)}."
            )
        modules = ("model", EXTRA_PREFIX)
        if any(not name.startswith(modules) for aux in self._state.aux_states for name in aux.get("custom", {})):
            self.notes.append("Optimizer state other than `state` and `param_groups` is not exported.")

    def _check_optimizer(self, index: int, ranks: Sequence[Mapping[str, Any]]) -> None:
        known = set(self._state.names(MODEL_PREFIX))
        for saved in ranks:
            if "whole" in saved or "free" in saved or "wrapper" in saved:
                problem = "its state is not organized by parameter"
            elif unknown := [name for group in saved["params"] for name in group if MODEL_PREFIX + name not in known]:
                problem = f"it updates tensors that are not model parameters, such as master weights ({unknown[0]})"
            else:
                continue
            raise UsageError(
                f"optimizer {index} ({saved['class']}) cannot be exported in the layout of get_state_dict: {problem}.",
                hint=_WEIGHTS_ONLY_HINT,
            )

    def _param_key(self, name: str) -> str:
        return self._state.key_of(MODEL_PREFIX + name)

    def _param_groups(self, index: int, ranks: Sequence[Mapping[str, Any]]) -> Iterator[dict[str, Any]]:
        """Yield an optimizer's groups. Pipeline stages hold different parameters of the same group."""
        params = _by_name(dict(enumerate(saved["params"])) for saved in ranks)
        for number, options in _by_name(dict(enumerate(saved["groups"])) for saved in ranks).items():
            if not all_equal([{k: v for k, v in each.items() if k != "param_names"} for each in options]):
                raise UsageError(
                    f"the options of group {number} of optimizer {index} differ between ranks.", hint=_WEIGHTS_ONLY_HINT
                )
            keys = dict.fromkeys(self._param_key(name) for names in params[number] for name in names)
            yield {**options[0], "params": list(keys)}

    def _add_optimizer_state(self, root: KeyPath, index: int, ranks: Sequence[Mapping[str, Any]]) -> None:
        first = len(self._saved)
        for param, states in _by_name(saved.get("other", {}) for saved in ranks).items():
            for key, values in _by_name(states).items():
                if str(key).startswith(_ATTRIBUTE):
                    continue
                try:
                    self._add_replicated((*root, self._param_key(param), str(key)), values)
                except TypeError as error:
                    raise UsageError(
                        f"cannot export the optimizer state {key!r} of {param}: {error}.", hint=_WEIGHTS_ONLY_HINT
                    ) from error
        nested = {name for _, name in self._saved[first:]}
        params = {name for saved in ranks for group in saved["params"] for name in group}
        prefix = f"optim.{index}."
        for name in self._state.names(prefix):
            param = rest = name.removeprefix(prefix)
            while param and param not in params:
                param = param.rpartition(".")[0]
            if name not in nested and param not in ("", rest) and not rest.startswith(_ATTRIBUTE, len(param) + 1):
                self._saved.append(((*root, self._param_key(param), rest[len(param) + 1 :]), name))

    def _add_optional(self, path: KeyPath, values: Sequence[Any]) -> None:
        try:
            self._add_replicated(path, values)
        except TypeError as error:
            self.notes.append(f"{flat_key(path)} is not exported: {error}.")

    def _add_replicated(self, path: KeyPath, values: Sequence[Any]) -> None:
        if not all_equal(values):
            raise TypeError("it differs between ranks")
        self._add(path, values[0])

    def _add(self, path: KeyPath, tree: Any) -> None:
        """Add a value of the auxiliary state. Raise `TypeError`, and add nothing, if a part of it cannot be stored."""
        leaves = list(_flatten(path, _from_tree(tree)))
        names = (value.name for _, value in leaves if isinstance(value, _SavedName))
        if any(name.startswith(EXTRA_PREFIX) and len(self._state.values[name]) > 1 for name in names):
            raise TypeError("it differs between ranks")
        self._inline += [
            _Leaf(where, value if isinstance(value, TreeTensor) else value_archive(value))
            for where, value in leaves
            if not isinstance(value, _SavedName)
        ]
        self._saved += [(where, value.name) for where, value in leaves if isinstance(value, _SavedName)]


def _by_name(mappings: Iterable[Mapping[Any, Any]]) -> dict[Any, list[Any]]:
    """Collect the values of each key, in the order of the mappings that have it."""
    found: dict[Any, list[Any]] = {}
    for mapping in mappings:
        for name, value in mapping.items():
            found.setdefault(name, []).append(value)
    return found


def _from_tree(value: Any) -> Any:
    """Unwrap the values that `baft_torch` wrapped to store them as plain data."""
    if isinstance(value, list | tuple):
        return type(value)(map(_from_tree, value))
    if isinstance(value, np.generic):
        return value.item()
    if not isinstance(value, dict):
        return value
    if AUX_KIND not in value:
        return {key: _from_tree(item) for key, item in value.items()}
    kind, inner = value[AUX_KIND], value["value"]
    if kind in ("reference", REFERENCE):
        return _SavedName(inner)
    if kind in ("tensor_on", "generator", OBJECT):
        return _from_tree(inner)
    if kind in ("ordered", "counter"):
        return {key: _from_tree(item) for key, item in inner}
    if kind == "size":
        return Call("torch.Size", inner)
    if kind == "device":
        return Call("torch.device", inner)
    if kind == "dtype" and inner.isidentifier():
        return Global(f"torch.{inner}")
    raise TypeError(f"a value of kind {kind!r} cannot be stored")


def _flatten(path: KeyPath, value: Any) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the leaves as DCP's planner does: it enters all dicts, and the lists that contain dicts or tensors."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _flatten((*path, str(key)), item)
    elif isinstance(value, list) and _has_structure(value):
        for index, item in enumerate(value):
            yield from _flatten((*path, index), item)
    else:
        yield path, value


def _has_structure(value: Any) -> bool:
    if isinstance(value, list):
        return any(map(_has_structure, value))
    return isinstance(value, dict | TreeTensor | _SavedName)


# ---------------------------------------------------------------------------------------------- the files


class _DataFileWriter:
    """Appends archives to one .distcp file."""

    def __init__(self, export: ExportContext, reader: TensorReader, name: str, file: NewFile) -> None:
        self._count = export.count
        self._reader = reader
        self._name = name
        self._file = file
        self._offset = 0

    def write(self, leaf: _Leaf) -> Item:
        """Write a leaf and return its metadata."""
        content = leaf.content
        if isinstance(content, bytes):
            self._file.write(memoryview(content))
            return Item(leaf.path, None, (), (self._advance((), len(content)),))
        dtype, box = BY_TAG[content.dtype], full_box(content.shape)
        if isinstance(content, TreeTensor):
            chunks = [self._append_tensor(dtype, box, [memoryview(content.data)])]
        else:
            boxes = list(split_row_major(box, _CHUNK_BYTES // dtype.itemsize)) or [box]
            chunks = [self._append_tensor(dtype, each, self._reader.blocks(content, each)) for each in boxes]
        return Item(leaf.path, dtype, tuple(content.shape), tuple(chunks))

    def _append_tensor(self, dtype: DType, box: Box, blocks: Iterable[memoryview]) -> Chunk:
        shape = [stop - start for start, stop in box]
        return self._advance(box, write_tensor_archive(self._file.write, dtype, shape, blocks))

    def _advance(self, box: Box, length: int) -> Chunk:
        chunk = Chunk(box, self._name, self._offset, length)
        self._offset += chunk.length
        self._count.add(chunk.length)
        return chunk
