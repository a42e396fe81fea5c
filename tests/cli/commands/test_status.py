"""Test the layout, width and contents of `baftd status`, with canned daemon replies."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from baftd import __version__
from baftd.cli.common.scheduling import percent, seconds
from baftd.wire.messages import (
    ClientStatus,
    FinalSaveStatus,
    IncompleteStatus,
    NodeLossStatus,
    NodeStatus,
    PacingStatus,
    StatusReply,
    StatusRequest,
)
from baftd.wire.messages.job_reports import JobProgress
from tests.cli.samples import PACING, STATUS, status, summary_of
from tests.support.cli import Cli, Serve


def with_job(**changes: Any) -> StatusReply:
    """Return `STATUS` with these fields of its job replaced."""
    job = msgspec.structs.replace(STATUS.jobs[0], **changes)
    progress = JobProgress(state="training", step=job.highest_step, step_age=2.0, summary=summary_of(job.committed))
    return msgspec.structs.replace(STATUS, jobs=[job], progress={job.job: progress})


def run_status(cli: Cli, *flags: str) -> tuple[int, str]:
    """Run `baftd status`, check its width, and return the exit code and the output with wrapped lines rejoined."""
    code, out, err = cli("status", *flags)
    assert err == ""
    assert [line for line in out.splitlines() if len(line) > 100] == []
    return code, re.sub(r"\n {4,}", " ", out)


def test_default_layout(cli: Cli, serve: Serve) -> None:
    committed = {"memory": 1203, "peer": 1201, "durable": 900}
    loss = NodeLossStatus(steps=3, step=1201, tier="peer")
    serve({StatusRequest: with_job(highest_step=1204, world=8, committed=committed, pacing=PACING, node_loss=loss)})
    assert cli("status")[1].splitlines() == [
        "gpt   training, step 1204, 8 ranks   healthy",
        "  last step 2 s ago",
        "  memory   step 1203   1 step behind",
        "  peer     step 1201   3 steps behind",
        "  durable  step 900    304 steps behind",
        "  snapshot every 3 steps, overhead 0.91% +- 0.03% measured (budget 1%), 12.0 MiB shared memory",
        "  losing one node now costs 3 steps: other nodes have replicas of step 1201",
        "",
        f"baftd {__version__} on node-a, pid 4321, up 4.2 min, coordinator in-process",
        "durable tier in /ckpt",
    ]


@pytest.mark.parametrize("exit_wait", [20, 60])
def test_final_save_is_compared_with_exit_wait(cli: Cli, serve: Serve, exit_wait: int) -> None:
    serve({StatusRequest: with_job(final_save=FinalSaveStatus(40, 384 << 30, 12 << 30, True, exit_wait))})
    code, out = run_status(cli)
    assert code == 0
    assert "final save: about 40 s after SIGTERM (384 GiB at 12.0 GiB/s, measured)" in out
    assert ("Set exit_wait to 50 s" in out) == (exit_wait == 20)
    if exit_wait == 20:
        assert re.search(r"warn +final save +job gpt: about 40 s", cli("doctor")[1])


def test_verbose_only_adds_lines(cli: Cli, serve: Serve) -> None:
    serve({StatusRequest: with_job(pacing=PACING)})
    brief, verbose = cli("status")[1].splitlines(), cli("status", "-v")[1].splitlines()
    assert [line for line in verbose if line in brief] == brief
    assert len(verbose) > len(brief)
    assert cli.json("status", "--verbose") == cli.json("status")


@pytest.mark.parametrize(
    ("state", "ranks", "changes", "headline", "code"),
    [
        ("training", ["training"], {}, "training, step 12, 2 ranks   healthy", 0),
        ("training", [], {}, "training, step 12, 2 ranks   healthy", 0),
        ("training", ["training"], {"durable_failure": "disk full"}, "training, step 12, 2 ranks   warning", 0),
        ("training", ["training"], {"problems": ["no snapshots"]}, "training, step 12, 2 ranks   degraded", 5),
        ("stalled", ["training"], {}, "stalled, step 12, 2 ranks   degraded", 5),
        ("starting", ["joining"], {"world": 0}, "starting, step 12, world size unknown", 0),
        ("stopped", ["left", "left"], {}, "stopped, step 12, 2 ranks", 0),
        ("failed", ["dead", "left"], {}, "failed, step 12, 2 ranks   warning", 0),
        ("", [], {}, "unknown, step 12, 2 ranks", 0),
    ],
)
def test_headline(
    cli: Cli, serve: Serve, state: str, ranks: list[str], changes: dict[str, Any], headline: str, code: int
) -> None:
    clients = [ClientStatus(rank=rank, pid=7, state=one) for rank, one in enumerate(ranks)]
    progress = {"gpt": JobProgress(state=state, step=12, stall="no step" * (state == "stalled"))} if state else {}
    serve({StatusRequest: msgspec.structs.replace(with_job(clients=clients, **changes), progress=progress)})
    exit_code, out = run_status(cli)
    assert (exit_code, out.splitlines()[0]) == (code, f"gpt   {headline}")


@pytest.mark.parametrize("flags", [(), ("--verbose",)])
def test_problems_are_always_shown_and_wrapped(cli: Cli, serve: Serve, flags: tuple[str, ...]) -> None:
    reason = "the file server did not respond " * 6 + "at all"
    reply = with_job(
        problems=[reason],
        durable_failure=reason,
        incomplete=IncompleteStatus(steps=41, seconds=720.0, why=reason, late=True),
        copies_on=["b"],
        copies_problem=reason,
        pacing=PACING,
        clients=[ClientStatus(rank=0, pid=4000000, state="dead", step=12, slots=["committed 1000000 (durable)"] * 16)],
    )
    nodes = [NodeStatus(name=f"gpu-node-{number:04d}", alive=number % 2 == 0, silent=90.0) for number in range(64)]
    cluster = {"coordinator_away": 30.0, "coordinator_why": reason, "disagreement": reason, "ending": "step 12 of gpt"}
    serve({StatusRequest: msgspec.structs.replace(reply, nodes=nodes, **cluster)})
    code, out = run_status(cli, *flags)
    assert code == 5
    assert out.startswith("degraded: the coordinator has been unavailable for 30 s")
    text = " ".join(out.split())
    for label in ("unprotected", "not durable", "latest failure", "reduced redundancy", "must match on all nodes"):
        assert f"{label}: {reason}" in text
    assert "the daemon exits when step 12 of gpt is durable" in text
    assert "died on node-a: rank 0" in text
    assert "lost: gpu-node-0001 (no heartbeat for 90 s)" in text


def test_commands_and_paths_are_not_split(cli: Cli, serve: Serve) -> None:
    path = "/checkpoints" * 10
    serve({StatusRequest: with_job(durable_failure=f"{'word ' * 15}`baftd gc --dry-run --job gpt` {path} failed")})
    lines = [line.strip() for line in cli("status")[1].splitlines()]
    assert "`baftd gc --dry-run --job gpt`" in lines
    assert path in lines


def test_status(cli: Cli, serve: Serve) -> None:
    server = serve({StatusRequest: STATUS})
    code, out = run_status(cli, "--verbose")
    assert code == 0
    for text in (
        f"baftd {__version__} on node-a, pid 4321, up 4.2 min",
        "durable tier in /ckpt",
        "bad_messages 2",
        "gpt   training, step 12, 2 ranks",
        "  fencing epoch 2\n",
        "12.0 MiB shared memory",
        "memory   step 12\n",
        "durable  step 10   2 steps behind",
        "snapshots 12, skipped 1",
        "stall time: 0.42 ms",
        "last skip: step 7, rank 1: no slot was free",
        "training",
        "committed 12; free",
    ):
        assert text in out
    assert "torn" not in out
    code, document = cli.json("status", "--job", "gpt")
    assert code == 0
    assert document["kind"] == "status"
    assert document["jobs"][0]["committed"] == {"memory": 12, "durable": 10}
    assert document["daemon_version"] == __version__
    assert "id" not in document
    assert server.received[-1].job == "gpt"


@pytest.mark.parametrize(
    ("loss", "expected"),
    [
        (
            NodeLossStatus(steps=6, step=1184, tier="peer", seconds=12.0),
            "losing one node now costs 6 steps (12 s of training): other nodes have replicas of step 1184",
        ),
        (
            NodeLossStatus(steps=1, step=900, tier="durable"),
            "losing one node now costs 1 step: the job would resume from durable step 900; the first replication "
            "is in progress",
        ),
        (
            NodeLossStatus(steps=700, step=900, tier="durable", waited=720.0, why="node b: no room", late=True),
            "degraded: losing one node now costs 700 steps: the job would resume from durable step 900; "
            "no replicas for 12 min: "
            "node b: no room",
        ),
        (
            NodeLossStatus(steps=70, step=1, tier="peer", waited=20.0, why="node b: no room"),
            "losing one node now costs 70 steps: other nodes have replicas of step 1; no newer replicas for 20 s: "
            "node b: no room",
        ),
        (
            NodeLossStatus(steps=50, step=0, copies=False),
            "losing one node now costs all progress, 50 steps: no checkpoint exists outside that node; "
            'tensors are not replicated to other nodes (redundancy = "none")',
        ),
        (
            NodeLossStatus(steps=2, step=40, tier="peer", parity=True),
            "losing one node now costs 2 steps: other nodes can rebuild step 40",
        ),
        (
            NodeLossStatus(steps=4, step=40, tier="peer", gone=True, goes_on=40),
            "ranks have exited: a restart resumes from step 40 and loses 4 steps, even if another node fails first",
        ),
        (
            NodeLossStatus(steps=9, step=35, tier="durable", gone=True, goes_on=43),
            "ranks have exited: a restart resumes from step 43 and loses 1 step; losing another node first costs "
            "9 steps: the job would resume from durable step 35",
        ),
    ],
    ids=["copied", "starting", "late", "failing", "none wanted", "parity", "lost one", "lost one, durable"],
)
def test_status_says_what_the_loss_of_a_node_costs(cli: Cli, serve: Serve, loss: NodeLossStatus, expected: str) -> None:
    copies = {"copies_on": ["b"], "copies_kept": [2, 3], "copies_bytes": 2048}
    job = msgspec.structs.replace(STATUS.jobs[0], node_loss=loss, **copies)
    serve({StatusRequest: msgspec.structs.replace(STATUS, jobs=[job])})
    code, out = run_status(cli)
    assert f"  {expected}\n" in out
    replicas = "  replicas of this node's ranks are on b; this node holds replicas of ranks 2-3 (2.00 KiB)\n"
    assert replicas in run_status(cli, "--verbose")[1]
    assert code == (5 if loss.late else 0)
    assert cli.json("status")[1]["jobs"][0]["node_loss"]["steps"] == loss.steps


@pytest.mark.parametrize("late", [False, True])
def test_status_says_why_no_step_is_complete(cli: Cli, serve: Serve, late: bool) -> None:
    """Also where the rank that is to blame is on another node."""
    found = IncompleteStatus(steps=41, seconds=720.0, why="step 41, rank 2: no room", late=late)
    job = msgspec.structs.replace(STATUS.jobs[0], incomplete=found)
    serve({StatusRequest: msgspec.structs.replace(STATUS, jobs=[job])})
    code, out = run_status(cli)
    expected = "no snapshot has completed for 12 min (41 in a row); latest failure: step 41, rank 2: no room; "
    assert f"  {'degraded: ' if late else ''}{expected}" in out
    assert code == (5 if late else 0)


def test_status_calls_parity_by_its_name(cli: Cli, serve: Serve) -> None:
    job = msgspec.structs.replace(STATUS.jobs[0], copies_on=["b", "c"], parity=True)
    serve({StatusRequest: msgspec.structs.replace(STATUS, jobs=[job])})
    assert "  parity of this node's ranks is on b, c\n" in cli("status", "--verbose")[1]


@pytest.mark.parametrize(("states", "reported"), [(["dead", "left"], True), (["dead", "training"], False), ([], False)])
def test_status_of_a_job_that_has_ended_names_the_next_command(
    cli: Cli, serve: Serve, states: list[str], reported: bool
) -> None:
    clients = [ClientStatus(rank=rank, pid=7, state=state, slots=[]) for rank, state in enumerate(states)]
    job = msgspec.structs.replace(STATUS.jobs[0], clients=clients)
    progress = {job.job: JobProgress(state="failed")}
    serve({StatusRequest: msgspec.structs.replace(STATUS, jobs=[job], progress=progress)})
    assert (f"`baftd restore --job {job.job} --dry-run`" in cli("status")[1]) is reported


def test_status_says_why_there_are_fewer_copies_than_wanted(cli: Cli, serve: Serve) -> None:
    job = msgspec.structs.replace(STATUS.jobs[0], copies_on=["b"], copies_problem="1 of 2 copies: c: no room")
    serve({StatusRequest: msgspec.structs.replace(STATUS, jobs=[job])})
    assert "  reduced redundancy: 1 of 2 copies: c: no room\n" in cli("status")[1]
    assert "  replicas of this node's ranks are on b\n" in cli("status", "--verbose")[1]


class _InTurn(list[StatusReply]):
    """An answer to each request, where the server would send them all to one."""

    def __iter__(self) -> Iterator[StatusReply]:
        return iter([self.pop(0)])


def test_status_of_a_job_that_is_not_there_is_an_error(cli: Cli, serve: Serve) -> None:
    nothing = msgspec.structs.replace(STATUS, jobs=[])
    server = serve({StatusRequest: _InTurn([nothing, STATUS])})
    code, out, err = cli("status", "--job", "nope")
    assert (code, out) == (1, "")
    assert f"job nope is not running on {STATUS.node}. Jobs on node-a: gpt. Run `baftd list --job nope`" in err
    server.answers[StatusRequest] = [nothing]
    code, document = cli.json("status", "--job", "nope")
    assert (code, document["kind"]) == (1, "error")
    assert "job nope is not running" in document["error"]["message"]
    code, out, _ = cli("status")
    assert code == 0, "no job at all is no error where none is named"
    assert "No job on this node." in out


def test_status_of_a_node_says_what_others_do(cli: Cli, serve: Serve) -> None:
    nodes = [
        NodeStatus(name="a", alive=True, silent=0.1),
        NodeStatus(name="b", alive=False, silent=90.0),
        NodeStatus(name="c", alive=False, silent=5.0, stopped=True),
    ]
    serve({StatusRequest: msgspec.structs.replace(STATUS, jobs=[], nodes=nodes, elsewhere={"bert": ["a", "d"]})})
    out = cli("status")[1]
    assert "nodes: 1 alive: a; lost: b (no heartbeat for 90 s); stopped: c\n" in out
    assert "job bert runs on a, d: " in out
    assert f"job bert has no ranks on {STATUS.node}: it runs on a, d. Run" in cli("status", "--job", "bert")[2]


def test_status_says_rung_interval_why_slowest_and_cost(cli: Cli, serve: Serve) -> None:
    serve({StatusRequest: status("gpt", pacing=PACING)})
    code, out = run_status(cli, "--verbose")
    assert code == 0
    for line in (
        "interval: every 3 steps (step time 1.50 s), the shortest within 80% of the budget (shorter intervals are "
        "retried occasionally)",
        "copy strategy: fence (copy while training waits)",
        "reason: rank 5 copies 310 MB",
        "slowest: rank 5 on n1",
        "overhead: 0.84% +- 0.03% measured (212 pairs of steps), 0.91% expected, budget 1.00%",
        "optimal durable interval: 90 min (Young/Daly formula, 2 failures observed)",
        "probes 3, short_windows 2",
    ):
        assert line in out
    assert "overruns" not in out
    assert cli.json("status")[1]["jobs"][0]["pacing"]["slowest_node"] == "n1"


def test_status_says_an_interval_that_is_ahead_and_the_cost_of_both(cli: Cli, serve: Serve) -> None:
    ahead = msgspec.structs.replace(
        PACING, interval=1, next_interval=19, next_step=130, expected=0.0418, next_expected=0.0022, overhead=None
    )
    server = serve({StatusRequest: status("gpt", pacing=ahead)})
    _, out = run_status(cli, "--verbose")
    assert "interval: every step, then every 19 steps from step 130 (step time 1.50 s), the shortest" in out
    assert "4.18% expected now, 0.22% from step 130, budget 1.00%" in out
    server.answers[StatusRequest] = [status("gpt", pacing=msgspec.structs.replace(ahead, next_step=0))]
    _, out = run_status(cli, "--verbose")
    assert "interval: every step, then every 19 steps once all ranks agree" in out
    assert "0.22% after the change" in out


def test_status_of_an_interval_that_is_set_says_so(cli: Cli, serve: Serve) -> None:
    several = [msgspec.structs.replace(PACING.ranks[0], rung=rung) for rung in ("windows", "overlap", "windows")]
    serve({StatusRequest: status("gpt", pacing=msgspec.structs.replace(PACING, fixed=True, ranks=several))})
    _, out = run_status(cli, "--verbose")
    assert "fixed by the `interval` setting\n  copy strategy: varies by rank (windows, overlap)\n" in out
    assert "too large" not in out


def test_status_before_anything_was_measured(cli: Cli, serve: Serve) -> None:
    young = PacingStatus(interval=1, rung="windows", why="", expected=0.0, budget=0.01, probe=64)
    serve({StatusRequest: status("gpt", pacing=young)})
    _, out = run_status(cli, "--verbose")
    assert "snapshot every step, overhead 0.00% assumed (budget 1%)" in out
    assert "interval: every step\n  copy strategy: windows" in out
    assert "overhead: not measured yet (about 1 step in 64 skips its snapshot as a baseline), 0.00% assumed" in out
    assert "slowest" not in out


@pytest.mark.parametrize(("measured", "text"), [(False, "0.30% assumed"), (True, "0.30% +- 0.50% measured")])
def test_status_says_whether_the_overhead_is_measured(cli, serve, measured, text):
    pacing = msgspec.structs.replace(PACING, expected=0.003, expected_error=0.005, measured=measured)
    serve({StatusRequest: status("gpt", pacing=pacing)})
    assert f"overhead {text}" in " ".join(run_status(cli)[1].split())


def test_status_shows_devices_and_explains_slow_fallbacks(cli: Cli, serve: Serve) -> None:
    modes = [("pinned", ""), ("pinned", ""), ("pageable", ""), ("bounce", "none")]
    ranks = [
        msgspec.structs.replace(PACING.ranks[0], rank=rank, device=f"npu:{rank}", host_memory=memory, gate=gate)
        for rank, (memory, gate) in enumerate(modes)
    ]
    serve({StatusRequest: status("gpt", pacing=msgspec.structs.replace(PACING, ranks=ranks))})
    text = " ".join(run_status(cli)[1].split())
    assert "ranks 0, 1 on npu:0, npu:1: copies to pinned slots rank 2 on npu:2: copies to pageable slots" in text
    assert "slow copies on rank 2: host memory could not be pinned" in text
    assert "rank 3 on npu:3: copies to pinned bounce buffers, gate none slow copies on rank 3: nothing can" in text
    last = cli.json("status")[1]["jobs"][0]["pacing"]["ranks"][-1]
    assert (last["device"], last["host_memory"], last["gate"]) == ("npu:3", "bounce", "none")


def test_numbers_for_people() -> None:
    assert [percent(share) for share in (0.01, 0.00421, 0.00003, 1e-8, 0.0, -0.002, 1.5)] == [
        "1.00%", "0.42%", "0.0030%", "0.0000010%", "0.00%", "-0.20%", "150.00%",
    ]  # fmt: skip
    assert [seconds(value) for value in (3.2, 0.184, 0.0125, 1e-6, 3e-8, 0.0, 99.96)] == [
        "3.20 s", "184 ms", "12.5 ms", "1.00 us", "30 ns", "0 s", "100.0 s",
    ]  # fmt: skip
