"""Notice the work that a process does between two steps, so that neither `baftd run` nor the daemon sees a hang.

Only a batch, a model call and a bulk write are progress. A loop that polls or spins also moves, uses the CPU and may
run collectives, so none of those counts.

Adapters count the calls that they hook anyway. A hook on every module would slow down each step and change what the
frameworks compile, so calls of other modules are found by sampling the stack, and only while a step is late.

`baftd run` asks with probes. The daemon gets the same figures with each heartbeat, so the process also looks by itself.
"""

from __future__ import annotations

import functools
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from math import inf
from types import FrameType
from typing import Any, NamedTuple

from baft_client.process import _stack
from baftd.supervision.rank_state import Probe
from baftd.system.procfs import io_counters
from baftd.wire.messages.keepalive import Work

__all__ = ["ProgressWatch", "count_batches", "note_progress"]

SAMPLE_INTERVAL = 0.05
SAMPLE_TIME = 10.0
"""Seconds for which the stack is sampled after a look, unless that shows progress sooner."""
LATE_FACTOR = 1.25
"""A step is late after this multiple of the shortest recent one. The daemon allows twice the longest."""
MIN_LOOK_INTERVAL, MAX_LOOK_INTERVAL = 1.0, 10.0
"""Between these limits, a late step is looked at after a fifth of its time so far. Probes are twice as frequent."""
MIN_WRITTEN = 1 << 20
MIN_WRITE_SIZE = 16 << 10
"""The bytes between two looks, and per system call, from which writes are an export. A log's writes are smaller."""

_MODEL_CALLS = {"torch.nn.modules.module": "_call_impl", "mindspore.nn.cell": "__call__"}
_COMPILER_CALLS = frozenset({
    ("torch._dynamo.convert_frame", "_compile"),
    ("torch._inductor.compile_fx", "compile_fx_inner"),
    ("torch._inductor.runtime.triton_heuristics", "autotune_to_one_config"),
    ("torch.export", "export"),
    ("torch.onnx", "export"),
    ("torch.utils.cpp_extension", "_jit_compile"),
    ("triton.compiler.compiler", "compile"),
    ("triton.runtime.autotuner", "_bench"),
    ("jax._src.interpreters.partial_eval", "trace_to_jaxpr"),
    ("jax._src.interpreters.partial_eval", "trace_to_jaxpr_dynamic"),
    ("jax._src.interpreters.mlir", "lower_jaxpr_to_module"),
    ("jax._src.compiler", "compile_or_get_cached"),
    ("mindspore.common.api", "compile"),  # older releases
    ("mindspore.graph.api", "compile"),
})  # fmt: skip
"""By module and function. None of these is on the stack while compiled code runs."""

_noted = 0


def note_progress() -> None:
    """Count a batch or a model call. Any thread may call this, since only a change of the count matters."""
    global _noted
    _noted += 1


def count_batches(iterator_class: type[Any]) -> None:
    """Make each batch of these iterators count as progress from now on."""
    original = iterator_class.__next__
    if hasattr(original, "_baft_counts"):
        return

    @functools.wraps(original)
    def __next__(iterator: Any) -> Any:  # noqa: N807
        batch = original(iterator)
        note_progress()
        return batch

    vars(__next__)["_baft_counts"] = True
    iterator_class.__next__ = __next__


class _Look(NamedTuple):
    """One inspection of the process, and the number of steps that had finished by then."""

    at: float
    steps: int
    progress: int
    is_compiling: bool


class ProgressWatch:
    """Follows the training thread of one session. Unless a method says otherwise, only the probe thread calls it.

    Args:
        training_thread: Returns the ID of that thread.
    """

    def __init__(self, training_thread: Callable[[], int]) -> None:
        self._training_thread = training_thread
        self._found = 0
        """The progress of this session alone, which the I/O counters of its thread show."""
        self._written: tuple[int, int] | None = None
        self._steps = self._seen_steps = 0
        self._idle_since = time.monotonic()
        """When a step or a wait was last seen."""
        self._durations = deque([0.0], maxlen=4)
        """Of the recent steps, roughly. The 0 lasts until there are typical ones."""
        self._last = _Look(-inf, -1, 0, False)

    def on_step(self) -> None:
        """Record a step, which is progress for the other sessions of the process. Any thread may call this."""
        self._steps += 1
        note_progress()

    @property
    def work(self) -> Work | None:
        """`Ping.work`. Any thread may read this."""
        progress = _noted + self._found
        look = self._last
        return Work(progress, look.is_compiling) if look.steps == self._steps else None

    @property
    def needs_sample(self) -> bool:
        """Whether another look is likely, and nothing has advanced since the last one."""
        look = self._last
        is_recent = look.steps == self._steps and time.monotonic() < look.at + SAMPLE_TIME
        has_models = any(module in sys.modules for module in _MODEL_CALLS)
        return is_recent and has_models and _noted + self._found == look.progress

    def poll(self, *, is_waiting: bool) -> None:
        """Look for work if the next step is late. Call this regularly, and more often while `needs_sample` is true."""
        now = time.monotonic()
        idle = now - self._idle_since
        if (steps := self._steps) != self._seen_steps:
            self._seen_steps = steps
            self._durations.append(idle)
            self._idle_since = now
        elif is_waiting:
            self._idle_since = now
        elif idle >= LATE_FACTOR * min(self._durations) + MIN_LOOK_INTERVAL:
            interval = min(max(MIN_LOOK_INTERVAL, idle / 5), MAX_LOOK_INTERVAL)
            if now >= self._last.at + interval:
                self._look()
        if self.needs_sample:
            self._sample()

    def complete(self, probe: Probe) -> Probe:
        """Return `probe` with the progress so far."""
        self._look()
        return replace(probe, progress=self._last.progress, is_compiling=self._last.is_compiling)

    def training_frame(self) -> FrameType | None:
        """Return the innermost frame of the training thread."""
        # Do not keep the dict for reuse: it has the caller's own frame, and that cycle would keep tensors alive.
        return sys._current_frames().get(self._training_thread())

    def _look(self) -> None:
        steps = self._steps
        self._sample()
        self._check_writes(self._training_thread())
        self._last = _Look(time.monotonic(), steps, _noted + self._found, _is_compiling())

    def _sample(self) -> None:
        """Count progress if the training thread is inside a model call that no earlier sample has found.

        Consecutive calls can have the same stack, and a reference to a frame would keep its tensors alive. So the
        call's frame is marked instead.
        """
        call = _innermost_model_call(self.training_frame())
        if call is not None and call.f_trace is None:
            call.f_trace = _seen
            note_progress()

    def _check_writes(self, thread_id: int) -> None:
        before = self._written
        self._written = _read_write_counters(thread_id)
        if before is None or self._written is None:
            return
        written = self._written[0] - before[0]
        calls = self._written[1] - before[1]
        if written >= max(MIN_WRITTEN, calls * MIN_WRITE_SIZE):
            self._found += 1


def _innermost_model_call(frame: FrameType | None) -> FrameType | None:
    while frame is not None:
        name = frame.f_code.co_name
        if name == "forward" or name == _MODEL_CALLS.get(frame.f_globals.get("__name__", "")):
            return frame
        frame = frame.f_back
    return None


def _seen(frame: FrameType, event: str, argument: object) -> None:
    """Mark a frame as its trace function. Python calls it only while the thread is traced."""


def _is_compiling() -> bool:
    """Return whether any thread is in a compiler. PyTorch compiles a backward pass in autograd's own threads."""
    stacks = [_stack.walk(frame) for frame in sys._current_frames().values()]
    return any((module, code.co_name) in _COMPILER_CALLS for frames in stacks for code, module, _ in frames)


def _read_write_counters(thread_id: int) -> tuple[int, int] | None:
    """Return the bytes that a thread has written, and in how many system calls."""
    native_ids = (thread.native_id for thread in threading.enumerate() if thread.ident == thread_id)
    counters = io_counters(f"self/task/{next(native_ids, None)}")
    return (counters["wchar"], counters["syscw"]) if counters else None
