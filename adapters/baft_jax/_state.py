"""The state of the last step, and the host memory from which its snapshot is copied.

A step may donate its inputs, which lets it overwrite them. A snapshot therefore reads only NumPy arrays from
`np.asarray(shard)`. On the CPU that is a view, and the runtime does not donate a buffer while a view of it exists: the
step writes to new memory instead. On an accelerator it is a finished copy in host memory.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Literal

import jax
import numpy as np

from baft_client import Source
from baft_jax._leaves import VALUE_TYPES, ArraySpec, describe, is_key, leaf_names
from baftd.errors import UnsupportedTensor, UsageError

__all__ = ["StepState"]

_MAX_MARKER_ELEMENTS = 1 << 14


class StepState:
    """Holds the leaves of the last step. Holding a `jax.Array` neither copies it nor prevents its donation."""

    def __init__(self, world: int) -> None:
        self.specs: dict[str, ArraySpec] = {}
        """The array leaves at the last `collect`."""
        self.values: dict[str, object] = {}
        """The other leaves at the last `collect`."""
        self._world = world
        self._structure: Any = None
        self._names: list[str] = []
        self._leaves: list[Any] = []
        self._arrays: list[Any] = []
        self._fresh: list[Any] = []
        """The arrays that the last step produced."""
        self._layouts: list[object] | None = None
        """The leaves' layouts for which `specs` and the sources were built. The session compares them by identity."""
        self.sources: list[Source] = []
        self._views: list[np.ndarray[Any, Any]] = []
        self._marker: Any = None

    def update(self, tree: object) -> None:
        """Replace the leaves. Raise UsageError, and change nothing, unless all arrays have values."""
        leaves, structure = jax.tree_util.tree_flatten(tree)
        is_same_tree = self._structure is not None and structure == self._structure
        names = self._names if is_same_tree else leaf_names(tree)
        arrays = []
        for index, leaf in enumerate(leaves):
            kind = _kind(type(leaf))
            if kind == "jax":
                if leaf.is_deleted():
                    raise UsageError(
                        f"the leaf {names[index]} has been donated or deleted.",
                        hint="Pass ckpt.step() the state that the training step returned, before the next step.",
                    )
                arrays.append(leaf)
            elif kind == "numpy":
                leaves[index] = leaf.copy()  # the script may write to it
            elif kind == "abstract":
                raise UsageError(
                    f"the leaf {names[index]} is a {type(leaf).__name__}, which has no value.",
                    hint="Call ckpt.step() outside jit, with the state that the training step returned.",
                )
        if not is_same_tree:
            self._layouts = None
        previous = set(map(id, self._arrays))
        self._fresh = [array for array in arrays if id(array) not in previous]
        self._structure, self._names, self._leaves, self._arrays = structure, names, leaves, arrays

    def is_intact(self) -> bool:
        """Return whether no array has been donated or deleted since `update`."""
        return not any(array.is_deleted() for array in self._arrays)

    def wait(self) -> None:
        """Wait until the step has been computed."""
        self._marker = None
        jax.block_until_ready(self._fresh)

    def wait_for_previous(self) -> None:
        """Wait until the step before has been computed, so that step boundaries follow the devices' pace.

        JAX would otherwise dispatch dozens of steps at once, and the interval would be chosen from dispatch times. That
        step's arrays have been donated by now, so the marker is a copy of one small shard.
        """
        smallest = min(self._fresh, key=lambda array: array.size, default=None)
        if smallest is None or smallest.size > _MAX_MARKER_ELEMENTS:
            self.wait()
            return
        shards = (jax.random.key_data(smallest) if is_key(smallest) else smallest).addressable_shards[:1]
        marker, self._marker = self._marker, [jax.device_put(shard.data, may_alias=False) for shard in shards]
        jax.block_until_ready(marker)

    def collect(self) -> list[Source]:
        """Return this process's shards in host memory, which stays valid and unchanged until `release`."""
        leaves = dict(zip(self._names, self._leaves, strict=True))
        layouts = list(map(_layout, self._leaves))
        if layouts != self._layouts:
            self._describe(leaves)
            self._layouts = layouts
        self.values = {name: leaves[name] for name in self.values}
        parts = []
        for name, spec in self.specs.items():
            parts += _start_transfers(spec, leaves[name])
        for source, part in zip(self.sources, parts, strict=True):  # all transfers are under way before the first wait
            view, entry = np.asarray(part, order="C"), source.entry
            if view.nbytes != entry.nbytes:
                raise UnsupportedTensor(f"a shard of {entry.name} has {view.nbytes} bytes, not {entry.nbytes}.")
            self._views.append(view)
            source.address = view.ctypes.data
        return self.sources

    def release(self) -> None:
        """Drop the host memory of the last `collect`. No copy may be in progress."""
        self._views.clear()

    def _describe(self, leaves: dict[str, Any]) -> None:
        values = {name: leaf for name, leaf in leaves.items() if type(leaf) in VALUE_TYPES}
        self.specs = {name: describe(name, leaf, self._world) for name, leaf in leaves.items() if name not in values}
        self.values = values
        # The session may keep a source longer than it reads it, so each refers to the list and not to its view.
        self.sources = [
            Source(entry, 0, keep=self._views, itemsize=spec.dtype.itemsize)
            for spec in self.specs.values()
            for entry in spec.entries.values()
        ]


def _classify(leaf_type: type) -> Literal["abstract", "jax", "numpy", "other"]:
    if issubclass(leaf_type, jax.core.Tracer | jax.ShapeDtypeStruct):
        return "abstract"
    return "jax" if issubclass(leaf_type, jax.Array) else "numpy" if issubclass(leaf_type, np.ndarray) else "other"


_kind: Callable[[type], str] = lru_cache(maxsize=64)(_classify)
"""Classifies a type of leaf once, since `isinstance` is slow for JAX's types."""


def _layout(leaf: Any) -> object:
    """Return a value that changes whenever the description of `leaf` does."""
    if _kind(type(leaf)) == "jax":
        return "jax", leaf.aval, leaf.sharding  # the abstract value has the shape, dtype and weak type
    return type(leaf), getattr(leaf, "shape", None), getattr(leaf, "dtype", None)


def _start_transfers(spec: ArraySpec, leaf: Any) -> list[Any]:
    """Return an array for each entry of `spec`, whose copy to the host has been started."""
    array = leaf if spec.key_dtype is None else jax.random.key_data(leaf)
    if spec.devices:
        by_device = {shard.device: shard.data for shard in array.addressable_shards}
        parts = [by_device[device] for device in spec.devices]
    else:  # JAX reads one replica, or gathers an array of this process alone
        parts = [array] * len(spec.entries)
    if spec.needs_transfer:  # on the CPU, this call would do nothing at three times the cost of the view
        for part in parts:
            part.copy_to_host_async()
    return parts
