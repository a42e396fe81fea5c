"""Count optimizer updates on an accelerator, where reading a tensor waits for all launched work."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any

from baft_client.device.runtime import ComputeStream
from baft_mindspore._state.updates import OptimizerUpdates
from baft_mindspore._util.framework import OPTIMIZERS

__all__ = ["DeviceUpdates"]


class DeviceUpdates(OptimizerUpdates):
    """Counts updates on the host, and reads the witnesses on the device only on request.

    `updates` is the value of the last `read` plus the hooks that have fired since. That count is *exact* while
    MindSpore's own optimizers with counters are called in PYNATIVE mode, every one of them in every step, and the last
    read agreed with it. Otherwise an update may have run inside a compiled function, or been skipped after an overflow.
    """

    def __init__(
        self,
        optimizers: Sequence[Any],
        local: Collection[int],
        fence: Callable[[], None],
        compute: ComputeStream,
        *,
        hooks: bool,
    ) -> None:
        super().__init__(optimizers, local, fence, hooks=hooks)
        self._compute = compute
        self._hooks_can_count = hooks and all(map(_counts_every_call, optimizers))
        self._exact = False
        self._first_optimizer = -1
        """The optimizer that started the first update of the latest step that had one."""
        self._unread_boundary: tuple[dict[int, Any], list[int]] | None = None
        """Copies of the witnesses' tensors at the last step boundary, and the updates announced by then."""
        self._at_boundary: int | None = None
        """The update count that those copies showed, once they are read."""
        self._read_at_boundary = False

    @property
    def updates(self) -> int:
        """Return the number of updates as counted on the host. Safe to call from any thread."""
        with self._lock:
            return self._total + sum(self._announced)

    @property
    def is_exact(self) -> bool:
        """Return True if `read` would not change `updates`."""
        return self._exact or not self.has_witnesses

    def read(self) -> int:
        """Wait for the device and correct `updates` from the witnesses. Raises Degraded or RuntimeError."""
        if not self.has_witnesses:
            return self.updates
        self._compute.synchronize()
        expected, all_fired = self.updates, all(self._announced)
        self._read_boundary()
        self._advance(self._read_tensors(), self._announced)
        if self._hooks_can_count and all_fired:
            self._exact = all(witness.is_exact for witness in self._witnesses)
        self._exact &= self.updates == expected
        self._read_at_boundary = True
        return self.updates

    def at_boundary(self, counted: int) -> int:
        """Return the number of updates at the last step boundary, where `updates` was `counted`. May wait."""
        self._read_boundary()
        return counted if self._at_boundary is None else self._at_boundary

    def keep_boundary(self) -> None:
        """Keep the witnesses' values for `at_boundary`, without waiting for the device or reading from it."""
        self._unread_boundary = self._at_boundary = None
        if not (self.is_exact or self._read_at_boundary):
            self._unread_boundary = {id(one): _copy(one) for one in self._tensors()}, list(self._announced)

    def _read_boundary(self) -> None:
        if self._unread_boundary is not None:
            copies, announced = self._unread_boundary
            values = {key: one.asnumpy() if hasattr(one, "asnumpy") else one for key, one in copies.items()}
            self._advance(lambda tensor: values[id(tensor)], announced)
            self._unread_boundary, self._at_boundary = None, self._total

    def end_step(self) -> None:
        """Stop relying on the host's count if an optimizer's hook did not fire in the step that has ended."""
        self._exact &= len(self._fired) == len(self._groups)

    def forget(self) -> None:
        """See `OptimizerUpdates`."""
        super().forget()
        self._read_at_boundary = False

    def by_hand(self) -> None:
        """See `OptimizerUpdates`."""
        super().by_hand()
        self._exact = False

    def on_update_begin(self, optimizer: int) -> None:
        """See `OptimizerUpdates`."""
        if not self._fired:
            # If the usual first optimizer did not come first, it may have run inside a compiled function.
            self._exact &= optimizer == self._first_optimizer
            self._first_optimizer = optimizer
        super().on_update_begin(optimizer)


def _counts_every_call(optimizer: Any) -> bool:
    """Return True for MindSpore's own optimizers. A wrapper or a subclass may skip an announced update."""
    return isinstance(optimizer, OPTIMIZERS) and str(type(optimizer).construct.__module__).startswith("mindspore.")


def _copy(tensor: Any) -> Any:
    """Copy a tensor where it is. An operation on one in host memory would move it to the device."""
    return tensor.asnumpy().copy() if str(tensor.device).startswith("CPU") else tensor + 0
