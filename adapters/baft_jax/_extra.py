"""The values of `attach(extra=)`: the kinds of objects that JAX scripts keep outside their pytree."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from baft_client.adapter.extra import ExtraState, Walker
from baft_jax._leaves import is_key
from baftd.errors import UsageError

__all__ = ["extra_state"]


def extra_state(values: Mapping[str, Any]) -> ExtraState:
    """Wrap the values. Raise UsageError or StateTreeError if one cannot be saved."""
    return ExtraState(values, walker=_JaxWalker)


class _JaxWalker(Walker):
    """Saves JAX arrays, such as a best loss, as NumPy arrays."""

    def pack_leaf(self, value: Any, path: str) -> Any:
        if isinstance(value, jax.Array):
            if is_key(value) or not (value.is_fully_addressable or value.is_fully_replicated):
                raise UsageError(
                    f"{path} holds a PRNG key or a sharded array, which extra cannot restore.",
                    hint="Put it in the tree that you pass to resume() and step().",
                )
            # float32 holds the values of bfloat16 and the like exactly.
            value = np.asarray(value, np.float32 if value.dtype.isbuiltin == 2 else None)
        return super().pack_leaf(value, path)
