"""Notify a checkpointer before a storage is resized.

Offloaders free weights and optimizer state with `untyped_storage().resize_(0)`, often right after `ckpt.step()`. No
reference keeps that memory alive, so a snapshot that still reads it must finish first.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakSet

import torch

from baft_torch._util.patching import patch_attribute

__all__ = ["ResizeHook"]

_HOOKS: WeakSet[ResizeHook] = WeakSet()
_UNPATCH: list[Callable[[], None]] = []


class ResizeHook:
    """Calls `before_resize(storage)` in `UntypedStorage.resize_()`, until it is removed or garbage collected."""

    def __init__(self, before_resize: Callable[[torch.UntypedStorage], None]) -> None:
        self.before_resize = before_resize
        _HOOKS.add(self)
        if not _UNPATCH:
            _UNPATCH.append(_patch())

    def remove(self) -> None:
        """Stop the calls. Removing the last hook restores the original method."""
        _HOOKS.discard(self)
        if _UNPATCH and not _HOOKS:
            _UNPATCH.pop()()


def _patch() -> Callable[[], None]:
    original = torch.UntypedStorage.resize_

    def resize_(self: torch.UntypedStorage, *args: Any, **kwargs: Any) -> Any:
        for hook in tuple(_HOOKS):
            hook.before_resize(self)
        return original(self, *args, **kwargs)

    return patch_attribute(torch.UntypedStorage, "resize_", resize_)
