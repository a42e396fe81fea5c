"""Loaders that behave like those of the streaming libraries. `test_streaming_libraries` runs the real ones."""

from __future__ import annotations

import random

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate

from baft_torch._data import own_state
from baft_torch._data.loader import inner_loader, unwrap_fabric
from baft_torch._restore.reshard.shared_state import select_shared_state
from baftd.checkpoint.serialization.state_tree import decode
from baftd.settings.isolation import CHECK_VARIABLE
from scripts.harness.daemon import ROOT
from tests.support.loader_attempts import resume, train, without_baftd
from tests.support.loaders import count_read

BATCHES = 12
STATISTICS = []
baft_state = {"count_read": "cache"}


@pytest.fixture(autouse=True)
def _early_limits(monkeypatch):
    monkeypatch.setattr(own_state, "SHORT_REPLAY_BATCHES", 3)
    monkeypatch.setattr(own_state, "PROBE_INTERVAL", 4)


def disguised(kind, package, name):
    """Return a subclass that baftd takes for a library's class."""
    return type(name, (kind,), {"__module__": f"{package}.module"})


def shuffled(epoch, start=0):
    for sample in random.Random(epoch).sample(range(2 * BATCHES), 2 * BATCHES)[start:]:
        count_read()
        yield {"x": sample}


class CountsPasses(IterableDataset):
    """Ignores a state from a pass that it has already begun."""

    baft_state = {"passes": "cache", "offset": "cache"}  # noqa: RUF012

    def __init__(self):
        self.next_epoch = self.offset = self.passes = 0
        self.state = None

    def __len__(self):
        return 2 * BATCHES

    def __iter__(self):
        self.offset = 0
        if self.state and self.state["epoch"] >= self.next_epoch:
            self.next_epoch, self.offset = self.state["epoch"], self.state["sample_in_epoch"]
        self.next_epoch += 1
        self.passes += 1
        return shuffled(self.next_epoch, self.offset)


class LazyLoader(DataLoader):
    """Creates its iterator, and so draws its seed, only at the first fetch."""

    samples = 0

    def __iter__(self):
        for count, batch in enumerate(super().__iter__(), 1):
            self.samples = self.dataset.offset + count * self.batch_size
            yield batch

    def state_dict(self):
        return {"epoch": self.dataset.next_epoch - 1, "sample_in_epoch": self.samples, "num_canonical_nodes": 1}

    def load_state_dict(self, state):
        self.dataset.state = state


Mosaic = disguised(CountsPasses, "streaming", "StreamingDataset")


@pytest.mark.parametrize("stop", [1, 7, BATCHES, BATCHES + 2, BATCHES + 9])
@pytest.mark.parametrize("kind", [CountsPasses, Mosaic])
def test_a_resume_does_not_use_up_a_pass(kind, stop):
    assert resume(lambda: LazyLoader(kind(), 2), stop, 30).reads <= 5


@pytest.mark.parametrize("kind", [CountsPasses, Mosaic])
def test_a_probe_of_an_earlier_release_resumes(kind):
    def make():
        return LazyLoader(kind(), 2)

    saved = train(make, 19).saved
    for probe in saved["batch_probes"].values():
        del probe["index"]
    assert train(make, 30, saved).seen == without_baftd(make, 30)[19:]


def test_a_loader_whose_passes_need_all_ranks_is_never_retried():
    saved = train(lambda: LazyLoader(Mosaic(), 2), 7).saved
    saved["batch_probes"]["latest"]["batch"] += 1
    loader = LazyLoader(Mosaic(), 2)
    resumed = train(lambda: loader, 10, saved)
    assert resumed.seen == without_baftd(lambda: LazyLoader(Mosaic(), 2), 10)[7:]
    assert loader.dataset.passes == 1
    assert "did not reproduce a recent batch" in resumed.warnings


@pytest.mark.parametrize("reshard", ["", "the ranks have changed"])
def test_a_state_that_counts_samples_suits_another_batch_size(reshard):
    saved = train(lambda: LazyLoader(Mosaic(), 2), BATCHES + 3).saved
    resumed = train(lambda: LazyLoader(Mosaic(), 9), BATCHES + 5, saved, reshard=reshard)
    assert [sample for batch, *_ in resumed.seen for sample in batch] == [row["x"] for row in shuffled(2, 6)]
    assert "from the loader's own state" in resumed.warnings


def test_resharding_keeps_such_a_state_outside_batches():
    state = LazyLoader(Mosaic(), 2).state_dict()
    aux_state = {"loader": {"position": state}, "extra": {"elastic": state, "other": {"count": 3}}}
    shared = select_shared_state(
        {0: aux_state}, modules={}, saved_modules={}, data_mismatch="more ranks", extra_loaders=aux_state["extra"]
    )
    assert (shared.loader, shared.extra) == (aux_state["loader"], {"elastic": state})


def test_a_global_variable_is_reported_but_causes_no_replay():
    def collate(rows):
        STATISTICS.append(len(rows))
        return default_collate(rows)

    def make():
        return LazyLoader(CountsPasses(), 2, collate_fn=collate)

    resumed = train(make, 11, train(make, 9).saved)
    assert (resumed.seen, resumed.reads) == (without_baftd(make, 11)[9:], 2)
    assert "STATISTICS" in resumed.warnings


class Shuffle:
    def __init__(self):
        self.epoch = -1

    def __iter__(self):
        self.epoch += 1
        return shuffled(self.epoch)


class OneStage(IterableDataset):
    def __init__(self, stage):
        self.pipeline = [stage]

    def __iter__(self):
        yield from self.pipeline[0]


Pipeline = disguised(OneStage, "webdataset", "DataPipeline")


@pytest.mark.parametrize(
    "make",
    [lambda: Pipeline(DataLoader(Pipeline(Shuffle()), 2)), lambda: DataLoader(Mosaic(), 2)],
    ids=["webdataset", "mosaic"],
)
def test_a_replay_begins_from_the_saved_pass_count(make):
    saved = resume(make, BATCHES + 3, BATCHES + 5).saved
    assert train(make, 30, saved).seen == without_baftd(make, 30)[BATCHES + 5 :]
    assert type(inner_loader(make())) is DataLoader


def test_stored_pass_counts_load():
    def make():
        return DataLoader(Mosaic(), 2)

    saved = decode((ROOT / "tests/data/torch/loader-seek-v2-counts.bin").read_bytes())
    assert train(make, 30, saved).seen == without_baftd(make, 30)[BATCHES + 3 :]


@pytest.mark.slow
def test_fabric_does_not_hide_a_loaders_state():
    from lightning.fabric.wrappers import _FabricDataLoader

    loader, stateless = LazyLoader(Mosaic(), 2), _FabricDataLoader(DataLoader([1]))
    unwrapped, move_batch = unwrap_fabric(_FabricDataLoader(loader, torch.device("meta")))
    assert unwrapped is loader
    assert move_batch({"x": torch.ones(1)})["x"].is_meta
    assert unwrap_fabric(stateless) == (stateless, None)


def test_a_check_loads_the_state_even_early_in_an_epoch(monkeypatch, tmp_path):
    monkeypatch.setattr(own_state, "SHORT_REPLAY_BATCHES", BATCHES)
    assert resume(lambda: LazyLoader(CountsPasses(), 2), 9, 11).reads == 10
    monkeypatch.setenv(CHECK_VARIABLE, str(tmp_path))
    assert resume(lambda: LazyLoader(CountsPasses(), 2), 9, 11).reads == 2
