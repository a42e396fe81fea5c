"""`baftd status --wait-protected` passes only after a step from after its start is committed and replicated."""

from __future__ import annotations

from msgspec.structs import replace

from baftd.cli.common.protection import ProtectionCheck
from baftd.wire.messages import ClientStatus, JobStatus, StatusReply
from baftd.wire.messages.operator import NodeLossStatus

IDLE = StatusReply("a", 1, "1", 0.0, "redis", "/dev/shm", "", 0, {}, [])


def status(step: int, memory: int, peer: int, *, state: str = "training", **fields: object) -> StatusReply:
    job = JobStatus("gpt", 1, 2, step, {"memory": memory, "peer": peer}, [ClientStatus(0, 7, state, step)], {})
    return replace(IDLE, jobs=[replace(job, **fields)])


def test_steps_from_before_the_restart_do_not_count() -> None:
    check = ProtectionCheck()
    assert check.pending(status(0, 10, 10, state="joining")) == "rank 0 of job gpt is still joining"
    assert check.pending(status(0, 10, 10))
    assert check.pending(status(50, 12, 12)) == "job gpt has not committed a step after 50"
    assert check.pending(status(52, 51, 12)) == "job gpt has not replicated a step after 50"
    assert check.pending(status(53, 52, 51, problems=["the disk is full"])).endswith("the disk is full")
    assert check.pending(status(53, 52, 51, node_loss=NodeLossStatus(2, 51, late=True))).endswith("are overdue")
    assert check.pending(status(53, 52, 51)) == ""


def test_replicas_are_required_only_where_they_are_made() -> None:
    for fields in ({"world": 1}, {"node_loss": NodeLossStatus(0, 0, copies=False)}):
        check = ProtectionCheck()
        assert [bool(check.pending(status(step, step, 0, **fields))) for step in (5, 5, 6)] == [True, True, False]


def test_a_node_without_running_jobs_needs_only_its_coordinator() -> None:
    assert ProtectionCheck().pending(status(5, 3, 0, state="dead")) == ""
    assert "coordinator is unavailable" in ProtectionCheck().pending(replace(IDLE, coordinator_away=1.0))
