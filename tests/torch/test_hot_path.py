"""The Python overhead of a step boundary and its staging barrier is well below 1 ms for 300 tensors."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn

import baft_torch
from baft_torch._state import rng as _rng
from baft_torch._state.models import ModelTree
from baft_torch._state.training_state import TrainingState
from baftd.checkpoint.serialization.state_tree import encode
from scripts.harness.daemon import Daemon


def thread_ms(work: Callable[[], object], repeats: int = 60) -> float:
    """Least CPU time of this thread for one call, in ms: what others do to the machine is left out."""
    best = float("inf")
    for _ in range(repeats):
        began = time.thread_time()
        work()
        best = min(best, time.thread_time() - began)
    return best * 1e3


def looked_at(tensors: list[torch.Tensor]) -> list[tuple[int, int, int]]:
    """A plain look at each: pointer, size, version."""
    return [(t.data_ptr(), t.numel(), t._version) for t in tensors]


def trained(layers: int = 38) -> tuple[nn.Module, torch.optim.Optimizer]:
    """A model whose state is some 300 tensors."""
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(layers)))
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.ones(1, 8)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    return model, optimizer


def test_walking_300_tensors_costs_a_few_plain_looks_at_each() -> None:
    model, optimizer = trained()
    state = TrainingState(ModelTree(model), [optimizer])
    tensors = [item.local for item in state.items]
    assert len(state.refresh()) == len(tensors) == 304

    def walk() -> None:
        state.refresh()
        encode({**state.aux_state(), "rng": _rng.capture({})})
        list(state.identities())

    # In turns, and as a ratio: what disturbs the one disturbs the other. Usually 5 (0.44 ms against 0.09).
    pairs = [(thread_ms(walk, 10), thread_ms(lambda: looked_at(tensors), 10)) for _ in range(12)]
    ratio = min(ours / plain for ours, plain in pairs)
    assert ratio < 9, f"{ratio:.1f} times as much as looking at pointer, size and version of each: {pairs}"


@pytest.mark.parametrize("engine", ["native", "python"])
def test_a_whole_step_costs_some_plain_looks_at_each_tensor(daemon: Daemon, tmp_path: Path, engine: str) -> None:
    model, optimizer = trained()
    settings = daemon.dirs.settings(**daemon.more, engine=engine)
    ckpt = baft_torch.attach(model, optimizer, job="hot", settings=settings)
    try:
        ckpt.resume()
        ckpt._hooks.updates = 1  # the update was made before
        tensors = [item.local for item in ckpt._state.items]
        best = plain = float("inf")
        for _ in range(30):
            plain = min(plain, thread_ms(lambda: looked_at(tensors), 1))  # after others had the core, like the step
            began = time.thread_time()
            ckpt.step()
            ckpt.fence()
            best = min(best, (time.thread_time() - began) * 1e3)
            assert ckpt._session.settle(10.0)
        assert ckpt.counters.sealed == 30
        took = f"{engine}: boundary and fence of 304 tensors: {best:.2f} ms of CPU time, {best / plain:.0f} plain looks"
        print(f"\n{took}")
        # Usually 9 and 32. As a ratio: the machine's own speed changes by a factor of two from hour to hour.
        assert best < (30 if engine == "native" else 120) * plain, took
    finally:
        ckpt.close()
