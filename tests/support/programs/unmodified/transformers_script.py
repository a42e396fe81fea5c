"""Train with Transformers: 2 epochs of 6 steps per stage."""

import secrets
import time

import probe
import torch
import transformers
from transformers import GPT2Config, GPT2LMHeadModel, Seq2SeqTrainer, Seq2SeqTrainingArguments, TrainerCallback

options = probe.scenario()


class Probe(TrainerCallback):
    def __init__(self, stage):
        self.stage = stage
        probe.handle_sigterm(self)

    def on_step_end(self, args, state, control, **kwargs):
        control.should_training_stop |= self.stop

    def on_step_begin(self, args, state, control, **kwargs):
        probe.on_step(self.stage, state.global_step + 1, args.process_index)


class Subclass(Seq2SeqTrainer):
    def train(self, *args, **kwargs):
        self.prepared = True
        return super().train(*args, **kwargs)

    def _inner_training_loop(self, *args, **kwargs):
        return super()._inner_training_loop(*args, **kwargs)


class CustomLoop(transformers.Trainer):
    def _inner_training_loop(self, *args, **kwargs):
        self.callback_handler.on_train_begin(self.args, self.state, self.control)


class WriteOnlyState(GPT2LMHeadModel):
    def get_extra_state(self):
        return 1


def make_model():
    kind = WriteOnlyState if options.get("fault") == "attach" else GPT2LMHeadModel
    layers = options.get("layers", 1)
    return kind(GPT2Config(vocab_size=32, n_embd=16, n_layer=layers, n_head=2, bos_token_id=0, eos_token_id=0))


def make_trainer(stage, model):
    rows = torch.randint(32, (96, 8), generator=torch.Generator().manual_seed(0))
    fold = stage if options.get("folds") else 0
    data = [{"input_ids": row, "labels": row} for row in rows[24 * fold : 24 * fold + 24]]
    output = f"output-{secrets.token_urlsafe()}" if options.get("random_output") else "output"
    args = Seq2SeqTrainingArguments(
        f"output-{time.time_ns()}" if options.get("timestamp") else output,
        use_cpu=True,
        disable_tqdm=True,
        num_train_epochs=options.get("epochs", 2),
        per_device_train_batch_size=4 // options.get("world", 1),
        learning_rate=options.get("rates", [1e-2] * 4)[stage],
        save_strategy="steps" if options.get("own_checkpoints") else "no",
        save_steps=2,
        dataloader_num_workers=options.get("workers", 0),
    )
    kind = {"subclass": Subclass, "custom_loop": CustomLoop}.get(options.get("trainer"), transformers.Trainer)
    source = {"model_init": make_model} if options.get("model_init") else {"model": model}
    return kind(args=args, train_dataset=data, eval_dataset=data, callbacks=[Probe(stage)], **source)


def main():
    torch.manual_seed(0)
    model = make_model()
    for stage in range(options.get("stages", 1)):
        if options.get("skip_done") and probe.is_done(stage):
            continue
        if not options.get("chained"):
            torch.manual_seed(0)
            model = make_model()
        if not (stage and options.get("same_trainer")):
            trainer = make_trainer(stage, model)
        trainer.callback_handler.callbacks = [
            Probe(stage) if isinstance(each, Probe) else each for each in trainer.callback_handler.callbacks
        ]
        if options.get("explicit"):
            from baft_torch.integrations.transformers import enable

            enable(trainer, job=options["explicit"])
        if options.get("evaluate_only"):
            trainer.evaluate()
        elif options.get("own_checkpoints"):
            trainer.train(transformers.trainer_utils.get_last_checkpoint("output"))
        else:
            trainer.train()
        probe.on_end(stage, (each.detach().numpy() for each in trainer.model.parameters()), trainer.args.process_index)
    if torch.distributed.is_initialized():
        torch.distributed.barrier()
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
