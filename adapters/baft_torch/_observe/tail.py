"""Detect the end of a backward pass and the start of a forward pass with torch hooks.

A hook on the parameter that receives the first gradient queues an autograd callback, which runs when the whole graph is
done. DDP queues its own callback later, when its last bucket is ready, and waits for the reductions in it. Ours
therefore marks the end of computation, before DDP's wait.

Which parameters come first is learned. During a learning step every parameter has the hook; afterwards only those that
came first in some pass keep it. A step in which no hook fires is followed by another learning step.

Activation checkpointing with `use_reentrant=True` runs nested backward passes, and the end of each is reported.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import nn

from baft_client.process._work_between_steps import note_progress

__all__ = ["BackwardEndHook", "ForwardBeginHook"]

MAX_RETRY_STEPS = 64
"""Maximum number of steps between learning steps if no hook ever fires, because gradients arrive by other means."""

_Hook = Any


class BackwardEndHook:
    """Calls `on_begin` at the first gradient of a backward pass and `on_end` when the pass is done.

    Both run in the thread that executes the pass, and must not raise.
    """

    def __init__(
        self, params: Iterable[torch.Tensor], on_begin: Callable[[], None], on_end: Callable[[], None]
    ) -> None:
        self._params = [each for each in params if each.is_leaf]
        self._on_begin, self._on_end = on_begin, on_end
        self._hooks: dict[int, _Hook] = {}
        self._first: dict[int, torch.Tensor] = {}
        self._running = False
        self._learning = False
        self._passes = 0
        self._idle_steps, self._retry_steps = 0, 1
        if self._params:
            self._learn()

    def abandon(self) -> None:
        """Reset at the start of a forward pass, since a backward pass that raised never reports its end."""
        self._running = False

    def step_ended(self) -> None:
        """Handle the start of an update: keep the learned hooks, or learn again if no backward pass was seen."""
        passes, self._passes, self._running = self._passes, 0, False
        if not self._params:
            return
        if passes:
            self._idle_steps, self._retry_steps = 0, 1
            if self._learning:
                self._keep_first()
            return
        self._idle_steps += 1
        if self._learning:  # no hook fired at all: retry with exponential backoff
            self.remove()
            self._retry_steps = min(MAX_RETRY_STEPS, 2 * self._retry_steps)
        elif self._idle_steps >= self._retry_steps:
            self._learn()

    def remove(self) -> None:
        """Remove all hooks."""
        self._learning = False
        hooks, self._hooks = self._hooks, {}
        for hook in hooks.values():
            hook.remove()

    def _learn(self) -> None:
        self.remove()
        self._learning, self._idle_steps = True, 0
        self._first.clear()
        register: Any = torch.Tensor.register_post_accumulate_grad_hook
        self._hooks = {id(each): register(each, self._on_gradient) for each in self._params if each.requires_grad}

    def _keep_first(self) -> None:
        self._learning = False
        for key in [key for key in self._hooks if key not in self._first]:
            self._hooks.pop(key).remove()

    def _on_gradient(self, param: torch.Tensor) -> None:
        if self._running or torch.compiler.is_compiling():
            return
        self._running = True
        self._on_begin()
        if self._learning:
            self._first[id(param)] = param
        try:
            torch.autograd.Variable._execution_engine.queue_callback(self._on_pass_end)
        except RuntimeError:  # called by a framework's own code after the pass
            self._on_pass_end()

    def _on_pass_end(self) -> None:
        self._running = False
        self._passes += 1
        self._on_end()


class ForwardBeginHook:
    """Calls `on_begin` before each module's forward pass, unless the module is compiled as a whole.

    The call also counts as progress for `baftd run`.
    """

    def __init__(self, modules: Iterable[nn.Module], on_begin: Callable[[], None], *, prepend: bool = False) -> None:
        self._modules = list(modules)
        self._handles = [
            module.register_forward_pre_hook(_ForwardHook(on_begin), prepend=prepend) for module in self._modules
        ]
        for module in self._modules:
            vars(module).setdefault("__getstate__", partial(_state_without_hooks, module))

    def remove(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()
        self._handles.clear()
        for module in self._modules:
            is_hooked = any(isinstance(hook, _ForwardHook) for hook in module._forward_pre_hooks.values())
            if not is_hooked and getattr(vars(module).get("__getstate__"), "func", None) is _state_without_hooks:
                del vars(module)["__getstate__"]
        self._modules.clear()


def _state_without_hooks(module: nn.Module) -> object:
    """Return what `module` would pickle without baftd. A hook would make `torch.load` refuse it by default."""
    state = type(module).__getstate__(module)  # type: ignore[no-untyped-call]
    if isinstance(state, dict) and "_forward_pre_hooks" in state:
        hooks = state["_forward_pre_hooks"].items()
        state = {name: value for name, value in state.items() if name != "__getstate__"}
        state["_forward_pre_hooks"] = OrderedDict(each for each in hooks if not isinstance(each[1], _ForwardHook))
    return state


class _ForwardHook:
    """A forward pre-hook that becomes a no-op in a copy that is made without the module's `__getstate__`.

    The copy gets `{}.get` instead, which returns the arguments unchanged when it is called as a hook.
    """

    def __init__(self, on_begin: Callable[[], None]) -> None:
        self._on_begin = on_begin

    def __call__(self, module: nn.Module, args: tuple[Any, ...]) -> None:
        if not torch.compiler.is_compiling():
            note_progress()
            self._on_begin()

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        return getattr, ({}, "get")
