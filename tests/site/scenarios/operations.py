"""An operator's commands for a whole job, and the account of what has happened to it."""

import signal

from tests.site.hardware import Rates
from tests.site.scenarios._incidents import SITES, diagnoses, recover, train, variants
from tests.site.scenarios.membership import names, printed, statuses

RARELY = {"interval": "50 steps"}


def kinds(site):
    """Return the kinds of the account's entries, after checking that `--on-incident` has run once for each."""
    site.sleep(3)
    numbers = [entry.number for node, entry in site.notified if site.spec.nnodes or node == site.nodes[0].name]
    assert numbers == [entry.number for entry in site.account.entries], numbers
    return [entry.kind for entry in site.account.entries]


def relaunch(site):
    site.repair()
    for node in site.nodes:
        node.start_job()


def train_between_snapshots(site):
    site.wait_for_resume()
    if site.spec.nnodes:
        site.boot()
    site.wait_until(lambda: site.step >= 4, "four steps")
    assert site.committed["memory"] < site.step
    return site.step


def expect_canceled(site, step, *, has_lost_steps=False):
    site.wait_until(lambda: not all(node.supervisor.alive for node in site.nodes), "the first exit", within=400)
    assert site.committed["durable"] >= step, "a node has exited before the last step was durable"
    assert set(statuses(site)) == {125}
    end = site.account.entries[-1]
    assert (end.status, end.reason, bool(end.evidence)) == (125, "ada@login ran `baftd cancel`", has_lost_steps), end
    assert f"step {site.committed['durable']} of job job is durable" in (end.action or end.evidence[0]), end


@variants(*SITES, "roster gloo", "plain gloo", settings=RARELY, step_seconds=30, steps=7)
def cancel_saves_the_last_step(site):
    """A step takes longer than `exit_wait`."""
    step = train_between_snapshots(site)
    site.nodes[-1].order("cancel")
    expect_canceled(site, step)
    assert kinds(site) == ["end"]
    relaunch(site)
    assert site.wait_for_resume().step >= step
    assert set(statuses(site)) == {0}


@variants("single", rates=Rates(node_disk=0.04))
def run_keeps_reporting_during_a_long_save(site):
    node = train(site)
    node.order("cancel")
    site.sleep(40)
    assert (node.supervisor.alive, node.progress().outcome) == (True, "")
    expect_canceled(site, site.step)
    relaunch(site)


@variants(*SITES)
def cancel_ends_a_crash_loop(site):
    train(site)
    site.inject("bug")
    site.wait_until(lambda: printed(site, site.nodes[0], "in 32 s"), "a long delay")
    began, step = site.log.elapsed, site.committed["memory"]
    site.nodes[0].order("cancel")
    expect_canceled(site, step)
    assert site.log.elapsed < began + 15
    assert site.account.entries[-2].action.endswith("not restarted")
    relaunch(site)


@variants("roster", "single", settings={})
def cancel_ends_a_hung_job(site):
    site.inject("hang", train(site), local_rank=0)
    site.sleep(40)
    site.nodes[0].order("cancel")
    expect_canceled(site, site.committed["memory"])
    relaunch(site)


def cancel_after_a_loss(site, is_due):
    """The last step is complete only with replicas."""
    site.lose(train(site, spares=0))
    site.wait_until(lambda: site.roster.deadline, "a deadline")
    assert 1790 < site.roster.deadline - site.account.entries[-1].at < 1801
    site.wait_until(is_due, "the time to cancel")
    site.nodes[0].order("cancel")
    expect_canceled(site, site.committed["peer"], has_lost_steps=True)
    assert kinds(site) == ["lost", "end"]
    relaunch(site)
    site.boot()


@variants("roster", "roster three")
def cancel_ends_a_job_that_waits_for_a_node(site):
    cancel_after_a_loss(site, lambda: True)


@variants("roster three", shard_gb=12)
def cancel_waits_for_the_crash_flush(site):
    cancel_after_a_loss(site, lambda: site.nodes[0].service.jobs["job"].token.is_provisional)


@variants(*SITES, "roster gloo", "plain gloo", settings={"interval": "7 steps"}, crash_loop_limit=1)
def restart_is_no_failure(site):
    step = train_between_snapshots(site)
    for _ in range(2):
        site.nodes[-1].order("restart")
        assert site.wait_for_resume(within=40).step >= step
    recover(site, 3, within=30)
    assert kinds(site) == ["restart"] * 2
    assert not any(map(diagnoses, site.nodes))
    # Ranks train on until the requested step is committed. Without a roster, the signal then coincides with the end
    # of the next step, which is saved only if every rank has finished it first.
    assert site.account.totals["restart"].steps_lost <= (0 if site.spec.nnodes else 1)


@variants("roster gloo", "plain gloo")
def rank_that_fails_during_a_restart_is_not_counted(site):
    """One rank is killed while the attempt ends, and the other fails in its collective."""
    node = train(site, spares=0)
    node.order("restart")
    site.wait_until(lambda: all(n.service.context.is_ending_without_hurry("job") for n in site.nodes), "the request")
    site.send(signal.SIGKILL, site.ranks[1])
    recover(site, 2, within=40)
    for activity in (one.service.context.activity for one in site.nodes):
        record = activity.records["job"]
        assert (record.deaths, activity.counts(record).failures) == ([], 0), record.deaths


@variants(*SITES, "roster gloo", "plain gloo", crash_loop_limit=1)
def forced_restore_restarts_the_job(site):
    train(site)
    good = site.nodes[0].save().step
    site.wait_until(lambda: site.step >= good + 5, "more steps")
    site.nodes[-1].roll_back(good)
    recover(site, 2, within=35)
    assert kinds(site) == ["rollback"]
    assert not any(map(diagnoses, site.nodes))
    (entry,) = site.account.entries
    assert entry.step - entry.steps_lost == good
    assert 5 * 3 <= entry.steps_lost * 3 < entry.seconds_lost


@variants("roster")
def abandoned_steps_are_not_reported_as_lost_again(site):
    node = train(site, spares=0)
    good = node.save().step
    site.wait_until(lambda: site.step >= good + 10, "more steps")
    node.roll_back(good)
    recover(site, 2, within=35)
    node.order("cancel")
    expect_canceled(site, site.step)
    assert node.status().jobs[0].node_loss.steps == 0
    relaunch(site)


@variants("roster", "single")
def restart_resumes_a_script_that_would_start_over(site):
    train(site)
    site.groups[-1].fresh, step = True, site.step
    site.nodes[0].order("restart")
    assert site.wait_for_resume(within=30).step >= step


@variants("roster")
def account_has_every_incident_and_its_cost(site):
    """The node that would run `--on-incident` is lost first."""
    survivor = train(site, spares=2)
    site.lose(site.nodes[0])
    recover(site, 2, within=60)
    site.sleep(30)
    site.inject("ecc", site.members[0])
    recover(site, 3, within=60)
    site.sleep(30)
    assert kinds(site) == ["lost", "hardware"]
    lost, broken = site.account.entries
    assert (lost.suspects, lost.action) == (("n0",), "restarted on 2 nodes: n2 takes node rank 0")
    assert broken.action == "evicted node n2; restarted on 2 nodes: n3 takes node rank 0"
    assert "ECC" in broken.evidence[0]
    for entry, measured in zip((lost, broken), survivor.progress().restarts, strict=True):
        assert entry.steps_lost == measured.steps_redone
        assert abs(entry.seconds_lost - measured.total) < 1, (entry, measured)
    assert names(site) == ["n3", "n1"]


@variants("roster", "plain")
def signal_to_all_nodes_is_announced_once(site):
    train(site)
    site.send(signal.SIGTERM, *(node.supervisor for node in site.nodes))
    assert statuses(site)[:2] == [1, 1], "the members' launchers exit with 1, as torchrun does"
    assert (kinds(site), site.account.entries[0].status) == (["end"], 1)
    assert "is durable" in site.account.entries[0].action
    relaunch(site)


@variants("roster", join_timeout=60)
def join_timeout_is_announced(site):
    site.lose(train(site, spares=0))
    assert statuses(site) == [75]
    assert (kinds(site), site.account.entries[-1].status) == (["lost", "end"], 75)
    relaunch(site)
    site.boot()


@variants("roster", join_timeout=60)
def end_is_announced_without_redis(site):
    train(site, spares=0)
    site.redis.kill()
    site.send(signal.SIGKILL, site.ranks[0])
    assert statuses(site) == [75, 75]
    assert {(entry.number, entry.status) for _, entry in site.notified} == {(1, 75)}
    site.redis.start()
    relaunch(site)
