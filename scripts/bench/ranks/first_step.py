"""Train a few compiled steps, and print how long the first one took. `_restart_compile.py` runs this."""

from __future__ import annotations

import importlib
import os
import sys
import time
from typing import Any

STEPS = 100


class StepTimer:
    """Prints the time to the end of the first step. It slows down the first attempt, so that a spare gets its turn."""

    def __init__(self) -> None:
        self._began: float | None = time.monotonic()

    def on_step(self) -> None:
        """Record the end of a step."""
        if self._began is not None:
            print(f"first step: {time.monotonic() - self._began} s", flush=True)
            self._began = None
        if os.environ["BAFT_RESTART_COUNT"] == "0":
            time.sleep(1.0)


def train_torch() -> None:
    """Train a transformer layer under `torch.compile`."""
    import torch

    import baft_torch

    torch.manual_seed(0)
    model, batch = torch.nn.TransformerEncoderLayer(32, 2, 64, 0.0), torch.randn(4, 8, 32)
    optimizer, compiled = torch.optim.AdamW(model.parameters()), torch.compile(model)
    timer = StepTimer()
    with baft_torch.attach(model, optimizer, job="layer") as ckpt:
        for _ in range(ckpt.resume(), STEPS):
            optimizer.zero_grad()
            loss = compiled(batch).sin().mean()
            loss.backward()
            optimizer.step()
            ckpt.step()
            timer.on_step()
            print(f"loss is {loss.item()}")


def train_mindspore() -> None:
    """Run the PanGu example with a timer in place of the `TimeMonitor` that it creates just before `train()`."""
    example: Any = importlib.import_module("pangu_ascend")
    callbacks = importlib.import_module("mindspore.train")

    def make_timer() -> Any:
        # The stand-in for the data queue is compiled on each new node. A real device needs none.
        importlib.import_module("scripts.harness.auto_parallel.sinking")._load_library()
        timer = StepTimer()
        return callbacks.LambdaCallback(on_train_step_end=lambda _: timer.on_step())

    example.TimeMonitor = make_timer
    sys.argv.append(f"--steps={STEPS}")
    example.main()


if __name__ == "__main__":
    {"torch": train_torch, "mindspore": train_mindspore}[sys.argv.pop(1)]()
