"""Notice the state that a wrapper around a DataLoader changes, apart from the batches that pass through it."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterator, Mapping
from inspect import getattr_static
from types import GeneratorType, SimpleNamespace
from typing import Any

import numpy as np

from baft_client.adapter.declarations import ATTRIBUTE
from baft_client.introspect import has_type
from baft_torch._data.changes import kinds
from baft_torch._data.changes.values import SCALARS, attributes_of
from baft_torch._data.changes.watch import LoadingWatch
from baft_torch._data.holdings import find_slots, is_accelerate_pass
from baft_torch._data.verdict import Finding

__all__ = ["WrapperWatch"]

_LOCALS = "iterator"


class WrapperWatch:
    """Watches a wrapper's attributes, and the local variables of its `__iter__()`."""

    def __init__(self, wrapper: object, loading: Mapping[str, object], skipped: list[object]) -> None:
        """Watch all but the `skipped` objects. The dataset and the collator in `loading` may declare its state."""
        self._wrapper = wrapper
        self._skipped = skipped
        self._locals = SimpleNamespace()
        self._roots: dict[str, object] = {
            path: SimpleNamespace(**{ATTRIBUTE: getattr_static(part, ATTRIBUTE, None)})
            for path, part in loading.items()
        }
        self._roots |= {"wrapper": wrapper, _LOCALS: self._locals}
        self._watch = LoadingWatch(allows_set_up=False)
        self._generators: list[weakref.ref[Any]] | None = None
        self._latest: dict[str, object] = {}
        """The newest batch in each variable that holds batches."""
        self._state: set[str] = set()
        """The changed paths that have turned out to hold more than passing batches."""
        self._is_in_call = False

    @property
    def is_compared(self) -> bool:
        """Whether all state has been compared since the latest fetch."""
        return self._watch.is_compared

    def findings(self) -> dict[str, Finding]:
        """Return what a seek would lose, by path."""
        findings = {}
        for path in self._state:
            finding = self._watch.findings[path]
            outlives_pass = not path.startswith(f"{_LOCALS}.")
            findings[path] = finding._replace(
                outlives_pass=outlives_pass, is_carried=finding.is_carried & outlives_pass
            )
        return findings

    def begin_pass(self) -> None:
        """Forget the previous iterator."""
        self.end_pass()
        self._watch.begin_pass(self._roots)

    def begin_call(self) -> None:
        """Call this before `iter()` or a fetch."""
        self._watch.before_fetch(self._skipped)
        self._is_in_call = True

    def end_call(self) -> None:
        """Call this after one that has returned no batch."""
        if self._is_in_call:
            self._is_in_call = False
            self._watch.after_fetch(self._skipped, (), is_last=True)
            self._state.update(path for path in self._candidates() if _is_scalar(self._watch.value_at(path)))

    def end_pass(self) -> None:
        """Release the last batches."""
        self._watch.end_pass()
        vars(self._locals).clear()
        self._generators = None
        self._latest = {}

    def fetched(self, iterator: Iterator[Any], read_ahead: int, *, is_ending: bool) -> None:
        """Call this after a fetch. `is_ending` says that the wrapper now empties its queue."""
        if not self._is_in_call:
            return
        self._is_in_call = False
        is_first = self._generators is None
        if not (is_first or is_ending):
            self._read_locals(iterator)
        self._watch.after_fetch(self._skipped, (), is_last=False)
        if is_first:  # a resume assigns these first values too
            values = (slot.value for slot in find_slots({_LOCALS: iterator}, self._skipped).values())
            generators = (value for value in (iterator, *values) if type(value) is GeneratorType)
            self._generators = [
                weakref.ref(generator) for generator in dict.fromkeys(generators) if not is_accelerate_pass(generator)
            ]
            self._read_locals(iterator)
        if not is_ending:
            self._state.update(path for path in self._candidates() if not self._holds_batches(path, read_ahead))

    def _candidates(self) -> list[str]:
        """Return the findings that may be state. `WrapperCheck` judges iterators."""
        paths = self._watch.findings.keys() - self._state
        own = (path for path in paths if not path.startswith(("dataset.", "collate_fn.")))
        return [path for path in own if not _is_machinery(self._watch.value_at(path))]

    def _holds_batches(self, path: str, read_ahead: int) -> bool:
        """Return True if every fetch has replaced a variable's value, or has moved a short queue on."""
        value = self._watch.value_at(path)
        if _is_scalar(value) or not (read_ahead or path.startswith(f"{_LOCALS}.")):
            return False
        if type(value) is deque and len(value) > read_ahead + 1:
            return False
        newest = value[-1] if type(value) is deque and value else value
        is_replaced = path not in self._latest or self._latest[path] is not newest
        self._latest[path] = newest
        return is_replaced

    def _read_locals(self, iterator: Iterator[Any]) -> None:
        found = {} if iterator is self._wrapper or kinds.is_constant(iterator) else attributes_of(iterator)
        for reference in self._generators or ():
            for name, value in _locals_of(reference()).items():
                while name in found:  # of an outer wrapper
                    name += "_"
                found[name] = value
        # An iterator stops its workers only when its last reference is dropped.
        vars(self._locals).update((name, value) for name, value in found.items() if not _is_machinery(value))


def _locals_of(generator: Any) -> dict[str, Any]:
    if generator is None or generator.gi_frame is None:
        return {}
    variables = generator.gi_frame.f_locals
    found = dict(variables)
    if type(variables) is dict:  # before Python 3.13, the frame would keep this copy and its batches alive
        variables.clear()
    return found


def _is_scalar(value: object) -> bool:
    return value is not None and (type(value) in SCALARS or has_type(value, np.generic))


def _is_machinery(value: object) -> bool:
    """Return True for an iterator, or for a device's stream or event."""
    return hasattr(type(value), "__next__") or hasattr(type(value), "synchronize")
