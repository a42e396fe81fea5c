"""SIGTERM saves the newest step if a daemon has returned, although the trainer has not tried to reconnect yet."""

import signal
import subprocess
import sys

import pytest

from scripts.harness.daemon import Daemon, wait_until

pytestmark = pytest.mark.slow

TRAINER = """
import pathlib, time, numpy, baft_client
weights = numpy.zeros(9)
with baft_client.attach_arrays("job", {"weights": weights}) as ckpt:
    ckpt.resume()
    ckpt.session._link._backoff = 3600
    for step in range(1, 6000):
        with ckpt.update():
            weights += 1
        ckpt.step()
        pathlib.Path(f"step-{step}").touch()
        time.sleep(0.05)
"""


def test_the_steps_of_the_outage_are_not_lost(run_dirs, tmp_path):
    def trained():
        return len(list(tmp_path.glob("step-*")))

    def train_on():
        goal = trained() + 10
        wait_until(lambda: trained() >= goal, "further steps", timeout=60)

    with Daemon(run_dirs) as daemon:
        with subprocess.Popen([sys.executable, "-c", TRAINER], env=daemon.environ(), cwd=tmp_path) as trainer:
            try:
                train_on()
                daemon.terminate()
                train_on()
                daemon.start()
                reached = trained()
                trainer.terminate()
                assert trainer.wait(60) == -signal.SIGTERM
            finally:
                trainer.kill()
        assert daemon.status().jobs[0].committed["memory"] >= reached
