"""Redis restarts, loses its data, dies or hangs, and the job keeps its pace."""

import signal

from tests.site.hardware import Rates
from tests.site.kernel import kernel
from tests.site.registry import scenario
from tests.site.scenarios.membership import SMALL, start
from tests.site.spec import REFERENCE_RATES, UNATTENDED

SHORT_STEPS = SMALL | {"step_seconds": 0.5, "rates": REFERENCE_RATES, "settings": UNATTENDED}


def _restart_redis(site, *, empty, seconds=0.5):
    site.log.add("FAULT", redis="restarts", empty=empty)
    site.redis.kill()
    site.sleep(seconds)
    site.redis.start(empty=empty)


def _expect_writes_despite_restarts(site, *, empty):
    start(site, spares=0)
    for _ in range(6):
        _restart_redis(site, empty=empty)
        site.sleep(12)
    written = {event.fields["step"] for event in site.log.find("durable")}
    assert abs(len(written) - site.log.elapsed // 25) <= 1, written


@scenario(**SMALL, settings={"durable_every": "25 s"})
def writes_keep_their_pace_while_redis_is_emptied(site):
    _expect_writes_despite_restarts(site, empty=True)


@scenario(**SMALL, settings={"durable_every": "25 s"})
def writes_keep_their_pace_while_redis_restarts(site):
    _expect_writes_despite_restarts(site, empty=False)


def _commits(site, tier):
    events = site.log.find("durable") if tier == "durable" else site.log.find("committed", tier=tier)
    return len({event.fields["step"] for event in events})


def _expect_long_copies_to_end(site, tier, *, outage=0.5, empty=True):
    """Each copy takes 20 to 30 s, and Redis works for 8 s at a time."""
    site.wait_for_commit("memory")
    before = _commits(site, tier)
    end = kernel.now + 80
    while kernel.now < end:
        _restart_redis(site, empty=empty, seconds=outage)
        site.sleep(8)
    assert _commits(site, tier) >= before + 2, f"{_commits(site, tier) - before} commits in the {tier} tier"
    assert not site.log.find("durable_write_canceled")
    assert not site.log.find("durable_write_failed")


SLOW_WRITES = SMALL | {"settings": {"durable_every": "15 s"}, "rates": Rates(disk=0.04)}
SLOW_REPLICATION = SMALL | {"rates": Rates(network=0.04, node_network=0.04)}


@scenario(**SLOW_WRITES)
def long_writes_end_while_redis_is_emptied(site):
    _expect_long_copies_to_end(site, "durable")


@scenario(nodes=[3], **SLOW_WRITES)
def long_writes_end_while_redis_restarts(site):
    _expect_long_copies_to_end(site, "durable", empty=False)


@scenario(nodes=[3], **SLOW_WRITES)
def long_writes_end_while_an_interim_coordinator_comes_and_goes(site):
    _expect_long_copies_to_end(site, "durable", outage=5)
    assert site.log.find("interim_ended")


@scenario(**SLOW_REPLICATION)
def long_replications_end_while_redis_is_emptied(site):
    _expect_long_copies_to_end(site, "peer")


@scenario(nodes=[3], **SLOW_REPLICATION, settings={"redundancy": "parity"})
def long_rounds_of_parity_end_while_redis_restarts(site):
    _expect_long_copies_to_end(site, "peer", empty=False)
    replicated = site.committed["peer"]
    site.lose(site.nodes[1])
    site.boot()
    assert site.wait_for_resume().step >= replicated


@scenario(nodes=[3], **SLOW_REPLICATION)
def long_replications_end_while_an_interim_coordinator_comes_and_goes(site):
    _expect_long_copies_to_end(site, "peer", outage=5)
    assert site.log.find("interim_ended")


@scenario(**SLOW_WRITES | {"settings": {"durable_every": "60 s"}})
def write_that_a_restarted_daemon_has_forgotten_is_repeated(site):
    node = site.nodes[1]
    site.wait_for_commit("memory")
    site.wait_until(lambda: node.service.jobs["job"].view.persist, "a durable write")
    site.sleep(5)
    site.send(signal.SIGKILL, node.daemon)
    _restart_redis(site, empty=True)
    node.start_daemon()
    site.wait_until(lambda: site.committed["durable"], "a durable checkpoint", 40)


@scenario(nnodes=(2, 2), **SMALL)
def node_is_lost_while_redis_is_emptied(site):
    _, lost, _ = start(site)
    site.sleep(5)
    site.lose(lost)
    _restart_redis(site, empty=True)
    site.wait_for_resume(within=25)


def _crash(site, end_outage):
    """Kill a rank, end the outage three seconds later, and return the lost steps. The job may resume before that."""
    resumes = site.oracle.resumes
    count = len(resumes)
    site.send(signal.SIGKILL, site.ranks[1])
    site.sleep(1)
    assert len(resumes) == count
    trained = site.step
    site.sleep(2)
    end_outage()
    site.wait_until(lambda: len(resumes) > count, "a restart", 60)
    return trained - resumes[max(resumes)].step


def _steps_lost_in_crash(site, begin_outage=None, after=0.0):
    def end_outage():
        if begin_outage:
            site.impair.end()
            site.redis.start()

    site.wait_for_commit("peer")
    site.sleep(3 + kernel.random.random())
    if begin_outage:
        begin_outage()
        site.sleep(after)
    return _crash(site, end_outage)


def _expect_small_losses(site, begin_outage, delays, allowed=2):
    site.wait_for_resume()
    usual = _steps_lost_in_crash(site)
    lost = {delay: _steps_lost_in_crash(site, begin_outage, delay) for delay in delays}
    site.log.add("steps_lost", usual=usual, in_outage=lost)
    assert max(lost.values()) <= usual + allowed, (
        f"{usual} steps are lost without an outage, and after these seconds: {lost}"
    )


@scenario(**SHORT_STEPS)
def crash_early_in_an_outage(site):
    _expect_small_losses(site, site.redis.kill, [3])


@scenario(**SHORT_STEPS)
def crash_early_in_a_hang_of_redis(site):
    _expect_small_losses(site, site.impair.hang_redis, [3])


DELAYS = (0.5, 1, 1.5, 2, 2.5, 4, 6, 9)


@scenario(nodes=[3], **SHORT_STEPS)
def crash_at_any_time_in_an_outage(site):
    _expect_small_losses(site, site.redis.kill, DELAYS)


@scenario(nodes=[3], **SHORT_STEPS)
def crash_at_any_time_in_a_hang_of_redis(site):
    _expect_small_losses(site, site.impair.hang_redis, DELAYS)


@scenario(**SHORT_STEPS | {"step_seconds": 2})
def crash_in_a_hang_of_redis_with_longer_steps(site):
    _expect_small_losses(site, site.impair.hang_redis, (2, 4, 6, 8, 11))


def _expect_small_losses_in_repeated_outages(site, begin_outage, pause):
    """All outages hit one attempt, and the rank crashes 3 s into the last one."""

    def begin_last_outage():
        for _ in range(3):
            begin_outage()
            site.sleep(9)
            site.impair.end()
            site.redis.start()
            site.sleep(pause)
        begin_outage()

    _expect_small_losses(site, begin_last_outage, [3])


@scenario(**SHORT_STEPS)
def crash_in_repeated_outages(site):
    _expect_small_losses_in_repeated_outages(site, site.redis.kill, 6)


@scenario(**SHORT_STEPS)
def crash_in_repeated_hangs_of_redis(site):
    """The pauses are long enough for the job to return to Redis."""
    _expect_small_losses_in_repeated_outages(site, site.impair.hang_redis, 60)
    assert len(site.log.find("interim_coordinator")) == 4 * site.spec.nodes


VERY_SHORT_STEPS = SHORT_STEPS | {"step_seconds": 0.1, "skew": 0.005, "shard_gb": 0.05}
STEPS_OF_A_HANG = 0.75 / 0.1
"""Until then, a hang cannot be told from a lost packet."""


@scenario(**VERY_SHORT_STEPS)
def crash_early_in_an_outage_with_very_short_steps(site):
    _expect_small_losses(site, site.redis.kill, (0.1, 0.2, 0.3, 0.5, 0.7, 1.5))


@scenario(**VERY_SHORT_STEPS)
def crash_early_in_a_hang_with_very_short_steps(site):
    _expect_small_losses(site, site.impair.hang_redis, (0.5, 0.7, 0.9, 1.5), allowed=2 + STEPS_OF_A_HANG)


@scenario(**VERY_SHORT_STEPS)
def crash_in_a_hang_that_begins_before_the_first_step(site):
    """The step time is not known yet when the first report is sent."""
    site.wait_for_resume()
    site.impair.hang_redis()
    site.sleep(1.9)
    lost = _crash(site, site.impair.end)
    usual = _steps_lost_in_crash(site)
    assert lost <= usual + 2 + STEPS_OF_A_HANG, f"{lost} steps are lost, and {usual} without an outage"


@scenario(**SHORT_STEPS)
def repeated_stalls_of_redis_move_the_job_once(site):
    start(site, spares=0)
    for _ in range(5):
        site.redis.core.occupy(1.7)
        site.sleep(10)
    assert len(site.log.find("interim_coordinator")) <= site.spec.nodes


@scenario(**SHORT_STEPS)
def stalled_daemon_does_not_blame_redis(site):
    start(site, spares=0)
    site.redis.slowdown = 100
    for _ in range(12):
        site.pause(1.5, site.nodes[1].daemon)
        site.sleep(0.5 + kernel.random.random())
    site.redis.slowdown = 1
    assert not site.log.find("interim_coordinator")
