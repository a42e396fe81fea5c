"""A 1F1B pipeline in GRAPH mode with data sinking, one rank per stage, each on a simulated Ascend device.

    python -m tests.support.programs.mindspore_sink_pipeline_job --kind overlap --steps 999 --sink 7 --out DIR ...

As in PanGu, a cell that runs a whole step is trained with `Model.train(dataset_sink_mode=True)`. MindSpore computes
each step on the CPU, and `KernelLauncher` launches the kernels that the stage would have on Ascend. The stages exchange
no data: each Receive lasts as long as the schedule makes it wait.

`overlap` trains until every stage has followed a plan with windows a few times, and `blocking` for `--steps`. `resume`
only restores. Each rank writes DIR/result-<kind>-<rank>.json and kills itself.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import dataset, nn
from mindspore.train import Callback, Model

from baft_client.device.tensors import RESAMPLE_BYTES
from baft_mindspore import BaftCallback, _attach
from baft_mindspore._launch import native
from scripts.harness.device.mindspore_backend import install
from scripts.harness.device.simulator import Kind
from tests.support.engines import soon
from tests.support.fakes.launch_runtime import KernelLauncher
from tests.support.fakes.throttled import throttle
from tests.support.programs.mindspore_sink import emulate_sink_mode

WIDTH, MICRO = 512, 3
FORWARD, BACKWARD, TRANSFER = 0.002, 0.004, 0.00002
RATE = 750e6
"""Bytes per second. A snapshot takes 4.2 ms, so the first stage must split it between its two bubbles."""
PLANNED_SNAPSHOTS = 3


def schedule(stage: int, stages: int) -> Iterator[tuple[float, float]]:
    """Yield the seconds that each pass of a step waits for its Receive (0 if it has none), and then computes."""
    later = stages - 1 - stage
    for slot in range(MICRO + later):
        if slot < MICRO:
            yield (0.0 if not stage else TRANSFER if slot else stage * (FORWARD + BACKWARD)), FORWARD
        if slot >= later:
            wait = later * BACKWARD if slot == later else FORWARD if slot >= MICRO else TRANSFER
            yield (wait if later else 0.0), BACKWARD


class Stage(Callback):  # type: ignore[misc]
    """Launches the kernels of one stage, and records each launch that follows a snapshot's step boundary."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.rank, self.world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
        self.backend = install("Ascend", to_host_rate=RATE, call_seconds=0.0)
        self.launcher = KernelLauncher(args.library, self.backend.sim)
        self.net = nn.Dense(WIDTH, WIDTH)
        launch = self.launch

        class Step(nn.TrainOneStepCell):  # type: ignore[misc]
            def __call__(self, *batch: Any) -> Any:
                return launch(lambda: nn.TrainOneStepCell.__call__(self, *batch))

        self.cell = Step(nn.WithLossCell(self.net, nn.MSELoss()), nn.Adam(self.net.trainable_params(), 1e-3))
        self.model = Model(self.cell)
        self.baft = BaftCallback("pangu", self.model, audit=0)
        self.snapshots: list[dict[str, Any]] = []
        self.digests: dict[int, str] = {}

    def launch(self, compute: Any) -> Any:
        """Run one step of a sink. Like MindSpore, wait for the device at its end."""
        launcher, sim = self.launcher, self.backend.sim
        weight = self.net.weight._data_ptr(), self.net.weight.nbytes
        sim.drain()  # a pause during a copy would make the link look as slow as the host
        sim.pause()  # the host launches the whole step before the device starts it
        loss = compute()
        for wait, seconds in schedule(self.rank, self.world):
            if wait:
                launcher.communicate(wait)
            launcher.compute_with(*weight, seconds)
        with launcher.kernel(launcher.compute, reads=weight[0], nbytes=weight[1], mutates=True):
            self.backend.flush()
        sim.pause(False)
        sim.drain()
        return loss

    def on_train_begin(self, run_context: Any) -> None:
        """Register the pipeline, which MindSpore cannot compile for the CPU."""
        self.ckpt: Any = self.baft.ckpt
        self.ckpt.pipeline(self.rank, self.world, MICRO)
        if self.args.kind == "resume":
            self.end()

    def on_train_step_begin(self, run_context: Any) -> None:
        """Record the state at the step boundary."""
        self.digests[self.ckpt.steps] = self.digest()

    def on_train_step_end(self, run_context: Any) -> None:
        """Wait for the commit of this launch's snapshot, if it has one. This keeps the stages in step."""
        ckpt, out, sim = self.ckpt, self.args.out, self.backend.sim
        if ckpt.counters.began > len(self.snapshots):
            soon(lambda: ckpt.counters.committed_memory == ckpt.steps, "the snapshot is committed", 60.0)
            plan = ckpt._session._snapshots.plan
            self.snapshots.append({"step": ckpt.steps, "planned": bool(plan and plan.windows), **self.read_trace()})
            # A file of an earlier step was written before this commit, so all ranks see the same ones.
            ready = {path.suffix for path in out.glob("ready-*") if int(path.stem.partition("-")[2]) < ckpt.steps}
            if len(ready) == self.world or ckpt.steps >= self.args.steps:
                self.end()
            if self.args.kind == "overlap" and sum(one["planned"] for one in self.snapshots) >= PLANNED_SNAPSHOTS - 1:
                (out / f"ready-{ckpt.steps}.{self.rank}").touch()
            ckpt._session.settle(30.0)
        sim.clear_trace()

    def read_trace(self) -> dict[str, Any]:
        """Describe the copies of the launch by their order on the device."""
        sim = self.backend.sim
        receives, copies = sim.trace(Kind.COLLECTIVE), sim.trace(Kind.TO_HOST)
        data = [copy for copy in copies if copy.nbytes != RESAMPLE_BYTES]  # without the samples of split tensors
        update = min(one.start_ns for one in sim.trace() if one.label == "write")
        return {
            "gate": self.ckpt._session.gate,
            "receives_before_update": sum(one.end_ns <= update for one in receives),
            "bytes_in_receives": [
                sum(copy.nbytes for copy in data if gap.start_ns <= copy.start_ns and copy.end_ns <= gap.end_ns)
                for gap in receives
            ],
            "copies_after_update": sum(copy.end_ns > update for copy in copies),
        }

    def digest(self) -> str:
        """Return a hash of the parameters and the optimizer's state."""
        return hashlib.sha256(b"".join(map(self.backend.launched, self.cell.get_parameters()))).hexdigest()

    def end(self) -> None:
        """Write the result, and die once every rank has."""
        out, kind, ckpt = self.args.out, self.args.kind, self.ckpt
        sources = [one.entry for one in ckpt._parameters.sources]
        result = {
            "step": ckpt.steps,
            "digest": self.digests.get(ckpt.steps) or self.digest(),
            "snapshots": self.snapshots,
            "stable_bytes": sum(entry.nbytes for entry in sources if entry.kind == "stable"),
            "skipped": ckpt.counters.skipped,
            "misuses": self.backend.sim.misuses(),
        }
        (out / f"partial-{self.rank}").write_text(json.dumps(result))
        (out / f"partial-{self.rank}").rename(out / f"result-{kind}-{self.rank}.json")
        soon(lambda: len(list(out.glob(f"result-{kind}-*"))) == self.world, "all ranks have ended", 60.0)
        os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    """Run one rank."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", choices=["overlap", "blocking", "resume"], required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--sink", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--start", default="0")
    parser.add_argument("--library", type=Path, required=True)
    args = parser.parse_args()
    ms.set_device("CPU")
    ms.set_context(mode=ms.GRAPH_MODE)
    emulate_sink_mode([], build=False)
    throttle(_attach, 0, witnesses=frozenset())  # no mutation check may hide a missing barrier
    vars(native)["install"] = lambda: native.load_library(args.library)
    stage = Stage(args)
    rows = np.random.RandomState(stage.rank).randn(2 * args.steps, 1, WIDTH).astype(np.float32)
    batches = dataset.NumpySlicesDataset((rows, rows), ["x", "y"], shuffle=False)
    epochs = len(rows) // args.sink
    stage.model.train(epochs, batches, callbacks=[stage, stage.baft], dataset_sink_mode=True, sink_size=args.sink)


if __name__ == "__main__":
    main()
