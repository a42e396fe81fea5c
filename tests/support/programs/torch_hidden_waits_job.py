"""Train on the simulated device, and report whether the adapter finds waits that it cannot see."""

from __future__ import annotations

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import baft_torch
from scripts.harness.device.torch_backend import install, installed
from tests.support.framework_jobs import options, report

LAYERS = 6


def reduce_without_a_work(module: nn.Module, args: object) -> None:
    """Order the stream behind a collective without `Work.wait`, as NCCL does for a blocking one."""
    dist.all_reduce(torch.ones(1, device="cuda"), async_op=True).get_future().wait()


def reduce_and_wait(module: nn.Module, args: object) -> None:
    dist.all_reduce(torch.ones(1, device="cuda"), async_op=True).wait()


def hides_waits(kind: str, ranks_per_node: int) -> bool:
    os.environ["LOCAL_WORLD_SIZE"] = str(ranks_per_node)
    torch.manual_seed(0)
    model: nn.Module = nn.Sequential(*(nn.Linear(4, 4) for _ in range(LAYERS)), nn.BatchNorm1d(4)).to("cuda")
    if kind == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    elif kind == "fsdp":
        fully_shard(model, mesh=init_device_mesh("cuda", (dist.get_world_size(),)))
    else:
        for layer in model.children():
            layer.register_forward_pre_hook(reduce_without_a_work if kind == "blocking" else reduce_and_wait)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with baft_torch.attach(model, optimizer, job=f"{kind}-{ranks_per_node}") as ckpt:
        steps = 0 if kind == "fsdp" else 3  # FSDP2 is recognized by its modules.
        for _ in range(ckpt.resume(), steps):
            model(torch.randn(8, 4, device="cuda")).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
        return ckpt._session.windows.hides_waits


def main() -> None:
    install("cuda")
    device = int(os.environ["RANK"])
    installed().simulator.default_stream(device)
    torch.get_device_module("cuda").set_device(device)
    dist.init_process_group()
    report(found=[hides_waits(*case) for case in options()["cases"]])
    dist.barrier()
