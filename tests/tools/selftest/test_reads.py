"""Test how the selftest times a read during a copy, and which `device_copy_gaps` it recommends."""

import pytest

from baft_client.device.streams import DeviceStreams
from baftd.tools.selftest.reads import CHUNKS, REPEATS, Timing, judge_reads, measure_reads
from scripts.harness.device.simulator import VENDORS, Kind, Simulator


@pytest.mark.parametrize(
    ("idle_read", "unbroken", "with_gaps", "use", "words"),
    [
        (0.1, Timing(19, 20), Timing(1, 21), "true", "Without gaps"),
        (0.1, Timing(1, 20), Timing(1, 21), "false", "do not wait"),
        (0.1, Timing(19, 20), Timing(18, 21), "false", "even with gaps"),
        (0.1, Timing(19, 20), Timing(1, 40), "false", "slow down"),
        (10, Timing(19, 20), Timing(10, 21), "auto", "--size"),
    ],
)
def test_the_recommendation(idle_read, unbroken, with_gaps, use, words):
    reads = judge_reads(idle_read, unbroken, with_gaps)
    assert reads.use == use
    assert words in reads.text


@pytest.mark.parametrize("vendor", VENDORS)
def test_both_ways_are_timed_and_nothing_stays_allocated(vendor):
    with Simulator() as sim:
        streams = DeviceStreams(sim.device(vendor))
        calls = []
        reads = measure_reads(streams, lambda: calls.append(None), 1 << 20, timeout=30)
        assert len(calls) == 3 * REPEATS
        assert len(sim.trace(Kind.TO_HOST)) == 2 * len(sim.trace(Kind.ON_DEVICE)) == 2 * REPEATS * CHUNKS
        assert reads.copy_seconds >= (2 << 20) / sim.config.to_host_rate
        streams.close()
        sim.assert_clean()
