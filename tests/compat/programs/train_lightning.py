"""Train with Lightning for two epochs of four steps, with `BaftCallback` or under auto-attach."""

import lightning
import torch
from recording import Recording
from summaries import SAMPLES, Network, summarize, summarize_optimizer
from torch.utils.data import DataLoader

run = Recording()


class Model(lightning.LightningModule):
    def __init__(self, learning_rate):
        super().__init__()
        self.save_hyperparameters()
        self.network, self.seen = Network(), 0

    def training_step(self, batch, batch_idx):
        self.seen += len(batch)
        loss = self.network(batch)
        self.log("loss", loss, on_step=False, on_epoch=True)
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=self.hparams.learning_rate)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.5)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}

    def on_save_checkpoint(self, checkpoint):
        checkpoint["seen"] = self.seen

    def on_load_checkpoint(self, checkpoint):
        self.seen = checkpoint["seen"]


class Recorder(lightning.Callback):
    """Also has state of its own: the mean loss of each finished epoch."""

    def __init__(self):
        self.losses = []

    def state_dict(self):
        return {"losses": list(self.losses)}

    def load_state_dict(self, state):
        self.losses = state["losses"]

    def on_train_epoch_end(self, trainer, module):
        self.losses.append(trainer.callback_metrics["loss"].item())

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        if batch_idx % 2 == 0:
            self.on_train_end(trainer, module)

    def on_train_end(self, trainer, module):
        state = summarize(module.state_dict()) | summarize_optimizer(trainer.optimizers[0])
        progress = {"epoch": trainer.current_epoch, "seen": module.seen, "losses": list(self.losses)}
        run.record(trainer.global_step, state | progress)


def fit(learning_rate, steps, callbacks):
    lightning.seed_everything(0)
    trainer = lightning.Trainer(
        accelerator="cpu", devices=1, max_steps=steps, accumulate_grad_batches=2, callbacks=callbacks, logger=False,
        enable_progress_bar=False, enable_checkpointing=False,
    )  # fmt: skip
    trainer.fit(Model(learning_rate), DataLoader(SAMPLES, batch_size=4, shuffle=True))


if run.has_first_stage():
    fit(0.01, 2, [])
if run.args.variant == "auto":
    fit(0.05, 8, [Recorder()])
else:
    from baft_torch.integrations.lightning import BaftCallback

    fit(0.05, 8, [Recorder(), BaftCallback(job="golden")])
