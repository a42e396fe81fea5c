"""Detect the start and end of optimizer updates with torch's global step hooks.

torch calls global hooks before instance hooks, including in compiled steps. An update with a closure starts when the
closure first returns, because until then it only computes the loss.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import wraps
from types import MethodType
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from baft_torch._util.patching import override_method

__all__ = ["UpdateHooks"]


class UpdateHooks:
    """Counts the updates of the attached optimizers and calls `fence` before each one. `fence` must not raise."""

    def __init__(self, optimizers: Sequence[Any], fence: Callable[[], None], wrappers: Sequence[Any] = ()) -> None:
        """Install the hooks. Updates inside the hooked `step()` of one of `wrappers` count as one."""
        self.updates = 0
        """Number of updates started, summed over all attached optimizers."""
        self.calls = 0
        """Like `updates`, but also counts each optimizer that a wrapper steps."""
        self.hooked = False
        """True if a hook has fired since the last step boundary."""
        self._wrappers = {id(wrapper) for wrapper in wrappers}
        self._ids = {id(optimizer) for optimizer in optimizers} | self._wrappers
        self._open: set[int] = set()
        # In a compiled optimizer step, Dynamo would otherwise trace the copies that the barrier enqueues.
        self._fence: Callable[[], None] = torch.compiler.disable(fence)  # type: ignore[no-untyped-call]
        self._handles = [
            register_optimizer_step_pre_hook(self._before),
            register_optimizer_step_post_hook(self._after),
        ]
        # torch adds its hooks to step() in Optimizer.__init__(), which a subclass may not have called.
        self._undo = [
            override_method(each, "step", self._hooked_step(each))
            for each in optimizers
            if id(each) not in self._wrappers and not hasattr(each, "_optimizer_step_pre_hooks")
        ]

    def _hooked_step(self, optimizer: Any) -> MethodType:
        original = optimizer.step

        @wraps(original)
        def step(*args: Any, **kwargs: Any) -> Any:
            args, kwargs = self._before(optimizer, args, kwargs) or (args, kwargs)
            result = original(*args[1:], **kwargs)
            self._after(optimizer, args, kwargs)
            return result

        return MethodType(step, optimizer)

    @property
    def inside(self) -> bool:
        """Return True if an update has started but not finished: the optimizer is running, or it raised."""
        return bool(self._open)

    def watches(self, optimizer: object) -> bool:
        """Return True for an attached optimizer, or a framework's proxy for one."""
        return id(optimizer) in self._ids or id(getattr(optimizer, "optimizer", None)) in self._ids

    @contextmanager
    def update(self) -> Iterator[None]:
        """Count the block as one update, however often it steps the optimizers. If it raises, the update stays open."""
        self._wrappers.add(id(self))
        self._begin(id(self))
        yield
        self._open.discard(id(self))

    def forget(self) -> None:
        """Reset the per-step flags at a step boundary."""
        self.hooked = False
        self._open.clear()

    def by_hand(self) -> None:
        """Count an update that was announced only by `ckpt.fence()`."""
        self.updates += 1

    def resumed(self, updates: int) -> None:
        """Set the update count to that of the loaded checkpoint."""
        self.updates = updates

    def remove(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()
        while self._undo:
            self._undo.pop()()

    def _before(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if id(optimizer) not in self._ids:
            return None
        if callable(kwargs.get("closure")):
            return args, {**kwargs, "closure": self._wrap_closure(id(optimizer), kwargs["closure"])}
        # args[0] is the optimizer itself
        if len(args) > 1 and callable(args[1]):
            return (args[0], self._wrap_closure(id(optimizer), args[1]), *args[2:]), kwargs
        self._begin(id(optimizer))
        return None

    def _wrap_closure(self, optimizer: int, closure: Callable[[], Any]) -> Callable[[], Any]:
        begun = False

        def wrapped() -> Any:
            nonlocal begun
            loss = closure()
            if not begun:
                begun = True
                self._begin(optimizer)
            return loss

        return wrapped

    def _begin(self, optimizer: int) -> None:
        self._fence()
        self.calls += 1
        if not self._wrappers or self._open.isdisjoint(self._wrappers):
            self.updates += 1
        self.hooked = True
        self._open.add(optimizer)

    def _after(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._open.discard(id(optimizer))
