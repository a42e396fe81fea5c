"""A PyTorch loop for `baftd check`. The argument names the state that it fails to save, or is "nothing"."""

import copy
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import baft_torch

forgotten = sys.argv[1]
torch.manual_seed(0)
data = torch.randn(96, 8)
model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 8))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
average = copy.deepcopy(model).requires_grad_(False)
noise = torch.Generator().manual_seed(1)
progress = {"tokens": 0}
loader = DataLoader(TensorDataset(data), batch_size=4, shuffle=True)
extra = {"scheduler": scheduler, "average": average, "noise": noise, "progress": progress}
extra.pop(forgotten, None)


def sample() -> torch.Tensor:
    return data[torch.randint(len(data), (4,))]


with baft_torch.attach(model, optimizer, job="forgetful", extra=extra) as ckpt:
    first = ckpt.resume()
    batches = iter(loader) if forgotten == "loader" else None
    upcoming = sample() if forgotten == "batch" else None
    for _ in range(first, 20):
        x = next(batches)[0] if batches is not None else sample() if upcoming is None else upcoming
        progress["tokens"] += x.numel()
        loss = (model(x + torch.randn(x.shape, generator=noise)) - x).pow(2).mean() * min(1, progress["tokens"] / 320)
        if upcoming is not None:
            upcoming = sample()  # overlaps with the backward pass on a device
        loss.backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        with torch.no_grad():
            for averaged, current in zip(average.parameters(), model.parameters(), strict=True):
                averaged.lerp_(current, 0.1)
        ckpt.step()
