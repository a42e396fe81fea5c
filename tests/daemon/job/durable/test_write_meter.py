"""Which durable writes count as a measurement of the storage."""

import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.job.durable.write_meter import WriteMeter


@pytest.mark.parametrize(
    ("step", "throttled", "accepted_at", "rate"),
    [(5, 0, 20, 30), (5, 4, 20, None), (4, 0, 20, None), (5, 0, 3, None)],
    ids=["full speed", "throttled", "replaced step", "already stored"],
)
def test_only_a_whole_write_at_full_speed_counts(step, throttled, accepted_at, rate):
    meter = WriteMeter()
    meter.begin(CheckpointId(1, 5), 10)
    meter.add_shard(100)
    meter.add_shard(200)
    meter.on_written(CheckpointId(1, step), throttled, accepted_at)
    assert meter.rate is None
    meter.on_written(CheckpointId(1, 5), 0, accepted_at)
    assert meter.rate == rate


def test_a_busy_store_is_reported_until_a_write_completes_without_a_refusal():
    meter = WriteMeter()
    for step, is_refused, was_busy in [(1, False, False), (2, True, True), (3, False, True)]:
        meter.begin(CheckpointId(1, step), step)
        meter.add_shard(100)
        if is_refused:
            meter.on_refused()
        assert meter.is_store_busy == was_busy
        meter.on_written(CheckpointId(1, step), 0, step + 0.5)
        assert meter.is_store_busy == is_refused
