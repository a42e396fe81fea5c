"""Train one run through each front end, with baftd if the run has a job name. Only public interfaces are used.

Frameworks are imported at their first use, because every imported module makes it slower to fork a worker.
"""

from __future__ import annotations

from contextlib import closing

import torch

import baft_torch


class Failed(BaseException):
    """Ends a run after its checkpoint."""


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(1))

    def forward(self, rows):
        return {"loss": self.weight.sum()}


def own_loop(run, script, pipeline):
    front_end, epochs = run.case.front_end, run.case.epochs
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    prepare = None
    if front_end == "accelerate":
        from accelerate import Accelerator

        accelerator = Accelerator(cpu=True)
        model, optimizer = accelerator.prepare(model, optimizer)
        prepare = accelerator.prepare
    elif front_end == "fabric":
        from lightning import Fabric

        prepare = Fabric(accelerator="cpu", devices=1).setup_dataloaders
    loader = pipeline.loader(prepare)

    def begin_epoch(epoch):
        run.epoch = epoch
        if front_end != "batches":  # one call of batches() leaves no place for it
            pipeline.begin_epoch(epoch)
        script.set_epoch(loader, epoch)

    if not run.job:
        for epoch in range(epochs):
            begin_epoch(epoch)
            for batch in loader:
                run.record(batch)
        return

    progress = {"epoch": 0}
    if front_end == "accelerate":
        from baft_torch.integrations.accelerate import attach

        ckpt = attach(accelerator, job=run.job, extra=pipeline.extra)
    elif front_end == "attached":
        extra = {"progress": progress, **pipeline.extra}
        ckpt = baft_torch.attach(model, optimizer, job=run.job, dataloader=loader, extra=extra)
    else:
        ckpt = baft_torch.attach(model, optimizer, job=run.job, extra=pipeline.extra)

    def fail_if_due():
        if ckpt.steps == run.stop:
            ckpt.save(durable=False)
            raise Failed

    def train(batches):
        for batch in batches:
            fail_if_due()  # the epoch is longer than it was without baftd
            run.record(batch)
            optimizer.step()
            ckpt.step()
            if front_end == "batches" or not run.stops_after_epoch:
                fail_if_due()
        fail_if_due()

    with closing(ckpt):
        ckpt.resume()
        if run.case.endless and front_end == "batches":
            _count_steps(run, ckpt, ckpt.iterate(loader, name="named" if run.case.seed % 2 else None), optimizer)
        elif front_end == "batches":
            train(ckpt.batches(loader, epochs))
        elif front_end == "attached":
            for epoch in range(progress["epoch"], epochs):
                begin_epoch(epoch)
                train(_then_count_epoch(loader, progress))
        else:
            for epoch in range(ckpt.epoch, epochs):
                begin_epoch(epoch)
                train(ckpt.batches(loader, epoch + 1))


def _count_steps(run, ckpt, batches, optimizer):
    """Train from an endless iterator. A run that begins at its stop takes one step without a batch."""
    end = run.total if run.stop is None else run.stop
    for has_batch in [True] * (end - len(run.history.steps)) or [False]:
        if has_batch:
            run.record(next(batches))
        optimizer.step()
        ckpt.step()
    if run.stop is not None:
        ckpt.save(durable=False)
        raise Failed


def _then_count_epoch(loader, progress):
    yield from loader
    progress["epoch"] += 1


def lightning_loop(run, script, pipeline):
    import lightning

    from baft_torch.integrations.lightning import BaftCallback

    class Module(Model, lightning.LightningModule):
        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

        def on_train_epoch_start(self):
            run.epoch = self.current_epoch
            pipeline.begin_epoch(self.current_epoch)

        def on_train_batch_start(self, *_):
            if self.global_step == run.stop:
                raise Failed
            if self.global_step + 1 == run.stop:
                callback.request_save(durable=False)

        def training_step(self, batch):
            run.record(batch)
            return self(**batch)

    callback = BaftCallback(job=run.job, extra=pipeline.extra) if run.job else None
    quiet = {"enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(
        accelerator="cpu", max_epochs=run.case.epochs, logger=False, callbacks=callback, **quiet
    )
    trainer.fit(Module(), pipeline.loader())


def transformers_loop(run, script, pipeline):
    from transformers import PrinterCallback, Trainer, TrainerCallback, TrainingArguments

    from baft_torch.integrations.transformers import enable

    progress = {"epoch": 0}

    class Events(TrainerCallback):
        def on_epoch_begin(self, *_, **__):
            run.epoch = progress["epoch"]
            pipeline.begin_epoch(run.epoch)

        def on_epoch_end(self, *_, **__):
            progress["epoch"] += 1

        def on_step_end(self, args, state, control, **_):
            if state.global_step == run.stop:
                callback.save(durable=False)
                raise Failed

    class RecordingTrainer(Trainer):
        def get_train_dataloader(self):
            return pipeline.loader(self.accelerator.prepare)

        def training_step(self, model, inputs, *_):
            run.record(inputs)
            return torch.zeros(())

    quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}
    steps = run.case.epochs * run.case.batches
    arguments = TrainingArguments(str(run.directory), max_steps=steps, use_cpu=True, optim="sgd", **quiet)
    trainer = RecordingTrainer(Model(), arguments)
    trainer.remove_callback(PrinterCallback)
    if run.job:
        callback = enable(trainer, job=run.job, extra={"progress": progress, **pipeline.extra})
    trainer.add_callback(Events())
    trainer.train()


def train(run, script, pipeline):
    """Train until the job ends, or raise `Failed` at the run's stop."""
    loop = {"lightning": lightning_loop, "transformers": transformers_loop}.get(run.case.front_end, own_loop)
    loop(run, script, pipeline)
