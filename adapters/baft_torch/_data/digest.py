"""Hash batches, to verify that a resumed loader reproduces them. Checkpoints store these digests."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Mapping
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
import xxhash

from baft_torch._state.aux_state import to_tree, walk_values
from baftd.checkpoint.serialization.state_tree import encode
from baftd.errors import StateTreeError, UnsupportedTensor

__all__ = ["batch_digest", "quick_digest"]

SAMPLED_RUNS, RUN_LENGTH = 256, 32
"""`quick_digest` reads this many evenly spaced runs of elements from a large tensor."""
MAX_ITEMS, MAX_DEPTH, MAX_VALUES = 64, 6, 1024
_ARRAYS, _SEQUENCES = (torch.Tensor, np.ndarray, np.generic, bytes), (list, tuple)
_NOT_DATA = (type, FunctionType, ModuleType, torch.nn.Module)
_SCALARS = frozenset((int, float, bool, str, bytes))


def batch_digest(batch: object) -> int | None:
    """Hash the tensors, arrays and scalars in a batch. Return None if one of them cannot be serialized."""
    kinds = (torch.Tensor, np.ndarray, int, float, str, bytes)
    leaves = [item for _, item in walk_values(batch) if isinstance(item, kinds)]
    try:
        data = encode(to_tree([item.cpu() if isinstance(item, torch.Tensor) else item for item in leaves]))
    except (StateTreeError, UnsupportedTensor):
        return None
    return int(xxhash.xxh3_64_intdigest(data))


def quick_digest(batch: object, *, may_synchronize: bool = False) -> int | None:
    """Hash a sample of a batch, cheaply enough for every fetch.

    Returns None if the batch has nothing to hash, or if it is on a device and `may_synchronize` is False.
    """
    digest, is_empty = xxhash.xxh3_64(), True
    try:
        for leaf in islice(_leaves(batch, MAX_DEPTH), MAX_VALUES):
            if isinstance(leaf, torch.Tensor) and not (leaf.is_cpu or may_synchronize):
                return None
            if leaf is not None:
                digest.update(leaf if isinstance(leaf, bytes) else _sample(leaf))
                is_empty = False
    except Exception:  # noqa: BLE001  a sparse tensor or any other unusual batch; `slow_replay` reports the effect
        return None
    return None if is_empty else int(digest.intdigest())


def _sample(array: Any) -> bytes:
    is_plain = type(array) is torch.Tensor and array.is_cpu and array.is_contiguous()
    if is_plain and array.numel() <= SAMPLED_RUNS * RUN_LENGTH and (address := array.data_ptr()):
        return ctypes.string_at(address, array.nbytes)  # faster than `numpy()` with cold caches
    if isinstance(array, torch.Tensor) and array.is_cpu and array.dtype is not torch.bfloat16:
        array = array.numpy(force=True)
    flat = array.reshape(-1)
    if (stride := len(flat) // SAMPLED_RUNS) > RUN_LENGTH:
        stride -= stride % 2 == 0  # an odd stride does not keep hitting the border of an image
        flat = flat[: stride * SAMPLED_RUNS].reshape(SAMPLED_RUNS, stride)[:, :RUN_LENGTH]
    if isinstance(flat, torch.Tensor):
        flat = flat.detach().contiguous().cpu().view(torch.uint8).numpy()
    return bytes(flat.tobytes())


def _parts(value: object) -> list[Any]:
    if hasattr(type(value), "__array_interface__"):  # an image of Pillow
        return [np.asarray(value)]
    return list((value if isinstance(value, Mapping) else getattr(value, "__dict__", {})).values())


def _leaves(value: Any, depth: int) -> Iterator[Any]:
    """Yield tensors, arrays, the bytes of scalars, and None for each container."""
    if isinstance(value, np.ndarray) and value.dtype.hasobject:
        value = value.tolist()
    if isinstance(value, _ARRAYS):
        yield value
    elif type(value) in _SCALARS:
        yield repr(value).encode()
    elif depth and not isinstance(value, _NOT_DATA):
        yield None
        if type(value) is dict:
            value = list(value.values())
        elif not isinstance(value, _SEQUENCES):
            value = _parts(value)
        items = value[:: len(value) // MAX_ITEMS + 1]
        if items and {int, float}.issuperset(map(type, items)):
            items = [repr(items)]
        for item in items:
            yield from _leaves(item, depth - 1)
