"""A PyTorch job of seven steps that exits with 0. The argument says how it loses its last step."""

import os
import sys

import torch
import torch.distributed as dist

import baft_torch

quirk, rank = sys.argv[1], int(os.environ.get("RANK", "0"))
model = layer = torch.nn.Linear(8, 8)
if quirk in ("nan", "placeholders"):
    for index, value in enumerate([torch.nan] * 3 + [torch.inf, -torch.inf]):
        layer.register_buffer(f"buffer{index}", torch.full((128,), value))
        layer.register_parameter(f"unused{index}", torch.nn.Parameter(torch.full((128,), value)))
if "WORLD_SIZE" in os.environ:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

with baft_torch.attach(model, optimizer, job="demo") as ckpt:
    for step in range(ckpt.resume() + 1, 8):
        model(torch.randn(4, 8)).sum().mul(torch.nan if quirk == "nan" else 1).backward()
        if quirk != "accumulates" or step % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
        if quirk == "differs" and step > 4:
            layer.weight.detach().add_(rank)
        if quirk != "never_steps":
            ckpt.step()
            if step == 2:
                ckpt.save()
    if quirk == "averages":
        layer.weight.detach().mul_(0.5)
if dist.is_initialized():
    dist.destroy_process_group()
