"""Ascend's tensor formats, for the simulated device. Each function arranges a row-major array as the device does."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

__all__ = ["Format", "fractal_nz", "fractal_z", "hwcn", "nc1hwc0", "nhwc"]

Format: TypeAlias = Callable[[NDArray[Any]], NDArray[Any]]

BLOCK = 16


def _split(array: NDArray[Any], axis: int) -> NDArray[Any]:
    """Pad an axis with zeros, and split it into blocks."""
    padding = [(0, 0)] * array.ndim
    padding[axis] = (0, -array.shape[axis] % BLOCK)
    return np.pad(array, padding).reshape(*array.shape[:axis], -1, BLOCK, *array.shape[axis + 1 :])


def _as_nchw(array: NDArray[Any]) -> NDArray[Any]:
    return array.reshape(*array.shape, *[1] * (4 - array.ndim))


def fractal_nz(array: NDArray[Any]) -> NDArray[Any]:
    """Tile each matrix, and store the tiles column by column."""
    matrices = array.reshape(-1, *array.shape[-2:])
    return _split(_split(matrices, 2), 1).transpose(0, 3, 1, 2, 4)


def nc1hwc0(array: NDArray[Any]) -> NDArray[Any]:
    """Store each block of channels last."""
    return _split(_as_nchw(array), 1).transpose(0, 1, 3, 4, 2)


def fractal_z(array: NDArray[Any]) -> NDArray[Any]:
    """Tile a filter's output and input channels."""
    return _split(_split(_as_nchw(array), 1), 0).transpose(2, 4, 5, 0, 1, 3)


def nhwc(array: NDArray[Any]) -> NDArray[Any]:
    """Store the channels last."""
    return _as_nchw(array).transpose(0, 2, 3, 1)


def hwcn(array: NDArray[Any]) -> NDArray[Any]:
    """Store a filter's output channels last. This transposes a matrix."""
    return _as_nchw(array).transpose(2, 3, 1, 0)
