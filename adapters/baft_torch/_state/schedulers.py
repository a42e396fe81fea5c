"""Find the LR schedulers that drive the attached optimizers."""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

__all__ = ["live_schedulers", "saved_schedulers"]

_MAX_DEPTH = 6
_MAX_CHILDREN = 100


def live_schedulers(optimizers: Sequence[Any]) -> list[Any]:
    """Return every LRScheduler of `optimizers`. Scans the heap, because an optimizer does not know its schedulers."""
    ids = set(map(id, optimizers))
    # Unlike `gc.get_objects`, this changes no reference counts, so it is faster and copies no pages after a fork.
    referrers = gc.get_referrers(*optimizers)
    # A scheduler refers to its optimizer directly or through its `__dict__`. A module's globals are no such dict.
    namespaces = [
        each for each in referrers if type(each) is dict and "optimizer" in each and "__builtins__" not in each
    ]
    if namespaces:
        referrers += gc.get_referrers(*namespaces)
    found = {id(each): each for each in referrers if issubclass(type(each), LRScheduler)}.values()
    return [each for each in found if id(vars(each).get("optimizer")) in ids]


def saved_schedulers(extra: Mapping[str, Any], optimizers: Sequence[Any]) -> dict[str, Any]:
    """Return the schedulers of `optimizers` in `extra` by path, including wrapped and nested ones."""
    ids = set(map(id, optimizers))
    found: dict[str, Any] = {}
    seen: set[int] = set()
    queue = deque((f"extra.{name}", value, 0) for name, value in extra.items() if not isinstance(value, dict))
    while queue:
        path, value, depth = queue.popleft()
        if id(value) in seen or depth > _MAX_DEPTH or isinstance(value, Optimizer | nn.Module):
            continue
        seen.add(id(value))
        children: Any = ()
        if isinstance(value, dict):
            children = value.items()
        elif isinstance(value, list | tuple):
            children = enumerate(value)
        elif hasattr(type(value), "state_dict") and hasattr(value, "__dict__"):
            children = vars(value).items()
            if id(vars(value).get("optimizer")) in ids and hasattr(value, "step"):
                found[path] = value
        queue.extend((f"{path}.{key}", child, depth + 1) for key, child in islice(children, _MAX_CHILDREN))
    return found
