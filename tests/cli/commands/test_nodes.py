"""`baftd nodes`, `drain` and `readmit`, and the roles in `baftd status`, with canned daemon replies."""

import json

import pytest
from msgspec.structs import replace

from baftd.daemon.status.job_progress import with_roster
from baftd.supervision.model.account import END, Account, Entry, Total
from baftd.supervision.model.roster import Eviction, Roster, Unavailability
from baftd.wire.messages import NodeStatus, StatusRequest
from baftd.wire.messages.job_reports import AttemptFailure, JobProgress, JobSummary, Straggler
from baftd.wire.messages.roster import RosterReply, RosterRequest
from tests.cli.samples import STATUS

BUSY = Unavailability("busy", "job x uses it")
EVICTION = Eviction(reason="[red]ECC\x1b[2J", generation=1)
ROSTER = Roster(
    created_at=0, started_at=90, run=1, nnodes=(2, 2), phase="running", generation=2, attempts=2, members=["c", "a"],
    nodes=dict.fromkeys("abcd", "id"), evicted={"b": EVICTION}, events=[(1, 90, "node b is evicted.")],
)  # fmt: skip
FAILURE = Entry(number=1, at=90, kind=END, reason="crash loop", status=1, outcome="failed")
FAILED = {"phase": "over", "result": (1, 1, "crash loop"), "has_end_entry": True, "account": Account(entries=[FAILURE])}


def reply(**changes):
    return {RosterRequest: RosterReply({"gpt": replace(ROSTER, **changes)}, 100)}


def test_nodes(cli, serve):
    serve(reply())
    assert [" ".join(line.split()) for line in cli("nodes")[1].strip().splitlines()] == [
        "gpt running, attempt 2, --nnodes 2",
        "node role node rank reason",
        "c member 0",
        "a member 1",
        "d spare",
        "b evicted [red]ECC\ufffd[2J; its shards have not moved yet",
        "10 s ago: node b is evicted.",
    ]
    job = cli.json("nodes")[1]["jobs"]["gpt"]
    assert job["nodes"][0] == {"name": "c", "role": "member", "node_rank": 0, "reason": ""}


@pytest.mark.parametrize(
    ("changes", "code", "text"),
    [
        ({"evicted": {"b": replace(EVICTION, has_moved=True)}}, 0, "can be shut down"),
        ({}, 75, "attempt 2 has yet to protect a step"),
        ({"phase": "forming", "nnodes": (4, 4)}, 75, "needs 1 more node"),
        ({"evicted": {}}, 1, "Do not shut it down"),
        ({"phase": "over"}, 5, "still needs the memory of b"),
        ({"result": (1, 1, "crash loop")}, 5, "failed during the drain: crash loop"),
    ],
)
def test_drain(cli, serve, changes, code, text):
    serve(reply(**changes))
    status, out, err = cli("drain", "b", "--timeout=1ms")
    assert (status, text in out + err) == (code, True)


@pytest.mark.parametrize("command", ["drain", "readmit"])
@pytest.mark.parametrize("name", ["", "x" * 5000, "\udc80"], ids=["empty", "long", "undecodable"])
def test_an_invalid_node_name(cli, command, name):
    code, _, err = cli(command, name)
    assert (code, "not a node name" in err) == (2, True)


@pytest.mark.parametrize(
    ("ranks", "step_age", "changes", "expected"),
    [
        ("failed", 20, {}, "starting"),
        ("finished", 20, {}, "starting"),
        ("finished", 1, {}, "finished"),
        ("training", 1, {"phase": "ending"}, "restarting"),
        ("stopped", 20, {"phase": "forming", "nnodes": (4, 4)}, "waiting"),
        ("inactive", None, FAILED, "failed"),
        ("finished", 1, FAILED, "finished"),
    ],
)
def test_the_roster_corrects_the_state(ranks, step_age, changes, expected):
    assert with_roster(JobProgress(state=ranks, step_age=step_age), replace(ROSTER, **changes), 100).state == expected


def test_status_of_a_thousand_nodes_after_a_rollback(cli, serve):
    names = [*(f"n{i}" for i in range(999)), "node-a"]
    progress = JobProgress(state="training", step=12, stragglers=[Straggler(name, 1, 2, 1) for name in names[:99]])
    progress = with_roster(progress, replace(ROSTER, members=names, nodes=dict.fromkeys(names, "id")), 100)
    nodes = [*(NodeStatus(name, True, 0) for name in names), NodeStatus("replaced", False, 4000, retired=True)]
    jobs = [replace(STATUS.jobs[0], highest_step=500)]
    serve({StatusRequest: replace(STATUS, progress={"gpt": progress}, nodes=nodes, jobs=jobs)})
    code, out, _ = cli("status")
    assert (code, len(out.splitlines()) < 20, "replaced" in out) == (0, True, False)
    for text in ("training, step 12,", "member: node-a (this node, node rank 999)", "straggler: rank 1 on n0"):
        assert text in out


@pytest.mark.parametrize("text", ["0000:ab:00.0 :smile:", "[/b] \\[x] C:\\", "内存 \x7f\x9b\u202e\U000e0001"])
def test_error_text_stays_literal(cli, serve, text):
    serve(reply(unhealthy={"d": text}))
    shown = "".join(one if one.isprintable() else "\ufffd" for one in text)
    assert f"{shown}\n" in cli("nodes")[1]
    out = cli("nodes", "--json")[1]
    assert out.replace("\n", "").isprintable()
    assert json.loads(out)["jobs"]["gpt"]["nodes"][2]["reason"] == text


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"nnodes": (1, 3)}, "shrunken: the job runs on 2 of 3 nodes"),
        ({"nnodes": (1, 2), "fixed_size": 2}, "cannot reshard, so it needs exactly 2 nodes"),
        ({"phase": "forming", "nnodes": (1, 4), "fixed_size": 4, "deadline": 400}, "join timeout in 5 min"),
        ({"phase": "forming", "nnodes": (3, 3), "unavailable": {"d": BUSY}}, "needs 1 more node"),
        ({"unavailable": {"d": BUSY}}, "unavailable"),
        ({"unavailable": {"d": BUSY}}, "job x uses it"),
    ],
)
def test_status_and_nodes_explain_the_size(cli, serve, changes, text):
    progress = with_roster(JobProgress(state="training"), replace(ROSTER, **changes), 100)
    serve(reply(**changes) | {StatusRequest: replace(STATUS, progress={"gpt": progress})})
    for command in ("status", "nodes"):
        assert text in " ".join(cli(command)[1].split())


def test_the_account_replaces_the_blame_of_the_first_rank(cli, serve):
    entries = [
        Entry(number=n, at=n, kind="error", reason=f"cause-{n}", evidence=("trace",), steps_lost=2, seconds_lost=7)
        for n in range(1, 7)
    ]
    account = Account(entries=entries, totals={"error": Total(count=6, steps_lost=12, seconds_lost=42)})
    progress = JobProgress(state="failed", failure=AttemptFailure(rank=0, node="innocent", step=1, age=1))
    progress = with_roster(progress, replace(ROSTER, account=account), 100)
    progress = replace(progress, summary=JobSummary(diverged={"durable": 3}))
    serve({StatusRequest: replace(STATUS, progress={"gpt": progress})})
    brief, full = cli("status")[1], cli("status", "--job=gpt")[1]
    assert [(out.count("cause-"), out.count("evidence: trace")) for out in (brief, full)] == [(4, 0), (6, 6)]
    assert "innocent" not in brief + full
    for text in ("error 6 (cost 12 steps and 42 s)", "error, cost 2 steps and 7 s: cause-6", "diverged"):
        assert text in brief
    assert cli.json("status")[1]["progress"]["gpt"]["account"]["entries"][0]["is_failure"]
