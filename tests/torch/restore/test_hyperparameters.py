"""`resume()` names the hyperparameters that the checkpoint overrides, and `keep=` uses the script's instead."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from uuid import uuid4

import pytest
import torch
from accelerate import Accelerator
from torch.optim import lr_scheduler as lrs

from baftd.errors import UsageError
from scripts.harness.daemon import Daemon
from tests.support.torch_jobs import attach, make_model, shared_daemon, update

SCHEDULERS: dict[str, Callable[[Any], Any]] = {
    "none": lambda opt: None,
    "step": lambda opt: lrs.StepLR(opt, 2, 0.5),
    "warmup": lambda opt: Accelerator(cpu=True).prepare(lrs.LambdaLR(opt, lambda step: step / 10)),
    "cosine": lambda opt: lrs.CosineAnnealingLR(opt, 10, eta_min=1e-3),
    "one_cycle": lambda opt: lrs.OneCycleLR(opt, opt.defaults["lr"], 12),
    "sequential": lambda opt: lrs.SequentialLR(opt, [lrs.LinearLR(opt), lrs.CosineAnnealingLR(opt, 8, 1e-3)], [4]),
    "plateau": lambda opt: lrs.ReduceLROnPlateau(opt, patience=0, factor=0.5),
}


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with shared_daemon() as running:
        yield running


@pytest.fixture
def job() -> str:
    return uuid4().hex


def run(daemon: Daemon, job: str, make: Callable[[Any], Any], stop: int, lr: float, keep: Any = ()) -> list[float]:
    """Train up to step `stop`. Return the learning rate and weight decay of each step."""
    model, used = make_model(), []
    optimizer = torch.optim.AdamW(model.parameters(), lr, weight_decay=2 * lr)
    scheduler = make(optimizer)
    with attach(daemon, job, model, optimizer, extra={"scheduler": scheduler} if scheduler else {}) as ckpt:
        for _ in range(ckpt.resume(keep=keep), stop):
            used += [optimizer.param_groups[0][key] for key in ("lr", "weight_decay")]
            update(model, optimizer)
            if scheduler:
                scheduler.step(*[1.0] if isinstance(scheduler, lrs.ReduceLROnPlateau) else [])
            ckpt.step()
        ckpt.save(durable=False)
    return used


@pytest.mark.slow
@pytest.mark.parametrize("kind", SCHEDULERS)
@pytest.mark.sample(2)
def test_override_and_keep(daemon: Daemon, job: str, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    make, keep = SCHEDULERS[kind], ("lr", "weight_decay")
    old, new = run(daemon, f"{job}-old", make, 3, 0.1), run(daemon, f"{job}-new", make, 8, 0.01)
    assert run(daemon, job, make, 1, 0.1) + run(daemon, job, make, 2, 0.1) == old[:4]
    assert [each.getMessage() for each in caplog.records if "torch" in each.name] == []

    assert run(daemon, job, make, 3, 0.01) == old[4:]
    assert "weight_decay (script 0.02, checkpoint 0.2)" in caplog.text
    assert "keep=('lr', 'weight_decay')" in caplog.text

    assert run(daemon, job, make, 6, 0.01, keep) == pytest.approx(new[6:12], rel=1e-12)
    caplog.clear()
    assert run(daemon, job, make, 8, 0.01, keep) == pytest.approx(new[12:], rel=1e-12)
    assert "[hyperparameters" not in caplog.text


@pytest.mark.slow
def test_scheduler_argument(daemon: Daemon, job: str, caplog: pytest.LogCaptureFixture) -> None:
    def longer(optimizer: Any) -> Any:
        return lrs.CosineAnnealingLR(optimizer, 20, eta_min=1e-3)

    run(daemon, job, SCHEDULERS["cosine"], 2, 0.1)
    run(daemon, job, longer, 3, 0.1)
    assert "extra.scheduler.T_max (script 20, checkpoint 10)" in caplog.text
    assert run(daemon, job, longer, 5, 0.1, "T_max") == pytest.approx(run(daemon, f"{job}-new", longer, 5, 0.1)[6:])


def test_unknown_name_is_refused_in_the_first_run(daemon: Daemon, job: str) -> None:
    with pytest.raises(UsageError, match=r"learning_rate.*weight_decay"):
        run(daemon, job, SCHEDULERS["none"], 1, 0.1, ("learning_rate",))
