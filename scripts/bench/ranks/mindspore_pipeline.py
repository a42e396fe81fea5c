"""One pipeline stage for mindspore.py: a larger version of the PanGu example.

Like `_overhead_rank.py`, it takes a JSON spec and writes a JSON record. The daemon chooses the snapshot steps and
leaves one in two free as a probe.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path += [str(Path(__file__).parents[1]), str(Path(__file__).parents[2] / "examples")]

import mindspore.mint.distributed as dist
import numpy as np
import pangu_mindspore as pangu
from _cpu import machine_cpu_seconds, process_cpu_seconds
from mindspore import Tensor, amp, nn, runtime
from pangu_model import Config, decay_groups, text

import baft_mindspore

WARMUP_STEPS = 3
"""Unmeasured initial steps."""


class SimulatedDevice:
    """Wraps a computation and adds simulated accelerator time, during which the CPU is idle."""

    def __init__(self, compute: Callable[..., Any], seconds: float) -> None:
        self.compute, self.seconds = compute, seconds

    def __call__(self, *inputs: Any) -> Any:
        """Run the computation, sleep, and return its result."""
        out = self.compute(*inputs)
        time.sleep(self.seconds)
        return out


class Rank:
    """The training loop."""

    def __init__(self, spec: dict[str, Any], rank: int, stages: int) -> None:
        config = Config(width=spec["width"], layers=spec["layers"], length=spec["length"])
        net = pangu.Stage(config, rank, stages)
        self.spec, self.rank = spec, rank
        self.optimizer = nn.AdamWeightDecay(decay_groups(net.trainable_params(), 0.1), 1e-4)
        self.scaler = amp.DynamicLossScaler(1024.0, 2, 1 << 30)
        self.ckpt = baft_mindspore.attach(net, self.optimizer, job=spec["job"], extra={"scaler": self.scaler})
        self.ckpt.pipeline(rank, stages, pangu.MICRO_BATCHES)
        self.ckpt.resume()
        shape = (pangu.MICRO_BATCH, config.length, config.width)
        self.pipeline = pangu.Pipeline(net, rank, stages, shape, self.ckpt)
        if spec["device"]:
            self.pipeline.net = SimulatedDevice(net, spec["device"])
            self.pipeline.gradients = SimulatedDevice(self.pipeline.gradients, 2 * spec["device"])
        rows = pangu.MICRO_BATCHES * pangu.MICRO_BATCH
        (self.batch,) = next(text(config.length, rows).create_tuple_iterator(num_epochs=1))
        self.state = sum(int(each.nbytes) for each in self.optimizer.get_parameters())
        self.steps: list[dict[str, Any]] = []

    def run(self) -> None:
        """Warm up, then measure until the time or step limit is reached."""
        until = time.monotonic() + self.spec["seconds"]
        self.train()
        for _ in range(WARMUP_STEPS - 1):
            self.ckpt.step()
            self.train()
            self.ckpt._session.settle(60.0)  # Not directly after step(): the open snapshot can hold the only free slot.
        number = 0
        while number % 10 or not self.should_stop(time.monotonic() > until or number >= self.spec["steps"]):
            self.steps.append(self.step(number))
            number += 1

    def should_stop(self, stop: bool) -> bool:
        """Return rank 0's decision on whether to stop."""
        flag = Tensor(np.float32([stop and self.rank == 0]))
        dist.all_reduce(flag, group=pangu.WORLD)
        return bool(flag.asnumpy()[0])

    def train(self) -> None:
        """Run forward, backward and the update."""
        pangu.train_step(self.pipeline, self.optimizer, self.scaler, self.batch)
        runtime.synchronize()  # or the update's queued operations would count as time in `ckpt.step()`

    def step(self, number: int) -> dict[str, Any]:
        """Run one step and return its measurements."""
        cpu, machine = time.process_time(), machine_cpu_seconds()
        daemon = process_cpu_seconds(self.spec["daemon"]) if self.rank == 0 else 0.0
        counters = self.ckpt.counters
        began, skipped = counters.began, sum(counters.skipped.values())
        begin = time.perf_counter()
        self.ckpt.step()
        call_seconds = time.perf_counter() - begin
        self.train()
        end = time.perf_counter()
        counters = self.ckpt.counters
        ours = counters.began > began
        record: dict[str, Any] = {
            "number": number, "begin": begin, "end": end, "boundary": self.ckpt.steps, "call_seconds": call_seconds,
            "mode": "ours" if ours else "skipped" if sum(counters.skipped.values()) > skipped else "none",
            "cpu": time.process_time() - cpu, "busy": machine_cpu_seconds() - machine,
        }  # fmt: skip
        if self.rank == 0:
            record["daemon"] = process_cpu_seconds(self.spec["daemon"]) - daemon
        if ours:
            record["held_ms"] = counters.last_held_ms
        return record


def main() -> None:
    """Train according to the JSON spec in argv[1]."""
    os.setpgid(0, 0)  # new process group, so that the parent can kill it
    spec = json.loads(sys.argv[1])
    signal.alarm(int(spec["seconds"]) + 300)
    number, stages = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    pangu.init_process_group(number, stages)
    rank = Rank(spec, number, stages)
    rank.run()
    rank.ckpt.close()
    record = {"rank": number, "absent": {}, "steps": rank.steps, "operations": [], "state": rank.state}
    Path(spec["record"]).with_suffix(f".{number}").write_text(json.dumps(record))
    dist.barrier(pangu.WORLD)


if __name__ == "__main__":
    main()
