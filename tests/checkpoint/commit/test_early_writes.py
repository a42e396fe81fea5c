"""A timed durable write shares its step with a replication that starts shortly before it is due."""

from baftd.checkpoint.commit.durable import DurableCommitTracker
from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId


def test_early_writes_are_no_more_frequent():
    tracker = DurableCommitTracker(History(), CommitPolicy(durable=True, durable_seconds=600.0), 0.0)
    started = [now for now in range(1, 1900) if tracker.start_if_due(CheckpointId(1, now), now, early=now % 50 == 0)]
    assert started == [550, 1150, 1750]
