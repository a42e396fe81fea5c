"""All uses of MindSpore internals that several modules of the adapter share."""

from __future__ import annotations

from functools import cache
from typing import Any

import mindspore as ms
from mindspore import nn
from mindspore.experimental import optim as experimental
from mindspore.experimental.optim import lr_scheduler
from mindspore.ops.primitive import constexpr

try:
    from mindspore.graph import api as graph_api
except ImportError:  # before 2.9
    from mindspore.common import api as graph_api

__all__ = [
    "OPTIMIZERS",
    "SCHEDULERS",
    "disable_dataset_warmup",
    "graph_api",
    "has_device_queue",
    "is_compiling",
    "is_warmed_up",
    "wait_for_device",
]

OPTIMIZERS = (nn.Optimizer, experimental.Optimizer)
"""The optimizer base classes of `mindspore.nn`, `mindspore.experimental.optim` and `mindspore.mint.optim`."""
SCHEDULERS = (lr_scheduler.LRScheduler, lr_scheduler.SequentialLR, lr_scheduler.ReduceLROnPlateau)


def wait_for_device() -> None:
    """Wait for all launched operations, since an update may still be running after its call returns."""
    graph_api._pynative_executor.sync()
    if _on_device():
        ms.runtime.synchronize()


@cache
def _on_device() -> bool:
    """Return True unless the target is CPU.

    Cached: it is fixed once computation starts, and the query takes 0.25 ms.
    """
    return bool(ms.get_context("device_target") != "CPU")


def disable_dataset_warmup(model: Any) -> None:
    """Make `model.build()` compile the network without sending data to the device.

    In sink mode, `build()` fills the device queue from the dataset's current position, and `train()` then ignores
    `set_init_step()`. Without the warm-up, `train()` starts the queue itself, after the position has been restored.
    """
    for name in ("_warmup_dataset", "_waiting_for_dataset_warmup_ready"):
        setattr(model, name, lambda *args, **kwargs: None)


def has_device_queue(dataset: Any) -> bool:
    """Return True if a sink-mode `build()` or `train()` has used `dataset`. Another `build()` would send its data."""
    return hasattr(dataset, "__transfer_dataset__")


def is_warmed_up(dataset: Any) -> bool:
    """Return True if `Model.build()` has started sending `dataset` to the device."""
    return hasattr(dataset, "_warmup_epoch")


def _function() -> int:
    return 0


@constexpr(check=False)  # type: ignore[untyped-decorator]
def _is_none(value: Any) -> bool:
    return value is None


def is_compiling() -> Any:
    """Return True while MindSpore is compiling the caller.

    Write `if is_compiling():  # @jit.cond: True`, and the compiler omits the other branch. This works because the
    compiler passes functions to constant expressions as None; MindSpore uses the same test.
    """
    return _is_none(_function)
