"""A loop whose data would not resume is stopped in its first steps. One that only looks alike trains on."""

from uuid import uuid4

import pytest
import torch
from torch.utils.data import DataLoader, RandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from baftd.errors import NotResumable
from tests.support.torch_jobs import attach, make_model, shared_daemon, update

DATA = torch.arange(60.0).view(20, 3) / 60


@pytest.fixture(scope="module")
def daemon():
    with shared_daemon() as running:
        yield running


def launch(daemon, loop, job=None, **options):
    """Run `loop(ckpt, train)`, and return the step at which it has begun."""
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with attach(daemon, job or uuid4().hex, model, optimizer, **options) as ckpt:
        start = ckpt.resume()
        loop(ckpt, lambda batch: update(model, optimizer, batch))
    return start


def plain(ckpt, train, batches):
    for batch in batches:
        train(batch)
        ckpt.step()


def test_unordered_workers_are_stopped(daemon):
    loader = DataLoader(DATA, num_workers=2, in_order=False)
    with pytest.raises(NotResumable, match=r"in_order=False.*Set it to True"):
        launch(daemon, lambda ckpt, train: plain(ckpt, train, ckpt.batches(loader, 1)))


def test_an_attached_loader_that_loses_its_order_is_stopped(daemon):
    loader = StatefulDataLoader(DATA, sampler=RandomSampler(DATA))
    with pytest.raises(NotResumable, match=r"RandomSampler has no state_dict.*ckpt.batches"):
        launch(daemon, lambda ckpt, train: plain(ckpt, train, loader), dataloader=loader)


def test_an_attached_sampler_with_its_own_generator_is_not_stopped(daemon):
    loader = StatefulDataLoader(DATA, sampler=RandomSampler(DATA, generator=torch.Generator().manual_seed(0)))
    assert launch(daemon, lambda ckpt, train: plain(ckpt, train, loader), dataloader=loader) == 0


def fetching_after_the_update(ckpt, train):
    batches = ckpt.iterate(DataLoader(DATA))
    batch = next(batches)
    for _ in range(8):
        train(batch)
        batch = next(batches)
        ckpt.step()


def prefetching(ckpt, train):
    def prefetch(batches):
        current = next(batches)
        for following in batches:
            yield current
            current = following
        yield current

    plain(ckpt, train, prefetch(ckpt.batches(DataLoader(DATA), 1)))


@pytest.mark.parametrize("loop", [fetching_after_the_update, prefetching])
def test_a_loop_that_reads_ahead_is_stopped_without_a_checkpoint(daemon, loop):
    job = uuid4().hex
    with pytest.raises(NotResumable, match=r"(?s)the first step took 2 batches.*loader_not_saved:read_ahead"):
        launch(daemon, loop, job)
    assert launch(daemon, lambda ckpt, train: plain(ckpt, train, ckpt.batches(DataLoader(DATA), 1)), job) == 0


def longer_first_accumulation(ckpt, train):
    for batch in ckpt.batches(DataLoader(DATA), 1):
        if ckpt.batch_index and ckpt.batch_index % 2 == 0:
            train(batch)
            ckpt.step()


def skipping_a_bad_batch(ckpt, train):
    batches = ckpt.iterate(DataLoader(DATA))
    for _ in range(8):
        batch = next(batches)
        while not batch.all():
            batch = next(batches)
        train(batch)
        ckpt.step()


@pytest.mark.parametrize("loop", [longer_first_accumulation, skipping_a_bad_batch])
def test_a_longer_first_step_is_no_evidence(daemon, loop):
    job = uuid4().hex
    launch(daemon, loop, job)
    assert launch(daemon, lambda *_: None, job) >= 8
