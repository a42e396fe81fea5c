"""Sample JAX's arrays for `baftd check`, which looks for state outside the saved tree."""

from __future__ import annotations

from typing import Any

import jax
import numpy as np

from baft_jax._leaves import is_key

__all__ = ["sample_array"]

_SAMPLES_PER_AXIS = 8


def sample_array(value: Any) -> object:
    """Return a few elements of an array's first local shard, which takes no communication, or None."""
    if isinstance(value, jax.core.Tracer) or is_key(value) or value.is_deleted() or not value.addressable_shards:
        return None
    shard = value.addressable_shards[0].data
    strides = [max(1, size // _SAMPLES_PER_AXIS) for size in shard.shape]
    with jax.transfer_guard("allow"):
        return np.array(jax.lax.slice(shard, [0] * shard.ndim, shard.shape, strides))
