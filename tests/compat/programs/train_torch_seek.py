"""Train on loaders whose persistent workers draw random numbers, and record whether a resume has replayed the epoch.

The variant "attached" iterates over a `StatefulDataLoader` without `batches()`.
"""

import random

import numpy as np
import torch
from recording import Recording
from summaries import SAMPLES, Network, summarize_optimizer
from torch.utils.data import DataLoader, Dataset
from torchdata.stateful_dataloader import StatefulDataLoader

import baft_torch

BATCHES_PER_STEP = 10
EARLY_SAMPLE = 40
"""Trained before the saved step, and far from the batches that a seek compares."""
baft_state = {"SAMPLES": "cache"}
"""A checkpoint of 0.5.0 does not say that this tensor was only read, so it would be replayed."""

run = Recording()
early_read = run.args.output / "early-read"


class Augmented(Dataset):
    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        if index == EARLY_SAMPLE:
            early_read.touch()
        noise = random.randrange(4) + np.random.randint(4) + torch.randint(4, ())
        return SAMPLES[index % len(SAMPLES)] + noise / 8


class Collator:
    def __init__(self):
        self.generator = np.random.default_rng(1)

    def __call__(self, samples):
        return torch.stack(samples) + int(self.generator.integers(4)) / 8


torch.manual_seed(1)
model = Network()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
is_attached = run.args.variant == "attached"
loader_class = StatefulDataLoader if is_attached else DataLoader
loader = loader_class(Augmented(200), batch_size=2, num_workers=2, persistent_workers=True, collate_fn=Collator())
validation = DataLoader(Augmented(4), batch_size=2, num_workers=1, persistent_workers=True)

with baft_torch.attach(model, optimizer, job="golden", dataloader=loader if is_attached else None) as ckpt:
    run.record(ckpt.resume(), summarize_optimizer(optimizer))
    for count, batch in enumerate(loader if is_attached else ckpt.batches(loader, 1), 1):
        model(batch).backward()
        if count % BATCHES_PER_STEP:
            continue
        optimizer.step()
        optimizer.zero_grad()
        data = {"batch": batch.ravel().tolist(), "validation": torch.cat(list(validation)).ravel().tolist()}
        ckpt.step()
        if ckpt.steps in run.args.save:
            ckpt.save()
        run.record(ckpt.steps, summarize_optimizer(optimizer) | data | {"replayed": early_read.exists()})
        if ckpt.steps == run.args.steps:
            break
