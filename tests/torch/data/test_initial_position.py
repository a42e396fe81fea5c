"""A script that loads its own checkpoint moves to baftd, and later resumes from baftd's without an edit."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

import baft_torch
from baftd.errors import UsageError
from scripts.harness.daemon import Daemon

EPOCHS, BATCHES = 4, 6


class Script:
    """Trains with two batches per step and a learning rate that halves after each epoch."""

    def __init__(self, stateful: bool = False) -> None:
        torch.manual_seed(0)
        self.model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        data = torch.arange(float(BATCHES))
        self.sampler = DistributedSampler(data, 1, 0)
        self.loader = StatefulDataLoader(data, shuffle=True) if stateful else DataLoader(data, sampler=self.sampler)
        self.parts = [self.model, self.optimizer, self.scheduler, *[self.loader] * stateful]
        self.seen: list[tuple[float, float]] = []

    def train_batch(self, batch: torch.Tensor, index: int) -> bool:
        (loss := self.model(batch).square().sum()).backward()
        self.seen.append((batch.item(), loss.item()))
        if index % 2:
            self.optimizer.step()
            self.optimizer.zero_grad()
        return bool(index % 2)

    def train_alone(self) -> dict[tuple[int, int], Any]:
        """Return a checkpoint of the script's own for each position."""
        saved = {}
        for epoch in range(EPOCHS):
            self.sampler.set_epoch(epoch)
            for index, batch in enumerate(self.loader):
                self.train_batch(batch, index)
                saved[epoch, index + 1] = deepcopy([part.state_dict() for part in self.parts])
            self.scheduler.step()
            saved[epoch + 1, 0] = deepcopy([part.state_dict() for part in self.parts])
        return saved

    def attach(self, daemon: Daemon, job: str = "job") -> baft_torch.Checkpointer:
        options = {"extra": {"lr": self.scheduler}, "settings": daemon.dirs.settings()}
        return baft_torch.attach(self.model, self.optimizer, job=job, **options)

    def train_moved(self, daemon: Daemon, saved: Any, position: tuple[int, int], steps: int) -> list[Any]:
        for part, state in zip(self.parts, deepcopy(saved), strict=True):
            part.load_state_dict(state)
        with self.attach(daemon) as ckpt:
            first = ckpt.resume(initial_step=(position[0] * BATCHES + position[1]) // 2, initial_position=position)
            for epoch in range(ckpt.epoch, EPOCHS):
                for batch in ckpt.batches(self.loader, epoch + 1):
                    if self.train_batch(batch, ckpt.batch_index):
                        ckpt.step()
                        if ckpt.steps == first + steps:
                            return self.seen
                self.scheduler.step()
        return self.seen


@pytest.mark.parametrize(("position", "stateful"), [((1, 2), False), ((1, 6), False), ((2, 0), False), ((3, 2), True)])
def test_a_moved_job_trains_as_if_uninterrupted(
    daemon: Daemon, position: tuple[int, int], stateful: bool, caplog: pytest.LogCaptureFixture
) -> None:
    reference = Script(stateful)
    saved = reference.train_alone()[position]
    seen = [each for steps in (1, 99) for each in Script(stateful).train_moved(daemon, saved, position, steps)]
    assert seen == reference.seen[position[0] * BATCHES + position[1] :]
    assert not caplog.text


def test_the_default_position_is_one_batch_per_step(daemon: Daemon, caplog: pytest.LogCaptureFixture) -> None:
    with Script().attach(daemon) as ckpt:
        assert ckpt.resume(initial_step=torch.tensor(8)) == ckpt.steps == 8
        assert list(ckpt.batches(range(BATCHES), 2)) == [2, 3, 4, 5]
    assert "data_position_estimated" in caplog.text


def test_an_impossible_position_is_refused(daemon: Daemon) -> None:
    with Script().attach(daemon) as ckpt:
        for position in (3, (1,), (1, -1), (0.5, 1)):
            with pytest.raises(UsageError, match="initial_position"):
                ckpt.resume(initial_step=8, initial_position=position)
        ckpt.resume(initial_step=8, initial_position=(1, 8))
        with pytest.raises(UsageError, match="an epoch has 6"):
            next(ckpt.batches(range(BATCHES), 2))
