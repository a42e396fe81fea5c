"""Train on a loader from `tests.support.loaders` through one front end, and report every batch."""

from __future__ import annotations

import gc
import logging
import os
import random
import warnings
from contextlib import closing, suppress
from typing import ClassVar

import lightning
import numpy as np
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader
from transformers import Trainer, TrainerCallback, TrainingArguments

import baft_torch
from baft_torch.integrations import accelerate as baft_accelerate
from baft_torch.integrations.lightning import BaftCallback
from baft_torch.integrations.transformers import enable
from tests.support import loaders
from tests.support.framework_jobs import options, report

EPOCHS, EVALUATION = 3, 10
STEPS = EPOCHS * loaders.BATCHES


class Stopped(BaseException):
    pass


class Model(lightning.LightningModule):
    baft_state: ClassVar = dict.fromkeys(["seen", "reads", "validated"], "cache")  # each launch reports its own

    def __init__(self):
        super().__init__()
        self.layer, self.seen, self.reads = torch.nn.Linear(3, 1), [], []
        self.validation = self.validated = None

    def forward(self, x):
        if not torch.is_grad_enabled():
            self.validated = x.tolist()
            return {"loss": x.sum()}
        self.reads.append(loaders.READS.value // 2)
        self.seen.append([x.tolist(), loaders.global_noise(), self.validated if self.seen else None])
        self.validated = None
        return {"loss": self.layer(x).square().mean()}

    def training_step(self, batch):
        return self(**batch)["loss"]

    def validation_step(self, batch):
        self(**batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.001)


def own_loop(front_end, model, loader, job, stop):
    optimizer, validation = model.configure_optimizers(), model.validation
    if front_end == "accelerate":
        accelerator = Accelerator(cpu=True)
        model, optimizer = accelerator.prepare(model, optimizer)
        loader = accelerator.prepare(loader) if type(loader) is DataLoader else loader
        validation = validation and accelerator.prepare(validation)

    def train(step, batch):
        model(**batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        with torch.no_grad():
            for each in validation if validation and (step + 1) % EVALUATION == 0 else ():
                model(**each)

    passes = (batch for _ in range(EPOCHS + 1) for batch in loader)
    if not job:
        for step, batch in zip(range(stop), passes, strict=False):
            train(step, batch)
        return
    if front_end == "accelerate":
        ckpt = baft_accelerate.attach(accelerator, job=job)
    else:
        ckpt = baft_torch.attach(model, optimizer, job=job, dataloader=loader if front_end == "attached" else None)
    with closing(ckpt):
        ckpt.resume()
        for batch in passes if front_end == "attached" else ckpt.batches(loader, EPOCHS):
            train(ckpt.steps, batch)
            ckpt.step()
            if ckpt.steps == stop:
                ckpt.save(durable=False)
                return


def lightning_loop(_, model, loader, job, stop):
    callback = BaftCallback(job=job or "unused")

    class Stop(lightning.Callback):
        def on_train_batch_start(self, trainer, *_):
            if trainer.global_step == stop:
                raise Stopped
            if trainer.global_step == stop - 1:
                callback.request_save(durable=False)

    quiet = {"enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    callbacks = [callback, Stop()] if job else []
    quiet |= {"val_check_interval": EVALUATION} if model.validation else {"limit_val_batches": 0}
    lightning.Trainer(max_epochs=EPOCHS, logger=False, callbacks=callbacks, **quiet).fit(
        model, loader, model.validation
    )


def transformers_loop(_, model, loader, job, stop):
    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == stop:
                callback.save(durable=False)
                raise Stopped

    class WithLoader(Trainer):
        def get_train_dataloader(self):
            return self.accelerator.prepare(loader) if type(loader) is DataLoader else loader

    quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}
    if model.validation:
        quiet |= {"eval_strategy": "steps", "eval_steps": EVALUATION, "prediction_loss_only": True}
        quiet |= {"dataloader_num_workers": 1, "dataloader_persistent_workers": True}
    arguments = TrainingArguments("out", max_steps=STEPS, use_cpu=True, **quiet)
    trainer = WithLoader(model, arguments, eval_dataset=model.validation and model.validation.dataset)
    if job:
        callback = enable(trainer, job=job)
        trainer.add_callback(Stop())
    trainer.train()


def main():
    config = options()
    gc.freeze()  # Lightning and Accelerate collect garbage, which would visit every imported module
    warnings.simplefilter("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.WARNING)
    torch.manual_seed(0), np.random.seed(0), random.seed(0)
    loaders.READS.value = 0
    front_end, model = config["front_end"], Model()
    name = config["loaders"][int(os.environ.get("RANK", 0))]
    loader = loaders.LOADERS[name](StatefulDataLoader if front_end == "attached" else DataLoader)
    if config.get("validates"):
        model.validation = DataLoader(loaders.Rows(batches=6), 2, num_workers=1, persistent_workers=True)
    loop = {"lightning": lightning_loop, "transformers": transformers_loop}.get(front_end, own_loop)
    with suppress(Stopped):
        loop(front_end, model, loader, config.get("job"), config.get("stop", STEPS))
    report(seen=model.seen, reads=model.reads[0])


if __name__ == "__main__":
    main()
