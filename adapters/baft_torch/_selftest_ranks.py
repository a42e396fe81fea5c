"""One rank of `baftd selftest --ranks`. See `baftd.tools.selftest.ranks`.

Every rank has a state of its own. Ranks 2k and 2k + 1 are the stages of a pipeline, and all-reduces span all ranks.
The watchdogs of NCCL and HCCL keep the user's settings, so that a rescue has as much time as in the user's job.
"""

from __future__ import annotations

import os
import re
import time
from datetime import timedelta
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

from baft_torch import attach
from baft_torch._dist import flight_recorder
from baft_torch._selftest import BACKENDS, Model, TorchBackend
from baftd.supervision.rank_state import DeviceQueue
from baftd.tools.selftest.protocol import JOB, Collectives, RecorderState, Task
from baftd.tools.selftest.reference import Reference
from baftd.tools.selftest.trainer import WARMUP_SNAPSHOTS, Monitor, Workload, compute_seconds, main

_MICRO_BATCHES = 2
"""With two, each stage of a 1F1B schedule waits for as long as one forward pass of the other."""
_MAX_ALL_REDUCE_BYTES = 256 << 20
_MAX_ALL_REDUCES = 128


class Stage(Model):
    """A pipeline stage that keeps the device busy. The loop sets the gradients of its weights."""

    def __init__(self, reference: Reference, device: torch.device, workload: Workload) -> None:
        super().__init__(reference, device)
        self._matrix = torch.ones(workload.size, workload.size, device=device)
        self._repeats = workload.repeats
        self._offset = torch.zeros((), device=device, requires_grad=True)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return activations that have a backward pass."""
        for _ in range(self._repeats):
            torch.mm(self._matrix, self._matrix)
        return inputs + self._offset


class RankBackend(TorchBackend):
    """Implements `baftd.tools.selftest.trainer.RankBackend`."""

    def __init__(self, task: Task, reference: Reference) -> None:
        super().__init__(task, reference)
        if self._module is None:
            torch.set_num_threads(max(1, min(torch.get_num_threads(), len(os.sched_getaffinity(0)) // task.ranks)))
        self._rank, self._last_rank = task.rank, task.ranks - 1
        self._create_groups(task)
        self._buffer = torch.zeros(min(task.nbytes // 2, _MAX_ALL_REDUCE_BYTES) // 4, device=self._device)
        self._count = self._calibrate_all_reduces(task) if task.rounds else 0
        self._times: list[tuple[Any, Any, Any, Any]] = []
        """For each snapshot, the start and end of the all-reduces during its copy, and of those after its update."""

    def _create_groups(self, task: Task) -> None:
        """Create the process groups, and connect everything that is used later."""
        kind = self._device.type
        timeout = timedelta(seconds=4 * task.commit_timeout)
        # A TCPStore would listen on all interfaces.
        store = dist.FileStore(task.store, task.ranks)  # type: ignore[attr-defined]
        store.set_timeout(timeout)
        dist.init_process_group(
            BACKENDS[kind], store=store, rank=task.rank, world_size=task.ranks, timeout=timeout,
            device_id=self._device if kind == "cuda" else None,  # HCCL connects at the first operation
        )  # fmt: skip
        self._host_group = dist.new_group(backend="gloo", timeout=timeout)
        pairs = [dist.new_group([first, first + 1], timeout=timeout) for first in range(0, task.ranks, 2)]
        self._pair = pairs[task.rank // 2]
        self._token = torch.zeros(1, device=self._device)
        dist.all_reduce(self._token)
        dist.all_reduce(self._token, group=self._pair)
        # The first receive from a peer connects on the host, which would block there instead of on the stream.
        if task.rank == self._last_rank:
            for peer in range(self._last_rank):
                dist.send(self._token, peer)
        else:
            self.receive()
        self._synchronize()

    def _calibrate_all_reduces(self, task: Task) -> int:
        """Return a number of all-reduces that can hide a copy."""
        seconds = []
        for _ in range(3):
            began = time.perf_counter()
            dist.all_reduce(self._buffer)
            self._synchronize()
            seconds.append(time.perf_counter() - began)
        return self.minimum(min(_MAX_ALL_REDUCES, 1 + int(compute_seconds(task.nbytes) / min(seconds))))

    def minimum(self, value: int) -> int:
        """See `RankBackend`."""
        tensor = torch.tensor([value])
        dist.all_reduce(tensor, dist.ReduceOp.MIN, group=self._host_group)
        return int(tensor)

    def receive(self) -> None:
        """See `RankBackend`."""
        dist.recv(self._token, self._last_rank)

    def update(self) -> None:
        """See `RankBackend`."""
        for weight, gradient in zip(self._model.weights, self._gradients, strict=True):
            weight.grad = gradient
        self._optimizer.step()
        self._optimizer.zero_grad()

    def train(self, monitor: Monitor, workload: Workload) -> None:
        """See `Backend`."""
        model = Stage(self._reference, self._device, workload)
        inputs = self._prepare(model, monitor)
        self._gradients = [inputs.expand_as(weight).contiguous() for weight in model.weights]
        batch = torch.zeros(_MICRO_BATCHES, len(inputs), device=self._device)
        schedule = None
        if monitor.kind != "collectives":
            stage = PipelineStage(model, self._rank % 2, 2, self._device, group=self._pair)
            schedule = Schedule1F1B(stage, _MICRO_BATCHES, loss_fn=torch.nn.functional.mse_loss)
        with attach(
            model, self._optimizer, job=JOB, schedule=schedule, audit=0, layout={"*": "own"},
            names=lambda name: re.sub(r"stage\d\.", "", name),  # so that a round can restore one without a schedule
        ) as ckpt:  # fmt: skip
            ckpt.resume()
            monitor.on_resume(ckpt, ckpt._session)
            boundary = None
            while True:
                monitor.on_step_begin()
                model.counter.add_(1)
                if schedule is None:
                    self._run_collectives(boundary)
                else:
                    schedule.step(target=batch) if self._rank % 2 else schedule.step(batch)
                    self.update()
                monitor.on_update()
                # Marked before the copy is enqueued: on a shared hardware queue, a later mark would wait for it.
                boundary, began = self._mark(), ckpt.counters.began
                ckpt.step()
                if ckpt.counters.began == began:
                    boundary = None

    def _run_collectives(self, boundary: Any) -> None:
        """Run the same all-reduces before and after the update. Only the former can overlap with the copy."""
        copying_ended = self._all_reduce()
        self.update()
        dist.all_reduce(self._token)  # so that no rank times another's wait for its copy
        began = self._mark()
        ended = self._all_reduce()
        if boundary is not None:
            self._times.append((boundary, copying_ended, began, ended))

    def _all_reduce(self) -> Any:
        for _ in range(self._count):
            dist.all_reduce(self._buffer)
        return self._mark()

    def _mark(self) -> Any:
        """Return an event after the work launched so far, or the time on a CPU."""
        if self._module is None:
            return time.perf_counter()
        event = self._module.Event(enable_timing=True)
        event.record()
        return event

    def _seconds(self, began: Any, ended: Any) -> float:
        return float(ended - began if self._module is None else began.elapsed_time(ended) * 1e-3)

    def measure_collectives(self) -> Collectives | None:
        """See `RankBackend`."""
        self._synchronize()
        if not (times := self._times[WARMUP_SNAPSHOTS:]):
            return None
        return Collectives(
            count=self._count,
            nbytes=self._buffer.nbytes,
            seconds_with_copy=median(self._seconds(*marks[:2]) for marks in times),
            seconds_without_copy=median(self._seconds(*marks[2:]) for marks in times),
        )

    def check_recorder(self) -> RecorderState:
        """See `RankBackend`."""
        if self._module is None:
            return ""
        queue, _ = flight_recorder.read_queue()
        if queue != DeviceQueue.UNKNOWN:
            return "readable"
        return "unreadable" if flight_recorder.should_be_readable(self._device.type) else "off"


if __name__ == "__main__":
    main(RankBackend)
