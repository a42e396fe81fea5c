"""Compare two results of `state_dict()`."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import numpy as np
import torch

from baft_torch._device.tensors import is_sparse, plain_tensors, unwrap_dtensor
from baftd.formats.extra_tensors import ATOMS

__all__ = ["is_same_state"]


def is_same_state(one: Any, other: Any) -> bool:
    """Return True if two states are known to be equal. A DTensor equals its local shard, which is how it is saved."""
    if isinstance(one, torch.Tensor) and isinstance(other, torch.Tensor):
        tensors = [[unwrap_dtensor(inner) for _, inner in plain_tensors(outer)] for outer in (one, other)]
        return len(tensors[0]) == len(tensors[1]) and all(map(_is_same_tensor, *tensors))
    if isinstance(one, Mapping) and isinstance(other, Mapping):
        return one.keys() == other.keys() and all(is_same_state(one[key], other[key]) for key in one)
    if type(one) is not type(other):
        return False
    if isinstance(one, list | tuple | deque):
        return len(one) == len(other) and all(map(is_same_state, one, other))
    if isinstance(one, np.ndarray | np.generic):
        return bool(np.array_equal(one, other))
    if type(one) in ATOMS or isinstance(one, set | torch.dtype | torch.device | timedelta):
        return bool(one == other or (one != one and other != other))  # both are NaN
    return one is other


def _is_same_tensor(one: torch.Tensor, other: torch.Tensor) -> bool:
    if (one.shape, one.dtype) != (other.shape, other.dtype) or is_sparse(one) or is_sparse(other):
        return False
    left, right = (tensor.detach().contiguous().view(-1).view(torch.uint8) for tensor in (one, other.to(one.device)))
    return torch.equal(left, right)
