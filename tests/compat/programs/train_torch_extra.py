"""Train with large and nested values in `extra`, held generators and a thawed bias. Save after fetching a batch."""

import extra_values
import torch
from recording import Recording
from summaries import SAMPLES, Network, summarize_optimizer
from torch.utils.data import DataLoader

import baft_torch

run = Recording()
torch.manual_seed(1)
model, values = Network(), extra_values.create(torch.tensor)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
generators = [torch.Generator().manual_seed(seed) for seed in range(3)]
model.first.noise, optimizer.rounding, values["generator"] = generators


def state():
    return summarize_optimizer(optimizer) | extra_values.describe(values) | {"thawed": model.second.bias.requires_grad}


with baft_torch.attach(model, optimizer, job="golden", extra={"values": values}) as ckpt:
    run.record(ckpt.resume(), state())
    for batch in ckpt.batches(DataLoader(SAMPLES[:20], batch_size=4, shuffle=True), 2):
        if ckpt.steps in run.args.save:
            ckpt.save()
        if ckpt.steps == 2:
            model.second.bias.requires_grad_(True)
        model(batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        extra_values.update(values, *(torch.randint(1000, (), generator=each).item() for each in generators))
        ckpt.step()
        run.record(ckpt.steps, state())
        if ckpt.steps == run.args.steps:
            break
