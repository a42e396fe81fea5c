"""Undoing the work that a resumed run repeats between epochs does not undo an edit."""

from uuid import uuid4

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from tests.support.torch_jobs import attach, make_model, shared_daemon, update
from tests.torch.loops.launch import WithoutBaftd

RATE, EPOCHS, BATCHES = 0.1, 4, 3


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as running:
        yield running


def train(work, rate, *, daemon=None, job="", stop=None, from_zero=False, set_to=None):
    """Return the rate of each trained step, by its number. `stop` is where the run saves and ends."""
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters(), RATE if work == "assignment alone" else rate)
    extra = {}
    if work == "scheduler":
        extra["scheduler"] = lr_scheduler.ExponentialLR(optimizer, 0.5)
    elif work == "plateau":
        extra["scheduler"] = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
    loader, rates = DataLoader(torch.ones(BATCHES, 3)), {}
    with WithoutBaftd() if daemon is None else attach(daemon, job, model, optimizer, extra=extra) as ckpt:
        ckpt.resume()
        group = optimizer.param_groups[0]
        if set_to is not None:
            group["lr"] = set_to
        for epoch in range(0 if from_zero else ckpt.epoch, EPOCHS):
            if work == "decay":
                group["lr"] *= 0.5
            elif work.startswith("assignment"):
                group["lr"] = rate * 0.5**epoch
            for batch in ckpt.batches(loader, epoch + 1):
                update(model, optimizer, batch)
                ckpt.step()
                rates[ckpt.steps] = group["lr"]
                if stop == ("step", ckpt.steps):
                    ckpt.save(durable=False)
                    return rates
            if work == "decay at the end":
                group["lr"] *= 0.5
            elif extra:
                extra["scheduler"].step(*([1.0] if work == "plateau" else []))
            if stop == ("end", ckpt.steps) and rates:
                ckpt.save(durable=False)
                return rates
    return rates


@pytest.mark.sample(7)
@pytest.mark.parametrize("from_zero", [False, True])
@pytest.mark.parametrize("stop", [("step", 4), ("end", 6)], ids=["in an epoch", "between epochs"])
@pytest.mark.parametrize("work", ["decay", "decay at the end", "assignment", "scheduler", "plateau"])
def test_an_edit_gives_the_rates_of_a_run_that_had_it(daemon, work, stop, from_zero):
    options = {"daemon": daemon, "job": uuid4().hex, "from_zero": from_zero}
    edited = RATE / 2  # it looks like one more decay
    train(work, RATE, stop=stop, **options)
    rates = train(work, edited, stop=("step", stop[1] + 1), **options) | train(work, edited, **options)
    assert rates == pytest.approx({step: rate for step, rate in train(work, edited).items() if step > stop[1]})


def test_an_edited_assignment_stays(daemon):
    options = {"daemon": daemon, "job": uuid4().hex}
    train("assignment alone", RATE, stop=("step", 4), **options)
    assert train("assignment alone", 0.03, **options).items() < train("assignment alone", 0.03).items()


@pytest.mark.parametrize("rate", [RATE, 0.007], ids=["alone", "with the constructor's"])
def test_a_rate_that_is_set_after_resume_can_move_to_the_constructor(daemon, rate):
    options = {"daemon": daemon, "job": uuid4().hex}
    train("decay at the end", RATE, stop=("step", 4), **options)
    rates = train("decay at the end", rate, set_to=0.007, stop=("step", 7), **options)
    rates |= train("decay at the end", 0.007, **options)
    assert list(rates.values()) == [0.007] * 2 + [0.0035] * 3 + [0.00175] * 3
