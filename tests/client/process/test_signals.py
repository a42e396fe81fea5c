"""At an interval of 50 steps, a signal or an uncaught exception saves the last finished step of a real process."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator

import numpy as np
import pytest

from baft_client import attach_arrays
from scripts.harness.daemon import ROOT, Daemon, RunDirs, look_for, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def daemon(run_dirs: RunDirs) -> Iterator[Daemon]:
    with Daemon(
        run_dirs, interval="50 steps", durable_dir=str(run_dirs.durable), durable_every="1000 steps"
    ) as started:
        yield started


def launch(daemon: Daemon, *args: str, **settings: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "tests.support.programs.signaled_job", *args]
    environ = daemon.environ(save_signal="SIGUSR1", **settings)
    return subprocess.Popen(command, env=environ, cwd=ROOT, start_new_session=True)


def is_durable(daemon: Daemon, step: int) -> bool:
    return any(path.parent.name == f"step-{step}.e1" for path in look_for(daemon.dirs.durable, "MANIFEST"))


def resume(daemon: Daemon) -> int:
    """Return the step that a restart loads, after checking that the state belongs to it."""
    arrays = {"weights": np.zeros(1 << 16), "batches": np.zeros(1)}
    ckpt = attach_arrays("job", arrays, volatile=["batches"], rank=0, world=1, settings=daemon.dirs.settings())
    try:
        step = ckpt.resume()
    finally:
        ckpt.close()
    assert all((array == step).all() for array in arrays.values())
    return step


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("event", "phase", "handler", "code", "durable", "resumed"),
    [
        ("SIGTERM", "stuck", "none", -signal.SIGTERM, 7, 7),
        ("SIGTERM", "update", "none", -signal.SIGTERM, 8, 8),
        ("SIGTERM", "forward", "before", 0, 8, 8),
        ("SIGUSR1", "forward", "before", 0, 7, 8),
        ("SIGUSR1", "forward", "asyncio", 0, 7, 8),
        ("SIGUSR1", "update", "after", 0, 8, 8),
        ("error", "forward", "none", 1, None, 7),
        ("error", "update", "none", 1, None, 1),
    ],
)
def test_the_last_finished_step_is_saved(
    daemon: Daemon, event: str, phase: str, handler: str, code: int, durable: int | None, resumed: int
) -> None:
    with launch(daemon, event, phase, handler) as process:
        try:
            assert process.wait(90) == code
        finally:
            process.kill()
    assert durable is None or is_durable(daemon, durable)
    assert resume(daemon) == resumed


def test_the_save_signal_reaches_a_rank_that_is_blocked_in_native_code(daemon: Daemon) -> None:
    with launch(daemon, "SIGUSR1", "stuck", "none") as process:
        try:
            wait_until(lambda: is_durable(daemon, 7), "the step is durable", timeout=60)
            assert process.poll() is None
        finally:
            process.kill()
    assert resume(daemon) == 7
