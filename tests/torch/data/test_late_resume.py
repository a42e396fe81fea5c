"""Under `baftd check`, an early resume takes the way of one at the end of the epoch."""

from __future__ import annotations

import sys

import pytest

from tests.support.check import assert_exact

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


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("kills", "is_gap"), [("2", True), ("2,6", False)])
def test_a_check_says_if_no_restart_has_sought(kills, is_gap):
    document = assert_exact([sys.executable, "-c", SCRIPT], options=("--steps", "8", "--kill-after", kills))
    assert any("late in an epoch" in gap["text"] for gap in document["not_tested"]) == is_gap
