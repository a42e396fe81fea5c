"""Load version 1 of the data position, sparse tensors, wrapper state and hyperparameters from a golden file.

The file holds auxiliary state after six batches of `make_loader()`, with seed 0, lr=0.1 and `Counting.count == 6`.
"""

from __future__ import annotations

import argparse
from datetime import timedelta
from itertools import chain, repeat
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch.utils.data import DataLoader

from baft_client.adapter.epoch_work import EPOCH_WORK, Call, EpochWork
from baft_client.policy import ResumePolicy
from baft_client.restore._own_checkpoint import OwnCheckpoint
from baft_torch._data.batches import BatchCursor
from baft_torch._data.data import DataState
from baft_torch._loop.epoch_state import read_options
from baft_torch._restore.hyperparameters import Hyperparameters
from baft_torch._state import rng
from baft_torch._state.aux_state import from_tree
from baft_torch._state.custom_state import CustomState
from baft_torch._state.unwrap import unwrap_optimizers
from baftd.checkpoint.serialization.state_tree import decode
from baftd.errors import FormatError
from scripts.harness.daemon import ROOT
from tests.support.fakes.torch_process_group import state_of

GOLDEN = ROOT / "tests/data/torch/auxiliary-v1.bin"


class Counting:
    def __init__(self, inner: Any) -> None:
        self.inner, self.count = inner, 0

    def step(self) -> None:
        self.inner.step()
        self.count += 1


def make_loader() -> Any:
    return DataLoader(range(8), 2, shuffle=True)


def fail(event: str, message: str) -> None:
    pytest.fail(f"{event}: {message}")


def test_data_position() -> None:
    saved = decode(GOLDEN.read_bytes())
    torch.manual_seed(0)
    expected = [batch.tolist() for _ in range(3) for batch in make_loader()]
    cursor = BatchCursor(fail)
    cursor.load(saved["batches"], saved["rng"])
    assert [batch.tolist() for batch in cursor.iterate(make_loader(), 3)] == expected[6:]
    with pytest.raises(FormatError, match="expected version 1 to 2, got 3"):
        cursor.load({**saved["batches"], "version": 3}, saved["rng"])


def test_a_short_epoch_and_the_work_before_it() -> None:
    """The job has halved its rate before each epoch, and has just ended the second one after three batches too."""
    saved = decode(GOLDEN.with_name("epochs-v1.bin").read_bytes())
    torch.manual_seed(0)
    expected = [[batch.tolist() for batch in make_loader()] for _ in range(3)]
    cursor = BatchCursor(fail)
    cursor.load(saved["batches"], saved["rng"])
    assert cursor.at_previous_cut
    assert [batch.tolist() for batch in cursor.iterate(make_loader(), 3)] == expected[2]

    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), 0.025)
    work = EpochWork(*[lambda: read_options([optimizer])] * 2)
    work.begin(saved[EPOCH_WORK], is_new_job=False)
    optimizer.param_groups[0]["lr"] *= 0.5
    work.enter(Call(is_finished=False, reenters=True, is_one_epoch=True))
    assert optimizer.param_groups[0]["lr"] == 0.025


def test_optimizer_state() -> None:
    saved = decode(GOLDEN.read_bytes())
    assert torch.equal(from_tree(saved["extra"])["data"]["sparse"].to_dense(), torch.eye(2))
    model = torch.nn.Linear(1, 1)
    wrapper = Counting(torch.optim.SGD(model.parameters(), 0.5))
    CustomState(state_of(model, [wrapper.inner]), unwrap_optimizers(wrapper), fail).load(saved["custom"])
    assert wrapper.count == 6
    hyperparameters = Hyperparameters([wrapper.inner], {}, {}, ())
    wrapper.inner.param_groups[0]["lr"] = 0.01
    ((_, message),) = hyperparameters.reconcile(saved["hyperparameters"], OwnCheckpoint(), is_restart=False)
    assert "lr (script 0.5, checkpoint 0.1)" in message
    assert wrapper.inner.param_groups[0]["lr"] == 0.01


def test_the_additions_of_0_7() -> None:
    """The file has the state after four batches of two such loaders, with seed 0, as a new job has saved it."""
    saved = decode(GOLDEN.with_name("auxiliary-0.7.bin").read_bytes())
    torch.manual_seed(0)
    first, second = (chain.from_iterable(repeat(make_loader())) for _ in range(2))
    expected = [(next(first).tolist(), next(second).tolist()) for _ in range(9)]

    data = DataState(None, fail)
    data.load(saved, lambda: rng.restore(saved["rng"], {}))
    first, second = (data.iterate(make_loader(), name, Mock()) for name in (None, "second"))
    assert [(next(first).tolist(), next(second).tolist()) for _ in range(5)] == expected[4:]
    data.close()
    policy = ResumePolicy("job", ())
    policy.begin(saved)
    assert policy.is_new
    with torch.serialization.safe_globals([argparse.Namespace]):
        values = from_tree(saved["extra"]["values"])
    assert values == {"elapsed": timedelta(1, 2, 3), "helper": argparse.Namespace(rank=4)}
