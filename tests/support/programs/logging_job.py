"""A job that logs at INFO, and whose last rank is killed in the first attempt. The argument is the framework."""

from __future__ import annotations

import logging
import os
import signal
import sys
import time
from collections.abc import Iterator
from typing import Any

import numpy as np

SAVE_STEP, KILL_STEP, STEPS = 5, 20, 40


def steps(ckpt: Any, rank: int, world: int) -> Iterator[int]:
    for step in range(ckpt.steps, STEPS):
        time.sleep(0.02)
        if step == SAVE_STEP:
            ckpt.save(durable=False)
        if (step, rank, os.environ["BAFT_RESTART_COUNT"]) == (KILL_STEP, world - 1, "0"):
            os.kill(os.getpid(), signal.SIGKILL)
        yield step
        if step == SAVE_STEP:
            os.write(2, b"has trained\n")


def train_torch() -> None:
    import torch

    import baft_torch

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    with baft_torch.attach(model, optimizer, job="demo") as ckpt:
        ckpt.resume()
        for _ in steps(ckpt, ckpt.rank, torch.distributed.get_world_size()):
            model(torch.randn(2, 4)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
    torch.distributed.destroy_process_group()


def train_mindspore() -> None:
    import mindspore as ms

    import baft_mindspore

    network = ms.nn.Dense(4, 1)
    optimizer = ms.nn.Adam(network.trainable_params())
    gradients = ms.grad(lambda x: network(x).sum(), None, optimizer.parameters)
    with baft_mindspore.attach(network, optimizer, job="demo") as ckpt:
        ckpt.resume()
        for _ in steps(ckpt, 0, 1):
            optimizer(gradients(ms.Tensor(np.ones((2, 4), np.float32))))
            ckpt.step()


def train_jax() -> None:
    import jax

    import baft_jax

    with baft_jax.attach(job="demo") as ckpt:
        state = ckpt.resume({"w": jax.numpy.zeros(4)})
        for _ in steps(ckpt, 0, 1):
            state = {"w": state["w"] + 1}
            ckpt.step(state)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    globals()[f"train_{sys.argv[1]}"]()
