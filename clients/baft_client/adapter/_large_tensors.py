"""Save the large tensors inside the values of `extra` as sources, and not as a part of the auxiliary state.

The sources are volatile, because a script may change these tensors at any time outside `step()`.

Encoding a tensor as auxiliary state would copy it several times, and auxiliary state is limited to 1 GiB.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import xxhash

from baft_client.source import DeferredAuxState, Source, SourceTable
from baftd.checkpoint.serialization.shard import MAX_NAME, TensorEntry
from baftd.checkpoint.serialization.state_tree import MAX_TREE_BYTES, TreeTensor
from baftd.checkpoint.sharding.ranges import row_major_strides
from baftd.formats.extra_tensors import FORMAT_SUFFIX, KIND, NAMES_KEY, REFERENCE, dtype_tag, map_leaves
from baftd.settings.isolation import check_directory

__all__ = [
    "MAX_KEPT_BYTES",
    "MIN_TENSOR_BYTES",
    "LargeTensors",
    "LiveState",
    "LiveTensor",
    "as_live_tensor",
    "with_items",
]

MIN_TENSOR_BYTES = 16 << 10
"""Smaller tensors always stay in the auxiliary state."""
MIN_TOTAL_BYTES = 16 << 20
"""The other tensors become sources once they add up to this."""
MAX_KEPT_BYTES = 128 << 20
"""Most bytes of these tensors that are copied for any purpose but a snapshot."""


@dataclass(slots=True)
class LiveTensor:
    """A tensor in a state tree that has not been copied yet. It is valid until the script continues."""

    dtype: str
    """`TreeTensor.dtype`, or the name of a NumPy array's dtype."""
    shape: tuple[int, ...]
    nbytes: int
    copy: Callable[[], Any]
    """Returns its form in the auxiliary state."""
    source: Callable[[TensorEntry], Source]
    """Returns its source, given a row-major entry."""
    is_numpy: bool = False

    def digest(self) -> int:
        """Hash the elements. `source` must give host memory."""
        source = self.source(TensorEntry("", self.dtype, self.shape, self.nbytes, "volatile"))
        return xxhash.xxh3_64_intdigest(memoryview((ctypes.c_char * self.nbytes).from_address(source.address)))


class LiveState(dict[str, object]):
    """The item "extra" of an auxiliary state with large tensors. `sizes` has their bytes for each value with any."""

    def __init__(self, values: Mapping[str, object], sizes: Mapping[str, int]) -> None:
        super().__init__(values)
        self.sizes = sizes


def as_live_tensor(value: Any) -> LiveTensor | None:
    """Return a leaf of a state tree as a `LiveTensor`, or None unless it is a large array of numbers."""
    if type(value) is TreeTensor and len(value.data) >= MIN_TENSOR_BYTES:
        data = np.frombuffer(value.data, np.uint8)
        return LiveTensor(value.dtype, value.shape, data.nbytes, lambda: value, partial(_array_source, data))
    if type(value) is np.ndarray and value.nbytes >= MIN_TENSOR_BYTES:
        dtype = value.dtype
        if dtype.kind in "biufc" and dtype.isnative and dtype.isbuiltin != 2:  # NumPy can look it up by name
            copy, source = partial(value.copy, "A"), partial(_array_source, value)
            return LiveTensor(dtype.name, value.shape, value.nbytes, copy, source, is_numpy=True)
    return value if type(value) is LiveTensor else None


def _array_source(array: np.ndarray[Any, Any], entry: TensorEntry) -> Source:
    if np.isfortran(array):
        entry = replace(entry, strides=row_major_strides(array.shape[::-1])[::-1])
    else:
        array = np.ascontiguousarray(array)
    return Source(entry, array.ctypes.data, array, array.itemsize)


class LargeTensors:
    """Chooses the tensors that become sources, and holds them during a step boundary.

    A change to the set of sources reallocates the slots. A tensor that changes its shape therefore returns to the
    auxiliary state, which has room to grow, and each addition to the set takes four times the bytes of the last.
    """

    def __init__(self) -> None:
        self.sources: Sequence[Source] = ()
        """The sources from the last `extract`."""
        self._holders: set[str] = set()
        """The names of the values that they belong to."""
        self._copies: Sequence[Source] | None = ()
        self._recorded: list[object] = []
        self._appended: list[object] = []
        self._entries: set[TensorEntry] = set()
        self._threshold = MIN_TOTAL_BYTES
        self._taken: set[str] = set()
        self._has_history = check_directory() is None  # `baftd check` compares runs that began at different steps

    def extract(self, aux_state: Any, others: Sequence[Source] = ()) -> Any:
        """Return `aux_state` with a copy or a reference for each `LiveTensor`. The names of `others` are avoided."""
        tree = aux_state.tree if isinstance(aux_state, DeferredAuxState) else aux_state
        self.sources, self._holders = (), set()
        if not isinstance(tree, dict) or not isinstance(extra := tree.get("extra"), LiveState):
            return aux_state
        if others:
            self._taken = {name for each in others for name in (each.entry.name, *each.entry.aliases)}
        entries = iter(self._choose(extra))
        sources: list[Source] = []

        def store(holder: str, _: str, leaf: object) -> object:
            if (live := as_live_tensor(leaf)) is None:
                return leaf
            if (entry := next(entries)) not in self._entries:
                return live.copy()
            self._holders.add(holder)
            sources.append(live.source(entry))
            return {KIND: REFERENCE, "value": entry.name, "dtype": live.dtype, "numpy": live.is_numpy}

        stored = {name: map_leaves(extra[name], "", partial(store, name)) for name in extra.sizes}
        self.sources = sources
        return with_items(aux_state, {"extra": {**extra, **stored}})

    def _choose(self, extra: LiveState) -> list[TensorEntry]:
        """Return an entry for each large tensor, in order, and decide which of them are sources."""
        found: dict[str, TensorEntry] = {}

        def add(name: str, leaf: object) -> None:
            if live := as_live_tensor(leaf):
                name = name.encode(errors="replace").decode()[: MAX_NAME // 2]
                while name in found or name in self._taken:
                    name += f"~{len(found)}"
                found[name] = TensorEntry(name, dtype_tag(live.dtype), live.shape, live.nbytes, "volatile")

        for name in extra.sizes:
            map_leaves(extra[name], f"extra.{name}", add)
        if not self._has_history:
            self._entries, self._threshold = set(), MIN_TOTAL_BYTES
        entries = set(found.values())
        self._entries &= entries
        if sum(entry.nbytes for entry in entries - self._entries) >= self._threshold:
            self._entries, self._threshold = entries, min(4 * self._threshold, MAX_TREE_BYTES * 3 // 4)
        return list(found.values())

    def record(self) -> None:
        """Prepare for `rewind`. The tensors are copied if they are in host memory and small enough."""
        sources, self._copies = self.sources, None
        self._recorded = [(each.entry, each.identity) for each in sources]
        if not sources:
            self._copies = ()
        elif sum(each.entry.nbytes for each in sources) <= MAX_KEPT_BYTES and not any(each.device for each in sources):
            self._copies = SourceTable(sources).detach()

    def can_rewind(self, iterators: Iterable[str]) -> bool:
        """Return whether `record` copied the tensors, or else they look unchanged and belong to no iterator."""
        is_same = self._recorded == [(each.entry, each.identity) for each in self.sources]
        return self._copies is not None or (is_same and self._holders.isdisjoint(iterators))

    def rewind(self, before: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
        """Return the auxiliary state as it was at `record`, and set `sources` to match.

        A value whose tensors were not copied stays entirely as it is now, because some writes cannot be detected.
        """
        if self._copies is None:
            return {**now, **before, "extra": before["extra"] | {name: now["extra"][name] for name in self._holders}}
        self.sources = self._copies
        return {**now, **before}

    def can_update_snapshot(self) -> bool:
        """Return whether the sources differ from those of the last `append_to` at most by contents in host memory."""
        return self._identify() == self._appended

    def _identify(self) -> list[object]:
        return [(each.entry, each.device and each.identity) for each in self.sources]

    def append_to(self, others: Sequence[Source]) -> Sequence[Source]:
        """Return all sources of a snapshot."""
        self._appended = self._identify()
        if not self.sources:
            return others
        table = SourceTable([*others, *self.sources])
        table.identities = SourceTable.of(others).identities
        return table

    def describe_in(self, aux_state: Any) -> object:
        """Return the auxiliary state of a snapshot that has these sources."""
        if not self.sources:
            return aux_state
        tree: Any = aux_state.tree if isinstance(aux_state, DeferredAuxState) else aux_state
        names = [each.entry.name for each in self.sources]
        version = str(tree["format"]).removesuffix(FORMAT_SUFFIX)  # the record of a standby snapshot already has it
        return with_items(aux_state, {"format": version + FORMAT_SUFFIX, NAMES_KEY: names})


def with_items(aux_state: Any, items: Mapping[str, object]) -> object:
    """Return a copy of an auxiliary state, which may be deferred, with further top-level items."""
    if isinstance(aux_state, DeferredAuxState):
        return aux_state._replace(tree=with_items(aux_state.tree, items))
    return {**aux_state, **items}
