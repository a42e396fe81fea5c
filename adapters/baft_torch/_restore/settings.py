"""Find the values that configure training: optimizer options, schedulers' attributes, and numbers in `extra`.

Schedulers store their arguments under other names, derive further attributes from them, and keep some in functions. So
every plain attribute is a candidate, and `baft_torch._restore.hyperparameters` tells configuration from progress.
"""

from __future__ import annotations

import hashlib
import inspect
import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, Literal

import numpy as np
import torch

from baft_client.introspect import closure_variables, select_variables
from baft_torch._device.tensors import is_freed

__all__ = ["Setting", "assign", "find_settings", "parameter_groups", "plain"]

_POSITION = frozenset(
    {
        "last_epoch", "last_batch_iteration", "_step_count", "_last_lr", "best", "num_bad_epochs", "cooldown_counter",
        "T_cur", "T_i", "verbose", "_is_initial", "_get_lr_called_within_step",
    }
)  # fmt: skip
"""Attributes of schedulers that do not shape the schedule."""
_DERIVED = {"base_lrs": "lr", "max_lrs": "lr", "base_values": "lr", "_schedule_phases": "total_steps"}
"""Attributes of schedulers, and the argument that each is computed from."""
_RATE_BOUNDS = ("max_lr", "min_lr")
"""Options that schedulers add to a parameter group."""
_SCHEDULER_NAME = re.compile(r"LR|OneCycle|(?i:schedul|warmup|decay|anneal|noam)")
"""Another object that holds an optimizer and has a `step` may be a whole trainer, whose attributes are no schedule."""
_MAX_ITEMS = 64
_MAX_DEPTH = 3
_DAY = 86400


@dataclass(eq=False)
class Setting:
    """One value, and where it is kept.

    Attributes:
        kind: "code" stands for what a schedule's code reads. A checkpoint does not replace it, and `holder` is a copy.
            "extra" is any other value in `extra`.
        argument: The argument that it comes from, if that is known.
    """

    path: str
    key: str
    holder: dict[str, Any]
    kind: Literal["option", "schedule", "code", "extra"]
    argument: str = ""
    scheduler: Any = None

    @property
    def is_rate(self) -> bool:
        """Whether this is the learning rate of a parameter group."""
        return self.kind == "option" and self.key == "lr"

    @property
    def is_class(self) -> bool:
        """Whether this is the name of a scheduler's class."""
        return self.kind == "code" and self.key == "class"

    @property
    def names(self) -> set[str]:
        """The names that select it in `resume(keep=)`."""
        return {self.key, self.argument} - {""}

    @property
    def value(self) -> Any:
        """The value as plain data. For a scheduled learning rate, this is its base value."""
        return plain(self.holder["initial_lr" if self.is_rate and "initial_lr" in self.holder else self.key])


def parameter_groups(optimizers: Sequence[Any]) -> Iterator[tuple[str, Any, dict[str, Any]]]:
    """Yield each parameter group once, after its path and its optimizer."""
    seen = set()
    for index, optimizer in enumerate(optimizers):
        for number, group in enumerate(optimizer.param_groups):
            if id(group) not in seen:  # wrappers share groups with their inner optimizers
                seen.add(id(group))
                yield f"optim.{index}.group{number}", optimizer, group


def find_settings(
    optimizers: Sequence[Any], schedulers: Mapping[str, Any], extra: Mapping[str, Any]
) -> dict[str, Setting]:
    """Return the settings by path. The paths are part of the checkpoint format."""
    found: list[Setting] = []
    arguments = {kind: _arguments(kind) | {"lr"} for kind in set(map(type, optimizers))}
    for path, optimizer, group in parameter_groups(optimizers):
        for key in group:
            if key not in ("params", "param_names", "initial_lr"):
                argument = "lr" if key in _RATE_BOUNDS else key if key in arguments[type(optimizer)] else ""
                found.append(Setting(f"{path}.{key}", key, group, "option", argument))
    for path, scheduler in schedulers.items():
        if any(_SCHEDULER_NAME.search(kind.__name__) for kind in type(scheduler).__mro__):
            found += _code(path, {"class": type(scheduler).__name__}, scheduler)
            found += _attributes(path, scheduler, scheduler, 0)
        else:
            keys = sorted(_arguments(type(scheduler)) & vars(scheduler).keys() - _POSITION)
            found += [Setting(f"{path}.{key}", key, vars(scheduler), "extra", key, scheduler) for key in keys]
    for name, values in extra.items():
        if isinstance(values, dict):
            numbers = [key for key, value in values.items() if type(value) in (int, float, bool)]
            found += [Setting(f"extra.{name}.{key}", key, values, "extra") for key in numbers]
    return {each.path: each for each in found if isinstance(each.key, str) and each.value is not NotImplemented}


def _arguments(kind: type) -> set[str]:
    """Return the names of the arguments of a class and of its bases, to which it may pass them on."""
    constructors = [vars(base).get("__init__") for base in kind.__mro__]
    return {name for each in constructors if inspect.isfunction(each) for name in inspect.signature(each).parameters}


def _attributes(path: str, owner: object, scheduler: Any, depth: int) -> Iterator[Setting]:
    arguments, attributes = _arguments(type(owner)), vars(owner)
    for key, value in attributes.items():
        if key in _POSITION or key in ("optimizer", "step") or _is_timestamp(value):
            continue
        name = key.lstrip("_")
        argument = name if name in arguments else _DERIVED.get(key, "")
        yield Setting(f"{path}.{key}", key, attributes, "schedule", argument, scheduler)
        for index, item in enumerate(value[:_MAX_ITEMS] if isinstance(value, list | tuple) else [value]):
            yield from _inside_callable(f"{path}.{key}.{index}", item, scheduler, depth + 1)


def _inside_callable(path: str, function: Any, scheduler: Any, depth: int) -> Iterator[Setting]:
    if depth > _MAX_DEPTH or not callable(function) or isinstance(function, type | torch.nn.Module):
        return
    if isinstance(function, partial):
        for key in function.keywords:
            yield Setting(f"{path}.{key}", key, function.keywords, "schedule", key, scheduler)
        yield from _code(path, {"args": function.args}, scheduler)
        yield from _inside_callable(f"{path}.func", function.func, scheduler, depth + 1)
    elif isinstance(function, FunctionType | MethodType):
        variables = _variables(function, scheduler)
        yield from _code(path, variables, scheduler)
        for name, value in variables.items():
            if isinstance(value, FunctionType):
                yield from _inside_callable(f"{path}.{name}", value, scheduler, depth + 1)
    elif hasattr(function, "__dict__"):
        yield from _attributes(path, function, scheduler, depth)


def _code(path: str, values: dict[str, Any], scheduler: Any) -> list[Setting]:
    keys = [key for key, value in values.items() if not _is_timestamp(value)]
    return [Setting(f"{path}.{key}", key, values, "code", key, scheduler) for key in keys]


def _variables(function: Any, scheduler: Any) -> dict[str, Any]:
    """Return the numbers in a function's code, the variables that it reads, and the fields of those that it names."""
    code = getattr(function, "__code__", None)
    if code is None:
        return {}
    variables = select_variables(function.__globals__, code.co_names) | closure_variables(function)
    if isinstance(function, MethodType) and function.__self__ is not scheduler:
        variables["self"] = function.__self__
    named = [*code.co_names, *(each for each in code.co_consts if isinstance(each, str))]
    for name, value in list(variables.items()):
        fields = value if isinstance(value, dict) else getattr(value, "__dict__", {})
        if not isinstance(value, ModuleType):
            variables |= {f"{name}.{field}": fields[field] for field in named if field in fields}
    numbers = sorted(each for each in code.co_consts if type(each) in (int, float))
    scalars = {name: value for name, value in variables.items() if not isinstance(value, dict | str)}
    return {**scalars, "constants": numbers, "defaults": function.__defaults__}


def _is_timestamp(value: object) -> bool:
    return isinstance(value, float) and abs(value - time.time()) < _DAY


def plain(value: Any, depth: int = 0) -> Any:
    """Return scalars and containers of them as plain data, a digest if they are long, or else NotImplemented."""
    is_scalar_tensor = isinstance(value, torch.Tensor) and value.numel() == 1 and not is_freed(value)
    if is_scalar_tensor or isinstance(value, np.number):
        return value.item()
    if isinstance(value, np.ndarray) and value.dtype.kind in "iuf":
        return _digest(value.tobytes())
    if value is None or type(value) in (bool, int, float, str):
        return value
    if not isinstance(value, list | tuple | dict) or depth > _MAX_DEPTH:
        return NotImplemented
    if isinstance(value, dict):
        value = list(value.elements() if isinstance(value, Counter) else value.items())
    items = []
    for item in value:
        items.append(plain(item, depth + 1))
        if items[-1] is NotImplemented:
            return NotImplemented
    return items if len(items) <= _MAX_ITEMS else _digest(repr(items).encode())


def _digest(data: bytes) -> str:
    return f"values with digest {hashlib.sha256(data).hexdigest()[:12]}"


def assign(holder: dict[str, Any], key: str, value: Any) -> None:
    """Set a value. A tensor is filled, because compiled and captured steps hold on to it."""
    if isinstance(holder.get(key), torch.Tensor):
        holder[key].detach().fill_(value)
    else:
        holder[key] = value
