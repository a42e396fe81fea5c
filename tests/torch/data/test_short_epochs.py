"""A loop that ends its epochs early trains the batches of a run without baftd, whatever the loader has read ahead."""

import random
import re
from contextlib import suppress
from itertools import product
from uuid import uuid4

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from tests.support import loaders
from tests.support.torch_jobs import attach, make_model, shared_daemon, update

EPOCHS, LENGTH = 4, 5
CRASHES = (LENGTH, LENGTH + 2, 2 * LENGTH, 2 * LENGTH + 1)
PERSISTENT = {"num_workers": 2, "persistent_workers": True}


class Crash(Exception):
    pass


class Shuffled(IterableDataset):
    def __iter__(self):
        return (loaders.sample(index, 0.0) for index in torch.randperm(2 * loaders.BATCHES).tolist())


class Restarting(loaders.StatefulStream):
    """Applies a loaded position to one pass, and otherwise begins at its first sample."""

    start = 0

    def __iter__(self):
        self.index, self.start = self.start, 0
        while self.index < 2 * loaders.BATCHES:
            self.index += 1
            yield loaders.sample(self.index, 0.0)

    def load_state_dict(self, state):
        self.index = self.start = state["index"]


class Continuing(loaders.StatefulStream):
    """Begins a pass where the previous one was left."""

    def __iter__(self):
        while True:
            self.index += 1
            yield loaders.sample(self.index, 0.0)


LOADERS = {
    "stateful_persistent": lambda: loaders.indexed(workers=2, persistent=True, kind=StatefulDataLoader),
    "restarting": lambda: StatefulDataLoader(Restarting(), 2),
    "continuing": lambda: StatefulDataLoader(Continuing(), 2),
    "no_dataloader": Restarting,
    "stateful": lambda: loaders.indexed(kind=StatefulDataLoader),
    "stateful_workers": lambda: loaders.indexed(workers=2, kind=StatefulDataLoader),
    "workers": lambda: loaders.indexed(workers=2),
    "persistent": lambda: loaders.indexed(workers=2, persistent=True),
    "stream": lambda: DataLoader(Shuffled(), 2),
    "stream_persistent": lambda: DataLoader(Shuffled(), 2, **PERSISTENT),
    "continuing_workers": lambda: StatefulDataLoader(Continuing(), 2, num_workers=2),
    "continuing_persistent": lambda: StatefulDataLoader(Continuing(), 2, **PERSISTENT),
}
QUICK = [(name, "break and save") for name in list(LOADERS)[:4]]
CASES = [
    pytest.param(*case, marks=() if case in QUICK else pytest.mark.full)
    for case in product(LOADERS, ("one call", "break", "break and save"))
]


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as running:
        yield running


def build(name):
    model = make_model()
    for seed in (torch.manual_seed, np.random.seed, random.seed):
        seed(0)
    return model, torch.optim.SGD(model.parameters(), 0.01), LOADERS[name]()


def train_step(model, optimizer, batch):
    update(model, optimizer, batch["x"])
    return batch["x"].tolist(), torch.rand(()).item()


def without_baftd(name):
    model, optimizer, loader = build(name)
    steps = []
    for _ in range(EPOCHS):
        for index, batch in enumerate(loader):
            steps.append(train_step(model, optimizer, batch))
            if index == LENGTH - 1:
                break
    return steps


def launch(daemon, job, name, style, steps, crash_at=None):
    """Train, and replace the items of `steps` from the resumed step on."""
    model, optimizer, loader = build(name)
    with suppress(Crash), attach(daemon, job, model, optimizer) as ckpt:
        del steps[ckpt.resume() :]
        for epochs in [EPOCHS] if style == "one call" else range(ckpt.epoch + 1, EPOCHS + 1):
            for batch in ckpt.batches(loader, epochs):
                if ckpt.steps == crash_at:
                    raise Crash
                ckpt._session.settle(10.0)  # no snapshot is skipped because the daemon is slow
                steps.append(train_step(model, optimizer, batch))
                is_last = ckpt.batch_index == LENGTH - 1
                if is_last and style != "break":
                    ckpt.end_epoch()
                ckpt.step()
                if is_last and "break" in style:
                    break
            if style == "break and save":
                ckpt.save(durable=False)


@pytest.mark.sample(2)
@pytest.mark.parametrize(("name", "style"), CASES)
def test_short_epochs_resume_exactly(daemon, name, style, caplog):
    job, steps = uuid4().hex, []
    for crash_at in (*CRASHES, None):
        launch(daemon, job, name, style, steps, crash_at)
    assert steps == without_baftd(name)
    assert not re.search(r"\[(epoch|dataloader)_\w+\]", caplog.text)
