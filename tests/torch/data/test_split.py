"""A job stays on its split, or is stopped with advice that gets it back. Other changes of the data stop nothing."""

import random
import re
from contextlib import closing
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, SubsetRandomSampler, random_split
from torchdata.stateful_dataloader import StatefulDataLoader

import baft_torch
from baft_client.policy import ResumePolicy
from baft_torch._data import split
from baft_torch._data.data import DataState
from baftd.checkpoint.serialization.state_tree import decode
from baftd.errors import FormatError, NotResumable
from scripts.harness.daemon import ROOT
from tests.support.torch_jobs import make_model, update

ARBITRARY = 0x1234_5678_9ABC_DEF0


class Transformed(Dataset):
    def __init__(self, subset):
        self.subset = subset

    def __len__(self):
        return len(self.subset)

    def __getitem__(self, index):
        return self.subset[index]


def from_torch(total=40):
    return DataLoader(random_split(range(total), [0.8, 0.2])[0], 4, shuffle=True)


def from_numpy():
    return DataLoader(range(40), 4, sampler=SubsetRandomSampler(np.random.permutation(40)[8:]))


def from_python():
    subset = Subset(range(40), sorted(random.sample(range(40), 32)))
    return StatefulDataLoader(ConcatDataset([Transformed(subset)]), 4)


def nested():
    return DataLoader(Subset(Subset(range(40), torch.randperm(40)), range(32)), 4)


def one_call(ckpt, loader):
    return ckpt.batches(loader, 3)


def named(ckpt, loader):
    return ckpt.iterate(loader, name="name")


def by_epoch(ckpt, loader, epochs=3):
    for epoch in range(ckpt.epoch, epochs):
        yield from ckpt.batches(loader(epoch) if callable(loader) else loader, epoch + 1)


def seed_all(seed):
    for seed_one in (torch.manual_seed, np.random.seed, random.seed):
        seed_one(seed)


@pytest.fixture
def launch(daemon, tmp_path, monkeypatch):
    """Return a function that trains up to a step, and returns the batches."""
    monkeypatch.chdir(tmp_path)

    def train(make, seed, steps, loop=one_call, *, job="job", accept=""):
        model = make_model().eval()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        seed_all(seed)
        loader, seen = make(), []
        with baft_torch.attach(model, optimizer, job=job, settings=daemon.dirs.settings(accept=accept)) as ckpt:
            ckpt.resume()
            for batch in loop(ckpt, loader):
                seen.append(batch.tolist())
                update(model, optimizer, torch.ones(3))
                ckpt.step()
                if ckpt.steps == steps:
                    break
        return seen

    return train


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("make", "loop", "stop"),
    [(from_torch, one_call, 3), (from_numpy, named, 11), (from_python, by_epoch, 3), (nested, by_epoch, 8)],
)
def test_another_split_is_stopped_and_the_checkpoint_stays(launch, make, loop, stop):
    expected = launch(make, 1, 20, loop, job="reference")
    seen = launch(make, 1, stop, loop)
    for steps in (stop + 1, 20):
        with pytest.raises(NotResumable, match=r"another 32 of 40 samples.*torch.manual_seed\(1\)"):
            launch(make, 2, 20, loop)
        seen += launch(make, 1, steps, loop)
    assert seen == expected


def test_a_longer_run_of_a_finished_job_is_stopped(launch):
    launch(from_torch, 1, None, partial(by_epoch, epochs=1))
    with pytest.raises(NotResumable, match="other_samples:dataset"):
        launch(from_torch, 2, None, by_epoch)
    assert len(launch(from_torch, 2, None, by_epoch, accept="other_samples")) == 16


@pytest.mark.sample(1)
@pytest.mark.parametrize("has_order", [True, False])
def test_the_error_exports_the_saved_indices(launch, monkeypatch, has_order):
    if not has_order:
        monkeypatch.setattr(split, "MAX_STORED_BYTES", 8)
    expected = launch(from_numpy, 1, 8, job="reference")
    launch(from_numpy, 1, 3)
    with pytest.raises(NotResumable) as stopped:
        launch(from_numpy, 2, 8)
    indices = np.load(re.search(r"np.load\('(.*?)'\)", str(stopped.value))[1])
    seen = launch(lambda: DataLoader(range(40), 4, sampler=SubsetRandomSampler(indices)), 2, 16)
    assert {sample for batch in seen for sample in batch} == {sample for batch in expected for sample in batch}
    assert seen[:5] == expected[3:] or not has_order


def reordered():
    indices = random.Random(0).sample(range(40), 32)
    return DataLoader(Subset(range(40), random.sample(indices, 32)), 4)


def fold(epoch):
    return DataLoader(Subset(range(40), random.Random(epoch).sample(range(40), 32)), 4)


@pytest.mark.parametrize(
    ("first", "second"),
    [(reordered, reordered), (from_torch, partial(from_torch, 50)), (lambda: DataLoader(range(32), 4), from_torch)],
    ids=["order", "appended", "no evidence"],
)
def test_other_changes_are_not_stopped(launch, first, second):
    launch(first, 1, 3)
    assert len(launch(second, 2, 6)) == 3


def test_a_subset_that_is_drawn_for_each_epoch_is_not_stopped(launch):
    for seed, steps in enumerate((3, 5, 11, 13)):
        assert launch(lambda: lambda _: from_torch(), seed, steps, by_epoch)


@pytest.mark.parametrize("make", [lambda: fold, lambda: [fold(epoch) for epoch in range(3)].__getitem__])
def test_the_next_epoch_may_have_another_subset(launch, make):
    seen = launch(make, 1, None, partial(by_epoch, epochs=1))
    seen += launch(make, 1, 11, by_epoch) + launch(make, 1, None, by_epoch)
    assert seen == [batch.tolist() for epoch in range(3) for batch in fold(epoch)]


def test_a_split_that_follows_resume_is_stopped(launch):
    seen = launch(lambda: None, 1, 3, lambda ckpt, _: one_call(ckpt, from_torch()))
    with pytest.raises(NotResumable, match="move it above"):
        launch(lambda: None, 1, 8, lambda ckpt, _: one_call(ckpt, from_torch()))
    assert seen + launch(from_torch, 1, 8) == launch(from_torch, 1, 8, job="reference")


def test_a_new_job_is_stopped_only_if_its_split_is_from_an_arbitrary_seed(launch, monkeypatch):
    def after_a_model():
        torch.nn.Linear(30, 30)
        return from_torch()

    def own_generator():
        return DataLoader(random_split(range(40), [32, 8], torch.Generator().manual_seed(0))[0], 4)

    monkeypatch.setattr(split, "_ARBITRARY_SEED", ARBITRARY)
    monkeypatch.setattr("baft_torch._data.subsets.SEARCHED_DRAWS", 10_000)
    monkeypatch.setattr(np.random, "seed", Mock())  # it takes only 32 bits
    with pytest.raises(NotResumable, match="before torch had a seed"):
        launch(after_a_model, ARBITRARY, 5)
    assert len(launch(after_a_model, 0, 5)) == 5
    assert len(launch(own_generator, ARBITRARY, 5, job="generator")) == 5
    assert len(launch(lambda: lambda _: from_torch(), ARBITRARY, 5, by_epoch, job="epochs")) == 5
    for seed, steps in ((ARBITRARY, 5), (1, 10)):
        assert len(launch(after_a_model, seed, steps, job="accepted", accept="unseeded_split")) == 5


def test_a_large_seed_of_the_script_is_not_arbitrary():
    torch.manual_seed(ARBITRARY)
    assert split._find_arbitrary_seed() is None


def resume_golden(seed, *, world=1, **changes):
    """The file has the state after three batches of `from_torch()`, with seed 1."""
    saved = decode((ROOT / "tests/data/torch/split-v1.bin").read_bytes())
    saved["batch_seek"]["split"].update(changes)
    seed_all(seed)
    with closing(DataState(None, Mock())) as data:
        data.job.launch = split.Launch(policy := ResumePolicy("job", ()), world=world)
        policy.begin({})
        data.load(saved, Mock())
        return next(data.iterate(from_torch(), None, Mock())).tolist()


def test_version_1_loads():
    seed_all(1)
    expected = list(from_torch())[3].tolist()
    assert resume_golden(1) == expected
    assert resume_golden(2, world=2) != expected
    with pytest.raises(FormatError, match="expected version 1, got 2"):
        resume_golden(1, version=2)


def test_a_share_of_the_ranks_is_no_split():
    watch = split.SplitWatch()
    watch.observe(DataLoader(Subset(range(41), torch.randperm(41)[::2])), split.Launch(Mock(), world=4))
    assert watch.record is None


@pytest.mark.full
@pytest.mark.parametrize("front_end", ["lightning", "transformers"])
def test_integrations_stop_another_split(daemon, tmp_path, monkeypatch, front_end):
    pytest.importorskip(front_end)
    from tests.torch.generator import front_ends

    for name, value in daemon.dirs.environ().items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)

    def train(seed, stop):
        seed_all(seed)
        subset, _ = random_split([{"rows": torch.ones(2)}] * 40, [32, 8])
        pipeline = Mock(extra={}, loader=lambda prepare=lambda loader: loader: prepare(DataLoader(subset, 4)))
        run = Mock(job="job", stop=stop, directory=tmp_path, case=Mock(front_end=front_end, epochs=3, batches=8))
        front_ends.train(run, None, pipeline)

    for stop in (3, 8):
        with pytest.raises(front_ends.Failed):
            train(1, stop)
        with pytest.raises(NotResumable, match="another 32 of 40"):
            train(2, None)
    train(1, None)
