"""The marks about loss scalers and normalization statistics, and the count of overflows in a checkpoint."""

from pathlib import Path

import msgpack

from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.checkpoint.model.overflows import OverflowTracker

GOLDEN = Path(__file__).parent / "golden" / "overflows-1"


def read(name):
    return msgpack.unpackb((GOLDEN / f"{name}.msgpack").read_bytes())


def test_only_the_mark_about_overflows_covers_steps():
    epoch = EpochMetadata.from_record(read("epoch"))
    assert epoch.divergences == (
        Divergence.of_statistics(10, 0, "norm.running_var", CheckpointId(3, 9)),
        Divergence.of_statistics(20, 0, ""),
        Divergence.of_overflows(30, 1, CheckpointId(3, 29)),
    )
    assert [step for step in range(32) if epoch.divergence(step)] == [30, 31]
    assert msgpack.unpackb(msgpack.packb(epoch.to_record())) == read("epoch")


def test_a_run_of_overflows_continues():
    tracker = OverflowTracker()
    tracker.resume(54, read("state"))
    assert tracker.state_dict() == read("state")
    tracker.record_overflow(1.0)
    assert (tracker.report.last_update, tracker.report.overflows, tracker.report.is_divergence) == (30, 25, True)


def test_a_mark_about_health_covers_steps_and_is_no_failure():
    epoch = EpochMetadata.from_record(read("health"))
    assert epoch.divergences == (Divergence.of_health(5, 1, CheckpointId(3, 4)),)
    assert [step for step in range(7) if epoch.divergence(step)] == [5, 6]
    assert epoch.failure(6) is None
