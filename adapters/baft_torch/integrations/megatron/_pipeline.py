"""Open copy windows in the bubbles of Megatron's pipeline schedules, and time their operations.

MindSpeed's DualPipeV and its MoE forward-backward overlap use passes of their own, which are not timed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial, wraps
from time import monotonic_ns
from typing import Any

from megatron.core import parallel_state
from megatron.core.pipeline_parallel import p2p_communication, schedules

from baft_client.process._pauses import pause
from baft_client.session import Session
from baft_torch._observe.waits import WaitTracker
from baft_torch._util.patching import patch_with_imports
from baft_torch.integrations.megatron._support import require
from baftd.scheduling.events import EventKind

__all__ = ["ScheduleObserver", "pause_evaluations"]


def pause_evaluations(undo: ExitStack) -> None:
    """Report a schedule that runs with `forward_only` as a pause, until `undo` is closed."""

    def run(schedule: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        with pause() if kwargs.get("forward_only") else nullcontext():
            return schedule(*args, **kwargs)

    for name, schedule in list(vars(schedules).items()):
        if name.startswith("forward_backward_"):
            undo.callback(patch_with_imports(schedules, name, wraps(schedule)(partial(run, schedule))))


class ScheduleObserver:
    """Wraps the functions that all of Megatron's schedules call, from construction until `detach()`.

    Every transfer goes through the private `_communicate`, which is a function in 0.12 and a method in 0.16. Wrapping
    it, and not only `Work.wait`, also covers the device synchronization (`batch_p2p_sync`) in which an NCCL rank spends
    the bubble. That synchronization guards against races, so it stays on. The time for which it waits only for a copy
    is stall, and not window.

    Schedules outside Megatron, such as MindSpeed's, import these functions by name, so those names are wrapped too.
    """

    def __init__(self, session: Session, waits: WaitTracker, stages: Sequence[int]) -> None:
        """Install the wrappers. Raise UsageError if this version of Megatron lacks one of the functions."""
        self._session, self._waits, self._stages = session, waits, stages
        self._forwards: Counter[int] = Counter()
        self._outputs: dict[int, tuple[int, int]] = {}
        """(stage, micro-batch) by the `id()` of each output whose backward pass has not run."""
        targets = [
            (getattr(p2p_communication, "P2PCommunicator", p2p_communication), "_communicate", self._wrap_communicate),
            (schedules, "forward_step", self._wrap_forward),
            (schedules, "backward_step", self._wrap_backward),
        ]
        for owner, name, _ in targets:
            require(owner, name)
        self._undo = [
            patch_with_imports(owner, name, wraps(getattr(owner, name))(wrap(getattr(owner, name))))
            for owner, name, wrap in targets
        ]
        session.windows.register("pipeline")

    def on_step_end(self) -> None:
        """Restart the numbering of micro-batches."""
        self._forwards.clear()
        self._outputs.clear()

    def detach(self) -> None:
        """Remove the wrappers."""
        while self._undo:
            self._undo.pop()()
        self._session.windows.unregister("pipeline")

    def _wrap_communicate(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def communicate(*args: Any, **kwargs: Any) -> Any:
            if not kwargs.get("wait_on_reqs", True):  # The schedule waits later, in Work.wait().
                return original(*args, **kwargs)
            kind = EventKind.WAIT_SEND
            if kwargs.get("recv_prev") or kwargs.get("recv_next"):
                sends = kwargs.get("tensor_send_next") is not None or kwargs.get("tensor_send_prev") is not None
                kind = EventKind.WAIT_MIXED if sends else EventKind.WAIT_RECV
            with self._waits.waiting(kind):
                return original(*args, **kwargs)

        return communicate

    def _wrap_forward(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def forward_step(*args: Any, **kwargs: Any) -> Any:
            if not self._forwards:
                self._waits.on_schedule_begin()
            began = monotonic_ns()
            result = original(*args, **kwargs)
            chunk = kwargs.get("vp_stage", parallel_state.get_virtual_pipeline_model_parallel_rank()) or 0
            if self._undo and chunk < len(self._stages):
                stage, micro = self._outputs[id(result[0])] = self._stages[chunk], self._forwards[chunk]
                self._forwards[chunk] += 1
                self._session.recorder.add(EventKind.FORWARD, stage, micro, began, monotonic_ns())
            return result

        return forward_step

    def _wrap_backward(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def backward_step(input_tensor: Any, output_tensor: Any, *args: Any, **kwargs: Any) -> Any:
            began = monotonic_ns()
            result = original(input_tensor, output_tensor, *args, **kwargs)
            if position := self._outputs.pop(id(output_tensor), None):
                self._session.recorder.add(EventKind.BACKWARD, *position, began, monotonic_ns())
            return result

        return backward_step
