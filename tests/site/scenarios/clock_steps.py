"""The clock of Redis's host is set back or forward."""

from tests.site.registry import scenario
from tests.site.scenarios.faults import kill_job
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


@scenario(nodes=[3], nnodes=(3, 3), **SMALL, settings={"durable_every": "10min"})
def clock_that_is_set_forward_ends_no_lease(site):
    start(site)
    events = site.roster.events
    for _ in range(3):
        site.impair.step_clock(HOUR)
        site.sleep(7)
    for name in ("taken_for_lost", "withdrawn", "not_copied", "durable"):
        assert not site.log.find(name)
    assert site.roster.events == events
    assert site.attempt == 1


@scenario(nodes=[2], **SMALL)
def lease_expires_after_clock_is_set_forward(site):
    survivor, lost = start(site, spares=0)
    site.lose(lost)
    site.impair.step_clock(HOUR)
    site.sleep(15)
    assert [node.name for node in survivor.status().nodes if not node.alive] == [lost.name]
    site.boot()


@scenario(nodes=[2], nnodes=(2, 3), **SMALL, data_parallel=True)
def run_starts_although_clock_is_set_back(site):
    """It waits 30 s for a third node."""
    site.sleep(10)
    site.impair.step_clock(-HOUR)
    site.wait_for_resume(within=35)


@scenario(nodes=[2], nnodes=(2, 2), **SMALL)
def next_run_shows_the_corrected_time(site):
    start(site, spares=0)
    site.impair.step_clock(-HOUR)
    site.sleep(5)
    kill_job(site)
    site.sleep(700)
    for node in site.nodes:
        node.start_job()
    site.wait_for_resume(within=60)
    server_time, _ = site.redis.script_context
    assert 0 <= server_time - site.roster.started_at < 30
