"""Small jobs for `baftd run --nnodes`. Arguments: framework and job.

Files in the working directory inject faults: `hold` pauses the node at HOLD_STEP, `crash` makes it fail there once, and
`broken` makes it fail from BROKEN_STEP on. Each rank appends its events to `JOB.jsonl` there.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

HOLD_STEP, BROKEN_STEP, STEPS, WIDTH = 8, 16, 24, 16


def record(**event: Any) -> None:
    with open(f"{sys.argv[2]}.jsonl", "a") as events:
        events.write(json.dumps({"at": time.time(), **event}) + "\n")


def record_result(rank: int, arrays: Iterable[np.ndarray]) -> None:
    values = np.concatenate([array.ravel() for array in arrays])
    assert np.isfinite(values).all()
    record(rank=rank, digest=hashlib.sha256(values.tobytes()).hexdigest())


def batches(first: int, rank: int) -> Iterator[np.ndarray]:
    record(rank=rank, resumed=first, node_rank=int(os.environ["BAFT_NODE_RANK"]))
    for step in range(first, STEPS):
        deadline = time.monotonic() + 300
        while step == HOLD_STEP and Path("hold").exists():
            assert time.monotonic() < deadline
            if Path("crash").exists():
                Path("crash").unlink()
                raise RuntimeError("a crash")
            time.sleep(0.05)
        if step >= BROKEN_STEP and Path("broken").exists():
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
        time.sleep(0.1)
        yield np.random.default_rng([step, rank]).normal(size=(4, WIDTH)).astype(np.float32)


def train_torch(job: str) -> None:
    """Train two pipeline stages. A node has both replicas of a stage, so no other node's ranks have its state."""
    import torch
    from torch import nn
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    import baft_torch
    from tests.support.gloo_pipelines import adapt_pipelines_to_gloo

    adapt_pipelines_to_gloo()
    torch.distributed.init_process_group("gloo")
    mesh = torch.distributed.init_device_mesh("cpu", (2, 2), mesh_dim_names=("pp", "dp"))
    rank, index = mesh.get_rank(), mesh.get_local_rank("pp")
    torch.manual_seed(index)
    model = nn.Sequential()
    model.add_module(f"stage{index}", nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.1), nn.Tanh()))
    stage = PipelineStage(model, index, 2, torch.device("cpu"), group=mesh.get_group("pp"))
    schedule = Schedule1F1B(stage, 2, loss_fn=nn.functional.mse_loss)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with baft_torch.attach(model, optimizer, job=job, schedule=schedule, parallel="pp=2,dp=2") as ckpt:
        for batch in map(torch.from_numpy, batches(ckpt.resume(), rank)):
            if stage.is_first:
                schedule.step(batch)
            else:
                schedule.step(target=batch)
            for parameter in model.parameters():
                torch.distributed.all_reduce(parameter.grad, group=mesh.get_group("dp"))
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
            if ckpt.steps == HOLD_STEP // 2:  # on a busy machine, each step before the hold can lack a free slot
                ckpt.save(durable=False)
    record_result(rank, (parameter.detach().numpy() for parameter in model.parameters()))
    torch.distributed.destroy_process_group()


def train_mindspore(job: str) -> None:
    import mindspore as ms

    import baft_mindspore

    ms.set_device("CPU")
    ms.communication.init("mccl")
    ms.set_seed(1)
    rank, network, all_reduce = ms.communication.get_rank(), ms.nn.Dense(WIDTH, WIDTH), ms.ops.AllReduce()
    optimizer = ms.nn.Adam(network.trainable_params(), 0.01)
    gradients = ms.grad(lambda x: ((network(x) - x) ** 2).mean(), None, optimizer.parameters)
    with baft_mindspore.attach(network, optimizer, job=job) as ckpt:
        for batch in batches(ckpt.resume(), rank):
            optimizer(tuple(all_reduce(gradient) for gradient in gradients(ms.Tensor(batch))))
            ckpt.step()
    record_result(rank, (parameter.asnumpy() for parameter in network.get_parameters()))


def train_jax(job: str) -> None:
    import jax

    import baft_jax

    jax.distributed.initialize()
    rank, rows = jax.process_index(), jax.NamedSharding(jax.sharding.Mesh(jax.devices(), ("x",)), jax.P("x"))
    gradient = jax.grad(lambda w, x: ((jax.numpy.tanh(x @ w) - x) ** 2).mean())
    update = jax.jit(lambda state, x: {"w": state["w"] - gradient(state["w"], x)}, out_shardings=rows)
    with baft_jax.attach(job=job) as ckpt:
        state = ckpt.resume({"w": jax.device_put(np.eye(WIDTH, dtype=np.float32), rows)})
        for batch in batches(ckpt.steps, rank):
            state = update(state, jax.make_array_from_process_local_data(rows, batch))
            ckpt.step(state)
    record_result(rank, [np.asarray(state["w"].addressable_data(0))])


def train_lightning(job: str) -> None:
    """Let Lightning start a second process on each node, which inherits RANK."""
    import lightning
    from lightning.pytorch.demos.boring_classes import BoringModel

    from baft_torch.integrations.lightning import BaftCallback

    trainer = lightning.Trainer(
        accelerator="cpu", devices=2, num_nodes=int(os.environ["BAFT_NNODES"]), max_steps=4, logger=False,
        enable_checkpointing=False, callbacks=[BaftCallback(job=job)],
    )  # fmt: skip
    trainer.fit(model := BoringModel())
    record_result(trainer.global_rank, (parameter.detach().numpy() for parameter in model.parameters()))


def train_numpy(job: str) -> None:
    """Attach twice, without a process group."""
    from baft_client import attach_arrays

    for done in range(2):
        weights = np.zeros(WIDTH)
        with attach_arrays(job, {"w": weights}) as ckpt:
            assert ckpt.resume() == weights[0] == done
            weights += 1
            ckpt.step()
    record_result(int(os.environ["RANK"]), [weights])


def train_arrays(job: str) -> None:
    """Give each rank weights of its own, without a process group."""
    from baft_client import attach_arrays

    rank, weights = int(os.environ["RANK"]), np.zeros(WIDTH)
    with attach_arrays(job, {"w": weights}) as ckpt:
        first = ckpt.resume()
        for step, batch in enumerate(batches(first, rank), first + 1):
            weights += batch.sum(axis=0)
            ckpt.step()
            if step == HOLD_STEP // 2:
                ckpt.save(durable=False)
    record_result(rank, [weights])


if __name__ == "__main__":
    globals()[f"train_{sys.argv[1]}"](sys.argv[2])
