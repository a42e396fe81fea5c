"""Training loops that run with or without baftd, also on the simulated device.

The plain loop has the features through which a snapshot could change a run. The other programs for DeepSpeed and
Megatron run only on the CPU.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any

import numpy as np
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.utils.data import DataLoader

import baft_torch
from baft_torch.integrations.dcp import CheckpointStore
from scripts.harness.device.torch_backend import installed
from tests.support.framework_jobs import options

EPOCHS = 3


class Noisy:
    """Draws from the global RNGs in `state_dict()`, which only a run with baftd calls."""

    def state_dict(self) -> dict[str, Any]:
        return {"sample": [random.random(), np.random.rand(), torch.rand(1).item()]}

    def load_state_dict(self, state: object) -> None:
        pass


@contextmanager
def offloaded(model: nn.Module) -> Iterator[None]:
    """Free the weights' storages, and reload those that are still empty, as Megatron and RL trainers do."""
    saved = [(param, param.detach().to("cpu", copy=True)) for param in model.parameters()]
    for param, _ in saved:
        param.untyped_storage().resize_(0)
    yield
    for param, values in saved:
        if not param.untyped_storage().nbytes():
            param.untyped_storage().resize_(values.nbytes)
            param.data.copy_(values)


def train(device: str = "cpu", job: str = "", offload: bool = False, through_dcp: bool = False) -> None:
    model = nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.Dropout(0.3), nn.Linear(16, 1)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    loader = DataLoader(torch.randn(16, 4), batch_size=4, shuffle=True)
    batches: Any = (batch for _ in range(EPOCHS) for batch in loader)
    ckpt = store = None
    with ExitStack() as stack:
        if job and through_dcp:
            store = stack.enter_context(CheckpointStore(job))
        elif job:
            ckpt = stack.enter_context(baft_torch.attach(model, optimizer, job=job, extra={"noisy": Noisy()}))
            ckpt.resume()
            batches = ckpt.batches(loader, EPOCHS)
        for step, batch in enumerate(batches, 1):
            if device == "cuda":
                installed().rnn_dropout()
            (model(batch.to(device)) - random.random() - np.random.rand()).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            with offloaded(model) if offload and step % 3 == 2 else nullcontext():
                if ckpt:
                    ckpt._session.settle(30.0)
                    ckpt.step()
            if store and step % 4 == 0:
                state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()["state"]}
                try:
                    dcp.save(state, storage_writer=store.writer(step), no_dist=True)
                except dcp.CheckpointException as error:  # DCP wraps the errors of every storage backend
                    raise error.failures[0][0] from None
    model[0].bias.sum().item()  # without baftd, this is the first call that waits for the device


def train_with_deepspeed(job: str = "") -> None:
    os.environ.update(DS_ACCELERATOR="cuda", RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", LOCAL_WORLD_SIZE="1")
    import deepspeed

    from baft_torch.integrations.deepspeed import attach

    model = nn.Sequential(nn.Linear(4, 16), nn.Dropout(0.3), nn.Linear(16, 1)).to("cuda")
    config = {"train_batch_size": 4, "gradient_accumulation_steps": 2, "zero_optimization": {"stage": 2}}
    engine = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)[0]

    def step() -> None:
        engine.backward(engine(torch.randn(2, 4, device="cuda")).square().mean())
        engine.step()

    run_steps(step, attach(engine, job=job) if job else nullcontext())


def train_with_megatron(job: str = "") -> None:
    torch.compile = lambda function=None, **_: function or (lambda inner: inner)  # the simulated device has none
    from megatron.core import distributed, optimizer, parallel_state, pipeline_parallel, tensor_parallel, transformer
    from megatron.core.models.gpt import GPTModel, gpt_layer_specs

    from baft_torch.integrations.megatron import attach

    parallel_state.initialize_model_parallel()
    tensor_parallel.model_parallel_cuda_manual_seed(1)
    config = transformer.TransformerConfig(
        num_layers=1, hidden_size=8, num_attention_heads=2, use_cpu_initialization=True
    )
    model = GPTModel(config, gpt_layer_specs.get_gpt_layer_local_spec(), 32, 8).to("cuda")
    model = distributed.DistributedDataParallel(config, distributed.DistributedDataParallelConfig(), model)
    adam = optimizer.get_megatron_optimizer(optimizer.OptimizerConfig(lr=1e-2, clip_grad=0.0), [model])
    positions, mask = torch.arange(8)[None].to("cuda"), torch.ones(1, 1, 8, 8).triu(1).bool().to("cuda")

    def forward(_: object, model: nn.Module) -> Any:
        tokens = torch.randint(32, (1, 8)).to("cuda")
        return model(tokens, positions, mask, labels=tokens), lambda output: (output.mean(), {})

    def step() -> None:
        model.zero_grad_buffer()
        pipeline_parallel.get_forward_backward_func()(
            forward_step_func=forward, data_iterator=None, model=[model], num_microbatches=1, seq_length=8,
            micro_batch_size=1, forward_only=False,
        )  # fmt: skip
        adam.step()

    run_steps(step, attach([model], adam, job=job) if job else nullcontext())


def run_steps(step: Callable[[], None], checkpointer: Any) -> None:
    with checkpointer as ckpt:
        for _ in range(ckpt.resume() if ckpt else 0, 8):
            step()
            if ckpt:
                ckpt._session.settle(30.0)
                ckpt.step()


def main() -> None:
    arguments = options()
    torch.manual_seed(0)
    if framework := arguments.pop("framework", ""):
        torch.distributed.init_process_group("nccl", store=torch.distributed.HashStore(), rank=0, world_size=1)
        globals()[f"train_with_{framework}"](**arguments)
    else:
        train(**arguments)
