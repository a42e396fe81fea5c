"""Make the workers of a StatefulDataLoader copy the state that they send, before they load the next batch.

A worker puts its state into a queue, whose thread pickles it later. If `state_dict()` returns a list that the dataset
goes on to change, as torchtitan's token buffer is, a checkpoint then mixes two positions, and a resume repeats samples.
Only the values that torchdata has found changed are copied, because the rest may be large.
"""

from __future__ import annotations

import sys
from copy import deepcopy
from functools import cache
from typing import Any

__all__ = ["patch_worker_states"]

_IMMUTABLE = frozenset((int, float, bool, str, bytes))


def patch_worker_states() -> None:
    """Patch torchdata, if it is loaded. Call this in a worker, or before the workers are forked."""
    _patch(getattr(sys.modules.get("torchdata.stateful_dataloader.worker"), "_IncrementalWorkerState", None))


@cache
def _patch(owner: Any) -> None:
    if (original := getattr(owner, "generate_delta", None)) is not None:
        owner.generate_delta = lambda *args, **kwargs: _copy(original(*args, **kwargs))


def _copy(value: Any) -> Any:
    """Copy like `deepcopy`, which is slow for long lists of tokens."""
    if type(value) is dict:
        return {key: _copy(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(value if _IMMUTABLE.issuperset(map(type, value)) else map(_copy, value))
    return deepcopy(value)
