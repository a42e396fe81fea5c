"""A job under `baftd run`, which starts the daemon, with an object store that throttles it."""

from __future__ import annotations

import re
import shutil
import sys

import pytest

from scripts.harness.daemon import wait_until
from tests.support.fakes.throttling_store import ThrottlingStore
from tests.support.supervised import TIMEOUT, kill_background_daemon

pytestmark = pytest.mark.slow

SCRIPT = """
import time, numpy, baft_client
weights = numpy.zeros(8)
with baft_client.attach_arrays("demo", {"w": weights}) as ckpt:
    print("resumed from", ckpt.resume(), "with", weights[0], flush=True)
    while True:
        with ckpt.update():
            weights += 1
        ckpt.step()
        print("trained", weights[0], flush=True)
        time.sleep(0.2)
"""


@pytest.fixture
def front(object_server):
    with ThrottlingStore(object_server.port, object_server.path) as running:
        yield running


@pytest.fixture
def start(front, launch, run_dirs, object_server):
    run_dirs.more.update(durable_url=object_server.fresh_url(), durable_endpoint=front.endpoint)
    return lambda: launch([sys.executable, "-c", SCRIPT], "--exit-wait=3s", "--max-restarts=0")


def daemon_log(run_dirs):
    return "".join(path.read_text() for path in run_dirs.base.glob("*/baftd.log"))


def wait_for_log(run_dirs, text):
    wait_until(lambda: text in daemon_log(run_dirs), lambda: f"{text} in {daemon_log(run_dirs)}", timeout=TIMEOUT)


def durable_step(run):
    assert run.wait() == 143, run.output
    return int(re.findall(r"step (\d+) of job demo is durable", run.output)[0])


def train_and_preempt(start):
    run = start()
    run.wait_for_text("trained 3.0")
    run.process.terminate()
    return durable_step(run)


@pytest.mark.parametrize("name", ["/", pytest.param("MANIFEST", marks=pytest.mark.full)])
def test_the_final_save_outlasts_exit_wait(start, front, run_dirs, name):
    run = start()
    run.wait_for_text("trained 3.0")
    front.rule = lambda request: name in request
    run.process.terminate()
    run.wait_for_text("not_safe")
    wait_for_log(run_dirs, "durable_throttled")
    front.rule = lambda request: False
    assert durable_step(run) >= 3
    assert "durable_write_failed" not in daemon_log(run_dirs)


@pytest.mark.full
def test_a_restart_waits_for_the_listing_and_the_shard(start, front, run_dirs):
    step = train_and_preempt(start)
    kill_background_daemon(run_dirs)
    for path in run_dirs.shm.iterdir():
        shutil.rmtree(path)
    front.rule = lambda request: True
    run = start()
    wait_until(lambda: len(front.refused) > 28 or run.process.poll(), "the short waits to expire", timeout=2 * TIMEOUT)
    front.rule = lambda request: ".safetensors" in request and front.refused.count(request) < 6
    run.wait_for_text(f"resumed from {step} with {step}.0")
    assert "bad_source" not in daemon_log(run_dirs)


@pytest.mark.full
def test_a_restart_from_memory_does_not_wait(start, front):
    step = train_and_preempt(start)
    front.rule = lambda request: True
    start().wait_for_text(f"resumed from {step} with {step}.0")


@pytest.mark.full
@pytest.mark.parametrize("name", [".safetensors", "MANIFEST"])
def test_a_periodic_write_that_blocks_snapshots_gives_up(start, front, run_dirs, name):
    run_dirs.more.update(slots="2", durable_every="5 steps")
    front.rule = lambda request: name in request
    run = start()
    wait_for_log(run_dirs, "because it blocked snapshots")
    front.rule = lambda request: False
    wait_for_log(run_dirs, "event=durable ")
    assert run.process.poll() is None


@pytest.mark.full
def test_a_throttled_store_is_not_called_hung(start, front, run_dirs):
    run = start()
    run.wait_for_text("trained 3.0")
    front.rule = lambda request: True
    wait_for_log(run_dirs, "host_fault")
    front.rule = lambda request: False
    fault = next(line for line in daemon_log(run_dirs).splitlines() if "host_fault" in line)
    run.process.terminate()
    assert durable_step(run) > 3
    assert "has throttled the requests" in fault


@pytest.mark.full
def test_a_throttled_launch_is_not_advised_to_start_afresh(start, front):
    front.rule = lambda request: True
    run = start()
    run.wait_for_text("is throttling requests. Saves and restores wait")
    front.rule = lambda request: False
    run.wait_for_text("trained 3.0")
    run.process.terminate()
    assert durable_step(run) >= 3
    assert "fresh=True" not in run.output
