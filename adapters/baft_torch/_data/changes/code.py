"""Find the variables and objects that functions and other callables refer to."""

from __future__ import annotations

import dis
import functools
import weakref
from collections.abc import Iterable
from inspect import unwrap
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, MethodWrapperType
from typing import Any, NamedTuple

from baft_client.introspect import has_type, names_used, nested_code

__all__ = ["Names", "is_in_state_dict", "names_in", "targets_of"]

_TARGETS: dict[Any, tuple[str, ...]] = {
    MethodType: ("__self__", "__func__"),
    (BuiltinMethodType, MethodWrapperType): ("__self__",),
    (staticmethod, classmethod): ("__func__",),
    property: ("fget", "fset"),
    functools.partial: ("func", "args", "keywords"),
    functools.cached_property: ("func",),
    type(functools.cache(len)): ("__wrapped__",),
}
_STORES = ("STORE_ATTR", "STORE_GLOBAL", "DELETE_ATTR")


class Names(NamedTuple):
    """The names in some code, including its nested functions."""

    variables: frozenset[str]
    """Global variables."""
    attributes: frozenset[str]
    imports: frozenset[str]
    assigns: bool
    """Whether the code assigns to an attribute, or to a variable that is not its own."""


@functools.lru_cache(maxsize=4096)
def names_in(code: CodeType) -> Names:
    """Return the names that `code` uses."""
    variables: set[str] = set()
    imports: set[str] = set()
    attributes = frozenset(names_used(code))
    assigns = "setattr" in attributes
    for nested in nested_code(code):
        for instruction in dis.get_instructions(nested):
            operation, name = instruction.opname, instruction.argval
            if operation.endswith("_GLOBAL"):
                variables.add(name)
            elif operation == "IMPORT_NAME":
                imports.add(name)
            assigns |= operation in _STORES or (operation == "STORE_DEREF" and name in nested.co_freevars)
    return Names(frozenset(variables), attributes, frozenset(imports), assigns)


def is_in_state_dict(path: str, owners: Iterable[Any]) -> bool:
    """Return True if the state methods of one of these classes name the dataset's attribute that holds `path`."""
    root, _, rest = path.partition(".")
    wanted = {rest.partition(".")[0], "__dict__", "vars"}
    methods = ("state_dict", "load_state_dict")
    return root == "dataset" and any(wanted & _names_used_by(kind, methods) for kind in owners)


@functools.lru_cache(maxsize=64)
def _names_used_by(kind: type, methods: tuple[str, ...]) -> set[str]:
    """Return the attribute names in some methods of a class, and in its other methods that those refer to."""
    found: set[str] = set()
    pending = set(methods)
    while pending:
        found.add(name := pending.pop())
        for base in kind.__mro__:
            method = vars(base).get(name)
            if isinstance(method, FunctionType):
                pending |= names_in(getattr(unwrap(method), "__code__", method.__code__)).attributes - found
    return found


def targets_of(value: Any) -> dict[str, Any] | None:
    """Return what a bound method or a similar object passes its calls on to, or None if `value` is not one."""
    if has_type(value, weakref.ref):
        return {"__self__": value()}
    for kind, names in _TARGETS.items():
        if has_type(value, kind):
            return {name: getattr(value, name) for name in names}
    return None
