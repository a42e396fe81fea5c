"""The forward pass with which a pipeline infers its shapes does not change the state of a resumed run."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe, ScheduleLoopedBFS

from scripts.harness.daemon import Daemon
from tests.support.framework_jobs import digest
from tests.support.torch_jobs import attach


class Stateful(nn.Module):
    """Changes each kind of state in its forward pass."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(0.5))
        self.register_buffer("replaced", torch.zeros(()))
        self.calls = torch.zeros(())
        self.turn, self.sizes = 0, []

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.replaced = self.replaced + random.random()
        self.calls += 1
        self.turn = (self.turn + 1) % 5
        self.sizes.append(len(x))
        return self.layers(x) * (self.turn + len(self.sizes))

    def get_extra_state(self) -> torch.Tensor:
        return self.calls

    def set_extra_state(self, state: torch.Tensor) -> None:
        self.calls = state


@pytest.fixture(autouse=True)
def group() -> Iterator[None]:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def train(kind: Any, steps: int, daemon: Daemon | None = None) -> tuple[int, str]:
    """Return the first step and a digest of the final state."""
    torch.manual_seed(0)
    random.seed(0)
    model = Stateful()
    stage = PipelineStage(model, 0, 1, torch.device("cpu"))
    schedule = kind(stage if kind is ScheduleGPipe else [stage], 2, loss_fn=nn.functional.mse_loss)
    optimizer = torch.optim.AdamW(model.parameters())
    with attach(daemon, "job", model, optimizer, schedule=schedule) if daemon else nullcontext() as ckpt:
        first = ckpt.resume() if ckpt else 0
        for _ in range(first, steps):
            schedule.step(torch.randn(8, 4), target=torch.ones(8, 4))
            optimizer.step()
            optimizer.zero_grad()
            if ckpt:
                ckpt.step()
                ckpt.save(durable=False)
    assert not [name for name, value in vars(schedule).items() if hasattr(value, "__wrapped__")]
    return first, digest(model.state_dict())


@pytest.mark.parametrize("kind", [ScheduleGPipe, ScheduleLoopedBFS])
@pytest.mark.sample(1)
def test_a_resumed_pipeline_has_the_state_of_a_run_without_baftd(kind: Any, daemon: Daemon) -> None:
    _, saved = train(kind, 2, daemon)
    assert train(kind, 2, daemon) == (2, saved)
    assert train(kind, 4, daemon) == (2, train(kind, 4)[1])
