"""Run the `on_save_checkpoint` and `on_load_checkpoint` hooks on a checkpoint like Lightning's own.

Lightning's `dump_checkpoint()` may gather the model from all ranks, so the checkpoint is assembled here from the live
tensors. Only what the hooks add or replace is saved.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from copy import copy
from operator import attrgetter
from typing import Any, TypeAlias

import torch

from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_torch._state.aux_state import check_data
from baft_torch.integrations.lightning._support import TRACKERS, Warn, is_custom, lightning_of
from baftd.errors import UsageError

__all__ = ["CheckpointHooks"]

Path: TypeAlias = tuple[Any, ...]

_ABSENT = object()

_RESTORED_DIRECTLY = ("state_dict", "optimizer_states", "lr_schedulers", "loops")
"""Entries whose objects baftd restores exactly. A change to them matters only to an `on_load_checkpoint` hook."""

_OTHER_WRITERS = {
    "strategy": ("lightning_module_state_dict", "optimizer_state", "save_checkpoint"),
    "strategy.checkpoint_io": ("save_checkpoint",),
    "strategy.checkpoint_io.checkpoint_io": ("save_checkpoint",),  # inside AsyncCheckpointIO
    "_checkpoint_connector": ("dump_checkpoint",),
    **dict.fromkeys(
        ("fit_loop", "fit_loop.epoch_loop", "fit_loop.epoch_loop.val_loop"), ("state_dict", "on_save_checkpoint")
    ),
}
"""Methods that contribute to Lightning's checkpoint, but may write files or gather tensors, by their owner."""


class CheckpointHooks:
    """The checkpoint hooks of the precision plugin, the module and all callbacks except `skipped`."""

    def __init__(self, trainer: Any, skipped: list[Any], warn: Warn, *, enabled: bool) -> None:
        self._trainer = trainer
        self._callbacks = [each for each in trainer.callbacks if each not in skipped]
        self._warn = warn
        owners = [trainer.precision_plugin, trainer.lightning_module, *self._callbacks]
        self._uncalled = skipped if enabled else [*skipped, *owners]
        self._has_load_hooks = any(is_custom(each, "on_load_checkpoint") for each in owners)
        self._savers = [each for each in owners if is_custom(each, "on_save_checkpoint")]
        self._in_use = enabled and (self._has_load_hooks or bool(self._savers))
        self._is_saved: dict[Path, bool] = {}

    def save(self, components: Mapping[str, Any]) -> dict[str, Any]:
        """Call the save hooks. Return their new entries as `hooks`, and their changes to others as `hook_changes`."""
        if not self._in_use:
            return {"hooks": None}
        trainer = self._trainer
        standard = self._standard_entries(components)
        checkpoint = self._copy(standard)
        trainer.precision_plugin.on_save_checkpoint(checkpoint)
        for callback in self._callbacks:
            callback.on_save_checkpoint(trainer, trainer.lightning_module, checkpoint)
        trainer.lightning_module.on_save_checkpoint(checkpoint)
        added = {key: checkpoint.pop(key) for key in list(checkpoint) if key not in standard}
        return {"hooks": added, "hook_changes": list(self._changes(standard, checkpoint))}

    def load(self, components: dict[str, Any]) -> None:
        """Call the load hooks. `components` has the result of `save()`, and receives the states that hooks changed."""
        trainer, module, plugin = self._trainer, self._trainer.lightning_module, self._trainer.precision_plugin
        if not self._in_use:
            return
        if components["hooks"] is None:
            if self._savers and self._has_load_hooks:
                names = ", ".join(type(each).__name__ for each in self._savers)
                self._warn("state_not_loaded", f"the checkpoint lacks what on_save_checkpoint() of {names} adds")
            return
        standard = self._standard_entries(components)
        checkpoint = {**_copy_containers(standard, set()), **components["hooks"]}
        for change in components.get("hook_changes", ()):
            value = standard["state_dict"].get(change["tensor"]) if "tensor" in change else change["value"]
            _assign(checkpoint, change["path"], value)
        module.on_load_checkpoint(checkpoint)
        for callback in self._callbacks:
            callback.on_load_checkpoint(trainer, module, checkpoint)
        if "hook_changes" in components:
            plugin.on_load_checkpoint(checkpoint)
        elif plugin in self._savers:  # saved by baftd 0.2.0
            name = type(plugin).__name__
            self._warn("state_not_loaded", f"the checkpoint lacks what on_save_checkpoint() of {name} adds")
        for key in {each.state_key for each in trainer.callbacks} & checkpoint.get("callbacks", {}).keys():
            components["callbacks"][key] = checkpoint["callbacks"][key]
        for name, key in self._component_keys().items():
            components[name] = checkpoint.get(key, components[name])

    def warn_about_uncalled(self) -> None:
        """Name the overridden methods that may add to Lightning's checkpoint, but that baftd does not call."""
        methods = [(self._trainer, "save_checkpoint"), *((each, "on_load_checkpoint") for each in self._uncalled)]
        for path, names in _OTHER_WRITERS.items():
            owner = self._trainer
            for part in path.split("."):
                owner = getattr(owner, part, None)
            methods += [(owner, name) for name in names]
        if found := [f"{type(owner).__name__}.{name}()" for owner, name in methods if is_custom(owner, name)]:
            self._warn(
                "state_not_saved",
                f"baftd does not call {', '.join(found)}, so state that only this code saves or restores is lost at a "
                "restart. If there is any, return it from a callback's state_dict(), or pass it as "
                f"BaftCallback(extra=){NEW_JOB_NAME}",
            )

    def _copy(self, standard: dict[str, Any]) -> dict[str, Any]:
        """Return a checkpoint that hooks can change. As in Lightning's, these large containers are the live ones."""
        live = [each.get("state") for each in standard["optimizer_states"] if isinstance(each, dict)]
        live += [value for owner in self._hparams_owners() for value in owner.hparams.values()]
        checkpoint: dict[str, Any] = _copy_containers(standard, set(map(id, live)))
        return checkpoint

    def _hparams_owners(self) -> list[Any]:
        return [each for each in (self._trainer.lightning_module, self._trainer.datamodule) if each is not None]

    def _changes(self, standard: Mapping[str, Any], checkpoint: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
        """Yield what the hooks have changed. A tensor of the module is only named, because it is saved anyway."""
        names: dict[object, str] = {}
        for path, value, is_new in _differences(standard, checkpoint):
            if isinstance(value, torch.Tensor):
                names = names or {_view_key(each): name for name, each in standard["state_dict"].items()}
            name = names.get(_view_key(value))
            if path[0] in _RESTORED_DIRECTLY and not self._has_load_hooks:
                if is_new and name is None:
                    self._warn_not_saved(path, "no on_load_checkpoint hook reads it")
            elif name is not None:
                yield {"path": path, "tensor": name}
            elif self._can_save(path, value):
                yield {"path": path, "value": value}

    def _can_save(self, path: Path, value: object) -> bool:
        if path not in self._is_saved:
            try:
                check_data([path, value])
            except UsageError:
                self._is_saved[path] = False
                self._warn_not_saved(path, "it is not a tensor or plain data")
            else:
                self._is_saved[path] = True
        return self._is_saved[path]

    def _warn_not_saved(self, path: Path, reason: str) -> None:
        self._warn(
            "state_not_saved",
            f"a value that on_save_checkpoint() puts into checkpoint[{path[0]!r}] is not saved, because {reason}. If "
            "it changes during training, store it as plain data under a key of its own, and read it in "
            "on_load_checkpoint()" + NEW_JOB_NAME,
        )

    def _component_keys(self) -> dict[str, str]:
        """Return the key in Lightning's checkpoint of the DataModule's and the precision plugin's state."""
        owners = {"datamodule": self._trainer.datamodule, "precision": self._trainer.precision_plugin}
        return {name: type(each).__qualname__ for name, each in owners.items()}

    def _standard_entries(self, components: Mapping[str, Any]) -> dict[str, Any]:
        trainer, loop = self._trainer, self._trainer.fit_loop
        progress = {path: attrgetter(path)(loop).state_dict() for path in TRACKERS}
        progress["epoch_loop.state_dict"] = {"_batches_that_stepped": loop.epoch_loop._batches_that_stepped}
        owners = self._hparams_owners()
        return {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": lightning_of(trainer).__version__,
            "state_dict": trainer.lightning_module.state_dict(),
            "loops": {"fit_loop": progress},
            "optimizer_states": [
                {} if hasattr(each, "consolidate_state_dict") else each.state_dict() for each in trainer.optimizers
            ],
            "lr_schedulers": [each.scheduler.state_dict() for each in trainer.lr_scheduler_configs],
            "callbacks": components["callbacks"],
            **{key: components[name] for name, key in self._component_keys().items() if components[name]},
            **{each.CHECKPOINT_HYPER_PARAMS_KEY: dict(each.hparams) for each in owners},
            **{each.CHECKPOINT_HYPER_PARAMS_NAME: getattr(each, "_hparams_name", None) for each in owners},
        }


def _copy_containers(value: Any, shared: set[int]) -> Any:
    """Copy nested dicts and lists, but neither the values in them nor the containers whose IDs are in `shared`."""
    if type(value) not in (dict, OrderedDict, list) or id(value) in shared:
        return value
    result = copy(value)
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        if isinstance(item, dict | list):
            result[key] = _copy_containers(item, shared)
    return result


def _differences(before: Any, after: Any, path: Path = ()) -> Iterator[tuple[Path, Any, bool]]:
    """Yield the path and value of everything that `after` adds or replaces, and whether it is added."""
    if isinstance(after, dict) and (isinstance(before, dict) or (before is _ABSENT and after)):
        known = before if isinstance(before, dict) else {}
        items = [(key, known.get(key, _ABSENT), new) for key, new in after.items()]
    elif isinstance(after, list) and isinstance(before, list) and len(after) == len(before):
        items = list(zip(range(len(after)), before, after, strict=True))
    else:
        yield path, after, before is _ABSENT
        return
    for key, old, new in items:
        if new is not old:
            yield from _differences(old, new, (*path, key))


def _assign(container: Any, path: Path, value: object) -> None:
    """Set a nested value. The containers on its path are copied, because they may be live ones."""
    for key in path[:-1]:
        container[key] = copy(container[key] if isinstance(container, list) else container.get(key, {}))
        container = container[key]
    container[path[-1]] = value


def _view_key(value: object) -> object:
    """Return a key that is equal for tensors with the same elements in the same memory."""
    local = getattr(value, "_local_tensor", value)
    if not isinstance(local, torch.Tensor) or local.layout != torch.strided or not local.numel():
        return object()
    return local.device, local.data_ptr(), local.dtype, local.shape, local.stride()
