"""Jobs whose snapshots take longer than a step to commit."""

from itertools import pairwise

from tests.site.hardware import Rates
from tests.site.registry import scenario
from tests.site.spec import REFERENCE

SLOW_DIGESTS = {
    "shard_gb": 48,
    "skew": 0.6,
    "rates": Rates(node_memory=8, pin=1000),
    "settings": {"redundancy": "none"},
}
"""A node digests its two shards in 12 s, which is four steps."""


def _gaps(site, commits):
    steps = []
    for _ in range(commits + 1):
        site.wait_for_commit("memory", within=100)
        steps.append(site.committed["memory"])
    return [after - before for before, after in pairwise(steps)]


@scenario(**SLOW_DIGESTS)
def slow_digests(site):
    """If each rank took a snapshot whenever it had a slot, they would rarely share a step."""
    site.sleep(300)
    aborted = len(site.log.find("dead"))
    assert set(_gaps(site, 5)) <= {5, 6}
    assert len(site.log.find("dead")) == aborted


@scenario(**SLOW_DIGESTS | {"skew": 2.5, "settings": {"redundancy": "none", "interval": "1 steps"}})
def slow_digests_with_a_configured_interval(site):
    """Slots become free between the ranks' boundaries. The resulting aborts must not hold them for a whole digest."""
    for _ in range(2):  # the ranks split over their second slot, until a longer interval takes effect
        site.wait_for_commit("memory", within=150)
    assert site.log.find("interval")
    assert max(_gaps(site, 5)) <= 15
    assert site.log.find("digest_canceled")


@scenario(**REFERENCE, settings={"durable_every": "4 min"})
def scheduled_writes_cost_no_snapshot(site):
    """Four slots suffice only if a write takes the step that is being replicated."""
    site.sleep(190)
    assert set(_gaps(site, 38)) == {3}
    assert len({event.fields["step"] for event in site.log.find("durable")}) == 2
