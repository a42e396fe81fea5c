"""Decide whether batches can be skipped below whatever wraps a DataLoader, such as a prefetcher.

That is so if the wrapper passes on one batch per fetch, in order, and does not notice how many it has seen.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from itertools import chain, pairwise
from types import GeneratorType
from typing import Any

from baft_client.introspect import package_of, top_package
from baft_torch._data.changes.kinds import is_known_package
from baft_torch._data.changes.wrapper_watch import WrapperWatch
from baft_torch._data.holdings import Slot, changed_slots, find_slots, is_generator, is_opaque_iterator
from baft_torch._data.loader import components, has_state, inner_loader, is_map_style, loading_roots, wrapped_loader
from baft_torch._data.recorder import MAX_READ_AHEAD, Recorder
from baft_torch._data.verdict import Finding
from baft_torch._dist.collective_counts import collective_counts

__all__ = ["WrapperCheck"]

WATCHED_FETCHES = 3
_KNOWN_ITERATION = {
    "DataLoader.__iter__", "StatefulDataLoader.__iter__", "DataLoaderShard.__iter__", "_FabricDataLoader.__iter__",
    "tqdm.__iter__",
}  # fmt: skip
_KNOWN_PACKAGES = ("torch", "torchdata", "accelerate", "lightning", "lightning_fabric", "tqdm")
_UNCOUNTED = (GeneratorType, map, chain, pairwise, type(iter(())))


class WrapperCheck:
    """Watches the fetches from a wrapped DataLoader."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        layer = _first_unknown(loader)
        self.is_known = layer is None
        """Whether every layer is known to pass batches on unchanged, apart from moving them to a device."""
        self.name = type(loader if layer is None else layer).__name__
        self.problem = ""
        """What the wrapper does that rules out skipping."""
        self.read_ahead = 0
        self._fetches = 0
        self._is_first = True
        self._slots: dict[str, Slot] = {}
        self._collectives: dict[str, int] | None = None
        self._watch = _watch(layer) if layer is not None and is_map_style(loader) else None

    @property
    def is_compared(self) -> bool:
        """Whether `findings` covers the latest fetch."""
        return self._watch is None or self._watch.is_compared

    def findings(self) -> dict[str, Finding]:
        """Return the state of the wrapper that its fetches have changed."""
        return {} if self._watch is None else self._watch.findings()

    def begin_pass(self) -> None:
        """Forget the previous iterator."""
        self._is_first, self._slots = True, {}
        if self._watch is not None:
            self._watch.begin_pass()

    def end_pass(self) -> None:
        """Call this after the fetch that has ended the pass."""
        if self._watch is not None:
            self._watch.end_call()
            self._watch.end_pass()

    def begin_call(self) -> None:
        """Call this before `iter()` or a fetch."""
        if self._is_watching:
            self._collectives = collective_counts()
        if self._watch is not None:
            self._watch.begin_call()

    def end_call(self) -> None:
        """Call this after `iter()`."""
        self._check_collectives()
        if self._watch is not None:
            self._watch.end_call()

    def _check_collectives(self) -> None:
        """Note a collective since `begin_call()`. Ranks that skip differently would wait for each other forever."""
        if self._collectives is not None and self._collectives != collective_counts():
            self.problem = "communicates with other ranks"
        self._collectives = None

    def fetched(self, iterator: Iterator[Any], count: int, recorder: Recorder, length: int | None) -> None:
        """Record that the wrapper has now yielded `count` batches of this pass."""
        self._check_collectives()
        ahead = recorder.count - count
        if self._is_first:
            self.read_ahead, self._is_first = min(max(ahead, 0), MAX_READ_AHEAD), False
        is_ending = 0 <= ahead < self.read_ahead and length in (None, recorder.count)
        if recorder.thread != threading.get_ident():
            self.problem = "reads in another thread"
            self._watch = None  # its changes would not fall within the fetches
        elif ahead != self.read_ahead and not is_ending:
            self.problem = "drops, combines or buffers batches"
        elif self._is_watching and not is_ending:
            self._fetches += 1
            self._compare_slots(iterator)
        if self._watch is not None:
            self._watch.fetched(iterator, self.read_ahead, is_ending=is_ending)
        if not self._is_watching:
            self._slots = {}  # they hold batches

    @property
    def _is_watching(self) -> bool:
        return not (self.is_known or self.problem) and self._fetches < WATCHED_FETCHES

    def _compare_slots(self, iterator: Iterator[Any]) -> None:
        inner = inner_loader(self._loader)
        skip = [each for each in (*components(inner).values(), inner.collate_fn) if each is not self._loader]
        before, self._slots = self._slots, find_slots({"wrapper": self._loader, "iterator": iterator}, skip)
        for value in (iterator, *(slot.value for slot in self._slots.values())):
            if is_opaque_iterator(value) and type(value) not in _UNCOUNTED:
                self.problem = f"counts its batches with {type(value).__name__}"
            elif is_generator(value) and value is not inner.generator:
                self.problem = "has a random generator of its own"
        changed = set(changed_slots(before, self._slots)) if before else set()
        for path in changed:
            parent = path.rpartition(".")[0]
            if parent in changed:  # part of a batch
                continue
            if type(self._slots[path].value) is int:
                self.problem = "counts its batches"
            elif parent in before and type(before[parent].value) is list:
                self.problem = "keeps batches in a list, from which it may take them in any order"


def _watch(wrapper: Any) -> WrapperWatch | None:
    """Watch the layers from the outermost unknown one inward. Known and stateful ones need no watch."""
    if is_known_package(package_of(type(wrapper))) or has_state(wrapper):
        return None
    inner = inner_loader(wrapper)
    skipped = [*components(inner).values(), inner.collate_fn, inner.generator]
    layer = wrapper
    while layer is not None:
        if _first_unknown(layer) is None:
            skipped.append(layer)
        layer = wrapped_loader(layer)
    return WrapperWatch(wrapper, loading_roots(inner), [part for part in skipped if part is not wrapper])


def _first_unknown(layer: Any) -> Any:
    while layer is not None and _is_known(layer):
        layer = wrapped_loader(layer)
    return layer


def _is_known(layer: Any) -> bool:
    method = getattr(type(layer), "__iter__", None)
    package = top_package(getattr(method, "__module__", ""))
    is_stock = package in _KNOWN_PACKAGES and getattr(method, "__qualname__", "") in _KNOWN_ITERATION
    return is_stock and not getattr(layer, "skip_batches", 0)
