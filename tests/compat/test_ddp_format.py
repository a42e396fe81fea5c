"""Resume a stored PyTorch job with the state of a DDP communication hook. Do not regenerate the archive.

It holds the durable step 3 of job "stored", from `train(daemon, "stored", 3)`.
"""

from pathlib import Path

import torch
from torch import nn

from scripts.harness.daemon import Daemon
from tests.compat.archive import unpack
from tests.support.fakes.torch_process_group import fake_ranks
from tests.support.torch_jobs import attach

ARCHIVE = Path(__file__).parent / "golden" / "ddp-1" / "job.tar.xz"


def accumulate(state, bucket):
    """Add sums of earlier gradients, kept per bucket and per parameter. The arithmetic is exact."""
    state["calls"] += 1
    for param, gradient in zip(bucket.parameters(), bucket.gradients(), strict=True):
        state["sums"][param] = gradient.add_(state["sums"].get(param, 0)).clone()
        state["ids"][id(param)] = gradient.add_(state["ids"].get(id(param), 0)).clone()
    noise = torch.randint(4, (), generator=state["generator"])
    state["last"] = bucket.buffer().add_(state["last"] + state["calls"] + noise).clone()
    future = torch.futures.Future()
    future.set_result(bucket.buffer())
    return future


def train(daemon, job, stop, label="first"):
    with fake_ranks() as become:
        become(0, 1)
        model = nn.parallel.DistributedDataParallel(nn.Linear(3, 1))
        for param in model.parameters():
            nn.init.zeros_(param)
        generator = torch.Generator().manual_seed(0)
        state = {"calls": 0, "last": 0, "sums": {}, "ids": {}, "generator": generator, "label": label}
        model.register_comm_hook(state, accumulate)
        optimizer = torch.optim.SGD(model.parameters(), 1)
        with attach(daemon, job, model, optimizer, layout={"model.*": "own"}, strict=True) as ckpt:
            start = ckpt.resume()
            for _ in range(start, stop):
                model(torch.tensor([[2.0, 3.0, 4.0]])).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                ckpt.step()
            ckpt.save()
    return start, state["label"], [param.tolist() for param in model.parameters()]


def test_stored_job_resumes_exactly_and_keeps_the_scripts_configuration(run_dirs):
    unpack(ARCHIVE, run_dirs, None)
    with Daemon(run_dirs, interval="1000 steps", durable_dir=str(run_dirs.durable)) as daemon:
        *_, expected = train(daemon, "uninterrupted", 5)
        assert train(daemon, "stored", 5, label="edited") == (3, "edited", expected)
