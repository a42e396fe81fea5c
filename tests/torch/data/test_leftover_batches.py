"""An attached loader resumes at an epoch's last full step, whether the loop trains the leftover batch or drops it."""

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import baft_torch
from tests.support.torch_jobs import make_model, update

DATA = range(7)


def train(daemon, job, limit, *, is_distributed, trains_leftover):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    sampler = StatefulDistributedSampler(DATA, 1, 0) if is_distributed else None
    loader = StatefulDataLoader(DATA, sampler=sampler, shuffle=not is_distributed)
    sizes = [2, 2, 2, 1] if trains_leftover else [2, 2, 2]
    steps = []
    with baft_torch.attach(model, optimizer, job=job, dataloader=loader, settings=daemon.dirs.settings()) as ckpt:
        start = ckpt.resume()
        for epoch in range(start // len(sizes), 3):
            if sampler is not None:
                sampler.set_epoch(epoch)
            batches = iter(loader)
            for size in sizes[int(ckpt.steps) % len(sizes) :]:
                steps.append([next(batches).item() for _ in range(size)] + [torch.rand(()).item()])
                update(model, optimizer)
                ckpt.step()
                if ckpt.steps == limit:
                    return steps
    return steps


@pytest.mark.parametrize("is_distributed", [True, False])
@pytest.mark.parametrize("trains_leftover", [False, True])
def test_no_batch_is_lost(daemon, is_distributed, trains_leftover):
    options = {"is_distributed": is_distributed, "trains_leftover": trains_leftover}
    expected = train(daemon, "whole", None, **options)
    assert train(daemon, "job", 3, **options) + train(daemon, "job", None, **options) == expected
