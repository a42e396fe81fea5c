"""Read a script's objects and code: whose they are, and which attributes, variables and names they have.

baftd walks the user's objects to find unsaved state, to compare and undo what a loader changes, and to key the compile
cache. All of those walkers read through these functions. Each decides by itself what it follows and how far, because
missing something costs each of them something else.

Checkpoints store paths and digests that depend on the order of these results, so that order must not change.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from types import CellType, CodeType, FunctionType, GetSetDescriptorType, MemberDescriptorType
from typing import Any

__all__ = [
    "MAIN_MODULES", "OWN_PACKAGES", "class_attribute", "closure_cells", "closure_variables", "has_type",
    "instance_dict", "is_installed", "is_library_class", "is_user_class", "is_user_code", "names_used", "nested_code",
    "package_of", "package_of_globals", "read_cell", "read_cells", "read_slots", "select_variables",
    "slot_descriptors", "static_attribute", "static_attributes", "static_dict", "top_package",
]  # fmt: skip

OWN_PACKAGES = frozenset({"baftd", "baft_client", "baft_torch", "baft_mindspore", "baft_jax"})
MAIN_MODULES = ("__main__", "__mp_main__")
"""The names of the main script, in its own process and in a spawned worker."""

_EMPTY = object()


# ------------------------------------------------------------ whose code it is


def top_package(module: object) -> str:
    """Return the top-level package of a module, given its name. A class may have any value as its `__module__`."""
    return str(module).partition(".")[0]


def package_of(definition: Any) -> str:
    """Return the top-level package that a class or a function names as its own."""
    return top_package(definition.__module__)


def package_of_globals(namespace: Mapping[str, Any]) -> str:
    """Return the top-level package of a module, given its globals. `functools.wraps` does not disguise those."""
    return top_package(namespace.get("__name__", ""))


def is_installed(package: str, path: str) -> bool:
    """Return True for a module of the standard library or of an installed package, given its package and its file."""
    return package in sys.stdlib_module_names or "site-packages" in path or "dist-packages" in path


def is_user_code(namespace: Mapping[str, Any]) -> bool:
    """Return True for the globals of the main script or of a module that is not installed."""
    package = package_of_globals(namespace)
    if package in OWN_PACKAGES:
        return False
    return package in MAIN_MODULES or not is_installed(package, str(namespace.get("__file__", "")))


def is_user_class(kind: type) -> bool:
    """Return True for a class of the main script or of a module that is not installed."""
    return is_user_code(_globals_of(kind))


def is_library_class(kind: type) -> bool:
    """Return True for a class of an installed package other than baftd."""
    package = package_of_globals(_globals_of(kind))
    return not (package in OWN_PACKAGES or package in sys.stdlib_module_names or is_user_class(kind))


def _globals_of(kind: type) -> dict[str, Any]:
    name = str(class_attribute(kind, "__module__") or "builtins")
    return static_dict(sys.modules.get(name)) or {"__name__": name}


# ------------------------------------------------------------ attributes


def has_type(value: object, kinds: Any) -> bool:
    """Test like `isinstance`, which would ask a lazy proxy for its class."""
    return issubclass(type(value), kinds)


def class_attribute(kind: type, name: str) -> Any:
    """Return an attribute of a class or its bases without binding it, or None."""
    for base in kind.__mro__:
        if name in vars(base):
            return vars(base)[name]
    return None


def instance_dict(value: object) -> Any:
    """Return an object's `__dict__`, or an empty dict.

    Neither `__getattribute__` nor `__getattr__` runs. A property named `__dict__` does, so a proxy that has one shows
    the attributes of its target.
    """
    try:
        return object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}


def static_dict(value: object) -> dict[Any, Any]:
    """Return an instance's `__dict__` like `instance_dict`, but an empty dict if reading it would run Python code."""
    descriptor = class_attribute(type(value), "__dict__")
    if type(descriptor) not in (GetSetDescriptorType, MemberDescriptorType):
        return {}
    namespace: dict[Any, Any] = descriptor.__get__(value)
    return namespace if has_type(namespace, dict) else {}


def static_attribute(value: object, name: str, default: object = None) -> Any:
    """Return one entry of an instance's `static_dict`. This is much faster than `static_attributes`."""
    return dict.get(static_dict(value), name, default)


def static_attributes(value: object) -> dict[str, Any]:
    """Return a copy of an instance's slots and of its `static_dict`, in that order."""
    slots = read_slots(value, slot_descriptors(type(value)))
    entries = list(dict.items(static_dict(value)))
    return slots | {name: entry for name, entry in entries if type(name) is str}


def slot_descriptors(kind: type) -> list[tuple[str, Any]]:
    """Return the name and descriptor of each slot of a class and its bases. A subclass may repeat a name."""
    descriptors = []
    for base in kind.__mro__:
        if "__slots__" in vars(base):
            members = vars(base).copy()  # Another thread may add to the class.
            descriptors += [(name, member) for name, member in members.items() if type(member) is MemberDescriptorType]
    return descriptors


def read_slots(value: object, descriptors: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return the values of the slots that are assigned, by name."""
    values = {}
    for name, descriptor in descriptors:
        try:
            values[name] = descriptor.__get__(value)
        except AttributeError:  # not assigned yet
            continue
    return values


# ------------------------------------------------------------ variables


def select_variables(namespace: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Return those of `names` that a namespace has, with their values, in the order of `names`."""
    return {name: namespace[name] for name in names if name in namespace}


def closure_cells(function: FunctionType) -> dict[str, CellType]:
    """Return the cell of each variable that a function captures, by name."""
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


def closure_variables(function: FunctionType) -> dict[str, Any]:
    """Return the variables that a function captures and that are assigned, by name."""
    return read_cells(closure_cells(function))


def read_cell(cell: CellType, default: object = None) -> Any:
    """Return the value in a cell, or `default` if its variable is not assigned."""
    try:
        return cell.cell_contents
    except ValueError:
        return default


def read_cells(cells: Mapping[str, CellType]) -> dict[str, Any]:
    """Return the values of the cells that are assigned, by name."""
    return {name: value for name, cell in cells.items() if (value := read_cell(cell, _EMPTY)) is not _EMPTY}


# ------------------------------------------------------------ code


def nested_code(code: CodeType) -> Iterator[CodeType]:
    """Yield `code`, and then the code of the functions, classes and comprehensions in it, depth first."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_code(constant)


def names_used(code: CodeType) -> list[str]:
    """Return the names of the globals and attributes in `nested_code`, in its order. A name may occur repeatedly."""
    return [name for nested in nested_code(code) for name in nested.co_names]
