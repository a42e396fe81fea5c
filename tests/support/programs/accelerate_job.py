"""Train a tiny model with Accelerate, with or without baftd. `Options` lists the arguments."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import accelerate
import torch
import torch._dynamo  # optimizers import it lazily, which would take seconds in every forked run
import torchdata.stateful_dataloader  # noqa: F401  likewise for Accelerate's loaders
from accelerate import Accelerator, DataLoaderConfiguration, DistributedType
from accelerate.utils import DeepSpeedPlugin, FullyShardedDataParallelPlugin, GradientAccumulationPlugin
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler
from tqdm import tqdm

from baft_torch.integrations.accelerate import attach
from baftd.errors import BaftError
from tests.support.framework_jobs import digest, kill_self, options, report

BATCHES = 5
"""Micro-batches per epoch on each rank. With an accumulation of 2, an epoch has 3 steps."""


@dataclass
class Options:
    job: str = ""
    """Name of the job. Without one, the run does not use baftd."""
    dispatch: bool = False
    stateful: bool = False
    seedable: bool = False
    stream: bool = False
    workers: int = 0
    progress_bar: bool = False
    epochs: int = 3
    sync_with_dataloader: bool = True
    sync_each_batch: bool = False
    every_batch: bool = True
    """Call ckpt.step() after every micro-batch, instead of only if sync_gradients is true."""
    scaler: bool = False
    backend: str = ""
    """"fsdp1", "fsdp2" or "deepspeed<ZeRO stage>"."""
    seed: int = 0
    kill_at: int = 0
    """Number of micro-batches after which the run kills itself."""
    fail_at: int = 0
    """Number of the micro-batch whose backward pass raises."""
    wait: bool = True
    """Wait for each step's commit."""
    reshard: bool = False
    save_state_at: int = 0
    resume: dict[str, Any] = field(default_factory=dict)
    """Further arguments of ckpt.resume()."""
    load_state: str = ""
    """Call accelerator.load_state() "before" or "after" ckpt.resume()."""
    mistake: str = ""
    additions: bool = False
    """Extend Accelerate's own checkpoints in ways that baftd cannot save."""
    carry_over: bool = False
    """Shuffle with a stateful sampler whose order depends on earlier epochs."""


class Samples(Dataset[torch.Tensor]):
    """Adds noise from the global RNG, like a random transform."""

    def __init__(self, size: int) -> None:
        self.values = torch.linspace(-1, 1, 4 * size).reshape(size, 4)

    def __len__(self) -> int:
        return len(self.values)

    def __getitem__(self, index: int) -> torch.Tensor:
        return self.values[index] + 0.1 * torch.rand(4)


class Stream(IterableDataset[torch.Tensor]):
    def __init__(self, size: int) -> None:
        self.size, self.epoch = size, 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[torch.Tensor]:
        yield from torch.rand(self.size, 4, generator=torch.Generator().manual_seed(self.epoch))


class Rotation(Sampler[list[int]]):
    """A batch sampler that rotates its order in every epoch, and has no `set_epoch()`."""

    def __init__(self, size: int) -> None:
        self.size, self.epochs = size, 0

    def __len__(self) -> int:
        return self.size // 2

    def __iter__(self) -> Iterator[list[int]]:
        order = [(index + 3 * self.epochs) % self.size for index in range(self.size)]
        yield from (order[start : start + 2] for start in range(0, self.size, 2))
        self.epochs += 1

    def state_dict(self) -> dict[str, int]:
        return {"epochs": self.epochs}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.epochs = state["epochs"]


class LoggingAccelerator(Accelerator):  # type: ignore[misc]
    def save_state(self, output_dir: str, **kwargs: Any) -> Any:
        Path(output_dir, "log.txt").write_text("saved")
        return super().save_state(output_dir, **kwargs)


def save_best_loss(models: Any, weights: Any, output_dir: str) -> None:
    Path(output_dir, "best_loss.txt").write_text("0.5")


def load_best_loss(models: Any, input_dir: str) -> None:
    Path(input_dir, "best_loss.txt").read_text()


class Progress:
    """A user object for `register_for_checkpointing`."""

    def __init__(self) -> None:
        self.batches, self.steps, self.loss = 0, 0, 0.0

    def state_dict(self) -> dict[str, Any]:
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(state)


def make_accelerator(args: Options) -> Any:
    plugin = None
    if uses_deepspeed := args.backend.startswith("deepspeed"):
        from tests.support.deepspeed_cpu import import_deepspeed, init_distributed

        import_deepspeed()
        init_distributed()
        config = {
            "train_micro_batch_size_per_gpu": 2,
            "gradient_accumulation_steps": 2,
            "zero_optimization": {"stage": int(args.backend[-1])},
        }
        plugin = DeepSpeedPlugin(hf_ds_config=config)
    accelerator = (LoggingAccelerator if args.additions else Accelerator)(
        cpu=not (uses_deepspeed or torch.cuda.is_available()),
        deepspeed_plugin=plugin,
        gradient_accumulation_plugin=GradientAccumulationPlugin(
            2, sync_with_dataloader=args.sync_with_dataloader, sync_each_batch=args.sync_each_batch
        ),
        dataloader_config=DataLoaderConfiguration(
            dispatch_batches=args.dispatch, use_stateful_dataloader=args.stateful, use_seedable_sampler=args.seedable
        ),
    )
    # Accelerate selects FSDP and creates a scaler only on an accelerator.
    if args.backend.startswith("fsdp"):
        accelerator.state.distributed_type = DistributedType.FSDP
        accelerator.state.fsdp_plugin = FullyShardedDataParallelPlugin(
            fsdp_version=int(args.backend[-1]), sync_module_states=False
        )
    if args.scaler:
        accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)
    return accelerator


def train(args: Options) -> dict[str, Any]:
    torch.manual_seed(args.seed)
    accelerator = make_accelerator(args)
    if args.mistake == "old":
        accelerate.__version__ = "0.34.2"
    if args.mistake == "changed":
        del accelerator._custom_objects
    if args.backend == "fsdp1" or args.mistake in ("unprepared", "old", "changed"):
        attach(accelerator, job=args.job)
    size = 2 * BATCHES * accelerator.num_processes
    module = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Dropout(0.3), nn.Linear(6, 2))
    adam = torch.optim.AdamW(module.parameters(), lr=0.05)
    data = DataLoader(Stream(size), 2) if args.stream else DataLoader(Samples(size), 2, True, num_workers=args.workers)
    if args.carry_over:
        data = DataLoader(Samples(size), batch_sampler=Rotation(size))
    model, optimizer, loader, validation, scheduler = accelerator.prepare(
        module,
        adam,
        data,
        DataLoader(Samples(4 * accelerator.num_processes), 2),
        torch.optim.lr_scheduler.StepLR(adam, 2, 0.8),
    )
    torch.manual_seed(args.seed + accelerator.process_index)
    progress, average, teacher = Progress(), nn.Linear(1, 1), nn.Linear(1, 1)
    only_prepared = args.reshard or args.backend == "fsdp2"  # other modules would be saved per rank
    accelerator.register_for_checkpointing(progress, scheduler, *([] if only_prepared else [average]))
    extra = {} if only_prepared else {"teacher": teacher}
    if args.additions:
        accelerator.register_save_state_pre_hook(save_best_loss)
        accelerator.prepare(DataLoader(Samples(size), batch_sampler=Rotation(size)))
    if args.load_state == "before":
        accelerator.load_state("native")
    if args.mistake == "skip":
        loader = accelerator.skip_first_batches(loader, 1)
    source = tqdm(loader, disable=True) if args.progress_bar else loader
    result: dict[str, Any] = {}

    def updates() -> int:
        return int(getattr(model, "global_steps", progress.steps))  # a DeepSpeed engine has its own count

    with attach(accelerator, job=args.job, extra=extra) if args.job else contextlib.nullcontext() as ckpt:
        if ckpt:
            result.update(resumed=ckpt.resume(reshard=args.reshard, **args.resume), start=ckpt.steps)
            report(**result)
        if args.load_state == "after":
            accelerator.load_state("native")
        if args.additions:
            print("training begins", file=sys.stderr, flush=True)
            accelerator.register_load_state_pre_hook(load_best_loss)
        if args.mistake == "late":
            accelerator.register_for_checkpointing(Progress())
        for epoch in range(ckpt.epoch if ckpt else 0, args.epochs):
            for batch in ckpt.batches(source, epoch + 1) if ckpt and args.mistake != "direct" else source:
                progress.batches, before = progress.batches + 1, updates()
                with accelerator.accumulate(model):
                    loss = model(batch).sub(batch[:, :2]).square().mean()
                    if progress.batches == args.fail_at:
                        raise torch.OutOfMemoryError
                    accelerator.backward(loss * float("inf") if args.scaler and progress.batches == 3 else loss)
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
                progress.loss += loss.item()
                if accelerator.sync_gradients:
                    progress.steps += 1
                if updates() > before and not only_prepared:
                    average.bias.data.lerp_(loss.detach().cpu(), 0.1)
                    teacher.bias.data.lerp_(loss.detach().cpu(), 0.2)
                if ckpt and (args.every_batch or accelerator.sync_gradients):
                    ckpt.step()
                if ckpt and args.wait and args.kill_at and accelerator.sync_gradients:
                    ckpt.save(durable=False)
                if progress.batches == args.save_state_at:
                    accelerator.save_state("native")
                if progress.batches == args.kill_at:
                    accelerator.wait_for_everyone()
                    kill_self()
            list(validation)
        result["steps"] = ckpt.steps if ckpt else updates()
    tensors = {name: getattr(each, "ds_tensor", each) for name, each in module.named_parameters()}
    tensors = {name: getattr(each, "_local_tensor", each) for name, each in tensors.items()}
    result["final"] = {
        "weights": digest({**tensors, **dict(module.named_buffers())}),
        "average": digest(nn.ModuleList([average, teacher]).state_dict()),
        "version": accelerate.__version__,
        "progress": progress.state_dict(),
        "lr": scheduler.get_last_lr(),
        "accelerator_step": accelerator.step,
        "scale": accelerator.scaler.get_scale() if args.scaler else None,
    }
    return result


def main() -> None:
    args = Options(**options())
    try:
        report(**train(args))
    except BaftError as error:
        report(error=f"{type(error).__name__}: {error}")
