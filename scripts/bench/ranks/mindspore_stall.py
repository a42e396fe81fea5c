"""The trainer of mindspore.py: runs real steps and alternates between checkpoint methods.

Takes a JSON spec as its argument and writes JSON lines to stdout. It is in a separate directory because the benchmark's
mindspore.py would otherwise shadow the framework.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable
from multiprocessing import active_children
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))

import mindspore as ms
import numpy as np
from _report import interleave, timed
from mindspore import Tensor, nn
from mindspore.train import CheckpointConfig, ModelCheckpoint, RunContext

import baft_mindspore

SAVER = "asyn_save_ckpt"
"""Name of MindSpore's background save threads and processes."""

_parent = os.fdopen(os.dup(1), "w")
os.dup2(2, 1)  # redirect library output to stderr


class Params(dict):  # type: ignore[type-arg]
    """The parameters that `Model.train` passes to callbacks: a dict with attribute access."""

    __getattr__ = dict.__getitem__
    __setattr__ = dict.__setitem__  # type: ignore[assignment]


class Training:
    """A network and its optimizer, with one step function per checkpoint method."""

    def __init__(self, width: int, layers: int, work: float, scratch: Path) -> None:
        net = nn.SequentialCell([nn.Dense(width, width, activation="relu") for _ in range(layers)])
        self.optimizer = nn.Adam(net.trainable_params(), 1e-4)
        self.train_cell = nn.TrainOneStepCell(net, self.optimizer)  # includes the optimizer state
        self.gradients = ms.value_and_grad(lambda x: net(x).square().mean(), None, self.optimizer.parameters)
        self.batch = Tensor(np.random.default_rng(0).random((16, width), np.float32))
        self.work = work
        """Seconds of forward and backward passes in a step."""
        self.scratch = scratch
        self.ckpt = baft_mindspore.attach(net, self.optimizer, job="bench", strict=True)
        self.ckpt.resume()
        config = CheckpointConfig(keep_checkpoint_max=1, integrated_save=False, format="safetensors")
        self.callback = ModelCheckpoint("callback", str(scratch), config)
        self.params = Params(
            train_network=self.train_cell, network=self.train_cell, cur_epoch_num=1, cur_step_num=0, batch_num=1 << 30,
            last_save_ckpt_step=None, latest_ckpt_file=None, epoch_num=1, mode="train", dataset_sink_mode=False,
        )  # fmt: skip

    @property
    def nbytes(self) -> int:
        """Return the size of the parameters and optimizer state."""
        return sum(int(parameter.nbytes) for parameter in self.train_cell.get_parameters())

    def timed_step(self, begin: Callable[[], object], fence: Callable[[], object] = lambda: None) -> float:
        """Run one step and return the checkpoint stall in seconds. Background saves are awaited outside the timing."""
        stall = timed(begin)
        deadline = time.monotonic() + self.work
        _, gradients = self.gradients(self.batch)
        while time.monotonic() < deadline:
            _, gradients = self.gradients(self.batch)
        stall += timed(fence)
        self.optimizer(gradients)
        for thread in threading.enumerate():
            if thread.name == SAVER:
                thread.join()
        for process in active_children():
            if process.name == SAVER:
                process.join()
        return stall

    def baftd(self) -> float:
        """Return the stall of baftd's step() and fence()."""
        sealed = self.ckpt.counters.sealed
        stall = self.timed_step(self.ckpt.step, self.ckpt.fence)
        if self.ckpt.counters.sealed == sealed:
            raise RuntimeError(f"expected a sealed snapshot, got counters {self.ckpt.counters}")
        self.ckpt._session.settle(60.0)
        return stall

    def save(self, **options: Any) -> float:
        """Return the stall of `save_checkpoint`."""
        path = self.scratch / "state.ckpt"
        seconds = self.timed_step(lambda: ms.save_checkpoint(self.train_cell, str(path), **options))
        path.unlink()
        return seconds

    def model_checkpoint(self) -> float:
        """Return the stall of the `ModelCheckpoint` callback with safetensors."""
        self.params.cur_step_num += 1
        return self.timed_step(lambda: self.callback.step_end(RunContext(self.params)))


def main() -> None:
    """Measure according to the JSON spec in argv[1]."""
    os.setpgid(0, 0)  # new process group, so that the parent can also kill MindSpore's helpers
    spec = json.loads(sys.argv[1])
    ms.set_device("CPU")
    ms.set_context(mode=ms.PYNATIVE_MODE)
    ms.runtime.launch_blocking()
    scratch = Path(spec["scratch"]) / "peers"
    scratch.mkdir()
    training = Training(spec["width"], spec["layers"], spec["work"], scratch)
    for _ in range(spec["settle"]):  # use every slot and let the daemon's planner converge
        training.baftd()
    stalls = interleave(
        {
            "baftd": training.baftd,
            "save_checkpoint": training.save,
            "async_save_thread": lambda: training.save(async_save="thread"),
            "async_save_process": lambda: training.save(async_save="process"),
            "model_checkpoint": training.model_checkpoint,
        },
        spec["rounds"],
        seconds=spec.get("seconds"),
    )
    _parent.write(json.dumps({"stalls": stalls, "nbytes": training.nbytes}) + "\n")
    _parent.flush()
    training.ckpt.close()
    shutil.rmtree(scratch, ignore_errors=True)


if __name__ == "__main__":
    main()
