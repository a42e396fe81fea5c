"""The current cost of losing a node, and when it needs attention."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from baftd.checkpoint.health.node_loss import (
    MAX_FAILING_SECONDS,
    MAX_LAG_SECONDS,
    MIN_FAILING_SECONDS,
    NodeLoss,
    ReplicationMonitor,
    node_loss_cost,
)
from baftd.checkpoint.model.cadence import SnapshotCadence
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.checkpoint.model.view import JobView


def view(committed: int | None, peer: int | None = None, durable: int | None = None, *, epoch: int = 1) -> JobView:
    """Of a job in `epoch`; the copies and the durable step are of epoch 1."""
    line = tuple(EpochMetadata(FencingToken(number, f"{number:032x}"), 4, None) for number in range(epoch, 0, -1))
    return JobView(
        "store", 1, line,
        committed=None if committed is None else CheckpointId(epoch, committed),
        durable=None if durable is None else CheckpointId(1, durable),
        aborted=(), persist=(), quarantined=(), cadence=SnapshotCadence(0, 1),
        replicated=None if peer is None else ReplicatedCheckpoint(CheckpointId(1, peer), 1),
    )  # fmt: skip


def cost(seen: JobView, watch: ReplicationMonitor, **changes: Any) -> NodeLoss:
    return node_loss_cost(seen, watch, **{"reached": 100, "now": 0.0, "copies": True, "durable": True, **changes})


def test_the_newest_step_that_is_whole_without_a_node_counts() -> None:
    watch = ReplicationMonitor()
    assert cost(view(99, 94, 40), watch) == NodeLoss(6, 94, "peer")
    assert cost(view(99, 94, 96), watch) == NodeLoss(4, 96, "durable")
    assert cost(view(99, None, 40), watch) == NodeLoss(60, 40, "durable")
    assert cost(view(99), watch) == NodeLoss(100, 0, None)
    assert cost(view(99, None, 40), watch, durable=False) == NodeLoss(100, 0, None)  # a part lies on that node's disk
    assert cost(view(99, 94, 40), watch, reached=90).steps == 0


def test_copies_of_an_earlier_start_may_be_gone() -> None:
    assert cost(view(99, 94, 40, epoch=2), ReplicationMonitor()) == NodeLoss(60, 40, "durable")


def test_copies_that_a_start_has_made_of_what_it_began_from_count() -> None:
    """The new nodes hold some of them. What another start had made may be gone, however often the job began there."""
    seen = replace(view(94, 94, 40, epoch=3), committed=CheckpointId(1, 94))
    before, now = (replace(seen, replicated=ReplicatedCheckpoint(CheckpointId(1, 94), start)) for start in (2, 3))
    assert cost(before, ReplicationMonitor()) == NodeLoss(60, 40, "durable")
    assert cost(now, ReplicationMonitor(), reached=94) == NodeLoss(0, 94, "peer")


def test_why_there_were_no_copies_is_forgotten_once_they_are_made_anew() -> None:
    watch, seen = ReplicationMonitor(), view(None, 94, epoch=2)
    watch.observe(seen, 0.0)
    watch.record_failure("no room")
    watch.observe(replace(seen, replicated=ReplicatedCheckpoint(CheckpointId(1, 94), 2)), 1.0)
    assert not watch.problem


def test_a_start_that_has_nothing_to_copy_yet_is_not_late() -> None:
    watch = ReplicationMonitor()
    watch.observe(view(None, 94, epoch=2), 0.0)
    assert watch.lag_seconds(1e6) == 0.0
    watch.observe(view(95, 94, epoch=2), 1e6)
    assert watch.lag_seconds(1e6 + 3) == 3.0


@pytest.mark.parametrize(
    ("problem", "seconds", "reached", "late"),
    [
        ("no room", MAX_FAILING_SECONDS, 100, False),
        ("no room", MAX_FAILING_SECONDS + 1, 100, True),
        ("no room", MIN_FAILING_SECONDS - 1, 5000, False),
        ("no room", MIN_FAILING_SECONDS + 1, 5000, True),
        ("", MAX_FAILING_SECONDS + 1, 5000, False),  # the links are slow
        ("", MAX_LAG_SECONDS + 1, 100, True),
    ],
)
def test_when_somebody_must_look(problem: str, seconds: float, reached: int, late: bool) -> None:
    watch, seen = ReplicationMonitor(), view(99, 50)
    watch.observe(seen, 10.0)
    if problem:
        watch.record_failure(problem)
    watch.observe(seen, 20.0)  # nothing has changed
    found = cost(seen, watch, now=10.0 + seconds, reached=reached)
    assert (found.late, found.why, found.waited) == (late, problem, seconds)
    assert cost(seen, watch, now=10.0 + seconds, reached=reached, copies=False).late is False
    watch.observe(view(100, 99), 10.0 + seconds)  # the next step is safe
    assert cost(view(100, 99), watch, now=11.0 + seconds, reached=reached) == NodeLoss(reached - 99, 99, "peer", 1.0)
