"""`baftd status`, the web page and the metrics agree on what a restart resumes from, and on what a crash has cost."""

import re
import sys
from contextlib import closing

import pytest

from scripts.harness.cluster import Node
from scripts.harness.daemon import Daemon
from scripts.harness.redis_server import free_port
from tests.support.browser import open_browser
from tests.support.prometheus import scrape_until
from tests.support.supervised import SupervisedRun

pytestmark = pytest.mark.slow

SCRIPT = """
import json, os, signal, sys, time
import numpy as np, baft_client

plan, weights = json.loads(sys.argv[1]), np.zeros(8)
with baft_client.attach_arrays("gpt", {"w": weights}) as ckpt:
    for step in range(ckpt.resume() + 1, plan["last"] + 1):
        time.sleep(0.02)
        with ckpt.update():
            weights += np.nan if step == plan.get("nan") else 1
        ckpt.step()
        if step in plan.get("save", ()):
            ckpt.save()
    if plan.get("crash"):
        os.kill(os.getpid(), signal.SIGKILL)
    with ckpt.session.paused():
        print("waiting", flush=True)
        time.sleep(300)
"""


class Job:
    """A job on a daemon whose page is open."""

    def __init__(self, daemon, browser):
        self.daemon, self.browser = daemon, browser
        self.node = Node("node", daemon.dirs, daemon.zygote)

    def run(self, plan):
        command = [sys.executable, "-c", SCRIPT, plan]
        return closing(SupervisedRun(self.daemon.dirs, command, "--job=gpt", "--max-restarts=0"))

    def status(self):
        return " ".join(self.node.baftd("status", "--job=gpt").output.split())


@pytest.fixture
def job(run_dirs, node_zygote):
    settings = {"http_listen": f"127.0.0.1:{free_port()}", "durable_dir": str(run_dirs.durable), "interval": "20 steps"}
    with open_browser() as browser, Daemon(run_dirs, zygote=node_zygote, **settings) as daemon:
        browser.driver.get(daemon.status().http_url)
        yield Job(daemon, browser)
        assert browser.errors() == []
        assert daemon.status().counters["internal_errors"] == 0


@pytest.mark.full
def test_diverged_steps_are_marked_and_the_good_one_stays_in_view(job):
    with job.run('{"last": 100, "nan": 27, "save": [20, 100]}') as run:
        run.wait_for_text("waiting")
        job.browser.wait_for_match("#tiles", "Durable checkpoint Step 20 Step 100 has diverged")
        job.browser.wait_for_match(
            "#tiles", r"A restart resumes from Step 20 .* Goodput \d?\d\.\d% .* lost to diverged steps"
        )
        assert "durable step 20 80 steps behind; step 100 has diverged" in job.status()
        metrics = scrape_until(job.daemon, lambda metrics: metrics.value("job_resume_step") == 20)
        assert metrics.value("job_checkpoint_step", tier="durable") == 20
        assert metrics.value("job_diverged_step", tier="durable") == 100
        assert metrics.value("job_work_at_risk_steps", tier="durable") == 80
        assert metrics.value("job_goodput_ratio") < 1

    with job.run('{"last": 45}') as run:
        run.wait_for_text("waiting")
        job.browser.wait_for_match("#tiles", "Durable checkpoint Step 20 25 steps behind")
        assert "durable step 20 25 steps behind" in job.status()
        scrape_until(job.daemon, lambda metrics: metrics.value("job_checkpoint_step", tier="durable") == 20)
        job.browser.wait_for_match("#events", "Rank 0 died at step 100")  # Its `baftd run` was killed too.


def test_a_crash_has_one_cost_and_outlasts_its_run(job):
    with job.run('{"last": 53, "save": [40], "crash": true}') as run:
        assert run.wait() != 0
    assert "steps lost: 13 " in job.node.baftd("restore", "--job=gpt").output
    with job.run('{"last": 65}') as run:
        run.wait_for_text("waiting")
        metrics = scrape_until(job.daemon, lambda metrics: metrics.value("job_last_restart_redone_steps") is not None)
        assert metrics.value("job_last_restart_redone_steps") == 13
        job.browser.wait_for_match("#tiles", "Restarts 1 Resumed step 40")
        job.browser.wait_for_match("#account", r"53 .*SIGKILL.* 13 steps")
        assert "died" not in job.browser.text("#events")
        assert re.search("resumed 1 time, .* at step 53, cost 13 steps", job.status())
