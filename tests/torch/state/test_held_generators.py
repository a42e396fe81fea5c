"""A `torch.Generator` in an attribute of a module or an optimizer continues after a resume."""

from __future__ import annotations

import pytest
import torch

import baft_torch
from scripts.harness.daemon import Daemon
from tests.support.torch_loop import Loop


def test_held_generators_continue(daemon: Daemon, caplog: pytest.LogCaptureFixture) -> None:
    def draw(job: str, steps: int) -> list[float]:
        loop, drawn = Loop(), []
        generators = [torch.Generator().manual_seed(seed) for seed in range(3)]
        loop.model[2].noise, loop.optimizer.rounding, *loop.model.others = generators
        with baft_torch.attach(loop.model, loop.optimizer, job=job, settings=daemon.dirs.settings()) as ckpt:
            for _ in range(ckpt.resume(), steps):
                loop.update()
                drawn += [torch.rand((), generator=each).item() for each in generators]
                ckpt.step()
        return drawn

    assert draw("cut", 3) + draw("cut", 5) == draw("whole", 5)
    assert "unsaved_state" not in caplog.text
