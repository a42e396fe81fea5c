"""Train a model with a frozen layer through one integration. `seed` decides the weights with which it is built."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from tests.support.framework_jobs import options, report

BATCH = torch.linspace(-1, 1, 8).reshape(2, 4)
losses: list[float] = []


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.adapter = nn.Linear(4, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        loss = self.adapter(self.base(x)).square().mean()
        losses.append(loss.item())
        return loss

    def make_optimizer(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.adapter.parameters(), lr=0.01)


def update(model: nn.Module, optimizer: Any) -> None:
    model(BATCH).backward()
    optimizer.step()
    optimizer.zero_grad()


def run_loop(ckpt: Any, steps: int, train_step: Callable[[], None]) -> None:
    if ckpt is None:
        for _ in range(steps):
            train_step()
        return
    with ckpt:
        for _ in range(ckpt.resume(), steps):
            train_step()
            ckpt.step()


def train_accelerate(model: Model, job: str, steps: int) -> None:
    from accelerate import Accelerator

    from baft_torch.integrations.accelerate import attach

    accelerator = Accelerator(cpu=True)
    prepared, optimizer = accelerator.prepare(model, model.make_optimizer())
    run_loop(attach(accelerator, job=job) if job else None, steps, lambda: update(prepared, optimizer))


def train_lightning(model: Model, job: str, steps: int) -> None:
    import lightning.pytorch as pl

    from baft_torch.integrations.lightning import BaftCallback

    class Module(pl.LightningModule):
        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            return self.model(batch)

        def configure_optimizers(self) -> Any:
            return self.model.make_optimizer()

        def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            checkpoint["state_dict"] = {name: value for name, value in self.state_dict().items() if "adapter" in name}

    module = Module()
    module.model = model
    module.strict_loading = False
    callbacks = [BaftCallback(job=job)] if job else []
    trainer = pl.Trainer(
        accelerator="cpu", max_epochs=steps, logger=False, enable_checkpointing=False, callbacks=callbacks
    )
    trainer.fit(module, DataLoader(BATCH, batch_size=2))


def train_transformers(model: Model, job: str, steps: int) -> None:
    from transformers import Trainer, TrainingArguments

    from baft_torch.integrations.transformers import enable

    class ProjectingTrainer(Trainer):
        def compute_loss(self, model: Any, inputs: Any, **kwargs: Any) -> Any:
            return model(self.projection(BATCH))

        def _load_from_checkpoint(self, resume_from_checkpoint: str, model: Any = None) -> None:
            super()._load_from_checkpoint(resume_from_checkpoint, model)
            self.projection.load_state_dict(torch.load(Path(resume_from_checkpoint, "projection.pt")))

    projection = nn.Linear(4, 4).requires_grad_(False)  # before Trainer sets the seed
    args = TrainingArguments(
        "output", max_steps=steps, use_cpu=True, save_strategy="no", report_to=[], lr_scheduler_type="constant"
    )
    trainer = ProjectingTrainer(model, args, train_dataset=[{"x": row} for row in BATCH])
    trainer.projection = projection
    if job:
        enable(trainer, job=job)
    trainer.train()


def train_deepspeed(model: Model, job: str, steps: int, stage: int) -> None:
    from baft_torch.integrations.deepspeed import attach
    from tests.support.deepspeed_cpu import import_deepspeed, init_distributed

    def train_step() -> None:
        engine.backward(engine(BATCH))
        engine.step()

    deepspeed = import_deepspeed()
    init_distributed()
    zero = {"stage": stage, "stage3_param_persistence_threshold": 10, "reduce_bucket_size": 1000}
    config = {"train_micro_batch_size_per_gpu": 2, "zero_optimization": zero}
    engine, *_ = deepspeed.initialize(model=model, optimizer=model.make_optimizer(), config=config)
    run_loop(attach(engine, job=job) if job else None, steps, train_step)


def train_torchtitan(model: Model, job: str, steps: int, background: bool = False, has_base: bool = True) -> None:
    import torch.distributed.checkpoint as dcp
    from torchtitan.components.checkpointer import CheckpointManager
    from torchtitan.config import CallableFunction

    from baft_torch.integrations.torchtitan import enable

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    base = Path("base").resolve()
    if not base.exists():
        dcp.save(Model().base.state_dict(prefix="base."), checkpoint_id=base)
    checkpointer = CheckpointManager.Config(folder=f"folder-{job}", interval=1, initial_load_path=str(base))
    checkpointer.model_param_checkpoint_type_map = CallableFunction.Config(
        fn=lambda name: "new" if "adapter" in name else "base"
    )
    config = SimpleNamespace(checkpointer=checkpointer)
    if job:
        enable(config, job=job, background=background)
    optimizer = torch.optim.SGD(model.adapter.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ConstantLR(optimizer, 1.0)
    manager = config.checkpointer.build(
        model_parts=[model], optimizers=optimizer, lr_schedulers=scheduler, ema=None, extra_states={}, sd_adapter=None
    )
    if not has_base:
        manager._resume_base_model_view = None
    manager.load()
    while scheduler.last_epoch < steps:
        update(model, optimizer)
        scheduler.step()
        manager.save(scheduler.last_epoch)
    manager.close()


def main() -> None:
    arguments = {"job": "", "steps": 4, **options()}
    torch.manual_seed(arguments.pop("seed", 0))
    globals()[f"train_{arguments.pop('integration')}"](Model(), **arguments)
    report(losses=losses)
