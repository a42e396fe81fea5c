"""A PyTorch loop over three epochs of six batches, for `baftd check`. The arguments name its quirks."""

import pickle
import random
import sys

import numpy as np
import torch
from torch.utils.data import DataLoader

import baft_torch

quirks = sys.argv[1:]
if "unseeded" not in quirks:
    torch.manual_seed(0), np.random.seed(0), random.seed(0)
rows = torch.randn(24, 8, generator=None if "random_data" in quirks else torch.Generator().manual_seed(0))


def collate(batch: list) -> torch.Tensor:
    return torch.stack(batch) + (torch.randn(8) if "augments" in quirks else 0)


class Average:
    def __init__(self) -> None:
        self.weight = torch.zeros(1, 8)

    def state_dict(self) -> dict:
        return {"pickled": pickle.dumps(self.weight.tolist())}

    def load_state_dict(self, state: dict) -> None:
        self.weight = torch.tensor(pickle.loads(state["pickled"]))


class Holder:
    def __init__(self) -> None:
        self.average, self.scratch, self.calls = Average(), torch.zeros(1, 8), 0

    def update(self, weight: torch.Tensor) -> None:
        self.calls += 1
        self.average.weight.lerp_(self.scratch.copy_(weight.detach()), 0.1)

    def state_dict(self) -> dict:
        return {} if "omits_average" in quirks else self.average.state_dict()

    def load_state_dict(self, state: dict) -> None:
        if state:
            self.average.load_state_dict(state)


workers = {"num_workers": 1, "persistent_workers": True} if "workers" in quirks else {}
loader = DataLoader(rows, 4, shuffle=True, collate_fn=collate, **workers)
model, holder = torch.nn.Linear(8, 1), Holder()
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
with baft_torch.attach(model, optimizer, job="epochs", extra={"scheduler": scheduler, "holder": holder}) as ckpt:
    ckpt.resume()
    for epoch in range(0 if "starts_over" in quirks else ckpt.epoch, 3):
        for batch in ckpt.batches(loader, epoch + 1):
            model(batch + random.random() + np.random.rand()).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            holder.update(model.weight)
            ckpt.step()
            if "evaluates" in quirks and ckpt.steps == 15:
                list(DataLoader(rows, 24))
        scheduler.step()
        ckpt.save(durable=False)
