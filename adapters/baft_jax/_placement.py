"""Describe as plain data where training has moved an array, so that a restart can put it there again."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import jax
import numpy as np
import xxhash
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec, SingleDeviceSharding

from baft_jax._leaves import ArraySpec

__all__ = ["can_describe", "describe_moves", "read_moves"]


def can_describe(spec: ArraySpec) -> bool:
    """Return whether `describe_moves` supports the array's kind of sharding."""
    return isinstance(spec.sharding, NamedSharding | SingleDeviceSharding | None)


def describe_moves(specs: Mapping[str, ArraySpec], initial: Mapping[str, ArraySpec]) -> dict[str, object]:
    """Describe the arrays that are not placed as in the template, `initial`. The result is empty if there are none."""
    meshes: dict[Any, int] = {}
    arrays = {
        name: _describe(spec, meshes)
        for name, spec in specs.items()
        if name in initial and can_describe(spec) and _has_moved(initial[name], spec)
    }
    return {"template": _digest(initial), "meshes": list(meshes), "arrays": arrays} if arrays else {}


def read_moves(moves: Mapping[str, Any], template: Mapping[str, ArraySpec]) -> dict[str, tuple[Any, bool]]:
    """Return the sharding of each moved array (None for NumPy), and whether it is committed to it.

    The result is empty unless this run has the same devices and places its template as the saving run did.
    """
    if not moves or moves["template"] != _digest(template):
        return {}
    meshes = [
        Mesh(np.array(jax.devices(platform))[list(indices)].reshape(shape), names, tuple(AxisType[t] for t in types))
        for platform, indices, shape, names, types in moves["meshes"]
    ]
    found: dict[str, tuple[Any, bool]] = {}
    for name, place in moves["arrays"].items():
        sharding: Any = None
        if "mesh" in place:
            sharding = NamedSharding(meshes[place["mesh"]], PartitionSpec(*place["spec"]), memory_kind=place["memory"])
        elif "device" in place:
            platform, index = place["device"]
            sharding = SingleDeviceSharding(jax.devices(platform)[index], memory_kind=place["memory"])
        found[name] = sharding, place["committed"]
    return found


def _has_moved(before: ArraySpec, after: ArraySpec) -> bool:
    if before.shape != after.shape:
        return False
    if before.sharding is None or after.sharding is None:
        return before.sharding is not after.sharding
    return before.committed != after.committed or not before.sharding.is_equivalent_to(after.sharding, len(after.shape))


def _describe(spec: ArraySpec, meshes: dict[Any, int]) -> dict[str, object]:
    """Describe a placement, and add its mesh to `meshes`."""
    sharding = spec.sharding
    place = {"committed": spec.committed, "memory": getattr(sharding, "memory_kind", None)}
    if isinstance(sharding, NamedSharding):
        return {
            **place,
            "mesh": meshes.setdefault(_describe_mesh(sharding.mesh), len(meshes)),
            "spec": [*sharding.spec],
        }
    if isinstance(sharding, SingleDeviceSharding):
        (device,) = sharding.device_set
        return {**place, "device": (device.platform, _device_indices(device.platform)[device])}
    return {**place}


@lru_cache(maxsize=8)
def _device_indices(platform: str) -> dict[Any, int]:
    return {device: index for index, device in enumerate(jax.devices(platform))}


@lru_cache(maxsize=8)
def _describe_mesh(mesh: Any) -> tuple[object, ...]:
    platform = mesh.devices.flat[0].platform
    indices = tuple(_device_indices(platform)[device] for device in mesh.devices.flat)
    return platform, indices, mesh.devices.shape, mesh.axis_names, tuple(kind.name for kind in mesh.axis_types)


def _digest(template: Mapping[str, ArraySpec]) -> bytes:
    meshes: dict[Any, int] = {}
    places = [_describe(spec, meshes) for spec in template.values()]
    return xxhash.xxh3_64_digest(repr((jax.default_backend(), jax.device_count(), places, list(meshes))).encode())
