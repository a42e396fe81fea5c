"""Run many short PyTorch jobs in the test process against one real daemon."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from typing import Any

import torch
from torch import nn

import baft_torch
from scripts.harness.daemon import Daemon, RunDirs


@contextmanager
def shared_daemon() -> Iterator[Daemon]:
    """Start a daemon that takes snapshots only on `save()`, so that tests choose the step to resume from."""
    with closing(RunDirs()) as dirs, Daemon(dirs, interval="1000 steps") as daemon:
        yield daemon


def attach(
    daemon: Daemon, job: str, model: Any, optimizer: Any, *, accept: str = "", **options: Any
) -> AbstractContextManager[baft_torch.Checkpointer]:
    """Attach a job that is left unfinished at the end of the block, as after a crash."""
    settings = daemon.dirs.settings(accept=accept) if accept else daemon.dirs.settings()
    return closing(baft_torch.attach(model, optimizer, job=job, settings=settings, **options))


def make_model(seed: int = 0) -> nn.Module:
    """Seed the global RNG and build a model with dropout."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(3, 8), nn.Dropout(0.2), nn.Linear(8, 1))


def update(model: nn.Module, optimizer: Any, batch: torch.Tensor | None = None) -> None:
    """Train on `batch`, or on random data."""
    model(torch.randn(4, 3) if batch is None else batch).pow(2).mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def weights(model: nn.Module) -> list[Any]:
    """Return the parameters in a form that compares exactly."""
    return [param.tolist() for param in model.parameters()]
