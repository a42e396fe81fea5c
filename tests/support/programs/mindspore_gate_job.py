"""A compiled step that runs faster than its snapshots are copied, with or without a gate before the update.

    python -m tests.support.programs.mindspore_gate_job --kind gate|none|late|twice --steps 12 --out DIR

`none`: there is no gate, but the adapter is forced to trust one. `late`: the gate is inserted after the network was
compiled. `twice`: the optimizer is called twice per step. The job writes DIR/result.json.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import nn, ops

from baft_mindspore import _attach
from baft_mindspore._gate import insert_gates
from tests.support.fakes.throttled import throttle

WIDTH = 512
RATE = 64 << 20
"""Copy rate in bytes per second: a snapshot takes 0.1 s and a step 0.01 s."""


class Step(nn.Cell):  # type: ignore[misc]
    """Forward, backward and update in one launch."""

    def __init__(self, net: Any, optimizer: Any, updates: int) -> None:
        super().__init__(auto_prefix=False)
        self.net = net
        self.optimizer = optimizer
        self.weights = optimizer.parameters
        self.grad = ops.GradOperation(get_by_list=True)
        self.twice = updates == 2

    def construct(self, x: Any) -> Any:
        """Run the update and return the loss."""
        loss = self.net(x)
        gradients = self.grad(self.net, self.weights)(x)
        loss = ops.depend(loss, self.optimizer(gradients))
        if self.twice:
            loss = ops.depend(loss, self.optimizer(gradients))
        return loss


class Net(nn.Cell):  # type: ignore[misc]
    """Two dense layers and a mean."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Dense(WIDTH, WIDTH)
        self.last = nn.Dense(WIDTH, WIDTH)

    def construct(self, x: Any) -> Any:
        """Map (rows, WIDTH) to a scalar."""
        return self.last(ops.relu(self.first(x))).mean()


def main() -> None:
    """Run the job."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", choices=["gate", "none", "late", "twice"], required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--start", default="0")
    args = parser.parse_args()
    ms.set_device("CPU")
    ms.set_context(mode=ms.GRAPH_MODE)
    ms.set_seed(3)
    # Disable the mutation checks, so that only the byte-by-byte audit can detect a torn snapshot.
    throttle(_attach, RATE, witnesses=frozenset())
    net = Net()
    optimizer = nn.Adam(net.trainable_params(), 1e-3)
    step = Step(net, optimizer, 2 if args.kind == "twice" else 1)
    x = ms.Tensor(np.random.RandomState(1).randn(8, WIDTH).astype(np.float32))
    if args.kind == "late":
        step(x)
    ckpt = _attach.attach(step, optimizer, job=args.kind, audit=1)
    clock = ckpt._session.clock_windows
    if args.kind == "none":
        clock.missed = lambda: False  # type: ignore[method-assign]
    else:
        assert insert_gates(step, optimizer, ckpt.gate()) == 1
    ckpt.resume()
    beside = []
    for _ in range(args.steps):
        step(x).asnumpy()
        ckpt._session.settle(20.0)
        if args.kind == "none":
            clock.believed = True
        ckpt.step()
        beside.append(clock._copy_overlaps)
    ckpt.save(durable=False)
    counters = ckpt.counters
    result = {"sealed": counters.sealed, "torn": counters.torn, "skipped": counters.skipped, "beside": beside}
    (args.out / "result.json").write_text(json.dumps(result))
    ckpt.close()


if __name__ == "__main__":
    main()
