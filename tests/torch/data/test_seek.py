"""An indexed dataset skips its trained batches where that is exact, and is replayed where it is not."""

from __future__ import annotations

import itertools
import subprocess
import sys
import time
from collections import OrderedDict
from contextlib import closing
from typing import ClassVar

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, _DatasetKind, default_collate
from torch.utils.data._utils.pin_memory import pin_memory
from torch.utils.data.dataloader import _BaseDataLoaderIter
from torchdata.stateful_dataloader import StatefulDataLoader

from baft_torch._data import fetcher
from baft_torch._data.data import DataState
from baft_torch._data.digest import quick_digest
from baftd.checkpoint.serialization.state_tree import decode
from baftd.errors import FormatError, UsageError
from scripts.harness.daemon import ROOT
from tests.support import loaders
from tests.support.loader_attempts import SHARED, Result, make_batches_slow, resume, train
from tests.support.loaders import Rows, Wrapper, indexed

GOLDEN = ROOT / "tests/data/torch/loader-seek-v1.bin"
"""The data position after 45 batches of `golden_loader()`, with an evaluation of `validation()` before every tenth."""


class ShardCache(Rows):
    """Keeps the key of its latest shard, and several decoded ones."""

    baft_state: ClassVar = {"current": "cache", "shards": "cache"}

    def __init__(self):
        super().__init__()
        self.current, self.shards = -1, OrderedDict()

    def __getitem__(self, index):
        if index // 4 != self.current:
            self.current = index // 4
            self.shards[self.current] = float(self.current)
        return loaders.sample(index, self.shards[self.current])


class GrowingCache(Rows):
    """Its counter is the size of its cache, so restoring the counter alone would yield zeros in the next epoch."""

    def __init__(self):
        super().__init__()
        self.cached, self.values = 0, torch.zeros(len(self))

    def __getitem__(self, index):
        if index >= self.cached:
            self.values[index], self.cached = index + 1, self.cached + 1
        return loaders.sample(index, float(self.values[index]))


class Periodic:
    """Affects too few batches for a digest to notice."""

    def __init__(self):
        self.phase = 0

    def __call__(self):
        self.phase = (self.phase + 1) % 23
        return float(self.phase == 0)


class DrawsFromIterator:
    def __init__(self):
        self.indices = itertools.cycle(range(48))

    def __iter__(self):
        return itertools.islice(self.indices, 48)


class ShufflesInPlace:
    def __init__(self):
        self.indices, self.rng, self.passes = np.arange(48), np.random.default_rng(0), 0

    def __len__(self):
        return len(self.indices)

    def __iter__(self):
        self.rng.shuffle(self.indices)
        self.passes += 1
        return iter(np.roll(self.indices, self.passes).tolist())


class Counting(Wrapper):
    def __iter__(self):
        count = 0
        for batch in self.loader:
            count += 1  # noqa: SIM113
            yield {"x": batch["x"] + (count == 23)}


class Reordering(Wrapper):
    """Holds back its largest batch so far."""

    def __iter__(self):
        held = []
        for batch in self.loader:
            held.append(batch)
            held.sort(key=lambda each: float(each["x"].sum()))
            if len(held) > 1:
                yield held.pop(0)
        yield from held


class Filtering(Wrapper):
    def __iter__(self):
        return (batch for batch in self.loader if batch["x"][0, 0] > 0.05)


class Plain(IterableDataset):
    def __iter__(self):
        return (loaders.sample(index, 0.0) for index in range(48))


def from_iterator():
    numbers = itertools.count()
    return indexed(lambda: float(next(numbers)))


SEEKS = {
    "global_rngs": indexed,
    "module_generator": lambda: indexed(lambda: SHARED.random() if SHARED.random() < 0.1 else 0.0),
    "counter": lambda: indexed(loaders.Counter()),
    "collator": lambda: indexed(collate_fn=loaders.Masking()),
    "cache": lambda: DataLoader(ShardCache(), 2, shuffle=True),
    "self_iterating": lambda: loaders.SelfIterating(indexed()),
    "nested_prefetchers": lambda: loaders.Erasing(loaders.Erasing(indexed())),
}
REPLAYS = {
    "history": (lambda: indexed(loaders.History()), "dataset.noise.seen"),
    "periodic": (lambda: indexed(Periodic()), "dataset.noise.phase"),
    "growing_cache": (lambda: DataLoader(GrowingCache(), 2), "dataset.values"),
    "iterator": (from_iterator, "dataset.noise.numbers"),
    "sampler_with_state": (lambda: DataLoader(Rows(loaders.History()), 2, sampler=ShufflesInPlace()), "noise.seen"),
    "sampler_with_iterator": (lambda: DataLoader(Rows(float), 2, sampler=DrawsFromIterator()), "sampler.indices"),
    "counting": (lambda: Counting(indexed(float)), "Counting counts its batches"),
    "limited": (lambda: loaders.Limited(indexed(float, batches=30)), "with islice"),
    "reordering": (lambda: Reordering(indexed(float)), "Reordering keeps batches in a list"),
    "filtering": (lambda: Filtering(indexed(float)), "Filtering drops"),
    "stream": (lambda: DataLoader(Plain(), 2), "StatefulDataLoader"),
}


@pytest.fixture
def slow_batches(monkeypatch):
    make_batches_slow(monkeypatch)


@pytest.mark.parametrize("stop", [1, 20, 24, 26, 45])
@pytest.mark.parametrize("kind", SEEKS)
def test_seek_reads_a_bounded_number_of_batches(kind, stop):
    resumed = resume(SEEKS[kind], stop)
    assert (resumed.reads <= 8, resumed.warnings) == (True, "")


@pytest.mark.parametrize("kind", REPLAYS)
def test_replay_remains_exact_and_is_announced_in_the_first_run(kind, slow_batches):
    make, reason = REPLAYS[kind]
    assert resume(make).reads > 20
    assert train(make, 5).warnings == ""
    (warning,) = train(make, 24).warnings.splitlines()
    assert warning.startswith("slow_replay")
    assert reason in warning


@pytest.mark.parametrize("kind", SEEKS)
def test_loader_that_seeks_is_not_warned_about(kind, slow_batches):
    assert train(SEEKS[kind], 48).warnings == ""


@pytest.mark.slow
def test_estimate_includes_the_time_that_workers_hide(monkeypatch):
    monkeypatch.setattr(fetcher, "perf_counter", itertools.count(0, 10).__next__)
    warned = ["slow_replay" in train(lambda: DataLoader(Plain(), 2, num_workers=2), n).warnings for n in (11, 13)]
    assert warned == [False, True]


def test_irreproducible_dataset_keeps_its_order_without_a_useless_replay():
    def make():
        return indexed(lambda: np.random.default_rng().random())

    resumed = train(make, 24, train(make, 20).saved)
    assert indices(resumed.seen) == indices(train(make, 24).seen[20:])
    assert (resumed.reads <= 8, "did not reproduce the first batch" in resumed.warnings) == (True, True)


@pytest.mark.slow
def test_timestamp_in_the_batches_does_not_cost_the_workers_their_rng_state():
    def make():
        return indexed(workers=1, collate_fn=lambda rows: {**default_collate(rows), "loaded_at": time.time()})

    resumed = train(make, 24, train(make, 20).saved)
    assert (resumed.seen, resumed.reads < 15) == (train(make, 24).seen[20:], True)


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_generator_that_the_step_shares_with_the_dataset_continues_after_both(kind):
    resumed = resume(lambda: indexed(lambda: 2 * SHARED.random(), kind=kind), before_step=lambda: draw_shared)
    assert len(resumed.seen) == 40


def draw_shared(_):
    return SHARED.random()


def test_pinning_reaches_the_batch_inside_a_workers_result():
    class Batch:
        def pin_memory(self):
            return "pinned"

    record = fetcher.Record(0, b"state", 1, 0.0)
    pinned = pin_memory(fetcher.Loaded({"x": Batch()}, record))
    assert (type(pinned), *pinned) == (fetcher.Loaded, {"x": "pinned"}, record)


class CountsFromClassDefault(loaders.Counter):
    calls = 0

    def __init__(self):
        pass


class CountsLazily:
    def __call__(self):
        self.calls = getattr(self, "calls", 0) + 1
        return float(self.calls > 44)


class CountsInSlots:
    __slots__ = ("calls",)
    __init__, __call__ = loaders.Counter.__init__, loaders.Counter.__call__


def counts_with_iterator():
    calls = itertools.count()
    return lambda: float(next(calls) > 44)


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("noise", [CountsFromClassDefault, CountsLazily, CountsInSlots, counts_with_iterator])
def test_count_that_has_no_effect_on_the_verified_batch_is_kept(noise, workers):
    resumed = resume(lambda: indexed(noise(), workers), steps=24)
    assert (resumed.reads > 20) == (noise is counts_with_iterator)


class DrawsEachBatch:
    def __iter__(self):
        return (torch.randperm(48)[:2].tolist() for _ in range(24))


@pytest.mark.slow
def test_sampler_that_shares_an_rng_with_the_step_is_reported_if_workers_read_ahead():
    def make(workers=0):
        return DataLoader(Rows(), batch_sampler=DrawsEachBatch(), num_workers=workers)

    resume(make)
    warnings = train(lambda: make(1), 24, train(lambda: make(1), 20).saved).warnings
    assert "dataloader_inexact: reading the epoch again" in warnings


def indices(seen):
    return [[row[0] for row in batch] for batch, *_ in seen]


def test_resharded_position_is_not_replayed():
    resumed = train(indexed, 24, train(indexed, 20).saved, reshard="the data-parallel degree changed")
    assert (indices(resumed.seen), resumed.reads) == (indices(train(indexed, 24).seen[20:]), 3)


@pytest.mark.slow
@pytest.mark.parametrize("noise", [float, loaders.global_noise])
def test_changed_number_of_workers_keeps_the_order(noise):
    resumed = train(lambda: indexed(noise, 1), 24, train(lambda: indexed(noise, 2), 21).saved)
    assert indices(resumed.seen) == indices(train(lambda: indexed(noise), 24).seen[21:])
    assert (resumed.reads < 18, "num_workers has changed" in resumed.warnings) == (True, noise is not float)


@pytest.mark.slow
def test_position_from_an_older_release_is_replayed_once():
    def make():
        return indexed(workers=1)

    saved = train(make, 18).saved
    del saved["batch_seek"]
    second = train(make, 20, saved)
    third = train(make, 24, second.saved)
    assert second.seen + third.seen == train(make, 24).seen[18:]
    assert (second.reads > 18, third.reads < 6) == (True, True)


def seek_with_spawned_workers():
    resumed = resume(lambda: indexed(workers=1, multiprocessing_context="spawn"), steps=23)
    print(resumed.saved["batch_seek"]["mark"]["index"], resumed.warnings)


@pytest.mark.slow
@pytest.mark.full
def test_spawned_workers_seek():
    code = "from tests.torch.data.test_seek import *; seek_with_spawned_workers()"  # spawning leaves a helper process
    assert subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True, timeout=120).split() == ["23"]


def validation(*, kept=True, limit=None):
    def make():
        return indexed(workers=1, persistent=True, batches=2 if limit is None else 8)

    current = [make() if kept else None]

    def evaluate(step):
        if step % 10 != 9:
            return None
        if not kept:
            current[0] = make()
        values = [batch["x"].tolist() for batch in itertools.islice(current[0], limit)]
        return values if limit is None else None

    return evaluate


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stop", "options"), [(5, {}), (10, {}), (15, {}), (10, {"kept": False}), (15, {"kept": False}), (15, {"limit": 2})]
)
def test_persistent_validation_workers_draw_their_seed_as_often_as_without_a_restart(stop, options):
    assert resume(indexed, stop, 32, before_step=lambda: validation(**options)).warnings == ""


@pytest.mark.slow
def test_iterator_may_outlive_its_loader():
    with closing(DataState(None, pytest.fail)) as data:
        data.resumed(0)
        iterator = iter(DataLoader(range(4), num_workers=1, persistent_workers=True))
        assert [int(batch) for batch in iterator] == [0, 1, 2, 3]
        assert data.state() == {}


def golden_loader():
    return loaders.Erasing(indexed(loaders.OwnGenerators(), 1, persistent=True))


@pytest.mark.slow
def test_version_1_loads():
    saved = decode(GOLDEN.read_bytes())
    resumed = train(golden_loader, 60, saved, before_step=validation)
    assert resumed.seen == train(golden_loader, 60, before_step=validation).seen[45:]
    assert (resumed.reads < 10, resumed.warnings) == (True, "")
    with pytest.raises(FormatError, match="expected version 1 to 2, got 3"):
        train(golden_loader, 60, {**saved, "batch_seek": {"version": 3}})


def test_second_iterator_in_the_middle_of_a_pass_is_not_recorded():
    loader = indexed()
    resumed = resume(lambda: loader, before_step=lambda: lambda step: step == 19 and len(list(loader)))
    assert resumed.reads == 3


def test_iterator_that_does_not_start_again_is_refused():
    class Once(loaders.SelfIterating):
        def __iter__(self):
            return self if "ahead" in vars(self) else super().__iter__()

    with pytest.raises(UsageError, match="no batch for a second epoch"):
        train(lambda: Once(indexed()), 30)


def test_closing_removes_the_patches():
    before = (_DatasetKind.create_fetcher, _BaseDataLoaderIter.__init__, DataLoader.__init__)
    train(indexed, 2)
    assert (_DatasetKind.create_fetcher, _BaseDataLoaderIter.__init__, DataLoader.__init__) == before


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.float32])
def test_quick_digest_covers_every_sample_of_a_large_batch(dtype):
    images = torch.zeros(32, 3, 32, 32, dtype=dtype)
    digests = {quick_digest(Result([images.index_fill(0, torch.tensor(i), 1)], 0, "", {})) for i in range(32)}
    assert len(digests - {None, quick_digest(Result([images], 0, "", {}))}) == 32
    assert [quick_digest(each) for each in (object(), images.to("meta"), torch.eye(2).to_sparse())] == [None] * 3
