"""Find the cells and parameters that a function uses. `AutoParallel` around a function lists none of them."""

from __future__ import annotations

import inspect
import sys
from collections import deque
from collections.abc import Iterator
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from mindspore import Parameter, amp, nn

from baft_client.introspect import closure_variables, names_used, select_variables, top_package

__all__ = ["find_captured"]

_STATE = (nn.Cell, Parameter, amp.LossScaler)
_LIBRARIES = {"mindspore", "numpy", "baftd", "baft_client", "baft_mindspore", *sys.stdlib_module_names} - {"__main__"}
"""Packages whose globals hold no state of a script. Their closures, such as those of `jit` and `grad`, still may."""
MAX_CONTAINER = 100_000
"""Longer containers hold data, and are not searched."""


def find_captured(function: Any) -> dict[str, Any]:
    """Return the cells, parameters and loss scalers that `function` refers to, directly or through other functions.

    The keys are derived from variable names and are the same in every run of a script.
    """
    found: dict[str, Any] = {}
    seen: dict[tuple[int, frozenset[str]], object] = {}
    queue: deque[tuple[str, Any, frozenset[str]]] = deque([("network", function, frozenset())])
    while queue:
        name, value, attributes = queue.popleft()
        is_state = isinstance(value, _STATE)
        key = id(value), frozenset() if is_state or isinstance(value, FunctionType) else attributes
        if key in seen:
            continue
        seen[key] = value
        if is_state:
            while name in found:
                name += "_"
            found[name] = value
            continue
        if isinstance(value, (FunctionType, MethodType)):
            attributes = _names_in(value)
        queue.extend((part, member, attributes) for part, member in _references(name, value, attributes))
    return found


def _references(name: str, value: Any, attributes: frozenset[str]) -> Iterator[tuple[str, Any]]:
    """Yield what `value` refers to. Of an object, only the `attributes` that the calling code mentions count."""
    if isinstance(value, FunctionType):
        yield from _variables(value, attributes)
    elif isinstance(value, MethodType):
        yield from (("self", value.__self__), (name, value.__func__))
    elif isinstance(value, partial):
        yield from ((name, part) for part in (value.func, value.args, value.keywords))
    elif isinstance(value, (tuple, list, dict)):
        members = value.values() if isinstance(value, dict) else value
        if len(members) <= MAX_CONTAINER:
            yield from ((f"{name}.{index}", member) for index, member in enumerate(members))
    elif not _is_library(value.__name__ if isinstance(value, ModuleType) else type(value).__module__):
        for attribute in sorted(attributes | {"__call__"}):
            member = inspect.getattr_static(value, attribute, None)
            is_method = isinstance(member, FunctionType) and member is getattr(type(value), attribute, None)
            yield attribute, MethodType(member, value) if is_method else member


def _variables(function: FunctionType, names: frozenset[str]) -> Iterator[tuple[str, Any]]:
    yield from closure_variables(function).items()
    yield from (("default", value) for value in (function.__defaults__, function.__kwdefaults__))
    if not _is_library(function.__globals__.get("__name__", "")):
        yield from select_variables(function.__globals__, sorted(names)).items()


def _names_in(function: Any) -> frozenset[str]:
    """Return the global and attribute names in a function, the functions nested in it and the one that it wraps."""
    codes = [getattr(layer, "__code__", None) for layer in (function, inspect.unwrap(function))]
    return frozenset(name for code in codes if isinstance(code, CodeType) for name in names_used(code))


def _is_library(module: object) -> bool:
    """Unlike `is_user_code`, this lets the search enter installed packages, which may define the model."""
    return top_package(module) in _LIBRARIES
