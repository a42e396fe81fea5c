"""At an interval of 50 steps, a run that fails in forward or backward resumes from its last finished step."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import baft_torch
from scripts.harness.daemon import Daemon, RunDirs
from tests.support.torch_loop import Loop

pytestmark = pytest.mark.timeout(120)

BATCHES, EPOCHS = 6, 3


@pytest.fixture
def daemon(run_dirs: RunDirs) -> Iterator[Daemon]:
    with Daemon(run_dirs, interval="50 steps") as started:
        yield started


def out_of_memory(*args: Any) -> None:
    raise torch.OutOfMemoryError


def run(daemon: Daemon, job: str, fail: tuple[int, str] = (0, ""), accumulate: int = 1) -> tuple[int, dict[str, Any]]:
    """Train until the given phase of a step fails. Return the step that the run resumed from, and its final state."""
    loop = Loop()
    model, optimizer = loop.model, loop.optimizer
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.9)
    loader = DataLoader(TensorDataset(torch.randn(4 * BATCHES, 8)), batch_size=4, shuffle=True)
    ckpt = baft_torch.attach(model, optimizer, job=job, extra={"lr": scheduler}, settings=daemon.dirs.settings())
    with contextlib.suppress(torch.OutOfMemoryError), ckpt:
        first = ckpt.resume()
        for (x,) in ckpt.batches(loader, EPOCHS):
            step = ckpt.steps + 1
            if fail == (step, "forward"):
                model[3].register_forward_hook(out_of_memory)
            elif fail == (step, "backward"):
                model[0].weight.register_hook(out_of_memory)
            elif fail == (step, "update"):
                optimizer.register_step_post_hook(out_of_memory)
            elif fail == (step, "weights replaced"):
                model.load_state_dict(Loop(1).model.state_dict())
                out_of_memory()
            model(x).pow(2).mean().backward()
            if step % accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
            ckpt.step()
            if step == accumulate:
                ckpt.save(durable=False)
    return first, {"model": model.state_dict(), "optimizer": optimizer.state_dict()["state"], "rng": torch.rand(4)}


@pytest.mark.parametrize(
    ("failures", "accumulate", "resumed"),
    [
        ([(4, "forward"), (7, "backward"), (15, "forward")], 1, [0, 3, 6, 14]),
        ([(5, "update"), (5, "weights replaced")], 1, [0, 1, 1]),
        ([(9, "backward"), (13, "forward")], 3, [0, 6, 12]),
    ],
    ids=["intact", "changed", "accumulating"],
)
@pytest.mark.sample(1)
def test_a_failed_run_resumes_exactly(
    daemon: Daemon, failures: list[tuple[int, str]], accumulate: int, resumed: list[int]
) -> None:
    runs = [run(daemon, "failing", fail, accumulate) for fail in [*failures, (0, "")]]
    assert [first for first, _ in runs] == resumed
    torch.testing.assert_close(runs[-1][1], run(daemon, "reference", accumulate=accumulate)[1], rtol=0, atol=0)


@pytest.mark.sample(1)
@pytest.mark.parametrize("ending", ["save", "finish"])
def test_a_caught_exception_keeps_the_last_step(daemon: Daemon, ending: str) -> None:
    def build() -> tuple[torch.nn.Module, torch.optim.Optimizer]:
        model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8))
        return model, torch.optim.SGD(model.parameters(), lr=0.1)

    model, optimizer = build()
    with baft_torch.attach(model, optimizer, job=ending, settings=daemon.dirs.settings()) as ckpt:
        for _ in range(ckpt.resume(), 3):
            model(torch.randn(4, 8)).pow(2).mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            ckpt.step()
        expected = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        model(torch.randn(4, 8))  # changes the running statistics, and is then interrupted
        if ending == "save":
            ckpt.save(durable=False)
    model, optimizer = build()
    with baft_torch.attach(model, optimizer, job=ending, settings=daemon.dirs.settings()) as ckpt:
        assert ckpt.resume() == 3
    torch.testing.assert_close(dict(model.state_dict()), expected, rtol=0, atol=0)


class Noisy:
    """State whose `state_dict()` draws a random number, or fails."""

    fails = False

    def state_dict(self) -> dict[str, float]:
        if self.fails:
            raise RuntimeError("not now")
        return {"seed": float(torch.rand(1))}

    def load_state_dict(self, state: dict[str, float]) -> None:
        pass


@pytest.mark.full
def test_staging_does_not_affect_training(daemon: Daemon, caplog: pytest.LogCaptureFixture) -> None:
    losses = {}
    for on_demand in ("true", "false"):
        loop, noisy = Loop(), Noisy()
        settings = daemon.dirs.settings(on_demand=on_demand)
        with baft_torch.attach(
            loop.model, loop.optimizer, job=on_demand, extra={"noisy": noisy}, settings=settings, strict=True
        ) as ckpt:
            ckpt.resume()
            loop.update()
            ckpt.step()
            ckpt.save(durable=False)
            caplog.clear()
            for step in range(2, 10):
                losses[on_demand] = loop.update()
                noisy.fails = step == 5
                ckpt.step()
                assert (ckpt._session.standby is not None) == (on_demand == "true" and step != 5)
            assert (ckpt.counters.began, ckpt.counters.skipped) == (1, {})
            assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert losses["true"] == losses["false"]
