"""Load a verified shard into live models and optimizers, in place.

The saved and live states are compared first, so all mismatches are reported together and before any tensor is modified.
Missing optimizer state is created by the optimizer's own `load_state_dict`, from new tensors that already hold the
saved bytes. This needs no dummy update and leaves no reference to the shard's memory.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

import torch
from msgspec import Struct
from torch.autograd.graph import increment_version

from baft_torch._device.paged import allocate_paged, is_paged
from baft_torch._device.tensors import (
    collapse_expanded,
    is_dtensor,
    is_wrapper_subclass,
    local_tensor,
    unwrap_dtensor,
    wrap_as_dtensor,
)
from baft_torch._layout.layout import tensor_name, unregistered_chunks
from baft_torch._restore.subclasses import load_context, rebuild, rebuild_problems, wrapper_differences
from baft_torch._state.aux_state import from_tree
from baft_torch._state.optimizer_attributes import split_attributes
from baft_torch._state.optimizers import (
    OptimizerTree,
    map_references,
    preserve_containers,
    referenced_names,
    undo_casts,
)
from baft_torch._state.rng import preserved
from baft_torch._state.subclasses import FlatTensor, flatten_if_wrapper
from baft_torch._state.torchrec_tables import FUSED_PREFIX
from baft_torch._state.training_state import TensorItem, TrainingState
from baft_torch._util.dtypes import dtype_of
from baft_torch._util.patching import MethodHooks
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import row_major_strides
from baftd.errors import FormatError, ModelMismatch
from baftd.formats.tensor_subclasses import Description, decode_subclasses, inner_names
from baftd.system.collector import collector_paused

__all__ = [
    "ShardSource",
    "decode_placement",
    "find_mismatches",
    "install",
    "load",
    "model_items",
    "model_subclasses",
    "owner_of",
    "state_device",
]  # fmt: skip


class ShardSource(Protocol):
    """The part of `baft_client.restore.shard_reader.ShardReader` that this module uses."""

    @property
    def entries(self) -> Mapping[str, TensorEntry]:
        """Return the saved tensor entries by name."""

    def copy_all(self, copies: Iterable[tuple[str, int, int]]) -> None:
        """Copy the bytes of each (name, address, nbytes), verifying them during the copy."""


class _SavedChunks(Struct, frozen=True):
    """The saved entries of one tensor.

    There is usually one, and several if the rank held disjoint ranges of the global tensor. The local tensor
    concatenates them along dimension 0.
    """

    entries: tuple[tuple[str, TensorEntry], ...]
    """(stored name, entry) pairs, sorted by range."""

    @property
    def first(self) -> TensorEntry:
        """Return the first entry. All entries have its dtype, and its shape except in dimension 0."""
        return self.entries[0][1]

    @property
    def shape(self) -> tuple[int, ...]:
        """Return the shape of the local tensor."""
        if len(self.entries) == 1:
            return self.first.shape
        return (sum(entry.shape[0] for _, entry in self.entries), *self.first.shape[1:])

    @property
    def strides(self) -> tuple[int, ...]:
        """Return the strides with which the local tensor's bytes are stored."""
        saved = self.first.strides if len(self.entries) == 1 else None
        return row_major_strides(self.shape) if saved is None else saved

    @property
    def dtype(self) -> torch.dtype:
        """Return the dtype. Raises FormatError if this version of PyTorch lacks it."""
        first = self.first
        dtype = dtype_of(first.dtype)
        if dtype is None:
            raise FormatError(
                f"tensor {first.name!r} has dtype {first.dtype}, which torch {torch.__version__} does not support."
            )
        return dtype

    def targets_in(self, item: TensorItem) -> list[tuple[str, TensorEntry, torch.Tensor]]:
        """Return each stored name and entry with its view of a live tensor that has the same chunks."""
        if len(self.entries) == 1:
            return [(*self.entries[0], item.target())]
        local = local_tensor(item.live, item.entry.name)
        views = {chunk.box: local[chunk.slices] for chunk in item.spec.chunks}
        return [(stored, entry, views[entry.ranges or ()]) for stored, entry in self.entries]

    def ordered_like(self, param: TensorItem | None) -> _SavedChunks:
        """Return the entries in the order in which the parameter's local tensor stores the same ranges."""
        if len(self.entries) == 1 or param is None:
            return self
        order = [chunk.box for chunk in param.spec.chunks]
        if {entry.ranges for _, entry in self.entries} != set(order):
            return self
        return _SavedChunks(tuple(sorted(self.entries, key=lambda each: order.index(each[1].ranges or ()))))


@dataclass
class _SavedTensors:
    """The saved model and optimizer tensors, by name and by alias."""

    image: ShardSource
    tensors: dict[str, _SavedChunks]
    subclasses: dict[str, Description]
    """The tensors that were saved as their inner tensors."""
    _queued: list[tuple[_SavedChunks, torch.Tensor]] = field(default_factory=list)
    _staging: torch.Tensor | None = None

    @classmethod
    def from_shard(cls, image: ShardSource, aux_state: Mapping[str, Any]) -> _SavedTensors:
        found: dict[str, list[tuple[str, TensorEntry]]] = {}
        for stored, entry in image.entries.items():
            for name in (entry.name, *entry.aliases):
                found.setdefault(name, []).append((stored, entry))
        for entries in found.values():
            if len(entries) > 1:
                entries.sort(key=lambda each: each[1].ranges or ())
        tensors = {name: _SavedChunks(tuple(entries)) for name, entries in found.items()}
        subclasses = decode_subclasses(aux_state)
        if missing := {inner for each in subclasses.items() for inner in inner_names(*each)} - tensors.keys():
            raise FormatError(f"the auxiliary state refers to tensor {min(missing)!r}, which is not in the shard.")
        return cls(image, tensors, subclasses)

    def outer_names(self) -> list[str]:
        """Return the saved names, with each wrapper subclass in place of its inner tensors."""
        outer = {inner: name for name, each in self.subclasses.items() for inner in inner_names(name, each)}
        return list(dict.fromkeys([*(outer.get(name, name) for name in self.tensors), *self.subclasses]))

    def queue(self, rows: _SavedChunks, target: torch.Tensor) -> torch.Tensor:
        """Have the next `flush` fill a host tensor that has the saved strides, and return that tensor."""
        self._queued.append((rows, target))
        return target

    def flush(self) -> None:
        """Fill the queued tensors. Threads share them all, which also keeps the cores busy with small ones."""
        copies: list[tuple[str, int, int]] = []
        for rows, target in self._queued:
            address = target.data_ptr()
            for stored, entry in rows.entries:
                if entry.nbytes:
                    copies.append((stored, address, entry.nbytes))
                    address += entry.nbytes
        self.image.copy_all(copies)
        self._queued.clear()

    def stage(self, rows: _SavedChunks) -> torch.Tensor:
        """Return the saved tensor in a host buffer that the next call overwrites.

        New memory for each tensor would cost more in page faults than the copy itself.
        """
        dtype, nbytes = rows.dtype, sum(entry.nbytes for _, entry in rows.entries)
        if self._staging is None or len(self._staging) < nbytes:
            self._staging = None  # free it first
            self._staging = torch.empty(nbytes, dtype=torch.uint8, device="cpu")
        staged = self.queue(rows, self._staging[:nbytes].view(dtype).as_strided(rows.shape, rows.strides))
        self.flush()
        return staged


@collector_paused()
def load(image: ShardSource, state: TrainingState, aux_state: Mapping[str, Any]) -> None:
    """Load a shard's tensors, and the auxiliary state of the optimizers and modules.

    Raises:
        ModelMismatch: The shard does not match the live state. The message lists every mismatch, and no tensor has been
            modified.
        VerificationFailed: A digest does not match.
        FormatError: The auxiliary state is malformed.
    """
    state.rebuild_if_stale()
    saved = _SavedTensors.from_shard(image, aux_state)
    mismatches = _find_mismatches(saved, state, aux_state)
    if mismatches:
        raise ModelMismatch(
            f"the checkpoint does not match this model and optimizer: {'; '.join(mismatches)}.",
            hint="Use the model that was saved. If only its layout has changed, call resume(reshard=True). To train "
            "from step 0, use a different job name.",
        )
    _untie_as_saved(saved, state)
    trees = aux_state.get("optimizers", [])
    live = model_items(state)
    done: set[int] = set()
    for name, item in live.items():
        if id(item) not in done and name in saved.tensors:
            done.add(id(item))
            for stored, entry, target in saved.tensors[name].targets_in(item):
                _write(saved, stored, entry, target, name)
            _bump_versions(item.live, item.local, *([item.outer.tensor] if item.outer else []))
    saved.flush()
    for name, flat in model_subclasses(state).items():
        if name in saved.subclasses:
            load_context(flat, saved.subclasses[name])
    for tree, saved_optimizer in zip(state.optimizers, trees, strict=False):
        _load_optimizer(saved, tree, saved_optimizer, live)
    unknown = state.models.set_extra_states(from_tree(aux_state.get("modules", {})))
    if unknown:
        raise ModelMismatch(
            f"the checkpoint has extra state for modules that are not in this model: {', '.join(unknown)}."
        )
    for tree in state.optimizers:
        tree.walk()
    state.rebuild()


def _untie_as_saved(saved: _SavedTensors, state: TrainingState) -> None:
    """Separate tensors that share memory now but were saved apart, such as a teacher that starts as its student."""
    changed = False
    for item in state.items:
        groups: dict[str, list[str]] = {}
        for name in (item.entry.name, *item.entry.aliases):
            if name in saved.tensors:
                groups.setdefault(saved.tensors[name].first.name, []).append(name)
        for names in list(groups.values())[1:]:
            state.models.untie(names, item.live)
            if inner := [each for flat in state.subclasses.values() for each in flat.leaves() if each[0] in names]:
                copy = item.live.detach().clone()
                for _, holder, key in inner:
                    setattr(holder.wrapper, key, copy)
            changed = True
    if changed:
        state.rebuild()


def find_mismatches(image: ShardSource, state: TrainingState, aux_state: Mapping[str, Any]) -> list[str]:
    """Return a message for each mismatch that prevents loading without resharding. `state` must be up to date."""
    return _find_mismatches(_SavedTensors.from_shard(image, aux_state), state, aux_state)


def _find_mismatches(saved: _SavedTensors, state: TrainingState, aux_state: Mapping[str, Any]) -> list[str]:
    live = model_items(state)
    return (
        _subclass_differences(saved, state)
        + _model_differences(saved, live, state)
        + _unregistered_shard_differences(saved, live, unregistered_chunks(aux_state))
        + _optimizer_differences(aux_state.get("optimizers", []), state)
    )


def model_items(state: TrainingState) -> dict[str, TensorItem]:
    """Return all live tensors except optimizer state, by name and by alias."""
    states = {each.name for tree in state.optimizers for each in tree.tensors}
    states |= {leaf[0] for name in states & state.subclasses.keys() for leaf in state.subclasses[name].leaves()}
    return {name: item for name, item in state.by_name().items() if name not in states}


def model_subclasses(state: TrainingState) -> dict[str, FlatTensor]:
    """Return all live wrapper subclasses except optimizer state, by name."""
    states = {each.name for tree in state.optimizers for each in tree.tensors}
    return {name: flat for name, flat in state.subclasses.items() if name not in states}


def _subclass_differences(saved: _SavedTensors, state: TrainingState) -> list[str]:
    found: list[str] = []
    live = model_subclasses(state)
    for name in sorted(live.keys() & saved.subclasses.keys()):
        found += wrapper_differences(live[name], saved.subclasses[name])
        # The inner tensors may be rank-local, and have the same shapes on a different mesh.
        was, now = ((each["shape"], each.get("shard")) for each in (saved.subclasses[name], state.descriptions[name]))
        # Up to 0.4.0, a tensor that is declared "own" was saved without its ranges.
        is_own = state.models.layout.declared(name, live[name].tensor) == "own"
        if was != now and not (is_own and was == (now[0], None)):
            found.append(f"{name} was saved with shape and ranges {was} but now has {now}")
    for tree in state.optimizers:
        params = dict(tree.params)
        for name, description in saved.subclasses.items():
            if name not in live and (owner := owner_of(name, tree.prefix, params)) is not None:
                found += rebuild_problems(name, description, flatten_if_wrapper(params[owner]))
    return list(dict.fromkeys(found))


def _model_differences(saved: _SavedTensors, live: Mapping[str, TensorItem], state: TrainingState) -> list[str]:
    found: list[str] = []
    prefixes = tuple(tree.prefix for tree in state.optimizers) or ("optim.",)
    for name in sorted(set(saved.tensors) - set(live)):
        if name.startswith("optim.") and not name.startswith((*prefixes, FUSED_PREFIX)):
            continue  # belongs to an unattached optimizer, which is reported once by count
        if name.startswith(FUSED_PREFIX) or not name.startswith(prefixes):
            found.append(f"{name} was saved but is not in the model")
    for name in sorted(set(live) - set(saved.tensors)):
        found.append(f"{name} is in the model but was not saved")
    for name in sorted(set(live) & set(saved.tensors)):
        found += _tensor_differences(name, saved.tensors[name], live[name])
    return found


def _tensor_differences(name: str, rows: _SavedChunks, item: TensorItem) -> list[str]:
    saved, live = rows.first, item.entry
    if saved.dtype != live.dtype:
        return [f"{name} was saved as {saved.dtype} but is now {live.dtype}"]
    saved_shape, live_shape = saved.global_shape, live.global_shape
    if saved_shape is not None and live_shape is not None and saved_shape != live_shape:
        return [f"{name} was saved with shape {list(saved_shape)} but now has {list(live_shape)}"]
    if len(rows.entries) > 1 or len(item.siblings) > 1:
        saved_ranges = [entry.ranges for _, entry in rows.entries]
        live_ranges = sorted(chunk.box for chunk in item.spec.chunks)
        if saved_ranges != live_ranges or item.spec.flat is not None:
            return [f"{name} was saved with ranges {saved_ranges} but now has {live_ranges}"]
        return []
    if saved.shape != live.shape:
        scope = " on this rank" if saved_shape is not None else ""
        return [f"{name} was saved with shape {list(saved.shape)}{scope} but now has {list(live.shape)}"]
    if saved.ranges is not None and live.ranges is not None and saved.ranges != live.ranges:
        return [f"{name} was saved with range {list(saved.ranges)} but now has {list(live.ranges)}"]
    return []


def _unregistered_shard_differences(
    saved: _SavedTensors, live: Mapping[str, TensorItem], parts: Mapping[str, Any]
) -> list[str]:
    """Compare the ranges of shards that are rank-local in the checkpoint or in this run.

    Their entries have no ranges, and on a different mesh of the same size a rank may hold a different shard of the same
    shape.
    """
    found: list[str] = []
    for name in sorted(set(live) & set(saved.tensors)):
        rows, spec = saved.tensors[name], live[name].spec
        previous = parts.get(rows.first.name)
        if previous is None and not spec.registered and spec.is_sharded and rows.first.global_shape is not None:
            boxes = [[list(span) for span in entry.ranges or ()] for _, entry in rows.entries]
            previous = [list(rows.first.global_shape), boxes]
        if previous is not None and not spec.problem and spec.flat is None and previous != spec.serialized_chunks:
            found.append(
                f"{name} was saved with ranges {previous[1]} of {previous[0]} "
                f"but now has {spec.serialized_chunks[1]} of {spec.serialized_chunks[0]}"
            )
    return found


def _optimizer_differences(trees: Any, state: TrainingState) -> list[str]:
    if not isinstance(trees, list) or not all(isinstance(each, dict) for each in trees):
        raise FormatError("the auxiliary state has no valid list of optimizers.")
    # Older checkpoints have only the optimizers that were passed to attach(), not further ones inside them.
    given = [tree.attached_as for tree in state.optimizers if tree.attached_as]
    older = [each.get("class") for each in trees if "wrapper" not in each] == given and len(trees) == len(given)
    if len(trees) != len(state.optimizers) and not older:
        return [f"{len(trees)} optimizers were saved but {len(state.optimizers)} are attached"]
    found: list[str] = []
    for tree, saved in zip(state.optimizers, trees, strict=False):
        what = f"optimizer {tree.index}"
        kind = type(tree.optimizer).__name__
        if saved["class"] not in (kind, tree.attached_as):
            found.append(f"{what} was {saved['class']} but is now {kind}")
        groups = len(tree.optimizer.param_groups)
        if len(saved["groups"]) != groups:
            found.append(f"{what} had {len(saved['groups'])} parameter groups but now has {groups}")
        saved_names = {name for group in saved["params"] for name in group}
        live_names = {name for name, _ in tree.params}
        found += [f"{what} no longer has the saved parameter {name}" for name in sorted(saved_names - live_names)]
        found += [
            f"{what} has the parameter {name}, which was not saved with it" for name in sorted(live_names - saved_names)
        ]
        if saved_names == live_names and len(saved["groups"]) == groups:
            found += _moved_between_groups(what, tree.group_param_names, saved["params"])
    return found


def _moved_between_groups(what: str, now: Sequence[Sequence[str]], was: Sequence[Sequence[str]]) -> list[str]:
    """Report parameters that moved to another group, and would therefore load that group's options."""
    group_of = {name: g for g, names in enumerate(was) for name in names}
    return [
        f"{what} has the parameter {name} in group {g}, but it was saved in group {group_of[name]}"
        for g, names in enumerate(now)
        for name in names
        if group_of[name] != g
    ]


# ---------------------------------------------------------------- bytes


def _write(saved: _SavedTensors, stored: str, entry: TensorEntry, target: torch.Tensor, name: str) -> None:
    """Copy saved bytes into `target`, which may have any strides and be on any device, by the next `saved.flush()`."""
    target = collapse_expanded(target, name)
    if entry.nbytes == 0:
        return
    direct = target.is_cpu and not target.is_conj() and not target.is_neg()
    rows = _SavedChunks(((stored, entry),))
    if direct and tuple(target.stride()) == rows.strides:
        saved.queue(rows, target)
    else:
        with torch.no_grad():
            target.copy_(saved.stage(rows))


def _bump_versions(*tensors: torch.Tensor) -> None:
    """Increment the version counters after a raw memory write, so that autograd and the mutation check see it."""
    for tensor in tensors:  # a wrapper and the tensors in it have separate counters
        if not tensor.is_inference():
            increment_version(tensor)


def _allocate(rows: _SavedChunks) -> torch.Tensor:
    """Return an uninitialized host tensor with the saved shape and strides."""
    return torch.empty_strided(rows.shape, rows.strides, dtype=rows.dtype, device="cpu")


def _read_tensor(saved: _SavedTensors, rows: _SavedChunks, device: torch.device) -> torch.Tensor:
    """Return a new tensor with the saved elements and strides."""
    if device.type != "cpu":
        return saved.stage(rows).to(device, copy=True)
    tensor = saved.queue(rows, _allocate(rows))
    saved.flush()
    return tensor


# ---------------------------------------------------------------- optimizers


def _load_optimizer(
    saved: _SavedTensors, tree: OptimizerTree, saved_optimizer: Mapping[str, Any], live: Mapping[str, TensorItem]
) -> None:
    """Load an optimizer's options and state. Existing state tensors are filled in place; missing ones are created."""
    overrides = saved_optimizer.get("odd", {})
    params = dict(tree.params)
    # A wrapper's inner tensor has several chunks only if it is sharded like the wrapper.
    chunked = {item.outer.name: item for item in live.values() if item.outer and len(item.siblings) > 1} | dict(live)

    def tensor(owner: str, name: str, existing: object = None) -> torch.Tensor:
        param, override = params[owner], overrides.get(name) or {}
        if name in saved.subclasses:
            return _subclass(saved, param, override, name)
        if name not in saved.tensors:
            raise FormatError(f"the auxiliary state refers to tensor {name!r}, which is not in the shard.")
        rows = saved.tensors[name].ordered_like(chunked.get(tensor_name(owner, chunked)))
        if existing is None and override.get("paged") and (dtype := dtype_of(rows.first.dtype)) is not None:
            existing = allocate_paged(tree.optimizer, param, dtype)
        return _tensor(saved, rows, param, override, existing, name)

    values: dict[str, dict[Any, Any]] = {}
    if "whole" in saved_optimizer:
        tree.is_opaque = True
        values = {name: from_tree(value) for name, value in saved_optimizer["whole"].items()}
    nested = referenced_names(saved_optimizer.get("other", {}))
    for name in saved.outer_names():
        owner = owner_of(name, tree.prefix, params)
        if owner is not None and name not in nested:
            key = name[len(tree.prefix) + len(owner) + 1 :]
            existing = tree.tensor_at(params[owner], key)
            values.setdefault(owner, {})[key] = tensor(owner, name, existing)
    for owner, others in saved_optimizer.get("other", {}).items():
        for key, value in others.items():
            values.setdefault(owner, {})[key] = from_tree(map_references(value, partial(tensor, owner)))
    saved.flush()
    install(
        tree, values, [from_tree(options) for options in saved_optimizer["groups"]], saved_optimizer.get("free", {})
    )


def install(
    tree: OptimizerTree,
    values: Mapping[str, Mapping[Any, Any]],
    options: Sequence[Mapping[str, Any]],
    global_state: Mapping[Any, Any],
) -> None:
    """Load state into an optimizer through its own `load_state_dict`.

    Args:
        tree: The optimizer.
        values: The state of each parameter, by name. It includes the parameter's values in the optimizer's attributes.
        options: The options of each group.
        global_state: The state that is not keyed by a parameter, as saved.
    """
    optimizer = tree.optimizer
    params = dict(tree.params)
    values, attributes = split_attributes(values)
    tensor_options = [
        {k: v for k, v in group.items() if isinstance(v, torch.Tensor)} for group in optimizer.param_groups
    ]
    numbers = {name: number for number, (name, _) in enumerate(tree.params)}
    groups = _groups(optimizer, options)
    # bitsandbytes' load_state_dict() would replace paged state with copies in ordinary device memory.
    state: dict[Any, Any] = {
        numbers[owner]: {key: item for key, item in value.items() if not is_paged(item)}
        for owner, value in values.items()
        if owner in numbers
    }
    state.update({key: from_tree(value) for key, value in global_state.items()})
    by_param = {params[owner]: dict(value) for owner, value in values.items() if owner in params}
    if tree.is_wrapper or tree.custom_format:  # CustomState calls load_state_dict() in the optimizer's own format
        tree.state.clear()
        tree.state.update({**by_param, **{key: state[key] for key in global_state}})
        for group, saved in zip(optimizer.param_groups, options, strict=True):
            group.update(saved)
    else:
        with preserve_containers(optimizer):
            optimizer.load_state_dict({"state": state, "param_groups": groups})
        undo_casts(tree.state, by_param)
        for param, value in by_param.items():
            if paged := {key: item for key, item in value.items() if is_paged(item)}:
                tree.state[param].update(paged)
    tree.attributes.load({params[owner]: keyed for owner, keyed in attributes.items() if owner in params})
    _restore_tensor_options(optimizer, tensor_options)
    _configure_dion(optimizer)


def _configure_dion(optimizer: Any) -> None:
    """Repeat Dion's lazy initialization on scratch state, because only that turns on its compressed synchronization.

    Otherwise it takes the ranks' restored momentum to be equal, and their weights drift apart.
    """
    if not (hasattr(optimizer, "_init_opt_state_dion") and hasattr(optimizer, "_replicate_mesh_broadcast")):
        return
    with MethodHooks() as hooks, preserved({}):
        hooks.wrap(optimizer, "_replicate_mesh_broadcast", lambda *_: None)
        for group in optimizer.param_groups:
            for param in group["params"]:
                if "Q" in optimizer.state.get(param, ()):
                    optimizer._init_opt_state_dion(param, {}, group["rank_fraction"], group["rank_multiple_of"])


def owner_of(name: str, prefix: str, params: Container[str]) -> str | None:
    """Return the parameter that a saved state tensor belongs to: the longest name that is a prefix of its own."""
    if not name.startswith(prefix):
        return None
    rest = name[len(prefix) :]
    end = rest.rfind(".")
    while end > 0:
        if rest[:end] in params:
            return rest[:end]
        end = rest.rfind(".", 0, end)
    return None


def _tensor(
    saved: _SavedTensors,
    rows: _SavedChunks,
    param: torch.Tensor,
    override: Mapping[str, Any],
    existing: object,
    name: str,
) -> torch.Tensor:
    """Load a state tensor into `existing` if it is compatible, or else into a new tensor with the saved placement.

    The result has its values after the next `saved.flush()`.
    """
    distributed = _was_dtensor(rows.shape, param, override)
    if isinstance(existing, torch.Tensor) and is_dtensor(existing) == distributed and not is_wrapper_subclass(existing):
        local = collapse_expanded(local_tensor(existing, name), name)
        if tuple(local.shape) == rows.shape and local.dtype == dtype_of(rows.first.dtype) and len(rows.entries) == 1:
            _write(saved, *rows.entries[0], local, name)
            _bump_versions(existing, unwrap_dtensor(existing))
            return existing
    device = state_device(param, override)
    if device.type == "cpu" and not distributed:
        return saved.queue(rows, _allocate(rows))
    fresh = _read_tensor(saved, rows, device)
    return _distribute(fresh, param, override) if distributed else fresh


def _subclass(saved: _SavedTensors, param: torch.Tensor, override: Mapping[str, Any], name: str) -> torch.Tensor:
    """Create a state tensor that was saved as its inner tensors."""

    def read(inner: str, leaf: Mapping[str, Any]) -> torch.Tensor:
        device = torch.device("cpu") if leaf["host"] else state_device(param, override)
        return _read_tensor(saved, saved.tensors[inner], device)

    fresh = rebuild(name, saved.subclasses[name], flatten_if_wrapper(param), read)
    return _distribute(fresh, param, override) if _was_dtensor(tuple(fresh.shape), param, override) else fresh


def state_device(param: torch.Tensor, override: Mapping[str, Any]) -> torch.device:
    """Return the device for a state tensor of `param`. With CPU offload, it differs from that of a DTensor's mesh."""
    return torch.device("cpu") if override.get("device") == "cpu" else unwrap_dtensor(param).device


def _distribute(local: torch.Tensor, param: torch.Tensor, override: Mapping[str, Any]) -> torch.Tensor:
    placements = [decode_placement(each) for each in override["placements"]] if "placements" in override else None
    return wrap_as_dtensor(local, param, placements, override.get("shape"))


def _was_dtensor(shape: tuple[int, ...], param: torch.Tensor, override: Mapping[str, Any]) -> bool:
    """Return True if a state tensor of this local shape was saved from a DTensor (see `_optimizers.placement_of`)."""
    if not is_dtensor(param) or override.get("plain"):
        return False
    return "placements" in override or (len(shape) > 0 and shape == tuple(unwrap_dtensor(param).shape))


def decode_placement(encoded: Any) -> Any:
    """Decode a DTensor placement from plain data (see `_optimizers.placement_of`)."""
    from torch.distributed.tensor import Partial, Replicate, Shard
    from torch.distributed.tensor.placement_types import _StridedShard

    kind = encoded[0]
    if kind == "replicate":
        return Replicate()
    if kind == "partial":
        return Partial(encoded[1])
    return Shard(encoded[1]) if encoded[2] == 1 else _StridedShard(encoded[1], split_factor=encoded[2])


def _groups(optimizer: Any, options: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the saved options of each group, with the live optimizer's parameter indices."""
    groups = []
    number = 0
    for live, saved in zip(optimizer.param_groups, options, strict=True):
        count = len(live["params"])
        groups.append({**saved, "params": list(range(number, number + count))})
        number += count
    return groups


def _restore_tensor_options(optimizer: Any, tensor_options: list[dict[str, torch.Tensor]]) -> None:
    """Keep the identity of tensor-valued options, such as the learning rate of a compiled or captured step."""
    with torch.no_grad():
        for group, tensors in zip(optimizer.param_groups, tensor_options, strict=True):
            for key, tensor in tensors.items():
                value = group.get(key)
                if isinstance(value, torch.Tensor) and value.shape == tensor.shape:
                    tensor.copy_(value)
                elif isinstance(value, int | float) and tensor.dim() == 0:
                    tensor.fill_(value)
                else:
                    continue
                group[key] = tensor
