"""Work at the start of an epoch survives a restart, or gets a warning if it runs twice."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from typing import Any
from uuid import uuid4

import pytest
import torch
from torch.utils.data import DataLoader

from scripts.harness.daemon import Daemon
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights

DATA = torch.arange(24.0).view(8, 3) / 24


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with shared_daemon() as running:
        yield running


class Timer:
    ticks = count()

    def state_dict(self) -> dict[str, int]:
        return {"elapsed": next(self.ticks)}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.offset = state["elapsed"]


class Script:
    """Three epochs of four batches. The first layer starts frozen."""

    def __init__(self, work: Callable[[Script], object], guarded: bool = False) -> None:
        self.work, self.guarded = work, guarded
        self.model: Any = make_model()
        self.optimizer = torch.optim.Adam(self.model.parameters())
        self.group, self.values = self.optimizer.param_groups[0], {"epoch": 0}
        self.model[0].requires_grad_(False)

    def run(self, daemon: Daemon, job: str, stop: tuple[str, int] | None = None, first_epoch: int = 0) -> Any:
        """Train, or save and return at the place and step in `stop`."""
        loader = DataLoader(DATA, 2, shuffle=True)
        with attach(daemon, job, self.model, self.optimizer, extra={"values": self.values, "timer": Timer()}) as ckpt:
            ckpt.resume()
            for self.epoch in range(first_epoch or ckpt.epoch, 3):
                if not (self.guarded and ckpt.epoch_started):
                    self.work(self)
                if stop == ("start", ckpt.steps):
                    return ckpt.save(durable=False)
                for batch in ckpt.batches(loader, self.epoch + 1):
                    if stop == ("fetch", ckpt.steps):
                        return ckpt.save(durable=False)
                    update(self.model, self.optimizer, batch)
                    ckpt.step()
                    if stop == ("step", ckpt.steps):
                        return ckpt.save(durable=False)
                if stop == ("end", ckpt.steps):
                    return ckpt.save(durable=False)
        return weights(self.model), self.values


def thaw(script: Script) -> None:
    if script.epoch == 1:
        script.model[0].requires_grad_(True)


def set_lr(script: Script) -> None:
    script.group["lr"] = 0.1 / (script.epoch + 1)


CUMULATIVE: dict[str, Callable[[Script], object]] = {
    "optim.0.group0.lr": lambda s: s.group.update(lr=s.group["lr"] / 2),
    "extra.values": lambda s: s.values.update(epoch=s.values["epoch"] + 1),
    "requires_grad": lambda s: s.model[0].requires_grad_(not s.model[0].bias.requires_grad),
    "the weights": lambda s: s.model[2].weight.data.mul_(0.9),
}


@pytest.mark.parametrize("work", [thaw, set_lr])
def test_repeatable_work_needs_no_guard(daemon: Daemon, work: Any, caplog: pytest.LogCaptureFixture) -> None:
    job = uuid4().hex
    for step in (6, 9, 10):
        Script(work).run(daemon, job, ("step", step))
    assert Script(work).run(daemon, job) == Script(work).run(daemon, uuid4().hex)
    assert "epoch_start_repeated" not in caplog.text


@pytest.mark.parametrize("name", ["requires_grad", "the weights"])
def test_second_change_that_cannot_be_undone_warns(daemon: Daemon, name: str, caplog: pytest.LogCaptureFixture) -> None:
    job = uuid4().hex
    Script(CUMULATIVE[name]).run(daemon, job, ("step", 6))
    assert "epoch_start_repeated" not in caplog.text
    Script(CUMULATIVE[name]).run(daemon, job)
    assert "epoch_start_repeated" in caplog.text
    assert f"{name} changed between resume()" in caplog.text


@pytest.mark.sample(2)
@pytest.mark.parametrize("stop", [("step", 6), ("step", 8), ("end", 8), ("fetch", 8)], ids=str)
def test_guarded_work_runs_once(daemon: Daemon, stop: tuple[str, int], caplog: pytest.LogCaptureFixture) -> None:
    def work(script: Script) -> None:
        for name, change in CUMULATIVE.items():
            if name != "the weights" or stop[0] != "fetch":  # save() refuses weights that changed after the step
                change(script)

    job = uuid4().hex
    Script(work, guarded=True).run(daemon, job, stop)
    assert Script(work, guarded=True).run(daemon, job) == Script(work).run(daemon, uuid4().hex)
    assert "epoch_start_repeated" not in caplog.text
    assert "epoch_loop_not_resumable" not in caplog.text


def test_saving_after_guarded_work_warns(daemon: Daemon, caplog: pytest.LogCaptureFixture) -> None:
    Script(set_lr, guarded=True).run(daemon, uuid4().hex, ("start", 8))
    assert "may repeat the start-of-epoch work" in caplog.text


@pytest.mark.parametrize("guarded", [False, True])
def test_skipping_guarded_work_warns(daemon: Daemon, guarded: bool, caplog: pytest.LogCaptureFixture) -> None:
    job = uuid4().hex
    Script(set_lr, guarded).run(daemon, job, ("step", 8))
    Script(set_lr, guarded).run(daemon, job, first_epoch=2)
    assert ("has skipped that epoch's start-of-epoch work" in caplog.text) == guarded


def test_edited_script_keeps_its_flags(daemon: Daemon) -> None:
    job = uuid4().hex
    Script(thaw).run(daemon, job, ("step", 10))
    edited = Script(thaw)
    edited.model[2].bias.requires_grad_(False)
    edited.run(daemon, job)
    assert [each.requires_grad for each in edited.model.parameters()] == [True, True, True, False]


def test_freezing_after_the_loop_is_not_saved(daemon: Daemon) -> None:
    job = uuid4().hex
    for steps in (0, 3):
        model = make_model()
        optimizer = torch.optim.Adam(model.parameters())
        with attach(daemon, job, model, optimizer, extra={"timer": Timer()}) as ckpt:
            assert ckpt.resume() == steps
            assert all(each.requires_grad for each in model.parameters())
            for _ in range(3):
                update(model, optimizer)
                ckpt.step()
            model.requires_grad_(False)
            ckpt.finish()
