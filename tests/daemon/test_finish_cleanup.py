"""Test `finish` when the daemon cannot free the job's memory."""

from __future__ import annotations

import errno

import numpy as np
import pytest

from baft_client import attach_arrays
from baftd.daemon.service import ServiceHooks
from baftd.memory.arena import JobArena
from scripts.harness.daemon import RunDirs
from tests.support.own_daemon import own_daemon


def test_finish_returns_if_the_arena_cannot_be_removed(run_dirs: RunDirs, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(arena: JobArena) -> list[str]:
        raise OSError(errno.EBUSY, "Device or resource busy", arena.path)

    settings = run_dirs.settings(durable_dir=str(run_dirs.durable))
    with own_daemon(settings, ServiceHooks()), attach_arrays("gpt", {"w": np.zeros(8)}, settings=settings) as ckpt:
        ckpt.resume(timeout=20)
        ckpt.step()
        monkeypatch.setattr(JobArena, "remove", refuse)
        saved = ckpt.finish(timeout=20)
    assert saved is not None
    assert (saved.step, saved.tier) == (1, "durable")
