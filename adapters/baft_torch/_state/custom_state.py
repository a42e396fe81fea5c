"""Compare the registered tensors with each object's own `state_dict()`, and save whatever they omit.

The adapter reads parameters, buffers and `optimizer.state` directly, because calling `state_dict()` at every step is
slow. That misses entries added by an overridden `state_dict()` or a hook, and the state of optimizer wrappers. Such
entries are saved as auxiliary state, except for the tensors that `ModelEntries` registers. Objects without them cost
nothing per step.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any

import torch

from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_torch._device.device_reads import DeviceReads, state_dict_of
from baft_torch._device.tensors import (
    USE_DEEPSPEED_ATTACH,
    is_sparse,
    is_wrapper_subclass,
    plain_tensors,
    unwrap_dtensor,
)
from baft_torch._layout.local_shards import local_shards
from baft_torch._state.attributes import TensorTrace
from baft_torch._state.aux_state import from_tree, to_tree, walk_values
from baft_torch._state.changed_attributes import ChangedAttributes
from baft_torch._state.model_entries import ModelEntries, differing_keys
from baft_torch._state.optimizer_attributes import fill_tensor
from baft_torch._state.optimizers import OptimizerTree, preserve_containers, undo_casts
from baft_torch._state.training_state import LARGE_BUFFER, TrainingState
from baft_torch._state.unwrap import OptimizerSet, is_zero
from baft_torch._util.classes import is_sharded_tensor
from baft_torch._util.dtypes import dtype_of
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.serialization.state_tree import encode
from baftd.errors import StateTreeError, UnsupportedTensor, UsageError

__all__ = ["CustomState"]

_STANDARD_KEYS = frozenset({"state", "param_groups"})


class CustomState:
    """State of the attached models, optimizers and wrappers that is outside the registered tensors."""

    def __init__(self, state: TrainingState, optimizers: OptimizerSet, warn: Callable[[str, str], None]) -> None:
        """Record the attached objects. Raise UsageError for a wrapper whose `state_dict()` cannot be restored."""
        for wrapper in optimizers.wrappers:
            if _is_deepspeed(wrapper) and not isinstance(wrapper, torch.optim.Optimizer):
                raise UsageError(
                    f"optimizer is DeepSpeed's {type(wrapper).__name__}, whose state baft_torch.attach() cannot save.",
                    hint=USE_DEEPSPEED_ATTACH,
                )
        self._state = state
        self._warn = warn
        self._containers = optimizers.containers
        self._wrappers = {f"wrapper.{i}": each for i, each in enumerate(optimizers.wrappers)}
        self._trees = {f"optim.{tree.index}": tree for tree in state.optimizers if not tree.is_wrapper}
        # ZeroRedundancyOptimizer.state_dict() needs a collective; its local optimizer's does not.
        local = {name: t.optimizer.optim if is_zero(t.optimizer) else t.optimizer for name, t in self._trees.items()}
        self._optimizers: dict[str, Any] = {**local, **self._wrappers}
        self._entries: dict[str, ModelEntries] = {}
        self._index_objects()
        self._initial = {name: dict(vars(each)) for name, each in self._wrappers.items()}
        self._skipped_keys: dict[str, set[Any]] = {}
        """For each object with custom entries, the `state_dict()` keys that are not saved here."""
        self._converting: dict[str, dict[str, Any]] = {}
        """What is saved for each optimizer whose `state_dict()` converts its state, instead of the converted copy."""
        self._registered: set[int] = set()
        self._owners: dict[str, bool] | None = None
        """For each object with custom entries, whether they include tensors. None before the first `check()`."""
        self._was_checked = False
        """Whether `check()` has run since the last `add_attributes()`."""

    def record_attributes(self, others: Iterable[object]) -> None:
        """Take the attributes' current values as the script's. `others` are the objects that are saved separately."""
        self.attributes = ChangedAttributes(self._state, list(self._wrappers.values()), others, self._warn)

    def add_attributes(self, aux_state: dict[str, Any], reads: DeviceReads | None) -> None:
        """Add the attributes that training has changed to an auxiliary state. After `check()`, it looks thoroughly."""
        was_checked, self._was_checked = self._was_checked, False
        self.attributes.add_to(aux_state, reads, thorough=was_checked)
        for name, tree in self._trees.items() if was_checked else ():
            if not (self._owners or {}).get(name):
                self._report_attributes(name, tree)

    def _index_objects(self) -> None:
        self._models = self._state.models.roots  # integrations can add modules
        self._objects: dict[str, Any] = {**self._models, **self._optimizers}
        known, self._entries = self._entries, {}
        for name, model in self._models.items():
            self._entries[name] = known[name] if name in known and known[name].model is model else ModelEntries(model)

    def _index_storages(self) -> None:
        attributes = self._state.models.attribute_names
        self._registered = {_storage(item.local) for item in self._state.items if item.entry.name not in attributes}
        for tree in self._state.optimizers:
            self._registered.update(_storage(t) for t in _tensors(tree.state) if tree.is_opaque or is_sparse(t))

    def needs_check(self) -> bool:
        """Return True if the attribute tensors that `check()` registered are out of date."""
        return any([each.needs_scan() for each in self._entries.values()])  # noqa: C419  each one records changes

    def check(self) -> None:
        """Find the `state_dict()` entries that the registered tensors omit. Call after every registration.

        It may register further tensors, so refresh the training state afterwards.
        """
        self._index_objects()
        self._index_storages()
        if any(_is_deepspeed(model) and hasattr(model, "global_steps") for model in self._models.values()):
            self._warn(
                "state_not_saved",
                "the DeepSpeed engine's step counters, LR scheduler, loss scale and accumulated gradients are not "
                f"saved by baft_torch.attach(). {USE_DEEPSPEED_ATTACH.rstrip('.')}{NEW_JOB_NAME}",
            )
        self._skipped_keys, self._owners = {}, {}
        self._was_checked = True
        for name in self._objects:
            if name in self._models:
                self._check_model(name)
                continue
            entries = self._try_state_dict(name)
            omitted = [key for key in entries if not self._is_optimizer_state(key, entries[key])]
            if name in self._trees:
                omitted = self._check_conversion(name, entries, omitted)
            omitted = self._savable(name, {key: entries[key] for key in omitted}) if omitted else []
            if omitted or (name in self._trees and entries and set(entries) != _STANDARD_KEYS):
                self._skipped_keys[name] = set(entries) - set(omitted)
                self._owners[name] = any(_tensors(entries[key]) for key in omitted)

    def _check_conversion(self, name: str, entries: Mapping[Any, Any], omitted: list[Any]) -> list[Any]:
        """Record whether an optimizer's `state_dict()` converts its state, and return the keys that are left to save.

        Its `load_state_dict()` then expects the converted values, and must not be given the saved ones. If the rest of
        the state is saved from its attributes, the method is not needed at all. Otherwise it gets `state_dict()`.
        """
        tree = self._trees[name]
        self._converting.pop(name, None)
        if tree.attributes.found.extends_state and not is_zero(tree.optimizer) and ("state" in omitted or not entries):
            self._converting[name] = {}
            return [key for key in omitted if key != "state"]
        if "state" in omitted and not is_zero(tree.optimizer):
            self._converting[name] = {"entries": {}}
        return omitted

    def _report_attributes(self, name: str, tree: OptimizerTree) -> None:
        for attribute, reason in tree.attributes.report_unsaved():
            if self.attributes.has_saved(name, attribute):
                continue
            self._warn(
                "state_not_saved",
                f"the attribute `{attribute}` of {tree.kind} is not saved: {reason}. A resume is exact only if it is "
                "scratch memory or a constant; otherwise keep its tensors in the optimizer's `state`",
            )

    def _check_model(self, name: str) -> None:
        model = self._entries[name]
        entries, trace = self._scan_model(name)
        omitted = {key: value for key, value in entries.items() if not self._is_model_tensor(name, key, value)}
        keys = self._savable(name, omitted) if omitted else []
        if keys or model.tensors:
            self._skipped_keys[name] = set(entries) - set(keys)
            assert self._owners is not None
            self._owners[name] = True
            model.allow_caching({key: entries[key] for key in keys}, trace)
        volatile = [each for each in model.tensors if not each.is_frozen]
        if sum(each.tensor.nbytes for each in volatile) > LARGE_BUFFER:
            self._warn_large(name, [each.path for each in volatile])

    def _scan_model(self, name: str, saved: Container[str] | None = None) -> tuple[dict[Any, Any], TensorTrace]:
        """Register a model's attribute tensors, and return its `state_dict()` and the trace of that call."""
        model, models, trace = self._entries[name], self._state.models, TensorTrace()
        with trace if any(map(_overrides_state_dict, model.model.modules())) else nullcontext():
            entries = self._try_state_dict(name)
        omitted = {k: v for k, v in entries.items() if not (models.is_saved(name, str(k)) or self._is_registered(v))}
        model.scan(omitted, trace, self._is_registered, saved)
        models.set_attribute_tensors(name, model.tensors)
        self._registered.update(_storage(each.tensor) for each in model.tensors)
        return entries, trace

    def _is_model_tensor(self, name: str, key: object, value: object) -> bool:
        """Return True if an entry of a model's `state_dict()` is saved as a tensor or as extra state."""
        is_attribute = key in self._entries[name].keys
        return is_attribute or self._state.models.is_saved(name, str(key)) or self._is_registered(value)

    def self_saving(self) -> list[Any]:
        """Return the objects whose attributes are saved, as far as that is known."""
        if self._owners is None:
            names = [name for name, each in self._objects.items() if _overrides_state_dict(each)]
        else:
            names = [name for name, has_tensors in self._owners.items() if has_tensors or name in self._models]
        # `check()` has its own warning for what a DeepSpeed engine holds.
        found = [*self._wrappers.values(), *filter(_is_deepspeed, self._models.values())]
        for each in (self._objects[name] for name in names):
            is_module = isinstance(each, torch.nn.Module)
            found += filter(_overrides_state_dict, each.modules()) if is_module else [each]
        return found

    def _try_state_dict(self, name: str) -> dict[Any, Any]:
        owner = self._objects[name]
        inherited = getattr(type(owner), "state_dict", None) in (None, torch.optim.Optimizer.state_dict)
        if name in self._wrappers and (inherited or any(is_zero(t.optimizer) for t in self._trees.values())):
            return {}
        if inherited and name in self._trees and self._has_warmup_state(owner):
            return {}
        try:
            return self._state_dict(name)
        except Exception as error:  # noqa: BLE001  user code that snapshots do not depend on
            self._warn(
                "state_not_checked",
                f"{type(owner).__name__}.state_dict() raised {error!r}, so the checkpoint was not compared with it",
            )
            return {}

    def _has_warmup_state(self, optimizer: Any) -> bool:
        """Return True if TorchRec's `WarmupOptimizer` has added a key to `state` on which `state_dict()` fails."""
        return any(vars(each).get("_warmup_param") in optimizer.state for each in self._containers)

    def _state_dict(self, name: str) -> dict[Any, Any]:
        entries = self._objects[name].state_dict()
        return entries if isinstance(entries, dict) else {None: entries}

    def _is_registered(self, value: object) -> bool:
        if is_sharded_tensor(value):
            return all(map(self._is_registered, local_shards(value)))
        storages = {_storage(tensor) for tensor in _tensors(value)}
        return bool(storages) and storages <= self._registered

    def _is_optimizer_state(self, key: object, value: object) -> bool:
        """Return True if an entry only repeats the state or options of the attached optimizers."""
        if key == "param_groups":
            return True
        if key == "state":
            return all(_storage(tensor) in self._registered for tensor in _tensors(value))
        if isinstance(value, dict):
            return bool(value) and all(self._is_optimizer_state(*item) for item in value.items())
        if isinstance(value, list | tuple):
            return bool(value) and all(self._is_optimizer_state(None, item) for item in value)
        return self._is_registered(value)

    def _savable(self, name: str, omitted: dict[Any, Any]) -> list[Any]:
        """Return the keys to save, and warn about the others and about large entries."""
        owner = type(self._objects[name]).__name__
        if sum(t.numel() * t.element_size() for t in _tensors(omitted)) > LARGE_BUFFER:
            # Tensors that differ between two calls are computed (cast, merged), normally from registered ones.
            again = self._state_dict(name)
            live = {_storage(tensor) for tensor in _tensors(again)}
            keys = [key for key, value in omitted.items() if all(_storage(t) in live for t in _tensors(value))]
            if any(_tensors(omitted[key]) for key in keys):
                self._warn_large(name, keys)
        else:
            keys = list(omitted)
        keys = [key for key in keys if _is_data(omitted[key])]
        if unsaved := [key for key in omitted if key not in keys]:
            self._warn(
                "state_not_saved",
                f"{len(unsaved)} entries of {owner}.state_dict() are not saved ({unsaved[:5]}): they are large "
                "computed copies or not plain data. A resume is exact only if they are constant or derived from saved "
                "state; otherwise store their contents in buffers" + NEW_JOB_NAME,
            )
        return keys

    def _warn_large(self, name: str, keys: list[Any]) -> None:
        self._warn(
            "large_custom_state",
            f"{type(self._objects[name]).__name__}.state_dict() has large tensors that are not parameters, buffers or "
            f"optimizer state ({keys[:5]}); training waits while they are copied. Register them as buffers"
            f"{NEW_JOB_NAME}. If they do not change between ckpt.step() and the next update, name them in stable= too",
        )

    def state(self, reads: DeviceReads | None = None) -> dict[str, Any]:
        """Return the custom state by object. It is empty for ordinary models and optimizers."""
        found: dict[str, Any] = dict(self._converting)
        for name in self._skipped_keys:
            model = self._entries.get(name)
            cached = None if model is None else model.cached(partial(self._read_entries, name, None))
            found[name] = {"entries": self._read_entries(name, reads) if cached is None else cached}
            if model is not None and model.record:
                found[name]["tensors"] = model.record
        for name, model in self._entries.items():
            if model.unsaved_checksum is not None:
                found.setdefault(name, {})["unsaved_checksum"] = model.unsaved_checksum
        for name in self._wrappers:
            if attributes := dict(self._attributes(name, reads)):
                found.setdefault(name, {})["attributes"] = attributes
        return found

    def _read_entries(self, name: str, reads: DeviceReads | None) -> object:
        skipped = self._skipped_keys[name]
        return to_tree({key: value for key, value in self._state_dict(name).items() if key not in skipped}, name, reads)

    def _attributes(self, name: str, reads: DeviceReads | None) -> Iterator[tuple[str, object]]:
        """Yield a wrapper's GradScaler and, unless its `state_dict()` has entries of its own, its data attributes."""
        wrapper, initial = self._wrappers[name], self._initial[name]
        for key, value in vars(wrapper).items():
            if isinstance(value, torch.amp.grad_scaler.GradScaler):
                yield key, {"scaler": to_tree(state_dict_of(value), f"{name}.{key}", reads)}
            elif name in self._skipped_keys or key in ("param_groups", "defaults"):
                continue
            elif value is None or isinstance(value, int | float | str):
                if key not in initial or value is not initial[key]:  # an unchanged value is configuration
                    yield key, {"value": value}
            elif any(value is tree.state for tree in self._state.optimizers) or not _is_state(value, self._registered):
                continue
            elif isinstance(value, dict) and isinstance(next(iter(value)), torch.Tensor):
                names = {id(param): each for each, param in self._params().items()}
                yield key, {"by_param": to_tree({names[id(p)]: v for p, v in value.items()}, f"{name}.{key}", reads)}
            else:
                yield key, {"value": to_tree(value, f"{name}.{key}", reads)}

    def _params(self) -> dict[str, torch.Tensor]:
        return {tree.prefix + name: param for tree in self._state.optimizers for name, param in tree.params}

    def prepare_load(self, saved: Mapping[str, Any], tensors: Iterable[TensorEntry]) -> None:
        """Prepare for a checkpoint with this result of `state()` and these tensors. Call before loading tensors.

        It registers the attribute tensors that were saved, and marks the optimizers whose `load_state_dict()` needs
        custom entries.
        """
        self._index_objects()
        if names := [name for name in self._models if name in saved]:
            self._index_storages()
            tags = {entry.name: entry.dtype for entry in tensors}
            parameters = self._state.models.parameters()
            dtypes = {id(each.tensor): dtype_of(tags[each.name]) for each in parameters if each.name in tags}
            for name in names:
                self._scan_model(name, self._entries[name].create_saved_tensors(saved[name]))
                self._entries[name].before_load(saved[name], lambda param: dtypes.get(id(param)))
            self._state.track_changes()
        for name, tree in self._trees.items():
            tree.custom_format = name in saved and not is_zero(tree.optimizer)

    def load(self, saved: Mapping[str, Any]) -> None:
        """Restore the result of `state()`. Call after loading tensors."""
        self._index_objects()
        for name, parts in saved.items():
            if name not in self._objects:
                self._warn("state_not_loaded", f"the checkpoint has custom state of {name}, which is not attached")
                continue
            if "entries" in parts:
                self._load_entries(name, parts["entries"])
            for key, value in from_tree(parts.get("attributes", {})).items():
                self._load_attribute(self._objects[name], key, value)
        for model in self._entries.values():
            model.start()

    def _load_entries(self, name: str, saved: Mapping[Any, Any]) -> None:
        if name in self._trees and set(saved) == {"state"} and self._needs_saved_state(name):
            optimizer = self._objects[name]
            with preserve_containers(optimizer):
                optimizer.load_state_dict({**torch.optim.Optimizer.state_dict(optimizer), **from_tree(saved)})
            return
        entries = self._state_dict(name)
        changed, model = differing_keys(entries, saved), self._entries.get(name)
        if not (changed or name in self._trees or (model is not None and model.needs_load_state_dict())):
            return
        for key in changed:
            entries[key] = _copy_into(entries.get(key), from_tree(saved[key]))
        trees = self._state.optimizers
        exact = [{p: dict(tree.state[p]) for _, p in tree.params if p in tree.state} for tree in trees]
        # The saved tensors are exact, whereas converting them to `state_dict()` and back may round them.
        is_round_trip = name in self._trees and "state" not in saved
        attributes = self._trees[name].attributes.registered_values() if is_round_trip else {}
        with ExitStack() as stack:
            for tree in trees:
                stack.enter_context(preserve_containers(tree.optimizer))
            if model is None:
                self._objects[name].load_state_dict(entries.get(None, entries))
            else:
                model.load_state_dict(entries.get(None, entries), saved, partial(self._is_model_tensor, name))
        for tree, values in zip(trees, exact, strict=True):
            undo_casts(tree.state, values)
        if is_round_trip:
            tree = self._trees[name]
            _undo_rounding(tree.state, exact[tree.index])
            tree.attributes.load(attributes)

    def _needs_saved_state(self, name: str) -> bool:
        """Return True if `state_dict()` looks up something that only `load_state_dict()` or an update creates."""
        try:
            self._state_dict(name)
        except LookupError:
            return True
        return False

    def _load_attribute(self, wrapper: Any, key: str, saved: Mapping[str, Any]) -> None:
        live = getattr(wrapper, key, None)
        if "scaler" in saved:
            if live is not None and saved["scaler"]:
                live.load_state_dict(saved["scaler"])
        elif "by_param" in saved:
            params = self._params()
            setattr(wrapper, key, _copy_into(live, {params[name]: v for name, v in saved["by_param"].items()}))
        else:
            setattr(wrapper, key, _copy_into(live, saved["value"]))


def _undo_rounding(state: Mapping[Any, Any], values: Mapping[torch.Tensor, Mapping[Any, Any]]) -> None:
    for param, given in values.items():
        for key, value in given.items():
            if isinstance(value, torch.Tensor) and key in state.get(param, ()):
                state[param][key] = fill_tensor(state[param][key], value)


def _overrides_state_dict(value: Any) -> bool:
    inherited = getattr(type(value), "state_dict", None) in (
        None,
        torch.nn.Module.state_dict,
        torch.optim.Optimizer.state_dict,
    )
    hooks = ("_state_dict_hooks", "_optimizer_state_dict_post_hooks")
    if isinstance(value, torch.nn.Module):
        inherited &= type(value)._save_to_state_dict is torch.nn.Module._save_to_state_dict
    return not inherited or any(vars(value).get(name) for name in hooks)


def _is_deepspeed(value: object) -> bool:
    return any(kind.__module__.startswith("deepspeed.") for kind in type(value).__mro__)


def _tensors(value: object) -> list[torch.Tensor]:
    """Return the tensors nested in `value`, with the inner tensors of a wrapper subclass in its place."""
    found: list[torch.Tensor] = []
    for _, item in walk_values(value):
        if isinstance(item, torch.Tensor):
            found += [inner for _, inner in plain_tensors(item)] if is_wrapper_subclass(item) else [item]
    return found


def _storage(tensor: torch.Tensor) -> int:
    """Return a key that is equal for views of the same memory."""
    local = unwrap_dtensor(tensor)
    try:
        return int(local.untyped_storage().data_ptr())
    except RuntimeError:  # sparse tensors and wrapper subclasses have no storage
        return id(local)


def _is_data(value: object) -> bool:
    try:
        encode(to_tree(value))
    except (StateTreeError, UnsupportedTensor):
        return False
    return True


def _is_state(value: object, registered: Container[int]) -> bool:
    """Return True if `value` holds only plain data, some of which is not a registered tensor."""
    leaves = [item for _, item in walk_values(value) if not isinstance(item, dict | list | tuple | None)]
    leaves = [item for leaf in leaves for item in (local_shards(leaf) if is_sharded_tensor(leaf) else [leaf])]
    return all(isinstance(item, torch.Tensor | int | float | str) for item in leaves) and any(
        not isinstance(item, torch.Tensor) or _storage(item) not in registered for item in leaves
    )


def _copy_into(live: Any, saved: Any) -> Any:
    """Return `saved`, reusing the tensors and dicts of `live` so that views, DTensors and defaultdicts survive."""
    if isinstance(live, torch.Tensor) and isinstance(saved, torch.Tensor) and not is_sparse(saved):
        local = unwrap_dtensor(live)
        if (local.shape, local.dtype, local.layout) == (saved.shape, saved.dtype, saved.layout):
            local.detach().copy_(saved)
            return live
    elif isinstance(live, dict) and isinstance(saved, dict):
        items = {key: _copy_into(live.get(key), item) for key, item in saved.items()}
        live.clear()
        live.update(items)
        return live
    elif isinstance(live, list | tuple) and type(live) is type(saved) and len(live) == len(saved):
        return type(live)(map(_copy_into, live, saved))
    return saved
