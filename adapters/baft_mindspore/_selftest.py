"""The MindSpore trainer of `baftd selftest`. See `baftd.tools.selftest.trainer`.

PYNATIVE mode uses `attach()` in a custom loop, and GRAPH mode uses `BaftCallback` in `Model.train`.
"""

from __future__ import annotations

import os
import platform
import time
from collections.abc import Callable
from contextlib import nullcontext
from statistics import median
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import dataset, nn, ops
from mindspore.train import Callback

from baft_mindspore import BaftCallback, attach
from baft_mindspore._launch.native import refusal
from baft_mindspore._util.framework import wait_for_device
from baftd.errors import UsageError
from baftd.settings import load_settings
from baftd.text.advice import LAUNCH_CALLBACK_ADVICE
from baftd.tools.selftest.decision import MIN_CORES_FOR_CALLBACKS
from baftd.tools.selftest.protocol import JOB, Platform, Task, Trial
from baftd.tools.selftest.reference import COUNTER, WIDTH, Array, Reference, momentum_name, weight_name
from baftd.tools.selftest.trainer import WINDOWS_PER_STEP, Monitor, Workload, main

_TARGETS = {"npu": "Ascend", "cuda": "GPU", "cpu": "CPU"}
_DEVICE_HINTS = {
    "npu": "Check `npu-smi info` and ASCEND_RT_VISIBLE_DEVICES, and source CANN's set_env.sh.",
    "cuda": "Check `nvidia-smi` and CUDA_VISIBLE_DEVICES, and that this build of MindSpore supports GPUs.",
}
_EPOCH_STEPS = 2000
"""More than all rounds together, so that training stays in the first epoch."""
_SMALL_KERNELS = 256
_TRIAL_WARMUP_SNAPSHOTS = 3
"""These allocate the slots, and block until the gate has been seen to fire."""
_POLL_SECONDS = 0.001


class Network(nn.Cell):  # type: ignore[misc]
    """The model that `baftd.tools.selftest.reference` describes."""

    def __init__(self, reference: Reference) -> None:
        super().__init__()
        self.weights = ms.ParameterTuple(
            ms.Parameter(ms.Tensor(np.zeros(shape, np.float32)), name=weight_name(layer))
            for layer, shape in enumerate(reference.shapes)
        )
        self.counter = ms.Parameter(ms.Tensor(np.zeros(WIDTH, np.float32)), name=COUNTER, requires_grad=False)

    def construct(self, inputs: Any) -> Any:
        """Return the loss."""
        loss = 0
        for weight in self.weights:
            loss = loss + (weight * inputs).sum()
        return loss


class TrainStep(nn.Cell):  # type: ignore[misc]
    """One training step. It ignores its batch, whose transfer to the device could synchronize."""

    def __init__(self, reference: Reference, workload: Workload) -> None:
        super().__init__(auto_prefix=False)
        self.network = Network(reference)
        self.optimizer = nn.Momentum(self.network.weights, learning_rate=1.0, momentum=1.0)
        self.differentiate = ms.grad(self.network, grad_position=None, weights=self.network.weights)
        self.inputs = ms.Tensor(reference.inputs)
        self.ones = ms.Tensor(np.ones(WIDTH, np.float32))
        self.size, self.repeats = workload

    def construct(self, batch: Any) -> Any:
        """Run the whole step."""
        return self.update(self.multiply(self.begin(), self.repeats))

    def begin(self) -> Any:
        """Increment the buffer. Return a matrix that depends on it, so that the compiler cannot fold products."""
        ops.assign_add(self.network.counter, self.ones)
        return ops.tile((self.network.counter[:1] * 0).reshape(1, 1), (self.size, self.size))

    def multiply(self, matrix: Any, repeats: int) -> Any:
        """Keep the device busy."""
        for _ in range(repeats):
            matrix = ops.matmul(matrix, matrix)
        return matrix

    def update(self, matrix: Any) -> Any:
        """Compute the gradients and update the weights, after `matrix` is complete."""
        if self.repeats:
            gradients = self.differentiate(self.inputs)
        else:
            gradients = tuple([ops.broadcast_to(self.inputs, weight.shape) for weight in self.network.weights])
        self.optimizer(ops.depend(gradients, matrix))
        return matrix.sum()


class TrialStep(TrainStep):
    """A step that begins with many small kernels, so that its time includes what the host spends on each launch."""

    def construct(self, batch: Any) -> Any:
        """Run the whole step."""
        matrix = self.begin()
        small = matrix[:1, :1]
        for _ in range(_SMALL_KERNELS):
            small = ops.sin(small)
        return self.update(self.multiply(matrix + small, self.repeats))


class MonitorCallback(Callback):  # type: ignore[misc]
    """Calls a `Monitor` from `Model.train`. `BaftCallback` runs after it."""

    def __init__(self, monitor: Monitor, callback: BaftCallback) -> None:
        super().__init__()
        self._monitor = monitor
        self._callback = callback

    def on_train_begin(self, run_context: Any) -> None:
        """Check the restored state."""
        ckpt = self._callback.ckpt
        assert ckpt is not None
        self._monitor.on_resume(ckpt, ckpt._session)

    def on_train_step_begin(self, run_context: Any) -> None:
        """See `Monitor.on_step_begin`."""
        self._monitor.on_step_begin()

    def on_train_step_end(self, run_context: Any) -> None:
        """See `Monitor.on_update`."""
        self._monitor.on_update()


class MindSporeBackend:
    """Implements `baftd.tools.selftest.trainer.Backend`."""

    def __init__(self, task: Task, reference: Reference) -> None:
        kind = _select_device(task.device)
        self._reference = reference
        self._graph = task.mode == "graph"
        dataset.config.set_seed(0)  # otherwise BaftCallback sets one, which reseeds Python and NumPy
        if load_settings().launch_callback and len(os.sched_getaffinity(0)) < MIN_CORES_FOR_CALLBACKS:
            ms.runtime.dispatch_threads_num(2)
        ms.set_device(_TARGETS[kind])
        ms.set_context(mode=ms.GRAPH_MODE if self._graph else ms.PYNATIVE_MODE)
        name = platform.machine() if kind == "cpu" else str(ms.hal.get_device_name(ms.get_context("device_id")))
        self.platform = Platform(device=kind, device_name=name, versions={"mindspore": ms.__version__})

    def time_matmul(self, size: int) -> float:
        """See `Backend`."""
        matrix = ops.zeros((size, size), ms.float32)
        wait_for_device()
        began = time.perf_counter()
        ops.matmul(matrix, matrix)[0, :1].asnumpy()
        return time.perf_counter() - began

    def seed(self, seed: int) -> None:
        """See `Backend`."""

    def draw(self) -> dict[str, Callable[[], object]]:
        """Draw nothing: on some targets, MindSpore's random operations have state that cannot be saved."""
        return {}

    def train(self, monitor: Monitor, workload: Workload) -> None:
        """See `Backend`."""
        step = TrainStep(self._reference, workload)
        self._parameters = {COUNTER: step.network.counter}
        for layer, (weight, momentum) in enumerate(zip(step.network.weights, step.optimizer.moments, strict=True)):
            self._parameters |= {weight_name(layer): weight, momentum_name(layer): momentum}
        for name, value in monitor.initial_state():
            self._parameters[name].set_data(ms.Tensor(value))
        (self._train_graph if self._graph else self._train_pynative)(step, monitor)

    def _train_pynative(self, step: TrainStep, monitor: Monitor) -> None:
        with attach(step.network, step.optimizer, job=JOB, audit=monitor.audit) as ckpt:
            ckpt.resume()
            monitor.on_resume(ckpt, ckpt._session)
            while True:
                monitor.on_step_begin()
                matrix = step.begin()
                for _ in range(WINDOWS_PER_STEP):
                    # In a window, the products occupy the stream as a receive from another stage would.
                    with ckpt.window() if monitor.windows else nullcontext():
                        matrix = step.multiply(matrix, step.repeats // WINDOWS_PER_STEP)
                step.update(matrix)
                monitor.on_update()
                ckpt.step()

    def _train_graph(self, step: TrainStep, monitor: Monitor) -> None:
        model = ms.Model(step)
        callback = BaftCallback(JOB, model, audit=monitor.audit)
        batches = dataset.NumpySlicesDataset(np.zeros((_EPOCH_STEPS, 1), np.float32), shuffle=False)
        model.train(1, batches, callbacks=[MonitorCallback(monitor, callback), callback], dataset_sink_mode=False)

    def run_trial(self, task: Task, workload: Workload) -> Trial:
        """Time steps with and without a snapshot."""
        return _run_trial(TrialStep(self._reference, workload), task)

    def read(self, name: str) -> Array:
        """See `Backend`."""
        wait_for_device()
        return np.asarray(self._parameters[name].asnumpy())

    def is_busy(self) -> bool | None:
        """See `Backend`."""
        return None


class _Timer(Callback):  # type: ignore[misc]
    """Times each step boundary together with the launch that follows it. `BaftCallback` runs after this."""

    def __init__(self, task: Task, callback: BaftCallback) -> None:
        super().__init__()
        self.seconds: dict[bool, list[float]] = {False: [], True: []}
        """The durations of steps without and with a snapshot."""
        self.gate = self.problem = ""
        self._task = task
        self._callback = callback
        self._snapshots = 0
        self._began = 0.0

    def on_train_step_end(self, run_context: Any) -> None:
        """Record the step, and let its snapshot be committed, so that the daemon's work does not slow the next."""
        wait_for_device()
        seconds = time.perf_counter() - self._began
        ckpt = self._callback.ckpt
        assert ckpt is not None
        copied, self._snapshots = ckpt.counters.began > self._snapshots, ckpt.counters.began
        if self._snapshots > _TRIAL_WARMUP_SNAPSHOTS:
            self.seconds[copied].append(seconds)
            self.gate = ckpt._session.gate
        deadline = time.monotonic() + self._task.commit_timeout
        while copied and not self.problem and ckpt.counters.committed_memory < ckpt.steps:
            if ckpt.counters.torn or time.monotonic() > deadline:
                self.problem = f"The snapshot of step {ckpt.steps} was not committed."
            time.sleep(_POLL_SECONDS)
        ckpt._session.settle(self._task.commit_timeout)
        if self.problem or min(map(len, self.seconds.values())) >= self._task.steps:
            run_context.request_stop()
        self._began = time.perf_counter()


def _run_trial(step: Any, task: Task) -> Trial:
    """Time the cell `step` in GRAPH mode with and without a snapshot, for `baftd.tools.selftest.comparison`.

    The daemon must take a snapshot at every other step.
    """
    trial = Trial(launch_callback=bool(load_settings().launch_callback))
    if trial.launch_callback and (error := refusal()) is not None:
        trial.problem = f"It cannot be used: {error.message} {error.hint}".rstrip()
        return trial
    model = ms.Model(step)
    callback = BaftCallback(JOB, model, fresh=True, audit=0)
    timer = _Timer(task, callback)
    batches = np.zeros((8 * (_TRIAL_WARMUP_SNAPSHOTS + task.steps), 1), np.float32)
    model.train(
        1, dataset.NumpySlicesDataset(batches, shuffle=False), callbacks=[timer, callback], dataset_sink_mode=False
    )
    trial.gate, trial.problem = timer.gate, timer.problem
    if trial.problem:
        return trial
    if min(map(len, timer.seconds.values())) < task.steps:
        trial.problem = "Too few snapshots were taken. Repeat the test while the machine is idle."
    elif trial.launch_callback and trial.gate != "launch_callback":
        trial.problem = f"It did not see the optimizer update. {LAUNCH_CALLBACK_ADVICE}"
    else:
        trial.step_seconds = median(timer.seconds[False])
        trial.snapshot_seconds = median(timer.seconds[True]) - trial.step_seconds
    return trial


def _select_device(requested: str) -> str:
    """Return the requested device type, or the best available one for "auto"."""
    if requested == "auto":
        return next(filter(_is_available, _TARGETS))
    if not _is_available(requested):
        raise UsageError(
            f"MindSpore {ms.__version__} finds no {_TARGETS[requested]} device.",
            hint=f"{_DEVICE_HINTS[requested]} To test without it, pass --device cpu.",
        )
    return requested


def _is_available(kind: str) -> bool:
    return kind == "cpu" or bool(getattr(ms.device_context, _TARGETS[kind].lower()).is_available())


if __name__ == "__main__":
    main(MindSporeBackend)
