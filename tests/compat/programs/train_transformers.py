"""Train with the Transformers Trainer for two epochs of four steps, with `enable()` or under auto-attach."""

import torch
from recording import Recording
from summaries import SAMPLES, Network, summarize, summarize_optimizer
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

run = Recording()


class Model(Network):
    def forward(self, inputs, labels=None):
        return {"loss": super().forward(inputs)}


class Recorder(TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        record()


def record():
    state = trainer.state
    progress = {
        "epoch": state.epoch,
        "best": state.best_metric,
        "patience": stopping.early_stopping_patience_counter,
        "scheduler": trainer.lr_scheduler.last_epoch,
        "losses": [entry[key] for entry in state.log_history for key in ("loss", "train_loss") if key in entry],
    }
    tensors = summarize(trainer.model.state_dict()) | summarize_optimizer(trainer.optimizer)
    run.record(state.global_step, tensors | progress)


def make_trainer(learning_rate, steps, callbacks):
    torch.manual_seed(0)
    args = TrainingArguments(
        "output", use_cpu=True, disable_tqdm=True, report_to=[], max_steps=steps, learning_rate=learning_rate,
        per_device_train_batch_size=4, gradient_accumulation_steps=2, logging_steps=2, save_strategy="no",
        eval_strategy="steps", eval_steps=2, metric_for_best_model="loss",
    )  # fmt: skip
    data = [{"inputs": row, "labels": 0} for row in SAMPLES]
    return Trainer(Model(), args, train_dataset=data, eval_dataset=data[:4], callbacks=callbacks)


if run.has_first_stage():
    make_trainer(0.01, 2, []).train()
stopping = EarlyStoppingCallback(early_stopping_patience=100, early_stopping_threshold=100)
trainer = make_trainer(0.05, 8, [stopping, Recorder()])
if run.args.variant != "auto":
    from baft_torch.integrations.transformers import enable

    enable(trainer, job="golden")
trainer.train()
record()
