"""Report which updates a `GradScaler` applies and which it skips, without waiting for the device.

`GradScaler.step` is wrapped on the class, because frameworks create and hold their scalers in many places. For most
optimizers, the scaler decides on the host whether to call them. A fused optimizer is always called and decides on the
device, so its flag is copied to pinned memory and read at a later step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import cache, wraps
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch._compile import _disable_dynamo  # unlike torch.compiler.disable, it imports Dynamo only when called

from baft_torch._device.device_reads import DeviceReads, PinnedBuffers
from baft_torch._device.devices import ASYNCHRONOUS_TYPES
from baft_torch._observe.hooks import UpdateHooks
from baftd.checkpoint.model.overflows import OverflowTracker

__all__ = ["ScalerWatch"]

_NOT_ARRIVED = -1.0
"""Neither a flag nor a scale is negative."""
_WATCHES: WeakSet[ScalerWatch] = WeakSet()


class _Attempt(NamedTuple):
    step: int
    optimizer: int
    result: torch.Tensor | tuple[float, float]
    """Whether the gradients overflowed, and the scale."""
    reads: DeviceReads | None = None
    """Keeps the pinned memory of `result` lent."""


class ScalerWatch:
    """Tells `tracker` about the attempts to step the optimizers of `hooks`. `current_step` is the one in progress."""

    def __init__(self, tracker: OverflowTracker, hooks: UpdateHooks, current_step: Callable[[], int]) -> None:
        self._tracker = tracker
        self._hooks = hooks
        self._current_step = current_step
        self._pending: deque[_Attempt] = deque()
        self._has_attempted = False
        """Whether a scaler has made an attempt since the last step boundary."""
        self.attempted_last_step = False
        """Whether it has in the last finished step. That step is complete even if the update was skipped."""
        self._calls_at_boundary = 0
        self._counted_optimizer: int | None = None
        """The optimizer whose overflows are counted, so that one bad batch counts once."""
        self._is_inside = False
        for kind in _with_subclasses(torch.amp.grad_scaler.GradScaler):
            if "step" in vars(kind):
                _wrap_step(kind)
        _WATCHES.add(self)

    def record(self, *, overflowed: bool, read_scale: Callable[[], float], optimizer: int = 0) -> None:
        """Report an attempt whose outcome the host knows. The scale is read only after an overflow."""
        result = (1.0, read_scale()) if overflowed else (0.0, 0.0)
        self._add(_Attempt(self._current_step(), optimizer, result))

    def end_step(self) -> None:
        """Pass on the outcomes that have arrived. Call this before the step counter advances."""
        has_seen_scaler = self._tracker.report is not None or self._tracker.is_overflowing
        if has_seen_scaler and not self._has_attempted and self._hooks.calls != self._calls_at_boundary:
            self.record(overflowed=False, read_scale=float)  # the script has stepped an optimizer without the scaler
        self.attempted_last_step = self._has_attempted
        self._has_attempted = False
        self._calls_at_boundary = self._hooks.calls
        self._deliver()

    def remove(self) -> None:
        """Stop watching."""
        _WATCHES.discard(self)

    def _run(self, step: Callable[..., Any], scaler: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        calls, self._is_inside = self._hooks.calls, True
        try:
            result = step(scaler, optimizer, *args, **kwargs)
        finally:
            self._is_inside = False
        self._after_step(scaler, optimizer, was_called=self._hooks.calls != calls)
        return result

    @_disable_dynamo
    def _after_step(self, scaler: Any, optimizer: Any, *, was_called: bool) -> None:
        flags = list(scaler._per_optimizer_states[id(optimizer)]["found_inf_per_device"].values())
        if not was_called:  # The scaler has just waited for the device. A wrapper may also be accumulating gradients.
            if not flags or any(flag.item() for flag in flags):
                self.record(overflowed=True, read_scale=scaler.get_scale, optimizer=id(optimizer))
        elif flags and getattr(optimizer, "_step_supports_amp_scaling", False):
            self._read_later(id(optimizer), flags, scaler._scale)
        else:
            self.record(overflowed=False, read_scale=scaler.get_scale)

    def _read_later(self, optimizer: int, flags: list[torch.Tensor], scale: torch.Tensor) -> None:
        overflowed, *others = (flag.to(scale.device, non_blocking=True).reshape(()) for flag in flags)
        result = torch.stack((sum(others, overflowed), scale.reshape(())))
        if result.device.type not in ASYNCHRONOUS_TYPES:
            self._add(_Attempt(self._current_step(), optimizer, result))
            return
        pool = PinnedBuffers()
        reads = pool.begin_reads(result.device)
        is_capturing = torch.get_device_module(result.device).is_current_stream_capturing()
        if not is_capturing and (buffer := pool.lend(reads, result)) is not None:
            buffer.fill_(_NOT_ARRIVED).copy_(result, non_blocking=True)
            self._add(_Attempt(self._current_step(), optimizer, buffer, reads))

    def _add(self, attempt: _Attempt) -> None:
        self._has_attempted = True
        self._pending.append(attempt)
        self._deliver()

    def _deliver(self) -> None:
        while self._pending:
            step, optimizer, result, _ = self._pending[0]
            overflowed, scale = result if isinstance(result, tuple) else result.tolist()
            if _NOT_ARRIVED in (overflowed, scale):
                return
            self._pending.popleft()
            if not overflowed:
                self._counted_optimizer = None
                self._tracker.record_update(step)
            elif self._counted_optimizer in (None, optimizer):
                self._counted_optimizer = optimizer
                self._tracker.record_overflow(scale)


def _with_subclasses(kind: Any) -> Iterator[Any]:
    yield kind
    for subclass in kind.__subclasses__():
        yield from _with_subclasses(subclass)


@cache
def _wrap_step(kind: Any) -> None:
    """Wrap a scaler class's `step` for good. Calls for optimizers that are not attached pass through."""
    original = kind.step

    @wraps(original)
    def step(self: Any, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        if (watch := _find_watch(self, optimizer)) is None:
            return original(self, optimizer, *args, **kwargs)
        return watch._run(original, self, optimizer, *args, **kwargs)

    kind.step = step


@_disable_dynamo
def _find_watch(scaler: Any, optimizer: Any) -> ScalerWatch | None:
    if scaler.is_enabled():
        for watch in _WATCHES:
            if watch._hooks.watches(optimizer) and not watch._is_inside:
                return watch
    return None
