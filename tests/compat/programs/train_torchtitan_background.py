"""Make the calls of torchtitan's `Trainer.train` with `background=True`, which also saves the RNG state."""

import os
from types import SimpleNamespace

import torch
import torch.distributed as dist
from recording import Recording
from summaries import SAMPLES, summarize, summarize_optimizer
from torch import nn
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.components.optimizer import LRSchedulersContainer, OptimizersContainer, ParamGroupConfig

from baft_torch.integrations.torchtitan import enable


class Counter:
    value = 0

    def state_dict(self):
        return {"value": self.value}

    def load_state_dict(self, state):
        self.value = state["value"]


class Samples(Counter, torch.utils.data.IterableDataset):
    def __iter__(self):
        while True:
            self.value += 1
            yield SAMPLES[self.value % len(SAMPLES)]


run = Recording()
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
torch.manual_seed(0)
model, step = nn.Sequential(nn.Linear(3, 5), nn.Tanh(), nn.Linear(5, 1)), Counter()
groups = [ParamGroupConfig(pattern=".*", optimizer_name="AdamW", optimizer_kwargs={"lr": 0.05})]
optimizers = OptimizersContainer.Config(param_groups=groups, implementation="for-loop").build(model_parts=[model])
schedulers = LRSchedulersContainer.Config(warmup_steps=3).build(optimizers=optimizers, training_steps=10)
loader = ParallelAwareDataloader(Samples(), 0, 1, batch_size=2)
config = enable(SimpleNamespace(checkpoint=CheckpointManager.Config()), job="golden", background=True)
manager = config.checkpoint.build(
    dataloader=loader, model_parts=[model], optimizers=optimizers, lr_schedulers=schedulers,
    states={"train_state": step}, sd_adapter=None, base_folder=os.getcwd(),
)  # fmt: skip


def record():
    run.record(step.value, summarize(model.state_dict()) | summarize_optimizer(optimizers.optimizers[0]))


manager.load(step=config.checkpoint.load_step)
record()
batches = iter(loader)
while step.value < run.args.steps:
    step.value += 1
    optimizers.zero_grad()
    (model(next(batches)) - torch.randint(4, ())).square().mean().backward()
    optimizers.step()
    schedulers.step()
    manager.save(step.value, last_step=step.value == 8)
    record()
manager.close()
dist.destroy_process_group()
