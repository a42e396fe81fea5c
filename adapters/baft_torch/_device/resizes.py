"""Keep the memory of a storage in place while a snapshot reads it by pointer, without getting in an offloader's way.

A reference to a storage does not keep its memory alive. Offloaders free it with `untyped_storage().resize_(0)`, often
right after `ckpt.step()`, and `share_memory_()` moves it. These methods are wrapped to finish the snapshot first.

Operators such as `Tensor.resize_()` reallocate a storage in C++, where no hook runs. In host memory that would crash
the copy engine, so such storages are *locked*: the operators raise, and only the wrapped `resize_()` unlocks them.
Device memory stays mapped in the caching allocator, and the mutation check drops the snapshot.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import cache, wraps
from typing import Any
from weakref import WeakSet

import torch

__all__ = ["ResizeHook", "lock_storage"]

_HOOKS: WeakSet[ResizeHook] = WeakSet()
_LOCKED: WeakSet[torch.UntypedStorage] = WeakSet()


class ResizeHook:
    """Runs each reallocation from Python inside `guard(storage)`, until it is removed or garbage collected."""

    def __init__(self, guard: Callable[[torch.UntypedStorage], AbstractContextManager[None] | None]) -> None:
        """Install the hook. `guard` runs in the thread that reallocates, and returns None for unrelated storages."""
        self.guard = guard
        _patch()
        _HOOKS.add(self)

    def remove(self) -> None:
        """Stop the calls."""
        _HOOKS.discard(self)


def lock_storage(storage: torch.UntypedStorage) -> None:
    """Make a CPU storage non-resizable. From Python, the only way to do so is to share it with NumPy."""
    if storage.device.type == "cpu" and storage.resizable():
        _patch()
        _as_bytes(storage).numpy()
        _LOCKED.add(storage)


def _as_bytes(storage: torch.UntypedStorage) -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage)


@cache
def _patch() -> None:
    """Wrap the methods for the rest of the process, since storages stay locked after a checkpointer is closed."""
    kind: Any = torch.UntypedStorage
    kind.resize_ = _guarded(_unlocking(kind.resize_))
    kind._share_fd_cpu_ = _guarded(kind._share_fd_cpu_)
    kind._share_filename_cpu_ = _guarded(kind._share_filename_cpu_)
    os.register_at_fork(after_in_child=_HOOKS.clear)


def _guarded(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def guarded(self: torch.UntypedStorage, *args: Any, **kwargs: Any) -> Any:
        guards = [guard for hook in tuple(_HOOKS) if (guard := hook.guard(self)) is not None]
        if not guards:
            return method(self, *args, **kwargs)
        with ExitStack() as stack:
            for guard in guards:
                stack.enter_context(guard)
            return method(self, *args, **kwargs)

    return guarded


def _unlocking(resize: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(resize)
    def resize_(self: Any, size: int) -> Any:
        if self not in _LOCKED or self.is_shared() or not hasattr(self, "_swap_data_ptr_"):  # older torch lacks it
            return resize(self, size)
        # The flag cannot be cleared, but it moves with the memory. Allocate first, so that a failure changes nothing.
        old = _as_bytes(self)
        new = torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=old.is_pinned())
        kept = min(size, len(old))
        new[:kept] = old[:kept]
        self._swap_data_ptr_(torch.empty(0, device="cpu").untyped_storage())  # sizes must be equal, or one zero
        self._swap_data_ptr_(new.untyped_storage())
        _LOCKED.discard(self)
        return self

    return resize_
