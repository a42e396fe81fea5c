"""Find the saved LR schedulers that drive the attached optimizers."""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Mapping, Sequence
from itertools import islice
from typing import Any

from torch import nn
from torch.optim import Optimizer

from baft_client.introspect import is_user_class, static_attributes

__all__ = ["drives_optimizer", "holds_optimizer", "saved_schedulers"]

_MAX_DEPTH = 6
_MAX_CHILDREN = 100


def saved_schedulers(extra: Mapping[str, Any], optimizers: Sequence[Any]) -> dict[str, Any]:
    """Return the schedulers of `optimizers` in `extra` by path, including wrapped and nested ones."""
    ids = set(map(id, optimizers))
    found: dict[str, Any] = {}
    seen: set[int] = set()
    queue = deque((f"extra.{name}", value, 0, False) for name, value in extra.items() if not isinstance(value, dict))
    while queue:
        path, value, depth, may_be_trainer = queue.popleft()
        is_passed_over = isinstance(value, Optimizer) or (isinstance(value, nn.Module) and not may_be_trainer)
        if id(value) in seen or depth > _MAX_DEPTH or is_passed_over:
            continue
        seen.add(id(value))
        children: Any = ()
        if isinstance(value, dict):
            children = value.items()
        elif isinstance(value, list | tuple):
            children = enumerate(value)
        elif (may_be_trainer or hasattr(type(value), "state_dict")) and hasattr(value, "__dict__"):
            children = vars(value).items()
            is_scheduler = hasattr(type(value), "state_dict") and hasattr(value, "step")
            if is_scheduler and drives_optimizer(value, ids) and hasattr(value.optimizer, "param_groups"):
                found[path] = value
        # A callback of the script saves the parts of its trainer, which need not have a `state_dict()` itself.
        is_callback = not depth and is_user_class(type(value))
        queue.extend((f"{path}.{key}", child, depth + 1, is_callback) for key, child in islice(children, _MAX_CHILDREN))
    return found


def drives_optimizer(scheduler: object, optimizer_ids: Container[int]) -> bool:
    """Return whether `scheduler.optimizer` is one of the optimizers, or a wrapper of one, as in MMEngine."""
    optimizer = static_attributes(scheduler).get("optimizer")
    return id(optimizer) in optimizer_ids or holds_optimizer(optimizer, optimizer_ids)


def holds_optimizer(value: object, optimizer_ids: Container[int]) -> bool:
    """Return whether one of the optimizers is an attribute of `value`."""
    return any(id(each) in optimizer_ids for each in static_attributes(value).values())
