"""Find the generators and counters that a loader's components hold, and undo the effects of a trial read.

The search is bounded, and checkpoints store its paths. `changes` accounts for all state that it does not find.
"""

from __future__ import annotations

import gc
import io
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from itertools import islice
from math import inf
from types import FunctionType, GeneratorType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash

from baft_client.adapter import rng
from baft_client.introspect import (
    closure_cells,
    has_type,
    instance_dict,
    is_user_class,
    is_user_code,
    names_used,
    package_of,
    read_cell,
)
from baft_torch._state.rng import get_generator_state, set_generator_state
from baftd.telemetry import get_logger

__all__ = [
    "MAX_ITEMS", "NUMBERS", "Backup", "Slot", "SlotKey", "changed_slots", "find_slots", "is_accelerate_pass",
    "is_generator", "is_opaque_iterator",
]  # fmt: skip

MAX_SLOTS = 2000
MAX_ITEMS, SAMPLED_ITEMS = 64, 4
"""A container with more than `MAX_ITEMS` items is taken for data, and only its first items are searched."""
MAX_ARRAY_BYTES = 1 << 20
NUMBERS = (int, float, bool)
_CONTAINERS = (dict, list, deque, set)
_ATOMS = (*NUMBERS, str, bytes, type(None), ModuleType, torch.Tensor, np.ndarray, io.IOBase)
_UNRELATED_PACKAGES = ("baftd", "baft_client", "baft_torch", "logging", "multiprocessing", "threading")
_UNRELATED_CLASSES = ("Trainer", "Accelerator", "Optimizer", "_BaseDataLoaderIter")

SlotKey = tuple[int, object]
"""The ID of an object, a container, a module's globals or a closure's cell, and the name of one of its members."""


class Slot(NamedTuple):
    """An attribute, item or variable, with the value that it had when it was found."""

    get: Callable[[], Any]
    set: Callable[[Any], object] | None
    value: Any
    stamp: int
    """Differs after most changes within the value."""
    key: SlotKey


def find_slots(roots: Mapping[str, object], skip: Iterable[object] = ()) -> dict[str, Slot]:
    """Return what `roots` hold by path, nearest first. The objects in `skip` are not searched."""
    found: dict[str, Slot] = {}
    seen, queue = set(map(id, skip)), deque(roots.items())
    while queue and len(found) < MAX_SLOTS:
        path, owner = queue.popleft()
        if id(owner) in seen:
            continue
        seen.add(id(owner))
        try:
            for name, read, write in _members(owner) if _is_searched(owner) else ():
                value = read()
                found[f"{path}.{name}"] = Slot(read, write, value, _stamp(value), (id(_holder(owner, name)), name))
                queue.append((f"{path}.{name}", value))
        except Exception as error:  # noqa: BLE001  another thread may be changing it, which must not stop training
            get_logger("torch").debug("loader_part_not_searched", path=path, error=repr(error))
    return found


def changed_slots(before: Mapping[str, Slot], after: Mapping[str, Slot]) -> Iterator[str]:
    """Yield the paths that are new or have changed."""
    for path, new in after.items():
        old = before.get(path)
        if old is None or old.stamp != new.stamp or not _is_same(old.value, new.value):
            yield path


def is_generator(value: object) -> bool:
    """Return True for a random number generator other than the global ones."""
    if not (has_type(value, torch._C.Generator) or rng.is_generator(value)):
        return False
    return all(value is not each for each in (torch.default_generator, *rng.global_generators()))


def is_opaque_iterator(value: object) -> bool:
    """Return True for an iterator whose position can be neither seen nor undone."""
    return hasattr(type(value), "__next__") and not has_type(value, io.IOBase) and not instance_dict(value)


def is_accelerate_pass(value: object) -> bool:
    """Return True for the iterator of a prepared loader. It counts its batches, but only to skip some on request."""
    if type(value) is not GeneratorType or value.__qualname__ != "DataLoaderShard.__iter__":
        return False
    return not any(instance_dict(referent).get("skip_batches") for referent in gc.get_referents(value))


class Backup:
    """Undoes the effects of a trial read on the objects that were added."""

    def __init__(self, max_items: float = inf) -> None:
        """Leave out the containers and arrays with which the copies would have more than `max_items` items."""
        self._items_left = max_items
        self._undo: list[Callable[[], object]] = []

    def add(self, roots: Mapping[str, object], skip: Iterable[object] = (), *, large_arrays: bool = False) -> None:
        """Copy what `roots` hold. Samplers need `large_arrays`, because they may shuffle their indices in place."""
        skipped = {id(each): each for each in skip}
        slots = find_slots(roots, skipped.values()).values()
        self._undo += [partial(_put_back, slot) for slot in slots if slot.set is not None]
        values: dict[int, Any] = {id(each): each for each in (*roots.values(), *(slot.value for slot in slots))}
        for key, value in values.items():
            if key not in skipped:
                self._copy(value, large_arrays=large_arrays)

    def restore(self) -> None:
        """Return everything to its copied state. This may be called repeatedly."""
        for undo in reversed(self._undo):
            undo()

    def _copy(self, value: Any, *, large_arrays: bool) -> None:
        if type(value) is torch.Tensor:
            with suppress(TypeError, RuntimeError):  # not a plain host tensor
                value = value.numpy()
        if is_generator(value):
            self._undo.append(partial(set_generator_state, value, get_generator_state(value)))
        elif type(value) is np.ndarray:
            is_wanted = value.flags.writeable and (large_arrays or value.nbytes <= MAX_ARRAY_BYTES)
            if is_wanted and self._reserve(value.size):
                self._undo.append(partial(np.copyto, value, value.copy()))
        elif has_type(value, io.IOBase):
            with suppress(OSError, ValueError):  # closed, or not seekable
                if not value.writable():
                    self._undo.append(partial(_seek, value, value.tell()))
        elif has_type(value, _CONTAINERS) and type(value).__module__ in ("builtins", "collections"):
            if self._reserve(len(value)):
                self._undo.append(partial(_refill, value, value.copy()))
        elif _is_searched(value) and type(attributes := instance_dict(value)) is dict:
            self._undo.append(partial(_remove_new_keys, attributes, set(attributes)))

    def _reserve(self, items: int) -> bool:
        if items > self._items_left:
            return False
        self._items_left -= items
        return True


def _put_back(slot: Slot) -> None:
    if slot.set is not None and slot.get() is not slot.value:
        slot.set(slot.value)


def _seek(file: Any, offset: int) -> None:
    if not file.closed:
        file.seek(offset)


def _refill(container: Any, items: Any) -> None:
    container.clear()
    (container.extend if has_type(container, (list, deque)) else container.update)(items)


def _remove_new_keys(attributes: dict[str, Any], known: set[str]) -> None:
    for name in attributes.keys() - known:
        del attributes[name]


def _holder(owner: Any, name: Any) -> object:
    if not has_type(owner, FunctionType):
        return owner
    return closure_cells(owner).get(name, owner.__globals__)


def _stamp(value: Any) -> int:
    if type(value) is np.ndarray and value.nbytes <= MAX_ARRAY_BYTES:
        return int(xxhash.xxh3_64_intdigest(value.tobytes()))
    if type(value) is torch.Tensor and not value.is_inference():
        return value._version
    return len(value) if has_type(value, _CONTAINERS) else 0


def _is_same(old: object, new: object) -> bool:
    return old is new or (type(old) is type(new) and type(old) in (*NUMBERS, str) and old == new)


def _is_searched(value: Any) -> bool:
    kind: Any = type(value)
    if issubclass(kind, torch.nn.Module):  # transforms are modules too
        return next(value.parameters(), None) is None
    if is_accelerate_pass(value):
        return False
    return _is_searched_type(kind) and not rng.is_generator(value)


@lru_cache(maxsize=1024)
def _is_searched_type(kind: type) -> bool:
    if issubclass(kind, _ATOMS) or package_of(kind) in _UNRELATED_PACKAGES:
        return False
    return all(each.__name__ not in _UNRELATED_CLASSES for each in kind.__mro__)


_Member = tuple[object, Callable[[], Any], Callable[[Any], object] | None]


def _members(owner: Any) -> Iterator[_Member]:
    """Yield the name, getter and setter of everything that `owner` refers to directly."""
    if has_type(owner, dict):
        keys = list(islice(dict.keys(owner), _searched_items(owner)))
        yield from _entries(owner, [key for key in keys if type(key) in (str, int)])
    elif has_type(owner, (list, tuple, deque)):
        for index in range(_searched_items(owner)):
            write = None if has_type(owner, tuple) else partial(owner.__setitem__, index)
            yield index, partial(_item, owner, index), write
    elif has_type(owner, FunctionType):
        yield from _function_members(owner)
    elif has_type(owner, type):
        yield from _class_members(owner)
    elif has_type(owner, (MethodType, partial, staticmethod, classmethod)) or is_opaque_iterator(owner):
        yield from _opaque_members(owner)
    else:
        yield from _instance_members(owner)


def _function_members(function: Any) -> Iterator[_Member]:
    for name, cell in closure_cells(function).items():
        yield name, partial(read_cell, cell), partial(setattr, cell, "cell_contents")
    if is_user_code(function.__globals__):
        yield from _entries(function.__globals__, names_used(function.__code__))
        yield from _constants(function.__defaults__ or ())


def _class_members(kind: type) -> Iterator[_Member]:
    if not is_user_class(kind):
        return
    for name in list(vars(kind)):
        yield name, partial(vars(kind).get, name), partial(setattr, kind, name)
    yield from _constants(kind.__bases__)


def _opaque_members(owner: Any) -> Iterator[_Member]:
    referents = gc.get_referents(owner)  # for a generator, these include the iterators of its `for` loops
    if has_type(owner, GeneratorType) and any(referent is owner.gi_frame for referent in referents):  # Python 3.10
        referents += gc.get_referents(owner.gi_frame)
    yield from _constants(referents[:MAX_ITEMS])


def _instance_members(instance: Any) -> Iterator[_Member]:
    kind = type(instance)
    attributes = instance_dict(instance)
    if type(attributes) is dict:
        yield from _entries(attributes, [name for name in list(attributes) if "_hooks" not in str(name)])
        for name in _numeric_defaults(kind):  # the first assignment creates the instance's own attribute
            if name not in attributes:
                yield name, partial(attributes.get, name, getattr(kind, name)), partial(attributes.__setitem__, name)
    if is_user_class(kind):  # only the nearest `__slots__`: `changes` accounts for inherited ones
        for name in getattr(kind, "__slots__", ()):
            yield name, partial(getattr, instance, name, None), partial(setattr, instance, name)
    yield "__class__", partial(type, instance), None


def _numeric_defaults(kind: type) -> list[str]:
    names = {name: value for base in reversed(kind.__mro__[:-1]) for name, value in vars(base).items()}
    return [name for name, value in names.items() if type(value) in NUMBERS and not name.startswith("__")]


def _searched_items(container: Any) -> int:
    return len(container) if len(container) <= MAX_ITEMS else SAMPLED_ITEMS


def _entries(mapping: dict[Any, Any], keys: Iterable[object]) -> Iterator[_Member]:
    for key in keys:
        if dict.__contains__(mapping, key):
            yield key, partial(dict.get, mapping, key), partial(mapping.__setitem__, key)


def _constants(values: Any) -> Iterator[_Member]:
    for index in range(len(values)):
        yield index, partial(_item, values, index), None


def _item(sequence: Any, index: int) -> object:
    return sequence[index] if index < len(sequence) else None
