"""The durable write after SIGTERM, when `baftd run` restarts the job."""

from __future__ import annotations

import re
import shlex
import sys

import pytest

from baftd.run.daemon_watch import OWNER_DELAY
from scripts.harness.daemon import Daemon, wait_until

pytestmark = pytest.mark.slow

SCRIPT = """
import os, signal, sys, time, numpy, baft_client, tests.support.slow_imports
how, attempt = sys.argv[1], int(os.environ["BAFT_RESTART_COUNT"])
if how == "handler":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
state = {"w": numpy.random.default_rng(0).random(1 << 20)}
with baft_client.attach_arrays("demo", state) as ckpt:
    step = ckpt.resume()
    print("resumed from", step, "with", state["w"][0], flush=True)
    if how == "warm" and not attempt:
        deadline = time.monotonic() + 60
        while not os.path.exists("ready") and time.monotonic() < deadline:
            time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGKILL)
    with ckpt.update():
        state["w"][0] = step + 1
    ckpt.step()
    ckpt.save(durable=False)
    if step == 0:
        print("waiting", flush=True)
        if how not in ("hang", "stop"):
            os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(60)
"""
WRITE_RATE = "2 MB/s"
"""The write then takes 4 s."""


def order(daemon):
    """Return the daemon's events from the trainer's termination until the next resume."""
    log = daemon.log.partition("event=told_to_end")[2].partition("event=restore_plan")[0]
    events = re.findall(r"event=(durable|rank_terminated|left) ", log)
    return ["durable" if event == "durable" else "exit" for event in events]


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("how", "flags", "is_overlapped"),
    [
        ("default", [], True),
        ("wrapper", [], False),
        pytest.param("warm", ["--warm-restart"], True, marks=pytest.mark.full),
        pytest.param("hang", ["--hang-timeout=2s"], True, marks=pytest.mark.full),
        pytest.param("handler", [], False, marks=pytest.mark.full),
    ],
)
def test_the_step_is_durable_before_the_next_attempt_resumes(how, flags, is_overlapped, launch, run_dirs):
    command = [sys.executable, "-c", SCRIPT, how]
    if how in ("wrapper", "hang"):
        command = ["sh", "-c", f"{shlex.join(command)}; exit $?"]
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), durable_rate=WRITE_RATE, exit_wait="1 s") as daemon:
        run = launch(command, *flags, "--exit-wait=30s")  # the trainer's setting applies
        if how == "warm":
            run.wait_for_text("warm restart: ready")
            (run_dirs.base / "ready").touch()
        run.wait_for_text("resumed from 1 with 1.0")
        assert order(daemon) == (["exit", "durable"] if is_overlapped else ["durable", "exit"])
        if how == "warm":
            run.wait_for_text("starts warm")
        run.close()


@pytest.mark.full
@pytest.mark.parametrize("how", ["default", "stop"])
def test_the_step_is_durable_when_the_run_ends(how, launch, run_dirs):
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), durable_rate=WRITE_RATE) as daemon:
        run = launch([sys.executable, "-c", SCRIPT, how], "--max-restarts=0")
        if how == "stop":
            run.wait_for_text("waiting")
            run.process.terminate()
        assert run.wait() == 143
        assert "step 1 of job demo is durable" in run.output
        assert order(daemon) == (["exit", "durable"] if how == "default" else ["durable", "exit"])


@pytest.mark.full
def test_a_write_that_outlasts_exit_wait_is_repeated_after_the_resume(launch, run_dirs):
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), durable_rate="1 MB/s") as daemon:
        run = launch([sys.executable, "-c", SCRIPT, "default"], "--exit-wait=2s")
        run.wait_for_text("resumed from 1 with 1.0")
        assert order(daemon) == ["exit"]
        wait_until(lambda: "event=durable " in daemon.log, "a durable checkpoint", timeout=50)
        run.close()


@pytest.mark.full
def test_a_daemon_that_was_preempted_with_the_run_is_not_replaced(launch, run_dirs):
    trainer = shlex.join([sys.executable, "-c", SCRIPT, "stop"])
    slow_launcher = ["sh", "-c", f"{trainer} & trap 'kill $!' TERM; wait; wait; sleep {OWNER_DELAY + 6}"]
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)) as daemon:
        run = launch(slow_launcher)
        run.wait_for_text("waiting")
        run.process.terminate()
        assert daemon.terminate() == 0
        run.wait()
        assert "step 1 of job demo is durable" in run.output
        assert "started a new daemon" not in run.output
