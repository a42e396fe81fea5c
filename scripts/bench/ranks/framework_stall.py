"""Train GPT-2 with one framework and one checkpoint method, and print the seconds that each step spent not computing.

The argument is a JSON object: framework, method ("none", "own" or "baftd"), steps, directory and tiny.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import sys
import time
from collections.abc import Callable
from functools import wraps
from typing import Any

import torch
from transformers import GPT2Config, GPT2LMHeadModel

TOKENS = 128


class StepClock:
    """Measures the time from one optimizer update to the next, minus the time inside `computing` functions."""

    def __init__(self) -> None:
        self.idle: list[float] = []
        self._since = time.perf_counter()
        self._depth = 0
        self._total = 0.0

    def computing(self, function: Callable[..., Any], *, ends_step: bool = False) -> Callable[..., Any]:
        """Wrap a function whose time is not a stall."""

        @wraps(function)
        def timed(*args: Any, **kwargs: Any) -> Any:
            if not self._depth:
                self._total += time.perf_counter() - self._since
            self._depth += 1
            try:
                return function(*args, **kwargs)
            finally:
                self._depth -= 1
                if ends_step:
                    self.idle.append(self._total)
                    self._total = 0.0
                self._since = time.perf_counter()

        return timed


def load_model(*, tiny: bool) -> Any:
    """Return distilgpt2, or a tiny model of the same class."""
    torch.manual_seed(0)
    if tiny:
        return GPT2LMHeadModel(GPT2Config(vocab_size=256, n_embd=32, n_layer=1, n_head=2))
    return GPT2LMHeadModel.from_pretrained("distilbert/distilgpt2").train()


def run_transformers(model: Any, samples: Any, method: str, directory: str) -> None:
    """Train with Trainer."""
    from transformers import Trainer, TrainingArguments

    from baft_torch.integrations.transformers import enable

    arguments = TrainingArguments(
        directory, num_train_epochs=1, per_device_train_batch_size=1, max_grad_norm=0, use_cpu=True, report_to=[],
        save_strategy="steps" if method == "own" else "no", save_steps=1, save_total_limit=1, disable_tqdm=True,
    )  # fmt: skip
    trainer = Trainer(model, arguments, train_dataset=[{"input_ids": row, "labels": row} for row in samples])
    if method == "baftd":
        enable(trainer, job="transformers")
    trainer.train()


def run_lightning(model: Any, samples: Any, method: str, directory: str) -> None:
    """Train with Lightning."""
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint

    from baft_torch.integrations.lightning import BaftCallback

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: Any, index: int) -> Any:
            return self.model(batch, labels=batch).loss

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters(), lr=5e-5, fused=True)

    callbacks = {
        "none": list,
        "own": lambda: [ModelCheckpoint(directory, every_n_train_steps=1)],
        "baftd": lambda: [BaftCallback(job="lightning")],
    }[method]()
    lightning.Trainer(
        max_epochs=1, accelerator="cpu", logger=False, callbacks=callbacks, enable_checkpointing=method == "own",
        enable_progress_bar=False, enable_model_summary=False, default_root_dir=directory,
    ).fit(Module(), torch.utils.data.DataLoader(samples))  # fmt: skip


def main() -> None:
    """Run the requested job and print `{"idle": [seconds, ...]}`."""
    spec = json.loads(sys.argv[1])
    model = load_model(tiny=spec["tiny"])
    clock = StepClock()
    for owner, name in [
        (GPT2LMHeadModel, "forward"), (torch.autograd, "backward"), (torch.nn.Module, "zero_grad"),
        (torch.optim.Optimizer, "zero_grad"), (torch.nn.utils, "clip_grad_norm_"),
    ]:  # fmt: skip
        setattr(owner, name, clock.computing(getattr(owner, name)))
    # Time only the arithmetic of an update, so that the wait in the optimizer's hooks counts as a stall.
    adam = importlib.import_module("torch.optim.adam")
    adam.adam = clock.computing(adam.adam, ends_step=True)
    groups = {"transformers": 2, "lightning": 1}[spec["framework"]]  # Trainer has groups with and without weight decay
    samples = torch.randint(model.config.vocab_size, (spec["steps"], TOKENS))
    run = {"transformers": run_transformers, "lightning": run_lightning}[spec["framework"]]
    with contextlib.redirect_stdout(sys.stderr):
        run(model, samples, spec["method"], spec["directory"])
    if len(clock.idle) != groups * spec["steps"]:
        raise RuntimeError(f"expected {groups} updates in each of {spec['steps']} steps, got {len(clock.idle)}")
    print(json.dumps({"idle": [sum(clock.idle[i : i + groups]) for i in range(0, len(clock.idle), groups)]}))


if __name__ == "__main__":
    main()
