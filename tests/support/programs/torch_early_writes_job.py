"""A training that writes its weights before the update, and is ended by a signal in the middle of a step."""

from __future__ import annotations

import os
import signal
import time
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import baft_torch
from baft_torch._device.tensors import unwrap_dtensor
from scripts.harness.device.torch_backend import install
from tests.support.framework_jobs import digest, options, report

STEPS = 10
FAILING_STEP = 7


def train(
    write: str, *, device: str = "cpu", wrapper: str = "", is_attached: bool = True, signal_name: str = ""
) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 64), nn.Linear(64, 1)).to(device)
    if wrapper == "fsdp":
        fully_shard(model)
    module = nn.parallel.DistributedDataParallel(model) if wrapper == "ddp" else model
    weight, optimizer = model[0].weight, torch.optim.Adam(model.parameters(), 0.01)
    job = baft_torch.attach(module, optimizer, job="job", audit=0) if is_attached else nullcontext()
    with job as ckpt:
        start = ckpt.resume() if ckpt else 0
        for step in range(start + 1, STEPS + 1):
            if write == "tracked":
                with torch.no_grad():
                    weight.mul_(0.9)
            elif write == "data" and step >= 3:
                weight.data.mul_(0.9)
            elif write == "rare" and step == FAILING_STEP:
                weight.data[1] += 1
            loss = module(torch.randn(4, 32).to(device)).square().mean()
            if signal_name and step == FAILING_STEP:
                fail(ckpt, signal_name, is_copied=write == "rare")
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if ckpt:
                assert ckpt._session.settle(30.0)
                if write == "rare":  # the copy begins after the write
                    ckpt._session._snapshots._outside_rate = lambda: 0
                ckpt.step()
        has_waited = bool(ckpt) and ckpt._writes.recurs
    weights = {name: unwrap_dtensor(param) for name, param in model.named_parameters()}
    report(start=start, weights=digest(weights), has_waited=has_waited)


def fail(ckpt: baft_torch.Checkpointer, signal_name: str, *, is_copied: bool) -> None:
    session = ckpt._session
    if is_copied:
        assert session._layout.writer is not None
        assert session._layout.writer.flush(30.0)
    elif session._snapshots.snapshot is None:
        assert session.settle(30.0)
    if dist.is_initialized():
        dist.barrier()
    os.kill(os.getpid(), signal.Signals[signal_name])
    time.sleep(0.2)  # the signal's thread sees the state after the write


def main() -> None:
    arguments = options()
    if (device := arguments.get("device", "cpu")) != "cpu":
        install(device, to_host_rate=2e6)
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group("gloo")
    train(**arguments)
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
