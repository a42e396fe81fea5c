"""Test that a PyTorch loop that saves nothing is reported, and that gradient accumulation is not."""

from __future__ import annotations

from contextlib import closing

import pytest
import torch

import baft_torch
from baft_client.connection import health
from baftd.errors import Degraded
from scripts.harness.daemon import Daemon, wait_until
from tests.support.torch_loop import Loop, train


def attach(daemon: Daemon, loop: Loop, *, strict: bool = True) -> closing[baft_torch.Checkpointer]:
    ckpt = baft_torch.attach(loop.model, loop.optimizer, job="loop", settings=daemon.dirs.settings(), strict=strict)
    ckpt.resume()
    return closing(ckpt)


@pytest.mark.usefixtures("established_jobs")
def test_training_with_an_unattached_optimizer_raises(daemon: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "FAILURE_SECONDS", 0.0)
    loop = Loop()
    with attach(daemon, loop) as ckpt:
        loop.optimizer = torch.optim.AdamW(loop.model.parameters())
        with pytest.raises(Degraded, match="no checkpoint has been committed"):
            train(ckpt, loop, 10)
        wait_until(lambda: bool(daemon.status().jobs[0].problems), "a problem in status")


@pytest.mark.usefixtures("established_jobs")
@pytest.mark.parametrize("mistake", ["unattached optimizer", "no step"])
def test_a_short_run_that_saved_nothing_raises_at_finish(daemon: Daemon, mistake: str) -> None:
    loop = Loop()
    with attach(daemon, loop) as ckpt:
        if mistake == "no step":
            loop.update()
        else:
            loop.optimizer = torch.optim.AdamW(loop.model.parameters())
            train(ckpt, loop, 3)
        with pytest.raises(Degraded, match="no checkpoint"):
            ckpt.finish()


def test_accumulation_is_not_a_stall(
    daemon: Daemon, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(health, "FAILURE_SECONDS", 0.0)
    loop = Loop()
    with attach(daemon, loop) as ckpt:
        for _ in range(3):
            for _ in range(31):
                loop.gradients()
                ckpt.step()
            train(ckpt, loop, 1)
        assert ckpt.counters.committed_memory == 96
    assert "unprotected" not in caplog.text


def test_save_raises_after_a_late_write_and_names_the_fix(daemon: Daemon) -> None:
    loop = Loop()
    with attach(daemon, loop, strict=False) as ckpt:
        train(ckpt, loop, 1)
        loop.update()
        ckpt.step()
        loop.model[0].weight.data.mul_(0.5)
        with pytest.raises(Degraded, match=r"step 2 was not saved.*EMA.*before ckpt.step\(\)"):
            ckpt.save(durable=False)


@pytest.mark.parametrize("writes", [False, True])
def test_a_fence_does_not_hide_a_late_write(daemon: Daemon, caplog: pytest.LogCaptureFixture, writes: bool) -> None:
    loop = Loop()
    with attach(daemon, loop) as ckpt:
        for _ in range(3):
            train(ckpt, loop, 1)
            ckpt.fence()
            if writes:
                loop.model[0].weight.detach().mul_(0.5)
    assert caplog.text.count("write_after_fence") == writes
