"""Detecting a job whose steps repeatedly fail to commit."""

from baftd.checkpoint.health.stalls import FEW, LATE, Incomplete, IncompleteSteps
from baftd.checkpoint.model.ids import CheckpointId


def test_steps_in_a_row_are_counted_until_one_is_complete() -> None:
    """The time does not go on when the processes are gone."""
    steps = IncompleteSteps()
    for number in range(1, FEW + 1):
        assert steps.look(1) is None
        steps.dead(CheckpointId(1, number), "rank 2: no room", float(number))
    assert steps.look(1) == Incomplete(FEW, FEW - 1.0, f"step {FEW}, rank 2: no room", False)
    steps.dead(CheckpointId(1, 9), "rank 3: torn", 1 + LATE)
    assert steps.look(1) == Incomplete(FEW + 1, LATE, "step 9, rank 3: torn", True)
    steps.committed()
    steps.dead(CheckpointId(1, 10), "rank 2: no room", 80.0)
    assert steps.look(1) is None


def test_what_an_earlier_start_lacked_does_not_count() -> None:
    steps = IncompleteSteps()
    for epoch in (1, 2):
        for number in range(FEW):
            assert steps.look(epoch) is None
            steps.dead(CheckpointId(epoch, number), "rank 2: no room", 100.0 * epoch)
        assert steps.look(epoch) == Incomplete(FEW, 0.0, f"step {FEW - 1}, rank 2: no room", False)
