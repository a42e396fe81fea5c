"""Find the saved LR schedulers that drive the attached optimizers."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any

from torch import nn
from torch.optim import Optimizer

__all__ = ["saved_schedulers"]

_MAX_DEPTH = 6
_MAX_CHILDREN = 100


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
