"""Train behind a loss scaler. With --hold, step 6 applies the last update, and all later gradients overflow."""

import torch
from recording import Recording
from summaries import SAMPLES, Network, summarize_optimizer

import baft_torch

run = Recording()
torch.manual_seed(1)
model = Network()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
scaler = torch.amp.GradScaler("cpu", init_scale=4.0)


def state():
    return summarize_optimizer(optimizer) | {"scale": scaler.get_scale()}


with baft_torch.attach(model, optimizer, job="golden", extra={"scaler": scaler}) as ckpt:
    start = ckpt.resume()
    run.record(start, state())
    for step in range(start + 1, run.args.steps + 1):
        overflows = run.args.hold and step > 6
        scaler.scale(model(SAMPLES) * (torch.inf if overflows else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        ckpt.step()
        if step in run.args.save:
            ckpt.save()
        run.record(step, state())
