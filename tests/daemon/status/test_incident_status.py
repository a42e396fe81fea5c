"""Every view of a job shows the same incident, and daemons pass evidence between their `baftd run` processes."""

import json
import time

import pytest
from msgspec.structs import replace

from baftd.daemon.runtime.incidents import RUN_TIMEOUT, IncidentBoard
from baftd.daemon.status.job_progress import summarize_job
from baftd.inspection.incidents import incident_status, select_incident
from baftd.inspection.roles import describe_run
from baftd.supervision.inquiry import make_inquiry
from baftd.supervision.model.incident import Evidence, History, Incident, RankEvidence
from baftd.supervision.model.roster import Roster, RunReport
from baftd.wire.messages.incidents import IncidentSync
from baftd.wire.messages.job_reports import AttemptFailure, JobReport, RankReport
from baftd.wire.messages.roster import RosterSync
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from tests.support.prometheus import get, scrape_until

PAST = Incident(kind="error", reason="KeyError:`<b>`", suspects={"b": 1}, at=100.0)
HANG = Incident(kind="hang", reason="rank-1-stalled", suspects={"b": 1}, at=200.0, is_ongoing=True)
EVIDENCE = Evidence(ranks=(RankEvidence(rank=1, stack=("f (a.py:1)",), collectives={"0": 4}),), world=2)


def test_only_an_ongoing_incident_lapses():
    now = 0.0
    board = IncidentBoard(lambda: now)
    board.post(IncidentSync("hung", 1, HANG))
    board.post(IncidentSync("failed", 1, PAST, {"error": 1}))
    assert board.read("hung") == (HANG, {})
    now = RUN_TIMEOUT + 1
    assert (board.read("hung"), board.read("failed")) == ((None, {}), (PAST, {"error": 1}))


@pytest.mark.parametrize(
    ("phase", "current", "reported", "shown"),
    [
        ("running", HANG, PAST, HANG),
        ("running", None, HANG, PAST),
        ("over", HANG, HANG, PAST),
        ("over", None, HANG, HANG),
    ],
)
def test_the_roster_decides_unless_a_later_run_has_none(phase, current, reported, shown):
    roster = Roster(created_at=0, phase=phase, incident=current, history=History(incidents=[PAST]))
    assert select_incident(roster, [None, incident_status(reported)]) == incident_status(shown)


def test_a_spare_that_was_set_aside_has_a_reason():
    roster = Roster(created_at=0, phase="running", nodes={"c": "x"}, set_aside={"c": "a trial"})
    assert [(one.role, one.reason) for one in describe_run(roster).nodes] == [("spare", "a trial")]


def test_status_names_no_other_suspect():
    def summarize(incident, now=110.0):
        reports = {
            node: JobReport(
                job="j", state="training", world=2, ranks=[RankReport(rank=rank, step=rank, since_step=900)],
                failure=AttemptFailure(rank=rank, node=node, step=1, age=20 - rank), incident=incident_status(incident),
                present=[rank],
            )
            for rank, node in enumerate("ab")
        }  # fmt: skip
        return summarize_job(reports, "a", is_complete=True, now=now)

    assert "rank 0 on a" in summarize(None).stall
    hung = summarize(HANG)
    assert (hung.state, hung.failure.has_followed, "on a" in hung.stall) == ("stalled", True, False)
    assert summarize(PAST).failure.node == "b"
    assert summarize(PAST, now=1000.0).failure.node == "a"  # that of a later attempt


def assert_shown(node, incident):
    def page():
        return [job["incident"] for job in json.loads(get(f"{url}api/overview")[1])["jobs"]]

    url = node.daemon.status().http_url
    assert (incident.reason in node.baftd("status").output) == incident.is_ongoing
    shown = json.loads(node.baftd("status", "--json").output)["progress"]["job"]["incident"]
    assert shown == {name: getattr(incident, name) for name in ("kind", "reason", "at", "is_ongoing")} | {
        "suspects": ["b"]
    }
    expected = [incident.reason if incident.is_ongoing else None]
    wait_until(lambda: [one and one["reason"] for one in page()] == expected, "the page agrees")
    metrics = scrape_until(node.daemon, lambda one: one.value("job_incident_time_seconds", kind=incident.kind))
    assert metrics.value("job_incident", kind=incident.kind) == incident.is_ongoing
    assert metrics.value("job_incident_suspect", node_name="b") == 1
    assert metrics.value("job_incidents_total", kind="error") == 2
    return shown


@pytest.mark.slow
def test_all_views_agree(node_zygote):
    with Cluster(2, zygote=node_zygote, http_listen="127.0.0.1:0") as cluster:
        first, second = cluster["node-a"], cluster["node-b"]
        cluster.launch(["node-a", "node-b"], steps=50, wait_at=3).wait_committed(1)
        first.daemon.request(IncidentSync("job", 1, HANG, {"error": 2}))
        assert HANG.reason in second.baftd("status").output
        assert_shown(first, HANG)

        roster = Roster(
            created_at=1,
            tag="t",
            events=[(1, time.time(), "began")],
            history=History(incidents=[replace(PAST, at=300.0)], counts={"error": 2}),
        )
        first.daemon.request(RosterSync("job", RunReport(instance="x", nnodes=(2, 2)), roster.revision, roster))
        shown = assert_shown(second, roster.history.incidents[0])
        assert json.loads(second.baftd("nodes", "--json").output)["jobs"]["job"]["incident"] == shown


@pytest.mark.full
def test_evidence_passes_between_nodes_that_answer(node_zygote):
    with Cluster(3, zygote=node_zygote) as cluster:
        first, second = cluster["node-a"].daemon, cluster["node-b"].daemon

        def count_nodes(epoch):
            own = replace(EVIDENCE, ranks=(RankEvidence(rank=0),))
            question = IncidentSync("unknown", epoch, evidence=own, inquiry=make_inquiry(History(), has_ended=False))
            finding = first.request(question).finding
            return finding and finding.nodes

        second.request(IncidentSync("unknown", 1, evidence=EVIDENCE))
        second.request(IncidentSync("unknown", 0))
        cluster["node-c"].freeze()
        wait_until(lambda: count_nodes(1) == 2, "the evidence arrives", timeout=60)
        cluster["node-c"].thaw()
        assert count_nodes(2) == 1
        second.request(IncidentSync("unknown", 1))
        wait_until(lambda: count_nodes(1) == 1, "the evidence is withdrawn")
        assert not first.status().progress
