"""A loader's own state is loaded only if it is complete. Otherwise the loader is replayed, or reported."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import islice
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from baft_torch._data import own_state
from baft_torch._data.data import DataState
from baft_torch._data.loader import is_data_source
from baft_torch._state import rng as _rng
from baftd.checkpoint.serialization.state_tree import decode, encode
from baftd.settings.isolation import CHECK_VARIABLE
from tests.support.loader_attempts import make_batches_slow

SIZE = 150


class Stream(IterableDataset[int]):
    """Saves how far it has read. From sample `buffered_from` on, samples wait in a buffer that it does not save."""

    baft_state = {"reads": "cache"}  # noqa: RUF012

    def __init__(self, buffered_from: int = SIZE, *, seeded: bool = True) -> None:
        self.buffered_from, self.seeded = buffered_from, seeded
        self.epoch = self.read = self.start = self.reads = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __iter__(self) -> Iterator[int]:
        self.read, self.start = self.start % SIZE, 0
        rng, buffer = random.Random(self.epoch if self.seeded else None), []
        while buffer or self.read < SIZE:
            while self.read < SIZE and len(buffer) < (8 if self.read >= self.buffered_from else 1):
                buffer.append(self.read + (0 if self.seeded else rng.random()))
                self.read, self.reads = self.read + 1, self.reads + 1
            yield buffer.pop(rng.randrange(len(buffer)))

    def state_dict(self) -> dict[str, int]:
        return {"read": self.read}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.start = state["read"]


class FastForwarding:
    """Loads a position by skipping from where it is, so it can load only once."""

    def __init__(self) -> None:
        self.samples, self.count = iter(range(SIZE)), 0

    def __iter__(self) -> Iterator[int]:
        for sample in self.samples:
            self.count += 1
            yield sample

    def state_dict(self) -> dict[str, int]:
        return {"count": self.count}

    def load_state_dict(self, state: dict[str, int]) -> None:
        list(islice(self, state["count"]))


_unclosed = ExitStack()


@pytest.fixture(autouse=True)
def close_runs() -> Iterator[None]:
    """An open run would leave its patches of DataLoader to later tests."""
    with _unclosed:
        yield


class Run:
    """One attempt's data position, without a model or a daemon."""

    def __init__(self, loader: Any, saved: Any = None, *, attached: bool = False) -> None:
        warnings: list[str] = []
        self.loader, self.attached, self.warnings = loader, attached, warnings
        self.data = DataState(loader if attached else None, lambda event, text: warnings.append(f"{event} {text}"))
        _unclosed.callback(self.data.close)
        if saved is not None:
            self.data.load(saved, lambda: _rng.restore(saved["rng"], {}))

    def train(self, steps: int | None = None, epochs: int = 2) -> list[float]:
        seen = []
        for batch in islice(self.loader if self.attached else self.data.cursor.iterate(self.loader, epochs), steps):
            seen.append(float(batch))
            self.data.step()
        return seen

    def save(self) -> Any:
        saved = decode(encode({**self.data.state(), "rng": _rng.capture({})}))
        self.data.close()
        return saved


def interrupted(make: Callable[[], Any], *stops: int, epochs: int = 2, **options: Any) -> tuple[list[float], Run]:
    """Restart after each number of further batches. Return all batches and the last attempt."""
    seen, run = [], Run(make(), **options)
    for steps in stops:
        seen += run.train(steps, epochs)
        run = Run(make(), run.save(), **options)
    seen += run.train(None, epochs)
    run.data.close()
    return seen, run


def test_a_complete_state_is_loaded_without_a_replay() -> None:
    seen, run = interrupted(lambda: StatefulDataLoader(Stream()), 128, 1, epochs=1)
    assert (seen, run.warnings) == (list(range(SIZE)), [])
    assert run.loader.dataset.reads == SIZE - 128  # from the latest probe on


@pytest.mark.sample(3)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("buffered_from", "stops", "workers"),
    [(0, [1, 1, 30], 0), (3, [5], 0), (60, [110], 0), (0, [SIZE + 120, 10], 0), (0, [SIZE], 0), (60, [110], 1)],
)
def test_a_state_that_drops_samples_is_replayed(buffered_from: int, stops: list[int], workers: int) -> None:
    def make() -> Any:
        return StatefulDataLoader(Stream(buffered_from), num_workers=workers)

    seen, run = interrupted(make, *stops)
    assert (seen, run.warnings) == (Run(make()).train(), [])


class Wrapping:
    """A loader that is no DataLoader."""

    def __init__(self) -> None:
        stream = self.stream = Stream(0)
        self.state_dict, self.load_state_dict = stream.state_dict, stream.load_state_dict

    def __iter__(self) -> Iterator[int]:
        return iter(self.stream)


def declared() -> Any:
    stream = Stream(0)
    stream.baft_state = {"buffer": "replay", "reads": "cache"}
    return StatefulDataLoader(stream)


@pytest.mark.parametrize(
    ("make", "is_slow"), [(lambda: StatefulDataLoader(Stream(0)), False), (Wrapping, False), (declared, True)]
)
def test_a_quick_or_declared_replay_has_no_limit(make: Any, is_slow: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_state, "MAX_REPLAY_BATCHES", 105)
    if is_slow:
        make_batches_slow(monkeypatch)
    seen, run = interrupted(make, 110, 10, epochs=1)
    assert seen == Run(make()).train(epochs=1)
    assert not any("dataloader_inexact" in warning for warning in run.warnings)


def test_a_position_that_is_too_far_to_replay_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    make_batches_slow(monkeypatch)
    monkeypatch.setattr(own_state, "MAX_REPLAY_BATCHES", 105)
    seen, run = interrupted(lambda: StatefulDataLoader(Stream(0)), 110, epochs=1)
    assert len(set(seen)) == len(seen) == SIZE - 7
    (warning,) = run.warnings
    assert warning.startswith("dataloader_inexact")
    assert "Only the first 105 batches" in warning


@pytest.mark.parametrize("length", [SIZE, 20_000, None])
def test_a_check_replays_only_if_every_resume_would(length: int | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(CHECK_VARIABLE, "check")
    make_batches_slow(monkeypatch)
    monkeypatch.setattr(Stream, "__len__", lambda _: length, raising=False)
    seen, run = interrupted(lambda: StatefulDataLoader(Stream(0)), 5, epochs=1)
    assert len(seen) == (SIZE if length == SIZE else SIZE - 7)
    assert any("The check assumes a later batch" in warning for warning in run.warnings) == (length != SIZE)


def test_a_stream_that_cannot_be_replayed_keeps_its_position_and_is_reported() -> None:
    seen, run = interrupted(lambda: StatefulDataLoader(Stream(seeded=False)), 40, epochs=1)
    assert [int(sample) for sample in seen] == list(range(SIZE))
    (warning,) = run.warnings
    assert "A replay did not reach" in warning


def test_a_loader_that_cannot_move_backward_is_not_probed() -> None:
    seen, run = interrupted(FastForwarding, 110, epochs=1)
    assert (seen, run.warnings) == (list(range(SIZE)), [])


@pytest.mark.parametrize(("buffered_from", "workers"), [(SIZE, 0), (20, 0), (SIZE, 1)])
def test_an_attached_loader_whose_state_drops_samples_is_reported(buffered_from: int, workers: int) -> None:
    seen, run = interrupted(lambda: StatefulDataLoader(Stream(buffered_from), num_workers=workers), 40, attached=True)
    complete = buffered_from == SIZE
    assert (sorted(seen) == list(range(SIZE))) == complete
    assert ["ckpt.batches" in warning for warning in run.warnings] == ([] if complete else [True])


@pytest.mark.parametrize(("rejected", "stop"), [(range(1), 40), (range(1, SIZE), 110)], ids=["seek", "replay"])
def test_a_loader_that_rejects_some_of_its_states_resumes_the_other_way(rejected: range, stop: int) -> None:
    class Picky(Stream):
        def load_state_dict(self, state: dict[str, int]) -> None:
            if state["read"] in rejected:
                raise IndexError("cannot load")
            super().load_state_dict(state)

    seen, run = interrupted(lambda: StatefulDataLoader(Picky()), stop, epochs=1)
    assert (seen, run.warnings) == (list(range(SIZE)), [])


def test_a_position_without_probes_loads() -> None:
    first = Run(StatefulDataLoader(Stream()))
    seen, saved = first.train(40), first.save()
    del saved["batch_probes"]  # as saved by release 0.2.0
    run = Run(StatefulDataLoader(Stream()), saved)
    assert (seen + run.train(epochs=1), run.warnings) == (list(range(SIZE)), [])


@pytest.mark.parametrize("keep_state", [True, False])
def test_batches_after_resharding_loads_the_state_or_reports_that_it_counts(keep_state: bool) -> None:
    first = Run(StatefulDataLoader(Stream()))
    first.train(110)
    run = Run(StatefulDataLoader(Stream()))
    run.data.load_resharded_batches(first.save(), keep_state=keep_state, layout_change="" if keep_state else "2 ranks")
    assert run.train(epochs=1) == list(range(110, SIZE))
    assert (run.loader.dataset.reads < SIZE) == keep_state
    assert ["2 ranks, so epoch 0 continues" in each for each in run.warnings] == ([] if keep_state else [True])


def test_data_sources_are_told_from_other_state() -> None:
    class TokenLoader:
        def next_batch(self) -> None: ...

    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters())
    sources = [DataLoader([1]), Stream(), DistributedSampler([1], 1, 0), FastForwarding(), TokenLoader()]
    others = [{"epoch": 1}, torch.optim.lr_scheduler.StepLR(optimizer, 1), torch.amp.GradScaler("cpu")]
    assert list(map(is_data_source, sources + others)) == [True] * 5 + [False] * 3
