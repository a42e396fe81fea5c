"""Detecting a job whose steps repeatedly fail to commit."""

from baftd.checkpoint.health.stalls import ALERT_SECONDS, MIN_STALLED_STEPS, CommitStall, CommitStallTracker
from baftd.checkpoint.model.ids import CheckpointId


def test_steps_in_a_row_are_counted_until_one_is_complete() -> None:
    """The time does not go on when the processes are gone."""
    steps = CommitStallTracker()
    for number in range(1, MIN_STALLED_STEPS + 1):
        assert steps.current(1) is None
        steps.on_aborted(CheckpointId(1, number), "rank 2: no room", float(number))
    assert steps.current(1) == CommitStall(
        MIN_STALLED_STEPS, MIN_STALLED_STEPS - 1.0, f"step {MIN_STALLED_STEPS}, rank 2: no room", False
    )
    steps.on_aborted(CheckpointId(1, 9), "rank 3: torn", 1 + ALERT_SECONDS)
    assert steps.current(1) == CommitStall(MIN_STALLED_STEPS + 1, ALERT_SECONDS, "step 9, rank 3: torn", True)
    steps.on_committed(CheckpointId(1, 10))
    steps.on_aborted(CheckpointId(1, 11), "rank 2: no room", 80.0)
    assert steps.current(1) is None


def test_a_fault_before_the_first_commit_shows_at_once_and_outranks_its_consequences() -> None:
    steps = CommitStallTracker()
    for _ in range(MIN_STALLED_STEPS):
        steps.on_aborted(CheckpointId(1, 4), "torn", 0.0, is_fault=True)
    assert steps.current(1) == CommitStall(1, 0.0, "step 4, torn", False)
    steps.on_aborted(CheckpointId(1, 5), "no slot", 1.0)
    assert steps.current(1) == CommitStall(2, 1.0, "step 4, torn", False)
    steps.on_refused(CheckpointId(1, 4), "replicas differ", 2.0)
    steps.on_committed(CheckpointId(1, 6))
    assert (steps.current(1), steps.newest(1)) == (None, ((5, "no slot"), (4, "replicas differ")))


def test_what_an_earlier_start_lacked_does_not_count() -> None:
    steps = CommitStallTracker()
    for epoch in (1, 2):
        for number in range(MIN_STALLED_STEPS):
            assert steps.current(epoch) is None
            steps.on_aborted(CheckpointId(epoch, number), "rank 2: no room", 100.0 * epoch)
        assert steps.current(epoch) == CommitStall(
            MIN_STALLED_STEPS, 0.0, f"step {MIN_STALLED_STEPS - 1}, rank 2: no room", False
        )
