"""When an update begins: hooks of MindSpore's optimizers where they fire, and the optimizers' own count of updates.

In PYNATIVE mode an optimizer's forward hooks fire. In GRAPH mode none does; there `_gate.py` has an operation in the
graph tell. Either may stay silent (an optimizer called inside a function that was compiled), so what counts updates is
a parameter that nearly every optimizer counts up by itself, in whatever mode (`global_step`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from baft_mindspore._framework import in_compiled
from baft_mindspore._optimizers import unwrap

__all__ = ["OptimizerUpdates"]

COUNTS = ("global_step", "state_step", "step_t")
"""What optimizers call their count of updates; each has one of them, or none."""


class OptimizerUpdates:
    """What `baft_client.loop.Updates` asks for. `fence` is called before an update begins, and must not raise."""

    def __init__(
        self, optimizers: Sequence[Any], fence: Callable[[], None], *, hooks: bool, device: bool = False
    ) -> None:
        """`hooks`: in PYNATIVE mode, where they fire. `device`: the count lies on a device."""
        self.hooked = False
        self.twice = False
        """A gate has fired twice since `forget()`: nobody knows what it stands in front of. Hooks fire before each
        update; how many of those a loop has between two boundaries is its own business."""
        self._fence = fence
        inner = [one for optimizer in optimizers for one in unwrap(optimizer)]
        counts = [getattr(one, name) for one in inner for name in COUNTS if hasattr(one, name)]
        self._steps = list({id(count): count for count in counts}.values())  # a wrapper may share its optimizer's
        self._device = device
        self._views: list[Any] = []
        """Of the counts, in host memory: reading a parameter waits for all that was launched, and within a launch for
        ever."""
        self.uncounted = not counts or len(counts) < len(inner)
        """Some optimizer has no such count. Then nobody can tell a step without an update from one whose update no hook
        saw."""
        self.counting = not self.uncounted and all(_of_mindspore(optimizer) for optimizer in optimizers)
        """The optimizers count their updates: the count rose in the last step in which an update was seen to begin.
        Those of MindSpore do so from the start, which matters where loss scaling begins with overflows."""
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
        """Updates begun since the job began, of all optimizers together."""
        if self.uncounted:
            return self._counted
        views = [step.asnumpy() for step in self._steps] if self._device else self._views
        return sum(int(view.reshape(-1)[0]) for view in views)

    def refresh(self) -> None:
        """Locate the step counters again, since assignment may reallocate them. Waits for launched kernels."""
        if not self._device:
            self._views = [step.asnumpy() for step in self._steps]

    @property
    def inside(self) -> bool:
        """An update has begun and not ended."""
        return bool(self._open)

    def learn(self, before: int) -> None:
        """At a boundary: `before` is what `updates` said at the one before."""
        if self.hooked:
            self.counting = not self.uncounted and self.updates > before

    def forget(self) -> None:
        """A boundary: no hook has fired since."""
        self.hooked = self.twice = False
        self._fired.clear()
        self._open.clear()

    def by_hand(self) -> None:
        """An update of which only `ckpt.fence()` told."""
        self._counted += 1

    def resumed(self, updates: int) -> None:
        """The state is loaded, and there were so many updates until then."""
        self._counted = updates

    def begins(self, optimizer: int) -> None:
        """An update of that optimizer begins. Raises nothing: it is called from within a step."""
        self._fence()
        self.twice |= optimizer in self._fired and not self._handles
        self._fired.add(optimizer)
        self.hooked = True
        self._counted += 1

    def remove(self) -> None:
        """Take the hooks away."""
        for handle in self._handles:
            handle.remove()
        self._handles.clear()

    def _before(self, number: int) -> Callable[..., None]:
        def before(cell: Any, inputs: Any) -> None:
            if in_compiled():  # @jit.cond: True
                return  # MindSpore compiles the hooks of what is called in a compiled function
            begins()

        def begins() -> None:
            self.begins(number)
            self._open.add(number)

        return before

    def _after(self, number: int) -> Callable[..., None]:
        def after(cell: Any, inputs: Any, outputs: Any) -> None:
            if in_compiled():  # @jit.cond: True
                return
            ends()

        def ends() -> None:
            self._open.discard(number)

        return after


def _of_mindspore(optimizer: Any) -> bool:
    """Whether its update is MindSpore's own code, not that of a class derived from it."""
    return str(type(optimizer).construct.__module__).startswith("mindspore.nn.optim.")
