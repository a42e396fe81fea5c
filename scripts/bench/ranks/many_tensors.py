"""A trainer of snapshot.py: a GPT-2 with 24 layers and tiny tensors, so that only the cost per tensor counts.

It takes a JSON spec with `warmup`, `rounds`, `standby` and `work`, the seconds of a step, and prints one JSON line.
With `paced`, it instead trains one step for each line of its input, and prints that step's stall. With `batches`
too, it iterates over `ckpt.batches()`.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable

import torch
from step_floor import StepFloor
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel

import baft_torch
from baft_client import loop


def timed(work: Callable[[], object], clock: Callable[[], float] = time.perf_counter) -> float:
    """Return the seconds that a call takes."""
    began = clock()
    work()
    return clock() - began


def nothing() -> None:
    """Stand in for a part that a method does not have."""


def serve_steps(ckpt: baft_torch.Checkpointer, backward: Callable[[], None], optimizer: torch.optim.Optimizer) -> None:
    """Report the CPU time of the training thread in `fence()` and `step()`. A step without a snapshot never waits."""
    loop.FENCE_CHECK_STEPS = 0  # instead of warming up for that long
    for _ in sys.stdin:
        backward()
        stall = timed(ckpt.fence, time.thread_time)
        optimizer.step()
        optimizer.zero_grad()
        print(json.dumps({"stall": stall + timed(ckpt.step, time.thread_time)}), flush=True)


def serve_batches(
    ckpt: baft_torch.Checkpointer, backward: Callable[[], None], optimizer: torch.optim.Optimizer
) -> None:
    """Like `serve_steps` for a loop over `batches()`, in which the time includes each fetch."""
    loop.FENCE_CHECK_STEPS = 0
    stall, began = 0.0, time.thread_time()
    for _ in ckpt.batches(DataLoader(range(1 << 20)), 1):  # type: ignore[arg-type]
        stall += time.thread_time() - began
        if ckpt.steps:
            print(json.dumps({"stall": stall}), flush=True)
        if not sys.stdin.readline():
            return
        backward()
        stall = timed(ckpt.fence, time.thread_time)
        optimizer.step()
        optimizer.zero_grad()
        began = time.thread_time()
        ckpt.step()


def main() -> None:
    """Time each method after a different update, so that none warms the CPU cache for another."""
    os.setpgid(0, 0)
    spec = json.loads(sys.argv[1])
    config = GPT2Config(n_layer=24, n_embd=16, n_head=2, vocab_size=64, n_positions=8)  # type: ignore[no-untyped-call]
    model = GPT2LMHeadModel(config)  # type: ignore[no-untyped-call]
    optimizer = torch.optim.AdamW(model.parameters())
    ckpt = baft_torch.attach(model, optimizer, job="many-tensors", strict=True)
    ckpt.resume()
    tokens = torch.randint(64, (1, 8))
    if spec.get("paced"):
        serve = serve_batches if spec.get("batches") else serve_steps
        serve(ckpt, lambda: model(tokens, labels=tokens).loss.backward(), optimizer)
        return
    seconds: dict[str, list[float]] = {"state_dict": [], "floor": [], "baftd": []}
    floor = None

    def state_dicts() -> None:
        model.state_dict()
        optimizer.state_dict()

    # What each method does at the step boundary and before the update.
    methods: dict[str, tuple[Callable[[], object], ...]] = {"baftd": (ckpt.step, ckpt.fence)}
    methods.update(state_dict=(state_dicts, nothing), floor=(nothing, nothing))
    for number in range(-spec["warmup"], len(seconds) * spec["rounds"]):
        name = list(seconds)[number % len(seconds)]
        at_boundary, at_barrier = methods[name]
        elapsed = timed(at_boundary)
        if name != "baftd":
            ckpt.step()
        if number >= 0:
            time.sleep(spec["work"])
        model(tokens, labels=tokens).loss.backward()
        elapsed += timed(at_barrier)
        if name != "baftd":
            ckpt.fence()
        optimizer.step()
        optimizer.zero_grad()
        if floor is None:
            floor = StepFloor(model, optimizer)
            methods["floor"] = (floor.boundary, nothing if spec["standby"] else floor.barrier)
        if number >= 0:
            seconds[name].append(elapsed)
    ckpt.close()
    print(json.dumps(seconds))


if __name__ == "__main__":
    main()
