"""The step before a run of overflows outlives the memory that holds it."""

import signal

from tests.site.registry import scenario
from tests.site.scenarios.faults import _preempt
from tests.site.scenarios.membership import start, statuses
from tests.site.scenarios.overflows import SCALED, VERDICT_SECONDS, resume_after_verdict

BAD = 12
GOOD = BAD - 1


def overflow(site, count):
    """Spoil the weights in step `BAD`, and wait for `count` skipped updates."""
    site.inject("overflow", every=BAD, once=True)
    site.wait_until(lambda: site.step >= BAD + count, "the overflows")


def durable_steps(site):
    return sorted({event.fields["step"] for event in site.log.find("durable")})


@scenario(nodes=[2], nnodes=(2, 2), **SCALED)
def last_good_step_survives_a_lost_node(site):
    first, *_ = start(site)
    overflow(site, 6)
    site.lose(first)
    assert resume_after_verdict(site, within=VERDICT_SECONDS + 90) == GOOD


@scenario(nodes=[1, 2], **SCALED, full=True)
def last_good_step_of_an_earlier_attempt_becomes_durable(site):
    overflow(site, 2)
    site.send(signal.SIGKILL, site.ranks[0])
    assert site.wait_for_resume().step > GOOD
    site.wait_until(lambda: GOOD in durable_steps(site), "the write of the last good step", 20)
    _preempt(site, grace=60)
    assert resume_after_verdict(site) == GOOD


@scenario(nodes=[1, 2], **SCALED, full=True)
def last_good_step_survives_a_preemption_at_the_first_overflow(site):
    overflow(site, 1)
    _preempt(site, grace=60)
    assert site.wait_for_resume().step > GOOD
    assert resume_after_verdict(site) == GOOD


@scenario(nodes=[2], **SCALED, full=True)
def last_good_step_is_requested_again_from_an_emptied_redis(site):
    site.impair.break_storage(site.nodes[1], "hang")
    overflow(site, 5)
    site.redis.kill()
    site.redis.start(empty=True)
    site.sleep(5)
    site.impair.end()
    site.wait_until(lambda: GOOD in durable_steps(site), "the write of the last good step", 15)
    assert not site.log.find("diverged")
    assert resume_after_verdict(site) == GOOD


RUNS_OF_FOUR = tuple(step for step in range(30, 70) if step % 8 < 4)


@scenario(nodes=[2], **SCALED, bad_batches=(*range(1, 9), 14, 20, 21, *RUNS_OF_FOUR), steps=72, full=True)
def healthy_overflows_cost_one_write(site):
    """A warm-up and runs of one or two cost none. Of the runs of four, only the first does."""
    assert set(statuses(site)) == {0}
    assert durable_steps(site) == [30, 72]
    assert not site.log.find("durable_write_failed")
