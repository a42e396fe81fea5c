"""Tell from a script's loading code whether a sample can depend on those that were loaded before it.

A few equal batches do not prove a resume exact, because state may show only rarely. Nor can that state be watched in
worker processes. So the code counts as stateful if it stores anything, or uses anything whose code is not the script's
or known to be harmless. What `baft_state` declares to be a cache does not count.
"""

from __future__ import annotations

import copy
import dis
import inspect
import random
import re
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import cached_property, partial
from itertools import filterfalse, islice
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    CellType,
    CodeType,
    FunctionType,
    MemberDescriptorType,
    MethodWrapperType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

import numpy as np

from baft_client.adapter import rng
from baft_client.adapter.declarations import ATTRIBUTE, Declarations
from baft_client.introspect import is_user_code, nested_code, read_cell, top_package
from baftd.errors import UsageError

_MAX_OBJECTS = 20_000
_MAX_ITEMS = 64
"""The items of a container that are searched for code. A longer one is taken to hold samples of one kind."""
_MAX_COPIED_BYTES = 32 << 20
_MISSING = object()
_CONSTANTS = (int, float, str, bytes, range, slice, type(None), np.generic, np.dtype, np.ufunc, PurePath, re.Pattern)
_MUTABLE = (dict, list, set, deque, np.ndarray)
_NATIVE_METHODS = (BuiltinMethodType, MethodWrapperType)
_HARMLESS_PACKAGES = {*sys.stdlib_module_names, "numpy", "cv2", "PIL"}
_IMPLICIT_NAMES = {"__getitem__", "__iter__", "__next__", "__call__", "__len__", "__getattr__", "__contains__"}
_ASSIGNMENTS = {"STORE_ATTR", "DELETE_ATTR", "STORE_GLOBAL", "DELETE_GLOBAL"}
_NAMED_LOADS = {"LOAD_ATTR", "LOAD_METHOD", "LOAD_GLOBAL"}
_ITEM_ASSIGNMENTS = {"STORE_SUBSCR", "DELETE_SUBSCR", "STORE_SLICE"}
_WRITING_NAMES = {
    "__setattr__", "__setitem__", "add", "append", "appendleft", "at", "clear", "copyto", "discard", "eval", "exec",
    "extend", "extendleft", "fill", "getattr", "globals", "heappop", "heappush", "heappushpop", "heapreplace", "insert",
    "insort", "move_to_end", "next", "out", "pop", "popitem", "popleft", "put", "remove", "reverse", "rotate",
    "setattr", "setdefault", "setitem", "sort", "update", "vars", "write",
}  # fmt: skip
"""Functions, methods and keyword arguments that change an object, or that hide which code runs."""
_STATELESS_SOURCES = {"GPTDataset", "MockGPTDataset", "MockBlendedMegatron", "MockHFDataLoader"}
_STATELESS_FUNCTIONS = {
    "asl_batch_wrapper",
    "dyn_batch_wrapper",
    "CausalLanguageModelDataset.__new__.<locals>.map_func",
}


class UserCode:
    """The code that sources, samplers and transforms run, and the objects that it names. None of it is called."""

    def __init__(self, roots: list[Any]) -> None:
        self.state = ""
        """A clause that says why the code may be stateful or random, or "" if it is neither."""
        self.declarations = Declarations()
        self._objects: dict[int, Any] = {}
        self._names = set(_IMPLICIT_NAMES)
        self._assigned: set[str] = set()
        self._globals: dict[int, dict[str, Any]] = {}
        self._writes_in_place = False
        known_names = 0
        while known_names < len(self._names):  # code that is found later may name attributes of earlier objects
            known_names = len(self._names)
            try:
                self._visit(roots)
            except UsageError:
                raise
            except Exception as error:  # noqa: BLE001  arbitrary objects, which the loading threads may be changing
                self._note(f"inspecting the dataset's code raised {error!r}")
        for name in self.declarations.replayed:
            self._note(f"{ATTRIBUTE} declares `{name}`")

    @property
    def generators(self) -> list[Any]:
        """Return the code's own random number generators."""
        shared = rng.global_generators()
        return [value for value in self._objects.values() if rng.is_generator(value) and value not in shared]

    def remember(self) -> Callable[[], None]:
        """Return a function that undoes, once, what loading changes.

        If that would copy too much, only the generators are reset, because a flag must not be reset without its data.
        """
        undo = ExitStack()
        for generator in self.generators:
            undo.callback(rng.set_state, generator, rng.state_of(generator))
        objects = list(self._objects.values())
        containers = [value for value in objects if self._writes_in_place and _is_writable(value)]
        if sum(getattr(value, "nbytes", 0) or sys.getsizeof(value) for value in containers) > _MAX_COPIED_BYTES:
            return undo.close
        for container in containers:
            undo.callback(_refill, container, copy.copy(container))
        for value in objects:
            if isinstance(value, CellType) and (contents := read_cell(value, _MISSING)) is not _MISSING:
                undo.callback(setattr, value, "cell_contents", contents)
        for owner in (*filter(_belongs_to_script, objects), *self._globals.values()):
            for name in self._assigned:
                undo.callback(_rebind, owner, name, _variables(owner).get(name, _MISSING))
        return undo.close

    def _note(self, reason: str) -> None:
        self.state = self.state or reason

    def _visit(self, roots: list[Any]) -> None:
        self._objects.clear()
        pending = deque(roots)
        while pending:
            value = pending.popleft()
            if isinstance(value, _CONSTANTS) or id(value) in self._objects:
                continue
            if len(self._objects) == _MAX_OBJECTS:
                self._note("the dataset's code uses too many objects to inspect")
                return
            self._objects[id(value)] = value
            pending += _items(value)
            pending += self._parts(value)

    def _parts(self, value: Any) -> Iterable[Any]:
        """Return what code can reach through `value`, apart from its items."""
        if value is random or value is np.random or rng.is_generator(value):
            self._note("the dataset's code draws random numbers")
        elif isinstance(value, CellType) and read_cell(value, _MISSING) is _MISSING:
            self._note("the dataset's code uses a variable that is not assigned yet")
        elif isinstance(value, FunctionType) and is_user_code(value.__globals__):
            return self._read_function(value)
        elif _belongs_to_script(value) or (isinstance(value, ModuleType) and _is_harmless(value)):
            return self._attributes(value)
        elif (wrapped := _unwrap(value)) is not None:
            if isinstance(value, _NATIVE_METHODS):
                self._read_names("the dataset's code", {value.__name__})
            return wrapped
        elif not _is_harmless(value):
            is_named = isinstance(value, ModuleType | type | FunctionType)
            self._note(f"{(value if is_named else type(value)).__name__} may be random or keep state")
        return ()

    def _attributes(self, owner: Any) -> Iterator[Any]:
        classes = owner.__mro__ if isinstance(owner, type) else type(owner).__mro__
        yield from filter(_is_script_class, classes)
        namespaces = [getattr(owner, "__dict__", {}), *map(vars, classes)]
        self.declarations.add("dataset", next((each[ATTRIBUTE] for each in namespaces if ATTRIBUTE in each), None))
        for name in sorted(filterfalse(self._is_cache, self._names)):
            definitions = [namespace[name] for namespace in namespaces if name in namespace]
            for value in definitions if "super" in self._names else definitions[:1]:
                is_slot = isinstance(value, MemberDescriptorType)
                yield getattr(owner, name, None) if is_slot else value

    def _is_cache(self, name: object) -> bool:
        return isinstance(name, str) and self.declarations.is_cache(f"dataset.{name}")

    def _without_caches(self, code: CodeType) -> list[dis.Instruction]:
        """Return the instructions of some code, apart from those that name a declared cache or write to it."""
        kept: list[dis.Instruction] = []
        distance = len(code.co_code)  # from the latest instruction that has loaded a cache
        for instruction in dis.get_instructions(code):
            operation = instruction.opname
            is_cache = instruction.opcode in dis.hasname and self._is_cache(instruction.argval)
            if is_cache and operation in _ASSIGNMENTS:  # such as `self.reads += 1`
                while kept and kept[-1].opname.startswith(("SWAP", "ROT_")):
                    kept.pop()
                if kept and _is_operation_in_place(kept[-1]):
                    kept.pop()
            is_method = distance == 1 and operation in ("LOAD_ATTR", "LOAD_METHOD")
            is_item = distance == 2 and operation in _ITEM_ASSIGNMENTS  # `cache[key] = value`
            if not (is_cache or is_method or is_item):
                kept.append(instruction)
            distance = 1 if is_cache and operation in _NAMED_LOADS else distance + 1
        return kept

    def _read_function(self, function: FunctionType) -> list[Any]:
        where = function.__qualname__
        self._globals[id(function.__globals__)] = function.__globals__
        self.declarations.add("dataset", function.__globals__.get(ATTRIBUTE))
        parts: list[Any] = [*(function.__closure__ or ()), function.__defaults__, function.__kwdefaults__]
        for code in nested_code(function.__code__):
            keywords = {name for names in code.co_consts if isinstance(names, tuple) for name in names if name == "out"}
            instructions = self._without_caches(code)
            self._read_names(where, {each.argval for each in instructions if each.opcode in dis.hasname} | keywords)
            for instruction in instructions:
                operation, name = instruction.opname, instruction.argval
                assigns_nonlocal = operation == "STORE_DEREF" and name in function.__code__.co_freevars
                if operation in _ASSIGNMENTS or assigns_nonlocal:
                    self._assigned.add(name)
                    self._note(f"{where} assigns `{name}`")
                elif operation == "LOAD_GLOBAL":
                    parts.append(function.__globals__.get(name))
                elif operation == "IMPORT_NAME":
                    self._note(f"{where} imports {name}")
            if any(map(_may_write_in_place, instructions)):
                self._writes_in_place = True
                self._note(f"{where} changes a value in place")
        return parts

    def _read_names(self, where: str, names: set[str]) -> None:
        self._names |= names
        if writing := names & _WRITING_NAMES:
            self._writes_in_place = True
            self._note(f"{where} uses `{min(writing)}`")


def is_known_stateless(part: Any) -> bool:
    """Return True for a source or a batch function of MindFormers whose result depends only on its arguments.

    `UserCode` would not show this: Megatron's loader and `HFDataLoader` cache masks, fill arrays in place and read
    Arrow tables. The names are those of MindFormers 2.0 and 2.1. A subclass, or a streaming source, is inspected like
    any other code.
    """
    if isinstance(part, partial):
        part = part.func
    definition = part if isinstance(part, FunctionType) else type(part)
    if not str(definition.__module__).startswith("mindformers.dataset."):
        return False
    name = definition.__qualname__
    if name == "BlendedDataset":
        return all(map(is_known_stateless, part.datasets))
    if name == "HFDataset":
        return _is_plain_table(part.dataset)
    return name in _STATELESS_SOURCES or name in _STATELESS_FUNCTIONS


def _is_plain_table(rows: Any) -> bool:
    """Return True for a Hugging Face dataset that runs no transform when it is read."""
    is_table = (type(rows).__module__, type(rows).__name__) == ("datasets.arrow_dataset", "Dataset")
    return is_table and rows.format["type"] != "custom"


def _may_write_in_place(instruction: dis.Instruction) -> bool:
    return instruction.opname in _ITEM_ASSIGNMENTS or _is_operation_in_place(instruction)


def _is_operation_in_place(instruction: dis.Instruction) -> bool:
    if instruction.opname == "BINARY_OP":
        return instruction.argrepr.endswith("=")
    return instruction.opname.startswith("INPLACE_")


def _is_script_class(kind: type) -> bool:
    """Unlike `is_user_class`, return False if the module has no file. Such a class may have state in native code."""
    module = sys.modules.get(str(kind.__module__))
    has_source = hasattr(module, "__file__") or kind.__module__ == "__main__"
    return has_source and is_user_code(vars(module))


def _belongs_to_script(value: Any) -> bool:
    """Return True for a module, class or object whose attributes the script defines."""
    if isinstance(value, ModuleType):
        return is_user_code(vars(value))
    return isinstance(value, SimpleNamespace) or _is_script_class(value if isinstance(value, type) else type(value))


def _is_harmless(value: Any) -> bool:
    """Return True for plain data, and for library code whose result depends only on its arguments."""
    if isinstance(value, (*_MUTABLE, tuple, frozenset)):
        return True
    if isinstance(value, ModuleType):
        return top_package(value.__name__) in _HARMLESS_PACKAGES
    if not (isinstance(value, type) or inspect.isroutine(value) or inspect.isdatadescriptor(value)):
        return False
    path = str(getattr(value, "__module__", None) or "builtins").split(".")
    return path[0] in _HARMLESS_PACKAGES and "random" not in path


def _items(value: Any) -> Iterable[Any]:
    for kind in (list, tuple, set, frozenset, deque):
        if isinstance(value, kind):
            return islice(kind.__iter__(value), _MAX_ITEMS)  # type: ignore[arg-type]  # a subclass may load samples
    return islice(dict.values(value), _MAX_ITEMS) if isinstance(value, dict) else ()


def _unwrap(value: Any) -> list[Any] | None:
    """Return what one of Python's wrappers holds, or None for another value."""
    if isinstance(value, CellType):
        return [read_cell(value)]
    if inspect.ismethod(value):
        return [value.__self__, value.__func__]
    if isinstance(value, _NATIVE_METHODS):
        return [value.__self__]
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, property):
        return [value.fget]
    if isinstance(value, cached_property):
        return [value.func]
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    wrapped = inspect.getattr_static(value, "__wrapped__", None)
    return None if wrapped is None else [wrapped]


def _is_writable(value: Any) -> bool:
    if isinstance(value, np.ndarray):
        return value.flags.writeable and not isinstance(value, np.memmap)
    return isinstance(value, _MUTABLE) and not _belongs_to_script(value)


def _refill(container: Any, saved: Any) -> None:
    if isinstance(container, np.ndarray):
        container[...] = saved
        return
    container.clear()
    if isinstance(container, dict | set):
        container.update(saved)
    else:
        container.extend(saved)


def _variables(owner: Any) -> Any:
    return owner if type(owner) is dict else getattr(owner, "__dict__", {})


def _rebind(owner: Any, name: str, value: Any) -> None:
    """Give a variable of a class, object or namespace its earlier value, which may be `_MISSING`."""
    variables = _variables(owner)
    if variables.get(name, _MISSING) is value:
        return
    if isinstance(owner, type) and value is _MISSING:
        delattr(owner, name)
    elif isinstance(owner, type):
        setattr(owner, name, value)
    elif value is _MISSING:
        del variables[name]
    else:
        variables[name] = value
