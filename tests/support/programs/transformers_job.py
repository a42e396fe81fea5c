"""Train a tiny GPT-2 with the Hugging Face Trainer, with or without baftd.

An epoch has 7 batches per rank on one rank, or 4 steps at an accumulation of 2. The collator draws random numbers.
"""

from __future__ import annotations

import gc
import os
import random
from pathlib import Path
from typing import Any
from unittest import mock

import peft
import torch
import torch._dynamo  # imported by the first optimizer, so preload it
from accelerate.state import AcceleratorState, DistributedType
from transformers import (
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    Trainer,
    TrainerCallback,
)

from baft_torch.integrations.transformers import enable
from baftd.errors import UsageError
from tests.support.framework_jobs import digest, kill_self, options, report

gc.freeze()  # Trainer runs a full collection, which would take a third of each run


def build_model() -> Any:
    torch.manual_seed(0)
    config = GPT2Config(vocab_size=32, n_positions=8, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
    return GPT2LMHeadModel(config)


def samples(count: int, seed: int) -> list[dict[str, torch.Tensor]]:
    return [{"input_ids": row} for row in torch.randint(32, (count, 8), generator=torch.Generator().manual_seed(seed))]


def plain_collate(rows: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    tokens = torch.stack([row["input_ids"] for row in rows])
    return {"input_ids": tokens, "labels": tokens}


def masking_collate(rows: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    batch = plain_collate(rows)
    return batch | {"input_ids": batch["labels"].masked_fill(torch.rand(batch["labels"].shape) < 0.2, 0)}


class SeededCollator:
    """Creates its generator on first use, like `DataCollatorForLanguageModeling(seed=...)`."""

    seed = 7
    generator = None

    def create_rng(self) -> None:
        self.generator = torch.Generator().manual_seed(self.seed)

    def __call__(self, rows: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
        if self.generator is None:
            self.create_rng()
        batch = plain_collate(rows)
        mask = torch.rand(batch["labels"].shape, generator=self.generator) < 0.2
        return batch | {"input_ids": batch["labels"].masked_fill(mask, 0)}


class Stream(torch.utils.data.IterableDataset[Any]):
    """A stream without a length, shuffled by Python's global RNG."""

    def __init__(self, rows: list[Any]) -> None:
        self.rows = rows

    def __iter__(self) -> Any:
        yield from random.sample(self.rows, len(self.rows))


class SwappingSGD(torch.optim.SGD):
    """Rewrites the weights for evaluation, like a schedule-free optimizer."""

    def _switch(self, swapped: bool) -> None:
        for group in self.param_groups:
            if group.get("swapped", False) != swapped:
                group["swapped"] = swapped
                with torch.no_grad():
                    for param in group["params"]:
                        param.mul_(0.5 if swapped else 2.0)

    def train(self) -> None:
        self._switch(False)

    def eval(self) -> None:
        self._switch(True)


class CustomTrainer(Seq2SeqTrainer):
    def train(self, *args: Any, **kwargs: Any) -> Any:
        return super().train(*args, **kwargs)

    def compute_loss(self, model: Any, inputs: Any, return_outputs: bool = False, **kwargs: Any) -> Any:
        outputs = model(**inputs)
        loss = outputs.loss * (1 + 0.1 * self.state.global_step)
        return (loss, outputs) if return_outputs else loss

    def create_optimizer(self, model: Any = None) -> Any:
        self.optimizer = SwappingSGD([p for p in self.model.parameters() if p.requires_grad], lr=0.1, momentum=0.9)
        return self.optimizer


class SmallMemoryTrainer(Trainer):
    """Runs out of memory at its first step unless the batch has at most 4 samples."""

    def training_step(self, model: Any, inputs: Any, *args: Any) -> Any:
        if len(inputs["labels"]) > 4:
            raise RuntimeError("CUDA out of memory.")
        return super().training_step(model, inputs, *args)


class CustomLoopTrainer(Trainer):
    def _inner_training_loop(self, batch_size: Any = None, args: Any = None, **kwargs: Any) -> Any:
        self.callback_handler.on_train_begin(args, self.state, self.control)


class Warmup(TrainerCallback):
    """Creates its state when training begins."""

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.weight = 0.0

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.weight += 0.1

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        Path(args.output_dir, "weight").write_text(str(self.weight))


class Annealing(TrainerCallback):
    """Keeps its state in attributes of the model."""

    def on_train_begin(self, args: Any, state: Any, control: Any, model: Any = None, **kwargs: Any) -> None:
        model.updates = 0

    def on_epoch_begin(self, args: Any, state: Any, control: Any, model: Any = None, **kwargs: Any) -> None:
        model.transformer.drop.p *= 2

    def on_step_end(self, args: Any, state: Any, control: Any, model: Any = None, **kwargs: Any) -> None:
        model.updates += 1
        model.transformer.h[0].mlp.dropout.p = 0.5 / model.updates


class DistillingTrainer(Trainer):
    """Has a frozen teacher, an average of the model that it updates before the forward pass, and its own state."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.frozen, self.average = (build_model().eval().requires_grad_(False) for _ in range(2))
        self.warmup = Warmup()
        self.add_callback(self.warmup)
        self.baseline = 0.0

    def compute_loss(self, model: Any, inputs: Any, **kwargs: Any) -> Any:
        if self.state.global_step >= 2:
            for average, param in zip(self.average.parameters(), self.model.parameters(), strict=True):
                average.data.lerp_(param.data, 0.5)
        outputs = model(**inputs)
        self.baseline = 0.9 * self.baseline + 0.1 * outputs.loss.item()
        target = self.frozen(**inputs).logits + self.average(**inputs).logits
        return outputs.loss * self.baseline + self.warmup.weight * (outputs.logits - target).square().mean()

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)
        if checkpoint is not None:
            self.baseline = float(Path(checkpoint, "baseline").read_text())


class RestoringTrainer(DistillingTrainer):
    """Restores the average from its own checkpoints, so snapshots have it before it first changes."""

    def _load_from_checkpoint(self, resume_from_checkpoint: str, model: Any = None) -> None:
        super()._load_from_checkpoint(resume_from_checkpoint, model)
        self.average.load_state_dict(torch.load(Path(resume_from_checkpoint, "average.pt")))


class Script(TrainerCallback):
    """Records the steps of this process and injects the events that the options ask for."""

    def __init__(self, config: dict[str, Any]) -> None:
        self.config = config
        self.baft: Any = None
        self.starts: list[int] = []
        self.steps: list[int] = []
        self.pinned = ""
        self.other_models: list[str] = []

    def _event(self, name: str, step: int) -> None:
        if self.config.get("kill") == step and self.config.get("kill_in", "step") == name:
            if len(self.starts) < self.config.get("kill_call", 1):
                return
            if self.config.get("commit", True):
                self.baft.save(durable=False)
            if torch.distributed.is_initialized():
                torch.distributed.barrier()
            kill_self()

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.starts.append(state.global_step)

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self.config.get("fail_after") == state.global_step:
            raise torch.OutOfMemoryError

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self.steps.append(state.global_step)
        if state.global_step == 1:
            values = random.Random(0)
            state.log_history += [{"x": values.randbytes(64).hex()} for _ in range(self.config.get("log_entries", 0))]
        if self.baft is not None:
            self.other_models = sorted(self.baft.checkpointer._state.models.extra_modules)
        control.should_training_stop |= self.config.get("stop") == state.global_step
        control.should_epoch_stop = self.config.get("end_epoch") == state.global_step
        if self.baft is not None and self.config.get("interrupt") == state.global_step:
            self.baft.save(durable=False)
            raise KeyboardInterrupt
        if self.config.get("durable") == state.global_step:
            self.baft.save()
        self._event("step", state.global_step)

    def on_evaluate(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self.config.get("pin") == state.global_step:
            self.pinned = self.baft.save(pin="best")
        self._event("evaluate", state.global_step)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._event("save", state.global_step)


def allow_fsdp_on_cpu() -> None:
    """Lift Accelerate's restriction of FSDP to accelerators. `fully_shard` itself runs on gloo."""
    original = AcceleratorState.__init__

    def init(self: Any, *args: Any, fsdp_plugin: Any = None, **kwargs: Any) -> None:
        original(self, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            self.distributed_type, self.fsdp_plugin = DistributedType.FSDP, fsdp_plugin

    AcceleratorState.__init__ = init


def is_zero3(trainer: Any) -> bool:
    """Return True under ZeRO-3, where Trainer's FLOP estimate counts only the parameters that happen to be gathered."""
    return trainer.is_deepspeed_enabled and trainer.model_wrapped.zero_optimization_partition_weights()


def weights_of(trainer: Any) -> dict[str, torch.Tensor]:
    if is_zero3(trainer):
        return {name: param.ds_tensor for name, param in trainer.model.named_parameters()}
    weights = trainer.model.state_dict()
    return {name: each.full_tensor() if hasattr(each, "full_tensor") else each for name, each in weights.items()}


def build_trainer(config: dict[str, Any], script: Script) -> Any:
    arguments = {
        "output_dir": config["output"], "num_train_epochs": 3, "per_device_train_batch_size": 4,
        "gradient_accumulation_steps": 2, "learning_rate": 0.01, "logging_steps": 3, "save_strategy": "no",
        "report_to": [], "use_cpu": True, "disable_tqdm": True, "dataloader_pin_memory": False,
        "remove_unused_columns": False, **config.get("args", {}),
    }  # fmt: skip
    if "fsdp" in arguments:
        allow_fsdp_on_cpu()
        # transformers 4 takes these only from the environment, where `accelerate launch` puts them.
        os.environ.update({f"FSDP_{key.upper()}": str(value) for key, value in arguments["fsdp_config"].items()})
    if "train_sampling_strategy" in arguments and not hasattr(Seq2SeqTrainingArguments, "train_sampling_strategy"):
        arguments[arguments.pop("train_sampling_strategy")] = True
    args = Seq2SeqTrainingArguments(**arguments)
    model = build_model()
    if config.get("lora"):
        model = peft.get_peft_model(
            model, peft.LoraConfig(r=2, target_modules=["c_attn"], lora_dropout=0.1, fan_in_fan_out=True)
        )
    kinds = {
        "custom": CustomTrainer, "small_memory": SmallMemoryTrainer, "custom_loop": CustomLoopTrainer,
        "distilling": DistillingTrainer, "restoring": RestoringTrainer,
    }  # fmt: skip
    collators = {"plain": plain_collate, "seeded": SeededCollator()}
    data = samples(config.get("samples", 28), config.get("data_seed", 1))
    trainer = kinds.get(config.get("trainer", ""), Trainer)(
        **({"model_init": build_model} if config.get("model_init") else {"model": model}),
        args=args,
        train_dataset=Stream(data) if config.get("stream") else data,
        eval_dataset=samples(4, 2),
        data_collator=collators.get(config.get("collator", ""), masking_collate),
        callbacks=[EarlyStoppingCallback(config["patience"], 10.0)] if "patience" in config else [],
    )
    if config.get("scaler"):  # Accelerate creates a scaler only on an accelerator
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10, growth_interval=3)
    if config.get("job"):
        extra = {"extra": {"teacher": trainer.frozen}} if config.get("enable", {}).pop("teacher", False) else {}
        script.baft = enable(trainer, job=config["job"], **config.get("enable", {}), **extra)
    if config.get("annealing"):
        trainer.add_callback(Annealing())
    trainer.add_callback(script)
    return trainer


def train(config: dict[str, Any], script: Script) -> dict[str, Any]:
    trainer = build_trainer(config, script)
    for _ in range(config.get("calls", 1)):
        try:
            output = trainer.train(**config.get("train", {}))
        except KeyboardInterrupt:
            output = trainer.train()
    state, scaler = trainer.state, trainer.accelerator.scaler
    varying = ("_runtime", "_per_second", "_time", *(["total_flos"] if is_zero3(trainer) else []))
    return {
        "weights": digest(weights_of(trainer)),
        "step": state.global_step,
        "loss": output.training_loss,
        "history": [
            {key: value for key, value in entry.items() if not key.endswith(varying)} for entry in state.log_history
        ],
        "best": state.best_model_checkpoint and os.path.basename(state.best_model_checkpoint),
        "saved": sorted(path.name for path in Path(config["output"]).glob("checkpoint-*")),
        "scale": scaler and scaler.get_scale(),
    }


def main() -> None:
    config = options()
    script = Script(config)
    try:
        with mock.patch("sys.argv", ["train.py"]):  # auto-attach identifies a training by its command line
            result = train(config, script)
    except UsageError as error:
        report(error=str(error), steps=script.steps)
    else:
        if torch.distributed.is_initialized():
            torch.distributed.barrier()
        report(
            result=result, starts=script.starts, steps=script.steps, pinned=script.pinned, models=script.other_models
        )
