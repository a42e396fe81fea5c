"""Open copy windows while the training thread waits for collectives, and between the backward pass and the update.

On the CPU, blocking and asynchronous collectives and receives outside torch's pipeline schedules all end in
`Work.wait`, so that one method is wrapped while a job is attached. This also covers functions imported by name earlier,
`async_op=True` and groups created later. The torch.distributed functions themselves stay unchanged, because compiled
code recognizes them by identity. Functional collectives (DTensor, and `clip_grad_norm_` on it) wait in `wait_tensor`,
which is also wrapped; compiled code calls the original.

With NCCL and HCCL, `Work.wait` blocks only the current stream, and a window is the resulting gap in that stream. Waits
on any other stream than the compute stream open no window, and neither do waits for data, which block only the host.
Two kinds of waits are not seen at all: blocking collectives may return no `Work`, and FSDP2 waits for events.
`_HiddenWaits` detects such jobs.

The *tail* is the window from the end of the last backward pass, or of `schedule.step()`, to the update. It covers
gradient norms, DDP's reductions and inf checks, however they wait. `tail.py` detects its start.

Every wait opens a window, even if the data has already arrived. The copy plan identifies windows by their index within
the step, so the indices must not depend on timing.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from threading import get_ident
from time import monotonic_ns
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from baft_client.windows.tracker import is_native_thread
from baft_torch._device.devices import open_device
from baft_torch._observe.synchronize import wrap_synchronize
from baft_torch._observe.tail import BackwardEndHook, ForwardBeginHook
from baft_torch._util.patching import patch_attribute
from baftd.scheduling.events import EventKind
from baftd.telemetry import get_logger

if TYPE_CHECKING:
    from baft_client.windows.recorder import Recorder
    from baft_client.windows.tracker import Windows

__all__ = ["WaitTracker", "count_collectives"]

_COLLECTIVE = EventKind.WAIT_COLLECTIVE
_KINDS = {12: EventKind.WAIT_SEND, 13: EventKind.WAIT_RECV, 14: EventKind.WAIT_RECV}
"""Event kinds by the integer value of c10d's OpType: SEND, RECV and RECVANYSOURCE."""

_work_waits = 0
"""Number of calls to the wrapped `Work.wait`."""
_attached: tuple[WaitTracker, ...] = ()
"""The trackers of all jobs attached in this process."""
_undo: list[Callable[[], None]] = []

_MAX_UNSEEN_IN_FORWARD = 4
"""DDP broadcasts its buffers before a forward pass, which hides little. A sharded model communicates in every layer."""


class WaitTracker:
    """Opens the copy windows of one attached job. All methods run on the training thread and never raise."""

    def __init__(
        self,
        windows: Windows,
        recorder: Recorder,
        *,
        modules: Iterable[nn.Module] = (),
        params: Iterable[torch.Tensor] = (),
        pipeline: bool = False,
        device: torch.device | None = None,
    ) -> None:
        """Start tracking the calling thread. At each step boundary, tracking moves to the thread that reaches it.

        Args:
            windows: Opens and closes the copy windows.
            recorder: Records the waits that open no window.
            modules: Modules whose forward pass ends the tail.
            params: Parameters whose gradients signal a backward pass.
            pipeline: If True, `modules` and `params` get no hooks, and `on_schedule_end` starts the tail.
            device: The accelerator that holds the state, if any. The backward pass then runs in torch's own threads,
                which count as the training thread.
        """
        self.covered = False
        """True while a wait is already being handled, for example by the pipeline observer. Nested waits then open no
        window and are not recorded.
        """
        self.thread = get_ident()
        """ID of the training thread."""
        self.before_forward: Callable[[], None] | None = None
        """Called before the forward pass of one of `modules`."""
        self._windows = windows
        self._recorder = recorder
        self._unwrap_synchronize: ExitStack | None = None
        self._modules = list(modules)
        self._is_pipeline = pipeline
        self._hidden: _HiddenWaits | None = None
        self._follow(device)
        self._past_barrier = self._closed = False
        self._tail_start = 0
        """Start time of the open tail in nanoseconds, or 0 if none is open."""
        self._forward = ForwardBeginHook(() if pipeline else self._modules, self._on_model_call)
        self._backward = BackwardEndHook(() if pipeline else params, self._on_backward_begin, self._on_backward_end)
        _attach(self)

    def _follow(self, device: torch.device | None) -> None:
        """Take the calling thread's current stream on `device` as the compute stream."""
        self._device = device
        self._compute_stream = None if device is None or open_device(device) is None else _current_stream(device)
        if self._unwrap_synchronize is None and device is not None and self._compute_stream is not None:
            self._unwrap_synchronize = wrap_synchronize(self._synchronizing)
            self._hidden = _HiddenWaits(self._modules, device, pipeline=self._is_pipeline)
            self._windows.hides_waits = self._hidden.exist

    def _synchronizing(self, device: str, describe: Callable[[], str]) -> AbstractContextManager[None]:
        measure = self._windows.synchronizing
        if measure is None or self._closed or not self.is_training_thread():
            return nullcontext()
        return measure(device, describe)

    # ------------------------------------------------------------ waits

    @property
    def follows_stream(self) -> bool:
        """Return True if windows are gaps of a device's compute stream, and not waits of the host."""
        return self._compute_stream is not None

    def sees_wait(self) -> bool:
        """Return True if a collective wait by the caller stalls training and is not part of another wait."""
        if self.covered or not self.is_training_thread():
            return False
        return self._compute_stream is None or _current_stream(self._device) == self._compute_stream

    def is_training_thread(self) -> bool:
        """Return True if the calling thread is the training thread."""
        return get_ident() == self.thread or (self._device is not None and is_native_thread())

    def begin(self, kind: EventKind) -> int:
        """Mark the start of a wait. Return the timestamp to pass to `end`."""
        if self._hidden is not None and kind == _COLLECTIVE:
            self._hidden.seen += 1
        return monotonic_ns() if self._past_barrier else self._windows.enter(kind)

    def begin_if_training(self, kind: EventKind) -> int:
        """Call `begin` on the training thread of an attached job. Otherwise return 0, and `end` must not be called."""
        return self.begin(kind) if self.is_training_thread() and not self._closed else 0

    def end(self, kind: EventKind, began: int) -> None:
        """Mark the end of a wait."""
        if self._past_barrier:
            self._recorder.add(kind, -1, -1, began, monotonic_ns())
        else:
            self._windows.waited(kind, began)

    @contextmanager
    def waiting(self, kind: EventKind) -> Iterator[None]:
        """Treat the block as one wait, including any collectives and other waits inside it."""
        began = 0 if self.covered else self.begin_if_training(kind)
        if not began:
            yield
            return
        self.covered = True
        try:
            yield
        finally:
            self.end(kind, began)
            self.covered = False

    # ------------------------------------------------------------ the tail

    def on_schedule_begin(self) -> None:
        """Close the previous call's tail when `schedule.step()` is called."""
        self.on_forward_begin()
        self._begin_counting()

    def on_schedule_end(self) -> None:
        """Open the tail when `schedule.step()` returns with gradients."""
        self._end_counting()
        self._open_tail()

    def on_forward_begin(self) -> None:
        """Close the tail, if it is open, when a forward pass begins."""
        if self._tail_start:
            self._close_tail()

    def _on_model_call(self) -> None:
        if self.is_training_thread():
            self.on_forward_begin()
            self._backward.abandon()
            self._begin_counting()
            if self.before_forward is not None:
                self.before_forward()

    def _on_backward_begin(self) -> None:
        self.on_forward_begin()
        self._end_counting()

    def _begin_counting(self) -> None:
        if self._hidden is not None:
            self._hidden.begin()

    def _end_counting(self) -> None:
        if self._hidden is not None:
            self._hidden.end()
            self._windows.hides_waits = self._hidden.exist

    def _on_backward_end(self) -> None:
        if self.is_training_thread():
            self._open_tail()

    def _open_tail(self) -> None:
        if not self._tail_start and not self._past_barrier:
            self._tail_start = self.begin(EventKind.TAIL)

    def _close_tail(self) -> None:
        began, self._tail_start = self._tail_start, 0
        self.end(EventKind.TAIL, began)

    # ------------------------------------------------------------ steps

    def fence(self) -> None:
        """Close the tail before an update. No window opens until the next step boundary."""
        if self._tail_start:
            self._close_tail()
        if not self._past_barrier:
            self._past_barrier = True
            self._backward.step_ended()

    def boundary(self, device: torch.device | None = None) -> None:
        """Handle a step boundary: the calling thread's waits now open windows for the next step on `device`."""
        if self._tail_start:
            self._close_tail()
        self._past_barrier = False
        self.thread = get_ident()
        self._follow(device)
        if self._hidden is not None:
            self._hidden.abandon()

    def close(self) -> None:
        """Remove all wrappers and hooks. This is idempotent."""
        self._closed = True
        _detach(self)
        if self._unwrap_synchronize is not None:
            self._unwrap_synchronize.close()
        self._forward.remove()
        self._backward.remove()
        if self._tail_start:
            self._close_tail()


# ------------------------------------------------------------ wrappers


def count_collectives() -> int:
    """Return a number that grows whenever this process communicates through torch.distributed.

    Neither source is complete: a blocking NCCL collective has no `Work`, and only some backends count their operations.
    """
    count = _work_waits
    if torch.distributed.is_available():
        for group in tuple(torch.distributed.distributed_c10d._world.pg_map):
            with suppress(AttributeError, RuntimeError):  # the backend has no sequence numbers
                count += group._get_sequence_number_for_group()  # type: ignore[attr-defined]
    return count


def _attach(waits: WaitTracker) -> None:
    global _attached
    if not _attached and torch.distributed.is_available():
        _undo.extend(wrap() for wrap in (_wrap_work, _wrap_functional))
    _attached = (*_attached, waits)


def _detach(waits: WaitTracker) -> None:
    global _attached
    _attached = tuple(each for each in _attached if each is not waits)
    if not _attached:
        while _undo:
            _undo.pop()()


def _active_trackers() -> tuple[WaitTracker, ...]:
    """Return the trackers for which a wait by the caller opens a window."""
    if len(_attached) == 1:
        return _attached if _attached[0].sees_wait() else ()
    return tuple(each for each in _attached if each.sees_wait())


def _current_stream(device: torch.device | None) -> Any:
    return torch.get_device_module(device).current_stream(device)


def _wrap_work() -> Callable[[], None]:
    """Wrap `Work.wait`, and return a function that undoes this."""
    from torch._C import _distributed_c10d

    kind_of = getattr(_distributed_c10d.Work, "_get_op_type", None)

    def wait(work: Any, *args: Any, **kwargs: Any) -> Any:
        global _work_waits
        _work_waits += 1
        trackers = _active_trackers()
        if not trackers:  # The usual case in a pipeline. A call with `**` is slower, even with an empty dict.
            return original(work, *args, **kwargs) if args or kwargs else original(work)
        kind = _kind(work, kind_of)
        began = _begin(trackers, kind)
        try:
            # Do not move this call into a helper. A Python subclass of Work without its own wait() re-enters this
            # function, and the binding detects that recursion by the caller's name and first argument.
            return original(work, *args, **kwargs)
        finally:
            _end(trackers, kind, began)

    original = _distributed_c10d.Work.wait
    return patch_attribute(_distributed_c10d.Work, "wait", wait)


def _wrap_functional() -> Callable[[], None]:
    """Wrap `wait_tensor` of the functional collectives, and return a function that undoes this."""
    from torch.distributed import _functional_collectives as functional

    original = getattr(functional, "wait_tensor", None)
    if original is None:
        get_logger("torch").info(
            "not_observed",
            what="wait_tensor",
            note="functional collectives are covered only by the copy window between the backward pass and the update",
        )
        return lambda: None

    def wait_tensor(tensor: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(tensor)
        trackers = _active_trackers()
        if not trackers:
            return original(tensor)
        began = _begin(trackers, _COLLECTIVE)
        try:
            return original(tensor)
        finally:
            _end(trackers, _COLLECTIVE, began)

    wait_tensor.__wrapped__ = original  # type: ignore[attr-defined]
    return patch_attribute(functional, "wait_tensor", wait_tensor)


def _kind(work: Any, kind_of: Callable[[Any], int] | None) -> EventKind:
    """Return the event kind of a `Work`. One implemented in Python may not report its type."""
    if kind_of is None:
        return _COLLECTIVE
    try:
        return _KINDS.get(kind_of(work), _COLLECTIVE)
    except Exception:  # noqa: BLE001  # the base class may be uninitialized; only the event name depends on this
        return _COLLECTIVE


def _begin(trackers: tuple[WaitTracker, ...], kind: EventKind) -> int:
    """Begin a wait on these trackers. Nested waits, such as for a tensor that wraps another, are part of it."""
    began = 0
    for each in trackers:
        each.covered = True
        began = each.begin(kind)
    return began


def _end(trackers: tuple[WaitTracker, ...], kind: EventKind, began: int) -> None:
    for each in trackers:
        each.end(kind, began)
        each.covered = False


# ---------------------------------------------------------------- hidden waits


class _HiddenWaits:
    """Tells whether a device waits for other nodes where `WaitTracker` cannot see it.

    Such a wait counts as computation. It would hide a slow node, or make the nodes that wait for it look slow as well.

    This compares the collectives that a forward pass or a pipeline schedule launches with the waits that are seen in
    it. A backward pass is left out, because DDP awaits its reductions in the tail.
    """

    def __init__(self, modules: Iterable[nn.Module], device: torch.device, *, pipeline: bool) -> None:
        self.seen = 0
        """The caller adds each wait for a collective."""
        self._has_fsdp = any(hasattr(module, "_get_fsdp_state") for root in modules for module in root.modules())
        self.exist = self._has_fsdp
        """Whether the last pass had any."""
        self._allowed = 0 if pipeline else _MAX_UNSEEN_IN_FORWARD
        self._ranks_per_node = _ranks_per_node(device)
        self._unseen_before: int | None = None

    def begin(self) -> None:
        """Start counting, unless that has begun."""
        if self._unseen_before is None and not self._has_fsdp:
            self._unseen_before = self._count_unseen()

    def end(self) -> None:
        """Update `exist`, unless that has been done since `begin`."""
        if self._unseen_before is not None:
            self.exist = self._count_unseen() - self._unseen_before > self._allowed
            self._unseen_before = None

    def abandon(self) -> None:
        """Forget a pass that has not ended, such as an evaluation."""
        self._unseen_before = None

    def _count_unseen(self) -> int:
        launched = 0
        if torch.distributed.is_available():
            for group, ranks in tuple(torch.distributed.distributed_c10d._world.pg_group_ranks.items()):
                if _spans_nodes(ranks, self._ranks_per_node):
                    with suppress(AttributeError, RuntimeError):  # the backend has no sequence numbers
                        launched += group._get_sequence_number_for_group()  # type: ignore[attr-defined]
        return launched - self.seen


def _ranks_per_node(device: torch.device) -> int:
    local_world = os.environ.get("LOCAL_WORLD_SIZE", "")
    return max(1, int(local_world) if local_world.isdecimal() else torch.get_device_module(device).device_count())


def _spans_nodes(ranks: dict[int, int], ranks_per_node: int) -> bool:
    """Return whether a group's first and last rank are on different nodes. Waits within a node do no harm."""
    return bool(ranks) and next(iter(ranks)) // ranks_per_node != next(reversed(ranks)) // ranks_per_node
