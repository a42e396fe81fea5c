"""Train with TRL's GRPO trainer, a changing reference model and callbacks with state. Step 5 is inside a generation."""

import random
from collections import deque

import torch
from datasets import Dataset
from recording import Recording
from summaries import summarize
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast, TrainerCallback, set_seed
from trl import GRPOConfig, GRPOTrainer

from baft_torch.integrations.transformers import enable


class Explicit(TrainerCallback):
    total = 0

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"]

    def on_optimizer_step(self, args, state, control, **kwargs):
        self.total += 3


class OwnFile(TrainerCallback):
    def __init__(self):
        self.rng, self.recent = random.Random(1), deque(maxlen=4)

    def on_optimizer_step(self, args, state, control, **kwargs):
        self.recent.append(self.rng.random())

    def on_save(self, args, state, control, **kwargs):
        torch.save((self.rng.getstate(), self.recent), f"{args.output_dir}/callback.pt")


class Recorder(TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        record()


def record():
    tensors = summarize(trainer.model.state_dict()) | summarize(trainer.ref_model.state_dict(), "reference.")
    run.record(trainer.state.global_step, tensors | {"total": explicit.total, "recent": list(own_file.recent)})


def reward(completions, **kwargs):
    return [float(index % 2) for index in range(len(completions))]


run = Recording()
set_seed(0)
words = Tokenizer(models.WordLevel({word: index for index, word in enumerate("._abcdef")}, unk_token="_"))
words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
config = GPT2Config(vocab_size=8, n_positions=8, n_embd=4, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
GPT2LMHeadModel(config).save_pretrained("model")
# Steps 5 to 8 train on one generation, so the resumed run samples nothing, which could depend on the CPU.
args = GRPOConfig(
    "output", use_cpu=True, bf16=False, disable_tqdm=True, report_to=[], save_strategy="no", max_steps=8, optim="sgd",
    learning_rate=0.05, per_device_train_batch_size=4, gradient_checkpointing=False, disable_dropout=True,
    num_generations=2, num_iterations=4, max_completion_length=4, beta=0.1, sync_ref_model=True, ref_model_sync_steps=2,
)  # fmt: skip
explicit, own_file = Explicit(), OwnFile()
trainer = GRPOTrainer(
    "model", reward, args, Dataset.from_dict({"prompt": ["a b ", "c d ", "e f ", "b e "]}),
    processing_class=PreTrainedTokenizerFast(tokenizer_object=words, eos_token=".", pad_token="_"),
    callbacks=[explicit, own_file, Recorder()],
)  # fmt: skip
enable(trainer, job="golden")
trainer.train()
record()
