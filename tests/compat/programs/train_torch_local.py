"""Train DDP ranks that differ, because their communication hook mixes in earlier gradients and never communicates."""

import torch
import torch.distributed as dist
from recording import Recording
from summaries import SAMPLES, Network, summarize_optimizer

import baft_torch


def add_residual(state, bucket):
    for parameter, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
        gradient.add_(state["residuals"].get(parameter, 0))
        state["residuals"][parameter] = gradient / 2
    future = torch.futures.Future()
    future.set_result(bucket.buffer())
    return future


def train(run):
    torch.manual_seed(1)
    model = torch.nn.parallel.DistributedDataParallel(Network())
    model.register_comm_hook({"residuals": {}}, add_residual)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    with baft_torch.attach(model, optimizer, job="golden", layout={"model.*": "own"}) as ckpt:
        run.record(ckpt.resume(), summarize_optimizer(optimizer))
        for step in range(ckpt.steps + 1, run.args.steps + 1):
            model(SAMPLES[step + 10 * run.rank :][:4]).backward()
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
            if step in run.args.save:
                ckpt.save()
            run.record(step, summarize_optimizer(optimizer))


recording = Recording()
dist.init_process_group("gloo", init_method=f"file://{recording.args.output}/store", rank=recording.rank, world_size=2)
train(recording)
dist.barrier()
dist.destroy_process_group()
