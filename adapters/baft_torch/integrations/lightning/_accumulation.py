"""Detect gradient accumulation that spans the steps of other optimizers under manual optimization.

With `zero_grad(set_to_none=False)`, the gradients have to be read. On an accelerator, that makes the host wait after
every batch.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from baft_torch._device.tensors import has_nonzero_gradients

__all__ = ["ManualAccumulation"]


class ManualAccumulation:
    """Tracks whether one of several optimizers holds gradients that a checkpoint would lose.

    Gradients count only for an optimizer that clears them after its step. Other optimizers clear them before the
    backward pass, so what is left between batches is never used.
    """

    def __init__(self, optimizers: Sequence[Any], cleanup: ExitStack) -> None:
        self._optimizers = optimizers if len(optimizers) > 1 else ()
        self._stepped: set[Any] = set()
        self._clears_after_step = dict.fromkeys(self._optimizers, True)
        for optimizer in self._optimizers:
            handle = optimizer.register_step_post_hook(lambda each, args, kwargs: self._stepped.add(each))
            cleanup.callback(handle.remove)

    def in_progress(self) -> bool:
        """Return True if an optimizer is accumulating. Call it once after every batch."""
        idle = [each for each in self._optimizers if each not in self._stepped]
        while self._stepped:
            optimizer = self._stepped.pop()
            self._clears_after_step[optimizer] = not has_nonzero_gradients(optimizer)
        return any(self._clears_after_step[each] and has_nonzero_gradients(each) for each in idle)
