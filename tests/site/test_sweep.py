"""A healthy job keeps committing and replicating, whatever its size, step time and network."""

import itertools
import random

import pytest

from tests.site.measurement import Measurement
from tests.site.runner import TIMEOUT, measure
from tests.site.spec import REFERENCE_RATES as RATES

pytestmark = [pytest.mark.full, pytest.mark.timeout(TIMEOUT + 10)]

RANGES = [(1, 80), (0.3, 60), (10, 400)]
"""GB per rank, seconds per step and Gb/s."""
CORNERS = list(itertools.product(*RANGES))


@pytest.mark.parametrize("seed", range(24))
def test_the_job_keeps_committing(seed, redis_server):
    rng, is_corner = random.Random(seed), seed < len(CORNERS)
    gb, step, gbit = CORNERS[seed] if is_corner else [low * (high / low) ** rng.random() for low, high in RANGES]
    paced = not is_corner and seed % 4 == 0

    # What the hardware needs, in seconds. A copy that outlasts its step stalls training, which gets 0.4% of the time.
    digest, write, replication = (8 * gb / rate for rate in (RATES.node_memory, RATES.node_disk, min(25, gbit / 8)))
    affordable = max(0, gb / RATES.device_link - 0.7 * step) / 0.004
    period = max(affordable, 2 * step + digest + paced * replication, 2)
    seconds = 4 * gb / RATES.pin + max(30 * step, 3 * replication + 2 * period)

    site = Measurement(
        nodes=2, shard_gb=gb, step_seconds=step, network_gbit=gbit, seconds=seconds, memory_ratio=4.1 * paced
    )
    figures = measure(site, seed, redis_server)
    print(site, figures)
    assert figures["commit_gap_steps"] * step <= 2 * (period + write)
    assert figures["at_risk_s"] <= 2 * (period + replication)
