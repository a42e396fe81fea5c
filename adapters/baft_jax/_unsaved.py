"""Describe JAX's arrays to `baftd check`, which looks for state outside the saved tree."""

from __future__ import annotations

from typing import Any

import jax
import numpy as np

from baft_client.adapter._unsaved.live import ArrayObjects
from baft_jax._leaves import is_key

__all__ = ["JaxObjects"]

_SAMPLES_PER_AXIS = 8


class JaxObjects(ArrayObjects):
    """JAX's arrays, in addition to NumPy's."""

    def is_array(self, value: object) -> bool:
        """Return True for an array of JAX or NumPy."""
        return issubclass(type(value), jax.Array) or super().is_array(value)

    def contents(self, value: Any) -> object:
        """Return a few elements of an array's first local shard, which takes no communication."""
        if not issubclass(type(value), jax.Array):
            return value
        if isinstance(value, jax.core.Tracer) or is_key(value) or value.is_deleted() or not value.addressable_shards:
            return None
        shard = value.addressable_shards[0].data
        strides = [max(1, size // _SAMPLES_PER_AXIS) for size in shard.shape]
        with jax.transfer_guard("allow"):
            return np.array(jax.lax.slice(shard, [0] * shard.ndim, shard.shape, strides))
