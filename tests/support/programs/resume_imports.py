"""Resume jobs with one adapter. Print the step and the sum of the 2 x 2 "model.weight" of each, or the error's class.

A new job saves one step, which fills the weight with 3.
"""

from __future__ import annotations

import json
import sys

import numpy as np

from baftd.errors import BaftError


def with_torch(job: str) -> tuple[int, float]:
    import torch
    from torchdata.stateful_dataloader import StatefulDataLoader

    import baft_torch

    model, loader = torch.nn.Linear(2, 2, bias=False), StatefulDataLoader(range(4))
    optimizer = torch.optim.AdamW(model.parameters())
    with baft_torch.attach(model, optimizer, job=job, dataloader=loader) as ckpt:
        step = ckpt.resume(reshard=True)
        assert ckpt.not_carried == (("dataloader",) if job.startswith("dcp") else ())
        if not step:
            optimizer.step()
            torch.nn.init.constant_(model.weight, 3)
            ckpt.step()
        return step, model.weight.sum().item()


def with_dcp(job: str) -> tuple[int, float]:
    import torch
    import torch.distributed.checkpoint as dcp

    from baft_torch.integrations.dcp import CheckpointStore

    weight = torch.zeros(2, 2)
    with CheckpointStore(job) as store:
        if store.resume_step:
            dcp.load({"model": {"weight": weight}}, storage_reader=store.reader())
        else:
            dcp.save({"model": {"weight": weight + 3}}, storage_writer=store.writer(1))
        return store.resume_step, weight.sum().item()


def with_mindspore(job: str) -> tuple[int, float]:
    from mindspore import Tensor, nn

    import baft_mindspore

    net = nn.Cell()
    net.model = nn.Dense(2, 2, has_bias=False)
    with baft_mindspore.attach(net, nn.Adam(net.trainable_params()), job=job) as ckpt:
        if not (step := ckpt.resume(reshard=True)):
            ckpt.fence()
            net.model.weight.set_data(Tensor(np.full((2, 2), 3, np.float32)))
            ckpt.step()
        return step, float(net.model.weight.asnumpy().sum())


def with_jax(job: str) -> tuple[int, float]:
    import baft_jax

    with baft_jax.attach(job=job) as ckpt:
        state = ckpt.resume({"model.weight": np.zeros((2, 2), np.float32)}, reshard=True)
        if not (step := ckpt.steps):
            ckpt.step({"model.weight": state["model.weight"] + 3})
        return step, float(state["model.weight"].sum())


def with_numpy(job: str) -> tuple[int, float]:
    from baft_client import attach_arrays

    weight = np.zeros((2, 2), np.float32)
    with attach_arrays(job, {"model.weight": weight}) as ckpt:
        if not (step := ckpt.resume(reshard=True)):
            with ckpt.update():
                weight += 3
            ckpt.step()
        return step, float(weight.sum())


def main(adapter: str, *jobs: str) -> None:
    results = {}
    for job in jobs:
        try:
            results[job] = globals()[f"with_{adapter}"](job)
        except BaftError as error:
            results[job] = type(error).__name__
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
