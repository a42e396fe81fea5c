"""Detecting a job whose steps repeatedly fail to commit."""

from baftd.checkpoint.health.stalls import ALERT_SECONDS, MIN_STALLED_STEPS, CommitStall, CommitStallTracker
from baftd.checkpoint.model.ids import CheckpointId


def test_consecutive_aborted_steps_are_a_stall_until_the_next_commit() -> None:
    """The duration ends at the last abort, so it stops growing when the trainers exit."""
    tracker = CommitStallTracker()
    for number in range(1, MIN_STALLED_STEPS + 1):
        assert tracker.current(1) is None
        tracker.on_aborted(CheckpointId(1, number), "rank 2: no room", float(number))
    assert tracker.current(1) == CommitStall(
        MIN_STALLED_STEPS, MIN_STALLED_STEPS - 1.0, f"step {MIN_STALLED_STEPS}, rank 2: no room", False
    )
    tracker.on_aborted(CheckpointId(1, 9), "rank 3: torn", 1 + ALERT_SECONDS)
    assert tracker.current(1) == CommitStall(MIN_STALLED_STEPS + 1, ALERT_SECONDS, "step 9, rank 3: torn", True)
    tracker.on_committed(CheckpointId(1, 10))
    tracker.on_aborted(CheckpointId(1, 11), "rank 2: no room", 80.0)
    assert tracker.current(1) is None


def test_steps_that_are_aborted_out_of_order_count_once_if_they_follow_the_commit() -> None:
    tracker = CommitStallTracker()
    tracker.on_committed(CheckpointId(1, 3))
    for step in (14, 12, 2, 12, 14):
        tracker.on_aborted(CheckpointId(1, step), "no slot", 0.0)
    assert tracker.current(1) is None
    tracker.on_aborted(CheckpointId(1, 13), "no slot", 1.0)
    assert tracker.current(1) == CommitStall(3, 1.0, "step 14, no slot", False)


def test_a_fault_before_the_first_commit_is_reported_immediately_and_remains_the_cause() -> None:
    tracker = CommitStallTracker()
    for _ in range(MIN_STALLED_STEPS):
        tracker.on_aborted(CheckpointId(1, 4), "torn", 0.0, is_fault=True)
    assert tracker.current(1) == CommitStall(1, 0.0, "step 4, torn", False)
    tracker.on_aborted(CheckpointId(1, 5), "no slot", 1.0)
    assert tracker.current(1) == CommitStall(2, 1.0, "step 4, torn", False)
    tracker.on_refused(CheckpointId(1, 4), "replicas differ", 2.0)
    tracker.on_committed(CheckpointId(1, 6))
    assert (tracker.current(1), tracker.newest(1)) == (None, ((5, "no slot"), (4, "replicas differ")))


def test_aborted_steps_of_an_earlier_attempt_are_not_counted() -> None:
    tracker = CommitStallTracker()
    for epoch in (1, 2):
        for number in range(MIN_STALLED_STEPS):
            assert tracker.current(epoch) is None
            tracker.on_aborted(CheckpointId(epoch, number), "rank 2: no room", 100.0 * epoch)
        assert tracker.current(epoch) == CommitStall(
            MIN_STALLED_STEPS, 0.0, f"step {MIN_STALLED_STEPS - 1}, rank 2: no room", False
        )
