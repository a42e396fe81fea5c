"""The leaves of a pytree: their names, their types, and the shards that this process holds."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import prod
from typing import Any, TypeAlias

import jax
import numpy as np
from jax.sharding import AbstractMesh, NamedSharding

from baft_client import TensorEntry, dtype_tag
from baftd.errors import UnsupportedTensor, UsageError

__all__ = ["VALUE_TYPES", "ArraySpec", "Box", "describe", "is_key", "leaf_names", "to_box"]

Box: TypeAlias = tuple[tuple[int, int], ...]
"""One (start, stop) pair per dimension."""

VALUE_TYPES = (bool, int, float, complex, str, bytes)
"""Leaves of exactly these types are saved with the auxiliary state. All others must be arrays."""


@dataclass(frozen=True)
class ArraySpec:
    """An array leaf without its data. For PRNG keys, `shape` and `dtype` are those of the key data."""

    name: str
    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    entries: Mapping[Box, TensorEntry]
    """The distinct shards of this process. Replicas on several of its devices count once.

    In a job of several processes, an array that spans only this one has a single entry without ranges.
    """
    sharding: Any = None
    """None for a NumPy array, and for a `ShapeDtypeStruct` without one."""
    key_dtype: Any = None
    weak_type: bool = False
    devices: Sequence[Any] = ()
    """A device that holds each entry. Empty if the array is read as a whole."""
    committed: bool = False
    """Whether `jit` must leave the array on its devices."""

    @cached_property
    def needs_transfer(self) -> bool:
        """Whether the array is on an accelerator."""
        return self.sharding is not None and any(device.platform != "cpu" for device in self.sharding.device_set)

    @cached_property
    def signature(self) -> str:
        """The global type, such as "float32[8,4]", which a checkpoint must match in any layout."""
        key = "" if self.key_dtype is None else f"{self.key_dtype} as "
        return f"{key}{self.dtype.name}[{','.join(map(str, self.shape))}]"


def leaf_names(tree: object) -> list[str]:
    """Return a dotted path for each leaf, such as "params.Dense_0.kernel"."""
    paths = [path for path, _ in jax.tree_util.tree_leaves_with_path(tree)]
    names = [jax.tree_util.keystr(path, simple=True, separator=".") or "state" for path in paths]
    if repeated := sorted(name for name, count in Counter(names).items() if count > 1):
        raise UnsupportedTensor(
            f"several leaves of the state have the same dotted path: {', '.join(repeated)}.",
            hint="Rename one of the keys.",
        )
    return names


def is_key(leaf: Any) -> bool:
    """Return whether an array holds typed PRNG keys."""
    return bool(jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key))


def to_box(index: Sequence[slice], shape: Sequence[int]) -> Box:
    """Convert the index of a shard. Dimensions that it omits are complete."""
    slices = [*index, *[slice(None)] * (len(shape) - len(index))]
    return tuple(part.indices(size)[:2] for part, size in zip(slices, shape, strict=True))


def describe(name: str, leaf: Any, world: int) -> ArraySpec:
    """Describe a `jax.Array`, a `ShapeDtypeStruct` or a NumPy array in a job of `world` processes.

    Raises:
        UnsupportedTensor: The leaf is none of these, or is not numeric.
    """
    key_dtype = sharding = None
    if isinstance(leaf, jax.Array | jax.ShapeDtypeStruct):
        shape, dtype, sharding = leaf.shape, leaf.dtype, _concrete_sharding(name, leaf.sharding)
        if is_key(leaf):
            data = jax.eval_shape(jax.random.key_data, jax.ShapeDtypeStruct(shape, dtype))
            key_dtype, shape, dtype = dtype, data.shape, data.dtype
        dtype = jax.dtypes.canonicalize_dtype(dtype) if isinstance(leaf, jax.ShapeDtypeStruct) else dtype
    elif isinstance(leaf, np.ndarray | np.generic):
        shape, dtype = leaf.shape, leaf.dtype
    else:
        raise UnsupportedTensor(
            f"the leaf {name} is a {type(leaf).__name__}: expected an array, a Python scalar or a string.",
            hint="Register its class as a pytree, make it a static field, or pass it in attach(extra=...).",
        )
    if not (dtype.isnative and (dtype == np.bool_ or jax.dtypes.issubdtype(dtype, np.number))):
        raise UnsupportedTensor(f"the leaf {name} has dtype {dtype}: expected a native-endian numeric type.")
    holders = {}
    if world > 1 and (sharding is None or sharding.is_fully_addressable):
        # It may hold other values in each process. Shards with equal ranges would be taken for replicas.
        entry = TensorEntry(name, dtype_tag(dtype), shape, prod(shape) * dtype.itemsize)
        entries = {to_box((), shape): entry}
    else:
        indices = {None: ()} if sharding is None else sharding.addressable_devices_indices_map(leaf.shape)
        holders = {to_box(indices[device], shape): device for device in reversed(list(indices))}
        entries = {box: _shard_entry(name, shape, dtype, box) for box in sorted(holders)}
    is_split = holders and sharding is not None and not sharding.is_fully_replicated
    devices = [holders[box] for box in entries] if is_split else []
    weak_type, committed = getattr(leaf, "weak_type", False), getattr(leaf, "committed", sharding is not None)
    return ArraySpec(name, shape, dtype, entries, sharding, key_dtype, weak_type, devices, committed)


def _shard_entry(name: str, shape: tuple[int, ...], dtype: np.dtype[Any], box: Box) -> TensorEntry:
    local = tuple(stop - start for start, stop in box)
    return TensorEntry(name, dtype_tag(dtype), local, prod(local) * dtype.itemsize, global_shape=shape, ranges=box)


def _concrete_sharding(name: str, sharding: Any) -> Any:
    """Bind a sharding from `jax.eval_shape` to the devices of the current mesh."""
    if not (isinstance(sharding, NamedSharding) and isinstance(sharding.mesh, AbstractMesh)):
        return sharding
    mesh = jax.sharding.get_mesh()
    if mesh.abstract_mesh != sharding.mesh:
        raise UsageError(
            f"the sharding of {name} has an abstract mesh, which names no devices.",
            hint="Call resume() under jax.set_mesh(mesh), or give the leaf a NamedSharding of a Mesh.",
        )
    return NamedSharding(mesh, sharding.spec, memory_kind=sharding.memory_kind)
