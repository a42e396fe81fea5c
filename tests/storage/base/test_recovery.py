"""What a daemon learns from the durable tier after it has lost a job's history."""

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.rollback import Rollback
from baftd.checkpoint.recovery.rollback import next_rollback
from baftd.storage.base.recovery import StoredJob
from baftd.storage.base.rollback import rollback_tag
from tests.support.images import make_slot, save, token


def test_a_recovered_rollback_yields_to_the_next_one(any_tier, shm):
    """The tag can be from a later epoch than any that the tier still knows."""
    for step in (2, 4):
        save(any_tier, [make_slot(shm, step=step)])
    any_tier.put_tag("gpt", rollback_tag(Rollback(epoch=7, shared_step=4, abandoned_step=9), 0.0))
    history = History()
    history.merge(StoredJob.read(any_tier, "gpt").inventory(history, "n0").epochs)
    assert [history.rollback.abandons(step) for step in (3, 5)] == [False, True]

    parent = CheckpointId(1, 2)
    rollback = next_rollback(history, parent, "operator", 4)
    history.open_epoch(token(2, attempt=2), world=1, parent=parent, expected=1, rollback=rollback)
    assert history.rollback.abandons(3)
