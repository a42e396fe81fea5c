"""Find the objects and attributes that a method uses, without calling it.

A trainer's checkpoint methods write files, upload them and wait for other ranks, so they cannot run at every snapshot.
Their bytecode names the state that they save and load.
"""

from __future__ import annotations

import dis
import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from types import CodeType, FunctionType, ModuleType
from typing import Any

from baft_client.introspect import closure_variables, nested_code

__all__ = ["Reference", "Usage", "find_usage"]

_VARIABLE_LOADS = ("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "STORE_FAST_LOAD_FAST")
_TRANSPARENT = ("EXTENDED_ARG", "COPY", "DUP_TOP")


@dataclass(frozen=True)
class Reference:
    """An expression such as `self.a.b`. `variable` is "self", or the name of a global or enclosing variable."""

    variable: str
    root: Any
    attributes: tuple[str, ...]
    assigned: bool


@dataclass
class Usage:
    """The references of a method and of the helpers that it calls, and all global and attribute names in them."""

    references: list[Reference] = field(default_factory=list)
    names: set[str] = field(default_factory=set)


def find_usage(owner: Any, method: Any, follows: Callable[[FunctionType], bool]) -> Usage:
    """Scan a method of `owner`, and those of the owner's methods and properties that it uses and `follows` accepts."""
    usage, pending, seen = Usage(), [method], set()
    while pending:
        method = pending.pop()
        if isinstance(method, partial):
            pending.append(getattr(method, "__wrapped__", None))
        function = _function_of(method)
        if function is None or function in seen:
            continue
        seen.add(function)
        pending.append(getattr(function, "__wrapped__", None))
        if not follows(function):
            continue
        variables, code = _variables(function), function.__code__
        owner_name = _owner_parameter(function)
        for each in nested_code(code):
            usage.names.update(each.co_names)
            for variable, attributes, assigned in _chains(each):
                root = owner if variable == owner_name else variables.get(variable)
                if isinstance(root, ModuleType) and attributes:
                    root = vars(root).get(attributes[0])
                    root = root if isinstance(root, FunctionType) else None
                if root is owner and attributes:
                    pending.append(inspect.getattr_static(owner, attributes[0], None))
                    usage.references.append(Reference("self", owner, attributes, assigned))
                elif isinstance(root, FunctionType):
                    if root.__globals__ is function.__globals__ or _owner_parameter(root) == "trainer":
                        pending.append(root)
                elif root is not None and root is not owner and not isinstance(root, ModuleType | type):
                    usage.references.append(Reference(variable, root, attributes, assigned))
            if dynamic := {"getattr", "setattr"}.intersection(each.co_names):
                for name in _strings(each.co_consts):
                    if name in vars(owner):
                        usage.references.append(Reference("self", owner, (name,), "setattr" in dynamic))
    return usage


def _owner_parameter(function: FunctionType) -> str | None:
    """Return the parameter that refers to the owner: `self`, or in a helper function `trainer`."""
    parameters = function.__code__.co_varnames[: function.__code__.co_argcount]
    return next((name for name in ("self", "trainer") if name in parameters), None)


def _function_of(value: Any) -> FunctionType | None:
    if isinstance(value, property):
        value = value.fget
    if isinstance(value, partial):
        value = value.func
    if inspect.ismethod(value) or isinstance(value, staticmethod | classmethod):
        value = value.__func__
    return value if isinstance(value, FunctionType) else None


def _variables(function: FunctionType) -> dict[str, Any]:
    """Return the global and enclosing variables that are visible in `function`."""
    code = function.__code__
    hidden = {*code.co_varnames, *code.co_cellvars, *code.co_freevars}
    variables = {name: value for name, value in function.__globals__.items() if name not in hidden}
    return variables | closure_variables(function)


def _strings(constants: tuple[Any, ...]) -> Iterator[str]:
    for constant in constants:
        if isinstance(constant, str):
            yield constant
        elif isinstance(constant, tuple):
            yield from _strings(constant)


def _chains(code: CodeType) -> Iterator[tuple[str, tuple[str, ...], bool]]:
    """Yield each variable that `code` loads, the attributes that follow it, and whether the last one is assigned."""
    chain: list[str] = []
    for instruction in dis.get_instructions(code):
        operation, argument = instruction.opname, instruction.argval
        if operation in _TRANSPARENT:
            continue
        if chain and operation in ("LOAD_ATTR", "LOAD_METHOD"):
            chain.append(argument)
            continue
        if chain:
            assigned = operation == "STORE_ATTR"
            yield chain[0], (*chain[1:], argument) if assigned else tuple(chain[1:]), assigned
        # From Python 3.13 on, one instruction can name two variables. The second is on top of the stack.
        top = argument[-1] if isinstance(argument, tuple) and argument else argument
        chain = [top] if operation.startswith(_VARIABLE_LOADS) else []
