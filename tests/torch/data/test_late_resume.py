"""Under `baftd check`, an early resume takes the way of one at the end of the epoch."""

from __future__ import annotations

import sys

import pytest
from torch.utils.data import DataLoader, Dataset

from baft_torch._data import loader_pass
from baftd.settings.isolation import CHECK_VARIABLE
from tests.support.check import assert_exact
from tests.support.loader_attempts import make_batches_slow, resume, train

SCRIPT = """
import baft_torch, torch
torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(40, 1), num_workers=2)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
with baft_torch.attach(model, optimizer, job="job") as ckpt:
    ckpt.resume()
    for batch in ckpt.batches(loader, 1):
        model(batch).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        ckpt.step()
"""


class Remembering(Dataset):
    def __init__(self, length):
        self.length = length
        self.history = []

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        self.history.append(index)
        return {"x": sum(self.history)}


@pytest.mark.parametrize(("length", "is_too_long"), [(12, False), (1000, True)])
def test_a_check_seeks_if_replaying_the_whole_epoch_would_time_out(monkeypatch, length, is_too_long):
    def make():
        return DataLoader(Remembering(length))

    make_batches_slow(monkeypatch)
    monkeypatch.setattr(loader_pass, "collective_timeout", lambda: 500.0)
    resume(make, 7, 10)
    monkeypatch.setenv(CHECK_VARIABLE, "check")
    assert ("dataloader_inexact" in train(make, 10, train(make, 7).saved).warnings) == is_too_long


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("kills", "is_gap"), [("2", True), ("2,6", False)])
def test_a_check_says_if_no_restart_has_sought(kills, is_gap):
    document = assert_exact([sys.executable, "-c", SCRIPT], options=("--steps", "8", "--kill-after", kills))
    assert any("late in an epoch" in gap["text"] for gap in document["not_tested"]) == is_gap
