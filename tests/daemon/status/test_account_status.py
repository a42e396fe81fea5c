"""The account of a job decides its state between attempts and after the run, on every node."""

import json
import sys
import time

import pytest

from baftd.inspection.account import format_totals
from baftd.inspection.runs import with_account
from baftd.supervision.accounting import carry_over
from baftd.supervision.model.account import END, Account, Entry
from baftd.supervision.model.incident import Progress
from baftd.wire.messages.incidents import IncidentSync
from baftd.wire.messages.job_reports import JobProgress
from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import Daemon, wait_until
from tests.support.prometheus import get, scrape_until
from tests.support.supervised import SupervisedRun

URL = "https://user:hunter2@store/x"
ERROR = Entry(number=1, at=90, kind="error", reason=URL, evidence=(f"GET {URL}",), action=URL)


def ended(status, at=95, outcome=""):
    outcome = outcome or {0: "finished", 125: "canceled"}.get(status, "failed")
    return Account(entries=[ERROR, Entry(number=2, at=at, kind=END, reason="", status=status, outcome=outcome)])


@pytest.mark.parametrize(
    ("ranks", "step_age", "account", "is_supervised", "expected"),
    [
        ("failed", 20, Account(entries=[ERROR]), True, ("restarting", "")),
        ("finished", 20, Account(entries=[ERROR]), True, ("restarting", "")),
        ("finished", 1, Account(entries=[ERROR]), True, ("finished", "")),
        ("failed", 20, Account(), None, ("failed", "")),
        ("failed", 20, Account(), False, ("failed", "vanished")),
        ("training", 1, Account(), False, ("training", "")),
        ("finished", 20, ended(125), False, ("canceled", "canceled")),
        ("finished", 1, ended(125), False, ("finished", "")),
        ("finished", 20, ended(0), False, ("finished", "finished")),
        ("failed", 20, ended(125, outcome="failed"), False, ("failed", "failed")),
        ("failed", 20, ended(143, outcome="failed"), False, ("failed", "failed")),
        ("failed", 20, ended(143, outcome="terminated"), False, ("stopped", "terminated")),
        ("inactive", None, ended(1), False, ("failed", "failed")),
    ],
)
def test_state_and_outcome(ranks, step_age, account, is_supervised, expected):
    progress = with_account(JobProgress(state=ranks, step_age=step_age), account, 100, is_supervised=is_supervised)
    assert (progress.state, progress.outcome) == expected


def test_a_new_run_keeps_the_incidents_of_the_last_one():
    crashed = ended(1)
    crashed.entries[0] = Entry(number=1, at=90, kind="error", reason="", step=153, seconds_lost=1.0)
    crashed.step_seconds = 2.0
    account = Account(started_at=100)
    stored = carry_over(crashed, account, None)
    assert ([entry.at for entry in stored.earlier], format_totals(stored)) == ([90, 95], "error 1 (cost 1 s)")
    for resumed in (Progress(job="j", resumed=140, step=140), None, Progress(job="j", resumed=140, step=140)):
        stored = carry_over(stored, account, resumed)  # Each of its nodes stores it, and some know less.
        assert format_totals(stored) == "error 1 (cost 13 steps and 27 s)"
    account.entries = [Entry(number=1, at=110, kind="hang", reason="")]
    stored = carry_over(carry_over(stored, account, None), Account(started_at=101), None)
    assert [entry.at for entry in stored.earlier] == [90, 95]


def test_a_run_without_trouble_is_not_kept():
    finished = Account(entries=ended(0).entries[1:])
    assert carry_over(finished, Account(started_at=100), None).earlier == []


@pytest.mark.slow
def test_an_unrelated_node_shows_the_account_even_without_redis(node_zygote):
    with Cluster(2, zygote=node_zygote, http_listen="127.0.0.1:0") as cluster:
        member, other = cluster.nodes.values()

        def wait_for(text, *arguments):
            wait_until(lambda: text in other.baftd("status", *arguments).output, text, pause=0.3)

        attempt = cluster.launch(["node-a"], steps=50, wait_at=3)
        attempt.wait_committed(1)
        attempt.kill()
        scrape_until(member.daemon, lambda one: one.value("job_state", state="failed"))
        member.daemon.request(IncidentSync("job", 1, account=Account(entries=[ERROR])))
        wait_for("job   restarting")
        page = get(f"{other.daemon.status().http_url}api/overview")[1]
        assert ("hunter2" in page, page.count("[redacted]@store")) == (False, 3)

        member.daemon.request(IncidentSync("job", 1, account=ended(125, time.time())))
        wait_for("canceled: job")
        scrape_until(member.daemon, lambda one: one.value("job_state", state="stopped"))
        assert member.baftd("status").code == 0

        member.daemon.request(IncidentSync("old", 1, account=ended(0)))
        wait_for("old   finished", "--job=old")
        assert list(json.loads(other.baftd("status", "--json").output)["progress"]) == ["job"]

        cluster.redis.kill()
        wait_for("last known", "--job=job")
        assert URL in other.baftd("status", "--job=job").output


SCRIPT = """
import os, signal, sys, time
import numpy as np, baft_client

signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
with baft_client.attach_arrays("j", {"w": np.zeros(8)}) as ckpt:
    ckpt.resume()
    while not signals:
        time.sleep(0.05)
        ckpt.step()
        print("stepped", flush=True)
    exec(sys.argv[1])
"""


@pytest.mark.full
@pytest.mark.parametrize(
    ("outcome", "last_line"),
    [
        ("canceled", "ckpt.finish()"),
        ("canceled", "ckpt.save(durable=False); os._exit(1)"),
        ("terminated", "ckpt.close()"),
    ],
)
def test_a_planned_end_on_one_node_is_no_failure_and_outlasts_the_daemon(run_dirs, node_zygote, outcome, last_line):
    node = Node("node", run_dirs, node_zygote)
    with Daemon(run_dirs, zygote=node_zygote, http_listen="127.0.0.1:0") as daemon:
        run = SupervisedRun(run_dirs, [sys.executable, "-c", SCRIPT, last_line], "--job=j")
        try:
            run.wait_for_text("stepped")
            if outcome == "canceled":
                assert node.baftd("cancel", "--job=j").code == 0
            else:
                run.process.terminate()
            run.wait()
        finally:
            run.close()
        metrics = get(f"{daemon.status().http_url}metrics")[1]
        assert 'baftd_job_state{state="stopped",training_job="j"} 1' in metrics
        assert 'baftd_job_failures_total{training_job="j"} 0' in metrics
        assert daemon.terminate() == 0
        daemon.start()
        output = node.baftd("status", "--job=j").output
        assert (f"j   {outcome}" in output, f"run {outcome}" in output, "warning" in output) == (True, True, False)
