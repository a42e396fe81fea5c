"""Train a tiny model with DeepSpeed, with or without baftd. `Options` lists the arguments."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import baft_torch
from baft_torch.integrations.deepspeed import attach
from baftd.errors import BaftError
from tests.support.deepspeed_cpu import import_deepspeed, init_distributed
from tests.support.framework_jobs import digest, kill_self, options, report

deepspeed = import_deepspeed()

BATCHES = 6
"""Micro-batches per epoch on each rank."""
OVERFLOWS = (0, 5, 11)
"""Micro-batches whose gradients overflow in fp16."""


@dataclass
class Options:
    job: str = ""
    """Name of the job. Without one, the run does not use baftd."""
    stage: int = 0
    precision: str = "fp32"
    accumulation: int = 2
    epochs: int = 3
    loader: str = "torch"
    """"torch", "deepspeed" (the engine's loader) or "range" (a loop over `range(ckpt.resume(), n)`)."""
    step_on: str = "micro_batch"
    """When to call ckpt.step(): "micro_batch", "update", or "early" (one micro-batch before the update)."""
    kill_at: int = 0
    """Value of engine.micro_steps at which the run kills itself."""
    wait: bool = True
    """Wait for the last update's commit before the kill."""
    attach: str = "integration"
    """"integration", or the optimizer to pass to baft_torch.attach(): "wrapper" or "inner"."""
    model: str = "plain"
    reshard: bool = False
    save_native_at: int = 0
    resume: dict[str, Any] = field(default_factory=dict)
    """Further arguments of ckpt.resume()."""
    load_native: str = ""
    """Call engine.load_checkpoint() "before" or "after" ckpt.resume()."""
    weights_to: str = ""
    teacher: str = ""
    """A further model that follows the loss: a "module", an "engine" without an optimizer, or a "trained" engine."""
    additions: bool = False
    """Extend DeepSpeed's own checkpoints."""
    source: str = ""
    """A script to run instead of this module's training loop."""
    zero: dict[str, Any] = field(default_factory=dict)
    config: dict[str, Any] = field(default_factory=dict)


class Model(nn.Module):
    """Has dropout, a buffer that every forward pass changes, and frozen, tied and unevenly divisible parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(11, 7)
        self.frozen = nn.Linear(7, 7).requires_grad_(False)
        self.hidden = nn.Linear(7, 7)
        self.gain = nn.Parameter(torch.ones(1))
        self.head = nn.Linear(7, 11)
        self.head.weight = self.embed.weight
        self.register_buffer("mean", torch.zeros(7))

    def forward(self, tokens: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        x = self.hidden(self.frozen(self.embed(tokens)).tanh())
        self.mean.lerp_(x.detach().mean(0).to(self.mean.dtype), 0.1)
        x = nn.functional.dropout((x - self.mean.to(x.dtype)) * self.gain, 0.2)
        return nn.functional.cross_entropy(self.head(x).float(), targets)


def build(args: Options) -> tuple[Any, Any]:
    """Return the engine and the loader."""
    rank, world = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    tokens = torch.randint(11, (2, 4 * BATCHES * world))
    dataset = TensorDataset(*tokens)
    model: nn.Module = Model()
    if args.model == "pipeline":
        model = deepspeed.PipelineModule([nn.Linear(2, 2)], num_stages=1, loss_fn=nn.MSELoss())
    elif args.model == "moe":
        model = deepspeed.moe.layer.MoE(2, nn.Linear(2, 2))
    params = [param for param in model.parameters() if param.requires_grad]
    if args.model == "reordered":
        params.reverse()
    groups = [
        {"params": [param for param in params if param.dim() > 1]},
        {"params": [param for param in params if param.dim() == 1], "weight_decay": 0.0},
    ]
    # The small sizes give ZeRO-3 several sub-groups, and both persistent and partitioned parameters.
    zero = {
        "stage": args.stage, "sub_group_size": 20, "stage3_param_persistence_threshold": 10,
        "reduce_bucket_size": 1000, "allgather_bucket_size": 1000, "stage3_gather_16bit_weights_on_model_save": True,
        **args.zero,
    }  # fmt: skip
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "gradient_accumulation_steps": args.accumulation,
        "gradient_clipping": 1.0,
        "zero_optimization": zero,
        "zero_force_ds_cpu_optimizer": False,
        "bf16": {"enabled": args.precision == "bf16"},
        "fp16": {"enabled": args.precision == "fp16", "initial_scale_power": 8, "loss_scale_window": 2},
        "scheduler": {"type": "WarmupDecayLR", "params": {"total_num_steps": 20, "warmup_num_steps": 3}},
        **args.config,
    }
    engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(groups, lr=0.01), config=config)
    torch.manual_seed(1 + rank)
    if args.loader == "deepspeed":
        return engine, engine.deepspeed_io(dataset, pin_memory=False, num_local_io_workers=0)
    shard = TensorDataset(*tokens[:, rank::world])
    return engine, DataLoader(shard, batch_size=4, shuffle=args.loader == "torch")


def build_teacher(args: Options) -> Any:
    teacher = nn.Linear(3, 3)
    if args.teacher in ("", "module"):
        return teacher
    config = {"train_micro_batch_size_per_gpu": 4, "zero_optimization": {"stage": args.stage}}
    optimizer = torch.optim.AdamW(teacher.parameters()) if args.teacher == "trained" else None
    engine, *_ = deepspeed.initialize(model=teacher, optimizer=optimizer, config=config)
    return engine


@torch.no_grad()
def follow(teacher: Any, loss: torch.Tensor) -> None:
    with deepspeed.zero.GatheredParameters(list(teacher.parameters()), modifier_rank=0):
        for param in teacher.parameters():
            param.lerp_(loss.float(), 0.1)


class TaggingEngine(deepspeed.DeepSpeedEngine):  # type: ignore[name-defined,misc]
    def module_state_dict(self, *args: Any, **kwargs: Any) -> Any:
        return {**super().module_state_dict(*args, **kwargs), "tag": 1}


def plain_batches(loader: Any, epochs: int) -> Iterator[Any]:
    for epoch in range(epochs):
        if hasattr(loader, "data_sampler"):
            loader.data_sampler.set_epoch(epoch)
        yield from loader


def open_checkpointer(args: Options, engine: Any, extra: dict[str, Any]) -> Any:
    if not args.job:
        return contextlib.nullcontext()
    if args.attach == "integration":
        return attach(engine, job=args.job, audit=1, extra=extra)
    optimizer = engine.optimizer if args.attach == "wrapper" else engine.basic_optimizer
    return baft_torch.attach(engine, optimizer, job=args.job, extra={"lr": engine.lr_scheduler})


def full_weights(engine: Any) -> dict[str, torch.Tensor]:
    with deepspeed.zero.GatheredParameters(list(engine.module.parameters())):
        return {name: tensor.clone() for name, tensor in engine.module.state_dict().items()}


def summarize(engine: Any) -> dict[str, Any]:
    """Return everything that must equal the uninterrupted run's."""
    inner = getattr(engine.optimizer, "optimizer", engine.optimizer)
    states = sorted(
        digest({"param": param, **state}) for param, state in inner.state.items()
    )  # includes the master weights
    scaler = getattr(engine.optimizer, "loss_scale_config", None) or getattr(engine.optimizer, "loss_scaler", None)
    fields = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis") if engine.fp16_enabled() else ()
    return {
        "weights": digest(full_weights(engine)),
        "optimizer": states,
        "counters": [engine.global_steps, engine.global_samples, engine.micro_steps],
        "skipped_steps": engine.skipped_steps,
        "lr": engine.lr_scheduler.get_last_lr(),
        "loss_scale": [getattr(scaler, name) for name in fields],
    }


def train(args: Options, engine: Any, loader: Any) -> dict[str, Any]:
    fixed = list(loader) if args.loader == "range" else []
    if args.load_native == "before":
        engine.load_checkpoint("native")
    extra: dict[str, Any] = {"teacher": build_teacher(args)} if args.teacher else {}
    if args.teacher:
        with torch.no_grad():
            extra["teacher"](torch.ones(3))  # leaves the small parameters of ZeRO-3 gathered
    if args.additions:
        engine.__class__, extra["progress"] = TaggingEngine, {"tokens": 1000}
    with open_checkpointer(args, engine, extra) as ckpt:
        start = ckpt.resume(reshard=args.reshard, **args.resume) if ckpt else 0
        result = {"start": start, "resumed": engine.global_steps, "trained": 0}
        if args.load_native == "after":
            engine.load_checkpoint("native")
        if fixed:
            batches: Any = (fixed[index % BATCHES] for index in range(start, args.epochs * BATCHES))
        else:
            batches = ckpt.batches(loader, args.epochs) if ckpt else plain_batches(loader, args.epochs)
        for batch in batches:
            updates = engine.is_gradient_accumulation_boundary()
            overflows = args.precision == "fp16" and engine.micro_steps in OVERFLOWS
            loss = engine(*batch)
            if args.teacher:
                with torch.no_grad():
                    weight = extra["teacher"](torch.ones(3)).sigmoid().mean()
                loss = loss * weight
            engine.backward(loss * (1e30 if overflows else 1))
            engine.step()
            if args.teacher and updates:
                follow(extra["teacher"], loss)
            result["trained"] += 1
            due = {"micro_batch": True, "update": updates, "early": engine.is_gradient_accumulation_boundary()}
            if ckpt and due[args.step_on]:
                ckpt.step()
            if engine.micro_steps == args.save_native_at:
                client_state = {"step": engine.global_steps, "tokens": 1000, "best_loss": 0.5}
                engine.save_checkpoint("native", client_state=client_state if args.additions else {})
            if engine.micro_steps == args.kill_at:
                if args.wait:
                    ckpt.save(durable=False)
                dist.barrier()
                kill_self()
        if args.weights_to and args.stage == 3:
            engine.save_16bit_model("gathered")
    if ckpt:
        result.update(steps=ckpt.steps, torn=ckpt.counters.torn)
    if args.weights_to:
        torch.save(full_weights(engine), f"{args.weights_to}.{dist.get_rank()}")
    return {**result, "final": summarize(engine)}


def main() -> None:
    args = Options(**options())
    init_distributed()
    if args.source:
        variables: dict[str, Any] = {}
        exec(args.source, variables)
        report(steps=variables["engine"].global_steps, trained="loss" in variables)
        return
    engine, loader = build(args)
    try:
        report(**train(args, engine, loader))
    except BaftError as error:
        report(error=type(error).__name__, message=f"{error.message} {error.hint}", micro_steps=engine.micro_steps)
    dist.barrier()
