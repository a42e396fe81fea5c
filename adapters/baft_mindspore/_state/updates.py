"""Detect and count the updates of MindSpore optimizers.

In PYNATIVE mode, an optimizer's forward hooks signal an update. In GRAPH mode they do not fire, and the graph operation
in `_gate.py` signals it instead. Either can miss an update, for example if the optimizer is called inside a compiled
function. Updates are therefore counted with the step parameter (`global_step`) that nearly every optimizer increments
in both modes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from baft_mindspore._state.optimizers import unwrap
from baft_mindspore._util.framework import is_compiling

__all__ = ["OptimizerUpdates"]

STEP_ATTRIBUTES = ("global_step", "state_step", "step_t")
"""Names that optimizers use for their update counter. Each has at most one of them."""


class OptimizerUpdates:
    """Implements the update tracking of `baft_client.loop`. `fence` is called before each update and must not raise."""

    def __init__(self, optimizers: Sequence[Any], fence: Callable[[], None], *, hooks: bool) -> None:
        """Install forward hooks if `hooks` is True (PYNATIVE mode)."""
        self.hooked = False
        self.fired_twice = False
        """True if a gate fired twice in this step, so it is unknown which update it guards.

        This does not apply to hooks: they fire before every update, so a step may have any number of updates.
        """
        self._fence = fence
        inner = [one for optimizer in optimizers for one in unwrap(optimizer)]
        counts = [getattr(one, name) for one in inner for name in STEP_ATTRIBUTES if hasattr(one, name)]
        self._steps = list({id(count): count for count in counts}.values())  # a wrapper may share its optimizer's
        self._views: list[Any] = []
        """NumPy views of the counters. Reading a parameter waits for all launched work, which deadlocks inside a
        launch.
        """
        self.lacks_counter = not counts or len(counts) < len(inner)
        """True if some optimizer has no counter. A step without an update then looks like one whose update no hook
        saw.
        """
        self.counter_trusted = not self.lacks_counter and all(_is_builtin(optimizer) for optimizer in optimizers)
        """True if the counters work: they increased in the last step in which an update was seen.

        MindSpore's own optimizers are trusted from the start, which matters if loss scaling begins with overflows.
        """
        self._counted = 0
        self._fired: set[int] = set()
        self._open: set[int] = set()
        self._handles: list[Any] = []
        self.refresh()
        if hooks:
            for number, optimizer in enumerate(optimizers):
                self._handles.append(optimizer.register_forward_pre_hook(self._before(number)))
                self._handles.append(optimizer.register_forward_hook(self._after(number)))

    @property
    def updates(self) -> int:
        """Return the number of updates started since the job began, summed over all optimizers."""
        if self.lacks_counter:
            return self._counted
        return sum(int(view.reshape(-1)[0]) for view in self._views)

    def refresh(self) -> None:
        """Locate the step counters again, since assignment may reallocate them. Waits for launched kernels."""
        self._views = [step.asnumpy() for step in self._steps]

    @property
    def inside(self) -> bool:
        """Return True if an update has started but not finished."""
        return bool(self._open)

    def check_counter(self, before: int) -> None:
        """Check at a step boundary that the counters increased. `before` is `updates` at the previous boundary."""
        if self.hooked:
            self.counter_trusted = not self.lacks_counter and self.updates > before

    def forget(self) -> None:
        """Reset the per-step flags at a step boundary."""
        self.hooked = self.fired_twice = False
        self._fired.clear()
        self._open.clear()

    def by_hand(self) -> None:
        """Count an update that was announced only by `ckpt.fence()`."""
        self._counted += 1

    def resumed(self, updates: int) -> None:
        """Set the update count to that of the loaded checkpoint."""
        self._counted = updates

    def on_update_begin(self, optimizer: int) -> None:
        """Handle the start of an update by the optimizer with this index. It runs inside a step and never raises."""
        self._fence()
        self.fired_twice |= optimizer in self._fired and not self._handles
        self._fired.add(optimizer)
        self.hooked = True
        self._counted += 1

    def remove(self) -> None:
        """Remove the hooks."""
        for handle in self._handles:
            handle.remove()
        self._handles.clear()

    def _before(self, number: int) -> Callable[..., None]:
        def before(cell: Any, inputs: Any) -> None:
            if is_compiling():  # @jit.cond: True
                return  # MindSpore also compiles the hooks of cells that a compiled function calls
            begins()

        def begins() -> None:
            self.on_update_begin(number)
            self._open.add(number)

        return before

    def _after(self, number: int) -> Callable[..., None]:
        def after(cell: Any, inputs: Any, outputs: Any) -> None:
            if is_compiling():  # @jit.cond: True
                return
            ends()

        def ends() -> None:
            self._open.discard(number)

        return after


def _is_builtin(optimizer: Any) -> bool:
    """Return True if the optimizer's update is MindSpore's own code and not a subclass's override."""
    return str(type(optimizer).construct.__module__).startswith("mindspore.nn.optim.")
