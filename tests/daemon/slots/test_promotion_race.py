"""Promote standby snapshots from another thread at arbitrary moments, against a real daemon."""

from __future__ import annotations

import contextlib
import threading

import numpy as np
import pytest

from baft_client import attach_arrays
from baft_client.snapshot import standby_budget
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.zygote import Zygote

ATTEMPTS, SNAPSHOTS, MAX_STEPS = 6, 20, 2000


def test_every_resumed_state_belongs_to_one_step(
    run_dirs: RunDirs, node_zygote: Zygote, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(standby_budget, "BUDGET_SHARE", 1e9)
    with Daemon(run_dirs, zygote=node_zygote, interval="100000 steps", slots="2"):
        resumed = [train_until_interrupted(run_dirs) for _ in range(ATTEMPTS)]
    assert resumed[-1] > resumed[0] == 0


def train_until_interrupted(dirs: RunDirs) -> int:
    """Resume, check the state, and train until an exception in the middle of an update. Return the resumed step."""
    first, second, extra = np.zeros(1 << 17, np.int64), np.zeros(1 << 17, np.int64), {"step": 0}
    arrays, stop = {"first": first, "second": second}, threading.Event()
    ckpt = attach_arrays("job", arrays, extra=lambda: extra, settings=dirs.settings(), strict=False, audit=0)

    def promote() -> None:
        while not stop.wait(0.0005):
            ckpt.session.hurry()

    with contextlib.closing(ckpt):
        start = ckpt.resume()
        assert {*np.unique(first), *np.unique(second), ckpt.extra_restored.get("step", 0)} == {start}
        thread = threading.Thread(target=promote)
        thread.start()
        try:
            for step in range(start + 1, start + MAX_STEPS):
                with ckpt.update():
                    first.fill(step)
                    if ckpt.counters.sealed >= SNAPSHOTS:
                        break
                    second.fill(step)
                extra["step"] = step
                ckpt.step()
                extra["step"] = -1
                stop.wait(step % 3 * 0.0004)
        finally:
            stop.set()
            thread.join()
        assert ckpt.counters.torn == 0
    return start
