"""Interrupt and resume `Model.train` at an interval of 50 steps, and compare it with an uninterrupted run.

Usage:
    python -m tests.support.programs.mindspore_failing_job --kind pynative|graph
"""

from __future__ import annotations

import argparse
import contextlib
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import dataset, nn
from mindspore.train import Model

from baft_mindspore import BaftCallback
from tests.support.programs.mindspore_probe import RunProbe


class Failure(RunProbe):
    """Raises after the start of one step's launch, or after its update."""

    def __init__(self, baft: BaftCallback, step: int, updated: bool) -> None:
        self.baft, self.step, self.updated = baft, step, updated
        self.resumed = -1

    def on_train_step_begin(self, run_context: Any) -> None:
        """Fail before the update."""
        assert self.baft.ckpt is not None
        self.resumed = self.baft.ckpt.steps if self.resumed < 0 else self.resumed
        if self.baft.ckpt.steps + 1 == self.step and not self.updated:
            self.baft.ckpt.launch()
            raise MemoryError

    def on_train_step_end(self, run_context: Any) -> None:
        """Fail before the step boundary."""
        assert self.baft.ckpt is not None
        if self.baft.ckpt.steps + 1 == self.step:
            raise MemoryError


def train(job: str, fail_at: int = 0, *, updated: bool = False) -> tuple[int, list[bytes]]:
    """Return the step that the run resumed from, and its final parameters."""
    ms.set_seed(1)
    rng = np.random.RandomState(2)
    rows = rng.randn(24, 8).astype(np.float32), rng.randn(24, 1).astype(np.float32)
    data = dataset.NumpySlicesDataset(rows, ["x", "y"], shuffle=True, num_parallel_workers=1).batch(4)
    net = nn.SequentialCell(nn.Dense(8, 256), nn.BatchNorm1d(256), nn.Dense(256, 256), nn.Dense(256, 1))
    model = Model(net, nn.MSELoss(), nn.Adam(net.trainable_params(), 1e-2))
    baft = BaftCallback(job, model)
    failure = Failure(baft, fail_at, updated)
    with contextlib.suppress(MemoryError):
        model.train(2, data, callbacks=[failure, baft])
    return failure.resumed, [one.asnumpy().tobytes() for one in net.get_parameters()]


def main() -> None:
    """Run the job."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", choices=["pynative", "graph"], required=True)
    graph = parser.parse_known_args()[0].kind == "graph"
    ms.set_device("CPU")
    ms.set_context(mode=ms.GRAPH_MODE if graph else ms.PYNATIVE_MODE)
    runs = [train("failing", 9), train("failing", 12, updated=True), train("failing")]
    assert [first for first, _ in runs[:2]] == [0, 8]
    assert runs[2][0] in (8, 9), "a run's first step is always scheduled, if it finds a slot"
    assert runs[2][1] == train("reference")[1]


if __name__ == "__main__":
    main()
