"""The final checkpoint holds the last step as it was at `step()`, or else an earlier step."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import Any

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

import baft_torch
from baft_client.snapshot.standby_budget import Stopwatch
from scripts.harness.daemon import Daemon, RunDirs
from tests.support.torch_loop import Loop

Attach = Callable[..., baft_torch.Checkpointer]


@pytest.fixture(params=["true", "false"], ids=["standby", "no standby"])
def attach(run_dirs: RunDirs, request: pytest.FixtureRequest) -> Iterator[Attach]:
    def resumed(loop: Loop, job: str, **options: Any) -> baft_torch.Checkpointer:
        settings = run_dirs.settings(on_demand=request.param)
        ckpt = baft_torch.attach(loop.model, loop.optimizer, job=job, settings=settings, **options)
        ckpt.resume()
        return ckpt

    with Daemon(run_dirs, interval="1000 steps", durable_dir=str(run_dirs.durable)):
        yield resumed


def train(ckpt: baft_torch.Checkpointer, loop: Loop, steps: int) -> None:
    for _ in range(steps):
        loop.update()
        ckpt.step()


@pytest.mark.sample(1)
def test_code_after_the_last_step_is_not_saved(attach: Attach) -> None:
    def run(job: str, limit: int) -> list[object]:
        random.seed(0)
        loop, loader, seen, history = Loop(), StatefulDataLoader(range(9)), {"batches": 0}, []
        with attach(loop, job, dataloader=loader, extra={"seen": seen}) as ckpt:
            for batch in loader:
                seen["batches"] += 1
                drawn = random.random(), torch.rand(()).item()
                if ckpt.steps == limit:
                    with ckpt.paused() if job == "paused" else nullcontext():
                        loop.model[1].running_mean.data[3] = 9
                    if job == "save":
                        ckpt.save()
                    break
                history.append((int(batch), dict(seen), drawn, loop.update(), loop.model[1].running_mean.tolist()))
                ckpt.step()
        return history

    expected = run("reference", 5)
    for job in ("finish", "save", "paused"):
        assert run(job, 3) + run(job, 5) == expected, job


@pytest.mark.sample(1)
def test_weights_written_through_data_are_not_saved(attach: Attach, caplog: pytest.LogCaptureFixture) -> None:
    for job, step in {"all": 1, "one": 1, "not-restored": 1, "rounded": 3}.items():
        loop = Loop()
        with attach(loop, job) as ckpt:
            train(ckpt, loop, 1)
            ckpt.save()
            train(ckpt, loop, 2)
            with nullcontext() if job in ("all", "one") else ckpt.paused():
                for weight in [loop.model[3].bias] if job == "one" else loop.model.parameters():
                    weight.data.mul_(0.9)
                    if job == "rounded":
                        weight.data.div_(0.9)
        with attach(Loop(), job) as ckpt:
            assert ckpt.steps == step, job
    assert "3.bias" in caplog.text


@pytest.mark.sample(1)
def test_work_that_completes_the_step_is_saved(attach: Attach) -> None:
    for key in ("epoch", "best"):
        loop, progress, restored = Loop(), {key: 0}, {}
        with attach(loop, key, extra={"progress": progress}) as ckpt:
            train(ckpt, loop, 2)
            progress[key] += 1
            if key == "best":
                ckpt.save()
        with attach(loop, key, extra={"progress": restored}):
            assert restored == {key: 1}


@pytest.mark.sample(1)
def test_a_slow_state_is_not_read_at_every_step(
    attach: Attach, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(Stopwatch, "elapsed", lambda _: 60.0)
    loop, loader = Loop(), StatefulDataLoader(range(9))
    with attach(loop, "slow", extra={"loader": loader}) as ckpt:
        train(ckpt, loop, 25)
        reads = []
        with monkeypatch.context() as patch:
            patch.setattr(loader, "state_dict", lambda: reads.append(1))
            train(ckpt, loop, 2)
        assert not reads
    assert "late_state" in caplog.text
    with attach(loop, "slow", extra={"loader": loader}) as ckpt:
        assert ckpt.steps == 27
