"""Train three compiled steps, and print how long the first one took. `_restart_compile.py` runs this."""

from __future__ import annotations

import importlib
import sys
import time
from typing import Any


def train_torch() -> None:
    """Train a transformer layer under `torch.compile`."""
    import torch

    import baft_torch

    torch.manual_seed(0)
    model, batch = torch.nn.TransformerEncoderLayer(32, 2, 64, 0.0), torch.randn(4, 8, 32)
    optimizer, compiled = torch.optim.AdamW(model.parameters()), torch.compile(model)
    began = time.monotonic()
    with baft_torch.attach(model, optimizer, job="layer") as ckpt:
        for step in range(ckpt.resume(), 3):
            optimizer.zero_grad()
            loss = compiled(batch).sin().mean()
            loss.backward()
            optimizer.step()
            ckpt.step()
            if not step:
                print(f"first step: {time.monotonic() - began} s")
            print(f"loss is {loss.item()}")


def train_mindspore() -> None:
    """Run the PanGu example with a timer in place of the `TimeMonitor` that it creates just before `train()`."""
    example: Any = importlib.import_module("pangu_ascend")
    callbacks = importlib.import_module("mindspore.train")

    def timer() -> Any:
        # The stand-in for the data queue is compiled on each new node. A real device needs none.
        importlib.import_module("scripts.harness.auto_parallel.sinking")._load_library()
        began = time.monotonic()

        def on_step(context: Any) -> None:
            if context.original_args().cur_step_num == 1:
                print(f"first step: {time.monotonic() - began} s", flush=True)

        return callbacks.LambdaCallback(on_train_step_end=on_step)

    example.TimeMonitor = timer
    example.main()


if __name__ == "__main__":
    {"torch": train_torch, "mindspore": train_mindspore}[sys.argv.pop(1)]()
