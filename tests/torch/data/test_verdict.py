"""A resume seeks only if loading has changed nothing that a checkpoint omits."""

from __future__ import annotations

import functools
import itertools
import logging
import mmap
import multiprocessing
import random
import re
import sys
import types
import weakref
from collections import OrderedDict, deque
from contextlib import ExitStack, closing
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    IterableDataset,
    Subset,
    TensorDataset,
    _DatasetKind,
    default_collate,
)
from torchdata.stateful_dataloader import StatefulDataLoader

from baft_torch._data import wrappers
from baft_torch._data.changes import inventory, watch
from baft_torch._data.data import DataState
from baftd.checkpoint.serialization.state_tree import decode
from baftd.errors import UsageError
from scripts.harness.daemon import ROOT
from tests.support import loaders
from tests.support.loader_attempts import make_batches_slow, resume, train, without_baftd

GOLDEN = ROOT / "tests/data/torch/loader-seek-v2.bin"
"""The data position after 20 batches of `rare("attribute")`, each of which took 10 seconds."""
WRITTEN_AT, READ_AT = 21, 45
"""Samples of batches 10 and 22. A resume after batch 20 compares neither."""


class Rare(loaders.Rows):
    """Changes its state once, and uses it once."""

    def __init__(self, state, write, read):
        super().__init__()
        self.state, self.write, self.read = state, write, read

    def __getitem__(self, index):
        if index == WRITTEN_AT:
            self.write(self.state)
        return loaders.sample(index, float(self.read(self.state)) if index == READ_AT else 0.0)


@dataclass
class Item:
    label: int = 0


class Slotted:
    __slots__ = ("label",)


def labeled(state, owner=lambda state: state):
    return state, lambda state: setattr(owner(state), "label", 1), lambda state: getattr(owner(state), "label", 0)


def at(state, key, view=lambda state: state):
    return state, lambda state: view(state).__setitem__(key, 1), lambda state: view(state)[key]


def in_closure():
    label = 0

    def write(_):
        nonlocal label
        label = 1

    return None, write, lambda _: label


def in_module(path):
    module = types.ModuleType("labels")
    module.__file__ = path
    exec("SEEN = []\ndef write(_): SEEN.append(1)\ndef read(_): return len(SEEN)", vars(module))
    return None, module.write, module.read


def in_default():
    def count(state, seen=[]):  # noqa: B006
        seen.append(state)
        return len(seen)

    return None, count, count


STATES = {
    "attribute": lambda: labeled(Item()),
    "new_attribute": lambda: labeled(types.SimpleNamespace()),
    "slot": lambda: labeled(Slotted()),
    "class": lambda: labeled(type("Labels", (), {})(), type),
    "context": lambda: (ContextVar("label", default=0), lambda state: state.set(1), ContextVar.get),
    "closure": in_closure,
    "module": lambda: in_module("labels.py"),
    "installed_module": lambda: in_module("site-packages/labels.py"),
    "default": in_default,
    "list": lambda: at([0, 0], 1),
    "long_list": lambda: at([0] * 50_000, 777),
    "list_of_dicts": lambda: at([{"label": 0} for _ in range(5000)], "label", lambda state: state[777]),
    "list_of_objects": lambda: labeled([Item() for _ in range(5000)], lambda state: state[777]),
    "order": lambda: (
        OrderedDict.fromkeys((1, 2)),
        lambda state: state.move_to_end(1),
        lambda state: next(iter(state)),
    ),
    "set": lambda: ({1}, lambda state: state.symmetric_difference_update({1, 2}), max),
    "large_array": lambda: at(np.zeros(1 << 19), 777),
    "object_array": lambda: at(np.array([{0: 0}, {0: 0}]), 0, lambda state: state[1]),
    "tensor": lambda: at(torch.zeros(1 << 20), 777),
    "tensor_data": lambda: at(torch.zeros(1 << 20), 777, lambda state: state.data),
    "known_dataset": lambda: at(TensorDataset(torch.zeros(1 << 20)), 777, lambda state: state.tensors[0]),
    "buffer": lambda: at(bytearray(9), 3),
    "shared_array": lambda: at(multiprocessing.Array("i", 9), 3),
    "writable_map": lambda: at(mmap.mmap(-1, 1 << 20), 777),
    "unsaved_generator": lambda: ([random.Random(n) for n in range(99)], *[lambda state: state[77].random()] * 2),
    "bound_method": lambda: (itertools.count().__next__, lambda state: state(), lambda state: state()),
}


def rare(kind, declared=None, **options):
    def make():
        dataset = Rare(*STATES[kind]())
        if declared is not None:
            dataset.baft_state = declared
        return DataLoader(dataset, 2, **options)

    return make


@pytest.fixture
def slow_batches(monkeypatch):
    make_batches_slow(monkeypatch)


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.full)])
@pytest.mark.parametrize("kind", STATES)
def test_state_that_changes_once_is_rebuilt(kind, workers):
    assert resume(rare(kind, num_workers=workers), steps=24).reads > 20


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_seek_stops_at_the_last_comparison_of_large_state(monkeypatch, workers):
    monkeypatch.setattr(watch, "thread_time", itertools.count(0, 1000).__next__)
    make = rare("large_array", num_workers=workers)
    saved = train(make, 14).saved["batch_seek"]
    assert (saved["verdict"]["findings"], saved["mark"]["first"]) == ({}, 8)
    resume(make, 14, 24)


class AddsToLargeArray(loaders.Rows):
    def __init__(self, when):
        super().__init__()
        self.array = np.zeros(1 << 18)
        self.when = when

    def __getitem__(self, index):
        self.array[7] += self.when(index)
        return loaders.sample(index, self.array[7] if index == READ_AT else 0.0)


def test_first_change_of_large_state_in_a_verified_batch_applies_once(monkeypatch):
    monkeypatch.setattr(watch, "thread_time", itertools.count(0, 1000).__next__)
    assert resume(lambda: DataLoader(AddsToLargeArray(lambda index: index == 16), 2), 12, 24).reads < 12


def test_large_state_that_a_failed_seek_has_changed_is_reported_as_unverified(monkeypatch):
    monkeypatch.setattr(watch, "thread_time", itertools.count(0, 1000).__next__)
    saved = train(lambda: DataLoader(AddsToLargeArray(lambda _: False), 2), 12).saved
    resumed = train(lambda: DataLoader(AddsToLargeArray(lambda index: index == 14), 2), 13, saved)
    assert re.match("dataloader_unverified: .*dataset.array", resumed.warnings)


def test_later_passes_leave_no_patch_behind():
    original = _DatasetKind.create_fetcher
    train(loaders.indexed, loaders.BATCHES + 1)
    assert _DatasetKind.create_fetcher is original


class SavesTooLittle(AddsToLargeArray):
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


def test_attribute_that_a_state_dict_never_names_is_rebuilt(slow_batches):
    def make():
        return StatefulDataLoader(SavesTooLittle(lambda index: index == WRITTEN_AT), 2)

    assert resume(make, 20, 24).reads > 20


class LibraryStream(IterableDataset):
    __module__ = "streaming.dataset"

    def __init__(self, transform=float):
        self.transform = transform
        self.downloaded = []

    def __iter__(self):
        for index in range(8):
            self.downloaded.append(index)
            self.transform()
            yield self[index]

    def __getitem__(self, index):
        return {"x": index}


class LibrarySubclass(LibraryStream):
    total = 0

    def __getitem__(self, index):
        self.total += len(self.downloaded)
        return super().__getitem__(index)


@pytest.mark.parametrize(
    ("stream", "omitted"),
    [
        (LibraryStream, []),
        (LibrarySubclass, ["dataset.total"]),
        (lambda: LibraryStream(loaders.History()), ["dataset.transform.seen"]),
    ],
)
def test_only_what_a_script_adds_to_a_library_stream_is_watched(stream, omitted):
    def make():
        return DataLoader(stream(), 2)

    assert re.findall("checkpoints omit (.*?), which", train(make, 7, train(make, 6).saved).warnings) == omitted


def test_state_beyond_the_limit_counts_as_changed(monkeypatch, slow_batches):
    monkeypatch.setattr(inventory, "MAX_BYTES", 1 << 20)
    assert "cannot tell whether loading changes dataset.state" in train(rare("large_array"), 8).warnings
    assert resume(rare("large_array"), 8, 24).reads == 9


class Reading(loaders.Rows):
    def __init__(self, state, use=id):
        super().__init__()
        self.state, self.use = state, use

    def __getitem__(self, index):
        self.use(self.state)
        return super().__getitem__(index)


class OpensShards(loaders.Rows):
    def __init__(self, open_shard, shards):
        super().__init__()
        self.open_shard, self.shards = open_shard, shards

    def __getitem__(self, index):
        self.shards[index // 4] = self.open_shard()
        return super().__getitem__(index)


class LoadsLazily(loaders.Rows):
    table = None

    def __init__(self):
        super().__init__()
        self.decode = functools.lru_cache(4)(float)

    @functools.cached_property
    def scale(self):
        return [2.0]

    def __getitem__(self, index):
        if self.table is None:
            self.table = np.arange(48)
        return loaders.sample(self.table[index], self.decode(index) * (self.scale[0] if index == 7 else 1))


def map_this_file():
    return np.memmap(__file__, mode="r")


UNCHANGED = {
    "paths": lambda: Reading([(Path(f"{index}.jpg"), index) for index in range(2000)]),
    "records": lambda: Reading([{"text": str(index), "item": Item()} for index in range(2000)]),
    "arrays": lambda: Reading([np.zeros((9, 9)).T[::2], torch.zeros(99, 99).T, np.array(["a"]), np.zeros(())]),
    "known_types": lambda: Reading(Subset(ConcatDataset([TensorDataset(torch.zeros(1 << 20))]), np.arange(1 << 19))),
    "tools": lambda: Reading((re.compile("a"), logging.getLogger("data"), sys.stderr, np.add, torch.float32, torch)),
    "context": lambda: Reading(ContextVar("step")),
    "model": lambda: Reading(torch.nn.Linear(1024, 1024)),
    "maps_in_dict": lambda: OpensShards(map_this_file, {}),
    "maps_in_long_list": lambda: OpensShards(map_this_file, [None] * 500),
    "lazy": LoadsLazily,
}


@pytest.mark.parametrize("kind", UNCHANGED)
def test_unchanged_state_keeps_seeking(kind, monkeypatch):
    monkeypatch.setattr(inventory, "MAX_BYTES", 1 << 20)
    make_batches_slow(monkeypatch)
    resumed = resume(lambda: DataLoader(UNCHANGED[kind](), 2, shuffle=True), 44)
    assert (resumed.reads <= 8, resumed.warnings) == (True, "")


def test_open_file_keeps_seeking():
    with ExitStack() as files:

        def make():
            return DataLoader(Reading(files.enter_context(Path(__file__).open()), lambda file: file.read(1)), 2)

        assert resume(make).reads <= 8


def test_changes_by_the_training_loop_are_not_those_of_loading():
    progress = {}

    def report(step):
        progress.update(step=step, losses=[step])

    assert resume(lambda: DataLoader(Reading(progress), 2), 44, before_step=lambda: report).reads <= 8


def test_replaced_data_is_not_kept_alive_between_epochs():
    loader = DataLoader(Reading(np.zeros(9)), 2)
    old = weakref.ref(loader.dataset.state)
    with closing(DataState(None, pytest.fail)) as data:
        assert len(list(data.cursor.iterate(loader, 1))) == 24
        loader.dataset.state = None
        assert old() is None


class KeepsFirstBatch:
    first = None

    def __call__(self, rows):
        batch = default_collate(rows)
        if self.first is None:
            self.first = batch["x"].clone()
        return {"x": batch["x"] + self.first * (batch["x"][1, 0] == READ_AT / 50)}


def test_set_up_that_depends_on_the_first_batch_is_replayed():
    resumed = resume(lambda: DataLoader(loaders.Rows(float), 2, collate_fn=KeepsFirstBatch()), steps=24)
    assert "did not reproduce collate_fn.first" in resumed.warnings


def test_set_up_that_a_loaders_own_state_omits_is_replayed_or_reported():
    def make():
        return StatefulDataLoader(loaders.Rows(float, batches=120), 2, collate_fn=KeepsFirstBatch())

    resume(make, steps=24)
    assert "checkpoints omit collate_fn.first" in train(make, 111, train(make, 110).saved).warnings


class CountsFirstSample(loaders.Rows):
    seen = 0

    def __getitem__(self, index):
        self.seen += index == 0
        return loaders.sample(index, float(self.seen * (index == READ_AT)))


def test_number_that_only_the_first_fetch_raises_is_rebuilt():
    assert resume(lambda: DataLoader(CountsFirstSample(), 2), steps=24).reads > 20


def test_large_state_that_the_script_resets_after_the_first_fetch_is_reported_as_unverified():
    counts = torch.zeros(1 << 20)

    def make():
        return DataLoader(Reading(counts.zero_(), lambda state: state[0].add_(1)), 2)

    saved = train(make, 20, before_step=lambda: lambda step: step or len(counts.zero_())).saved
    assert "checkpoints omit dataset.state" in train(make, 21, saved).warnings


def test_declared_cache_seeks_even_if_it_is_declared_after_the_failure(slow_batches):
    for name in ("state", "state.label", "dataset.state.label"):
        make = rare("attribute", {name: "cache"})
        assert train(make, 24).warnings == ""
        resumed = train(make, 21, train(rare("attribute"), 20).saved)
        assert (resumed.reads <= 8, resumed.warnings) == (True, "")


def test_a_slow_replay_is_announced_and_never_becomes_a_seek(slow_batches):
    assert re.match(r"slow_replay: .*loading changes dataset.state.label", train(rare("attribute"), 20).warnings)
    assert resume(rare("attribute"), steps=24).reads > 20


def test_declaration_insists_on_the_replay(slow_batches):
    make = rare("attribute", {"state": "replay"})
    assert resume(make, steps=24).reads > 20
    assert train(make, 24, train(rare("attribute"), 20).saved).seen == without_baftd(make, 24)[20:]


def test_declaration_insists_on_state_that_cannot_be_compared(slow_batches):
    assert "baft_state asks for a replay" in train(rare("writable_map", {"state": "replay"}), 20).warnings


def test_state_that_needs_a_replay_is_not_suggested_as_a_cache():
    make = rare("large_array", {"state": "replay"})
    warnings = train(make, 45, train(make, 44).saved).warnings
    assert ("the dataset's set_epoch()" in warnings, "cache" in warnings) == (True, False)


def test_declared_state_is_verified_in_a_later_epoch():
    assert resume(rare("list", {"state": "replay"}), 44).warnings == ""


@pytest.mark.parametrize("declared", ["state", {"state": "Cache"}, {1: "cache"}])
def test_invalid_declaration_is_refused(declared):
    with pytest.raises(UsageError, match=r'invalid dataset.baft_state: expected a dict from names to "cache" or'):
        train(rare("attribute", declared), 1)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("default", {}),
        ("large_array", {}),
        pytest.param("default", {"num_workers": 1, "persistent_workers": True}, marks=pytest.mark.slow),
        pytest.param("shared_array", {"num_workers": 1}, marks=pytest.mark.slow),
    ],
)
def test_state_from_an_earlier_epoch_is_reported_as_unverified(kind, options):
    make = rare(kind, **options)
    (warning,) = train(make, 45, train(make, 44).saved).warnings.splitlines()
    assert warning.startswith("dataloader_unverified: this resume cannot be verified: checkpoints omit dataset.")


@pytest.mark.parametrize(("kind", "workers"), [("attribute", 0), pytest.param("default", 1, marks=pytest.mark.slow)])
def test_state_that_a_replay_of_a_later_epoch_rebuilds_is_verified(kind, workers):
    assert resume(rare(kind, num_workers=workers), 44).warnings == ""


def test_large_state_that_shares_an_rng_with_the_step_is_reported_as_unverified():
    def make():
        return DataLoader(Rare(torch.zeros(1 << 20), lambda state: state[0].uniform_(), lambda state: state[0]), 2)

    assert train(make, 21, train(make, 20).saved).warnings.startswith("dataloader_unverified")


class CountsEntries(loaders.Rows):
    """Restoring its count without its values would yield zeros."""

    def __init__(self):
        super().__init__()
        self.baft_state = {"cache": "cache"}
        self.cache = types.SimpleNamespace(count=0, values={})

    def __getitem__(self, index):
        if self.cache.count < len(self) and index not in self.cache.values:
            self.cache.values[index] = 1.0
            self.cache.count += 1
        return loaders.sample(index, self.cache.values.get(index, 0.0))


def test_counter_within_a_declared_cache_is_not_restored():
    assert resume(lambda: DataLoader(CountsEntries(), 2)).reads <= 8


def has_sample(batch, index):
    return bool(batch["x"][1, 0] == index / 50)


class HoldsInLocal(loaders.Wrapper):
    def __iter__(self):
        held = torch.zeros(())
        for batch in self.loader:
            if has_sample(batch, WRITTEN_AT):
                held = batch["x"]
            yield {"x": batch["x"] + held * has_sample(batch, READ_AT)}


class HoldsInAttribute(loaders.Wrapper):
    held = 0

    def __iter__(self):
        for batch in self.loader:
            self.held += has_sample(batch, WRITTEN_AT)
            yield {"x": batch["x"] + self.held * has_sample(batch, READ_AT)}


class HoldsPool(loaders.Wrapper):
    def __iter__(self):
        pool = deque(maxlen=16)
        for batch in self.loader:
            pool.append(batch["x"])
            yield {"x": batch["x"] + pool[0] * has_sample(batch, READ_AT)}


@pytest.mark.parametrize("outer", [loaders.SelfIterating, lambda loader: loader], ids=["nested", "alone"])
@pytest.mark.parametrize("wrapper", [HoldsInLocal, HoldsInAttribute, HoldsPool])
def test_wrapper_with_rarely_used_state_is_replayed(wrapper, outer):
    assert resume(lambda: outer(wrapper(DataLoader(loaders.Rows(float), 2))), steps=24).reads > 20


def test_wrapper_state_from_an_earlier_epoch_is_reported_as_unverified():
    def make():
        return HoldsInAttribute(DataLoader(loaders.Rows(float), 2))

    assert "checkpoints omit wrapper.held," in train(make, 45, train(make, 44).saved).warnings


def test_seek_compares_what_the_wrapper_has_made_of_the_batch():
    assert "did not reproduce a recent batch" in resume(lambda: loaders.Averaging(loaders.indexed(float))).warnings


def test_wrapper_that_communicates_is_replayed(monkeypatch):
    def make():
        return loaders.SelfIterating(DataLoader(loaders.Rows(float), 2))

    assert resume(make, steps=24).reads < 10
    counts = itertools.count()
    monkeypatch.setattr(wrappers, "collective_counts", lambda: {"0": next(counts)})
    assert resume(make, steps=24).reads > 20


class SavesItsEpoch(loaders.Rows):
    epoch = 0

    def state_dict(self):
        return {"epoch": self.epoch}

    def load_state_dict(self, state):
        self.epoch = state["epoch"]


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("noise", [loaders.Counter, loaders.OwnGenerators])
def test_generators_and_counters_that_a_state_dict_omits_are_restored(noise, workers):
    def make():
        return StatefulDataLoader(SavesItsEpoch(noise()), 2, collate_fn=loaders.Masking(), num_workers=workers)

    assert resume(make, steps=24).warnings == ""


class ShufflesToCount:
    """Builds its batches in order to count them, as bucketing samplers do."""

    def __init__(self, rng, *, keeps_batches):
        self.rng = rng
        self.keeps_batches = keeps_batches
        self.order = list(range(60))
        self.batches = None

    def build(self):
        self.order.sort()
        self.rng.shuffle(self.order)
        return [self.order[start : start + 2] for start in range(0, 60, 2)]

    def __len__(self):
        batches = self.batches or self.build()
        self.batches = batches if self.keeps_batches else None
        return len(batches)

    def __iter__(self):
        batches, self.batches = self.batches or self.build(), None
        yield from batches


@pytest.mark.parametrize("keeps_batches", [False, True])
@pytest.mark.parametrize("rng", [lambda: random, lambda: np.random.default_rng(0)], ids=["global", "own"])
def test_counting_the_batches_leaves_the_order_unchanged(rng, keeps_batches):
    def make():
        return DataLoader(loaders.Rows(), batch_sampler=ShufflesToCount(rng(), keeps_batches=keeps_batches))

    assert train(make, 40).seen == without_baftd(make, 40)
    resume(make, steps=40)


def as_version_1(saved):
    del saved["batch_seek"]["verdict"]
    saved["batch_seek"]["version"] = 1
    return saved


@pytest.mark.parametrize("kind", ["attribute", "closure", "list", "long_list", "large_array"])
def test_position_without_a_verdict_is_replayed_if_its_state_could_have_changed(kind):
    make = rare(kind)
    resumed = train(make, 24, as_version_1(train(make, 20).saved))
    assert (resumed.seen, resumed.warnings) == (without_baftd(make, 24)[20:], "")


def test_position_without_a_verdict_reports_state_from_earlier_epochs():
    make = rare("default")
    resumed = train(make, 61, as_version_1(train(make, 60).saved))
    assert resumed.warnings.startswith("dataloader_unverified")


def test_position_without_a_verdict_is_compared_with_its_latest_batch():
    def loader_over(values):
        return lambda: DataLoader(Rare(values, len, max), 2)

    stop = READ_AT // 2 + 1
    resumed = train(loader_over([2]), stop + 1, as_version_1(train(loader_over([1]), stop).saved))
    assert "did not reproduce its latest batch" in resumed.warnings


def test_version_2_loads():
    make = rare("attribute")
    resumed = train(make, 24, decode(GOLDEN.read_bytes()))
    assert resumed.seen == without_baftd(make, 24)[20:]
    assert [line.partition(":")[0] for line in resumed.warnings.splitlines()] == ["slow_replay"]


def persistent(level):
    return lambda: DataLoader(Rare(level, float, float), 2, num_workers=1, persistent_workers=True)


@pytest.mark.slow
def test_version_2_has_what_persistent_workers_had_copied():
    saved = GOLDEN.with_name("loader-seek-v2-workers.bin").read_bytes()
    resumed = train(persistent(1), 24, decode(saved))
    assert (resumed.seen, resumed.warnings) == (without_baftd(persistent(1), 24)[20:], "")
    assert "other values of dataset.state" in train(persistent(2), 21, decode(saved)).warnings
