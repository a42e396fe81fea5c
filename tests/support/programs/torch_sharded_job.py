"""Train matrices that are sharded along `axis` with AdamW, for `tests.support.sharded_cluster`."""

import contextlib
import time

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

import baft_torch
from tests.support import framework_jobs
from tests.support.sharded_cluster import record

STEP_SECONDS = 0.3
"""Simulated device time, which leaves the cores to the daemons."""


def build(shapes, axis):
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    model = torch.nn.ParameterDict()
    for name, shape in shapes.items():
        shape[axis] //= mesh.size()
        model[name] = torch.nn.Parameter(DTensor.from_local(torch.randn(shape) / 32, mesh, [Shard(axis)]))
    return model


def train_step(model, optimizer):
    """Fit random inputs. Every rank's gradients depend on all ranks' weights."""
    shards = [weight.to_local() for weight in model.values()]
    loss = sum((shard @ torch.randn(shard.shape[1])).square().mean() for shard in shards)
    total = loss.detach().clone()
    dist.all_reduce(total)
    (loss * total).backward()
    optimizer.step()
    optimizer.zero_grad()
    return total.item()


def read_state(model, optimizer, convert):
    tensors = dict(model.items())
    for name, weight in model.items():
        tensors |= {f"{name}.{key}": value for key, value in optimizer.state[weight].items()}
    return {
        name: (convert(tensor) if isinstance(tensor, DTensor) else tensor).detach().numpy()
        for name, tensor in tensors.items()
    }


def main():
    options = framework_jobs.options()
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    model = build({"up": [2048, 1024], "down": [1024, 2048]}, options.get("axis", 0))
    optimizer = torch.optim.AdamW(model.parameters())
    job = options.get("job")
    with baft_torch.attach(model, optimizer, job=job) if job else contextlib.nullcontext() as ckpt:
        step = ckpt.resume(reshard=options.get("reshard", False)) if job else 0
        while True:
            if step in options.get("gather_at", ()):
                record(step, read_state(model, optimizer, DTensor.full_tensor), kind="global")
            loss = train_step(model, optimizer)
            step += 1
            record(step, read_state(model, optimizer, DTensor.to_local), loss=loss.hex())
            if job:
                ckpt.step()
                time.sleep(STEP_SECONDS)
