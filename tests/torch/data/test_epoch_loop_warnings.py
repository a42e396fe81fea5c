"""A per-epoch loop either resumes exactly or warns, and following the warning makes it exact."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler

from scripts.harness.daemon import Daemon
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights

DATA = torch.arange(24.0).view(8, 3) / 24
EVENTS = "epoch_not_finished|epoch_loop_not_resumable|epoch_work_repeated|changed_after_save"


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with shared_daemon() as running:
        yield running


def events(caplog: pytest.LogCaptureFixture) -> set[str]:
    found = set(re.findall(rf"\[({EVENTS})\]", caplog.text))
    caplog.clear()
    return found


def train(daemon: Daemon, job: str, style: str, stop: int = -1) -> Any:
    """Train three epochs of four batches, or save and return at step `stop`."""
    model, progress = make_model(), {"epoch": 0}
    optimizer = torch.optim.Adam(model.parameters())
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    loader = DataLoader(DATA, 2, sampler=RandomSampler(DATA, num_samples=6 if style == "short_loader" else None))
    extra = {"scheduler": scheduler, **({"progress": progress} if style == "own_counter" else {})}
    with attach(daemon, job, model, optimizer, extra=extra) as ckpt:
        ckpt.resume()
        first = progress["epoch"] if style in ("from_zero", "no_work", "own_counter") else ckpt.epoch
        for epoch in range(first, 3):
            for batch in ckpt.batches(loader, epoch + 1):
                update(model, optimizer, batch)
                ckpt.step()
                if ckpt.steps == stop:
                    return ckpt.save(durable=False)
                if style == "break" and ckpt.steps % 3 == 0:
                    break
            if style == "save_first":
                ckpt.save(durable=False)
            if style != "no_work":
                scheduler.step()
            progress["epoch"] = epoch + 1
            if style == "save_last":
                ckpt.save(durable=False)
    return weights(model)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("style", "event"),
    [("break", "epoch_not_finished"), ("from_zero", "epoch_loop_not_resumable"), ("save_first", "changed_after_save")],
)
def test_inexact_loop_warns_in_the_first_run(
    daemon: Daemon, style: str, event: str, caplog: pytest.LogCaptureFixture
) -> None:
    train(daemon, uuid4().hex, style)
    assert events(caplog) == {event}


def test_repeated_work_warns_after_a_resume(daemon: Daemon, caplog: pytest.LogCaptureFixture) -> None:
    job = uuid4().hex
    train(daemon, job, "from_zero", stop=6)
    caplog.clear()
    train(daemon, job, "from_zero")
    assert "extra.scheduler changed" in caplog.text
    assert events(caplog) == {"epoch_work_repeated"}


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("style", ["save_last", "short_loader", "own_counter", "no_work"])
def test_exact_loop_does_not_warn(daemon: Daemon, style: str, caplog: pytest.LogCaptureFixture) -> None:
    job = uuid4().hex
    for stop in (3, 4, 7):
        train(daemon, job, style, stop)
    assert train(daemon, job, style) == train(daemon, f"{job}-reference", style)
    assert not events(caplog)
