"""Train with Lightning: 2 epochs of 6 steps per stage."""

import argparse
import importlib
import random

import probe
import torch
from torch.utils.data import DataLoader, Subset, TensorDataset

options = probe.scenario()
pl = importlib.import_module(options.get("package", "lightning.pytorch"))
fault = options.get("fault")
"""The part of baftd's set-up that fails."""
saved_options = {} if options.get("plain_options") else argparse.Namespace()


class Model(pl.LightningModule):
    def __init__(self, lr):
        super().__init__()
        self.lr = lr
        width = options.get("width", 8)
        self.net = torch.nn.Sequential(torch.nn.Linear(4, width), torch.nn.Dropout(0.1), torch.nn.Linear(width, 4))

    def extra_repr(self):
        if fault == "describe":
            raise NotImplementedError("no description")
        return ""

    def on_save_checkpoint(self, checkpoint):
        if fault == "state" or (fault == "state_of_rank_1" and self.global_rank == 1):
            checkpoint["options"] = saved_options

    def training_step(self, batch, batch_idx):
        if fault == "optimizer_state":
            self.trainer.optimizers[0].param_groups[0]["options"] = saved_options
        return (self.net(batch[0]) - batch[0]).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=self.lr)

    def configure_callbacks(self):
        if not options.get("explicit"):
            return []
        from baft_torch.integrations.lightning import BaftCallback

        return [BaftCallback(options["explicit"])]


if fault == "attach":
    Model.get_extra_state = lambda self: {}


class Probe(pl.Callback):
    def __init__(self, stage):
        self.stage = stage

    def on_train_start(self, trainer, module):
        probe.handle_sigterm(self)  # in place of Lightning's handler

    def on_train_batch_end(self, trainer, *args):
        trainer.should_stop |= self.stop

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        probe.on_step(self.stage, trainer.global_step + 1, trainer.global_rank)

    def on_fit_end(self, trainer, module):
        probe.on_end(self.stage, (each.detach().numpy() for each in module.parameters()), trainer.global_rank)


class OwnAttach(pl.Callback):
    def on_train_start(self, trainer, module):
        import baft_torch

        self.checkpointer = baft_torch.attach(module, trainer.optimizers, job="own")
        self.checkpointer.resume()

    def on_train_batch_end(self, *args):
        self.checkpointer.step()

    def on_train_end(self, *args):
        self.checkpointer.finish()


def main():
    dataset = TensorDataset(torch.randn(96, 4, generator=torch.Generator().manual_seed(0)))
    world = options.get("world", 1)
    for stage in range(options.get("stages", 1)):
        if options.get("skip_done") and probe.is_done(stage):
            continue
        indices = [*range(24 * stage, 24 * stage + 24)] if options.get("folds") else [*range(24)]
        if options.get("unseeded_split"):
            indices = random.Random(options.get("split_seed")).sample(range(96), 24)
        pl.seed_everything(0)
        model = Model(options.get("rates", [1e-2] * 4)[stage])
        loader = DataLoader(Subset(dataset, indices), 4 // world, shuffle=True, num_workers=options.get("workers", 0))
        callbacks = [Probe(stage)]
        if options.get("swa"):
            callbacks.append(pl.callbacks.StochasticWeightAveraging(1e-3))
        if options.get("own_attach"):
            callbacks.append(OwnAttach())
        if options.get("own_checkpoints"):
            callbacks.append(pl.callbacks.ModelCheckpoint("output", every_n_train_steps=5, save_last=True))
        trainer = pl.Trainer(
            accelerator="cpu",
            devices=world,
            strategy=options.get("strategy", "auto"),
            max_epochs=options.get("epochs", 2),
            callbacks=callbacks,
            logger=options.get("default_outputs", False),
            enable_progress_bar=False,
            enable_checkpointing=bool(options.get("own_checkpoints") or options.get("default_outputs")),
            fast_dev_run=options.get("fast_dev_run", False),
        )
        if options.get("tune"):
            pl.tuner.Tuner(trainer).lr_find(model, loader, num_training=25, min_lr=1e-4, max_lr=1e-1)
        trainer.fit(model, loader, ckpt_path="last" if options.get("own_checkpoints") else None)
        assert not {"run", "setup_data", "on_advance_end"} & vars(trainer.fit_loop).keys()


if __name__ == "__main__":
    main()
