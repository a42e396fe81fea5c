"""The current cost of losing a node, and when it needs attention."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from baftd.checkpoint.health.node_loss import (
    MAX_AGE_SECONDS,
    MAX_FAILING_SECONDS,
    MIN_FAILING_SECONDS,
    NodeLoss,
    Pace,
    ReplicationMonitor,
    node_loss_cost,
)
from baftd.checkpoint.model.cadence import SnapshotCadence
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.checkpoint.model.view import JobView


def view(committed: int | None, peer: int | None = None, durable: int | None = None, *, epoch: int = 1) -> JobView:
    """Build the view of a job in fencing epoch `epoch`. Its replicated and durable steps are from epoch 1."""
    lineage = tuple(EpochMetadata(FencingToken(number, f"{number:032x}"), 4, None) for number in range(epoch, 0, -1))
    return JobView(
        "store", 1, lineage,
        committed=None if committed is None else CheckpointId(epoch, committed),
        durable=None if durable is None else CheckpointId(1, durable),
        aborted=(), persist=(), quarantined=(), cadence=SnapshotCadence(0, 1),
        replicated=None if peer is None else ReplicatedCheckpoint(CheckpointId(1, peer), 1),
    )  # fmt: skip


def cost(job_view: JobView, monitor: ReplicationMonitor, **changes: Any) -> NodeLoss:
    defaults = {"pace": Pace(), "reached": 100, "now": 0.0, "copies": True, "durable": True}
    return node_loss_cost(job_view, monitor, **defaults | changes)


def after_rounds(*durations: float) -> tuple[ReplicationMonitor, JobView, float]:
    """Return a monitor, the view and the time after consecutive rounds of these seconds. Another has just begun."""
    monitor, now = ReplicationMonitor(), 0.0
    for step, seconds in enumerate((0.0, *durations), 1):
        now += seconds
        job_view = replace(view(step, step - 1 or None), replicating=CheckpointId(1, step))
        monitor.observe(job_view, now)
    return monitor, job_view, now


def test_the_cost_is_measured_from_the_newest_step_that_survives_a_node_loss() -> None:
    monitor = ReplicationMonitor()
    assert cost(view(99, 94, 40), monitor) == NodeLoss(6, 94, "peer")
    assert cost(view(99, 94, 96), monitor) == NodeLoss(4, 96, "durable")
    assert cost(view(99, None, 40), monitor) == NodeLoss(60, 40, "durable")
    assert cost(view(99), monitor) == NodeLoss(100, 0, None)
    assert cost(view(99, None, 40), monitor, durable=False) == NodeLoss(100, 0, None)  # the durable tier is node-local
    assert cost(view(99, 94, 40), monitor, reached=90).steps == 0


def test_replicas_from_an_earlier_attempt_do_not_reduce_the_cost() -> None:
    assert cost(view(99, 94, 40, epoch=2), ReplicationMonitor()) == NodeLoss(60, 40, "durable")


def test_replicas_of_the_restored_step_count_only_if_the_current_attempt_made_them() -> None:
    """An earlier attempt may have stored its replicas of the same step on nodes that have since been replaced."""
    job_view = replace(view(94, 94, 40, epoch=3), committed=CheckpointId(1, 94))
    before, now = (
        replace(job_view, replicated=ReplicatedCheckpoint(CheckpointId(1, 94), attempt)) for attempt in (2, 3)
    )
    assert cost(before, ReplicationMonitor()) == NodeLoss(60, 40, "durable")
    assert cost(now, ReplicationMonitor(), reached=94) == NodeLoss(0, 94, "peer")


def test_a_successful_replication_clears_the_recorded_failure() -> None:
    monitor, job_view = ReplicationMonitor(), view(None, 94, epoch=2)
    monitor.observe(job_view, 0.0)
    monitor.record_failure("no room")
    monitor.observe(replace(job_view, replicated=ReplicatedCheckpoint(CheckpointId(1, 94), 2)), 1.0)
    assert not monitor.problem


def test_replication_lag_starts_at_the_first_commit_of_an_attempt() -> None:
    monitor = ReplicationMonitor()
    monitor.observe(view(None, 94, epoch=2), 0.0)
    assert monitor.lag_seconds(1e6) == 0.0
    monitor.observe(view(95, 94, epoch=2), 1e6)
    assert monitor.lag_seconds(1e6 + 3) == 3.0


@pytest.mark.parametrize(
    ("problem", "seconds", "reached", "late"),
    [
        ("no room", MAX_FAILING_SECONDS, 100, False),
        ("no room", MAX_FAILING_SECONDS + 1, 100, True),
        ("no room", MIN_FAILING_SECONDS - 1, 5000, False),
        ("no room", MIN_FAILING_SECONDS + 1, 5000, True),
        ("", MAX_AGE_SECONDS, 5000, False),
        ("", MAX_AGE_SECONDS + 1, 100, True),
    ],
)
def test_replication_is_late_after_failing_or_lagging_for_too_long(
    problem: str, seconds: float, reached: int, late: bool
) -> None:
    monitor, job_view = ReplicationMonitor(), view(99, 50)
    monitor.observe(job_view, 10.0)
    if problem:
        monitor.record_failure(problem)
    monitor.observe(job_view, 20.0)  # nothing has changed
    found = cost(job_view, monitor, now=10.0 + seconds, reached=reached)
    assert (found.late, found.why, found.waited) == (late, problem, seconds)
    assert cost(job_view, monitor, now=10.0 + seconds, reached=reached, copies=False).late is False
    monitor.observe(view(100, 99), 10.0 + seconds)  # a newer step is replicated
    assert cost(view(100, 99), monitor, now=11.0 + seconds, reached=reached) == NodeLoss(reached - 99, 99, "peer", 1.0)


@pytest.mark.parametrize(
    ("durations", "running", "is_slow", "late"),
    [
        ((5, 5, 5), 59, False, False),
        ((5, 5, 5), 61, True, False),
        ((5, 5, 5), 270, True, True),
        ((400, 400, 400), 500, False, False),
        ((400, 400, 400), 700, False, True),
        ((5, 5, 400, 400, 400, 400, 400), 1, False, True),  # Slow rounds do not become the usual ones.
        ((5, 5, 400, 400, 400, 5), 1, False, False),
    ],
)
def test_a_round_is_judged_by_the_earlier_ones(
    durations: tuple[float, ...], running: float, is_slow: bool, late: bool
) -> None:
    monitor, job_view, now = after_rounds(*durations)
    found = cost(job_view, monitor, now=now + running)
    assert (bool(found.why), found.late) == (is_slow, late)


@pytest.mark.parametrize("pace", [Pace(6, 6, spacing=600), Pace(6, snapshot_seconds=300)])
def test_planned_pauses_are_not_late(pace: Pace) -> None:
    monitor, job_view, now = after_rounds(5, 5)
    job_view = replace(job_view, replicating=None)
    monitor.observe(job_view, now)
    assert not cost(job_view, monitor, pace=pace, now=now + 600).late
    assert cost(job_view, monitor, pace=pace, now=now + 800).late


def test_restarts_do_not_hide_that_replicas_are_old() -> None:
    monitor, job_view = ReplicationMonitor(), view(99, 40, epoch=3)
    monitor.observe(job_view, 0.0)
    assert cost(job_view, monitor, pace=Pace(6, 6), now=1.0).late


def test_a_round_that_leaves_out_a_node_does_not_reduce_the_cost() -> None:
    monitor = ReplicationMonitor()
    monitor.observe(replace(view(95, 94, 40), left_out="node b is left out"), 0.0)
    job_view = replace(view(99, 98, 40), left_out="node b is left out")
    monitor.observe(job_view, MAX_FAILING_SECONDS)
    monitor.observe(replace(job_view, store="new", left_out=""), MAX_FAILING_SECONDS)
    assert cost(job_view, monitor, now=MAX_FAILING_SECONDS) == NodeLoss(60, 40, "durable")
    assert cost(job_view, monitor, now=MAX_FAILING_SECONDS + 1).late
    monitor.observe(view(99, 99, 40), 400.0)
    assert cost(view(99, 99, 40), monitor, now=400.0) == NodeLoss(1, 99, "peer")
