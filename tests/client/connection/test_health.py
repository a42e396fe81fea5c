"""Test stall detection, warning backoff and the audit schedule on simulated time."""

from __future__ import annotations

import pytest

from baft_client.adapter.accumulation import UPDATE_TIMEOUT, AccumulationTracker
from baft_client.connection.health import ProblemReporter, StallDetector
from baft_client.snapshot.audit import BUDGET_SHARE, AuditPolicy
from baftd.telemetry import get_logger
from baftd.wire.messages.keepalive import Problem


@pytest.mark.parametrize("interval", [0.001, 1.0, 86400.0])
def test_only_a_job_that_stops_committing_is_stalled(interval: float) -> None:
    detector = StallDetector()
    for step in range(1, 100):
        detector.record_commit(step - 2)
        detector.record_due(step, step * interval)
        assert detector.stall is None
    for step in range(100, 104 + int(30 / interval)):
        detector.record_due(step, step * interval)
    assert "since step 97" in getattr(detector.stall, "message", "")
    detector.record_commit(100)
    assert detector.stall is None


def test_fast_steps_followed_by_a_long_evaluation_are_not_a_stall() -> None:
    detector = StallDetector()
    for step in range(1, 5000):
        detector.record_skip(step, "no_slot", "busy", step * 0.001)
        detector.record_due(step, step * 0.001)
    detector.record_due(5000, 3600.0)
    assert detector.stall is None


def test_warnings_repeat_with_backoff() -> None:
    reporter, problems = ProblemReporter(get_logger("client")), [Problem("durable", "disk full")]
    times = [now for now in range(1000) if reporter.report(problems, 1, now)]
    assert times == [0, 5, 15, 35, 75, 155, 315, 615, 915]


@pytest.mark.parametrize(
    ("micro_batches", "phase", "interval", "saves"), [(256, 0, 1, True), (8, 0, 7, True), (4, 1, 2, False)]
)
def test_accumulation_explains_skips_only_if_snapshots_meet_updates(
    micro_batches: int, phase: int, interval: int, saves: bool
) -> None:
    tracker, explained = AccumulationTracker(), []
    for step in range(1, 2000):
        updated = step % micro_batches == phase
        tracker.record_step(updated=updated)
        if step % interval == 0 and updated:
            tracker.record_snapshot()
        elif step % interval == 0:
            explained.append(tracker.explains_skip(lambda: [(1,)], step))
    assert all(explained) == saves


def test_an_update_that_never_comes_is_not_accumulation() -> None:
    tracker = AccumulationTracker()
    tracker.record_step(updated=False)
    assert tracker.explains_skip(list, 0.0)
    assert not tracker.explains_skip(list, UPDATE_TIMEOUT + 1)


def audited_steps(every: int, cost: float, steps: int) -> list[int]:
    """Simulate one snapshot per second with a budget of 1 %."""
    policy, audited = AuditPolicy(every, 0.01), []
    for step in range(1, steps + 1):
        if policy.should_audit(step, step, forced=False):
            policy.record_audit(cost, passed=True, mutated=False)
            audited.append(step)
    return audited


def test_automatic_audits_keep_to_the_budget_and_align_across_ranks() -> None:
    large, small = audited_steps(-1, 0.3, 50_000), audited_steps(-1, 0.02, 50_000)
    assert large[0] == 1
    assert 0.25 < len(large) * 0.3 / (50_000 * 0.01 * BUDGET_SHARE) <= 1
    assert set(large) < set(small)
    assert {step % 8 for step in large} == set(range(8))


def test_explicit_audit_periods() -> None:
    assert audited_steps(0, 0.0, 100) == []
    assert audited_steps(4, 100.0, 10) == [1, 5, 9]


def test_a_large_shard_gets_time_to_commit() -> None:
    detector = StallDetector()
    detector.shard_bytes = 80 * 10**9
    for step in range(200):
        detector.record_due(step, float(step))
    assert detector.stall is None
    detector.record_due(200, 200.0)
    assert detector.stall is not None
