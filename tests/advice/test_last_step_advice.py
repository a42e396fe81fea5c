"""After the edit that a warning about a run's last step suggests, a longer run continues it exactly."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

import baft_torch
from baft_client.process.exit_reason import UNFINISHED_EXIT
from baft_client.snapshot.standby_budget import Stopwatch
from scripts.harness.daemon import Daemon, RunDirs
from tests.support.torch_jobs import make_model, update, weights

pytestmark = [pytest.mark.slow, pytest.mark.full]

Attach = Callable[..., baft_torch.Checkpointer]
DATA = torch.arange(120.0).view(40, 3) / 120


@pytest.fixture
def attach(run_dirs: RunDirs) -> Iterator[Attach]:
    with Daemon(run_dirs, interval="1000 steps", durable_dir=str(run_dirs.durable)):
        yield partial(baft_torch.attach, settings=run_dirs.settings(on_demand="false"))


def test_late_state(attach: Attach, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    def train(job: str, limit: int, *, edited: bool) -> object:
        model, loader = make_model(), StatefulDataLoader(DATA)
        optimizer = torch.optim.Adam(model.parameters())
        with attach(model, optimizer, job=job, dataloader=loader) as ckpt:
            ckpt.resume()
            for batch in loader:
                if ckpt.steps == limit:
                    break
                update(model, optimizer, batch)
                ckpt.step()
                if edited and ckpt.steps == limit:
                    break
        return weights(model)

    monkeypatch.setattr(Stopwatch, "elapsed", lambda _: 60.0)  # the state is too slow to read at every step
    train("original", 27, edited=False)
    assert any("late_state" in each and "test the step limit before the fetch" in each for each in caplog.messages)
    expected = train("reference", 30, edited=False)
    assert train("original", 30, edited=False) != expected
    train("edited", 27, edited=True)
    assert train("edited", 30, edited=True) == expected


@pytest.mark.parametrize("edit", ["ckpt.finish()", "with attach(...) as ckpt"])
def test_last_step_not_saved(attach: Attach, edit: str, caplog: pytest.LogCaptureFixture) -> None:
    def train(job: str, limit: int, edit: str) -> tuple[int, object]:
        model = make_model()
        optimizer = torch.optim.Adam(model.parameters())
        ckpt = attach(model, optimizer, job=job)
        with ckpt if "with" in edit else nullcontext():
            for _ in range(start := ckpt.resume(), limit):
                update(model, optimizer)
                ckpt.step()
        if "finish" in edit:
            ckpt.finish()
        ckpt._session.leave(UNFINISHED_EXIT)  # as at the end of the process
        ckpt.close()
        return start, weights(model)

    train("job", 6, "")
    assert any("last_step_not_saved" in each and edit in each for each in caplog.messages)
    caplog.clear()
    assert train("job", 6, edit)[0] < 6
    assert train("job", 12, edit) == (6, train("reference", 12, edit)[1])
    assert "last_step_not_saved" not in caplog.text
