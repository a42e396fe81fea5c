"""The rules that decide whether a job trains, and that all nodes, `baftd status` and the page apply them."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys

import pytest

from baftd.daemon.job import rank_watch
from baftd.daemon.job.rank_watch import RankWatch
from baftd.daemon.status.job_progress import STALL_TIMEOUT, summarize_job
from baftd.wire.messages import Ping
from baftd.wire.messages.job_reports import AttemptFailure, JobReport, RankReport
from baftd.wire.messages.keepalive import Work
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import Daemon, wait_until
from tests.support.prometheus import get

LATE = {"since_step": 50.0, "since_busy": 49.0}
BUSY = {"since_step": 50.0, "since_busy": 0.0}
PAUSED = {"since_step": 900.0, "since_busy": 900.0, "since_pause": 0.0}


def summarize(first, second, **job):
    """Summarize a job with rank 0 on node a and rank 1 on node b, as a third node does."""
    job = {"job": "gpt", "state": "training", "epoch": 1, "world": 2, "step_seconds": 0.1, **job}
    reports = {
        node: JobReport(**job, present=[rank], ranks=[RankReport(rank=rank, pid=7, **{"step": 9, **fields})])
        for rank, (node, fields) in enumerate({"a": first, "b": second}.items())
    }
    return summarize_job(reports, "c", is_complete=True)


@pytest.mark.parametrize(
    ("first", "second", "job", "stall", "warning"),
    [
        ({"since_step": 0.1}, {"since_step": 0.1}, {}, "", ""),
        (BUSY, {**LATE, "since_message": 45, "is_stopped": True}, {}, "rank 1 (pid 7) on b stopped 45 s ago", ""),
        ({}, {"since_message": 45, "is_stopped": True}, {"step_seconds": 300}, "on b stopped 45 s ago", ""),
        (BUSY, {**BUSY, "since_message": 45}, {}, "No heartbeat from rank 1 (pid 7) on b", ""),
        (LATE, LATE, {}, "no step for 50 s; steps take 0.1 s. The job is not computing.", ""),
        ({"since_step": 0.1, "step": 500}, LATE, {}, "Furthest behind: rank 1 (pid 7) on b, at step 9", ""),
        (BUSY, LATE, {}, "", "no step for 50 s; steps take 0.1 s. The job may be evaluating"),
        ({"since_step": 50}, {"since_step": 50}, {}, "", "no step for 50 s"),
        (LATE, {**LATE, "since_message": 49, "is_stopped": False}, {}, "", "no step for 50 s"),
        ({**BUSY, "since_step": 700}, {**BUSY, "since_step": 700}, {}, "no step for 700 s", ""),
        (LATE, LATE, {"step_seconds": 120}, "", ""),
        (LATE, LATE, {"longest_gap": 40}, "", ""),
        (LATE, {**LATE, "since_pause": 0}, {}, "", ""),
        (LATE, {**LATE, "since_pause": 5}, {}, "", ""),
        ({"since_busy": 900}, {"since_message": 900, "is_stopped": False}, {}, "", ""),
        ({}, {"since_message": 900}, {}, "", "no heartbeat from rank 1"),
        (PAUSED, {**PAUSED, "since_message": 45}, {}, "", "no heartbeat from rank 1"),
        (PAUSED, {**PAUSED, "since_message": 65}, {}, "No heartbeat from rank 1", ""),
        (PAUSED, {**PAUSED, "since_message": 65, "is_stopped": False}, {}, "", ""),
        ({"since_busy": 900}, {"since_busy": 900}, {}, "no first step", ""),
        (PAUSED, PAUSED, {"world": 3, "step_age": 900}, "exited or unreachable: rank 2", ""),
        ({}, {}, {"world": 3, "step_age": 1, "has_lost_node": True}, "", ""),
        ({}, {}, {"world": 3, "step_age": 1, "has_lost_rank": True}, "exited or unreachable: rank 2", ""),
        (PAUSED, PAUSED, {"has_lost_node": True}, "", ""),
    ],
    ids=[
        "training", "stopped", "stopped in a long step", "silent in a container", "hung", "one rank hung", "evaluating",
        "no heartbeat yet", "holding the GIL", "spinning", "long steps", "a gap like an earlier one", "paused",
        "just after a pause", "compiling", "compiling in a container", "briefly silent in a pause", "frozen in a pause",
        "compiling in a pause", "hung in the first step", "paused without a rank", "a daemon is stopped",
        "stepping without a rank", "a lost node has returned",
    ],
)  # fmt: skip
def test_stall_rules(first, second, job, stall, warning):
    progress = summarize(first, second, **job)
    assert progress.state == ("stalled" if stall else "training")
    assert progress.alive == (not stall)
    assert stall in progress.stall
    assert [warning in text for text in progress.warnings] == ([True] if warning else [])


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ([("inactive", 2), ("training", 2)], "training"),
        ([("paused", 2), ("training", 2)], "paused"),
        ([("failed", 2), ("training", 2)], "failed"),
        ([("failed", 1), ("training", 2)], "training"),
        ([("failed", 2), ("starting", 2)], "starting"),
        ([("starting", 2), ("training", 2)], "training"),
        ([("finished", 5), ("training", 1)], "training"),
        ([("failed", 1), ("finished", 2)], "finished"),
        ([("inactive", 2)], "unknown"),
    ],
)
def test_states_of_nodes_are_combined(states, expected):
    reports = {f"n{i}": JobReport(job="gpt", state=state, epoch=epoch) for i, (state, epoch) in enumerate(states)}
    assert {summarize_job(reports, node, is_complete=False).state for node in reports} == {expected}


@pytest.mark.parametrize(
    ("since_step", "work", "waiter", "is_alive"),
    [
        (50, {"since_work": 1}, {}, True),
        (50, {"since_work": 29}, {}, True),
        (50, {"since_work": 31}, {}, False),
        (900, {"since_work": 59}, {}, True),
        (900, {"since_work": 61}, {}, False),
        (900, {"since_work": 199, "work_gap": 100}, {}, True),
        (900, {"since_work": 201, "work_gap": 100}, {}, False),
        (9000, {"since_work": 620}, {"since_busy": 0}, True),
        (9000, {"since_work": 640}, {"since_busy": 0}, False),
        (900, {"since_work": 1}, {"since_message": 900}, True),  # its collective holds the GIL
        (900, {"since_work": 1}, {"since_message": 45, "is_stopped": True}, False),
        (None, {"since_work": 620}, {}, True),
        (None, {"since_work": 640}, {}, False),
    ],
)
def test_the_work_of_one_rank_keeps_the_job_alive(since_step, work, waiter, is_alive):
    idle = {"since_step": since_step, "since_busy": 9000}
    progress = summarize(idle | work, idle | waiter)
    assert (progress.state, progress.alive) == ("training" if is_alive else "stalled", is_alive)


def report_at(watch, now):
    return watch.report(0, 7, 1, heard_at=0, has_stepped=True, now=now)


def test_a_watch_follows_the_work_since_the_last_step():
    watch = RankWatch(0.0)
    watch.on_step(1, 100.0)
    seen = []
    for now, work in ((101, None), (102, Work(5)), (103, Work(5)), (120, Work(6)), (125, Work(7)), (128, Work(7))):
        watch.on_heartbeat(Ping(work=work), 0, now)
        seen.append(report_at(watch, now).since_work)
    assert seen == [None, None, None, 0, 0, 3]
    assert report_at(watch, 130).work_gap == 20
    watch.on_step(2, 130.0)
    watch.on_heartbeat(Ping(work=Work(9)), 0, 132)
    assert (report_at(watch, 133).since_work, report_at(watch, 133).work_gap) == (None, 0)


@pytest.mark.parametrize(
    ("now", "state", "since_work"),
    [(3600, b"R", 0), (3600, b"S", 0), (3610, b"R", 3600), (90, b"D", 80), (90, b"T", 80)],
)
def test_a_compiler_that_holds_the_gil_works_for_an_hour(monkeypatch, now, state, since_work):
    watch = RankWatch(0.0)
    watch.on_heartbeat(Ping(work=Work(5, is_compiling=True)), 0, 10)
    monkeypatch.setattr(rank_watch, "stat_fields", lambda pid: [state])
    assert report_at(watch, now).since_work == since_work


def test_ranks_that_wait_long_for_their_shards_are_alive():
    progress = summarize({"since_busy": 900}, {"since_busy": 900}, state="starting")
    assert (progress.state, progress.alive) == ("starting", True)


def test_the_first_failure_is_the_cause():
    failures = [AttemptFailure(rank=0, node="a", step=3, age=4, error="connection closed")]
    failures.append(AttemptFailure(rank=1, node="b", step=3, age=5, error="ValueError"))
    reports = {one.node: JobReport(job="gpt", state="failed", failure=one) for one in failures}
    assert summarize_job(reports, "a", is_complete=True).failure == failures[1]


def test_a_watch_measures_gaps_without_pauses_and_ignores_light_cpu_use():
    watch = RankWatch(0.0)
    assert [watch.on_step(1, 100.0), watch.on_step(1, 101.0), watch.on_step(2, 102.0)] == [0, 0, 2]
    for now, paused, cpu in ((103.0, True, 1.0), (200.0, False, 90.0), (201.0, False, 90.03), (202.0, False, 90.06)):
        watch.on_heartbeat(Ping(paused=paused, cpu_seconds=cpu), 0, now)
    report = watch.report(0, 0, 2, heard_at=202.5, has_stepped=True, now=203.0)
    assert (report.since_step, report.since_pause, report.since_busy, report.since_message) == (101, 3, 3, 0.5)
    assert watch.on_step(3, 204.0) == 4


def page_job(daemon):
    jobs = json.loads(get(f"{daemon.status().http_url}api/overview")[1])["jobs"]
    return jobs[0] if jobs else {}


@pytest.mark.full
def test_all_nodes_agree_on_a_job_with_a_stopped_rank(node_zygote):
    with Cluster(3, zygote=node_zygote, http_listen="127.0.0.1:0") as cluster:
        seen = []

        def expect(state, health, code, text):
            for node in cluster.nodes.values():

                def agrees(node=node):
                    shown, job = node.baftd("status"), page_job(node.daemon)
                    seen[:] = [shown.output, job]
                    headline = re.search(rf"^job   {state}, step \d+, 2 ranks   {health}$", shown.output, re.MULTILINE)
                    is_shown = headline and shown.code == code and text in " ".join(shown.output.split())
                    return is_shown and (job.get("state"), job.get("health")) == (state, health) and job["step_age"]

                wait_until(agrees, lambda: f"{state} in {seen}", timeout=STALL_TIMEOUT + 60, pause=0.5)

        start = cluster.launch(["node-a", "node-b"], steps=10**6, pause=0.05)
        start.wait_committed(2)
        expect("training", "healthy", 0, "last step ")
        rank = start.ranks[1].process
        rank.send_signal(signal.SIGSTOP)
        expect("stalled", "degraded", 5, f"rank 1 (pid {rank.pid}) on node-b stopped")
        rank.send_signal(signal.SIGCONT)
        expect("training", "healthy", 0, "last step ")


SCRIPT = """
import numpy as np, baft_client
ckpt = baft_client.attach_arrays("gpt", {"w": np.zeros(8)})
ckpt.resume()
ckpt.step()
raise ValueError("<b>bad</b> `loss`\\nat \\x1b[2J \\udc80")
"""


@pytest.mark.full
def test_the_exception_that_ended_an_attempt_is_shown_after_a_daemon_restart(run_dirs, node_zygote, cli):
    with Daemon(run_dirs, zygote=node_zygote, http_listen="127.0.0.1:0") as daemon:
        assert subprocess.run([sys.executable, "-c", SCRIPT], env=daemon.environ(), capture_output=True).returncode == 1
        assert daemon.terminate() == 0
        daemon.start()
        assert page_job(daemon)["failure"]["error"] == "ValueError: <b>bad</b> `loss`\nat \x1b[2J \\udc80"
        out = " ".join(cli("status")[1].split())
        assert out.startswith("gpt failed, step 1, 1 rank warning last step ")
        assert "at step 1: ValueError: <b>bad</b> `loss` at \ufffd[2J \\udc80" in out
