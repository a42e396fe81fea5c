"""Epoch loops train every batch exactly once, wherever they stop."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator
from itertools import chain, pairwise
from typing import Any
from uuid import uuid4

import pytest
import torch
from accelerate import Accelerator, DataLoaderConfiguration
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, WeightedRandomSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

from baftd.errors import NotResumable, UsageError
from scripts.harness.daemon import Daemon
from tests.support.torch_jobs import attach, make_model, shared_daemon, update, weights

DATA = torch.arange(24.0).view(8, 3) / 24
EPOCHS = 3


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with shared_daemon() as running:
        yield running


@pytest.fixture
def job() -> str:
    return uuid4().hex


class Augmented(Dataset[torch.Tensor]):
    def __len__(self) -> int:
        return len(DATA)

    def __getitem__(self, index: int) -> torch.Tensor:
        return DATA[index] + torch.rand(3)


class Stream(IterableDataset[torch.Tensor]):
    def __iter__(self) -> Iterator[torch.Tensor]:
        yield from DATA[torch.randperm(len(DATA))]


class StatefulStream(IterableDataset[torch.Tensor]):
    def __init__(self) -> None:
        self.index = self.passes = 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        while self.index < len(DATA):
            self.index += 1
            yield DATA[self.index - 1] + self.passes
        self.index, self.passes = 0, self.passes + 1

    def state_dict(self) -> dict[str, int]:
        return dict(vars(self))

    def load_state_dict(self, state: dict[str, int]) -> None:
        vars(self).update(state)


class Prefetcher:
    """Reads one batch ahead, as wrappers do that copy the next batch to a device."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader

    def __iter__(self) -> Iterator[Any]:
        for batch, _ in pairwise(chain(self.loader, [None])):
            yield batch


def prepared(loader: Any, **config: Any) -> Any:
    return Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(**config)).prepare(loader)


LOADERS: dict[str, Callable[[], Any]] = {
    "list": lambda: list(DATA.split(2)),
    "shuffle": lambda: DataLoader(Augmented(), 2, shuffle=True),
    "generator": lambda: DataLoader(Augmented(), 2, shuffle=True, generator=torch.Generator().manual_seed(3)),
    "distributed": lambda: DataLoader(DATA, sampler=DistributedSampler(DATA, 2, 1)),
    "stream": lambda: DataLoader(Stream(), 2),
    "workers": lambda: DataLoader(Augmented(), 2, shuffle=True, num_workers=1),
    "persistent_workers": lambda: DataLoader(DATA, 2, shuffle=True, num_workers=1, persistent_workers=True),
    "stateful": lambda: StatefulDataLoader(Augmented(), 2, shuffle=True),
    "stateful_stream": lambda: StatefulDataLoader(StatefulStream(), 2),
    "stateful_loader_only": lambda: StatefulDataLoader(Stream(), 2),
    "stateful_weighted": lambda: StatefulDataLoader(DATA, 2, sampler=WeightedRandomSampler([1.0] * 8, 8)),
    "stateful_distributed": lambda: StatefulDataLoader(DATA, sampler=StatefulDistributedSampler(DATA, 2, 1)),
    "stateful_workers": lambda: StatefulDataLoader(DATA, 2, shuffle=True, num_workers=1),
    "prefetcher": lambda: Prefetcher(DataLoader(DATA, 2, shuffle=True)),
    "accelerate_stateful_stream": lambda: prepared(DataLoader(StatefulStream(), 2), use_stateful_dataloader=True),
    "accelerate": lambda: prepared(DataLoader(Augmented(), 2, shuffle=True)),
    "accelerate_stream": lambda: prepared(DataLoader(Stream(), 2)),
    "accelerate_seedable": lambda: prepared(DataLoader(DATA, 2, shuffle=True), use_seedable_sampler=True, data_seed=1),
    "accelerate_stateful": lambda: prepared(DataLoader(Augmented(), 2, shuffle=True), use_stateful_dataloader=True),
}


def run_batches(
    daemon: Daemon, job: str, make: Callable[[], Any], stop: tuple[str, int], *, seed: int = 0, accumulate: int = 1
) -> tuple[list[Any], list[Any]]:
    """Train until `stop` and save. Return the trained ((epoch, index), batch) pairs and the weights."""
    model, loader, seen = make_model(seed), make(), []
    optimizer = torch.optim.Adam(model.parameters())
    with attach(daemon, job, model, optimizer) as ckpt:
        ckpt.resume()
        for batch in ckpt.batches(loader, stop[1] if stop[0] == "epochs" else EPOCHS):
            if stop == ("after_fetch", ckpt.steps):
                break
            seen.append(((ckpt.epoch, ckpt.batch_index), batch.tolist()))
            if len(seen) % accumulate:
                model(batch).sum().backward()
                continue
            update(model, optimizer, batch)
            ckpt.step()
            if stop == ("after_step", ckpt.steps):
                break
        ckpt.save(durable=False)
    return seen, weights(model)


WIDER = ("list", "generator", "distributed", "workers", "stateful_weighted", "accelerate_stream", "accelerate_seedable")


@pytest.mark.sample(2)
@pytest.mark.slow
@pytest.mark.parametrize("kind", [pytest.param(k, marks=[pytest.mark.full] if k in WIDER else []) for k in LOADERS])
def test_batches_resume_exactly(daemon: Daemon, job: str, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    expected = run_batches(daemon, f"{job}-reference", LOADERS[kind], ("epochs", EPOCHS))
    assert [position for position, _ in expected[0]] == [divmod(step, 4) for step in range(12)]
    stops = [("after_step", 2), ("after_step", 4), ("after_fetch", 6), ("epochs", 2), ("after_step", 9), ("epochs", 3)]
    seen = []
    for seed, stop in enumerate(stops):
        batches, final = run_batches(daemon, job, LOADERS[kind], stop, seed=seed)
        seen += batches
    assert (seen, final) == expected
    assert "dataloader_inexact" not in caplog.text


@pytest.mark.sample(1)
@pytest.mark.parametrize("kind", ["shuffle", "stateful"])
@pytest.mark.parametrize(("accumulate", "stop"), [(3, ("after_step", 2)), (2, ("after_fetch", 2)), (1, ("epochs", 3))])
def test_accumulation_and_late_saves(daemon: Daemon, job: str, kind: str, accumulate: int, stop: Any) -> None:
    expected = run_batches(daemon, f"{job}-reference", LOADERS[kind], ("epochs", EPOCHS), accumulate=accumulate)
    first, _ = run_batches(daemon, job, LOADERS[kind], stop, accumulate=accumulate)
    rest, final = run_batches(daemon, job, LOADERS[kind], ("epochs", EPOCHS), seed=1, accumulate=accumulate)
    assert (first + rest, final) == expected


@pytest.mark.parametrize("kind", ["shuffle", "distributed", "stateful"])
@pytest.mark.sample(1)
def test_batches_per_epoch_match_a_loop_without_baftd(daemon: Daemon, job: str, kind: str) -> None:
    def build(seed: int) -> tuple[Any, ...]:
        model = make_model(seed)
        optimizer = torch.optim.Adam(model.parameters())
        return model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5), LOADERS[kind]()

    def run(seed: int, stop: int) -> Any:
        model, optimizer, scheduler, loader = build(seed)
        with attach(daemon, job, model, optimizer, dataloader=loader, extra={"lr": scheduler}) as ckpt:
            ckpt.resume()
            for epoch in range(ckpt.epoch, EPOCHS):
                for batch in ckpt.batches(loader, epoch + 1):
                    update(model, optimizer, batch)
                    ckpt.step()
                    if ckpt.steps == stop:
                        return ckpt.save(durable=False)
                scheduler.step()
        return weights(model)

    model, optimizer, scheduler, loader = build(0)
    for epoch in range(EPOCHS):
        if kind == "distributed":
            loader.sampler.set_epoch(epoch)
        for batch in loader:
            update(model, optimizer, batch)
        scheduler.step()
    run(0, 4)
    assert run(1, -1) == weights(model)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("changed", "remaining", "message"),
    [(DataLoader(DATA + 1, 2), 2, "did not reproduce"), (DataLoader(DATA, 4), 1, "had 4 batches and now has 2")],
)
def test_changed_data_is_reported(
    daemon: Daemon, job: str, changed: Any, remaining: int, message: str, caplog: pytest.LogCaptureFixture
) -> None:
    run_batches(daemon, job, lambda: DataLoader(DATA, 2), ("after_step", 2))
    assert len(run_batches(daemon, job, lambda: changed, ("epochs", 1))[0]) == remaining
    assert message in caplog.text


def test_batch_index_outside_the_loop_is_that_of_the_next_batch(daemon: Daemon, job: str) -> None:
    run_batches(daemon, job, LOADERS["shuffle"], ("after_step", 5))
    model, loader = make_model(), LOADERS["shuffle"]()
    with attach(daemon, job, model, torch.optim.Adam(model.parameters())) as ckpt:
        ckpt.resume()
        assert ckpt.batch_index == 1
        for _ in ckpt.batches(loader, 2):
            break
        pairs = [(index, ckpt.batch_index) for index, _ in enumerate(ckpt.batches(loader, 2), ckpt.batch_index)]
        assert (pairs, ckpt.epoch, ckpt.batch_index) == ([(2, 2), (3, 3)], 2, 0)


def run_manual(daemon: Daemon, job: str, style: str, stop: int) -> Any:
    """Run a hand-written epoch loop over an attached loader."""
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters())
    loader = StatefulDataLoader(DATA, 2, shuffle=True, num_workers=int(style == "workers"))
    if style == "accelerate":
        loader = prepared(DataLoader(DATA, sampler=DistributedSampler(DATA, 2, 0)), use_stateful_dataloader=True)
    progress: dict[str, int] = {}
    accumulate = 2 if style == "accumulate" else 1
    with attach(daemon, job, model, optimizer, dataloader=loader, extra={"progress": progress}) as ckpt:
        progress["start"] = start = ckpt.resume()
        assert type(pickle.loads(pickle.dumps(start))) is int
        if style == "batches":
            for batch in ckpt.batches(loader, EPOCHS):
                update(model, optimizer, batch)
                ckpt.step()
            return ckpt.steps, weights(model)
        first = max(start - 1, 0) // 4 if style == "last_step" else ckpt.steps // (4 // accumulate)
        if style == "saved_epoch":
            first = progress.get("epoch", 0)
        if style == "drain" and start and start % 4 == 0:
            assert list(loader) == []
        for epoch in range(first, EPOCHS):
            if style == "saved_epoch":
                progress["epoch"] = epoch
            for index, batch in enumerate(loader, 1):
                if index % accumulate == 0:
                    update(model, optimizer, batch)
                    ckpt.step()
                    if ckpt.steps == stop:
                        return ckpt.save(durable=False)
        ckpt.save(durable=False)
        return ckpt.steps, weights(model)


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "style", ["divide", "workers", "accumulate", "accelerate", "saved_epoch", "last_step", "drain"]
)
def test_manual_epoch_loops(daemon: Daemon, job: str, style: str) -> None:
    expected = run_manual(daemon, f"{job}-reference", style, -1)
    for stop in (3, 4, 5):
        run_manual(daemon, job, style, stop)
    assert run_manual(daemon, job, style, -1) == expected


@pytest.mark.parametrize("stop", [4, 6])
@pytest.mark.sample(1)
def test_running_job_can_switch_to_batches(daemon: Daemon, job: str, stop: int) -> None:
    run_manual(daemon, job, "divide", stop)
    assert run_manual(daemon, job, "batches", -1) == run_manual(daemon, f"{job}-reference", "divide", -1)


def test_loader_misuse_is_reported_in_the_first_run(daemon: Daemon, job: str, caplog: pytest.LogCaptureFixture) -> None:
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters())
    with pytest.raises(UsageError, match=r"ckpt\.batches"):
        attach(daemon, job, model, optimizer, dataloader=LOADERS["accelerate"]())
    loader = LOADERS["shuffle"]()
    with attach(daemon, job, model, optimizer, dataloader=loader) as ckpt:
        with pytest.raises(UsageError, match="before resume"):
            ckpt.batches(loader, 1)
        ckpt.resume()
        with pytest.raises(UsageError, match=r"ckpt\.batches"):
            ckpt.step()
        with pytest.raises(UsageError, match="once per epoch"):
            ckpt.batches(enumerate(loader), 1)
        with pytest.raises(UsageError, match="expected an integer"):
            ckpt.batches(loader, -1)
        next(ckpt.batches(loader, 1))
        with pytest.raises(UsageError, match="second loader"):
            ckpt.batches([1], 1)
    loader = LOADERS["stateful_weighted"]()
    iter(loader)
    with attach(daemon, f"{job}-early", model, optimizer, dataloader=loader) as ckpt:
        ckpt.resume()
        ckpt.step()
        ckpt.step()
        with pytest.raises(NotResumable, match=r"iterated before resume\(\)"):
            ckpt.step()
    assert "WeightedRandomSampler has no state_dict()" in caplog.text
