"""The training state at any step, computed in closed form without a framework or a device.

The trainers run SGD with a learning rate and a momentum of 1 on constant gradients. All values are integers below
2**24, so float32 arithmetic on them is exact in any order and with any kernel. Every update changes every element.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import numpy as np
import numpy.typing as npt

__all__ = ["COUNTER", "LAYERS", "WIDTH", "Array", "Reference", "momentum_name", "weight_name"]

Array = npt.NDArray[np.float32]

LAYERS = 8
WIDTH = 1021
"""Columns of every tensor. A prime, so that tensor sizes are not multiples of a page or a copy chunk."""
COUNTER = "counter"
"""Name of the buffer that the forward pass increments."""


def weight_name(layer: int) -> str:
    """Return the name of a layer's weight."""
    return f"layers.{layer}.weight"


def momentum_name(layer: int) -> str:
    """Return the name of a layer's optimizer state."""
    return f"layers.{layer}.momentum"


class Reference:
    """Computes the expected state of a model of about `nbytes` bytes. It is exact for 2000 steps."""

    def __init__(self, nbytes: int, rank: int = 0) -> None:
        self._seed = rank * LAYERS
        rows = nbytes // (2 * 4 * WIDTH)
        shares = LAYERS * (LAYERS + 1) // 2
        self.shapes = [(max(1, rows * (layer + 1) // shares), WIDTH) for layer in range(LAYERS)]
        self.inputs: Array = np.random.default_rng(LAYERS).integers(1, 8, WIDTH).astype(np.float32)
        """The loss is the sum of `weight * inputs` over all layers, so this is the gradient of every row."""

    def tensors(self, step: int) -> Iterator[tuple[str, Array]]:
        """Yield the name and value of every tensor after `step` steps."""
        for layer, shape in enumerate(self.shapes):
            bits = np.random.default_rng(self._seed + layer).integers(0, 1 << 32, shape, dtype=np.uint32)
            weight, momentum = (bits >> 10).astype(np.float32), (bits & 1023).astype(np.float32)
            weight -= momentum * np.float32(step) + self.inputs * np.float32(step * (step + 1) // 2)
            momentum += self.inputs * np.float32(step)
            yield weight_name(layer), weight
            yield momentum_name(layer), momentum
        yield COUNTER, np.arange(step, step + WIDTH, dtype=np.float32)

    def compare(self, step: int, read: Callable[[str], Array]) -> list[str]:
        """Describe each tensor whose bits differ from its value after `step` steps. `read` returns a tensor by name."""
        mismatches = []
        for name, expected in self.tensors(step):
            actual = read(name)
            if (actual.shape, actual.dtype) != (expected.shape, expected.dtype):
                mismatches.append(
                    f"{name}: expected {expected.dtype} {expected.shape}, got {actual.dtype} {actual.shape}"
                )
                continue
            differs = actual.view(np.uint32) != expected.view(np.uint32)
            if count := np.count_nonzero(differs):
                first = int(differs.argmax())
                mismatches.append(
                    f"{name}: {count} of {expected.size} elements differ, first at index {first} "
                    f"(expected {expected.flat[first]}, got {actual.flat[first]})"
                )
        return mismatches
