"""Time compiled steps with and without a snapshot, for the comparison in `baftd.tools.selftest.comparison`."""

from __future__ import annotations

import time
from statistics import median
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import dataset
from mindspore.train import Callback

from baft_mindspore._callback import BaftCallback
from baft_mindspore._launch.native import refusal
from baft_mindspore._util.framework import wait_for_device
from baftd.settings import load_settings
from baftd.text.advice import LAUNCH_CALLBACK_ADVICE
from baftd.tools.selftest.protocol import JOB, Task, Trial

__all__ = ["run_trial"]

WARMUP_SNAPSHOTS = 3
"""These allocate the slots, and block until the gate has been seen to fire."""
_POLL_SECONDS = 0.001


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
        if self._snapshots > WARMUP_SNAPSHOTS:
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


def run_trial(step: Any, task: Task) -> Trial:
    """Train the cell `step` in GRAPH mode. The daemon must take a snapshot at every other step."""
    trial = Trial(launch_callback=bool(load_settings().launch_callback))
    if trial.launch_callback and (error := refusal()) is not None:
        trial.problem = f"It cannot be used: {error.message} {error.hint}".rstrip()
        return trial
    model = ms.Model(step)
    callback = BaftCallback(JOB, model, fresh=True, audit=0)
    timer = _Timer(task, callback)
    batches = np.zeros((8 * (WARMUP_SNAPSHOTS + task.steps), 1), np.float32)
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
