"""Record the configuration and tensor names of Hugging Face models for `baftd restore --format huggingface`.

Neither transformers nor peft is imported: models are recognized by the names of their base classes.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import nn

from baftd.errors import UsageError
from baftd.formats.pretrained import PretrainedModel, SavedDirectory

__all__ = ["describe_model", "find_pretrained"]

_PEFT_PREFIX = "base_model.model."
"""Prefix of the keys in an adapter file. Only the `state_dict()` of a `PeftModel` already has it."""


def find_pretrained(
    module: nn.Module, path: tuple[str, ...] = (), *, adapters_only: bool = False
) -> Iterator[tuple[tuple[str, ...], nn.Module]]:
    """Yield the outermost PEFT models and the outermost Transformers models, with their attribute paths."""
    if _has_adapters(module):
        yield path, module
        return
    if not adapters_only and _derives_from(module, "transformers", "PreTrainedModel"):
        yield path, module
        adapters_only = True  # such as a LoRA language model inside a multimodal one
    for name, child in module.named_children():
        yield from find_pretrained(child, (*path, name), adapters_only=adapters_only)


def describe_model(
    model: Any, path: str, prefix: str, names: Mapping[str, str], parameters: Mapping[str, torch.Tensor]
) -> PretrainedModel:
    """Describe what `model.save_pretrained()` would write. A failure is recorded, and reported by the export.

    Args:
        model: A result of `find_pretrained`.
        path: See `PretrainedModel`.
        prefix: See `PretrainedModel`.
        names: The saved name of each of the model's tensors, by `state_dict()` key.
        parameters: The model's parameters, by `state_dict()` key.
    """
    try:
        if _has_adapters(model):
            return PretrainedModel(path, prefix, _describe_adapters(model, names, parameters))
        return PretrainedModel(path, prefix, [_describe_full_model(model, names, parameters)])
    except Exception as error:  # noqa: BLE001  third-party code that a resume does not depend on
        return PretrainedModel(path, prefix, [], problem=f"{type(error).__name__}: {error}")


def _derives_from(module: nn.Module, package: str, name: str) -> bool:
    return any(kind.__name__ == name and kind.__module__.startswith(f"{package}.") for kind in type(module).__mro__)


def _is_peft_model(module: nn.Module) -> bool:
    return _derives_from(module, "peft", "PeftModel")


def _has_adapters(module: nn.Module) -> bool:
    """Return True for a `PeftModel`, and for a model with injected adapters that were not merged and unloaded."""
    if _is_peft_model(module):
        return True
    if "peft_config" not in vars(module) or _derives_from(module, "peft", "BaseTuner"):
        return False
    return any(_derives_from(each, "peft", "BaseTunerLayer") for each in module.modules())


def _original_class(module: nn.Module) -> type:
    """Return the class that `module` had before `fully_shard` replaced it."""
    return next(kind for kind in type(module).__mro__ if not kind.__name__.startswith("FSDP"))


def _describe_full_model(
    model: Any, names: Mapping[str, str], parameters: Mapping[str, torch.Tensor]
) -> SavedDirectory:
    config = json.loads(model.config.to_json_string())
    config["architectures"] = [_original_class(model).__name__]
    dtype = next((each.dtype for each in parameters.values() if each.is_floating_point()), None)
    if dtype is not None:
        config["torch_dtype" if "torch_dtype" in vars(model.config) else "dtype"] = str(dtype).removeprefix("torch.")
    files = {"config.json": _to_json(config)}
    if model.can_generate() and getattr(model, "generation_config", None) is not None:
        generation = json.loads(model.generation_config.to_json_string())
        generation.pop("compile_config", None)  # save_pretrained() omits it too
        files["generation_config.json"] = _to_json(generation)
    # Omit only the weights that from_pretrained() ties again. Transformers 4 cannot list them, and accepts both copies.
    list_ties = getattr(model, "get_expanded_tied_weights_keys", None)
    ties = list_ties(all_submodels=True) if list_ties is not None else {}
    tied = {key for key, source in ties.items() if key in parameters and parameters[key] is parameters.get(source)}
    tied -= set(ties.values())
    return SavedDirectory({key: name for key, name in names.items() if key not in tied}, files)


def _describe_adapters(
    model: Any, names: Mapping[str, str], parameters: Mapping[str, torch.Tensor]
) -> list[SavedDirectory]:
    base = model.get_base_model() if _is_peft_model(model) else model
    selected = {}
    for adapter, config in model.peft_config.items():
        if config.is_prompt_learning:
            raise UsageError(f"the file of a {type(config).__name__} adapter is computed by running its prompt encoder")
        # PEFT selects and renames the entries. Passing names in place of tensors avoids copies and collectives.
        selected[adapter] = sys.modules["peft"].get_peft_model_state_dict(
            model, state_dict=dict(names), adapter_name=adapter, save_embedding_layers=_was_resized(base)
        )
        if not all(isinstance(name, str) for name in selected[adapter].values()):
            raise UsageError(f"the file of a {type(config).__name__} adapter has tensors that are not in the model")
    # PEFT would drop base weights that the script unfroze, but it does load them from an adapter file.
    taken = {name for tensors in selected.values() for name in tensors.values()}
    taken_ids = {id(each) for key, each in parameters.items() if names[key] in taken}
    trained = {key: names[key] for key, each in parameters.items() if each.requires_grad and id(each) not in taken_ids}
    prefix = "" if _is_peft_model(model) else _PEFT_PREFIX
    return [
        SavedDirectory(
            {prefix + key: name for key, name in {**trained, **tensors}.items()},
            {"adapter_config.json": _adapter_config(model.peft_config[adapter], base)},
            adapter,
        )
        for adapter, tensors in selected.items()
    ]


def _adapter_config(config: Any, base: nn.Module) -> str:
    values = {key: sorted(value) if isinstance(value, set) else value for key, value in config.to_dict().items()}
    values["inference_mode"] = True
    values["base_model_name_or_path"] = config.base_model_name_or_path or vars(base).get("name_or_path") or None
    if config.task_type is None:
        kind = _original_class(base)
        values["auto_mapping"] = {"base_model_class": kind.__name__, "parent_library": kind.__module__}
    return _to_json(values)


def _was_resized(base: Any) -> bool:
    """Return True if the vocabulary size differs from that of the pretrained model. Does not use the network."""
    source = vars(base).get("name_or_path")
    if not source:
        return False
    path: object = os.path.join(source, "config.json")
    if not os.path.isdir(source):
        try:
            path = sys.modules["huggingface_hub"].try_to_load_from_cache(source, "config.json")
        except ValueError:  # not a repository name, but a directory that no longer exists
            return False
    if not isinstance(path, str) or not os.path.isfile(path):
        return False
    with open(path, encoding="utf-8") as file:
        original = json.load(file)
    size = (original.get("text_config") or original).get("vocab_size")
    return size is not None and size != getattr(base.config.get_text_config(), "vocab_size", size)


def _to_json(values: Mapping[str, Any]) -> str:
    return json.dumps(values, indent=2, sort_keys=True) + "\n"
