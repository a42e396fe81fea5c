"""Trace a training loop's waits without a daemon, using a fake copy engine and a small model."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch._C._distributed_c10d import Work
from torch.distributed import _functional_collectives as functional

from baft_client.windows.recorder import Recorder
from baft_client.windows.tracker import NO_LIMIT, Windows
from baft_torch._observe.waits import WaitTracker
from baftd.scheduling.events import Event, EventKind, unpack_events


class Gate:
    """A fake copy engine that records window events."""

    def __init__(self) -> None:
        self.open = False
        self.calls: list[str] = []

    def open_window(self, budget: int = NO_LIMIT) -> None:
        """Record that a window opens."""
        assert not self.open
        self.open = True
        self.calls.append("open")

    def close_window(self, outside: int = 0) -> None:
        """Record that the window closes."""
        self.open = False
        self.calls.append("close")


class Watch:
    """A wait tracker with its own window tracker and recorder."""

    def __init__(self, **options: Any) -> None:
        self.recorder, self.gate = Recorder(), Gate()
        self.windows = Windows(self.recorder)
        self.waits = WaitTracker(self.windows, self.recorder, **options)
        self.step()

    def step(self) -> None:
        """Simulate a step boundary that starts a snapshot."""
        self.waits.boundary()
        self.windows.begin((), NO_LIMIT, 0)
        self.windows.arm(self.gate, None)

    def fence(self) -> None:
        """Simulate the staging barrier."""
        self.waits.fence()
        self.windows.disarm()

    def events(self) -> list[Event]:
        """Return the events since the last call, in order."""
        data, lost = self.recorder.take()
        assert lost == 0
        return sorted(unpack_events(data), key=lambda event: event.begin)

    def windows_of(self) -> list[EventKind]:
        """Return the kinds of the waits that opened windows since the last call."""
        return [EventKind(event.stage) for event in self.events() if event.kind is EventKind.WINDOW]


@contextmanager
def watches() -> Iterator[Callable[..., Watch]]:
    """Yield a factory for `Watch` objects. On exit, close them and check that torch is unpatched."""
    before = Work.wait, functional.wait_tensor
    made: list[Watch] = []

    def make(**options: Any) -> Watch:
        made.append(Watch(**options))
        return made[-1]

    yield make
    for watch in made:
        watch.waits.close()
        watch.waits.close()
        assert not watch.gate.open
    assert (Work.wait, functional.wait_tensor) == before


@contextmanager
def group_of_one() -> Iterator[None]:
    """Create a one-rank process group, whose collectives finish immediately but take the usual code path."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        yield
    finally:
        dist.destroy_process_group()


class Net(nn.Module):
    """A small model."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Linear(4, 8), nn.Linear(8, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Map (batch, 4) to (batch, 1)."""
        return self.second(self.first(x).relu())


def net(watching: Callable[..., Watch]) -> tuple[Watch, Net]:
    """Return a model and a `Watch` that tracks its passes."""
    model = Net()
    return watching(modules=[model], params=list(model.parameters())), model


def backward(model: nn.Module) -> None:
    """Run forward and backward."""
    model(torch.ones(3, 4)).pow(2).sum().backward()
