"""A gate operation that runs before the optimizer update inside a compiled step.

In GRAPH mode, forward, backward and update are one launch. On the CPU, an operation that calls back into Python can be
placed between the gradients and the optimizer, and the launch continues when it returns. The gate must be inserted
before the network is compiled. A later insertion is silently ignored, so a gate is trusted only after it has been seen
to fire.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt
from mindspore import Tensor, nn, ops

__all__ = ["GatedOptimizer", "insert_gates", "remove_gates"]


class GatedOptimizer(nn.Cell):  # type: ignore[misc]
    """Wraps an optimizer with an operation that calls `fire` once before each update."""

    def __init__(self, optimizer: Any, fire: Callable[[], None]) -> None:
        super().__init__(auto_prefix=False)
        self.optimizer = optimizer
        self.fire: Callable[[], None] | None = fire

        def fired(token: npt.NDArray[np.float32]) -> npt.NDArray[np.float32]:
            if self.fire is not None:
                self.fire()
            return token

        self.gate = ops.Custom(fired, out_shape=lambda shape: shape, out_dtype=lambda dtype: dtype, func_type="pyfunc")
        # Side-effect operations keep their order. Otherwise the optimizer increments its step count before the gate.
        self.gate.add_prim_attr("side_effect_mem", True)
        self.token = Tensor(np.ones(1, np.float32))

    def __getattr__(self, name: str) -> Any:
        """Forward unknown attributes to the optimizer, since train-step cells may use any of them."""
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name == "optimizer":
                raise
            return getattr(self.optimizer, name)

    def construct(self, *args: Any, **kwargs: Any) -> Any:
        """Compute the arguments, run the gate, then call the optimizer with the same arguments.

        In a call without tensors nothing depends on the gate, so it never fires and is not relied on.
        """
        passed = self.gate(ops.depend(self.token, _tensors(args) + _tensors(kwargs)))
        return self.optimizer(*_after(args, passed), **_after(kwargs, passed))


def _tensors(value: Any) -> Any:
    """Flatten the tensors in `value`. A None among the gate's dependencies would fail at run time."""
    if isinstance(value, dict):
        return _tensors(value.values())
    found: Any = ()
    if isinstance(value, (tuple, list)):
        for item in value:
            found = found + _tensors(item)
    elif isinstance(value, Tensor):
        found = (value,)
    return found


def _after(value: Any, passed: Any) -> Any:
    """Make everything in `value` depend on the gate, except constants that the optimizer may branch on."""
    if isinstance(value, dict):
        return {key: _after(item, passed) for key, item in value.items()}
    if isinstance(value, (tuple, list)):
        items = [_after(item, passed) for item in value]
        return tuple(items) if isinstance(value, tuple) else items
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    return ops.depend(value, passed)


def insert_gates(network: Any, optimizer: Any, fire: Callable[[], None]) -> int:
    """Insert a gate before `optimizer` in every cell of `network` that holds it. Return the number of gates."""
    gates = 0
    for _, cell in list(network.cells_and_names()):
        if isinstance(cell, GatedOptimizer):
            continue
        for name, child in list(cell.name_cells().items()):
            if child is optimizer:
                cell.insert_child_to_cell(name, GatedOptimizer(optimizer, fire))  # setattr() would rename parameters
                gates += 1
            elif isinstance(child, GatedOptimizer) and child.optimizer is optimizer:
                child.fire = fire  # reuse an earlier run's gate, which may already be compiled in
                gates += 1
    return gates


def remove_gates(network: Any) -> None:
    """Disable all gates. They stay in place, because they are part of the compiled network."""
    for _, cell in network.cells_and_names():
        if isinstance(cell, GatedOptimizer):
            cell.fire = None
