"""One pipeline stage, in GRAPH mode or a jit function, on the simulated Ascend device, with the launch callback.

    python -m tests.support.programs.mindspore_stage_job --kind train|resume --steps 99 --out DIR --library FILE

MindSpore computes each step on the CPU. `KernelLauncher` then launches the kernels that the step would have on Ascend.
The job trains until the daemon plans windows, then for two more steps, and then launches one that runs no callbacks.
It writes DIR/result-<kind>.json and kills itself.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import signal
from pathlib import Path
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import nn

from baft_mindspore import _attach
from baft_mindspore._launch import native
from scripts.harness.device.mindspore_backend import install
from scripts.harness.device.simulator import Kind
from tests.support.fakes.launch_runtime import KernelLauncher
from tests.support.fakes.throttled import throttle

WIDTH, MICRO = 256, 3
COMPUTE_SECONDS, RECEIVE_SECONDS = 0.01, 0.02
RATE = 50e6
"""Bytes per second. A snapshot takes 16 ms."""


def main() -> None:
    """Run the job."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", choices=["train", "resume"], required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--start", default="0")
    parser.add_argument("--library", type=Path, required=True)
    parser.add_argument("--mode", choices=["graph", "jit"], default="graph")
    args = parser.parse_args()
    ms.set_device("CPU")
    if args.mode == "graph":
        ms.set_context(mode=ms.GRAPH_MODE)
    backend = install("Ascend", to_host_rate=RATE)
    sim = backend.sim
    launcher = KernelLauncher(args.library, sim)
    vars(native)["install"] = lambda: launcher.library
    throttle(_attach, 0, witnesses=frozenset())  # no mutation check may hide a missing barrier
    net = nn.Dense(WIDTH, WIDTH)
    optimizer = nn.Adam(net.trainable_params(), 1e-3)
    train = nn.TrainOneStepCell(nn.WithLossCell(net, nn.MSELoss()), optimizer)
    x = ms.Tensor(np.ones((4, WIDTH), np.float32))

    def call(x: Any) -> Any:
        return train(x, x)

    compiled = call if args.mode == "graph" else ms.jit(call)

    def digest() -> str:
        return hashlib.sha256(b"".join(map(backend.launched, train.get_parameters()))).hexdigest()

    def launch() -> None:
        weight = net.weight._data_ptr(), net.weight.nbytes
        sim.drain()  # a pause during a copy would make the link look as slow as the host
        sim.pause()  # the host launches the whole step before the device starts it
        backend.move(train.get_parameters())
        compiled(x)
        for _ in range(MICRO):
            launcher.compute_with(*weight, COMPUTE_SECONDS)
            launcher.communicate(RECEIVE_SECONDS)
        launcher.compute_with(*weight, COMPUTE_SECONDS)
        with launcher.kernel(launcher.compute, reads=weight[0], nbytes=weight[1], mutates=True):
            backend.flush()
        sim.pause(False)
        sim.drain()

    def step() -> None:
        launch()
        result["digests"][ckpt.steps + 1] = digest()
        session.settle(30.0)
        ckpt.step()
        result["gates"].append(session.gate)

    ckpt = _attach.attach(train, optimizer, job="stage", audit=0)
    session = ckpt._session
    result: dict[str, Any] = {"first": ckpt.resume(), "digests": {ckpt.steps: digest()}, "gates": []}
    if args.kind == "train":
        while ckpt.steps < args.steps and not (session._snapshots.plan and session._snapshots.plan.windows):
            step()
        sim.clear_trace()
        step()
        step()
        gaps = sim.trace(Kind.COLLECTIVE)
        result["copies_in_gaps"] = [
            any(gap.start_ns <= copy.start_ns < gap.end_ns for gap in gaps)
            for copy in sim.trace(Kind.TO_HOST)
            if copy.nbytes >= net.weight.nbytes // 2
        ]
        launcher.runs_callbacks = False
        launch()
        ckpt._fence_nothrow()  # the first half of step()
        session.wait_for_copies(30.0)
    result |= {"last": ckpt.steps, "skipped": ckpt.counters.skipped, "misuses": sim.misuses()}
    (args.out / f"result-{args.kind}.json").write_text(json.dumps(result))
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    main()
