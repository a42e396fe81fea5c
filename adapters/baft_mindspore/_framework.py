"""What the adapter needs of MindSpore beyond its public interface, in one place."""

from __future__ import annotations

from functools import cache
from typing import Any

import mindspore as ms
from mindspore import nn
from mindspore.experimental import optim as experimental
from mindspore.experimental.optim import lr_scheduler
from mindspore.ops.primitive import constexpr

try:
    from mindspore.graph.api import _pynative_executor
except ImportError:  # before 2.9
    from mindspore.common.api import _pynative_executor

__all__ = ["OPTIMIZERS", "SCHEDULERS", "in_compiled", "settle"]

OPTIMIZERS = (nn.Optimizer, experimental.Optimizer)
"""Those of `mindspore.nn`, and those of `mindspore.experimental.optim` and `mindspore.mint.optim`."""
SCHEDULERS = (lr_scheduler.LRScheduler, lr_scheduler.SequentialLR, lr_scheduler.ReduceLROnPlateau)


def settle() -> None:
    """Wait for what was launched: an update may still be under way when its call has returned."""
    _pynative_executor.sync()
    if _on_device():
        ms.runtime.synchronize()


@cache
def _on_device() -> bool:
    """It stays as it is once something was computed, and to ask MindSpore takes a quarter of a millisecond."""
    return bool(ms.get_context("device_target") != "CPU")


def _function() -> int:
    return 0


@constexpr(check=False)  # type: ignore[untyped-decorator]
def _is_none(value: Any) -> bool:
    return value is None


def in_compiled() -> Any:
    """Whether this is being compiled. Write `if in_compiled():  # @jit.cond: True`, and MindSpore's compiler leaves
    the other branch out. It hands functions to constant expressions as None: MindSpore itself knows by the same."""
    return _is_none(_function)
