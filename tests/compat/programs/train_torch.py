"""Train a DDP model with AdamW, an LR scheduler, dropout and a shuffled StatefulDataLoader."""

import torch
import torch.distributed as dist
from recording import Recording
from torch import nn
from torchdata.stateful_dataloader import StatefulDataLoader

import baft_torch


def train(run):
    torch.manual_seed(run.rank)
    model = nn.parallel.DistributedDataParallel(
        nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.5)
    inputs = torch.arange(192.0).reshape(64, 3).sin()
    loader = StatefulDataLoader(range(run.rank, 64, 2), batch_size=4, shuffle=True)

    def state():
        tensors = dict(model.state_dict())
        for index, moments in optimizer.state_dict()["state"].items():
            tensors |= {f"optim.{index}.{name}": value for name, value in moments.items()}
        values = {name: tensor.flatten().tolist() for name, tensor in tensors.items()}
        return {**values, "lr": optimizer.param_groups[0]["lr"], "scheduler": scheduler.last_epoch}

    with baft_torch.attach(model, optimizer, job="golden", dataloader=loader, extra={"lr": scheduler}) as ckpt:
        start = ckpt.resume()
        run.record(start, state())
        batches = iter(loader)
        for step in range(start + 1, run.args.steps + 1):
            batch = next(batches)
            keep = torch.rand(4, 3) > 0.2  # nn.Dropout draws different masks with and without MKL
            (model(inputs[batch] * keep) - 1).square().mean().backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            ckpt.step()
            if step in run.args.save:
                ckpt.save()
            run.record(step, {**state(), "batch": batch.tolist()})


recording = Recording()
dist.init_process_group("gloo", init_method=f"file://{recording.args.output}/store", rank=recording.rank, world_size=2)
train(recording)
dist.barrier()
dist.destroy_process_group()
