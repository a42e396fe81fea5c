"""Count optimizer updates on an accelerator, where reading a step counter waits for all launched work."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from baft_client.device.runtime import ComputeStream
from baft_mindspore._state.updates import OptimizerUpdates
from baft_mindspore._util.framework import OPTIMIZERS

__all__ = ["DeviceUpdates"]


class DeviceUpdates(OptimizerUpdates):
    """Counts updates on the host, and reads the counters on the device only on request.

    `updates` is the value of the last `read` plus the hooks that have fired since. That count is *exact* while
    MindSpore's own optimizers are called in PYNATIVE mode, every one of them in every step, and the last read agreed
    with it. Otherwise an update may have run inside a compiled function, or been skipped after an overflow.
    """

    def __init__(
        self, optimizers: Sequence[Any], fence: Callable[[], None], compute: ComputeStream, *, hooks: bool
    ) -> None:
        super().__init__(optimizers, fence, hooks=hooks)
        self._compute = compute
        self._optimizer_count = len(optimizers)
        self._hooks_can_count = hooks and all(map(_counts_every_call, optimizers))
        self._exact = False
        self._offset = 0
        """The counters' total minus the host's count, at the last read."""
        self._last_read = 0
        self._fired_since_read: set[int] = set()
        self._first_optimizer = -1
        """The optimizer that started the first update of the latest step that had one."""
        self._boundary_copies: list[Any] | None = None
        """Copies of the counters at the last step boundary, or None if `updates` was exact there."""
        self._read_at_boundary = False

    @property
    def updates(self) -> int:
        """Return the number of updates as counted on the host. Safe to call from any thread."""
        return self._offset + self._counted

    @property
    def is_exact(self) -> bool:
        """Return True if `read` would not change `updates`."""
        return self._exact or self.lacks_counter

    def read(self) -> int:
        """Wait for the device and correct `updates` from the counters. Raises Degraded or RuntimeError."""
        if self.lacks_counter:
            return self.updates
        self._compute.synchronize()
        actual = _total(self._steps)
        if self._fired_since_read:
            self.counter_trusted = actual > self._last_read
        if self._hooks_can_count and len(self._fired_since_read) == self._optimizer_count:
            self._exact = True
        self._exact &= actual == self.updates
        self._fired_since_read.clear()
        self._offset, self._last_read, self._read_at_boundary = actual - self._counted, actual, True
        return actual

    def at_boundary(self, counted: int) -> int:
        """Return the counters' total at the last step boundary, where `updates` was `counted`. May wait."""
        return counted if self._boundary_copies is None else _total(self._boundary_copies)

    def keep_boundary(self) -> None:
        """Keep the counters' values for `at_boundary`, without waiting for the device or reading from it."""
        known = self.is_exact or self._read_at_boundary
        self._boundary_copies = None if known else [_copy(step) for step in self._steps]

    def refresh(self) -> None:
        """Do nothing: there are no views of the counters."""

    def check_counter(self, before: int) -> None:
        """Stop relying on the host's count if an optimizer's hook did not fire in the step that has ended."""
        self._exact &= len(self._fired) == self._optimizer_count

    def forget(self) -> None:
        """See `OptimizerUpdates`."""
        super().forget()
        self._read_at_boundary = False

    def by_hand(self) -> None:
        """See `OptimizerUpdates`."""
        super().by_hand()
        self._exact = False

    def resumed(self, updates: int) -> None:
        """See `OptimizerUpdates`."""
        super().resumed(updates)
        self.read()

    def on_update_begin(self, optimizer: int) -> None:
        """See `OptimizerUpdates`."""
        if not self._fired:
            # If the usual first optimizer did not come first, it may have run inside a compiled function.
            self._exact &= optimizer == self._first_optimizer
            self._first_optimizer = optimizer
        super().on_update_begin(optimizer)
        self._fired_since_read.add(optimizer)


def _counts_every_call(optimizer: Any) -> bool:
    """Return True for MindSpore's own optimizers. A wrapper or a subclass may skip an announced update."""
    return isinstance(optimizer, OPTIMIZERS) and str(type(optimizer).construct.__module__).startswith("mindspore.")


def _copy(counter: Any) -> Any:
    """Copy a counter where it is. An operation on one in host memory would move it to the device."""
    return counter.asnumpy().copy() if str(counter.device).startswith("CPU") else counter + 0


def _total(counters: Sequence[Any]) -> int:
    return sum(int((one.asnumpy() if hasattr(one, "asnumpy") else one).reshape(-1)[0]) for one in counters)
