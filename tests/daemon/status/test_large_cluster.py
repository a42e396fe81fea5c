"""Status and the page for a job of 2,048 nodes with 8 ranks each, from synthetic reports."""

import time

import msgspec
import pytest

from baftd.cli.commands.status import _print_status
from baftd.daemon.http.redaction import Redactor
from baftd.daemon.http.views import daemon_view, jobs_view, nodes_view
from baftd.daemon.status.job_progress import summarize_job
from baftd.inspection.runs import with_roster
from baftd.supervision.model.roster import Roster
from baftd.wire.messages import HostFault, NodeStatus, StatusReply
from baftd.wire.messages.job_reports import CommitTimes, ComputeTime, JobReport, PlacementReport, RankReport

RANKS = 8


def make_reports(size, *, is_stalled):
    names = [f"node-{index:04}" for index in range(size)]
    reports = {}
    for index, name in enumerate(names):
        idle = 900.0 if is_stalled else 1.0
        ranks = [
            RankReport(rank=rank, step=100, since_step=idle, since_message=idle)
            for rank in range(index * RANKS, (index + 1) * RANKS)
        ]
        is_slow = index % 10 == 0
        reports[name] = JobReport(
            job="gpt", state="training", epoch=1, world=size * RANKS, step=100, step_age=idle, step_seconds=6.0,
            ranks=ranks, present=[rank.rank for rank in ranks], compute_obstacle="",
            compute=[ComputeTime(index * RANKS, "stage", mean=5.0 + is_slow, error=0.01)],
            placement=PlacementReport(domain=f"rack-{index // 16}", holders=[names[(index + 16) % size]]),
            commits=CommitTimes(wait=0.01 if is_slow else 4.0, decided=32),
        )  # fmt: skip
    return reports


def make_status(reports):
    names = list(reports)
    roster = Roster(
        created_at=0, phase="running", attempts=1, nnodes=(len(names),) * 2, members=names,
        nodes=dict.fromkeys(names, "instance"),
    )  # fmt: skip
    progress = with_roster(summarize_job(reports, names[0], is_complete=True, roster=roster), roster, 0.0)
    nodes = [NodeStatus(name=name, alive=index % 8 != 7, silent=20.0) for index, name in enumerate(names)]
    reply = StatusReply(names[0], 1, "0.6.0", 1.0, "redis://r", "/dev/shm", "", 0, {}, [], nodes=nodes)
    reply.progress = {"gpt": progress}
    reply.unresponsive = dict.fromkeys(names[5::8], "no answer")
    reply.peer_faults = {name: [HostFault("durable", "full", "the disk is full.", "", 5.0)] for name in names[::2]}
    return reply


def show(reports):
    """Print the status, and return the page's overview."""
    reply = msgspec.msgpack.decode(msgspec.msgpack.encode(make_status(reports)), type=StatusReply)
    _print_status(reply, None, "this node", verbose=False)
    redact = Redactor([])
    views = daemon_view(reply, redact, stopping=False), jobs_view([], ["gpt"], reply, redact), nodes_view(reply)
    return msgspec.json.encode(views)


@pytest.mark.slow
@pytest.mark.parametrize("is_stalled", [False, True])
def test_the_cost_is_linear_and_the_output_is_short(capsys, is_stalled):
    seconds = {}
    for size in (256, 2048):
        reports = make_reports(size, is_stalled=is_stalled)
        samples = []
        for _ in range(2):
            capsys.readouterr()
            began = time.process_time()
            overview = show(reports)
            samples.append(time.process_time() - began)
        seconds[size] = min(samples)
    text = capsys.readouterr().out
    assert ("stalled: no step for 900 s" if is_stalled else "commits are held back: node-0000") in text
    assert len(text) < 4000, text
    assert len(overview) < 64 << 10
    assert seconds[2048] < 3 * 8 * seconds[256], seconds
