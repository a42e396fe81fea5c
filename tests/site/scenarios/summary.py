"""The summary of a job names the step that a restart then resumes from, on every node."""

import signal
from pathlib import Path

from tests.site.registry import scenario
from tests.site.scenarios._incidents import variants
from tests.site.scenarios.around import expect_warning, read_status
from tests.site.scenarios.faults import restart_daemon
from tests.site.scenarios.membership import SMALL, start, statuses
from tests.site.scenarios.restores import flip_byte

FLOATS = SMALL | {"floats": True, "step_seconds": 1, "settings": {"interval": "1 step", "durable_every": "5 steps"}}
FIRST_BAD_STEP = 8


def steps_of(summary):
    return {tier: saved.step for tier, saved in summary.checkpoints.items()}


def diverge(site):
    """Train until two diverged steps have become durable, and return the spare."""
    site.inject("nan", every=FIRST_BAD_STEP, once=True)
    start(site, spares=1 if site.spec.nnodes else 0)
    site.wait_until(lambda: site.committed["durable"] > FIRST_BAD_STEP + 7, "diverged durable steps")
    site.sleep(1)


def crash(site):
    site.send(signal.SIGKILL, site.ranks[0])
    return site.wait_for_resume().step


def check_crash_after_divergence(site):
    """The crash has lost no step that was worth keeping."""
    site.wait_until(lambda: site.nodes[0].progress().account.entries[0].steps_lost is not None, "the crash's cost")
    account = site.nodes[0].progress().account
    (entry,) = account.entries
    assert (entry.kind, entry.steps_lost) == ("error", 0), entry
    assert account.totals["diverged"].steps_lost == entry.diverged_steps == entry.step - FIRST_BAD_STEP + 1, account


@scenario(nnodes=(2, 2), **FLOATS)
def summary_skips_diverged_steps(site):
    good = FIRST_BAD_STEP - 1
    diverge(site)
    for node in site.nodes:
        status = node.status()
        summary = status.progress["job"].summary
        assert (summary.resume_step, summary.diverged_from) == (good, FIRST_BAD_STEP), summary
        assert steps_of(summary) == {"memory": good, "durable": good}, summary
        assert min(summary.diverged[tier] for tier in ("memory", "peer", "durable")) > FIRST_BAD_STEP, summary
        assert summary.goodput < 0.6, summary
        for job in status.jobs if node in site.members else ():
            assert (job.committed, job.node_loss.step) == (summary.diverged, good), job

    assert crash(site) == good
    site.sleep(1)
    check_crash_after_divergence(site)
    for node in site.nodes:
        summary = node.progress().summary
        assert (steps_of(summary)["durable"], summary.diverged, summary.diverged_from) == (good, {}, None), summary
        assert summary.restarts == 1, summary


@scenario(nodes=[1], **FLOATS)
def summary_finds_the_durable_step_without_a_record(site):
    (node,) = site.nodes
    diverge(site)
    node.service.context.activity.records["job"].checkpoints.clear()
    restart_daemon(site, node)
    site.sleep(5)
    assert steps_of(node.progress().summary)["durable"] == FIRST_BAD_STEP - 1
    assert crash(site) == FIRST_BAD_STEP - 1
    site.sleep(3)
    check_crash_after_divergence(site)


@scenario(nodes=[1], **SMALL, step_seconds=0.05, settings={"interval": "40 steps"})
def a_crash_has_one_cost(site):
    """The trainers report their steps in batches, so the daemon has not heard of the last ones."""
    site.wait_until(lambda: site.step >= 50, "steps after a snapshot")
    record = site.nodes[0].service.context.activity.records["job"]
    site.wait_until(lambda: site.step > record.step + 1, "steps that the daemon has not heard of", within=1)
    resumed = crash(site)
    site.wait_until(lambda: site.step >= 120, "the end of the restart")
    progress = site.nodes[0].progress()
    ((entry,), (cost,)) = progress.account.entries, progress.restarts
    assert entry.steps_lost == cost.steps_redone == entry.step - resumed >= 10, (entry, cost)
    assert abs(entry.seconds_lost - cost.total) < 1, (entry, cost)  # Reports are up to a heartbeat late.


@scenario(**SMALL, step_seconds=1, settings={"interval": "4 steps"})
def a_new_run_shows_the_crash_and_a_restore_is_no_restart(site):
    from baftd.wire.messages import RestoreRequest

    site.wait_until(lambda: site.step >= 6, "steps after a snapshot")
    site.send(signal.SIGKILL, site.ranks[0])
    site.wait_until(lambda: all(node.incidents for node in site.nodes), "the diagnosis")
    site.send(signal.SIGTERM, *(node.supervisor for node in site.nodes))
    assert 0 not in statuses(site)
    first = site.nodes[0]
    crashed_at = first.progress().account.entries[0].step
    resumed = first.request(RestoreRequest("job")).step
    assert first.progress().summary.restarts == 0
    for node in site.nodes:
        node.start_job()
    site.wait_for_commit("memory")
    site.sleep(3)
    for node in site.nodes:
        progress = node.progress()
        incident, end = progress.account.earlier
        assert (progress.state, progress.summary.restarts, progress.account.entries) == ("training", 1, []), progress
        assert (incident.steps_lost, end.outcome) == (crashed_at - resumed, "terminated"), progress.account


@variants("roster attended", "plain attended", step_seconds=1)
def a_crash_that_ends_a_run_has_one_cost(site):
    nodes = start(site, spares=0)
    site.wait_until(lambda: site.step >= 6, "steps after a snapshot")
    site.send(signal.SIGKILL, site.ranks[0])
    site.wait_until(lambda: all(node.incidents for node in nodes), "the diagnosis")
    site.send(signal.SIGTERM, *(node.supervisor for node in nodes))
    assert 0 not in statuses(site)
    site.sleep(30)
    for node in nodes:
        node.start_job()
    site.wait_until(lambda: nodes[0].progress().restarts, "the end of the restart")
    site.sleep(5)
    for node in nodes:
        progress = node.progress()
        incident = [*progress.account.earlier, *progress.account.entries][0]
        (cost,) = progress.restarts
        assert cost.total > 30, cost
        assert incident.steps_lost == cost.steps_redone, (incident, cost)
        assert abs(incident.seconds_lost - cost.total) < 1, (incident, cost)


@variants("roster attended", "plain attended", step_seconds=1)
def a_vanished_run_is_shown_at_its_last_commit(site):
    nodes = start(site, spares=0)
    resumed = crash(site)
    site.wait_until(lambda: site.committed["memory"] >= resumed + 8, "further steps")
    site.sleep(0.1)
    committed, reached = site.committed["memory"], site.step
    for node in nodes:
        site.lose(node)
    observer = site.boot()
    site.send(signal.SIGKILL, observer.supervisor)
    site.sleep(40)
    progress = observer.progress()
    assert progress.outcome == "vanished", progress
    assert committed <= progress.step <= reached, (committed, progress)
    observer.start_job()
    site.boot()
    site.wait_for_resume(within=300)


@scenario(**SMALL)
def every_node_drops_a_quarantined_durable_step(site):
    from baftd.wire.messages import VerifyRequest

    first, _ = start(site, spares=0)
    older = first.save().step
    site.wait_until(lambda: site.step > older + 1, "further steps")
    newest = first.save()
    site.wait_until(lambda: site.committed["memory"] > newest.step, "a newer step in memory")
    site.oracle.damaged.add(newest.step)
    (shard,) = Path(newest.path).glob("rank-*1.safetensors")
    for expected in (older, newest.step):  # The second flip repairs it.
        flip_byte(shard)
        first.request(VerifyRequest(job="job", step=newest.step))
        site.sleep(1)
        for node in site.nodes:
            assert steps_of(node.progress().summary)["durable"] == expected


@scenario(nnodes=(2, 2), **SMALL, settings={"durable_every": "10 s"})
def node_lost_as_redis_returns(site):
    """Redis has not heard of the writes during its outage, and gives the lost node time to renew its lease."""
    first, _, spare = start(site)
    site.wait_for_commit("durable")
    before = site.committed["durable"]
    site.impair.hang_redis()
    site.wait_until(lambda: site.committed["durable"] > before + 5, "writes during the outage")
    written = site.committed["durable"]
    site.impair.end()
    site.lose(first)
    while len(site.oracle.resumes) == 1:
        health, _ = read_status(spare)
        assert health != "healthy" or len(site.oracle.resumes) > 1
        assert steps_of(spare.progress().summary)["durable"] >= written
        assert site.log.elapsed < 200, "the job has not resumed"
        site.sleep(0.5)


@scenario(nnodes=(2, 2), **SMALL)
def a_spare_knows_that_replication_fails(site):
    """The spare itself reaches both members."""
    first, second, _ = start(site)
    site.impair.block(first, second)
    site.sleep(30)
    expect_warning(site, "no replicas for", site.nodes[::-1])
    for node in site.nodes:  # A transfer or a census fails first, depending on when the link breaks.
        _, issues = read_status(node)
        assert f"node {first.name}" in issues, issues
        assert f"node {second.name}" in issues, issues
    site.impair.end()
