"""Advance a lost rank's auxiliary state to the survivors' step. Does no I/O.

A value follows the survivors that had the same value at the older step, as a learning rate does. Any other value stays
as it was, and is stale if the survivors' counterparts have changed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from baftd.checkpoint.serialization.state_tree import TreeTensor, encode
from baftd.convert.tables import FUSED_PREFIX

Changes = Sequence[tuple[Any, Any]]
"""The survivors' counterparts of a value, each at the older and at the newer step."""

_UNKNOWN = object()
_INDIVISIBLE = ("rng", "loader", "loader_workers", "other_loaders")
_POSITION_ONLY = ("batch_probes", "batch_seek", "entered_epoch", "read_ahead_rng")
"""Keys that are valid only at the saved data position."""


class AdvancedState:
    """The new auxiliary state of one lost rank, and the paths of the values in it that are stale."""

    def __init__(self, own: dict[str, Any], changes: Changes) -> None:
        self.stale: list[str] = []
        self.unusable: list[str] = []
        """Stale tensors, and stale optimizer options, with which the ranks' dense weights would drift apart."""
        self.state = {
            key: self._advance(value, _children(changes, key), key)
            for key, value in own.items()
            if key not in _POSITION_ONLY or _follow(value, _children(changes, key)) is not _UNKNOWN
        }

    def _advance(self, own: Any, changes: Changes, path: str) -> Any:
        if (followed := _follow(own, changes)) is not _UNKNOWN:
            return followed
        if path == "batches":
            return self._advance_position(own, changes)
        if isinstance(own, dict) and path not in _INDIVISIBLE:
            return {key: self._advance(value, _children(changes, key), f"{path}.{key}") for key, value in own.items()}
        if type(own) in (list, tuple) and path not in _INDIVISIBLE:
            # Ranks have one parameter group for each of their kernels, so positions do not correspond.
            alike = [(old, new) for old, new in changes if type(old) is type(new) is type(own) and len(old) == len(new)]
            items = [pair for old, new in alike for pair in zip(old, new, strict=True)]
            return type(own)(self._advance(item, items, path) for item in own)
        is_unusable = isinstance(own, TreeTensor) or path.startswith("optimizers")
        (self.unusable if is_unusable else self.stale).append(path)
        return own

    def _advance_position(self, own: dict[str, Any], changes: Changes) -> dict[str, Any]:
        """Move `ckpt.batches()` to the survivors' batch, so that all ranks reach the end of the data together."""
        moved = {key: _follow(value, _children(changes, key)) for key, value in own.items()}
        if moved["epoch"] is _UNKNOWN or moved["index"] is _UNKNOWN:
            self.stale.append("batches")
            return own
        # A resume finds the batch by its number. The RNG state from the epoch's start gives it the same order.
        return {key: value for key, value in moved.items() if value is not _UNKNOWN}


def _follow(own: Any, changes: Changes) -> Any:
    """Return what the survivors show that `own` has become, or `_UNKNOWN`."""
    before = encode(own)
    successors = {encode(new): new for old, new in changes if encode(old) == before}
    if len(successors) == 1:
        return successors.popitem()[1]
    return own if changes and all(encode(old) == encode(new) for old, new in changes) else _UNKNOWN


def _children(changes: Changes, key: Any) -> Changes:
    """Return the changes under `key`. A table that no survivor has is compared with their other tables."""
    dicts = [(old, new) for old, new in changes if isinstance(old, dict) and isinstance(new, dict)]
    found = [(old[key], new[key]) for old, new in dicts if key in old and key in new]
    if found or not str(key).startswith(FUSED_PREFIX):
        return found
    return [(old[name], new[name]) for old, new in dicts for name in old.keys() & new if name.startswith(FUSED_PREFIX)]
