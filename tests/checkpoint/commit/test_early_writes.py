"""A timed durable write shares its step with a replication that starts shortly before it is due."""

from baftd.checkpoint.commit.durable import DurableCommitTracker
from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId


def test_starting_durable_writes_early_does_not_shorten_their_interval():
    tracker = DurableCommitTracker(History(), CommitPolicy(durable=True, durable_seconds=600.0), 0.0)
    started = [now for now in range(1, 1900) if tracker.start_if_due(CheckpointId(1, now), now, early=now % 50 == 0)]
    assert started == [550, 1150, 1750]
