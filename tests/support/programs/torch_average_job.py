"""Scenarios with large tensors in `extra`, on several ranks and on the simulated device."""

from __future__ import annotations

import os
from contextlib import closing, nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn

import baft_torch
from scripts.harness.device.torch_backend import install, installed
from tests.support.framework_jobs import options, report
from tests.support.programs.torch_device_job import without_host_waits
from tests.support.programs.values_job import ELEMENTS, Holder, lower_limits


def ranks(*, reshard: bool = False) -> None:
    """Report what was restored. A new job then saves one value that all ranks share, and one of each rank's own."""
    model: nn.Module = nn.Linear(512, 512)
    if "WORLD_SIZE" in os.environ:
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters())
    shared, own = (Holder([torch.zeros(ELEMENTS), torch.zeros(2)]) for _ in range(2))
    extra = {"shared": shared, "own": own}
    with closing(baft_torch.attach(model, optimizer, job="ranks", extra=extra, strict=True)) as ckpt:
        start = ckpt.resume(reshard=reshard)
        lost = [name for name in ckpt.not_carried if name.startswith("extra.")]
        report(shared=float(shared.value[0][77]), own=float(own.value[0][77]), lost=lost)
        if not start:
            shared.value[0][77], own.value[0][77] = 5, ckpt.rank + 1
            optimizer.step()
            ckpt.step()
            ckpt.save()


def device(flavor: str) -> None:
    """Change the tensors behind a long kernel before `step()`, and again right after it."""
    install(flavor)
    model = nn.Linear(4, 4).to(flavor)
    optimizer = torch.optim.SGD(model.parameters())
    initial = torch.arange(float(ELEMENTS)).view(64, -1)
    state = {"rows": initial.to(flavor), "columns": initial.to(flavor).t(), "host": initial.clone()}
    with closing(baft_torch.attach(model, optimizer, job="device", extra={"state": state}, audit=0)) as ckpt:
        ckpt.resume()
        for step in range(4):
            optimizer.step()
            assert not step or ckpt._session.settle(30)
            state["growing"] = torch.zeros(4096 + 8 * (step + 1), device=flavor)
            installed().compute(0.05)
            for tensor in state.values():
                tensor.add_(1)
            with without_host_waits() if step == 3 and flavor != "other" else nullcontext():
                ckpt.step()
            for tensor in state.values():
                tensor.add_(100)
        ckpt.save(pin=None if flavor == "other" else "best")  # too late to copy from the device again
    state.clear()
    with closing(baft_torch.attach(model, optimizer, job="device", extra={"state": state})) as ckpt:
        assert ckpt.resume() == 4
    assert [each.device.type for each in state.values()] == [flavor, flavor, "cpu", flavor]
    assert state["growing"].cpu().tolist() == [1] * 4128
    for tensor in (state["rows"], state["columns"].t(), state["host"]):
        assert torch.equal(tensor.cpu(), initial + 304)


def last_step() -> None:
    install("cuda")
    model, loop = nn.Linear(4, 4).to("cuda"), {"fetched": 0}
    average = Holder([torch.zeros(size, device="cuda") for size in (ELEMENTS, 2)])
    optimizer, extra = torch.optim.SGD(model.parameters()), {"average": average, "loop": loop}
    for start, stop in ((0, 3), (3, None), (6, None)):  # a break, a plain end, and a finished job
        with baft_torch.attach(model, optimizer, job="last", extra=extra, strict=True) as ckpt:
            assert ckpt.resume() == loop["fetched"] == start
            assert [float(each[-1]) for each in average.value] == [start, start]
            for _ in ckpt.batches(range(6), 1):
                loop["fetched"] += 1
                if ckpt.steps == stop:
                    break
                optimizer.step()
                for tensor in average.value:
                    tensor.add_(1)
                ckpt.step()
        average.value = None


def main() -> None:
    arguments = options()
    lower_limits(pytest.MonkeyPatch())
    globals()[arguments.pop("scenario")](**arguments)


if __name__ == "__main__":
    main()
