"""Convert MindSpore values to and from the state tree that stores auxiliary state."""

from __future__ import annotations

from typing import Any

import mindspore as ms
import numpy as np

from baftd.checkpoint.serialization.state_tree import TreeTensor
from baftd.errors import FormatError

__all__ = ["from_tree", "to_tree"]


def to_tree(value: object, path: str = "") -> object:
    """Convert `value` to plain data that shares no memory with it. The tree later rejects unsupported values."""
    if isinstance(value, ms.Tensor):  # includes Parameter
        return TreeTensor(str(value.dtype), tuple(value.shape), _bytes_of(value))
    if isinstance(value, np.ndarray):
        return value.copy()
    if type(value) is dict:
        return {key: to_tree(item, f"{path}.{key}") for key, item in value.items()}
    if type(value) is list:
        return [to_tree(item, f"{path}[{i}]") for i, item in enumerate(value)]
    if type(value) is tuple:
        return tuple(to_tree(item, f"{path}[{i}]") for i, item in enumerate(value))
    return value


def _bytes_of(tensor: Any) -> bytes:
    """Return the elements in row-major order, also for a view of another tensor."""
    is_view = not tensor.is_contiguous() or tensor.storage_offset()
    return bytes((tensor.copy() if is_view else tensor).get_bytes())


def from_tree(value: object) -> Any:
    """Invert `to_tree`, using new memory. Raise FormatError for a dtype that this version of MindSpore lacks."""
    if isinstance(value, TreeTensor):
        dtype = getattr(ms, value.dtype.lower(), None)
        if dtype is None:
            raise FormatError(
                f"the auxiliary state has a tensor of dtype {value.dtype}, which this version of MindSpore does not "
                "support."
            )
        return ms.Tensor(ms.Tensor.convert_bytes_to_tensor(bytes(value.data), value.shape, dtype))
    if isinstance(value, dict):
        return {key: from_tree(item) for key, item in value.items()}
    if isinstance(value, list):
        return [from_tree(item) for item in value]
    if isinstance(value, tuple):
        return tuple(from_tree(item) for item in value)
    return value
