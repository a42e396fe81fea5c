"""`resume(initial_step=)`: a job continues from a state that the script has loaded itself."""

from __future__ import annotations

import secrets
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import pytest

from baft_client import attach_arrays
from baftd.errors import Degraded, RankError, UsageError
from scripts.harness.daemon import Daemon, RunDirs, wait_until


def train(dirs: RunDirs, initial_step: int, steps: int, **options: Any) -> int:
    """Run a script whose array equals its step number, and return the step at which it began."""
    weights = np.full(4, initial_step)
    with attach_arrays("job", {"w": weights}, settings=dirs.settings(), **options) as ckpt:
        first = ckpt.resume(initial_step=weights[0])
        assert type(first) is int
        assert (weights == first).all()
        for _ in range(steps):
            with ckpt.update():
                weights += 1
            ckpt.step()
            ckpt.save(durable=False)
    assert not ckpt.session.counters.refused
    return first


@pytest.mark.parametrize("step", [500, 30_000_000])
def test_the_newer_state_wins(daemon: Daemon, step: int, capsys: pytest.CaptureFixture[str]) -> None:
    assert train(daemon.dirs, step, 3) == step
    assert f"starting from step {step}, which the script has loaded\n" in capsys.readouterr().err
    assert train(daemon.dirs, step, 1) == step + 3
    assert train(daemon.dirs, 2 * step, 3) == 2 * step
    assert f"checkpoint of step {step + 4} is older" in capsys.readouterr().err
    assert train(daemon.dirs, 0, 0) == 2 * step + 3


def test_a_run_without_steps_leaves_the_job_new(daemon: Daemon) -> None:
    with attach_arrays("job", {"w": np.zeros(4)}, settings=daemon.dirs.settings(), strict=True) as ckpt:
        for value in (-1, 2.0, True, "5", None, 1 << 60):
            with pytest.raises(UsageError, match=r"invalid resume\(initial_step=\)"):
                ckpt.resume(initial_step=value)
        assert ckpt.resume(initial_step=500) == 500
        for durable in (False, True):
            with pytest.raises(Degraded, match="step 500"):
                ckpt.save(durable=durable)
    assert train(daemon.dirs, 400, 1) == 400


def test_the_schedule_counts_from_the_initial_step(run_dirs: RunDirs) -> None:
    with (
        Daemon(run_dirs, interval="10 steps", durable_dir=str(run_dirs.durable), durable_every="10 steps"),
        attach_arrays("job", {"w": np.zeros(4)}, settings=run_dirs.settings()) as ckpt,
    ):
        for _ in range(ckpt.resume(initial_step=1004), 1012):
            ckpt.step()
            assert ckpt.session.settle(10)
        assert ckpt.session.counters.began == 1
        wait_until(lambda: ckpt.session.counters.committed_durable == 1010, "a durable checkpoint")


def test_ranks_must_begin_at_the_same_step(daemon: Daemon) -> None:
    def run(*initial_steps: int) -> list[Any]:
        options = {"world": 2, "incarnation": secrets.token_hex(16)}
        with ThreadPoolExecutor(2) as pool:
            ranks = [pool.submit(train, daemon.dirs, n, 1, rank=i, **options) for i, n in enumerate(initial_steps)]
            return [each.exception(60) or each.result() for each in ranks]

    for other, text in ((400, "400 on rank 1"), (0, "none or an earlier one on rank 1")):
        for error in run(500, other):
            assert isinstance(error, RankError)
            assert "500 on rank 0" in str(error)
            assert text in str(error)
    assert run(500, 500) == [500, 500]
    assert run(500, 0) == [501, 501]  # a replacement node need not have the old files
