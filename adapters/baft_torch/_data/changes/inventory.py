"""List all writable state that a dataset and a collator can reach, as parts that can be compared.

Nothing is sampled. State that is too large or cannot be read is listed as *uncomparable*, unless it belongs to a known
type. Code is followed within the script's modules, and within the packages that define the objects themselves.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from contextvars import ContextVar
from functools import partial
from inspect import getattr_static
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import Dataset

from baft_client.adapter import rng
from baft_client.adapter.declarations import ATTRIBUTE, Declarations
from baft_client.introspect import (
    closure_cells,
    has_type,
    instance_dict,
    is_user_code,
    package_of,
    package_of_globals,
    read_cells,
    select_variables,
)
from baft_torch._data.changes import kinds, library_streams
from baft_torch._data.changes.code import names_in, targets_of
from baft_torch._data.changes.parts import BASE_COST, Contents, Members, Part, Stamp, Variable
from baft_torch._data.changes.values import array_bytes, array_digest, attributes_of, contents_of
from baft_torch._data.holdings import MAX_ITEMS, SlotKey, is_generator
from baft_torch._state.rng import get_generator_state
from baftd.errors import UsageError
from baftd.telemetry import get_logger

__all__ = ["MAX_BYTES", "MAX_REFERENCES", "Inventory"]

MAX_REFERENCES = 1 << 20
"""Limit for all containers together. A forked worker gets its own copy of each page whose objects it touches."""
MAX_BYTES = 256 << 20
"""Limit for all arrays together."""
SMALL_ITEMS, SMALL_BYTES = 1024, 1 << 16
"""Up to these sizes, even the data of a known type is compared, since a transform may change it in place."""
MAX_DETAILED_PARTS = 512
"""After this many parts, small containers are compared in bulk too."""
BYTES_PER_COST = 128
_NOT_LOADING = ("__init__", "__post_init__")
_MODULE_HOOKS = [name for name in vars(torch.nn.Module()) if "hook" in name or name.endswith("_set")]


class _Place(NamedTuple):
    """Where a value was found."""

    path: str
    variable: Variable
    is_known: bool = False
    """Whether it belongs to an object of a known type."""
    is_global: bool = False

    def child(self, name: object) -> _Place:
        return self._replace(path=f"{self.path}.{name}")


class _TooLarge(Exception):
    pass


class Inventory:
    """The state that some objects reach, at one time."""

    def __init__(
        self,
        roots: Mapping[str, object],
        skipped: Iterable[object] = (),
        ignored: Collection[str] = (),
        *,
        lists_data: bool = True,
    ) -> None:
        """List what `roots` reach, except for the `skipped` objects and the variables at the `ignored` paths.

        Without `lists_data`, large data is not read. That is enough for `declarations` and `is_writable`.

        Raises:
            UsageError: A declaration is invalid.
        """
        self.parts: list[Part] = []
        self.uncomparable: dict[str, Variable] = {}
        self.declarations = Declarations()
        self.own_variables: list[Variable] = []
        """The variables outside of known types, nearest first."""
        self.replayed: dict[str, Variable] = {}
        """The variables for which the user insists on a replay, as far as they exist."""
        self.cache_holders: set[int] = set()
        """The IDs of the objects that have a declared cache."""
        self.lazy_members: set[SlotKey] = set()
        """The members that `functools.cached_property` sets."""
        self.is_writable = False
        """Whether any state outside of known types could change."""
        self._ignored = ignored
        self._lists_data = lists_data
        self._skipped = {id(value): value for value in skipped}
        self._visited: dict[tuple[int, bool], object] = {}
        self._visited_globals: set[SlotKey] = set()
        self._packages: set[str] = set()
        self._references = self._bytes = 0
        self._queue: deque[tuple[Any, _Place]] = deque()
        for path, root in roots.items():
            if path not in ignored:
                self._queue.append((root, _Place(path, Variable(path, partial(roots.get, path)), is_known=True)))
        while self._queue:
            self._try_to_visit(*self._queue.popleft())
        self._visited.clear()
        self._skipped.clear()
        self._members: dict[int, list[Members]] = {}
        for part in self.parts:
            if isinstance(part, Members):
                self._members.setdefault(id(part.holder), []).append(part)

    def variable_at(self, key: SlotKey) -> Variable | None:
        """Return the variable of a member, if that is compared."""
        holder, name = key
        return next((part.variable_of(name) for part in self._members.get(holder, ()) if name in part.values), None)

    def _try_to_visit(self, value: Any, place: _Place) -> None:
        if id(value) in self._skipped or place.variable.path in self.uncomparable:
            return
        try:
            if not kinds.is_constant(value) and self._is_new(value, place):
                self._visit(value, place)
        except UsageError:
            raise
        except Exception as error:  # noqa: BLE001  a limit, an unusual object, or another thread's change
            get_logger("torch").debug("loader_part_not_searched", path=place.path, error=repr(error))
            self._add_uncomparable(place)

    def _is_new(self, value: object, place: _Place) -> bool:
        """Data that a known type holds is visited once more if another object holds it too."""
        is_data = has_type(value, kinds.ARRAYS) or kinds.container_base(type(value)) is not None
        key = (id(value), is_data and place.is_known)
        if key in self._visited or (id(value), False) in self._visited:
            return False
        self._visited[key] = value
        return True

    def _visit(self, value: Any, place: _Place) -> None:
        kind = type(value)
        self._charge(references=BASE_COST)
        if has_type(value, torch._C.Generator) or rng.is_generator(value):
            if is_generator(value):
                self.parts.append(Stamp(partial(get_generator_state, value), 40 * BASE_COST, place.variable))
        elif issubclass(kind, kinds.ARRAYS):
            self._visit_data([value], place)
        elif kinds.container_base(kind):
            self._visit_container(value, place)
        elif kind is ContextVar:
            self._add_variables(value, lambda: {"value": value.get(None)}, place)
        elif kind is FunctionType:
            self._visit_function(value, place)
        elif issubclass(kind, type):
            self._visit_class(value)
        elif issubclass(kind, ModuleType):
            self._visit_globals(instance_dict(value), list(instance_dict(value)), ())
        elif (targets := targets_of(value)) is not None:
            for name, target in targets.items():
                target_place = place if name.startswith("__") else place.child(name)
                self._queue.append((target, target_place._replace(is_known=False)))
        elif package_of(kind) == "pandas" and hasattr(kind, "iloc"):  # reading a table fills many caches
            self._visit_data([getattr(block.values, "_ndarray", block.values) for block in value._mgr.blocks], place)
        elif library_streams.is_library_stream(kind):
            self._visit_library_stream(value, place)
        elif kinds.has_native_state(kind):
            place.variable.is_shared |= kinds.may_be_shared(value)
            is_library_function = place.is_global and callable(value)
            if hasattr(kind, "__next__") or not (is_library_function or kinds.is_known_package(package_of(kind))):
                self._add_uncomparable(place)
        else:
            self._visit_object(value, place)

    def _add_uncomparable(self, place: _Place) -> None:
        self.uncomparable[place.variable.path] = place.variable
        self.is_writable = True

    def _charge(self, *, references: int = 0, size: int = 0) -> None:
        if self._references + references > MAX_REFERENCES or self._bytes + size > MAX_BYTES:
            raise _TooLarge
        self._references += references
        self._bytes += size

    # ------------------------------------------------------------ objects

    def _visit_object(self, value: Any, place: _Place) -> None:
        kind = type(value)
        package = package_of(kind)
        is_known = kinds.is_known_package(package)
        if not place.is_global and (callable(value) or issubclass(kind, Dataset)):
            self._packages.update(map(package_of, kind.__mro__))
        hidden = kinds.scratch_attributes(kind)
        if package == "pandas":
            hidden.append("_cache")
        if issubclass(kind, torch.nn.Module):
            hidden += _MODULE_HOOKS
            if any(parameter.requires_grad for parameter in value.parameters()):  # the model, which training changes
                hidden += [name for name in vars(value) if is_known or name.startswith("_")]
        self.lazy_members.update((id(value), name) for name in kinds.cached_properties(kind))
        self.declarations.add(place.path, getattr_static(value, ATTRIBUTE, None))
        self._add_variables(value, partial(attributes_of, value), place._replace(is_known=is_known), hidden)
        self._queue.append((kind, place))

    def _visit_library_stream(self, stream: Any, place: _Place) -> None:
        kind: Any = type(stream)
        place = place._replace(is_known=False)
        self._packages.update(map(package_of, kind.__mro__))
        self.lazy_members.update((id(stream), name) for name in kinds.cached_properties(kind))
        self.declarations.add(place.path, getattr_static(stream, ATTRIBUTE, None))
        added = library_streams.added_attributes(kind)
        self._add_variables(stream, partial(select_variables, instance_dict(stream), added), place)
        self._queue.extend((value, place.child(path)) for path, value in library_streams.held_transforms(stream))
        self._queue.append((kind, place))

    def _add_variables(
        self, holder: object, read: Callable[[], dict[str, Any]], place: _Place, hidden: Collection[str] = ()
    ) -> None:
        """Compare each variable in the result of `read`, and visit its value."""
        part = Members(holder, read, place.variable, place.path)
        self.parts.append(part)
        for name in hidden:
            part.ignore(name)
        for name, value in list(part.values.items()):
            variable = part.variable_of(name)
            key = (id(holder), name)
            if variable.path in self.declarations.replayed.values():
                self.replayed[variable.path] = variable
            is_cache = self.declarations.is_cache(variable.path)
            if is_cache:
                self.cache_holders.add(id(holder))
            if is_cache or variable.path in self._ignored:
                part.ignore(name)
                self._skipped[id(value)] = value
            elif _may_affect_loading(str(name), value):
                is_known = place.is_known or key in self.lazy_members
                if not is_known:
                    self.own_variables.append(variable)
                self._queue.append((value, _Place(variable.path, variable, is_known, place.is_global)))

    # ------------------------------------------------------------ code

    def _is_followed(self, module_globals: dict[str, Any]) -> bool:
        package = package_of_globals(module_globals)
        if package in sys.stdlib_module_names or kinds.is_known_package(package) or package in library_streams.PACKAGES:
            return False
        return package in self._packages or is_user_code(module_globals)

    def _visit_class(self, kind: type) -> None:
        module_globals = instance_dict(sys.modules.get(kind.__module__)) or {"__name__": kind.__module__}
        if not self._is_followed(module_globals) or kinds.is_constant_type(kind):
            return
        place = _place_of_code(kind.__name__)
        self.declarations.add(place.path, vars(kind).get(ATTRIBUTE))
        self._add_variables(kind, vars(kind).copy, place)
        self._queue.extend((base, place) for base in kind.__bases__)

    def _visit_function(self, function: FunctionType, place: _Place) -> None:
        if not place.is_global:
            self._packages.add(package_of(function))
        is_followed = self._is_followed(function.__globals__)
        if place.is_global and not is_followed and "<locals>" not in function.__qualname__:
            self._queue.append((vars(function).get("__wrapped__"), place))
            return
        place = place._replace(is_known=not is_followed)
        self.declarations.add(place.path, vars(function).get(ATTRIBUTE))
        for name, cell in closure_cells(function).items():
            if name != "__class__" and self._is_new(cell, place):  # that cell is only for `super()`
                self._add_variables(cell, partial(read_cells, {name: cell}), place)
        if not is_followed:
            return
        names = names_in(function.__code__)
        self.is_writable |= names.assigns
        if names.assigns or vars(function):
            self._add_variables(function, vars(function).copy, place)
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        if not all(map(kinds.is_constant, defaults)):
            self._add_variables(defaults, partial(dict, defaults=defaults), place)
        self._visit_globals(function.__globals__, names.variables, names.attributes)
        for module in sorted(names.imports & sys.modules.keys()):
            self._visit_globals(instance_dict(sys.modules[module]), names.attributes, names.attributes)

    def _visit_globals(self, module_globals: dict[str, Any], used: Iterable[str], attributes: Collection[str]) -> None:
        """Visit the `used` variables of a module, and the given `attributes` of those that are modules too."""
        pending = [(module_globals, used)]
        entered: set[int] = set()
        while pending:
            namespace, names = pending.pop()
            if not self._is_followed(namespace):
                continue
            variables = []
            for name in sorted(names):
                value = namespace.get(name)
                if has_type(value, ModuleType):
                    if id(value) not in entered:
                        entered.add(id(value))
                        pending.append((instance_dict(value), attributes))
                elif (id(namespace), name) not in self._visited_globals and _may_be_global(namespace, name):
                    self._visited_globals.add((id(namespace), name))
                    variables.append(name)
            if variables:
                place = _place_of_code(str(namespace.get("__name__")).replace("__mp_main__", "__main__"))
                self.declarations.add(place.path, namespace.get(ATTRIBUTE))
                self._add_variables(namespace, partial(select_variables, namespace, variables), place)

    # ------------------------------------------------------------ data

    def _visit_container(self, container: Any, place: _Place) -> None:
        kind = type(container)
        base = kinds.container_base(kind)
        if package_of(kind) not in sys.stdlib_module_names:
            self._visit_object(container, place)
            place = place._replace(is_known=kinds.is_known_package(package_of(kind)))
        length = base.__len__(container)
        items = partial(dict.values if issubclass(base, dict) else base.__iter__, container)
        is_small = length <= MAX_ITEMS and len(self.parts) < MAX_DETAILED_PARTS
        # Only a comparison item by item can tell that loading has just opened a file.
        may_hold_files = length <= 64 * SMALL_ITEMS and all(item is None or kinds.is_file(item) for item in items())
        if not (is_small or may_hold_files):
            self._visit_data([container], place)
            return
        self._charge(references=length)
        part = Members(container, partial(_items_of, base, container), place.variable)
        if base not in (tuple, frozenset):
            self.parts.append(part)
            self.is_writable |= not place.is_known
        for index, (key, item) in enumerate(part.values.items()):
            if item is not None:
                self._queue.append((item, place.child(key if type(key) in (str, int) else index)))

    def _visit_data(self, values: list[Any], place: _Place) -> None:
        """Visit nested data one level at a time, so that the loops over its items run in C."""
        objects: list[object] = []
        while values:
            self._charge(references=BASE_COST)
            types: list[Any] = list(dict.fromkeys(map(type, values)))
            nested: list[Any] = []
            for kind in types:
                if kinds.is_constant_type(kind):
                    continue
                group = values if len(types) == 1 else [value for value in values if type(value) is kind]
                if issubclass(kind, kinds.ARRAYS):
                    nested += self._add_arrays(group, place)
                elif base := kinds.container_base(kind):
                    nested += self._add_containers(base, group, place)
                elif _is_record_type(kind):
                    nested += [instance_dict(record) for record in group if self._is_new(record, place)]
                    objects.append(kind)
                else:
                    objects += group
            values = nested
        self._queue.extend((value, place.child(index)) for index, value in enumerate(objects))

    def _add_containers(self, base: Any, containers: list[Any], place: _Place) -> Iterable[Any]:
        """Compare the items of containers of one type. Return those that must be visited."""
        count = sum(map(np.size if base is np.ndarray else base.__len__, containers))
        is_data = count > SMALL_ITEMS and not _is_component(type(next(contents_of(base, containers))))
        if is_data and (place.is_known or not self._lists_data):
            self.is_writable |= not place.is_known
            return ()
        self._charge(references=count)
        if base in (tuple, frozenset):
            return contents_of(base, containers)
        part = Contents(base, containers, place.variable)
        self.parts.append(part)
        self.is_writable |= not place.is_known
        return part.items

    def _add_arrays(self, arrays: list[Any], place: _Place) -> Iterable[Any]:
        """Compare arrays of one type. Return the objects in them."""
        self._charge(references=8 * len(arrays))
        arrays = [array for array in arrays if not kinds.is_constant(array)]
        self.is_writable |= bool(arrays) and not place.is_known
        place.variable.is_shared |= any(map(kinds.may_be_shared, arrays))
        of_objects = [array for array in arrays if _holds_objects(array)]
        arrays = [array for array in arrays if not _holds_objects(array)]
        if arrays and has_type(arrays[0], torch.Tensor):
            # The version reveals most writes at once, but not those through `.data` or NumPy.
            versioned = [tensor for tensor in arrays if not tensor.is_inference()]
            self.parts.append(Stamp(lambda: [tensor._version for tensor in versioned], 4 * len(arrays), place.variable))
            arrays = [tensor for tensor in arrays if tensor.is_cpu and tensor.layout is torch.strided]
        size = sum(map(array_bytes, arrays))
        if arrays and self._lists_data and (size <= SMALL_BYTES or not place.is_known):
            if size > SMALL_BYTES and any(map(kinds.is_mapped, arrays)):  # every worker would read the whole file
                raise _TooLarge
            self._charge(size=size)
            cost = size // BYTES_PER_COST + 4 * BASE_COST * len(arrays)
            self.parts.append(Stamp(lambda: list(map(array_digest, arrays)), cost, place.variable))
        return self._add_containers(np.ndarray, of_objects, place) if of_objects else ()


def _place_of_code(name: str) -> _Place:
    return _Place(name, Variable(name, lambda: None), is_global=True)


def _may_affect_loading(name: str, value: object) -> bool:
    if name.startswith("__") and name.endswith("__"):
        return callable(value) and name not in _NOT_LOADING
    return name != ATTRIBUTE


def _may_be_global(namespace: dict[str, Any], name: str) -> bool:
    """Return False for the name of a built-in function. Any other one may be assigned later."""
    return name in namespace or name not in vars(sys.modules["builtins"])


def _items_of(base: Any, container: Any) -> dict[Any, Any]:
    return dict(base.items(container) if issubclass(base, dict) else enumerate(base.__iter__(container)))


def _holds_objects(array: Any) -> bool:
    return has_type(array, np.ndarray) and bool(array.dtype.hasobject)


def _is_component(kind: Any) -> bool:
    """Return True for a dataset or a transform, as opposed to a sample."""
    if issubclass(kind, kinds.ARRAYS) or kinds.is_constant_type(kind) or kinds.container_base(kind):
        return False
    return any("__call__" in vars(base) or "__getitem__" in vars(base) for base in kind.__mro__)


def _is_record_type(kind: Any) -> bool:
    """Return True if an instance is just the data in its `__dict__`."""
    has_other_state = kinds.has_native_state(kind) or kinds.slots_of(kind)
    return not (has_other_state or _is_component(kind) or hasattr(kind, ATTRIBUTE))
