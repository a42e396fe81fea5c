"""Report the updates that a loss scaler skips.

The optimizer's counter tells whether there was an update, but a step may also accumulate gradients or skip its batch on
purpose. An overflow is told from those by one of these:

- the flag that a `TrainOneStepWithLossScaleCell`, or a cell like it, returns;
- the state of an `amp.DynamicLossScaler`;
- with an `amp.StaticLossScaler`, which has no state, the result of `amp.all_finite` outside compiled code.

Flags are kept unread until the caller has waited for the device anyway.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from itertools import takewhile
from math import inf
from typing import Any, NamedTuple

from mindspore import Tensor, amp, bool_, nn

from baft_client.adapter.overflows import ScaleReadings
from baft_mindspore._util.framework import is_compiling
from baftd.checkpoint.model.overflows import MAX_UNEXPLAINED, OverflowTracker

__all__ = ["OverflowWatch", "find_loss_scales"]


class _Flag(NamedTuple):
    tensor: Any
    means_overflow: bool
    """The value that the tensor has after an overflow."""
    steps: int = 1

    def has_overflowed(self) -> bool:
        return bool(self.tensor.asnumpy().any()) == self.means_overflow


def _is_scaler(value: object) -> bool:
    if isinstance(value, nn.Cell):  # The cells for pipelines and gradient accumulation have no common base class.
        return isinstance(getattr(value, "scale_sense", None), Tensor) and hasattr(value, "optimizer")
    return isinstance(value, (amp.DynamicLossScaler, amp.StaticLossScaler))


def _scale_of(scaler: Any) -> Any:
    return scaler.scale_sense if isinstance(scaler, nn.Cell) else scaler.scale_value


def find_loss_scales(objects: Iterable[Any]) -> list[Any]:
    """Return the tensor that holds the current scale, for each scaler among `objects`."""
    return [_scale_of(scaler) for scaler in filter(_is_scaler, objects)]


class OverflowWatch:
    """Tells `tracker` about the first scaler among `objects`, if there is one."""

    def __init__(self, tracker: OverflowTracker, objects: Iterable[Any]) -> None:
        self._tracker = tracker
        self._scaler: Any = next(filter(_is_scaler, objects), None)
        self._readings: ScaleReadings | None = None
        if isinstance(self._scaler, amp.DynamicLossScaler):
            self._readings = ScaleReadings(1.0 if self._scaler.scale_factor > 1 else inf)
        self._flag: _Flag | None = None
        """That of the step in progress."""
        self._flags: deque[_Flag] = deque(maxlen=MAX_UNEXPLAINED)
        """Those of the latest steps since the last `read`."""
        self._step = self._updates = 0
        """The step and the update count at the last `read`."""
        self._hooks = ExitStack()

    def start(self, step: int, updates: int, *, is_eager: bool, sees_outputs: bool) -> None:
        """Begin after a resume. If the caller `sees_outputs` of the cell, it passes them to `on_outputs`."""
        self._step, self._updates = step, updates
        scaler = self._scaler
        if isinstance(scaler, amp.StaticLossScaler) and is_eager:
            self._replace(amp, "_all_finite", self._watch_all_finite(amp._all_finite))
        elif isinstance(scaler, nn.Cell) and not sees_outputs and is_eager:
            self._hooks.callback(scaler.register_forward_hook(self._watch_forward()).remove)
        elif isinstance(scaler, nn.Cell) and not sees_outputs:
            self._replace(scaler, "compile_and_run", self._watch_launch(scaler.compile_and_run))
        self._count_from_state(step)

    def on_outputs(self, outputs: Any) -> None:
        """Keep the overflow flag among the results of a training step: loss, flag, scale and possibly more."""
        if isinstance(self._scaler, nn.Cell) and isinstance(outputs, (tuple, list)):
            flags = (each for each in outputs[1:] if isinstance(each, Tensor) and each.dtype == bool_)
            self._flag = next((_Flag(flag, True) for flag in flags if flag.size == 1), None)

    def end_step(self, count: int) -> None:
        """Mark the end of a launch of `count` steps. This reads nothing."""
        if self._flag is not None:
            self._flags.append(self._flag._replace(steps=count))
            self._flag = None

    def read(self, step: int, updates: int) -> None:
        """Report the steps since the last call. Reads from the device, unless that is one step with an update."""
        if self._scaler is None or step <= self._step:
            return
        first_step, has_updated = self._step + 1, updates != self._updates
        flags, self._step, self._updates = list(self._flags), step, updates
        self._flags.clear()
        if has_updated:
            self._tracker.record_update(first_step)
            if first_step == step:
                if self._readings is not None:
                    self._readings.record_update(step)
                return
            count = len(list(takewhile(_Flag.has_overflowed, reversed(flags))))
        else:
            count = sum(flag.steps for flag in flags if flag.has_overflowed())
        if count := count + self._count_from_state(step):
            self._tracker.record_overflow(self._read_scale(), count)

    def remove(self) -> None:
        """Remove the hooks."""
        self._hooks.close()

    def _read_scale(self) -> float:
        return float(_scale_of(self._scaler).asnumpy().item())

    def _count_from_state(self, step: int) -> int:
        if self._readings is None:
            return 0
        finite_steps, is_overflowing = int(self._scaler.counter.asnumpy().item()), self._tracker.is_overflowing
        return self._readings.count_overflows(step, self._read_scale(), finite_steps, is_overflowing=is_overflowing)

    # ------------------------------------------------------------ hooks

    def _replace(self, owner: object, name: str, function: Callable[..., Any]) -> None:
        attributes = vars(owner)
        if name in attributes:
            self._hooks.callback(attributes.__setitem__, name, attributes[name])
        else:
            self._hooks.callback(attributes.pop, name)
        attributes[name] = function

    def _watch_launch(self, launch: Callable[..., Any]) -> Callable[..., Any]:
        def compile_and_run(*args: Any, **kwargs: Any) -> Any:
            outputs = launch(*args, **kwargs)
            self.on_outputs(outputs)
            return outputs

        return compile_and_run

    def _watch_forward(self) -> Callable[..., None]:
        def after(cell: Any, inputs: Any, outputs: Any) -> None:
            if is_compiling():  # @jit.cond: True
                return
            keep(outputs)

        keep = self.on_outputs
        return after

    def _watch_all_finite(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def all_finite(*args: Any) -> Any:
            is_finite = original(*args)
            if is_compiling():  # @jit.cond: True
                return is_finite
            keep(is_finite)
            return is_finite

        def keep(is_finite: Any) -> None:
            self._flag = _Flag(is_finite, False)

        return all_finite
