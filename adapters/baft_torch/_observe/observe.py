"""Instrument a torch.distributed.pipelining schedule so that snapshots are copied during pipeline bubbles.

The observer times each operation and communication wait, and opens a copy window for the duration of each wait.

User code needs no changes: the observer patches the stages' methods and the schedule's `step` on the instances. It also
patches `_batch_p2p` and `_wait_batch_p2p`, which every point-to-point wait passes through, in the modules whose
schedules call them. These two functions are private to torch. If they are missing, or a schedule waits in another way,
only operations are traced, and each gap between two operations counts as a wait (`PipelineObserver.infers_waits`).

Waiting for a send opens a window just like waiting for a receive, because a send completes only when the receiver asks
for it. torch's `register_custom_function` does not help here: it replaces an operation and does not expose waits.

Times are measured on the calling thread. With NCCL and HCCL they are launch times, and a wait returns at once after
making the current stream wait. The window's two events enclose that wait in the stream, so they measure the bubble.
"""

from __future__ import annotations

import functools
import inspect
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from threading import get_ident
from time import monotonic_ns
from typing import TYPE_CHECKING, Any, ClassVar

from baft_torch._layout.pipeline import describe_schedule, stages_of
from baft_torch._util.classes import is_instance
from baftd.scheduling.events import EventKind
from baftd.telemetry import get_logger

if TYPE_CHECKING:
    from baft_client.session import Session
    from baft_client.windows.recorder import Recorder
    from baft_client.windows.tracker import Windows
    from baft_torch._observe.waits import WaitTracker

__all__ = ["PipelineObserver"]

FORWARD, BACKWARD, INPUT_GRAD = EventKind.FORWARD, EventKind.BACKWARD, EventKind.INPUT_GRAD
WEIGHT_GRAD, REDUCE, SCHEDULE = EventKind.WEIGHT_GRAD, EventKind.REDUCE, EventKind.SCHEDULE
WAIT_RECV, WAIT_SEND, WAIT_MIXED = EventKind.WAIT_RECV, EventKind.WAIT_SEND, EventKind.WAIT_MIXED

BATCH, WAIT = "_batch_p2p", "_wait_batch_p2p"
"""Private functions of torch.distributed.pipelining.schedules. The first starts sends and receives and returns a list
of `Work` objects, and the second waits for such a list. Before torch 2.8, only the first exists. It returns one `Work`,
whose `wait()` the schedule calls itself.
"""
OPERATIONS = {
    "forward_one_chunk": FORWARD,
    "backward_one_chunk": BACKWARD,
    "backward_weight_one_chunk": WEIGHT_GRAD,
}
"""The stage methods to trace, and the event kind of each. `_reduce_method` names one more."""
LOSS = "_maybe_compute_loss"
"""The schedule method that computes the loss after each forward on the last stage. It counts toward that forward."""


class _NullWaitTracker:
    """Stand-in for `WaitTracker` when the observer has none."""

    covered = False


class PipelineObserver:
    """Traces one schedule from construction until `detach()`.

    Observers are independent of each other, even on the same schedule, and may be detached in any order.
    """

    def __init__(
        self,
        schedule: Any,
        recorder: Recorder,
        windows: Windows,
        *,
        waits: WaitTracker | None = None,
        warn: Callable[[str], None] | None = None,
    ) -> None:
        """Install the patches.

        Args:
            schedule: A torch.distributed.pipelining schedule, or an object with `step` and `_stage` or `_stages`.
            recorder: Receives the trace events.
            windows: Opens a copy window during each wait.
            waits: Is notified when a schedule step begins and ends, and ignores the waits that this observer handles.
            warn: Is called once with a message if the pipeline's waits cannot be traced.
        """
        self.add, self.enter, self.waited = recorder.add, windows.enter, windows.waited
        self.wait_tracker = _NullWaitTracker() if waits is None else waits
        """Its `covered` flag is set while this observer handles a wait, so that the wait is not counted twice."""
        self.infers_waits = False
        """True if waits cannot be traced, so that gaps between operations are used instead."""
        self.has_backward = True
        """True if the current step has backward passes."""
        self._waits, self._windows, self._warn = waits, windows, warn
        self.pending = False
        """True if a forward or a gap (see below) must be closed before the next operation."""
        self.expects_wait = False
        """True if the pipeline has other ranks and no wait has been seen yet."""
        self._forward: tuple[int, int, int, int] | None = None
        """(stage, micro-batch, begin, end) of a last-stage forward whose loss is not computed yet."""
        self._gap_start = 0
        """End time of the last operation when waits are inferred from gaps, or 0 outside a gap."""
        self._patches: list[_Patch] = []
        stages = stages_of(schedule)
        try:
            with _patch_lock:
                self._install(schedule, stages)
        except BaseException:
            self.detach()
            raise
        if any(getattr(stage, "group_size", 1) > 1 for stage in stages):
            self.expects_wait = True
            windows.register("pipeline")

    @classmethod
    def attach(cls, schedule: Any, session: Session, waits: WaitTracker | None = None) -> PipelineObserver:
        """Create an observer for a session and register the schedule with it. Call before the first step boundary."""
        log = get_logger("torch").bind(job=session.job, rank=session.rank)
        session.schedule = describe_schedule(schedule)
        return cls(
            schedule,
            session.recorder,
            session.windows,
            waits=waits,
            warn=lambda message: log.warning("plain_observation", note=message),
        )

    def detach(self) -> None:
        """Remove the patches. This is idempotent and safe during a step."""
        with _patch_lock:
            while self._patches:
                self._patches.pop().release(self)
        self._windows.unregister("pipeline")

    def _install(self, schedule: Any, stages: list[Any]) -> None:
        with_loss = callable(getattr(schedule, LOSS, None))
        for stage in stages:
            last = with_loss and bool(getattr(stage, "is_last", False))
            for name, kind in {**OPERATIONS, _reduce_method(stage): REDUCE}.items():
                if callable(getattr(stage, name, None)):
                    loss = last and kind is FORWARD
                    self._patch(stage, name, functools.partial(_wrap_operation, kind, int(stage.stage_index), loss))
            if last:
                self._patch(schedule, LOSS, _wrap_loss)
        modules = list(_modules_with_waits(type(schedule)))
        for module in modules:
            self._patch(module, BATCH, _wrap_batch)
            if callable(getattr(module, WAIT, None)):
                self._patch(module, WAIT, _wrap_wait)
        if not modules:
            self._fall_back_to_gaps(f"{type(schedule).__module__} has no {BATCH} and {WAIT}")
        # Patch step() last: it enables tracing, so other threads must find all the other wrappers in place.
        self._patch(schedule, "step", functools.partial(_wrap_step, schedule))

    def _patch(self, owner: Any, name: str, make: WrapperFactory) -> None:
        self._patches.append(_Patch.acquire(self, owner, name, make))

    def _fall_back_to_gaps(self, reason: str) -> None:
        self.infers_waits = True
        if self._warn is not None:
            self._warn(
                f"{reason}: pipeline waits cannot be traced, so the gaps between operations are treated as waits."
            )

    # ------------------------------------------------------------ called by the wrappers, in the training thread

    def on_step_begin(self, now: int, has_backward: bool) -> None:
        """Handle the start of a schedule step."""
        self.has_backward, self._forward, self._gap_start, self.pending = has_backward, None, 0, False
        if self._waits is not None:
            self._waits.on_schedule_begin()
        if self.infers_waits:
            self._begin_gap(now)

    def on_step_end(self, begin: int, end: int, returned: bool) -> None:
        """Handle the end of a schedule step. `returned` is False if it raised."""
        if self.pending:
            self.end_pending(end)
        self.add(SCHEDULE, -1, -1, begin, end, 0 if self.has_backward else 1)
        if not (returned and self.has_backward):
            return
        if self.expects_wait:
            self.expects_wait = False
            if not self.infers_waits:
                self._fall_back_to_gaps(f"the schedule does not call {WAIT}")
        if self._waits is not None:
            self._waits.on_schedule_end()

    def end_pending(self, now: int) -> None:
        """Close the open gap, or a forward that no loss followed, because an operation or a wait begins."""
        self.pending = False
        if self._gap_start:
            self._end_gap(now)
        if self._forward is not None:
            stage, micro, begin, end = self._forward
            self._forward = None
            self.add(FORWARD, stage, micro, begin, end)

    def forward_ended(self, stage: int, micro: int, begin: int, end: int) -> None:
        """Hold back a last-stage forward until its loss is computed."""
        self._forward, self.pending = (stage, micro, begin, end), True

    def loss_ended(self, now: int) -> None:
        """Record the held-back forward, including its loss."""
        if self._forward is not None:
            stage, micro, begin, _ = self._forward
            self._forward, self.pending = None, False
            self.add(FORWARD, stage, micro, begin, now)
            if self.infers_waits:
                self._begin_gap(now)

    def _begin_gap(self, now: int) -> None:
        self._gap_start, self.pending = now, True
        self.wait_tracker.covered = True
        self.enter(WAIT_MIXED)

    def _end_gap(self, now: int) -> None:
        begin, self._gap_start = self._gap_start, 0
        self._windows.leave()
        self.wait_tracker.covered = False
        self.add(WAIT_MIXED, -1, -1, begin, now)

    def operation_ended(self, kind: EventKind, stage: int, micro: int, begin: int, end: int) -> None:
        """Record an operation and start a gap. Used when waits are inferred from gaps."""
        self.add(kind, stage, micro, begin, end)
        self._begin_gap(end)


def _reduce_method(stage: Any) -> str:
    """Name the method that all schedules call to reduce a stage's gradients. In torch 2.16, FSDP has its own."""
    is_fsdp = is_instance(getattr(stage, "submod", None), "torch.distributed.fsdp", "FSDPModule")
    is_split = is_fsdp and hasattr(stage, "start_gradient_reduction")
    return "start_gradient_reduction" if is_split else "perform_reduce_grad"


def _modules_with_waits(kind: type) -> Iterator[Any]:
    """Yield the modules in which the schedule's code looks up the p2p functions.

    These are torch's module and the modules of subclasses that have imported the functions.
    """
    seen = set()
    for base in kind.__mro__:
        module = sys.modules.get(base.__module__)
        if module is None or base.__module__ in seen:
            continue
        seen.add(base.__module__)
        if callable(getattr(module, BATCH, None)):
            yield module


# ------------------------------------------------------------------------------------ wrappers

_running: dict[int, tuple[PipelineObserver, ...]] = {}
"""Observers of the schedule whose step() is running, by thread ID. Calls outside step() are not traced."""
_patch_lock = threading.RLock()


class _TaggedWorks(list[Any]):
    """A list of `Work` objects, tagged with the kind of wait."""

    __slots__ = ("kind",)
    kind: EventKind


class _TracedWork:
    """Stands in for the single `Work` of a batch, and treats its `wait()` as a call of `_wait_batch_p2p`."""

    def __init__(self, works: _TaggedWorks) -> None:
        self._work = works[0]
        self.wait = functools.partial(_wait_for_single_work, works)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._work, name)


WrapperFactory = Callable[[Callable[..., Any], list[PipelineObserver]], Callable[..., Any]]
"""Builds a wrapper from the wrapped function and the list of observers that use it."""


_wrappers: weakref.WeakSet[Callable[..., Any]] = weakref.WeakSet()


class _Patch:
    """A wrapper installed as `owner.name`, shared by all observers that need it."""

    _all: ClassVar[dict[tuple[int, str], _Patch]] = {}

    def __init__(self, owner: Any, name: str, make: WrapperFactory) -> None:
        self._owner, self._name = owner, name
        self._users: list[PipelineObserver] = []
        self._was_own_attribute = name in vars(owner)
        self._original = getattr(owner, name)
        # A module imported while torch's function was patched holds our wrapper instead of the original.
        inner = self._original.__wrapped__ if self._original in _wrappers else self._original
        self._wrapper = functools.wraps(inner)(make(inner, self._users))
        _wrappers.add(self._wrapper)
        setattr(owner, name, self._wrapper)

    @classmethod
    def acquire(cls, user: PipelineObserver, owner: Any, name: str, make: WrapperFactory) -> _Patch:
        """Return the existing patch, or install one, and add `user` to its users."""
        patch = cls._all.get((id(owner), name))
        if patch is None:
            patch = cls._all[id(owner), name] = cls(owner, name, make)
        patch._users.append(user)
        return patch

    def release(self, user: PipelineObserver) -> None:
        """Remove `user`, and uninstall the wrapper if it was the last.

        If other code has wrapped the wrapper since, it stays as a pass-through and is reused by the next observer.
        """
        self._users.remove(user)
        if self._users or vars(self._owner).get(self._name) is not self._wrapper:
            return
        del self._all[id(self._owner), self._name]
        if self._was_own_attribute:
            setattr(self._owner, self._name, self._original)
        else:
            delattr(self._owner, self._name)


def _wrap_step(schedule: Any, inner: Callable[..., Any], users: list[PipelineObserver]) -> Callable[..., Any]:
    """Wrap `schedule.step()`, which `schedule.eval()` also calls."""

    def step(*args: Any, **kwargs: Any) -> Any:
        if not users:
            return inner(*args, **kwargs)
        thread, observers = get_ident(), tuple(users)
        outer = _running.get(thread)
        has_backward = bool(getattr(schedule, "_has_backward", True))
        returned = False
        begin = monotonic_ns()
        _running[thread] = observers
        try:
            for observer in observers:
                observer.on_step_begin(begin, has_backward)
            result = inner(*args, **kwargs)
            returned = True
            return result
        finally:
            end = monotonic_ns()
            if outer is None:
                del _running[thread]
            else:
                _running[thread] = outer
            for observer in observers:
                observer.on_step_end(begin, end, returned)

    return step


def _wrap_operation(
    kind: EventKind, stage: int, loss: bool, inner: Callable[..., Any], _: list[PipelineObserver]
) -> Callable[..., Any]:
    """Wrap a stage method. If `loss` is True, the operation ends only after the loss is computed."""

    def operation(*args: Any, **kwargs: Any) -> Any:
        observers = _running.get(get_ident())
        if observers is None or (kind is not FORWARD and not observers[0].has_backward):
            return inner(*args, **kwargs)  # Evaluation steps also call the backward methods, which do nothing there.
        begin = monotonic_ns()
        for observer in observers:
            if observer.pending:
                observer.end_pending(begin)
                begin = monotonic_ns()
        result = inner(*args, **kwargs) if kwargs else inner(*args)
        end = monotonic_ns()
        what, micro = kind, -1
        if kind is not REDUCE:
            micro = args[0] if args else next((kwargs[name] for name in kwargs if name.endswith("_chunk_id")), -1)
            if kind is BACKWARD and not (kwargs.get("full_backward", True) if len(args) < 3 else args[2]):
                what = INPUT_GRAD
        for observer in observers:
            if loss:
                observer.forward_ended(stage, micro, begin, end)
            elif observer.infers_waits:
                observer.operation_ended(what, stage, micro, begin, end)
            else:
                observer.add(what, stage, micro, begin, end)
        return result

    return _with_positional_args(inner, operation)


def _with_positional_args(inner: Callable[..., Any], operation: Callable[..., Any]) -> Callable[..., Any]:
    """Return a wrapper that passes keyword arguments to `operation` by position, since `**` costs 0.5 us per call.

    Return `operation` itself unless `inner` has the same signature as the method of torch's stages.
    """

    def forward(fwd_chunk_id: Any, args: Any, kwargs: Any = None, save_forward_output: Any = True) -> Any:
        return operation(fwd_chunk_id, args, kwargs, save_forward_output)

    def backward(bwd_chunk_id: Any, loss: Any = None, full_backward: Any = True, last_backward: Any = False) -> Any:
        return operation(bwd_chunk_id, loss, full_backward, last_backward)

    parameters = _parameters(inner)
    return next((known for known in (forward, backward) if _parameters(known) == parameters), operation)


def _parameters(function: Callable[..., Any]) -> list[tuple[str, Any, Any]]:
    try:
        found = inspect.signature(function, follow_wrapped=False).parameters.values()
    except (TypeError, ValueError):  # not written in Python
        return []
    return [(each.name, each.kind, each.default) for each in found]


def _wrap_loss(inner: Callable[..., Any], _: list[PipelineObserver]) -> Callable[..., Any]:
    """Wrap the schedule's loss computation."""

    def loss(*args: Any, **kwargs: Any) -> Any:
        result = inner(*args, **kwargs)
        for observer in _running.get(get_ident(), ()):
            if observer.pending:
                observer.loss_ended(monotonic_ns())
        return result

    return loss


def _wrap_batch(inner: Callable[..., Any], _: list[PipelineObserver]) -> Callable[..., Any]:
    """Wrap `_batch_p2p` to tag the returned works as sends, receives or both."""

    def batch(p2p_ops: Any, desc: Any = None, **more: Any) -> Any:
        if more:
            works = inner(p2p_ops, desc=desc, **more)
        else:  # a call with `**` takes four times as long, even with an empty dict
            works = inner(p2p_ops) if desc is None else inner(p2p_ops, desc=desc)
        is_list = type(works) is list
        if not works or not (is_list or hasattr(works, "wait")) or get_ident() not in _running:
            return works
        tagged = _TaggedWorks(works if is_list else (works,))
        first = p2p_ops[0].op.__name__
        tagged.kind = _DIRECTIONS.get(first, WAIT_MIXED)
        if len(p2p_ops) > 1 and any(other.op.__name__ != first for other in p2p_ops):
            tagged.kind = WAIT_MIXED
        return tagged if is_list else _TracedWork(tagged)

    return batch


_DIRECTIONS = {"irecv": WAIT_RECV, "isend": WAIT_SEND}


def _wrap_wait(inner: Callable[..., Any], _: list[PipelineObserver]) -> Callable[..., Any]:
    """Wrap `_wait_batch_p2p` in a copy window."""

    def wait(work: Any, *args: Any, **kwargs: Any) -> Any:
        observers = _running.get(get_ident())
        if observers is None or not work:
            return inner(work, *args, **kwargs)
        kind = work.kind if type(work) is _TaggedWorks else WAIT_MIXED
        began = 0
        for observer in observers:
            if observer.pending:
                observer.end_pending(monotonic_ns())
            observer.expects_wait = False
            observer.wait_tracker.covered = True
            began = observer.enter(kind)
        try:
            return inner(work, *args, **kwargs) if args or kwargs else inner(work)
        finally:
            for observer in observers:
                observer.waited(kind, began)
                observer.wait_tracker.covered = False

    return wait


_wait_for_single_work = _wrap_wait(lambda works, *args, **kwargs: works[0].wait(*args, **kwargs), [])
