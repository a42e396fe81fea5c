"""Find the optimizers inside wrappers, and the training objects that a script forgot to attach."""

from __future__ import annotations

import gc
from collections.abc import Collection, Iterator, Sequence
from typing import Any

from mindspore import nn

from baft_mindspore._util.framework import OPTIMIZERS, SCHEDULERS
from baftd.errors import UsageError

__all__ = ["check_optimizer", "find_unsaved", "unwrap"]


def unwrap(optimizer: Any) -> list[Any]:
    """Return `optimizer`, if it is a MindSpore optimizer, and every optimizer among its child cells."""
    if not isinstance(optimizer, nn.Cell):
        return [optimizer]
    return [cell for _, cell in optimizer.cells_and_names() if isinstance(cell, OPTIMIZERS)]


def check_optimizer(optimizer: Any) -> None:
    """Raise UsageError unless `optimizer` is an optimizer or a cell that contains one."""
    if isinstance(optimizer, nn.Cell) and unwrap(optimizer):
        return
    inner = [name for name, value in getattr(optimizer, "__dict__", {}).items() if isinstance(value, OPTIMIZERS)]
    if inner:
        hint = (
            f"Pass the optimizers it wraps ([{', '.join(f'wrapper.{name}' for name in inner)}]) and put the wrapper's "
            "own state in extra=, or make the wrapper an nn.Cell."
        )
    else:
        hint = (
            "If it wraps optimizers, pass those in a list. If it updates the weights itself, pass optimizer=[], put "
            "its state in extra=, and call ckpt.fence() before each update and ckpt.step() after it."
        )
    raise UsageError(
        f"invalid optimizer: expected a mindspore.nn.Optimizer, got {type(optimizer).__name__}.", hint=hint
    )


def find_unsaved(network: Any, optimizers: Sequence[Any], saved: Collection[int]) -> Iterator[tuple[str, str]]:
    """Yield a log event and a message for each scheduler or optimizer that drives this job but is not saved.

    Neither is reachable from what it drives, so this scans the heap. `saved` holds the ids of the saved objects.
    """
    attached = [inner for optimizer in optimizers for inner in unwrap(optimizer)]
    scheduled = {id(one) for one in attached if hasattr(one, "param_groups")}
    unclaimed = set(map(id, network.trainable_params())) - {id(weight) for one in attached for weight in one.parameters}
    if not scheduled and not unclaimed:
        return
    kinds = (*SCHEDULERS, *OPTIMIZERS)
    for one in gc.get_objects():
        if not issubclass(type(one), kinds) or id(one) in saved:
            continue
        name = type(one).__name__
        if isinstance(one, SCHEDULERS) and id(getattr(one, "optimizer", None)) in scheduled:
            yield (
                "scheduler_not_saved",
                (
                    f"{name} sets the learning rate but is not saved, so a restart would begin its schedule again. "
                    "Pass it to attach(extra={'scheduler': scheduler})"
                ),
            )
        elif unclaimed.intersection(map(id, getattr(one, "parameters", ()))):
            yield (
                "optimizer_not_saved",
                (
                    f"{name} updates parameters of the network but is not saved, so a restart would lose its state. "
                    "Pass it to attach(extra={'optimizer': optimizer}), or, in a new job, pass all optimizers in a list"
                ),
            )
