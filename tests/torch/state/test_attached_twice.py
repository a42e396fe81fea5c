"""An object that is attached in two ways is restored once, and later resumes are as exact as the first."""

from __future__ import annotations

import random
from itertools import islice
from types import SimpleNamespace
from uuid import uuid4

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights

DATA = torch.arange(24.0).reshape(8, 3) / 24
STEPS = 10


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as running:
        yield running


class Stepper:
    """Loads its state by stepping forward, so that a second load goes too far."""

    def __init__(self):
        self.count = 0

    def step(self):
        self.count += 1

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        for _ in range(state["count"]):
            self.step()


class Trainer:
    """Saves its parts through their own methods."""

    def __init__(self, **parts):
        vars(self).update(parts)

    def state_dict(self):
        return {k: v.get_state() if isinstance(v, torch.Generator) else v.state_dict() for k, v in vars(self).items()}

    def load_state_dict(self, state):
        for key, part in vars(self).items():
            (part.set_state if isinstance(part, torch.Generator) else part.load_state_dict)(state[key])


class Stream(IterableDataset):
    def __init__(self):
        self.position = 0

    def __iter__(self):
        while self.position < len(DATA):
            self.position += 1
            yield DATA[self.position - 1]
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Sampler(Stream):
    def __iter__(self):
        return (self.position - 1 for _ in super().__iter__())

    def __len__(self):
        return len(DATA)


class Shifted(Stream):
    """Its state is no position in the epoch: training changes it, and the next epoch's order depends on it."""

    def __iter__(self):
        return iter([(index + self.position) % len(DATA) for index in range(len(DATA))])


class Loader(Stream):
    def __iter__(self):
        return (row[None] for row in super().__iter__() if self.position % 2)


class Counting(nn.Module):
    def __init__(self):
        super().__init__()
        self.stepper = Stepper()

    def forward(self, x):
        self.stepper.step()
        return x * (1 + 1 / self.stepper.count)

    def get_extra_state(self):
        return self.stepper.state_dict()

    def set_extra_state(self, state):
        self.stepper.load_state_dict(state)


LOADERS = {
    "plain": lambda: DataLoader(DATA, 2, shuffle=True),
    "stateful": lambda: StatefulDataLoader(DATA, 2, shuffle=True),
    "stream": lambda: DataLoader(Stream(), 2),
    "stateful_stream": lambda: StatefulDataLoader(Stream(), 2),
    "sampler": lambda: DataLoader(DATA, 2, sampler=Sampler()),
    "own": Loader,
    "weighted": lambda: DataLoader(DATA, 2, sampler=Shifted()),
}


def build(loader):
    model = make_model().append(Counting())
    optimizer = torch.optim.Adam(model.parameters())
    return SimpleNamespace(
        model=model,
        optimizer=optimizer,
        loader=LOADERS[loader](),
        scheduler=torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5),
        stepper=Stepper(),
        noise=torch.Generator().manual_seed(1),
        host=np.random.default_rng(2),
        totals={"sum": [0.0]},
    )


def train_step(run, batch):
    run.totals["sum"][0] += torch.rand((), generator=run.noise).item() + run.host.random() + random.random()
    run.stepper.step()
    if isinstance(sampler := getattr(run.loader, "sampler", None), Shifted):
        sampler.position += 3 + run.stepper.count
    update(run.model, run.optimizer, batch * run.stepper.count + run.totals["sum"][0])
    run.scheduler.step()


def epochs_of(loader):
    while True:
        yield from loader


def launch(daemon, job, loader, way, twice, stop):
    random.seed(0)
    run = build(loader)
    if job is None:
        for batch in islice(epochs_of(run.loader), stop):
            train_step(run, batch)
        return weights(run.model)
    extra = {name: getattr(run, name) for name in ("scheduler", "stepper", "noise", "host", "totals")} | twice(run)
    options = {"dataloader": run.loader} if way == "attached" else {}
    with attach(daemon, job, run.model, run.optimizer, extra=extra, strict=True, **options) as ckpt:
        start = ckpt.resume()
        batches = {"batches": lambda data: ckpt.batches(data, 9), "iterate": ckpt.iterate, "attached": epochs_of}[way]
        for batch in islice(batches(run.loader), stop - start):
            train_step(run, batch)
            ckpt.step()
        ckpt.save(durable=False)
    return weights(run.model)


def assert_exact(daemon, loader, way, twice):
    job = uuid4().hex
    for stop in (2, 4, 7, STEPS):
        resumed = launch(daemon, job, loader, way, twice, stop)
    assert resumed == launch(daemon, None, loader, way, twice, STEPS)


OBJECTS = {
    "two_names": lambda run: {f"{name}2": vars(run)[name] for name in ("scheduler", "stepper", "noise", "totals")},
    "in_a_dict": lambda run: {"all": {"a": [run.stepper, run.stepper], "b": run.scheduler, "c": (run.noise, run.host)}},
    "in_a_trainer": lambda run: {"trainer": Trainer(stepper=run.stepper, scheduler=run.scheduler, noise=run.noise)},
    "submodule": lambda run: {"head": run.model[2], "counting": run.model[3]},
    "nested_model": lambda run: {"parts": {"model": run.model}},
    "whole_trainer": lambda run: {"trainer": Trainer(model=run.model, optimizer=run.optimizer)},
    "extra_state": lambda run: {"inner": run.model[3].stepper},
}


@pytest.mark.sample(3)
@pytest.mark.parametrize("twice", OBJECTS)
def test_objects(daemon, twice):
    assert_exact(daemon, "plain", "batches", OBJECTS[twice])


def test_a_dict_stays_the_item_of_another(daemon):
    job = uuid4().hex
    for steps in (1, 2):
        model, totals = make_model(), {"steps": 0}
        state = {"metrics": {"totals": totals}}
        with attach(daemon, job, model, [], extra={"totals": totals, "state": state}) as ckpt:
            ckpt.resume()
            totals["steps"] += 1
            ckpt.step()
            ckpt.save(durable=False)
        assert state == {"metrics": {"totals": {"steps": steps}}}


def test_a_trainer_does_not_round_the_state_of_the_attached_optimizer(daemon):
    job, exact = uuid4().hex, torch.full((1, 1), 1.0001)
    for start in (0, 1):
        model = nn.Linear(1, 1, bias=False).bfloat16()
        optimizer = torch.optim.SGD(model.parameters())
        with attach(daemon, job, model, optimizer, extra={"trainer": Trainer(optimizer=optimizer)}) as ckpt:
            assert ckpt.resume() == start
            assert torch.equal(optimizer.state[model.weight].setdefault("master", exact.clone()).float(), exact)
            optimizer.step()
            ckpt.step()
            ckpt.save(durable=False)


DATA_PARTS = {
    "loader": lambda run: {"loader": run.loader},
    "trainer": lambda run: {"trainer": Trainer(loader=run.loader)},
    "dataset": lambda run: {"dataset": run.loader.dataset},
    "sampler": lambda run: {"sampler": run.loader.sampler},
}
DATA_CASES = [
    ("stateful", "loader", "batches"),
    ("stateful", "trainer", "attached"),
    ("stateful_stream", "trainer", "iterate"),
    ("stateful_stream", "loader", "attached"),
    ("own", "trainer", "batches"),
    ("stream", "dataset", "batches"),
    ("sampler", "sampler", "iterate"),
    ("weighted", "sampler", "batches"),
]


@pytest.mark.sample(3)
@pytest.mark.parametrize(("loader", "part", "way"), DATA_CASES)
def test_data(daemon, loader, part, way):
    assert_exact(daemon, loader, way, DATA_PARTS[part])
