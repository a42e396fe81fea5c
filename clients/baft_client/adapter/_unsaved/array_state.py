"""Describe a loop over plain arrays to the search for unsaved state. The defaults are those of `attach_arrays`."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakSet

import numpy as np

from baft_client.adapter import rng
from baft_client.adapter._unsaved.fingerprint import SAMPLE_SIZE, Sample
from baft_client.adapter._unsaved.framework import Candidate, Framework, SavedObjects
from baft_client.adapter._unsaved.graph import ATOMS, Edge, Node, ObjectGraph, user_frames
from baft_client.introspect import class_attribute, static_attribute

__all__ = ["ArrayFramework", "SavedArrays", "has_get_state", "saved_by_functions"]

_MAX_PARTS = 4096
"""Number of objects that are visited in one variable."""


class SavedArrays(NamedTuple):
    """What a checkpoint of the current step has."""

    arrays: list[Any]
    objects: SavedObjects
    names: frozenset[str] = frozenset()
    """The variables that are saved by name, because a function returns them."""


class ArrayFramework(Framework):
    """NumPy arrays, generators and iterators. What another open checkpointer of the process saves is saved too."""

    array_types: tuple[type, ...] = (np.ndarray,)
    array_remedy = "Add its arrays to those of attach_arrays(), and update them in place"
    number_remedy = "Compute it from the result of resume(), or save it with extra= and restore it with load_extra="
    position = "the result of resume()"
    """Where the script finds the number of completed steps."""
    returns_state = False
    """Whether `resume()` returns the state instead of restoring it in place."""

    def __init__(self, read: Callable[[], SavedArrays]) -> None:
        """Initialize the description. `read` returns what this checkpointer saves."""
        self.reported: list[object] = []
        """Objects that already have a finding."""
        self.names: set[str] = set()
        self.shapes: set[tuple[int, ...]] = set()
        self._read = read
        self._arrays: dict[int, Any] = {}
        self._samples: dict[int, Sample | None] = {}
        self._graph = ObjectGraph(self._edges_of_array)
        _OPEN.add(self)

    def close(self) -> None:
        """Stop counting this checkpointer's state as saved."""
        _OPEN.discard(self)

    def release(self) -> None:
        """Drop the references of the last `saved`, which would keep a step's arrays alive."""
        self._arrays, self._samples = {}, {}

    def saved(self) -> SavedObjects:
        """See `Framework`."""
        states = [framework._read() for framework in {self, *_OPEN}]
        self._arrays = {id(array): array for state in states for array in state.arrays}
        self._samples = {}
        self.shapes = {array.shape for array in self._arrays.values()}
        self.names = {name for state in states for name in state.names}
        holders = [holder for state in states for holder in state.objects.holders]
        data = [item for state in states for item in state.objects.data]
        return SavedObjects(holders=[*holders, *self.reported], data=data, unsaved_globals=self.unsaved_globals())

    def unsaved_globals(self) -> list[Edge]:
        """Return the global generators whose state the script does not handle. `attach_arrays` saves neither."""
        names = self.names.union(*(frame.f_code.co_names for frame in user_frames()))
        is_imported = any(value is random for frame in user_frames() for value in frame.f_globals.values())
        if not is_imported:  # libraries draw from it too, for example to delay a retry
            names.update(_GLOBALS["random"])
        generators = zip(_GLOBALS.items(), rng.global_generators(), strict=False)
        return [(module, generator) for (module, methods), generator in generators if names.isdisjoint(methods)]

    def is_array(self, value: object) -> bool:
        """Return True for an array of NumPy or of the framework."""
        return issubclass(type(value), self.array_types)

    def children(self, value: Any) -> Iterable[Edge] | None:
        """Return no edges for an array."""
        return self._edges_of_array(value)

    def _edges_of_array(self, value: Any) -> Iterable[Edge] | None:
        return () if self.is_array(value) else None

    def contents(self, value: Any) -> object:
        """Return a sample of an array."""
        return self.sample(value) if self.is_array(value) else value

    def candidate(self, node: Node, default: Candidate | None) -> Candidate | None:
        """Watch generators and stateful objects. An array may be a work buffer, which only the source can tell."""
        if default is not None and node.parent is None and node.key in _GLOBALS:
            getter, setter = (f"{node.key}.{method}" for method in _GLOBALS[node.key])
            problem = f"that `{node.key}` draws from {default.problem}"
            return replace(default, problem=problem, remedy=_advise(f"{getter}()", f"{setter}(saved[{{key!r}}])"))
        if default is None and has_get_state(node.value) and class_attribute(type(node.value), "__next__"):
            default = Candidate(node, changes_needed=2, changes_every_step=True)
        return None if default is None else replace(default, remedy=self.object_remedy(node.value))

    def object_remedy(self, value: object) -> str:
        """Return how to save a stateful object. See `Candidate.remedy`."""
        if issubclass(type(value), np.random.Generator):
            read, write = "{name}.bit_generator.state", "setattr({name}.bit_generator, 'state', saved[{key!r}])"
        elif issubclass(type(value), np.random.BitGenerator):
            read, write = "{name}.state", "setattr({name}, 'state', saved[{key!r}])"
        else:
            getter, setter = next(pair for pair in _ACCESSORS if class_attribute(type(value), pair[0]))
            read, write = f"{{name}}.{getter}()", f"{{name}}.{setter}(saved[{{key!r}}])"
        return _advise(read, write)

    def parts(self, value: object) -> Iterator[Any]:
        """Yield an object and what it holds, depth first, because the arrays of a model may be deeply nested."""
        pending = [value]
        seen: set[int] = set()
        while pending and len(seen) < _MAX_PARTS:
            part = pending.pop()
            if type(part) not in ATOMS and id(part) not in seen:
                seen.add(id(part))
                yield part
                if type(part) not in (FunctionType, MethodType, ModuleType, partial):
                    pending += (child for _, child in self._graph.children(part))

    def arrays_in(self, value: object) -> list[Any]:
        """Return the arrays among the `parts` of an object."""
        return list(filter(self.is_array, self.parts(value)))

    def is_saved(self, array: Any) -> bool:
        """Return True for a saved array, or a view of the same memory."""
        if id(array) in self._arrays or not issubclass(type(array), np.ndarray):
            return id(array) in self._arrays
        others = (other for other in self._arrays.values() if issubclass(type(other), np.ndarray))
        return any(np.may_share_memory(array, other) for other in others)

    def has_saved_copy(self, array: Any) -> bool:
        """Return True if a saved array appears to have the same elements."""
        sample = self.sample(array)
        similar = (other for other in self._arrays.values() if self.shape_of(other) == self.shape_of(array))
        return any(self._sample_saved(other) == sample for other in similar)

    def _sample_saved(self, array: Any) -> Sample | None:
        if id(array) not in self._samples:
            self._samples[id(array)] = self.sample(array)
        return self._samples[id(array)]

    def shape_of(self, array: Any) -> tuple[int, ...]:
        """Return the shape of an array's data."""
        return tuple(array.shape)

    def sample(self, array: Any) -> Sample | None:
        """Return some elements of an array, or None if it cannot be read."""
        if array.dtype.hasobject:
            return None
        return Sample(array.shape, array.flat[:: array.size // SAMPLE_SIZE | 1].tobytes())

    def is_mutable(self, part: object) -> bool:
        """Return True for an object whose arrays a function can change without returning them."""
        return issubclass(type(part), np.ndarray)

    def is_key(self, array: Any) -> bool:
        """Return True for the state of a functional random generator."""
        return False

    def is_optimizer_state(self, part: object) -> bool:
        """Return True for the state of a functional optimizer."""
        return False


_OPEN: WeakSet[ArrayFramework] = WeakSet()
_ACCESSORS = (("state_dict", "load_state_dict"), ("get_state", "set_state"), ("getstate", "setstate"))
_GLOBALS = {"random": ("getstate", "setstate"), "np.random": ("get_state", "set_state")}
"""The modules of `rng.global_generators`, in its order, with the functions that read and restore their state."""


def _advise(read: str, write: str) -> str:
    return "Pass attach_arrays() extra=lambda: {{{key!r}: " + read + "}}, load_extra=lambda saved: " + write


def has_get_state(value: object) -> bool:
    """Return True if the object's class defines `get_state()` and `set_state()`, as Grain's iterators do."""
    return all(class_attribute(type(value), name) is not None for name in ("get_state", "set_state"))


def saved_by_functions(arrays: list[Any], functions: Iterable[object], aux_state: object) -> SavedArrays:
    """Describe a script that saves and loads its auxiliary state itself. What its functions name counts as saved."""
    holders = list(functions)
    names: set[str] = set()
    for holder in list(holders):
        function = holder.__func__ if type(holder) is MethodType else holder
        if type(function) is FunctionType:
            used = (*function.__code__.co_names, *function.__code__.co_freevars)
            names.update(used)
            # The search does not enter a running trainer, such as the `self` of `lambda: self.rng`.
            owners = [owner for _, owner in ObjectGraph(lambda _: None).children(holder)]
            holders += (static_attribute(owner, name) for owner in owners for name in used)
    return SavedArrays(arrays, SavedObjects(holders=holders, data=[aux_state]), frozenset(names))
