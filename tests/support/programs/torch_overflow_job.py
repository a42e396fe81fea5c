"""Train behind a loss scaler in a plain loop, in each PyTorch front end, or on the simulated device."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

import baft_torch
from tests.support.framework_jobs import kill_self, options, report
from tests.support.overflows import Story

BATCH = torch.linspace(-1, 1, 32).reshape(4, 8)


def new_scaler(story: Story, kind: Callable[..., Any] = torch.amp.GradScaler, device: str = "cpu") -> Any:
    return kind(device, init_scale=story.scale)


def run_loop(story: Story, ckpt: Any, train: Callable[[float], object], kill_at: int = 0) -> None:
    with ckpt:
        for step in range(ckpt.resume() + 1, story.steps + 1):
            factor = story.begin(step)
            if step not in story.skips:
                train(factor)
            ckpt.step()
            if step in (story.save_at, kill_at):
                ckpt.save(durable=step == story.save_at)
            if step == kill_at:
                kill_self()


def plain(
    story: Story, *, fused: bool = False, sharded: bool = False, optimizers: int = 1, kill_at: int = 0,
    unscaled_from: int = 0, device: str = "cpu",
) -> None:  # fmt: skip
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(optimizers))).to(device)
    attached = [torch.optim.AdamW(layer.parameters(), fused=fused) for layer in model]
    scaler, batch = new_scaler(story, device=device), BATCH.to(device)
    if sharded:
        from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler

        torch.distributed.init_process_group("gloo")
        scaler = new_scaler(story, ShardedGradScaler)
    ckpt = baft_torch.attach(model, attached, job="job", extra={"scaler": scaler})

    def train(factor: float) -> None:
        if 0 < unscaled_from <= ckpt.steps:
            model(batch).sum().backward()
            attached[0].step()
        else:
            scaler.scale(model(batch).sum() * factor).backward()
            for optimizer in attached:
                scaler.step(optimizer)
            scaler.update(story.scale if story.is_fixed else None)
        model.zero_grad()

    run_loop(story, ckpt, train, kill_at)


def simulated_device(story: Story, *, counts_waits: bool = False) -> None:
    from scripts.harness.device.torch_backend import install

    backend = install("cuda")
    if not counts_waits:
        plain(story, fused=True, device="cuda")
        return
    model = nn.Linear(8, 8).to("cuda")
    optimizer, scaler = torch.optim.AdamW(model.parameters(), fused=True), new_scaler(story, device="cuda")
    batch, waits = BATCH.to("cuda"), []
    with baft_torch.attach(model, optimizer, job="job", extra={"scaler": scaler}) as ckpt:
        for _ in range(ckpt.resume(), story.steps):
            scaler.scale(model(batch).sum()).backward()
            ticket, before = backend.hold(), backend.simulator.counters(this_thread=True).host_syncs
            scaler.step(optimizer)
            waits.append(backend.simulator.counters(this_thread=True).host_syncs - before)
            backend.simulator.release(ticket)
            scaler.update()
            optimizer.zero_grad()
            ckpt.step()
        torch.cuda.synchronize()
        ckpt.step()
        report(waits=waits, last_update=ckpt._overflows.report.last_update)


def batch_norm(story: Story) -> None:
    model = nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 1))
    model.register_buffer("mask", torch.zeros(4))
    optimizer, scaler = torch.optim.SGD(model.parameters(), 0.01), new_scaler(story)

    def train(factor: float) -> None:
        model.mask[0] = torch.nan if ckpt.steps > 2 else 0
        scaler.scale(model(BATCH * factor).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    ckpt = baft_torch.attach(model, optimizer, job="job", extra={"scaler": scaler})
    run_loop(story, ckpt, train)


def accelerate(story: Story) -> None:
    from accelerate import Accelerator

    from baft_torch.integrations.accelerate import attach

    accelerator, model = Accelerator(cpu=True), nn.Linear(8, 1)
    accelerator.scaler = new_scaler(story)  # Accelerate creates one only on an accelerator
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))

    def train(factor: float) -> None:
        accelerator.backward(model(BATCH).sum() * factor)
        optimizer.step()
        optimizer.zero_grad()

    run_loop(story, attach(accelerator, job="job"), train)


def trainer(story: Story) -> None:
    from transformers import Trainer, TrainingArguments

    from baft_torch.integrations.transformers import enable

    class Model(nn.Linear):
        def forward(self, x: torch.Tensor) -> Any:
            return {"loss": super().forward(x).sum() * story.begin(running.state.global_step + 1)}

    arguments = TrainingArguments(
        "output", max_steps=story.steps, per_device_train_batch_size=1, gradient_accumulation_steps=2, use_cpu=True,
        save_strategy="no", report_to=[], disable_tqdm=True, lr_scheduler_type="constant",
    )  # fmt: skip
    running = Trainer(Model(8, 1), arguments, train_dataset=[{"x": row} for row in BATCH.repeat(100, 1)])
    running.accelerator.scaler = new_scaler(story)
    enable(running, job="job")
    running.train()


def lightning(story: Story) -> None:
    import lightning.pytorch as pl

    from baft_torch.integrations.lightning import BaftCallback

    class Model(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(8, 1)

        def training_step(self, batch: torch.Tensor, index: int) -> Any:
            factor = story.begin(index + 1)
            return None if index + 1 in story.skips else self.layer(batch).float().sum() * factor

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    pl.Trainer(
        accelerator="cpu", max_steps=story.steps, logger=False, enable_checkpointing=False, enable_progress_bar=False,
        plugins=[pl.plugins.MixedPrecision("16-mixed", "cpu", new_scaler(story))], callbacks=[BaftCallback("job")],
    ).fit(Model(), torch.utils.data.DataLoader(BATCH.repeat(100, 1)))  # fmt: skip


def fabric(story: Story) -> None:
    from lightning.fabric import Fabric, plugins

    precision, model = plugins.MixedPrecision("16-mixed", "cpu", new_scaler(story)), nn.Linear(8, 1)
    running = Fabric(accelerator="cpu", plugins=[precision])
    model, optimizer = running.setup(model, torch.optim.AdamW(model.parameters()))

    def train(factor: float) -> None:
        running.backward(model(BATCH).sum() * factor)
        optimizer.step()
        optimizer.zero_grad()

    run_loop(story, baft_torch.attach(model, optimizer, job="job", extra={"precision": precision}), train)


def deepspeed(story: Story, *, stage: int) -> None:
    from tests.support.deepspeed_cpu import import_deepspeed, init_distributed

    library = import_deepspeed()
    from baft_torch.integrations.deepspeed import attach

    init_distributed()
    model = nn.Linear(8, 1)
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "fp16": {"enabled": True, "loss_scale": story.scale},
        "zero_optimization": {"stage": stage},
    }
    engine = library.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)[0]

    def train(factor: float) -> None:
        engine.backward(engine(BATCH.half()).float().sum() * factor)
        engine.step()

    run_loop(story, attach(engine, job="job"), train)


def megatron(story: Story) -> None:
    from tests.support.programs import megatron_job as job

    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    job.parallel_state.initialize_model_parallel(1, 1)
    job.model_parallel_cuda_manual_seed(1)
    running = job.Trainer(job.DEFAULTS | {"dtype": "float16"})
    ckpt = job.attach(running.chunks, running.optimizer, job="job", scheduler=running.scheduler)
    run_loop(story, ckpt, lambda factor: running.train_step(0 if factor == 1 else 2))  # its third step overflows


def main() -> None:
    arguments = options()
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    story = Story(**{name: arguments.pop(name) for name in Story.__dataclass_fields__ if name in arguments})
    globals()[arguments.pop("front", "plain")](story, **arguments)
