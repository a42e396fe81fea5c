"""A script that fails after resuming an epoch with no batch left is told why, and the edit repairs its job."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from uuid import uuid4

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from scripts.harness.daemon import Daemon
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with shared_daemon() as running:
        yield running


def train(daemon: Daemon, job: str, loop: str, summarize: Callable[[list[Any]], object], stop: int = 0) -> object:
    """Train two epochs of three batches, or save and return at step `stop`."""
    model, progress, loader = make_model(), {"epoch": 0}, StatefulDataLoader(torch.eye(3))
    optimizer = torch.optim.Adam(model.parameters())
    options = {"extra": {"progress": progress}, "dataloader": loader if loop == "attached" else None}
    with attach(daemon, job, model, optimizer, **options) as ckpt:
        ckpt.resume()
        for epoch in range(progress["epoch"], 2):
            seen, batches = [], loader if loop == "attached" else torch.eye(3)[ckpt.steps - 3 * epoch :]
            for batch in ckpt.batches(loader, epoch + 1) if loop == "batches" else batches:
                update(model, optimizer, batch)
                seen.append(batch)
                ckpt.step()
                if ckpt.steps == stop:
                    return ckpt.save(durable=False)
            summarize(seen)
            progress["epoch"] += 1
    return weights(model)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("loop", "summarize", "error"),
    [
        ("batches", torch.stack, RuntimeError),
        ("attached", torch.stack, RuntimeError),
        ("plain", lambda seen: sum(seen) / len(seen), ZeroDivisionError),
    ],
)
def test_the_edit_resumes_the_same_job(daemon: Daemon, loop: str, summarize: Any, error: Any, caplog: Any) -> None:
    job = uuid4().hex
    train(daemon, job, loop, summarize, stop=3)
    with pytest.raises(error):
        train(daemon, job, loop, summarize)
    assert train(daemon, job, loop, lambda seen: seen and summarize(seen)) == train(daemon, job + "2", loop, summarize)
    (warning,) = (each for each in caplog.messages if "[empty_epoch]" in each)
    assert f"step 3: the script raised {error.__name__}" in warning
    assert "if loss is not None:" in warning


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("loop", "stop", "error"),
    [("batches", 2, NameError), ("batches", 3, NameError), ("batches", 3, OSError), ("plain", 3, RuntimeError)],
)
def test_other_failures_are_not_blamed_on_it(daemon: Daemon, loop: str, stop: int, error: Any, caplog: Any) -> None:
    def fail(_: object) -> None:
        raise NameError(name="misspelled") if (error, stop) == (NameError, 3) else error

    job = uuid4().hex
    train(daemon, job, loop, fail, stop)
    with pytest.raises(error):
        train(daemon, job, loop, fail)
    assert "[empty_epoch]" not in caplog.text
