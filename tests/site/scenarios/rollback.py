"""Unattended jobs whose weights turn NaN, or whose replicas begin to differ."""

import signal

from tests.site.hardware import Rates
from tests.site.kernel import Process
from tests.site.registry import scenario
from tests.site.scenarios.membership import SMALL, printed, statuses
from tests.site.spec import JOB, UNATTENDED
from tests.site.system import replace

EVERY_STEP = UNATTENDED | {"interval": "1 step"}
TWO_SLOTS = EVERY_STEP | {"slots": "2", "durable_dir": "off"}
FLOATS = SMALL | {"floats": True, "settings": EVERY_STEP}
REPLICAS = FLOATS | {"ranks_per_node": 2, "data_parallel": True}
SLOW_WRITES = FLOATS | {"rates": Rates(disk=0.02), "settings": EVERY_STEP | {"durable_every": "5 steps"}}
ATTENDED = {"settings": {"interval": "1 step", "durable_every": "5 steps"}}
LAST_RANK_DIVERGES = {"ranks_per_node": 2, "defect": "nan", "defect_at": 8}


def expect_rollback(site, effect, step, within=60, **conditions):
    """Spoil `step` once. Return the step that the job resumes from, which must be the announced one."""
    site.inject(effect, every=step, once=True, **conditions)
    site.wait_until(lambda: site.step >= step, "the bad step")
    ranks = list(site.ranks.values())
    site.wait_until(lambda: not any(rank.alive for rank in ranks), "the end of the attempt", within)
    site.wait_for_resume(within=15)
    resumed = site.oracle.resumes[site.attempt].step
    assert all(printed(site, node, f"going back to step {resumed},") for node in site.nodes)
    return resumed


def expect_stop(site, good):
    from baftd.wire.messages import StatusRequest

    assert set(statuses(site)) == {5}
    assert len(site.oracle.resumes) == 2
    assert all(printed(site, node, "going back has not helped") for node in site.nodes)
    assert not good or site.log.find("durable", step=good)
    assert site.nodes[0].request(StatusRequest(remains=True)).jobs[0].committed
    site.repair()
    for node in site.nodes:
        node.start_job()
    assert site.wait_for_resume().step == good


@scenario(nodes=[1, 2], **FLOATS, step_seconds=6)
def transient_nan(site):
    from baftd.inspection.health import job_health
    from baftd.wire.messages import StatusRequest

    assert expect_rollback(site, "nan", 4) == 3
    site.wait_for_commit("peer" if site.spec.nodes > 1 else "memory")
    replies = [node.request(StatusRequest(remains=True)) for node in site.nodes]
    (incident,) = {repr(reply.progress[JOB].incident) for reply in replies}
    assert "non-finite" in incident
    assert {job_health(reply, JOB) for reply in replies} == {"healthy"}


@scenario(nodes=[1], **FLOATS | {"shard_gb": 0.01}, step_seconds=0.2)
def transient_nan_with_short_steps(site):
    assert expect_rollback(site, "nan", 15, within=10) == 14


@scenario(nnodes=(2, 2), **FLOATS | {"settings": UNATTENDED | {"interval": "20 steps"}}, step_seconds=6)
def transient_nan_with_rare_snapshots(site):
    assert expect_rollback(site, "nan", 40) == 20


@scenario(nodes=[1], **FLOATS | {"settings": TWO_SLOTS}, step_seconds=6, steps=15)
def nan_leaves_no_slot_for_another_snapshot(site):
    assert expect_rollback(site, "nan", 4) == 3
    assert statuses(site) == [0]


def repair_nan(site):
    """Spoil step 20, and let the script repair it three steps later."""
    from tests.site.trainer import _spoiled

    site.inject("nan", every=20)
    site.wait_until(lambda: site.step == 23, "three more steps")
    _spoiled.clear()


@scenario(nodes=[1], **FLOATS | {"settings": UNATTENDED | {"interval": "20 steps"}}, steps=39)
def script_repairs_its_nan(site):
    repair_nan(site)
    assert set(statuses(site)) == {0}
    assert site.log.find("diverged")
    assert site.attempt == 1


@scenario(nnodes=(2, 2), **FLOATS, steps=5)
def nan_in_the_last_step(site):
    assert expect_rollback(site, "nan", 5) == 4
    assert statuses(site) == [0, 0]


@scenario(nodes=[1, 2], **SLOW_WRITES, steps=8)
def nan_in_the_last_step_during_a_write(site):
    assert expect_rollback(site, "nan", 8, within=40) == 7
    assert set(statuses(site)) == {0}


@scenario(nnodes=(2, 2), **FLOATS, steps=12)
def nan_in_the_first_step(site):
    assert expect_rollback(site, "nan", 1) == 0
    assert statuses(site) == [0, 0]


@scenario(nodes=[1, 2], **FLOATS, steps=2)
def job_finishes_without_a_good_step(site):
    assert expect_rollback(site, "nan", 1) == 0
    assert set(statuses(site)) == {0}


@scenario(nodes=[1, 2], **FLOATS | {"shard_gb": 0.01}, step_seconds=0.2, steps=4, polls_slowly=False)
def job_diverges_between_two_observations(site):
    """The interval is stretched, so that `baftd run` does not read the ranks' files while the job runs."""
    from baftd.run import monitor

    replace(monitor, OBSERVE_INTERVAL=10)
    site.inject("nan", every=4, once=True)
    assert (set(statuses(site)), site.attempt) == ({0}, 2)
    assert all(printed(site, node, "going back to step 3,") for node in site.nodes)


def stall_daemon_at_exit(site, seconds):
    ranks = list(site.ranks.values())
    site.wait_until(lambda: not any(rank.alive for rank in ranks), "the end of the attempt", 120)
    site.pause(seconds, site.nodes[0].daemon)


@scenario(nodes=[1], **FLOATS, step_seconds=2.88, steps=4)
def daemon_stalls_as_a_diverged_job_exits(site):
    """With this step time, the daemon stalls before the run has noticed the exit."""
    site.inject("nan", every=3, once=True)
    site.wait_until(lambda: site.step >= 3, "the bad step")
    stall_daemon_at_exit(site, 80)  # longer than the run waits for an answer
    assert (statuses(site), site.attempt) == ([0], 2)
    assert printed(site, site.nodes[0], "going back to step 2,")


@scenario(nodes=[1], **FLOATS, steps=40)
def daemon_stalls_as_a_diverged_job_is_terminated(site):
    signals = []

    def send_signal(process, number, real=Process.send_signal):
        signals.append(number)
        real(process, number)

    replace(Process, send_signal=send_signal)
    site.inject("nan", every=3, once=True)
    site.wait_until(lambda: signal.SIGTERM in signals, "the run's signal to the ranks")
    site.pause(100, site.nodes[0].daemon)  # longer than the run waits for the ranks and then for an answer
    assert (statuses(site), site.attempt) == ([0], 2)
    assert printed(site, site.nodes[0], "cannot tell whether the attempt made progress")


@scenario(nodes=[1], **FLOATS | {"shard_gb": 0.01}, step_seconds=0.2, steps=4)
def daemon_stalls_before_it_reports_a_divergence(site):
    site.inject("nan", every=4, once=True)
    site.wait_until(lambda: site.step >= 3, "the last good step")
    stall_daemon_at_exit(site, 20)
    assert (statuses(site), site.attempt) == ([0], 2)
    assert printed(site, site.nodes[0], "going back to step 3,")


@scenario(nodes=[1], **FLOATS | {"settings": UNATTENDED | {"interval": "20 steps"}}, steps=24)
def daemon_stalls_as_a_repaired_job_exits(site):
    """Only the last snapshot shows the repair."""
    repair_nan(site)
    stall_daemon_at_exit(site, 20)
    assert (statuses(site), site.attempt) == ([0], 1)


@scenario(nnodes=(2, 2), **SLOW_WRITES)
def rollback_waits_for_no_write(site):
    assert expect_rollback(site, "nan", 8, within=30) == 7


@scenario(nnodes=(2, 2), **SLOW_WRITES)
def nan_recurs_during_a_write(site):
    site.inject("nan", every=8)
    expect_stop(site, 7)
    assert all(printed(site, node, "The last good step, 7, is durable") for node in site.nodes)


@scenario(nodes=[1], **SLOW_WRITES | ATTENDED, steps=16)
def last_finite_step_replaces_an_older_write(site):
    site.inject("nan", every=8)
    assert (statuses(site), site.attempt) == ([5], 1)
    assert printed(site, site.nodes[0], "The last good step, 7, is durable")


@scenario(nodes=[1, 2], **SLOW_WRITES | ATTENDED | LAST_RANK_DIVERGES, steps=10, save_at=8)
def script_saves_the_first_diverged_step_during_a_write(site):
    """The ranks that are still finite ask for step 8 before the last rank's daemon asks for step 7."""
    assert (set(statuses(site)), site.attempt) == ({5}, 1)
    assert site.log.find("durable", step=7)


@scenario(**FLOATS)
def nan_recurs_in_the_first_step(site):
    site.inject("nan")
    expect_stop(site, 0)


@scenario(nodes=[1], **FLOATS | {"shard_gb": 0.01, "settings": TWO_SLOTS}, step_seconds=0.2, steps=100)
def nan_leaves_no_slot_with_short_steps(site):
    assert expect_rollback(site, "nan", 15, within=15) == 14  # After SIGTERM, the rank waits 5 s for a slot.
    assert statuses(site) == [0]


def last_equal_step(site):
    """Return the newest durable step that is beyond doubt. Deduplicated steps may only have been sampled."""
    first = max((one.fields["first"] for one in site.log.find("steps_in_doubt")), default=6)
    return max(one.fields["step"] for one in site.log.find("durable") if one.fields["step"] < first)


def replicas_differ_once(site):
    resumed = expect_rollback(site, "differ", 6, within=26, rank=site.spec.world - 1)
    assert resumed == min((one.fields["first"] for one in site.log.find("steps_in_doubt")), default=6) - 1
    assert not site.log.find("last_step_not_committed")
    assert set(statuses(site)) == {0}


def replicas_keep_differing(site):
    site.inject("differ", every=6, rank=site.spec.world - 1)
    statuses(site)
    good = last_equal_step(site)
    text = f"The last good step, {good}," if site.log.find("steps_in_doubt") else f"step 5 of job {JOB}"
    assert all(printed(site, node, f"{text} is durable") for node in site.nodes)
    expect_stop(site, good)


for copies, deduplicate in (("full", "never"), ("deduplicated", "always")):
    spec = REPLICAS | {"settings": EVERY_STEP | {"deduplicate": deduplicate}}
    scenario(name=f"{copies}_replicas_differ_once", nodes=[1], **spec, steps=15)(replicas_differ_once)
    scenario(name=f"{copies}_replicas_differ_once", nnodes=(2, 2), **spec, steps=15)(replicas_differ_once)
    scenario(name=f"{copies}_replicas_differ_at_the_end", **spec, steps=6)(replicas_differ_once)
    scenario(name=f"{copies}_replicas_keep_differing", nodes=[1, 2], **spec)(replicas_keep_differing)


@scenario(nodes=[2], **FLOATS)
def rollback_is_settled_after_an_outage(site):
    from baftd.daemon.handlers import rendezvous

    def record_in_outage(job, record=rendezvous.record_own_checkpoints):
        if site.redis.running:
            site.redis.kill()
        record(job)

    site.wait_for_commit("peer")
    replace(rendezvous, record_own_checkpoints=record_in_outage)
    expect_rollback(site, "nan", site.step + 2)
    site.sleep(5)
    site.redis.start()
    job = site.nodes[0].service.jobs[JOB]
    site.wait_until(lambda: job.machine.history.rollback.is_settled, "the record of the script's checkpoint", within=30)
