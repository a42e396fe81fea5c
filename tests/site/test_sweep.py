"""A healthy job keeps committing and replicating, whatever its size, step time and network."""

import itertools
import random

import pytest

from baftd.peers.streams import MAX_TLS_STREAMS
from tests.site.measurement import Measurement
from tests.site.runner import TIMEOUT, measure
from tests.site.spec import REFERENCE_RATES as RATES

pytestmark = [pytest.mark.full, pytest.mark.timeout(TIMEOUT + 10)]

RANGES = [(1, 80), (0.3, 60), (10, 400)]
"""GB per rank, seconds per step and Gb/s."""
CORNERS = list(itertools.product(*RANGES))
TLS_GBIT = 8 * MAX_TLS_STREAMS * RATES.network
"""What a node can receive on default settings."""


def draw_job(seed):
    rng = random.Random(seed)
    return CORNERS[seed] if seed < len(CORNERS) else [low * (high / low) ** rng.random() for low, high in RANGES]


CASES = [(seed, "true") for seed in range(24)] + [(seed, "false") for seed in range(24) if draw_job(seed)[2] > TLS_GBIT]
"""A link that TLS cannot fill is also tested without it."""


@pytest.mark.parametrize(("seed", "bulk_tls"), CASES)
def test_the_job_keeps_committing(seed, bulk_tls, redis_server):
    gb, step, gbit = draw_job(seed)
    usable_gbit = min(gbit, TLS_GBIT if bulk_tls == "true" else 8 * RATES.node_network)
    paced = seed >= len(CORNERS) and seed % 4 == 0

    # What the hardware needs, in seconds. A copy that outlasts its step stalls training, which gets 0.4% of the time.
    digest, write, replication = (8 * gb / rate for rate in (RATES.node_memory, RATES.node_disk, usable_gbit / 8))
    affordable = max(0, gb / RATES.device_link - 0.7 * step) / 0.004
    period = max(affordable, 2 * step + digest + paced * replication, 2)
    seconds = 4 * gb / RATES.pin + max(30 * step, 3 * replication + 2 * period)

    site = Measurement(
        nodes=2, shard_gb=gb, step_seconds=step, network_gbit=gbit, seconds=seconds, memory_ratio=4.1 * paced,
        settings={"bulk_tls": bulk_tls},
    )  # fmt: skip
    figures = measure(site, seed, redis_server)
    print(site, figures)
    assert figures["commit_gap_steps"] * step <= 2 * (period + write)
    assert figures["at_risk_s"] <= 2 * (period + replication)
