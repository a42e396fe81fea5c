"""Train a tiny model with Lightning, with or without `BaftCallback`. `Config` lists the options."""

from __future__ import annotations

import logging
import os
import pickle
import random
import signal
import warnings
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import lightning.pytorch
import pytorch_lightning
import torch
import torch._dynamo  # optimizers import it, so preload it
import torchmetrics
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState
from torch.distributed.fsdp import fully_shard
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from baft_torch.integrations.lightning import BaftCallback
from tests.support.framework_jobs import digest, kill_self, options, report


@dataclass
class Config:
    job: str | None = None
    """None trains without baftd."""
    package: str = "lightning"
    loader: str = "plain"
    workers: int = 0
    persistent: bool = False
    optimization: str = "automatic"
    trainer: dict[str, Any] = field(default_factory=dict)
    baft: dict[str, Any] = field(default_factory=dict)
    features: list[str] = field(default_factory=list)
    stop_after: int | None = None
    """Interrupt training in the first batch after this step."""
    stop_with: str = "kill"
    commit: bool = True
    """Wait for the commit of step `stop_after`."""
    save_at: int | None = None
    """Another step to commit."""
    ckpt_path: str | None = None
    directory: str = "out"


class Samples(Dataset):
    """Draws from the global RNG, as a random transform does."""

    def __init__(self, size: int, noise: bool = True) -> None:
        self.data = torch.randn(size, 8, generator=torch.Generator().manual_seed(size))
        self.noise = noise

    def __len__(self) -> int:
        return len(self.data)

    def __getitem__(self, index: int) -> torch.Tensor:
        return self.data[index] + 0.1 * torch.randn(8) if self.noise else self.data[index]


class DriftingSamples(Samples):
    """Has state that continues across epochs."""

    def __init__(self, size: int) -> None:
        super().__init__(size)
        self.reads = 0

    def __getitem__(self, index: int) -> torch.Tensor:
        self.reads += 1
        return self.data[index] + self.reads / 100

    def state_dict(self) -> dict[str, int]:
        return {"reads": self.reads}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.reads = state["reads"]


class Stream(IterableDataset):
    """Has no length, and shuffles with the global RNG when a pass begins."""

    def __iter__(self) -> Iterator[torch.Tensor]:
        yield from Samples(28).data[torch.randperm(28)]


class EndlessStream(IterableDataset):
    """Continues across epochs, and can save its position."""

    position = 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        while True:
            self.position += 1
            yield torch.randn(8, generator=torch.Generator().manual_seed(self.position))

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]


class UnsavableStream(Stream):
    def state_dict(self) -> dict[str, Any]:
        return {"source": Config()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        raise AssertionError("this state cannot have been saved")


def train_loader(config: Config, world: int) -> Any:
    """Return a loader with 7 batches per rank."""
    common = {"batch_size": 4, "num_workers": config.workers, "persistent_workers": config.persistent}
    samples = Samples(28 * world, noise=True)
    if config.loader == "several":
        short = DataLoader(Samples(12), shuffle=True, generator=torch.Generator().manual_seed(1), **common)
        return [DataLoader(samples, shuffle=True, **common), short, DataLoader(Samples(8), shuffle=True, **common)]
    if config.loader == "stream":
        return DataLoader(Stream(), **common)
    if config.loader == "endless":
        return StatefulDataLoader(EndlessStream(), **common)
    if config.loader == "unsavable_stream":
        return StatefulDataLoader(UnsavableStream(), **common)
    if config.loader == "drifting":  # the loader's state omits this sampler's order, so it is replayed
        return StatefulDataLoader(DriftingSamples(28), sampler=torch.utils.data.RandomSampler(range(28)), **common)
    if config.loader == "subset":
        return DataLoader(torch.utils.data.Subset(Samples(60), random.sample(range(60), 28)), shuffle=True, **common)
    return (StatefulDataLoader if config.loader == "stateful" else DataLoader)(samples, shuffle=True, **common)


class Counter:
    """State that changes the loss."""

    count = 0

    def next_factor(self) -> float:
        self.count += 1
        return 1 + self.count / 100


NESTED_ENTRIES = (
    lambda checkpoint: checkpoint["state_dict"],
    lambda checkpoint: checkpoint["optimizer_states"][0],
    lambda checkpoint: checkpoint["lr_schedulers"][1],
    lambda checkpoint: checkpoint["loops"]["fit_loop"]["epoch_loop.batch_progress"],
    lambda checkpoint: checkpoint["callbacks"].setdefault("Module", {}),
)
"""Entries of Lightning's checkpoint in which the module's hook stores a counter."""


class CountingPrecision(Counter, lightning.pytorch.plugins.Precision):
    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["precision_count"] = self.count

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self.count = checkpoint["precision_count"]


class CountingCallback(Counter, lightning.pytorch.Callback):
    """Completes its `state_dict()` in the hook."""

    def state_dict(self) -> dict[str, Any]:
        return {"count": None}

    def on_save_checkpoint(self, trainer: Any, module: Any, checkpoint: dict[str, Any]) -> None:
        checkpoint["callbacks"][self.state_key]["count"] = self.count

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.count = state["count"]


class AnnotatingIO(lightning.pytorch.plugins.TorchCheckpointIO):
    def save_checkpoint(self, checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        super().save_checkpoint({**checkpoint, "note": 1}, *args, **kwargs)


class AnnotatingStrategy(lightning.pytorch.strategies.SingleDeviceStrategy):
    def optimizer_state(self, optimizer: Any) -> dict[str, Any]:
        return {**super().optimizer_state(optimizer), "note": 1}


class ModuleMixin:
    """The LightningModule, without the base class from either package."""

    def __init__(self, config: Config) -> None:
        super().__init__()
        self.config = config
        self.net = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.3), nn.Tanh(), nn.Linear(16, 8))
        self.mean = torchmetrics.MeanMetric()
        self.losses = torchmetrics.CatMetric() if "attributes" in config.features else None
        self.automatic_optimization = config.optimization == "automatic"
        self.scale = 1.0
        self.is_warming_up = False
        self.counters = [Counter() for _ in NESTED_ENTRIES] if "nested_entries" in config.features else []
        self.teacher = [deepcopy(self.net)] if {"teacher", "teacher_in_hook"} & {*config.features} else None
        """In a list, so that it is no submodule."""
        self.generator, self.schedule = torch.Generator(), {"noise": 0.0}

    def configure_model(self) -> None:
        if "fully_shard" in self.config.features:
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def configure_optimizers(self) -> Any:
        if not self.automatic_optimization:
            return [torch.optim.AdamW(self.net[i].parameters(), 0.01) for i in (0, 3)]
        optimizer = torch.optim.AdamW(self.parameters(), 0.005 if "half_rate" in self.config.features else 0.01)
        if "estimate_steps" in self.config.features:
            assert self.trainer.estimated_stepping_batches
        plateau = lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5, factor=0.7)
        return [optimizer], [
            {"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.97), "interval": "step"},
            {"scheduler": lr_scheduler.StepLR(optimizer, 1, 0.9), "interval": "epoch"},
            {"scheduler": plateau, "monitor": "val_loss"},
        ]

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        inputs = torch.cat(batch) if isinstance(batch, list) else batch
        self.scale *= 0.99
        for counter in [*self.counters, *self.trainer.callbacks, self.trainer.precision_plugin]:
            if isinstance(counter, Counter):
                inputs = inputs * counter.next_factor()
        if self.teacher is not None:
            noise = self.schedule["noise"] * torch.rand(8, generator=self.generator)
            inputs = inputs + self.teacher[0](inputs).detach() + noise
        loss = (self.net(inputs) - inputs).pow(2).mean() * self.scale * self.trainer.datamodule.next_weight()
        self.mean(loss.detach())
        if self.losses is not None:
            self.losses.update(loss.detach())
            self.batches += 1
            self.batches_in_epoch += 1
            self.is_warming_up = self.is_warming_up and self.batches < 2
            loss = loss * (1 + self.losses.compute().mean() + self.is_warming_up + self.batches_in_epoch / self.batches)
        self.log("loss", loss, on_step=True, on_epoch=True, batch_size=4, sync_dist=True)
        self.log("mean", self.mean, on_step=False, on_epoch=True)
        if index == 0:
            self.log("first_loss", loss, on_step=False, on_epoch=True, batch_size=4, sync_dist=True)
        if not self.automatic_optimization:
            self.manual_backward(loss)
            first, second = self.optimizers()
            accumulate = self.config.optimization == "manual_accumulation" and index % 2 == 0 and index != 6
            for optimizer in [first] if accumulate else [first, second]:
                optimizer.step()
                optimizer.zero_grad()
        return loss

    def validation_step(self, batch: torch.Tensor, index: int) -> None:
        self.log("val_loss", (self.net(batch) - batch).pow(2).mean(), on_step=True, on_epoch=True, sync_dist=True)

    def on_train_batch_end(self, *args: Any) -> None:
        if self.teacher is not None:
            torch._foreach_lerp_(list(self.teacher[0].state_dict().values()), list(self.net.state_dict().values()), 0.3)
            self.schedule["noise"] *= 0.9

    def on_train_start(self) -> None:
        torch.rand(1)
        self.batches, self.is_warming_up = 0, True
        if self.teacher is not None:
            self.teacher[0].load_state_dict(self.net.state_dict())
        if "teacher" in self.config.features:
            self.generator.manual_seed(1)
            self.schedule["noise"] = 1.0
        if "mutating_hooks" in self.config.features:
            nn.init.zeros_(self.net[3].bias)

    def on_train_epoch_start(self) -> None:
        torch.rand(1)
        self.batches_in_epoch = 0
        if "mutating_hooks" in self.config.features:
            self.net[0].weight.data.mul_(0.9)
            self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.8
            self.scale *= 0.5
            if self.current_epoch == 1:
                self.net[0].bias.requires_grad_(False)

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["scale"] = self.scale
        if "unsavable" in self.config.features:
            checkpoint["config"] = self.config
        if "unread_entry" in self.config.features:
            checkpoint["hyper_parameters"]["config"] = self.config
        for counter, entry in zip(self.counters, NESTED_ENTRIES, strict=False):
            entry(checkpoint)["count"] = torch.tensor(counter.count)
        if "teacher_in_hook" in self.config.features:  # the file has the teacher's weights, for inference
            weights = checkpoint["state_dict"]
            weights.update({f"student.{name}": each for name, each in self.state_dict().items()})
            weights.update(self.teacher[0].state_dict(prefix="net."))

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self.scale = checkpoint["scale"]
        for counter, entry in zip(self.counters, NESTED_ENTRIES, strict=False):
            counter.count = int(entry(checkpoint).pop("count"))
        if "teacher_in_hook" in self.config.features:
            weights = checkpoint["state_dict"]
            self.teacher[0].load_state_dict({name: weights[f"net.{name}"] for name in self.net.state_dict()})
            checkpoint["state_dict"] = {name: weights[f"student.{name}"] for name in self.state_dict()}


class DataMixin:
    def __init__(self, config: Config) -> None:
        super().__init__()
        self.config = config
        self.batches = 0

    def next_weight(self) -> float:
        self.batches += 1
        return 1 + self.batches % 3

    def train_dataloader(self) -> Any:
        return train_loader(self.config, self.trainer.world_size)

    def val_dataloader(self) -> Any:
        workers = int(self.config.persistent)
        return DataLoader(Samples(8, noise=True), 4, num_workers=workers, persistent_workers=bool(workers))

    def state_dict(self) -> dict[str, int]:
        return {"batches": self.batches}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.batches = state["batches"]


class LoggerMixin:
    name, version = "rows", 0

    def __init__(self) -> None:
        super().__init__()
        self.rows: list[Any] = []

    def log_metrics(self, metrics: dict[str, float], step: int) -> None:
        self.rows.append([step, metrics])

    def log_hyperparams(self, params: Any) -> None:
        pass


class ProbeMixin:
    """Interrupts training and reports the result. It does so from a hook, because ddp_spawn trains in a subprocess."""

    def __init__(self, config: Config, baft: BaftCallback | None) -> None:
        self.config, self.baft = config, baft
        self.first_steps: list[int] = []
        self.started = False

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, index: int) -> None:
        if not self.started:
            self.started = True
            self.first_steps.append(trainer.global_step)
        stop = self.config.stop_after
        if stop is not None and trainer.global_step >= stop:
            how = self.config.stop_with
            if how == "kill":
                kill_self()
            elif how == "sigterm":
                os.kill(os.getpid(), signal.SIGTERM)
            else:
                raise KeyboardInterrupt if how == "interrupt" else RuntimeError("training failed")

    def on_train_batch_end(self, trainer: Any, module: Any, *args: Any) -> None:
        steps = (self.config.save_at, self.config.stop_after if self.config.commit else None)
        if self.baft is not None and trainer.global_step in steps:
            self.baft.request_save(durable=False)

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        if self.baft is not None and "pin" in self.config.features and trainer.current_epoch <= 1:
            self.baft.request_save(pin="best")

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self.started = False
        if self.baft is not None and not trainer.fast_dev_run:
            assert self.baft.checkpointer.steps == trainer.global_step

    def on_fit_end(self, trainer: Any, module: Any) -> None:
        weights = {k: v.full_tensor() if hasattr(v, "full_tensor") else v for k, v in module.state_dict().items()}
        best = trainer.checkpoint_callback
        result = {
            "weights": digest(weights),
            "step": trainer.global_step,
            "epoch": trainer.current_epoch,
            "metrics": {name: float(value) for name, value in trainer.callback_metrics.items()},
            "precision": trainer.precision_plugin.state_dict(),
            "best": best and [Path(best.best_model_path).name, sorted(Path(each).name for each in best.best_k_models)],
        }
        if trainer.is_global_zero or "RANK" in os.environ:
            rows, version = vars(trainer.logger).get("rows"), PACKAGES[self.config.package].__version__
            rates = [optimizer.param_groups[0]["lr"] for optimizer in trainer.optimizers]
            report(result=result, first_steps=self.first_steps, rows=rows, version=version, rates=rates)


class OtherStrategy(lightning.pytorch.strategies.Strategy):
    """Stands in for strategies that do not run on a CPU, such as FSDPStrategy."""

    root_device, is_global_zero = torch.device("cpu"), True
    global_rank = local_rank = 0

    def _pass_through(self, value: Any = None, *args: Any, **kwargs: Any) -> Any:
        return value

    model_to_device = reduce = barrier = broadcast = all_gather = _pass_through


def _define(name: str, mixin: type, base: type) -> type:
    """Combine a mixin with a Lightning class, under a name that ddp_spawn can pickle."""
    name = f"{name}_{base.__module__.partition('.')[0]}"
    globals()[name] = type(name, (mixin, base), {"__module__": __name__})
    return globals()[name]


PACKAGES = {"lightning": lightning.pytorch, "pytorch_lightning": pytorch_lightning}
CLASSES = {
    name: (
        _define("Module", ModuleMixin, pl.LightningModule),
        _define("Data", DataMixin, pl.LightningDataModule),
        _define("Logger", LoggerMixin, pl.loggers.Logger),
        _define("Probe", ProbeMixin, pl.Callback),
    )
    for name, pl in PACKAGES.items()
}


def make_trainer(config: Config, module: Any) -> Any:
    pl, features = PACKAGES[config.package], config.features
    _, _, logger, probe = CLASSES[config.package]
    extra = None
    if "teacher" in features:
        extra = {"teacher": module.teacher[0], "generator": module.generator, "schedule": module.schedule}
    baft = None if config.job is None else BaftCallback(config.job, extra=extra, **config.baft)
    optional = {
        "best": lambda: pl.callbacks.ModelCheckpoint(config.directory, monitor="val_loss", mode="max", save_top_k=2),
        "every_3": lambda: pl.callbacks.ModelCheckpoint(
            config.directory, "{step}", every_n_train_steps=3, save_top_k=-1
        ),
        "early_stopping": lambda: pl.callbacks.EarlyStopping("val_loss", min_delta=10, patience=2),
        "averaging": lambda: pl.callbacks.EMAWeightAveraging(decay=0.8),
        "swa": lambda: pl.callbacks.StochasticWeightAveraging(0.01),
        "finetuning": pl.callbacks.BackboneFinetuning,
        "nested_entries": CountingCallback,
        "tqdm": pl.callbacks.TQDMProgressBar,
    }
    if "pickle" in features:
        baft = pickle.loads(pickle.dumps(baft))  # as ddp_spawn does
    callbacks = [probe(config, baft), *filter(None, [baft]), *(optional[f]() for f in features if f in optional)]
    arguments = {
        "accelerator": "cpu",
        "max_epochs": 3,
        "accumulate_grad_batches": 2 if config.optimization == "automatic" else 1,
        "log_every_n_steps": 2,
        "enable_checkpointing": "best" in features or "every_3" in features,
        "enable_progress_bar": "tqdm" in features or "progress_bar" in features,
        "enable_model_summary": False,
    }
    if world := int(os.environ.get("WORLD_SIZE", 0)):
        os.environ.update(TORCHELASTIC_RUN_ID="test", GROUP_RANK="0")  # the ranks exist already, as under torchrun
        arguments.update(devices=world, strategy="ddp")
    if "fully_shard" in features:
        arguments["strategy"] = pl.strategies.ModelParallelStrategy(data_parallel_size=world, tensor_parallel_size=1)
    if "local_sgd" in features:
        arguments["strategy"] = pl.strategies.DDPStrategy(model_averaging_period=2)
    if "local_sgd_state" in features:
        arguments["strategy"] = pl.strategies.DDPStrategy(ddp_comm_state=PostLocalSGDState(None, None, 1))
    if "custom_strategy" in features:
        arguments["strategy"] = OtherStrategy()
    if "nested_entries" in features:
        arguments["plugins"] = [CountingPrecision()]
    if "other_writers" in features:
        arguments["strategy"] = AnnotatingStrategy(checkpoint_io=AnnotatingIO())
    if "scaler" in features:
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=3)
        arguments["plugins"] = [pl.plugins.MixedPrecision("16-mixed", "cpu", scaler)]
    return pl.Trainer(logger=logger(), callbacks=callbacks, **{**arguments, **config.trainer})


def main() -> None:
    config = Config(**options())
    warnings.simplefilter("ignore")
    pl = PACKAGES[config.package]
    logging.getLogger(pl.__name__).setLevel(logging.WARNING)
    pl.seed_everything(0)
    module_class, data_class, *_ = CLASSES[config.package]
    module, data = module_class(config), data_class(config)
    trainer = make_trainer(config, module)
    torch.manual_seed(1 + int(os.environ.get("RANK", 0)))
    if "old_version" in config.features:
        del trainer.fit_loop.epoch_loop._batches_that_stepped
    if "version_2_3" in config.features:
        pl.__version__ = "2.3.3"
    if "lr_find" in config.features:
        module.lr = 0.01
        pl.tuner.Tuner(trainer).lr_find(module, datamodule=data, num_training=3, update_attr=False)
    if "validate" in config.features:
        trainer.validate(module, data, verbose=False)
        trainer.logger.rows.clear()
    if "no_fit" in config.features:
        return
    trainer.fit(module, data, ckpt_path=config.ckpt_path)
    if "second_fit" in config.features:
        trainer.fit_loop.max_epochs += 2
        trainer.fit(module, data)
