"""Wait for torch_npu's task queue, the host thread that launches a device's operations, without holding the GIL.

Reading `Stream.npu_stream` drains the queue with the GIL held. A queue that is stuck behind a dead peer would then
freeze the heartbeats and the rescue. `Stream.synchronize()` drains the same queue without the GIL, and on an idle
stream it waits for nothing else.

No stream is certain to be idle, because torch_npu hands out the streams of a pool in rotation, also to HCCL. Waiting
for another user's receive could deadlock a pipeline, so the call runs in a helper thread, and further streams are
tried if it takes long.

After a failed launch, the queue raises one error and then silently drops all operations.

With PER_STREAM_QUEUE=1, each stream has a queue of its own, and only a wait for the compute stream itself drains its
queue without the GIL. The host then also waits for the device, which is slower but misses no failed launch.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any

import torch

from baft_client.device import script_errors
from baftd.errors import Degraded
from baftd.telemetry import get_logger

__all__ = ["TaskQueue"]

FIRST_TIMEOUT = 1.0
"""Seconds after which a second stream is tried. The time doubles with each further one."""
MAX_STREAMS = 8
HIGH_PRIORITY = -1
"""Selects the pool that has the fewest other users."""


def _has_queue_per_stream() -> bool:
    """Return whether PER_STREAM_QUEUE is on. torch_npu ignores it while the queues are off."""

    def is_on(name: str, default: str) -> bool:
        return os.environ.get(name, default).strip() not in ("", "0")

    has_queues = is_on("TASK_QUEUE_ENABLE", "1") and not is_on("ASCEND_LAUNCH_BLOCKING", "0")
    return has_queues and is_on("PER_STREAM_QUEUE", "0")


class _Waiter:
    """A thread that synchronizes one stream on request."""

    def __init__(self, stream: Any) -> None:
        self.stream = stream
        self.requests: SimpleQueue[SimpleQueue[_Waiter]] = SimpleQueue()
        """Each request is the queue in which to put this object afterwards."""
        self.error: RuntimeError | None = None
        threading.Thread(target=self._run, name="baft-task-queue", daemon=True).start()

    def _run(self) -> None:
        while True:
            finished = self.requests.get()
            try:
                self.stream.synchronize()
            except RuntimeError as error:
                self.error = error
            finished.put(self)


class TaskQueue:
    """The task queue of one device. Use it from one thread at a time."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module: Any = torch.get_device_module(device)
        self._waiters = [self._start_waiter()]
        self._probe = self._module.Event()
        self._error_seen = False
        """Whether the script has received, or will receive, the error that stopped the queue."""
        self._is_per_stream = _has_queue_per_stream()
        if self._is_per_stream:
            note = f"with PER_STREAM_QUEUE, the host waits for {device} at each snapshot and update"
            get_logger("torch").warning("per_stream_queue", note=note)

    def _start_waiter(self) -> _Waiter:
        return _Waiter(self._module.Stream(self._device, priority=HIGH_PRIORITY))

    def drain(self) -> None:
        """Wait until all operations are launched, and raise the error of a failed launch.

        This waits for the device only if each stream has its own queue.
        """
        max_streams = MAX_STREAMS
        if self._is_per_stream:
            self._waiters[0].stream = self._module.current_stream(self._device)
            max_streams = 1
        finished: SimpleQueue[_Waiter] = SimpleQueue()
        first, tried = None, 0
        while first is None:
            if tried < max_streams:
                if tried == len(self._waiters):
                    self._waiters.append(self._start_waiter())
                self._waiters[tried].requests.put(finished)
                tried += 1
            with suppress(Empty):
                first = finished.get(timeout=FIRST_TIMEOUT * 2 ** (tried - 1))
        self._waiters.sort(key=lambda waiter: waiter is not first)
        for waiter in self._waiters:
            error, waiter.error = waiter.error, None
            if error is not None:
                self._error_seen = True
                raise error

    def check_running(self, cause: Exception | None) -> None:
        """Raise Degraded if the queue has stopped, and make sure that the script receives an error for that.

        Args:
            cause: An exception that the caller has just caught, which may be the queue's only report.
        """
        try:
            if self._launches_an_event():
                self._error_seen = False
                return
        except RuntimeError as error:
            self._error_seen = True
            raise script_errors.defer(error) from error
        message = f"the task queue of {self._device} has stopped after a failed operation, so nothing is computed."
        if not self._error_seen:
            self._error_seen = True
            script_errors.defer(cause or RuntimeError(f"{message} See the log above for the cause."))
        raise Degraded(message, hint="Restart the job.")

    def _launches_an_event(self) -> bool:
        """Return whether an event passes through the queue. A stopped queue gives no other sign."""
        while True:
            self.drain()  # recording holds the GIL while the queue is full
            waiter = self._waiters[0]
            self._probe.record(waiter.stream)
            self.drain()
            if self._waiters[0] is waiter:  # the event's own stream has been synchronized
                return bool(self._probe.query())
