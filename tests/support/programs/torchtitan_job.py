"""Train with torchtitan's checkpoint manager, optimizer and scheduler containers and data loader.

The loop is that of a custom trainer. torchtitan_trainer_job.py runs torchtitan's own.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer, ParamGroupConfig

import baft_torch
from baft_torch.integrations.torchtitan import BaftCheckpointManager, enable
from tests.support.framework_jobs import digest, kill_self, options, report

STEPS = 10


class Samples(torch.utils.data.IterableDataset[torch.Tensor]):
    def __init__(self, rank: int) -> None:
        self.rank, self.position = rank, 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        while True:
            self.position += 1
            yield torch.randn(4, generator=torch.Generator().manual_seed(10 * self.position + self.rank))

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]


class ShardedSum:
    """A further state that holds a DTensor and is not a module."""

    def __init__(self, like: torch.Tensor) -> None:
        self.value = torch.zeros_like(like)

    def state_dict(self) -> dict[str, Any]:
        return {"value": self.value}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.value = state["value"]


class Trainer:
    def __init__(self) -> None:
        rank, world = dist.get_rank(), dist.get_world_size()
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 9), nn.Tanh(), nn.Linear(9, 3))
        self.device = "cuda" if torch.cuda.is_available() else "cpu"
        fully_shard(self.model, mesh=init_device_mesh(self.device, (world,)))
        groups = [
            ParamGroupConfig(pattern="bias$", optimizer_name="Adam", optimizer_kwargs={"lr": 0.02}),
            ParamGroupConfig(pattern=".*", optimizer_name="AdamW", optimizer_kwargs={"lr": 0.01}),
        ]
        config = OptimizersContainer.Config(param_groups=groups, implementation="for-loop")
        self.optimizers = config.build(model_parts=[self.model])
        self.schedulers = LRSchedulersContainer.Config(warmup_steps=3).build(
            optimizers=self.optimizers, training_steps=STEPS
        )
        self.loader = ParallelAwareDataloader(Samples(rank), rank, world, batch_size=2)
        self.step = 0
        self.average = nn.Linear(1, 1)
        """A further model, which a subclass of the trainer would add to the manager's states."""

    def state_dict(self) -> dict[str, int]:
        return {"step": self.step}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.step = state["step"]

    def train_step(self, batch: torch.Tensor) -> None:
        self.step += 1
        self.optimizers.zero_grad()
        self.model(batch.to(self.device)).square().mean().backward()
        self.optimizers.step()
        self.schedulers.step()
        self.average.bias.data.lerp_(torch.tensor(float(self.step)), 0.5)

    def weights(self) -> str:
        weights = {name: value.full_tensor() for name, value in self.model.state_dict().items()}
        return digest({**weights, "average": self.average.bias})


class TaggingManager(BaftCheckpointManager):
    @dataclass(kw_only=True, slots=True)
    class Config(BaftCheckpointManager.Config):
        pass

    def _flattened_model_states_sd(self, state_dict: Any = None) -> Any:
        return {**super()._flattened_model_states_sd(state_dict), "tag": 1}


def kill_together() -> None:
    dist.barrier()
    kill_self()


def train_with_manager(
    trainer: Trainer,
    baftd: bool = True,
    job: str = "job",
    until: int = STEPS,
    end: str = "",
    subclass: bool = False,
    background: bool = False,
    lacks: str = "",
    **checkpoint: Any,
) -> tuple[int, str]:
    """Train up to step `until`, then fail as `end` says. Return the step and the weights after loading."""
    config = SimpleNamespace(checkpoint=CheckpointManager.Config(**checkpoint))
    if lacks:
        delattr(CheckpointManager, lacks)
    if baftd:
        config.checkpoint.interval = 2
        enable(config, job=job, background=background)
    if subclass:
        config.checkpoint = TaggingManager.Config(enable=True, job="job")
    manager = config.checkpoint.build(
        dataloader=trainer.loader, model_parts=[trainer.model], optimizers=trainer.optimizers,
        lr_schedulers=trainer.schedulers, states={"train_state": trainer}, sd_adapter=None, base_folder=os.getcwd(),
    )  # fmt: skip
    total = ShardedSum(trainer.model[0].bias)
    if config.checkpoint.enable:
        manager.states.update(average=trainer.average, total=total)
    try:
        manager.load(step=config.checkpoint.load_step)
        resumed, batches = (trainer.step, trainer.weights()), iter(trainer.loader)
        while trainer.step < until:
            manager.maybe_wait_for_staging()
            trainer.train_step(next(batches))
            total.value += 1
            assert total.value.full_tensor().eq(trainer.step).all()
            manager.save(trainer.step, last_step=trainer.step == STEPS)
        if end == "kill":
            manager.maybe_wait_for_saving()
            kill_together()
        elif end == "kill_now":
            kill_self()
        elif end == "raise":
            raise RuntimeError("injected")
    except Exception:
        manager.close()
        raise
    manager.close()
    return resumed


def train_attached(trainer: Trainer, until: int = STEPS) -> tuple[int, str]:
    extra = {"lr": trainer.schedulers, "data": trainer.loader, "trainer": trainer, "average": trainer.average}
    with baft_torch.attach(trainer.model, trainer.optimizers, job="job", extra=extra) as ckpt:
        resumed, batches = (ckpt.resume(), trainer.weights()), iter(trainer.loader)
        while trainer.step < until:
            trainer.train_step(next(batches))
            ckpt.step()
        if until < STEPS:
            ckpt.save(durable=False)
            kill_together()
    return resumed


def main() -> None:
    arguments = options()
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group("gloo")
    else:
        backend = "nccl" if torch.cuda.is_available() else "gloo"
        dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
    trainer = Trainer()
    resumed, loaded = (train_attached if arguments.pop("attach", False) else train_with_manager)(trainer, **arguments)
    report(resumed=resumed, loaded=loaded, step=trainer.step, weights=trainer.weights())
    dist.barrier()
