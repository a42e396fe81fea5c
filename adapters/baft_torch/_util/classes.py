"""Recognize the classes of optional packages without importing them."""

from __future__ import annotations

import sys

__all__ = ["is_instance", "is_sharded_tensor"]


def is_instance(value: object, module: str, name: str) -> bool:
    """Return True if `value` is an instance of the class `name` of `module`."""
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))


def is_sharded_tensor(value: object) -> bool:
    """Return True for torch's `ShardedTensor`."""
    return is_instance(value, "torch.distributed._shard.sharded_tensor.api", "ShardedTensor")
