"""When overflows are a divergence, and how marks about them are stored."""

from dataclasses import replace
from math import inf

import pytest

from baft_client.adapter.overflows import ScaleReadings
from baftd.checkpoint.model.divergence import Divergence, merge_divergences
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.checkpoint.model.overflows import OverflowTracker


def overflows_until_verdict(scales, tracker=None):
    tracker = tracker or OverflowTracker()
    for count, scale in enumerate(scales, 1):
        tracker.record_overflow(scale)
        if tracker.report.is_divergence:
            return count
    return None


@pytest.mark.parametrize(
    ("scales", "expected"),
    [
        ([1024.0] * 99, 25),
        ([inf] * 99, 25),
        ([2.0 ** (16 - index) for index in range(99)], 42),
        ([max(1.0, 2.0 ** (16 - index)) for index in range(99)], 41),
        ([2.0 ** (4 - index % 5) for index in range(99)], 29),
        ([2.0 ** (100 - index) for index in range(110)], None),
        ([2.0 ** (32 - index // 3) for index in range(90)], None),
        ([2.0 ** (-20 - index) for index in range(24)], None),
    ],
    ids=["fixed", "no scale", "no minimum", "minimum", "reset by the script", "warm-up", "hysteresis", "tiny scale"],
)
def test_verdict(scales, expected):
    assert overflows_until_verdict(scales) == expected


def test_overflows_that_are_read_together_may_all_have_lowered_the_scale():
    tracker = OverflowTracker()
    tracker.record_overflow(4.0, count=30)
    assert not tracker.report.is_divergence
    tracker.record_overflow(4.0, count=30)
    assert tracker.report.is_divergence


def test_an_update_clears_the_verdict():
    tracker = OverflowTracker()
    overflows_until_verdict([1.0] * 25, tracker)
    verdict = tracker.report
    tracker.record_update(40)
    assert (tracker.report.last_update, tracker.report.is_divergence) == (40, False)
    assert tracker.report.version > verdict.version
    assert overflows_until_verdict([1.0] * 99, tracker) == 25


def test_a_restart_continues_the_count():
    before, after = OverflowTracker(), OverflowTracker()
    before.record_update(7)
    overflows_until_verdict([1.0] * 10, before)
    after.resume(17, before.state_dict())
    assert after.report is None
    assert overflows_until_verdict([1.0] * 99, after) == 15
    assert after.report.last_update == 7


def test_accumulation_at_the_minimum_scale_is_not_counted_as_overflows():
    readings, counts = ScaleReadings(minimum=1.0), []
    for step in range(1, 161):
        attempts = step // 32  # two succeed, and the others overflow
        counts.append(readings.count_overflows(step, 1.0, attempts * (attempts <= 2), is_overflowing=any(counts)))
    assert [step for step, count in enumerate(counts, 1) if count] == [96, 128, 160]
    assert sum(counts) == 3


def test_marks_of_different_kinds_do_not_close_each_other():
    weights, overflows = Divergence(5, None, 0, "weight"), Divergence.of_overflows(5, 1, CheckpointId(1, 4))
    cleared, note = replace(overflows, stop=5), Divergence.of_statistics(5, 2, "running_mean", CheckpointId(1, 4))
    marks = merge_divergences([weights, overflows, note, cleared])
    assert set(marks) == {weights, cleared, note}
    assert [mark for mark in marks if mark.covers(5)] == [weights]
    epoch = EpochMetadata(FencingToken(1, "0" * 32), 4, None, divergences=marks)
    assert EpochMetadata.from_record(epoch.to_record()) == epoch
