"""How many attempts it takes to replace one stalled node of 128, on evidence shaped like that of NCCL and HCCL."""

import sys
import time
from types import SimpleNamespace

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from baft_client.process import _stack
from baftd.supervision.model.incident import Evidence, RankEvidence
from baftd.supervision.rank_state import DeviceQueue
from baftd.supervision.stalls import find_stall
from tests.supervision.roster_run import Run

NODES, STAGES, BROKEN = 128, 4, 102
NEXT, OTHER_STAGES = BROKEN + 1, (BROKEN - 2, BROKEN - 1, BROKEN + 1)
PLACES = {
    "loader": ("load_batch", "file.read()"),
    "forward": ("forward", "x @ w"),
    "backward": ("custom_backward", "Variable._execution_engine.run_backward(tensors)"),
    "update": ("apply", "fused_adam(tensors)"),
    "log": ("log_loss", "loss.item()"),
}
"""Only a rank that logs its loss has enqueued its gradients."""
CANNOT_LOCATE = "A stalled device cannot be located"


def pipeline(broken, others):
    return dict.fromkeys(OTHER_STAGES, others) | {BROKEN: broken}


@pytest.fixture(autouse=True)
def accelerator(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch.cuda", SimpleNamespace(_initialized=True))


def rank_evidence(rank, place, stalled, recorder):
    """`stalled` is the "host" or the "device" of rank `BROKEN`, or a "link". A `place` of None holds the GIL."""
    if place is None:
        return RankEvidence(rank=rank, step=7, state="silent", is_still=True)
    function, statement = PLACES[place]
    frames = [(compile(statement, "train.py", "exec").replace(co_name=function), "__main__", 1)]
    queue = {"": DeviceQueue.UNKNOWN, "completed": DeviceQueue.PENDING, "started": DeviceQueue.STARTED}[recorder]
    if rank == BROKEN and recorder and stalled == "host":
        queue = DeviceQueue.EMPTY
    if rank == BROKEN and recorder == "started" and stalled == "device":
        queue = DeviceQueue.NOT_STARTED
    group = f"data{rank % STAGES}"
    return RankEvidence(
        rank=rank, step=7, is_still=True, stack=tuple(_stack.describe(frames)), may_launch=_stack.may_launch(frames),
        collectives={group: 7 + (place == "log")}, collectives_at_boundary={group: 5},
        queue=queue, completed=7 if recorder else 0,
    )  # fmt: skip


def job(places, stalled, recorder):
    return [rank_evidence(rank, places.get(rank, "log"), stalled, recorder) for rank in range(NODES)]


def attempts(ranks, limit):
    """Return the incidents until the broken node is replaced, or the first `limit`. No other node may be blamed."""
    names = [f"n{number:03}" for number in range(NODES + 2)]
    run = Run(names, NODES, unattended=True)
    broken = run.roster.members[BROKEN]
    incidents = []
    while broken in run.roster.members and len(incidents) < limit:
        for rank, node in zip(ranks, run.roster.members, strict=True):
            evidence = Evidence(ranks=(rank,), world=NODES, steps=3, expired="learned", unattended=True)
            run.report([node], "ended", status=1, evidence=evidence)
        run.turn()
        incidents.append(run.roster.incident)
        run.start()
        assert {*incidents[-1].suspects, *run.roster.evicted} <= {broken}
    return incidents, broken not in run.roster.members


HOST_STALLS = {
    "loader": {BROKEN: "loader"},
    "loader, and a waiter holds the GIL": {BROKEN: "loader", 7: None},
    "loader, and the next stage is in Megatron's backward": pipeline("loader", "forward") | {NEXT: "backward"},
    "loader, and the other stages wait unseen": pipeline("loader", "update"),
    "forward": {BROKEN: "forward"},
    "forward, and a waiter holds the GIL": {BROKEN: "forward", 7: None},
    "forward, and all experts hold the GIL": dict.fromkeys(range(96, 128)) | {BROKEN: "forward"},
    "forward, and all other ranks hold the GIL": dict.fromkeys(range(NODES)) | {BROKEN: "forward"},
    "forward, in a pipeline": pipeline("forward", "backward"),
    "with the GIL, in a pipeline": pipeline(None, "backward"),
}
DEVICE_STALLS = {
    "all hosts have enqueued the step": {},
    "its launch queue is full": {BROKEN: "forward"},
    "the next stage is in Megatron's backward": pipeline("forward", "forward") | {NEXT: "backward"},
    "the next stage waits unseen": pipeline("forward", "forward") | {NEXT: "update"},
    "only a healthy host is behind": {0: "update"},
}


@pytest.mark.parametrize("recorder", ["", "completed"])
@pytest.mark.parametrize("case", HOST_STALLS)
def test_a_stalled_host_is_replaced_within_three_attempts(case, recorder):
    _, is_replaced = attempts(job(HOST_STALLS[case], "host", recorder), 3)
    assert is_replaced


@pytest.mark.parametrize("case", DEVICE_STALLS)
def test_a_stalled_device_is_replaced_after_two_attempts_if_starts_are_recorded(case):
    incidents, is_replaced = attempts(job(DEVICE_STALLS[case], "device", "started"), 2)
    assert is_replaced
    assert f"rank {BROKEN} (pid 0) on node n{BROKEN} probably stalled: its device has not" in incidents[0].reason
    assert CANNOT_LOCATE not in incidents[0].reason


def test_a_stalled_device_is_found_by_the_collectives_that_its_tensor_group_has_not_completed():
    ranks = job({}, "device", "completed")
    for rank in (BROKEN, BROKEN + 1):
        ranks[rank] = replace(ranks[rank], completed=3)
    _, is_replaced = attempts(ranks, 2)
    assert is_replaced


@pytest.mark.parametrize("recorder", ["", "completed"])
@pytest.mark.parametrize("case", DEVICE_STALLS)
def test_otherwise_the_incident_admits_it_and_no_healthy_node_is_blamed(case, recorder):
    incidents, _ = attempts(job(DEVICE_STALLS[case], "device", recorder), 6)
    assert all(CANNOT_LOCATE in incident.reason for incident in incidents)
    assert "TORCH_DIST_USE_NCCL2=0" in incidents[0].reason


def test_trials_find_a_failed_link_in_the_end():
    incidents, is_replaced = attempts(job({}, "link", "started"), NODES // 2 + 2)
    assert is_replaced
    assert "cannot tell which rank stalled. The devices wait in collectives" in incidents[0].reason


def test_the_evidence_of_a_large_job_is_small_and_quickly_compared():
    waiting, stalled = (rank_evidence(rank, "log", "device", "started") for rank in (0, BROKEN))

    def seconds(nodes):
        ranks = []
        for rank in range(8 * nodes):
            counts = dict.fromkeys(["0", f"tensor{rank // 8}", f"data{rank % 128}", f"stages{rank // 128}"], 10**6)
            fields = {"rank": rank, "collectives": counts, "collectives_at_boundary": counts}
            ranks.append(replace(stalled if rank == BROKEN else waiting, **fields))
        assert len(msgpack.encode(Evidence(ranks=tuple(ranks[-8:])))) < 2500
        began = time.process_time()
        assert find_stall(ranks, len(ranks)).ranks == [BROKEN]
        return time.process_time() - began

    assert seconds(2048) < 64 * seconds(128), "16 times the ranks would take 256 times as long if it were quadratic"
