"""Train one stage of a 1F1B pipeline on the simulated device, and print what happened in each step.

The argument is a JSON object with the fields of `Case` in scripts/bench/device.py.
"""

from __future__ import annotations

import bisect
import contextlib
import json
import sys
import time
from collections.abc import Callable
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

import baft_torch
from baft_client.device.copier import StreamLayoutCopier
from baft_client.device.copy import StreamCopy
from baft_client.device.runtime import SAMPLE_WIDTH, Direction, Sample, pack
from baft_client.device.timeline import DeviceTimeline
from baft_torch._device.devices import open_device
from baftd.checkpoint.serialization.fingerprints import SAMPLE_ROWS
from baftd.scheduling.operations import StageTimes, Times
from baftd.scheduling.schedules import build
from baftd.scheduling.simulate import simulate
from scripts.harness.daemon import wait_until
from scripts.harness.device.simulator import Kind
from scripts.harness.device.torch_backend import Backend, install

STAGE, STAGES, SCHEDULE = 1, 4, "Schedule1F1B"
STATE_BYTES = 4 << 20
ON_DEVICE_SPEEDUP = 40
"""Bandwidth within the device as a multiple of the bandwidth to the host, about 1 TB/s against 25 GB/s."""
BASELINE_STEPS = 3
"""Steps without baftd, which measure the loop's own host time."""


class Stopwatch:
    """Reads the training thread's CPU time and wall time, without the workload's."""

    def __init__(self) -> None:
        self._readings: list[tuple[int, int]] = []

    def toggle(self) -> None:
        """Start or stop the clocks."""
        self._readings.append((time.thread_time_ns(), time.monotonic_ns()))

    def exclude(self, work: Callable[..., object], *arguments: object) -> None:
        """Call `work` with the clocks stopped."""
        self.toggle()
        work(*arguments)
        self.toggle()

    def start(self) -> None:
        """Start from zero."""
        self._readings.clear()
        self.toggle()

    def stop(self) -> list[float]:
        """Return the milliseconds on each clock since `start`."""
        self.toggle()
        readings = np.array(self._readings)
        return ((readings[1::2] - readings[::2]).sum(axis=0) / 1e6).tolist()


class CopierClock:
    """Sums the CPU time of the copier's methods that the training thread calls."""

    METHODS = (
        (StreamLayoutCopier, ("holds", "prepare")),
        (StreamCopy, ("start", "anchor", "passed", "fence")),
        (DeviceTimeline, ("advance",)),
    )

    def __init__(self) -> None:
        self.nanoseconds = 0
        for owner, names in self.METHODS:
            for name in names:
                setattr(owner, name, self._timed(getattr(owner, name)))

    def _timed(self, method: Callable[..., object]) -> Callable[..., object]:
        def timed(*arguments: object) -> object:
            began = time.thread_time_ns()
            result = method(*arguments)
            self.nanoseconds += time.thread_time_ns() - began
            return result

        return timed


class Model(nn.Module):
    """Parameters whose elements all differ and grow by 1 in each step, and a buffer that counts forward passes."""

    def __init__(self, tensors: int, device: str) -> None:
        super().__init__()
        values = torch.arange(STATE_BYTES // 4 // tensors * tensors, dtype=torch.float32).view(tensors, -1)
        self.weights = nn.ParameterList(row.to(device) for row in values)
        self.register_buffer("passes", torch.zeros(8, device=device))


class Optimizer(torch.optim.Optimizer):
    """Runs `update` between the step hooks."""

    def __init__(self, model: Model, update: Callable[[], None]) -> None:
        super().__init__(model.parameters(), {})
        self._update = update

    def step(self, closure: None = None) -> None:
        """Update the parameters."""
        self._update()


class Stage:
    """Replays the stage's timeline as kernels and receives of the same durations."""

    def __init__(self, case: SimpleNamespace) -> None:
        schedule = build(SCHEDULE, STAGES, case.micro)
        timeline = simulate(schedule, Times.uniform(STAGES, StageTimes(1, 2), send=0.05, tail=0.1 * case.micro))
        scale = case.step_seconds / timeline.period
        gaps = {gap.before: gap.seconds * scale for gap in timeline.gaps(STAGE)}
        self.operations = [
            (gaps.get(operation, 0.0), operation, (end - begin) * scale)
            for operation, begin, end in timeline.operations[STAGE]
        ]
        self.last_gap, self.tail = gaps.get(None, 0.0), timeline.times.tail * scale
        self.bubble_seconds = sum(gaps.values())
        self.copy_seconds = case.copy_bubbles * self.bubble_seconds + case.copy_steps * case.step_seconds
        rate = STATE_BYTES / self.copy_seconds
        self.backend = install(
            case.flavor, lead=case.lead * case.step_seconds, to_host_rate=rate, on_device_rate=ON_DEVICE_SPEEDUP * rate
        )
        self.stopwatch = Stopwatch()
        self.model = Model(case.tensors, case.flavor)
        self.optimizer = Optimizer(self.model, lambda: self.stopwatch.exclude(self._update))

    def train(self, marks: Any = None) -> None:
        """Run one step. If `marks` is a checkpointer, mark the windows and operations."""
        window = marks.window if marks else contextlib.nullcontext
        mark = marks.operation if marks else lambda *operation: contextlib.nullcontext()
        exclude = self.stopwatch.exclude
        exclude(self.model.passes.add_, 1)
        for gap, operation, seconds in self.operations:
            with window():
                exclude(self.backend.receive, gap)
            with mark(*operation):
                exclude(self.backend.compute, seconds)
        with window():
            exclude(self.backend.receive, self.last_gap)
        self.optimizer.step()

    @torch.no_grad()
    def _update(self) -> None:
        torch._foreach_add_(list(self.model.weights), 1)
        self.backend.compute(self.tail)


def run_steps(stage: Stage, ckpt: Any, case: SimpleNamespace) -> list[dict[str, Any]]:
    """Train, and describe each step from its boundary to the next, which includes its snapshot's staging barrier."""
    simulator, session, marks = stage.backend.simulator, ckpt._session, ckpt if case.windows else None
    steps, starts, copier = [], [], CopierClock()
    stage.train(marks)
    for number in range(1, case.startup + case.steps + 1):
        step = {"step": number, "due": session.due(number), "interval": session._state.interval_at(number)}
        began, failed = ckpt.counters.began, sum(ckpt.counters.skipped.copy().values())
        starts.append(time.monotonic_ns())
        before = simulator.counters(this_thread=True)
        copier.nanoseconds = 0
        stage.stopwatch.start()
        ckpt.step()
        snapshot = session._snapshots.snapshot
        audited = snapshot is not None and snapshot.audited is not None
        del snapshot
        stage.train(marks)
        clocks, after = stage.stopwatch.stop(), simulator.counters(this_thread=True)
        if number == case.startup + case.steps:
            session.wait_for_copies()
        step |= {
            "began": ckpt.counters.began > began,
            "failed": sum(ckpt.counters.skipped.copy().values()) > failed,
            "audited": audited,
            "host_syncs": after.host_syncs - before.host_syncs,
            "calls": after.calls - before.calls,
            "host_ms": clocks,
            "copier_ms": copier.nanoseconds / 1e6,
            "wait_ms": 0.0,
            "stall_ms": 0.0,
        }
        steps.append(step)
    add_stalls(stage.backend, steps, starts)
    return steps


def add_stalls(backend: Backend, steps: list[dict[str, Any]], starts: list[int]) -> None:
    """Add the time that the compute stream spent on waits and copies to the steps that began at `starts`."""
    backend.simulator.drain()
    compute_stream, idle_since = backend.stream(), 0
    for operation in backend.simulator.trace():
        if operation.stream != compute_stream:
            continue
        # A copy starts late if another stream is using the link.
        milliseconds = (operation.end_ns - max(idle_since, operation.enqueued_ns)) / 1e6
        idle_since = operation.end_ns
        if operation.kind in (Kind.WAIT, Kind.TO_HOST) and operation.enqueued_ns >= starts[0]:
            step = steps[bisect.bisect_right(starts, operation.enqueued_ns) - 1]
            step["stall_ms"] += milliseconds
            step["wait_ms"] += milliseconds if operation.kind is Kind.WAIT else 0.0


def measure_floor(stage: Stage, case: SimpleNamespace) -> list[float]:
    """Return the CPU ms of only the device calls of a snapshot, each relative to an adjacent step without them.

    These are one copy per tensor, the samples for the mutation check, and the events that order and time each window.
    """
    runtime, compute = open_device(stage.model.passes.device)
    watch, weights = stage.stopwatch, list(stage.model.weights)
    size, waits = weights[0].nbytes, [*stage.operations, (stage.last_gap, None, 0.0)]
    host, stream, copy_stream = runtime.allocate_host(2 * STATE_BYTES), compute.stream(), runtime.create_stream()
    views = [(range(each.data_ptr(), each.data_ptr() + size), each.untyped_storage()) for each in weights]
    sample = runtime.sampler([Sample(view, SAMPLE_WIDTH, SAMPLE_ROWS, storage) for view, storage in views])
    rows = [(host + index * size, view.start, size) for index, (view, _) in enumerate(views)]
    # The windows that are long enough for a copy share the tensors by their length.
    gaps = [gap if case.windows and gap > 0.02 * stage.bubble_seconds else 0.0 for gap, _, _ in waits]
    ends = np.cumsum([0, *gaps]) / (sum(gaps) or 1) * len(rows)
    batches = [pack(rows[round(begin) : round(end)]) for begin, end in pairwise(ends)]
    everything, boundary, copied = pack(rows), runtime.create_event(), runtime.create_event()
    events = [(runtime.create_event(), runtime.create_event()) for _ in waits]

    def step(calls: bool) -> float:
        windows = calls and case.windows
        watch.start()
        if calls:
            sample(host + STATE_BYTES, stream)
            runtime.record(boundary, stream)
            if not windows:
                runtime.wait(copy_stream, boundary)
                runtime.enqueue(everything, Direction.TO_HOST, copy_stream)
        for (gap, _, seconds), batch, (opened, closed) in zip(waits, batches, events, strict=True):
            if windows:
                runtime.record(opened, stream)
                if batch:
                    runtime.wait(copy_stream, opened)
                    runtime.enqueue(batch, Direction.TO_HOST, copy_stream)
            watch.exclude(stage.backend.receive, gap)
            if windows:
                runtime.record(closed, stream)
            watch.exclude(stage.backend.compute, seconds)
        if calls:
            runtime.record(copied, copy_stream)
            runtime.wait(stream, copied)
        stage.optimizer.step()
        watch.exclude(stage.backend.simulator.drain)
        for pair in events if windows else ():
            for event in pair:
                runtime.elapsed_ms(boundary, event)
        return watch.stop()[0]

    return [step(True) - step(False) for _ in range(1 + case.floor_steps)][1:]


def verify(case: SimpleNamespace, expected_step: int) -> None:
    """Resume into a new model, and raise if its bytes are not those of `expected_step`."""
    model = Model(case.tensors, case.flavor)
    ckpt = baft_torch.attach(model, Optimizer(model, lambda: None), job="device")
    try:
        step = ckpt.resume()
    finally:
        ckpt.close()
    expected = {
        name: value + expected_step + BASELINE_STEPS for name, value in Model(case.tensors, "cpu").state_dict().items()
    }
    if step != expected_step:
        raise RuntimeError(f"resumed from step {step} instead of {expected_step}")
    torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0, check_device=False)


def main() -> None:
    """Run the case and print one line of JSON."""
    case = SimpleNamespace(**json.loads(sys.argv[1]))
    torch.set_num_threads(1)
    stage = Stage(case)
    baseline = []
    for _ in range(BASELINE_STEPS):
        stage.stopwatch.start()
        stage.train()
        baseline.append(stage.stopwatch.stop())
    ckpt = baft_torch.attach(stage.model, stage.optimizer, job="device")
    try:
        ckpt.resume()
        if case.windows:
            ckpt.pipeline(STAGE, STAGES, case.micro, SCHEDULE)
        steps = run_steps(stage, ckpt, case)
        last = ckpt._session._snapshots.last_sealed
        wait_until(lambda: ckpt.counters.committed_memory >= last > 0, f"the commit of step {last}")
        counters = ckpt.counters
    finally:
        ckpt.close()
    verify(case, last)
    floor = measure_floor(stage, case) if case.floor_steps else []
    stage.backend.simulator.assert_clean(released=False)
    result = {
        "steps": steps,
        "baseline_ms": np.min(baseline, axis=0).tolist(),
        "bubble_seconds": stage.bubble_seconds,
        "copy_seconds": stage.copy_seconds,
        "skipped": counters.skipped,
        "verified_step": last,
        "floor_ms": floor,
    }
    print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
