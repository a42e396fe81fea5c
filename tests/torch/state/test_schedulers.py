"""Test the search for an optimizer's LR schedulers."""

from __future__ import annotations

import torch
from torch.optim import SGD, lr_scheduler

from baft_torch._state.schedulers import live_schedulers


def test_schedulers_are_found_however_their_attributes_are_stored() -> None:
    optimizer, other = (SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.1) for _ in range(2))
    assert live_schedulers([optimizer]) == []
    schedulers = [lr_scheduler.ReduceLROnPlateau(optimizer), lr_scheduler.StepLR(optimizer, 1)]
    unrelated = lr_scheduler.StepLR(other, 1)
    schedulers[1].state_dict()  # makes Python create its __dict__
    assert sorted(map(id, live_schedulers([optimizer]))) == sorted(map(id, schedulers))
    assert live_schedulers([other]) == [unrelated]
