"""A loader or sampler that shuffles with a generator of its own resumes as a run without baftd goes on."""

import random
from contextlib import closing
from unittest.mock import Mock
from uuid import uuid4

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

from baft_torch._data.data import DataState
from baftd.checkpoint.serialization.state_tree import decode
from scripts.harness.daemon import ROOT
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights

DATA = torch.arange(24.0).view(8, 3) / 24
BATCHES = 4
EPOCHS = 4
GENERATORS = {
    "python": random.Random,
    "numpy": np.random.default_rng,
    "torch": lambda seed: torch.Generator().manual_seed(seed),
}


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as running:
        yield running


def draw(generator):
    if isinstance(generator, torch.Generator):
        return torch.rand((), generator=generator).item()
    return generator.random()


class Sampler:
    def __init__(self, kind, seed, *, replaces=False):
        self.create = GENERATORS[kind]
        self.rng = self.create(seed)
        self.replaces = replaces

    def __len__(self):
        return len(DATA)

    def __iter__(self):
        if self.replaces:  # as the loader of fastai does
            self.rng = self.create(int(draw(self.rng) * 1e9))
        yield from sorted(range(len(DATA)), key=lambda _: draw(self.rng))


class Loader(Sampler):
    def __len__(self):
        return BATCHES

    def __iter__(self):
        yield from DATA[list(super().__iter__())].split(2)


LOADERS = {
    "loader": Loader,
    "replacing_loader": lambda kind, seed: Loader(kind, seed, replaces=True),
    "sampler": lambda kind, seed: DataLoader(DATA, 2, sampler=Sampler(kind, seed)),
    "argument": lambda kind, seed: DataLoader(DATA, 2, shuffle=True, generator=GENERATORS[kind](seed)),
}
CASES = [(holder, kind) for holder in LOADERS for kind in GENERATORS if holder != "argument" or kind == "torch"]


@pytest.mark.sample(3)
@pytest.mark.parametrize("is_seeded_per_epoch", [False, True])
@pytest.mark.parametrize(("holder", "kind"), CASES)
def test_it_resumes_inside_and_between_epochs(daemon, caplog, holder, kind, is_seeded_per_epoch):
    def build():
        model = make_model()
        return model, torch.optim.Adam(model.parameters()), LOADERS[holder](kind, 0)

    def launch(stop):
        model, optimizer, loader = build()
        with attach(daemon, job, model, optimizer) as ckpt:
            ckpt.resume()
            for epoch in range(ckpt.epoch, EPOCHS):
                if is_seeded_per_epoch:
                    loader = LOADERS[holder](kind, epoch)
                for batch in ckpt.batches(loader, epoch + 1):
                    update(model, optimizer, batch)
                    ckpt.step()
                    if stop == ("step", ckpt.steps):
                        return ckpt.save(durable=False)
                if stop == ("epoch", epoch):
                    return ckpt.save(durable=False)
        return weights(model)

    model, optimizer, loader = build()
    for epoch in range(EPOCHS):
        for batch in LOADERS[holder](kind, epoch) if is_seeded_per_epoch else loader:
            update(model, optimizer, batch)

    job = uuid4().hex
    for stop in [("epoch", 0), ("step", BATCHES + 2), ("step", 2 * BATCHES), ("epoch", 2), ("step", 3 * BATCHES + 1)]:
        launch(stop)
    assert launch(None) == weights(model)
    assert "dataloader_" not in caplog.text


def reseed(loader, kind):
    holder = getattr(loader, "sampler", loader)
    generator = getattr(holder, "rng", None) or loader.generator
    if kind == "numpy":
        generator.bit_generator.state = GENERATORS[kind](0).bit_generator.state
    else:
        (generator.seed if kind == "python" else generator.manual_seed)(0)


def train_with_one_seed(daemon, holder, kind, form, stops):
    """Return the weights of a job that is saved after the epochs in `stops`, and those of a run without baftd."""

    def loader_for_epoch(loader):
        if form == "reseeded":
            reseed(loader, kind)
        return LOADERS[holder](kind, 0) if form == "new for each epoch" else loader

    def launch(stop):
        model = make_model()
        optimizer = torch.optim.Adam(model.parameters())
        loader = LOADERS[holder](kind, 0) if form == "reseeded" else None
        with attach(daemon, job, model, optimizer) as ckpt:
            ckpt.resume()
            if form == "after resume()":
                loader = LOADERS[holder](kind, 0)
            epochs = range(ckpt.epoch, EPOCHS)
            if form == "after ckpt.epoch":
                loader = LOADERS[holder](kind, 0)
            for epoch in epochs:
                for batch in ckpt.batches(loader_for_epoch(loader), epoch + 1):
                    update(model, optimizer, batch)
                    ckpt.step()
                if epoch == stop:
                    return ckpt.save(durable=False)
        return weights(model)

    def run_without_baftd():
        model = make_model()
        optimizer, loader = torch.optim.Adam(model.parameters()), LOADERS[holder](kind, 0)
        for _ in range(EPOCHS):
            for batch in loader_for_epoch(loader):
                update(model, optimizer, batch)
        return weights(model)

    job = uuid4().hex
    for stop in stops:
        launch(stop)
    return launch(None), run_without_baftd()


def is_undecidable(holder, form):
    """After the first epoch, nothing shows whether a loader that appears inside the loop is new for each epoch."""
    return form == ("new for each epoch" if holder == "argument" else "after ckpt.epoch")


@pytest.mark.sample(3)
@pytest.mark.parametrize("form", ["reseeded", "new for each epoch", "after resume()", "after ckpt.epoch"])
@pytest.mark.parametrize(("holder", "kind"), CASES)
def test_one_seed_is_used_once_or_for_each_epoch(daemon, caplog, holder, kind, form):
    stops = [1, 2] if is_undecidable(holder, form) else [0, 1, 2]
    resumed, expected = train_with_one_seed(daemon, holder, kind, form, stops)
    assert resumed == expected
    assert "dataloader_" not in caplog.text


@pytest.mark.parametrize(("holder", "form"), [("argument", "new for each epoch"), ("sampler", "after ckpt.epoch")])
def test_another_order_after_the_first_epoch_is_reported(daemon, caplog, holder, form):
    resumed, expected = train_with_one_seed(daemon, holder, "torch", form, [0])
    assert resumed != expected
    assert "Create the loader once, before resume()" in caplog.text


def train_in_launches(daemon, prepare, *, is_seeded, stops_inside=False, is_late=False):
    """Return the weights of a job that is restarted after or inside every epoch, and those of a run without baftd.

    `prepare` is the script's set-up. It gets a number that differs at every start, and returns a function that gives
    each epoch its loader. `is_seeded` is whether the global seed is the same at every start. If `is_late`, the
    set-up follows `resume()`.
    """

    def build(start):
        model = make_model(0 if is_seeded else start)
        return model, torch.optim.Adam(model.parameters())

    def launch(last_epoch):
        stop = last_epoch * BATCHES + 2 if stops_inside else None
        model, optimizer = build(start=last_epoch)
        loader_for = None if is_late else prepare(100 + last_epoch)
        with attach(daemon, job, model, optimizer) as ckpt:
            ckpt.resume()
            loader_for = loader_for or prepare(100 + last_epoch)
            while ckpt.epoch < min(last_epoch + 1, EPOCHS):
                for batch in ckpt.batches(loader_for(ckpt.epoch), ckpt.epoch + 1):
                    update(model, optimizer, batch)
                    ckpt.step()
                    if ckpt.steps == stop:
                        return ckpt.save(durable=False)
            ckpt.save(durable=False)
        return weights(model)

    def run_without_baftd():
        model, optimizer = build(start=0)
        loader_for = prepare(100)
        for epoch in range(EPOCHS):
            for batch in loader_for(epoch):
                update(model, optimizer, batch)
        return weights(model)

    job = uuid4().hex
    return [launch(epoch) for epoch in range(EPOCHS + stops_inside)][-1], run_without_baftd()


def in_turn(*loaders):
    """Give each epoch the next loader, and all remaining epochs the last."""
    return lambda epoch: loaders[min(epoch, len(loaders) - 1)]


def alternating(*loaders):
    return lambda epoch: loaders[epoch % len(loaders)]


def sampled(seed, kind="torch"):
    return LOADERS["sampler"](kind, seed)


def seeded_by(seed_of, loader_for):
    def seed_loader(epoch):
        loader = loader_for(epoch)
        loader.sampler.rng.manual_seed(seed_of(epoch))
        return loader

    return seed_loader


def after_a_temporary_loader(loader):
    return lambda epoch: loader if epoch else sampled(0)


SCRIPTS = {
    "torchdata": lambda _: in_turn(StatefulDataLoader(DATA, 2, shuffle=True)),
    "new torchdata for each epoch": lambda _: lambda _: StatefulDataLoader(DATA, 2, shuffle=True),
    "random argument": lambda entropy: in_turn(LOADERS["argument"]("torch", entropy)),
    "random sampler": lambda entropy: in_turn(sampled(entropy, "numpy")),
    "random loader": lambda entropy: in_turn(LOADERS["loader"]("python", entropy)),
    "random replacing loader": lambda entropy: in_turn(LOADERS["replacing_loader"]("python", entropy)),
    "random, but seeded for each epoch": lambda entropy: seeded_by(int, in_turn(sampled(entropy))),
    "created with the second epoch's seed": lambda _: seeded_by(int, in_turn(sampled(1))),
    "one for each epoch": lambda _: in_turn(*map(sampled, range(EPOCHS))),
    "new for each epoch": lambda _: sampled,
    "second phase": lambda _: in_turn(sampled(0, "numpy"), sampled(1, "numpy")),
    "second phase as an argument": lambda _: in_turn(*(LOADERS["argument"]("torch", seed) for seed in (0, 1))),
    "second phase with one order": lambda _: seeded_by(lambda epoch: min(epoch, 1), in_turn(sampled(0), sampled(1))),
    "first phase created in the loop": lambda _: after_a_temporary_loader(sampled(1)),
    "two phases with one seed": lambda _: in_turn(sampled(0), sampled(0)),
    "two phases with one seed as an argument": lambda _: in_turn(*(LOADERS["argument"]("torch", 0) for _ in "ab")),
    "second phase with the same seed after two epochs": lambda _: in_turn(*[sampled(0)] * 2, sampled(0)),
    "one for each epoch with one seed": lambda _: in_turn(*(sampled(0) for _ in range(EPOCHS))),
    "alternating": lambda _: alternating(sampled(0, "numpy"), sampled(1, "numpy")),
    "alternating as an argument": lambda _: alternating(*(LOADERS["argument"]("torch", seed) for seed in (0, 1))),
    "alternating and replacing": lambda _: alternating(*(LOADERS["replacing_loader"]("python", 0) for _ in "ab")),
}


@pytest.mark.sample(11)
@pytest.mark.parametrize("is_seeded", [True, False])
@pytest.mark.parametrize("script", SCRIPTS)
def test_the_order_continues_between_epochs(daemon, caplog, script, is_seeded):
    resumed, expected = train_in_launches(daemon, SCRIPTS[script], is_seeded=is_seeded)
    assert resumed == expected
    assert "dataloader_" not in caplog.text


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.sample("torchdata", "random sampler", "two phases with one seed", "new for each epoch")
def test_loaders_may_be_created_after_resume(daemon, caplog, script):
    resumed, expected = train_in_launches(daemon, SCRIPTS[script], is_seeded=True, is_late=True)
    assert resumed == expected
    assert "dataloader_" not in caplog.text


def in_a_loop(train, start, stop):
    for epoch in range(start, stop):
        train(epoch)


def in_a_comprehension(train, start, stop):
    return [train(epoch) for epoch in range(start, stop)]


def in_a_condition(train, start, stop):
    while train(start) < stop:
        start += 1


def in_sequence(train, start, stop):
    if start <= 0 < stop:
        train(0)
    if start <= 1 < stop:
        train(1)


@pytest.mark.parametrize("run", [in_a_loop, in_a_comprehension, in_a_condition, in_sequence])
def test_a_loader_for_an_epoch_that_the_script_counts_keeps_its_seed(daemon, run):
    def launch(stop):
        def train(epoch):
            loader = sampled(epoch)
            for batch in ckpt.batches(loader, ckpt.epoch + 1):
                seen.append(batch)
                update(model, optimizer, batch)
                ckpt.step()
            return epoch + 1

        model = make_model()
        optimizer = torch.optim.Adam(model.parameters())
        with attach(daemon, job, model, optimizer) as ckpt:
            ckpt.resume()
            run(train, ckpt.steps // BATCHES, stop)
            ckpt.save(durable=False)

    job, seen = uuid4().hex, []
    launch(1)
    launch(2)
    assert torch.equal(torch.cat(seen), torch.cat([*sampled(0), *sampled(1)]))


@pytest.mark.parametrize("script", [name for name in SCRIPTS if name.startswith("alternating")])
def test_a_loader_that_waits_for_its_turn_continues_its_order(daemon, caplog, script):
    resumed, expected = train_in_launches(daemon, SCRIPTS[script], is_seeded=True, stops_inside=True)
    assert resumed == expected
    assert "dataloader_" not in caplog.text


@pytest.mark.parametrize("kind", GENERATORS)
def test_the_stored_record_loads(kind):
    """For each kind, the file has the state after five batches of `Loader(kind, 0)`."""
    saved = decode((ROOT / "tests/data/torch/loader-order.bin").read_bytes())[kind]
    loader = Loader(kind, 0)
    expected = [*loader, *loader][BATCHES + 1]
    with closing(DataState(None, Mock())) as data:
        data.load(saved, Mock())
        assert torch.equal(next(data.iterate(Loader(kind, 0), None, Mock())), expected)


def test_the_stored_names_are_recognized():
    """The file has the state of a function with these names, after one pass over each of its loaders."""
    saved = decode((ROOT / "tests/data/torch/loader-order.bin").read_bytes())["prepared"]
    loaders = [Loader("numpy", seed) for seed in (0, 1)]
    with closing(DataState(None, Mock())) as data:
        data.job.generators.begin()
        data.load(saved, Mock())
    for seed, restored in enumerate(loaders):
        trained = Loader("numpy", seed)
        list(trained)
        assert draw(restored.rng) == draw(trained.rng)
