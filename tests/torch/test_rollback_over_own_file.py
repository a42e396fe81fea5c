"""An older checkpoint replaces all attached state that the script has loaded from an abandoned file."""

import copy

import pytest
import torch

import baft_torch
from tests.support.rollback import roll_back


def build():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    optimizer = torch.optim.AdamW(model.parameters())
    return model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 2)


def train_step(step, model, optimizer, scheduler):
    used = model if step >= 3 else model[0]  # the file has optimizer state that baftd's checkpoint lacks
    used(torch.randn(2, 4)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()


@pytest.mark.slow
def test_the_new_branch_equals_a_run_without_baftd(daemon):
    reference = build()
    for step in range(6):
        train_step(step, *reference)

    def launch(file_step, until):
        model, optimizer, scheduler = parts = build()
        if file_step:
            for part, trained in zip(parts, reference, strict=True):
                part.load_state_dict(copy.deepcopy(trained.state_dict()))
        options = {"job": "job", "extra": {"scheduler": scheduler}, "settings": daemon.dirs.settings()}
        with baft_torch.attach(model, optimizer, **options) as ckpt:
            first = ckpt.resume(initial_step=file_step)
            for step in range(first, until):
                train_step(step, *parts)
                ckpt.step()
        return first, model.state_dict()

    launch(0, 2)
    roll_back(daemon, "job", 2)
    first, weights = launch(6, 6)
    assert first == 2
    torch.testing.assert_close(weights, reference[0].state_dict(), rtol=0, atol=0)
