"""The clock of Redis's host is set back."""

from tests.site.registry import scenario
from tests.site.scenarios.membership import SMALL, start

HOUR = 3600


@scenario(nodes=[2], **SMALL, settings={"durable_every": "20s"})
def copies_continue_after_clock_is_set_back(site):
    start(site, spares=0)
    site.redis.clock_offset -= HOUR
    for _ in range(2):
        site.wait_for_commit("peer", "durable", within=45)


@scenario(nodes=[2], **SMALL)
def lease_expires_after_clock_is_set_back(site):
    survivor, lost = start(site, spares=0)
    site.lose(lost)
    site.redis.clock_offset -= HOUR
    site.sleep(15)
    assert [node.name for node in survivor.status().nodes if not node.alive] == [lost.name]
    site.boot()
