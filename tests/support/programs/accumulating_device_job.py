"""A PyTorch loop on the simulated device that calls `ckpt.step()` for each of two micro-batches per update."""

import torch
from torch import nn

import baft_torch
from scripts.harness.device.torch_backend import install

install("cuda")
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 1)).to("cuda")
optimizer = torch.optim.AdamW(model.parameters())
metrics = {"loss": torch.zeros((), device="cuda")}

with baft_torch.attach(model, optimizer, job="device", extra={"metrics": metrics}) as ckpt:
    for step in range(ckpt.resume(), 100):
        loss = model(torch.randn(4, 8, device="cuda")).square().mean()
        loss.backward()
        metrics["loss"] += loss.detach()
        if step % 2:
            optimizer.step()
            optimizer.zero_grad()
        ckpt.step()
