"""A step in one launch whose snapshots are copied more slowly than it runs, with a gate in front of the update or
without one.

    python -m tests.support.programs.mindspore_gate_job --kind gate|none|late|twice --steps 12 --out DIR

`none`: there is no gate, and the adapter is made to believe in one. `late`: the gate is put in after the network was
compiled. `twice`: the optimizer is called twice in a step. Writes DIR/result.json.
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
"""Bytes a second: a snapshot takes 0.1 s, a step a hundredth."""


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
        """The loss, after the update."""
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
        """(rows, WIDTH) to a number."""
        return self.last(ops.relu(self.first(x))).mean()


def main() -> None:
    """Run."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", choices=["gate", "none", "late", "twice"], required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--start", default="0")
    args = parser.parse_args()
    ms.set_device("CPU")
    ms.set_context(mode=ms.GRAPH_MODE)
    ms.set_seed(3)
    # Only the audit judges: it compares every byte with the state of the boundary.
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
        beside.append(clock._beside)
    ckpt.save(durable=False)
    counters = ckpt.counters
    result = {"sealed": counters.sealed, "torn": counters.torn, "skipped": counters.skipped, "beside": beside}
    (args.out / "result.json").write_text(json.dumps(result))
    ckpt.close()


if __name__ == "__main__":
    main()
