"""The state of the last step, and the host memory from which its snapshot is copied.

A step may donate its inputs, which lets it overwrite them. A snapshot therefore reads only NumPy arrays from
`np.asarray(shard)`. On the CPU that is a view, and the runtime does not donate a buffer while a view of it exists: the
step writes to new memory instead. On an accelerator it is a finished copy in host memory.
"""

from __future__ import annotations

from typing import Any

import jax
import numpy as np

from baft_client import Source
from baft_jax._leaves import VALUE_TYPES, ArraySpec, describe, is_key, leaf_names, to_box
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
        self._described: dict[str, tuple[list[object], ArraySpec]] = {}
        self._views: list[np.ndarray[Any, Any]] = []
        self._marker: Any = None

    def update(self, tree: object) -> None:
        """Replace the leaves. Raise UsageError, and change nothing, unless all arrays have values."""
        leaves, structure = jax.tree_util.tree_flatten(tree)
        names = self._names if self._structure is not None and structure == self._structure else leaf_names(tree)
        arrays = []
        for index, leaf in enumerate(leaves):
            if isinstance(leaf, jax.core.Tracer | jax.ShapeDtypeStruct):
                raise UsageError(
                    f"the leaf {names[index]} is a {type(leaf).__name__}, which has no value.",
                    hint="Call ckpt.step() outside jit, with the state that the training step returned.",
                )
            if isinstance(leaf, jax.Array):
                if leaf.is_deleted():
                    raise UsageError(
                        f"the leaf {names[index]} has been donated or deleted.",
                        hint="Pass ckpt.step() the state that the training step returned, before the next step.",
                    )
                arrays.append(leaf)
            elif isinstance(leaf, np.ndarray):
                leaves[index] = leaf.copy()  # the script may write to it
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
        shards = _data(smallest).addressable_shards[:1]
        marker, self._marker = self._marker, [jax.device_put(shard.data, may_alias=False) for shard in shards]
        jax.block_until_ready(marker)

    def collect(self) -> list[Source]:
        """Return this process's shards in host memory, which stays valid and unchanged until `release`."""
        specs, values, parts = {}, {}, []
        for name, leaf in zip(self._names, self._leaves, strict=True):
            if type(leaf) in VALUE_TYPES:
                values[name] = leaf
                continue
            spec = specs[name] = self._describe(name, leaf)
            if spec.sharding is None:
                parts += [(entry, leaf) for entry in spec.entries.values()]
                continue
            array = _data(leaf)
            by_box = {to_box(shard.index, spec.shape): shard.data for shard in reversed(array.addressable_shards)}
            for box, entry in spec.entries.items():
                data = by_box.get(box, array)  # an array of this process alone is gathered
                data.copy_to_host_async()  # start all transfers before waiting for any
                parts.append((entry, data))
        self.specs, self.values, sources = specs, values, []
        for entry, data in parts:
            view = np.asarray(data, order="C")
            if view.nbytes != entry.nbytes:
                raise UnsupportedTensor(f"a shard of {entry.name} has {view.nbytes} bytes, not {entry.nbytes}.")
            self._views.append(view)
            # The session may keep a source longer than it reads it, so each refers to the list and not to its view.
            sources.append(Source(entry, view.ctypes.data, keep=self._views, itemsize=view.itemsize))
        return sources

    def release(self) -> None:
        """Drop the host memory of the last `collect`. No copy may be in progress."""
        self._views.clear()

    def _describe(self, name: str, leaf: Any) -> ArraySpec:
        """Return the previous description of a leaf while it applies, since the session compares them by identity."""
        current = [type(leaf), *(getattr(leaf, field, None) for field in ("shape", "dtype", "sharding", "weak_type"))]
        known = self._described.get(name)
        if known is None or known[0] != current:
            known = self._described[name] = (current, describe(name, leaf, self._world))
        return known[1]


def _data(array: Any) -> Any:
    return jax.random.key_data(array) if is_key(array) else array
