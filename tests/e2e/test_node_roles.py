"""An operator finds a straggler and drains nodes again and again, which must leave nothing behind."""

import contextlib
import json
import os
import sys

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from tests.support.browser import open_browser
from tests.support.prometheus import get
from tests.support.supervised import SupervisedRun

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

SCRIPT = """
import itertools, os, pathlib, sys, time
import numpy as np, baft_client

rank = int(os.environ["RANK"])
with baft_client.attach_arrays("j", {"w": np.full(8, rank)}) as ckpt:
    for step in itertools.count(ckpt.resume()):
        if os.path.exists("error"):
            raise RuntimeError(pathlib.Path("error").read_text())
        time.sleep(0.3 if os.path.exists("slow") else 0.05)
        marks = [pathlib.Path(sys.argv[1], f"{os.environ['BAFT_ATTEMPT_ID']}-{step}-{one}") for one in (0, 1)]
        marks[rank].touch()
        with ckpt.window():
            while not marks[1 - rank].exists():
                time.sleep(0.01)
        ckpt.step()
"""


@pytest.fixture
def job(node_zygote):
    """Train on node-a and node-b, with node-c as a spare."""
    settings = {"http_listen": "127.0.0.1:0", "node_lease": "10s"}
    with Cluster(3, zygote=node_zygote, **settings) as cluster, contextlib.ExitStack() as stack:
        runs, command = [], [sys.executable, "-c", SCRIPT, str(cluster.base)]
        for node in cluster.nodes.values():
            runs.append(SupervisedRun(node.dirs, command, "--job=j", "--nnodes=2"))
            stack.callback(runs[-1].close)
            wait_for(node.name, lambda: cluster["node-a"].baftd("nodes").output)
        wait_for("healthy", lambda: node.baftd("status").output)
        yield cluster, runs


def wait_for(text, read):
    wait_until(lambda: text in read(), lambda: f"{text!r} in {read()}", timeout=60, pause=0.5)


def metrics(node):
    return get(f"{node.daemon.status().http_url}metrics")[1]


def test_a_straggler_is_named_everywhere_and_keeps_its_rank(job):
    first, slow, spare = job[0].nodes.values()
    (slow.dirs.base / "slow").touch()
    wait_for("straggler: rank 1 on node-b", lambda: spare.baftd("status", "--job=j").output)
    wait_for('baftd_job_straggler_seconds{node_name="node-b"', lambda: metrics(first))
    assert 'baftd_job_unwatched_nodes{cause="measuring",training_job="j"} 0' in metrics(first)
    assert 'baftd_job_node_role{role="spare",training_job="j"} 1' in metrics(spare)
    with open_browser() as browser:
        browser.driver.get(spare.daemon.status().http_url)
        browser.wait_for_text("#roles-note", "1 spare, 2 members")
        browser.wait_for_text("#job-issues", "Straggler: rank 1 on node-b")
        assert "baftd drain node-b" in browser.text("#job-issues")
        assert browser.errors() == []
    assert json.loads(first.baftd("nodes", "--json").output)["jobs"]["j"]["attempt"] == 1


def test_the_page_and_status_give_one_account_on_every_node(job):
    cluster, runs = job
    first, broken, spare = cluster.nodes.values()
    error = "CUDA error: uncorrectable ECC error encountered at 0000:ab:00.0 <img id=injected> `x`"

    def account(node):
        return json.loads(node.baftd("status", "--job=j", "--json").output)["progress"]["j"]["account"]

    def wait_for_cost():
        wait_until(lambda: account(first)["entries"][-1]["seconds_lost"] is not None, "the cost", timeout=60, pause=1)

    assert first.baftd("restart", "--job=j", timeout=90).code == 0
    wait_for_cost()
    for node in (first, broken):
        assert 'baftd_job_failures_total{training_job="j"} 0' in metrics(node)
    (broken.dirs.base / "error").write_text(error)
    wait_for("evicted: node-b", lambda: first.baftd("status").output)
    wait_for_cost()
    entries = account(first)["entries"]
    assert (entries[0]["kind"], entries[-1]["evicted"]) == ("restart", ["node-b"])
    with open_browser() as browser:
        browser.emulate(width=390)
        for node in (first, broken, spare):
            browser.driver.get(node.daemon.status().http_url)
            browser.wait_for_text("#account", error)
            status = node.baftd("status", "--job=j").output
            for shown in (browser.text("#account"), " ".join(status.split())):
                assert all(text in shown for one in entries for text in (one["reason"], one["action"]))
            assert browser.evaluate("return document.getElementById('injected')") is None
            assert browser.evaluate("return document.documentElement.scrollWidth") <= 390
            assert browser.evaluate("return [account, roles].every((one) => one.scrollWidth <= one.clientWidth)")
        assert first.baftd("cancel", "--job=j", timeout=90).code == 0
        assert [run.wait() for run in runs] == [125] * 3
        browser.wait_for_text("#jobs", "Canceled")
        assert browser.errors() == []
    for node in (first, broken, spare):
        result = node.baftd("status", "--job=j")
        assert (result.code, result.output.splitlines()[0].split()[1], "warning" in result.output) == (
            0,
            "canceled,",
            False,
        )
        assert 'state="failed",training_job="j"} 1' not in metrics(node)
    for node in (first, broken, spare):
        node.die()
        output = first.baftd("status", "--job=j").output
        assert ("run canceled" in output, "this node" in output) == (True, False)


def test_keys_descriptors_and_files_do_not_grow(job):
    cluster, runs = job
    nodes = list(cluster.nodes.values())

    def rotate():
        """Give each node each node rank, and end as at the start."""
        for node in nodes * 2:
            result = node.baftd("drain", node.name, timeout=90)
            assert result.code == 0, result.output
            assert "spare" in node.baftd("readmit", node.name).output

    def usage():
        pids = [*(node.daemon.pid for node in nodes), *(run.process.pid for run in runs)]
        with cluster.redis.client() as client:
            counts = [client.dbsize(), *(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids)]
        return counts + [len(list(node.dirs.run.rglob("*"))) for node in nodes]

    rotate()
    before = usage()
    rotate()
    rotate()
    # Slots, transfers and open steps come and go. A leak of one per attempt would add at least eight.
    wait_until(lambda: all(new <= old + 5 for old, new in zip(before, usage(), strict=True)), lambda: f"{usage()}")
