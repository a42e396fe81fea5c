"""The step before a run of overflows outlives the memory that holds it."""

import signal
from functools import partial

from tests.site.hardware import Rates
from tests.site.registry import scenario
from tests.site.scenarios.around import read_status
from tests.site.scenarios.faults import _preempt
from tests.site.scenarios.membership import start, statuses
from tests.site.scenarios.overflows import SCALED, VERDICT_SECONDS, resume_after_verdict
from tests.site.scenarios.rollback import EVERY_STEP, FLOATS

BAD = 12
GOOD = BAD - 1


def overflow(site, count):
    """Spoil the weights in step `BAD`, and wait for `count` skipped updates."""
    site.inject("overflow", every=BAD, once=True)
    site.wait_until(lambda: site.step >= BAD + count, "the overflows")


def durable_steps(site):
    return sorted({event.fields["step"] for event in site.log.find("durable")})


def replicated_steps(site):
    return sorted({event.fields["step"] for event in site.log.find("committed", tier="peer")})


@scenario(nodes=[2], nnodes=(2, 2), **SCALED)
def last_good_step_survives_a_lost_node(site):
    first, *_ = start(site)
    overflow(site, 6)
    site.lose(first)
    assert resume_after_verdict(site, within=VERDICT_SECONDS + 90) == GOOD


def step_after_all_rollbacks(site):
    """Return the step from which the job trains on, once it has left the spoiled steps behind."""
    step = site.wait_for_resume().step
    return step if step < BAD else resume_after_verdict(site, within=VERDICT_SECONDS + 90)


def lose_node_during_overflows(site, count):
    first, *_ = start(site)
    site.wait_until(lambda: site.step >= BAD - 2, "the steps before the overflows")
    overflow(site, count)
    site.sleep(1)
    replicated = max(step for step in replicated_steps(site) if step < BAD)
    assert replicated >= GOOD - 1
    site.lose(first)
    assert step_after_all_rollbacks(site) >= replicated
    if site.spec.steps < 100:  # Without a durable tier, the site cannot check an unfinished job.
        assert set(statuses(site)) == {0}


def settings(**changes):
    return {"settings": EVERY_STEP | changes}


LOSSES = {
    "at_the_second_overflow": (2, {}),
    "at_the_first_overflow": (1, {}),
    "during_the_write_of_the_good_step": (5, {"rates": Rates(disk=0.02)}),
    "during_overflows_without_a_durable_tier": (8, settings(durable_dir="off") | {"steps": 30}),
    "during_overflows_with_three_slots": (2, settings(slots="3")),
    "during_overflows_with_parity": (2, settings(redundancy="parity")),
    "during_overflows_with_twins": (2, settings(redundancy="peer") | {"data_parallel": True}),
}
for name, (count, changes) in LOSSES.items():
    spec = SCALED | {"nodes": [2], "nnodes": (2, 2)} | changes
    scenario(name=f"node_lost_{name}", **spec)(partial(lose_node_during_overflows, count=count))


@scenario(nodes=[2], nnodes=(2, 2), **SCALED)
def node_lost_after_a_crash_during_overflows(site):
    first, *_ = start(site)
    overflow(site, 1)
    site.send(signal.SIGKILL, site.ranks[0])
    assert site.wait_for_resume().step > GOOD
    site.sleep(1.5)
    site.lose(first)
    assert step_after_all_rollbacks(site) >= GOOD - 1


@scenario(nodes=[2], nnodes=(2, 2), **SCALED)
def node_drained_during_overflows(site):
    first, *_ = start(site)
    overflow(site, 1)
    first.roster("drain", first.name)
    assert step_after_all_rollbacks(site) >= GOOD - 1


@scenario(nodes=[2], nnodes=(2, 2), **SCALED)
def node_evicted_during_overflows(site):
    first, *_ = start(site)
    overflow(site, 1)
    site.inject("ecc", first)
    assert step_after_all_rollbacks(site) >= GOOD - 1


@scenario(nodes=[2], nnodes=(2, 2), **FLOATS | {"settings": {"interval": "1 step"}}, rates=Rates(disk=0.02))
def node_lost_while_the_last_finite_step_is_written(site):
    first, *_ = start(site)
    site.inject("nan", every=BAD, once=True)
    site.wait_until(lambda: site.step >= BAD + 5, "steps that are not finite")
    assert not durable_steps(site)
    site.lose(first)
    assert GOOD - 1 <= site.wait_for_resume().step <= GOOD


def healthy_overflows_delay_replicas_briefly(site):
    """The saved step needs a slot that the held replication occupies."""
    assert set(statuses(site)) == {0}
    assert durable_steps(site) == [21, 30]
    assert {14, 15, 16} & set(replicated_steps(site))
    assert not site.log.find("no_copies")


for slots in ("2", "3", "5"):
    spec = SCALED | settings(slots=slots) | {"bad_batches": (10, 11, 20, 21), "save_at": 21, "steps": 30}
    scenario(name=f"healthy_overflows_with_{slots}_slots", nodes=[2], **spec)(healthy_overflows_delay_replicas_briefly)


LATE_REPORTS = SCALED | settings(copies_every="1 s") | {"reports_late": True, "shard_gb": 0.01}
"""A step is replicated in less time than the next update takes."""


@scenario(nodes=[2], **LATE_REPORTS)
def last_good_replicas_outlast_a_late_report(site):
    """The round of the bad step begins before the overflow is reported."""
    site.inject("overflow", every=4, once=True)
    assert resume_after_verdict(site) == 3


@scenario(nodes=[2], **LATE_REPORTS)
def late_reports_delay_replicas_briefly(site):
    site.wait_until(lambda: site.step >= 10, "a steady pace")
    lags = []
    for _ in range(60):
        site.sleep(0.7)
        lags.append(site.committed["memory"] - site.committed["peer"])
    print("lags", lags)
    assert max(lags) <= 1
    assert not site.log.find("skipped")[2 * site.spec.world :]
    assert not site.log.find("durable")


@scenario(nodes=[2], **SCALED, bad_batches=(10, 11, 12))
def long_evaluation_during_overflows(site):
    """The job stays healthy. Replication continues once the good step is written."""
    site.inject("paused_evaluation", every=12, seconds=100)
    site.wait_until(lambda: site.step == 11, "the overflows")
    for _ in range(9):
        site.sleep(10)
        assert read_status(site.nodes[0])[0] == "healthy", read_status(site.nodes[0])
    assert durable_steps(site) == [8]
    assert site.committed["peer"] == site.committed["memory"]


@scenario(nodes=[2], **SCALED | settings(durable_dir="off"), bad_batches=(10, 11, 12), steps=12)
def job_without_a_durable_tier_ends_during_overflows(site):
    assert set(statuses(site)) == {0}
    site.wait_until(lambda: site.committed["peer"] == 12, "replicas of the last step", 20)


@scenario(nodes=[1, 2], **SCALED)
def last_good_step_of_an_earlier_attempt_becomes_durable(site):
    overflow(site, 2)
    site.send(signal.SIGKILL, site.ranks[0])
    assert site.wait_for_resume().step > GOOD
    site.wait_until(lambda: GOOD in durable_steps(site), "the write of the last good step", 20)
    _preempt(site, grace=60)
    assert resume_after_verdict(site) == GOOD


@scenario(nodes=[1, 2], **SCALED)
def last_good_step_survives_a_preemption_at_the_first_overflow(site):
    overflow(site, 1)
    _preempt(site, grace=60)
    assert site.wait_for_resume().step > GOOD
    assert resume_after_verdict(site) == GOOD


@scenario(nodes=[2], **SCALED)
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


@scenario(nodes=[2], **SCALED, bad_batches=(*range(1, 9), 14, 20, 21, *RUNS_OF_FOUR), steps=72)
def healthy_overflows_cost_one_write(site):
    """A warm-up and runs of one or two cost none. Of the runs of four, only the first does."""
    assert set(statuses(site)) == {0}
    assert durable_steps(site) == [30, 72]
    assert not site.log.find("durable_write_failed")
