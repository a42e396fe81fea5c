"""Train with a collator whose state changes as it loads, so that only a replay of the epoch gives the same batches."""

import torch
from recording import Recording
from summaries import SAMPLES, Network, summarize_optimizer
from torch.utils.data import DataLoader

import baft_torch

BATCHES_PER_STEP = 30


class Collator:
    """Adds the first sample that it has seen to each batch."""

    def __init__(self):
        self.pool = []

    def __call__(self, samples):
        self.pool += samples
        return torch.stack([self.pool[0], *samples])


run = Recording()
torch.manual_seed(1)
model = Network()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
loader = DataLoader(torch.cat([SAMPLES + shift for shift in range(16)]) / 8, batch_size=2, collate_fn=Collator())

with baft_torch.attach(model, optimizer, job="golden") as ckpt:
    run.record(ckpt.resume(), summarize_optimizer(optimizer))
    for count, batch in enumerate(ckpt.batches(loader, 1), 1):
        model(batch).backward()
        if count % BATCHES_PER_STEP:
            continue
        optimizer.step()
        optimizer.zero_grad()
        ckpt.step()
        if ckpt.steps in run.args.save:
            ckpt.save()
        run.record(ckpt.steps, summarize_optimizer(optimizer) | {"batch": batch.ravel().tolist()})
        if ckpt.steps == run.args.steps:
            break
