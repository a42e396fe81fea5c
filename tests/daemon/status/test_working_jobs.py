"""Without `baftd run`, each kind of work keeps a job alive in each framework, and polling does not."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

from baftd.daemon.status.job_progress import STALL_TIMEOUT
from baftd.wire.messages import StatusRequest
from scripts.harness.daemon import ROOT, Daemon, wait_until
from tests.support.framework_jobs import framework_path

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

HEALTHY = (
    "rollouts", "other_model", "export", "torch_recompilation", "jax_recompilation", "mindspore_validation",
    "mindspore_recompilation", "lightning_epoch_hook",
)  # fmt: skip
LAST_STEP = 4
"""The programs reach at least this step before their work."""


@pytest.fixture
def daemon(run_dirs, node_zygote):
    with Daemon(run_dirs, zygote=node_zygote) as started:
        yield started


@contextmanager
def running(daemon, directory, program):
    """Run a program whose work outlasts the test."""
    path = [ROOT, framework_path("jax")] if program.startswith("jax") else [ROOT]
    command = [sys.executable, "-m", "tests.support.programs.healthy_job", program, "job", "300"]
    environment = daemon.environ() | {"PYTHONPATH": os.pathsep.join(map(str, path))}
    with subprocess.Popen(command, env=environment, cwd=directory) as process:
        try:
            yield
        finally:
            process.kill()


def wait_for_verdict(daemon):
    """Return the job's progress once it is stalled, or has gone without a step for longer than a stalled one."""

    def read_progress():
        return daemon.request(StatusRequest(remains=True)).progress.get("job")

    def is_decided():
        progress = read_progress()
        if progress is None or progress.step < LAST_STEP:
            return False
        return progress.stall or progress.step_age > 1.5 * STALL_TIMEOUT

    wait_until(is_decided, "a long time without a step", timeout=300, pause=1.0)
    return read_progress()


@pytest.mark.parametrize("program", ["validation", *(pytest.param(name, marks=pytest.mark.full) for name in HEALTHY)])
def test_a_working_job_is_alive(daemon, run_dirs, cli, program):
    with running(daemon, run_dirs.base, program):
        progress = wait_for_verdict(daemon)
        assert (progress.state, progress.alive, progress.warnings) == ("training", True, [])
        assert cli("restore", "--job", "job")[0] == 75


@pytest.mark.full
@pytest.mark.parametrize("program", ["polling", "polling_in_model"])
def test_a_polling_job_is_stalled(daemon, run_dirs, program):
    with running(daemon, run_dirs.base, program):
        progress = wait_for_verdict(daemon)
        assert (progress.state, progress.alive) == ("stalled", False)
