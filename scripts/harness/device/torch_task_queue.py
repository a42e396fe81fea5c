"""The faults of torch_npu's task queue, the host thread that launches operations. A healthy queue is always empty."""

from __future__ import annotations

import ctypes
import os
import select
import threading
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

__all__ = ["LAUNCH_ERROR", "TaskQueue"]

LAUNCH_ERROR = "The Inner error is reported as above. The process exits for this inner error."
MAX_STUCK_MS = 30_000

_poll_holding_gil = ctypes.PyDLL(None).poll


class _PollRequest(ctypes.Structure):
    _fields_ = (("fd", ctypes.c_int), ("events", ctypes.c_short), ("revents", ctypes.c_short))


class TaskQueue:
    """The queue of all devices of this process.

    With PER_STREAM_QUEUE=1, each stream has a queue of its own. A fault then affects only that of the current stream.
    """

    def __init__(self) -> None:
        self.stopped = False
        """Whether a launch has failed, so that operations and events are dropped."""
        self.waiting = threading.Event()
        """Is set when a thread begins to wait for the stuck queue."""
        self._errors: list[Exception] = []
        self._pipe: tuple[int, int] | None = None
        self._faulty_stream: int | None = None

    def serves(self, stream: torch.Stream) -> bool:
        """Return whether the stream's operations pass through the queue that has the faults."""
        return os.environ.get("PER_STREAM_QUEUE") != "1" or stream.stream_id == self._faulty_stream

    def fail(self) -> None:
        """Fail a launch. Later in-place operations of this thread are dropped, and only the next drain raises."""
        self.stopped = True
        self._faulty_stream = torch.accelerator.current_stream().stream_id
        self._errors.append(torch.OutOfMemoryError(LAUNCH_ERROR))
        _DropOperations(self).__enter__()

    def block(self) -> None:
        """Stop launching for MAX_STUCK_MS, as when the device's own queue is full behind a dead peer."""
        self._faulty_stream = torch.accelerator.current_stream().stream_id
        self._pipe = os.pipe()

    def drain(self, *, holds_gil: bool) -> None:
        """Wait until the queue is empty, and raise the error of a failed launch if no caller has received it yet."""
        if self._pipe is not None:
            self.waiting.set()
            if holds_gil:
                while _poll_holding_gil(ctypes.byref(_PollRequest(self._pipe[0], select.POLLIN)), 1, MAX_STUCK_MS) < 0:
                    pass  # torch_npu also retries after a signal
            else:
                select.select(self._pipe[:1], [], [], MAX_STUCK_MS / 1000)
            self._pipe = None
        if self._errors:
            raise self._errors.pop()


class _DropOperations(TorchDispatchMode):
    def __init__(self, queue: TaskQueue) -> None:
        super().__init__()
        self._queue = queue

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not any(isinstance(each, torch.Tensor) and each.device.type == "npu" for each in tree_leaves(args)):
            return func(*args, **(kwargs or {}))
        if func._schema.is_mutable and not tree_leaves(args)[0].is_cpu:
            return args[0] if func._schema.returns else None
        result = func(*args, **(kwargs or {}))
        is_async = func.overloadpacket is torch.ops.aten.copy_ and args[2:] == (True,)
        if not is_async and any(getattr(each, "is_cpu", True) for each in tree_leaves(result)):  # read by the host
            self._queue.drain(holds_gil=False)
        return result
