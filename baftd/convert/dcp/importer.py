"""Convert a DCP directory into shards for a `baft_torch.attach` job, or for a job that loads through DCP.

DCP has no RNG state or data position per rank, so an import for `attach` has no training layout: one shard holds the
model's full tensors, and a second one the optimizer's. Neither matches a live rank, so every job loads them with
`resume(reshard=True)` and keeps its own RNG state.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.serialization.state_tree import TreeTensor, encode
from baftd.checkpoint.sharding.ranges import full_box
from baftd.convert.dcp.archive import parsing
from baftd.convert.dcp.metadata import Item
from baftd.convert.dcp.reader import DcpDirectory
from baftd.convert.importer import ForeignShard, ImportPlan
from baftd.convert.torch_state import AUX_KIND, MODEL_PREFIX
from baftd.errors import UsageError
from baftd.formats.dcp_state import KeyPath, find_model_key, flat_key, store_aux_state
from baftd.storage.base.stream import BlockReader
from baftd.text.display import join_limited

__all__ = ["ImportOptions", "plan_import", "plan_verbatim_import"]

_AUX_FORMAT = 1
"""Version of the auxiliary state that `baft_torch` reads."""
_EXTRA_STATE = "_extra_state"
_MAX_OMITTED = 1 << 12
"""Elements of one list that may be missing from the state dict. DCP omits empty dicts."""
_STEP_KEYS = ("step", "global_step")
_SCALAR_FORMATS = {"F32": "<f", "F64": "<d", "I32": "<i", "I64": "<q"}
_COMMON_OPTIONS = {"foreach", "fused", "maximize", "capturable", "differentiable", "lr", "weight_decay"}
_OPTIMIZER_OPTIONS = {
    "Adam": {"betas", "eps", "amsgrad", "decoupled_weight_decay"},
    "NAdam": {"betas", "eps", "momentum_decay", "decoupled_weight_decay"},
    "RAdam": {"betas", "eps", "decoupled_weight_decay"},
    "SGD": {"momentum", "dampening", "nesterov"},
    "RMSprop": {"momentum", "alpha", "eps", "centered"},
    "Adagrad": {"lr_decay", "eps", "initial_accumulator_value"},
    "Adadelta": {"rho", "eps"},
    "Adafactor": {"beta2_decay", "eps", "d"},
}
"""The group options that identify the optimizers of torch.optim, apart from `_COMMON_OPTIONS`."""
_LAMBDA_LR_KEYS = {
    "base_lrs", "last_epoch", "verbose", "_step_count", "_is_initial", "_get_lr_called_within_step", "_last_lr",
}  # fmt: skip


@dataclass(frozen=True)
class ImportOptions:
    """Where the parts of the training state are in the saved state dict. None means to detect it.

    Attributes:
        model_key: Dotted path of the model's state dict, or "" for the top level.
        optimizer_key: Dotted path of the optimizer's state dict.
        optimizer_class: Class name of the optimizer.
        extra: Maps names in `attach(extra=)` to dotted paths. The entries under "extra" are always imported.
    """

    step: int | None = None
    model_key: str | None = None
    optimizer_key: str | None = None
    optimizer_class: str | None = None
    extra: Mapping[str, str] | None = None


def plan_import(directory: DcpDirectory, options: ImportOptions) -> ImportPlan:
    """Find the model, optimizer, step and extra state in `directory`.

    Raises:
        UsageError: A part is missing or ambiguous, or is not in the layout of `get_state_dict`.
        FormatError: A file is missing, truncated or malformed, or names something that is not on the allow-list.
    """
    directory.check(directory.items)
    with parsing(str(directory.path)):
        return _Planner(directory, options).plan()


def plan_verbatim_import(directory: DcpDirectory, step: int | None) -> ImportPlan:
    """Plan one shard with the entire state dict, for the reader of `baft_torch.integrations.dcp`.

    Values other than tensors are copied as opaque bytes. The errors are those of `plan_import`.
    """
    items = directory.items
    directory.check(items)
    notes: list[str] = []
    if step is None:
        # The step counters of an optimizer are in its "state" dict.
        step = _recorded_step(directory, [item for item in items if "state" not in item.path], None, notes)[0]
    aux_state = store_aux_state(
        [item.path for item in items],
        {item.key: (item.dtype.tag, item.shape) for item in items if item.dtype is not None},
        {item.key: directory.read_bytes(item) for item in items if item.dtype is None},
    )
    tensors = {item.key: item for item in items if item.dtype is not None}
    return ImportPlan([_make_shard(directory, tensors, aux_state)], step, step, notes)


def _recorded_step(
    directory: DcpDirectory, items: Iterable[Item], updates: int | None, notes: list[str]
) -> tuple[int, list[str]]:
    """Return the step that `items` record, or else `updates`, and the keys that hold it. Adds to `notes`."""
    candidates = [item for item in items if item.path[-1] in _STEP_KEYS and prod(item.shape) == 1]
    steps = {item.key: _as_count(directory.read_value(item)) for item in candidates}
    counts = {key: step for key, step in steps.items() if step is not None}
    hint = "Pass the number of completed steps: --step N."
    if len(set(counts.values())) > 1:
        raise UsageError(
            f"the step is ambiguous: {join_limited([f'{k} is {n}' for k, n in counts.items()])}.", hint=hint
        )
    if counts:
        key, step = next(iter(counts.items()))
        if updates is not None and step < updates:  # probably an index that counts from 0
            raise UsageError(f"the step is ambiguous: {key} is {step}, but there were {updates} updates.", hint=hint)
        differs = f", although the optimizer made {updates} updates" if updates not in (None, step) else ""
        notes.append(f"The step is the value of {key!r}{differs}. --step overrides it.")
        return step, list(counts)
    if not updates:
        raise UsageError(f"{directory.path} does not record its step.", hint=hint)
    notes.append("The step is the optimizer's update count. --step overrides it.")
    return updates, []


class _Planner:
    """Assigns the items of a directory to the parts of the training state."""

    def __init__(self, directory: DcpDirectory, options: ImportOptions) -> None:
        self._directory = directory
        self._options = options
        self._remaining = {item.key: item for item in directory.items}
        self._notes: list[str] = []

    def plan(self) -> ImportPlan:
        optimizer_items = self._take_optimizer()
        extra = self._take_extra()
        model, modules = self._take_model()
        optimizers, state = self._convert_optimizer(optimizer_items, model)
        counters = [item for name, item in state.items() if name.endswith(".step") and not item.shape]
        updates = max((_as_count(self._directory.read_value(item)) or 0 for item in counters), default=None)
        step = self._take_step(updates)
        if self._remaining:
            self._notes.append(
                f"Not imported: {_top_level(self._remaining.values())}. Import a scheduler or another value of "
                "attach(extra=) with --extra NAME=KEY."
            )
        self._notes.append("RNG states and the data position are not restored.")
        common = {"format": _AUX_FORMAT, "imported": True, "extra": extra}
        weights = {MODEL_PREFIX + key: item for key, item in model.items()}
        shards = [
            _make_shard(self._directory, weights, {**common, "optimizers": [], "modules": modules}),
            _make_shard(self._directory, state, {**common, "optimizers": optimizers}),
        ]
        return ImportPlan(shards, step, updates or step, self._notes)

    def _take(self, key: str) -> list[tuple[KeyPath, Item]]:
        """Remove the items below the dotted path `key`, and return them with their relative paths."""
        found = []
        for item in [item for name, item in self._remaining.items() if name.startswith(key)]:
            depth = next((n for n in range(len(item.path) + 1) if flat_key(item.path[:n]) == key), None)
            if depth is not None:
                found.append((item.path[depth:], self._remaining.pop(item.key)))
        return found

    def _not_found(self, what: str, flag: str) -> UsageError:
        return UsageError(
            f"{self._directory.path} has no {what}.",
            hint=f"Pass {flag}. The state dict has: {_top_level(self._directory.items)}.",
        )

    # ------------------------------------------------------------ model, extra state and step

    def _take_model(self) -> tuple[dict[str, Item], dict[str, Any]]:
        """Return the model's tensors by `state_dict()` key, and the extra states of its modules."""
        key = self._options.model_key
        if key is None:
            key = find_model_key(item.path for item in self._remaining.values() if item.dtype is not None)
        tensors: dict[str, Item] = {}
        states: dict[str, list[tuple[KeyPath, Any]]] = {}
        for path, item in self._take(key) if key is not None else ():
            name = str(path[0]).replace("_orig_mod.", "") if path else ""
            if name.rpartition(".")[2] == _EXTRA_STATE:
                module = (MODEL_PREFIX + name).removesuffix(f".{_EXTRA_STATE}")
                states.setdefault(module, []).append((path[1:], self._directory.read_value(item)))
            elif item.dtype is not None and len(path) == 1 and (key or name not in _STEP_KEYS):
                tensors[name] = item
            else:
                self._remaining[item.key] = item
        if not tensors:
            raise self._not_found("model tensors" if key is None else f"tensors under {key!r}", "--model-key KEY")
        return tensors, {module: _unflatten(leaves) for module, leaves in states.items()}

    def _take_extra(self) -> dict[str, Any]:
        paths = [item.path for item in self._remaining.values()]
        keys = {str(path[1]): flat_key(path[:2]) for path in paths if path[0] == "extra" and len(path) > 2}
        given = self._options.extra or {}
        keys = {**{name: key for name, key in keys.items() if key not in given.values()}, **given}
        extra = {}
        for name, key in keys.items():
            state = _unflatten([(path, self._directory.read_value(item)) for path, item in self._take(key)])
            if not isinstance(state, dict) or not state:
                raise self._not_found(f"dict under {key!r}", "--extra NAME=KEY")
            if "base_lrs" in state and state.keys() <= _LAMBDA_LR_KEYS:
                # DCP drops empty dicts, which is what LambdaLR saves for the callables of Transformers' schedules.
                state["lr_lambdas"] = [None] * len(state["base_lrs"])
            extra[name] = state
        if extra:
            self._notes.append(f"The job must attach these names in extra=: {', '.join(extra)}.")
        return extra

    def _take_step(self, updates: int | None) -> int:
        if self._options.step is not None:
            return self._options.step
        step, keys = _recorded_step(self._directory, self._remaining.values(), updates, self._notes)
        for key in keys:
            del self._remaining[key]
        return step

    # ------------------------------------------------------------ optimizer

    def _take_optimizer(self) -> list[tuple[KeyPath, Item]]:
        key = self._options.optimizer_key
        if key is None:
            keys = {
                flat_key(item.path[:depth])
                for item in self._remaining.values()
                for depth, part in enumerate(item.path)
                if str(part).partition(".")[0] == "param_groups"
            }
            if len(keys) > 1:
                raise UsageError(
                    f"{self._directory.path} has several optimizers: {join_limited(sorted(keys))}.",
                    hint="Select one with --optimizer-key.",
                )
            key = next(iter(keys), None)
            if key is None:
                self._notes.append("There is no optimizer state, so the job's optimizer keeps its initial state.")
                return []
        found = self._take(key)
        if not any(flat_key(path).startswith("param_groups.") for path, _ in found):
            raise self._not_found(f"optimizer state under {key!r}", "--optimizer-key KEY")
        own = [(path, item) for path, item in found if flat_key(path).startswith(("state.", "param_groups."))]
        self._remaining.update({item.key: item for _, item in found})
        for _, item in own:
            del self._remaining[item.key]
        return own

    def _convert_optimizer(
        self, items: Sequence[tuple[KeyPath, Item]], model: Mapping[str, Item]
    ) -> tuple[list[dict[str, Any]], dict[str, Item]]:
        """Return the description of the optimizer for the auxiliary state, and its tensors by saved name."""
        if not items:
            return [], {}
        tensors: dict[str, Item] = {}
        others: dict[str, list[tuple[KeyPath, Any]]] = {}
        options: dict[str | int, list[tuple[KeyPath, Any]]] = {}
        for path, item in items:
            section, owner, *rest = _split_flattened(str(path[0]), model) if len(path) == 1 else path
            if section == "param_groups":
                options.setdefault(owner, []).append((tuple(rest), self._directory.read_value(item)))
                continue
            param = _check_param(owner, model)
            if item.dtype is None:
                others.setdefault(param, []).append((tuple(rest), self._directory.read_value(item)))
                continue
            name = f"optim.0.{param}.{flat_key(tuple(rest))}"
            tensors[name] = item
            if len(rest) > 1:
                others.setdefault(param, []).append((tuple(rest), {AUX_KIND: "reference", "value": name}))
        groups, params = _param_groups({owner: _unflatten(leaves) for owner, leaves in options.items()}, model)
        description = {"class": self._optimizer_class(groups), "params": params, "groups": groups}
        # As in Optimizer.load_state_dict(), step counters stay on the CPU unless the update is fused or captured.
        on_cpu = [
            f"optim.0.{param}.step"
            for group, names in zip(groups, params, strict=True)
            if not group.get("fused") and not group.get("capturable")
            for param in names
        ]
        overrides = {name: {"device": "cpu"} for name in on_cpu if name in tensors}
        other = {param: _unflatten(leaves) for param, leaves in others.items()}
        return [{**description, "other": other, "odd": overrides}], tensors

    def _optimizer_class(self, groups: Sequence[Mapping[str, Any]]) -> str:
        """Return the class name, which DCP does not record but a resume compares."""
        if self._options.optimizer_class is not None:
            return self._options.optimizer_class
        known = set().union(*_OPTIMIZER_OPTIONS.values())
        for name, options in _OPTIMIZER_OPTIONS.items():
            if all(group.keys() & known == options for group in groups):
                if name == "Adam" and all(group["decoupled_weight_decay"] for group in groups):
                    name = "AdamW"
                self._notes.append(f"The optimizer's options are those of {name}. --optimizer-class overrides it.")
                return name
        listed = ", ".join(sorted({key for group in groups for key in group} - _COMMON_OPTIONS))
        raise UsageError(
            f"cannot infer the optimizer's class from its options ({listed}).",
            hint="Pass its name, for example --optimizer-class AdamW.",
        )


def _split_flattened(key: str, model: Mapping[str, Item]) -> KeyPath:
    """Split a key of `flatten_optimizer_state_dict=True` into section, parameter and the remaining parts."""
    section, _, rest = key.partition(".")
    param = rest
    while param and param not in model:
        param = param.rpartition(".")[0]
    return (section, _check_param(param or rest, model), *rest[len(param) + 1 :].split("."))


def _check_param(name: object, model: Mapping[str, Item]) -> str:
    if not isinstance(name, str) or name not in model:
        raise UsageError(
            f"the optimizer state refers to the parameter {name!r}, which is not in the model.",
            hint="Save the results of torch.distributed.checkpoint.state_dict.get_state_dict(), not "
            "optimizer.state_dict(). If there are several models, select one with --model-key.",
        )
    return name


def _param_groups(
    saved: Mapping[str | int, dict[str, Any]], model: Mapping[str, Item]
) -> tuple[list[dict[str, Any]], list[list[str]]]:
    """Return the options and the parameters of each group. `saved` is keyed by group index or by parameter."""
    groups: dict[object, tuple[dict[str, Any], list[str]]] = {}
    for owner, options in saved.items():
        names = options.pop("params") if isinstance(owner, int) else [owner]
        identity = owner if isinstance(owner, int) else encode(dict(sorted(options.items())))
        groups.setdefault(identity, (options, []))[1].extend(_check_param(name, model) for name in names)
    ordered = [groups[key] for key in sorted(groups, key=lambda key: key if isinstance(key, int) else 0)]
    return [options for options, _ in ordered], [names for _, names in ordered]


def _unflatten(leaves: Sequence[tuple[KeyPath, Any]]) -> Any:
    """Rebuild a nested value from its leaves.

    DCP turns all dict keys into strings. Keys that are decimal numbers, such as the milestones of MultiStepLR, become
    integers again.
    """
    children: dict[str | int, list[tuple[KeyPath, Any]]] = {}
    for path, value in leaves:
        if not path:
            return value
        children.setdefault(path[0], []).append((path[1:], value))
    if children and all(isinstance(key, int) for key in children):
        length = max(map(int, children)) + 1
        if length > len(children) + _MAX_OMITTED:
            raise ValueError(f"list index {length - 1} is too large")
        return [_unflatten(children.get(index, ())) for index in range(length)]
    numeric = all(str(key).isdecimal() and str(int(key)) == key for key in children)
    return {int(key) if numeric else key: _unflatten(items) for key, items in children.items()}


def _as_count(value: object) -> int | None:
    """Return a number or a one-element tensor as a non-negative integer, or None if it is not one."""
    if isinstance(value, TreeTensor) and value.dtype in _SCALAR_FORMATS:
        (value,) = struct.unpack(_SCALAR_FORMATS[value.dtype], value.data)
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return value if type(value) is int and value >= 0 else None


def _top_level(items: Iterable[Item]) -> str:
    """List the dicts that hold `items`, at most two levels deep."""
    return join_limited(list(dict.fromkeys(flat_key(item.path[:-1][:2] or item.path) for item in items)))


def _make_shard(directory: DcpDirectory, tensors: Mapping[str, Item], aux_state: Mapping[str, Any]) -> ForeignShard:
    """Return a shard that streams its tensors from the directory."""
    items = list(tensors.values())
    entries = []
    for name, item in tensors.items():
        assert item.dtype is not None
        nbytes = prod(item.shape) * item.dtype.itemsize
        entries.append(
            TensorEntry(name, item.dtype.tag, item.shape, nbytes, global_shape=item.shape, ranges=full_box(item.shape))
        )
    current: dict[int, BlockReader] = {}

    def fill(index: int, offset: int, buffer: memoryview) -> None:
        if offset == 0:
            current[index] = BlockReader(directory.tensor_blocks(items[index]))
        current[index].fill(buffer)
        if offset + len(buffer) == entries[index].nbytes:
            del current[index]

    return ForeignShard(entries, fill, encode(aux_state))
