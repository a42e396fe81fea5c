"""Export a PyTorch checkpoint as a directory for `from_pretrained` (`baftd export --format huggingface`).

    DIR/model*.safetensors, model.safetensors.index.json, config.json, generation_config.json     a full model
    DIR/adapter_model.safetensors, adapter_config.json                                            a PEFT adapter

As with PEFT's `save_pretrained`, an adapter that is not called "default" gets a subdirectory.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from baftd.convert.consolidate import ConsolidatedTensor
from baftd.convert.rank_files import PlannedFile, write_files
from baftd.convert.rounding import TORCH_NAMES, lossy_note, round_tensors
from baftd.convert.shard_files import Progress, ShardLocation, open_export
from baftd.convert.to_safetensors import FILE_LIMIT, ExportResult, write_safetensors, write_sharded
from baftd.convert.torch_state import MODEL_PREFIX, TorchState
from baftd.errors import FormatError, UsageError
from baftd.formats.pretrained import AUX_KEY, PretrainedModel, decode_models
from baftd.text.display import join_limited
from baftd.text.parsing import parse_json

__all__ = ["export_huggingface"]

_ADAPTER_WEIGHTS = "adapter_model.safetensors"
_CONFIG_FILES = frozenset({"config.json", "generation_config.json", "adapter_config.json"})


@dataclass
class _Directory:
    """The contents of one output directory, merged from all ranks. `tensors` has (key, saved name) pairs."""

    adapter: str | None = None
    tensors: list[tuple[str, str]] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)

    @property
    def prefix(self) -> str:
        """The prefix of the file names."""
        return "" if self.adapter in (None, "default") else f"{self.adapter}/"


def export_huggingface(
    images: Sequence[ShardLocation],
    out_dir: str | Path,
    *,
    module: str | None = None,
    model_key: str | None = None,
    file_limit: int = FILE_LIMIT,
    progress: Progress | None = None,
    dtype: str | None = None,
) -> ExportResult:
    """Write a model's weights and configuration, or its PEFT adapters, to `out_dir`.

    Args:
        images: The serialized shard of each rank.
        out_dir: The directory to create.
        module: Path of the submodule, or of the value in `extra`, to export. By default, the job's only Hugging Face
            model, or else all weights.
        model_key: See `TorchState`.
        file_limit: Maximum tensor bytes per file of a full model.
        progress: Called with the bytes done and the total.
        dtype: Round the weights to "BF16" or "F16", and mark the files as lossy.

    Raises:
        LayoutError: A weight cannot be reconstructed from the ranks' shards.
        UsageError: `module` is invalid, or is needed to choose a model, or the weights are quantized. See
            `open_export` for other errors.
    """
    with open_export(images, out_dir, progress=progress) as export:
        state = TorchState(export, "--format huggingface", model_key)
        directories, notes = _plan(state, module)
        if directories[0].adapter is None:
            _refuse_quantized(state, directories[0])
        if dtype:
            state.refuse_rounding_quantized(name for directory in directories for _, name in directory.tensors)
            notes.append(lossy_note(dtype))
            if config := directories[0].files.get("config.json"):
                directories[0].files["config.json"] = _with_dtype(config, dtype)
        planned = [(directory, round_tensors(_full_tensors(state, directory), dtype)) for directory in directories]
        nbytes = sum(tensor.nbytes for _, tensors in planned for tensor in tensors)
        export.count.total += nbytes
        names = []
        for directory, tensors in planned:
            if directory.adapter is None:
                names += write_sharded(export, tensors, file_limit, {}, dtype)
            else:
                names.append(directory.prefix + _ADAPTER_WEIGHTS)
                write_safetensors(export, names[-1], tensors, {}, dtype)
            configs = [PlannedFile(directory.prefix + name, [text.encode()]) for name, text in directory.files.items()]
            write_files(export, configs)
            names += [file.name for file in configs]
    paths = tuple(Path(os.path.abspath(out_dir), name) for name in names)
    notes += state.notes(adapters_only=directories[0].adapter is not None)
    return ExportResult(paths, sum(len(tensors) for _, tensors in planned), nbytes, tuple(notes))


def _with_dtype(config: str, dtype: str) -> str:
    """Return config.json with the dtype that `from_pretrained` loads the weights in."""
    try:
        fields = parse_json(config, "the checkpoint's config.json", FormatError)
    except ValueError as error:
        raise FormatError(f"the checkpoint's config.json is not valid JSON: {error}.") from error
    if not isinstance(fields, dict):
        raise FormatError("the checkpoint's config.json is not a JSON object.")
    fields["torch_dtype" if "torch_dtype" in fields else "dtype"] = TORCH_NAMES[dtype]
    return json.dumps(fields, indent=2) + "\n"


def _refuse_quantized(state: TorchState, directory: _Directory) -> None:
    """Raise UsageError for quantized weights whose parameters, such as block sizes, would be missing from the files."""
    if keys := state.quantization_keys([name for _, name in directory.tensors]):
        raise UsageError(
            f"--format huggingface cannot export quantized weights: their state_dict() entries, such as {keys[0]}, are "
            "not stored as tensors.",
            hint="Export the PEFT adapter by omitting --module, load it onto the base model and call "
            "merge_and_unload(). Without an adapter, resume the job and call save_pretrained().",
        )


def _full_tensors(state: TorchState, directory: _Directory) -> list[ConsolidatedTensor]:
    tensors = state.full_tensors(directory.tensors)
    for tensor in tensors:
        if not tensor.native:
            raise UsageError(
                f"--format huggingface cannot store {tensor.name}, which has dtype {tensor.dtype}.",
                hint="Use --format dcp or --format safetensors.",
            )
    return tensors


def _plan(state: TorchState, module: str | None) -> tuple[list[_Directory], list[str]]:
    """Return the directories to write, and notes for the user."""
    models: dict[str, list[PretrainedModel]] = {}
    for record in dict.fromkeys(aux[AUX_KEY] for aux in state.aux_states if AUX_KEY in aux):
        for model in decode_models(record):
            models.setdefault(model.path, []).append(model)
    if module is None and len(models) > 1:
        raise UsageError(
            f"the checkpoint has {len(models)} Hugging Face models: {', '.join(map(repr, models))}.",
            hint=f"Select one, for example with --module {max(models)}.",
        )
    parts = next(iter(models.values()), []) if module is None else models.get(module, [])
    if not parts:
        reason = "the job has no Transformers or PEFT model, or an older baftd saved the checkpoint"
        if models:
            reason = "this module is not a Transformers or PEFT model"
        elif state.state_dict is not None or state.aux_states[0].get("imported"):
            reason = "a DCP state dict does not include it"
        return _plan_without_config(state, module or "", reason)
    if problem := next((part.problem for part in parts if part.problem), ""):
        return _plan_without_config(state, state.key_of(parts[0].prefix), f"recording it failed ({problem})")
    directories = _merge(parts)
    notes = []
    if directories[0].adapter is not None:
        notes.append("The base model's frozen weights are not exported: load the adapter onto the same base model.")
    exported = {name for directory in directories for _, name in directory.tensors}
    prefixes = tuple(part.prefix for part in parts)
    others = [name for name in state.names(MODEL_PREFIX) if name not in exported and not name.startswith(prefixes)]
    if others and parts[0].path:
        notes.append(
            f"{len(others)} tensors outside {parts[0].path} are not exported: "
            f"{join_limited([state.key_of(name) for name in others], 3)}."
        )
    return directories, notes


def _merge(parts: Sequence[PretrainedModel]) -> list[_Directory]:
    """Combine the descriptions of one model. Each pipeline stage describes the tensors that it holds."""
    merged: dict[str | None, _Directory] = {}
    for part in parts:
        for saved in part.directories:
            if not saved.files.keys() <= _CONFIG_FILES:
                raise FormatError(f"the checkpoint has unexpected configuration files: {sorted(saved.files)}.")
            if saved.adapter is not None and (not saved.adapter or {"/", ".", "\0"} & set(saved.adapter)):
                raise UsageError(f"the adapter name {saved.adapter!r} cannot be used as a directory name.")
            directory = merged.setdefault(saved.adapter, _Directory(saved.adapter, files=saved.files))
            directory.tensors += saved.tensors.items()
    if not merged:
        raise FormatError("the checkpoint's description of its Hugging Face model is empty.")
    return list(merged.values())


def _plan_without_config(state: TorchState, module: str, reason: str) -> tuple[list[_Directory], list[str]]:
    """Plan all weights below `module`. Tied weights are written under each name, since nothing else restores them."""
    prefix = f"{module.rstrip('.')}." if module else ""
    keys = state.weights()
    if not any(key.startswith(prefix) for key in keys.values()):
        extra = state.extra_weights()
        is_explicit = any(name.startswith(prefix) for name in extra)
        keys |= {name: name for name in extra} if is_explicit else extra
        reason = "it is not recorded for the values of attach(extra=)"
    tensors = [(key.removeprefix(prefix), name) for name, key in keys.items() if key.startswith(prefix)]
    if not tensors:
        children = join_limited(sorted({key.partition(".")[0] for key in keys.values()}))
        raise UsageError(
            f"the checkpoint has no weights in module {module!r}.", hint=f"The top-level names are: {children}."
        )
    if any(key.startswith("base_model.") for key, _ in tensors):
        remedy = "These are the weights of a PEFT model: build the same model and pass them to load_state_dict()."
    elif all(key.rpartition(".")[2].isdecimal() for key, _ in tensors):
        remedy = "These weights are numbered, so from_pretrained() cannot load them: copy them into a model in order."
    else:
        remedy = "Add it with config.save_pretrained(DIR). If the model is a submodule, select it with --module."
    return [_Directory(tensors=tensors)], [f"The config is missing: {reason}. {remedy}"]
