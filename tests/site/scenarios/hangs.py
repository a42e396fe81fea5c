"""Jobs that stop making steps: stalled ranks, starts that never end, and long work that only looks like a hang."""

import signal

from tests.site.scenarios._incidents import (
    EVERYWHERE,
    expect,
    expect_out,
    expect_suspects,
    is_unattended,
    recover,
    train,
    variants,
)
from tests.site.scenarios.membership import names, printed, statuses


def _hang_once(site, effect):
    node = train(site)
    site.inject(effect, rank=site.spec.world - 1, once=True)
    site.sleep(115)
    assert site.attempt == 1
    assert all(one.incidents and one.incidents[-1].is_ongoing for one in site.members), "the hang is not reported"
    assert bool(printed(site, node, "The attempt ends after 2 min")) == is_unattended(site)
    if not is_unattended(site):
        site.sleep(480)
        assert site.attempt == 1
        assert printed(site, node, "unattended"), "the setting is not named"
    recover(site, 2, within=80)
    return node


@variants(*EVERYWHERE, "roster stacks", "plain stacks", "single stacks")
def rank_hangs_once(site):
    node = _hang_once(site, "hang")
    expect(site, ("hang", node.name))
    expect_suspects(site, node.name)


@variants("roster", "plain", "single")
def rank_is_stopped(site):
    """The termination wakes the rank, which may then finish its step. The stall still counts as lost time."""
    node = _hang_once(site, "stop")
    expect(site, ("hang", node.name))
    site.sleep(30)
    costs = site.account.entries[0].seconds_lost, node.progress().restarts[0].total
    assert all(120 < cost < 200 for cost in costs), costs


@variants("roster", "plain attended")
def link_fails_once(site):
    _hang_once(site, "dead_link")
    expect(site, ("hang",))


def _replace(site, effect, within, **conditions):
    site.inject(effect, train(site), **conditions)
    recover(site, 3, within=within)
    expect(site, *[("hang", "n1")] * 2, evicted=["n1"])
    expect_suspects(site, "n1")


@variants("roster", "roster wide stacks", "roster attended", "roster attended hccl stacks", "roster attended gloo")
def hanging_node_is_replaced(site):
    """When attended, only the waiting rank's own timeout ends an attempt."""
    _replace(site, "hang", 330 if is_unattended(site) else 3800)


@variants("roster")
def node_that_hangs_after_some_steps_is_replaced(site):
    _replace(site, "hang", 820, after=2)


@variants("roster", "roster attended", hang_timeout=20)
def hang_timeout_replaces_the_learned_limits(site):
    _replace(site, "hang", 120, after=0 if is_unattended(site) else 2)


@variants("roster wide")
def node_whose_rank_holds_the_gil_is_replaced(site):
    site.inject("freeze", train(site), local_rank=1)
    recover(site, within=3000)
    expect_out(site, "n1")


@variants("roster", "roster attended", hang_timeout=20)
def stall_follows_its_rank(site):
    train(site)
    site.inject("hang", rank=1, after=2)
    site.wait_until(lambda: printed(site, site.nodes[0], "n1 is readmitted"), "a readmission", within=180)
    site.repair()
    recover(site, 4, within=40)
    expect(site, ("hang", "n1"), ("hang", "n1"), ("hang", "n2"))


@variants("roster", "three", hang_timeout=20)
def spares_are_tried_without_evidence(site):
    node = train(site)
    site.inject("dead_link", node, after=2)
    recover(site, within=400)
    assert node.name not in names(site)
    expect_out(site, node.name)
    expect_suspects(site)


@variants("roster", hang_timeout=20)
def spare_from_an_earlier_trial_is_tried(site):
    train(site, spares=2)
    for _ in range(2):
        broken = site.inject("dead_link", site.members[0]).node
        recover(site, within=400)
        assert broken not in site.members
        site.repair()
        site.sleep(45)


@variants("roster attended", hang_timeout=20)
def no_spare_is_tried_when_attended(site):
    site.inject("dead_link", train(site), after=2)
    site.wait_until(lambda: site.attempt == 5, "four restarts", within=300)
    site.repair()
    assert names(site) == ["n0", "n1"]
    expect_out(site)


def _hang_in_start(site, phase):
    node = train(site)
    site.inject("hang", rank=site.spec.world - 1, phases=(phase,), once=True)
    site.send(signal.SIGKILL, site.ranks[0])
    site.sleep(115 if is_unattended(site) else 595)
    assert site.attempt == 2
    recover(site, 3, within=80)
    assert site.nodes[0].incidents[-1].suspects.keys() <= {node.name}, site.nodes[0].incidents[-1]
    expect_out(site)


@variants("roster", "plain", "single", "roster attended")
def restart_hangs_before_attaching(site):
    _hang_in_start(site, "import")


@variants("roster", "plain", "single", "roster attended")
def restart_hangs_before_its_first_step(site):
    _hang_in_start(site, "warm_up")


@variants("roster")
def node_that_hangs_before_attaching_is_replaced(site):
    site.inject("hang", train(site), phases=("import",))
    site.send(signal.SIGKILL, site.ranks[0])
    recover(site, within=3000)
    expect_out(site, "n1")


@variants("roster", "plain", "single")
def limit_of_a_start_doubles(site):
    train(site)
    site.inject("evaluation", phases=("import",), seconds=150)
    for attempt in (3, 4):  # the second time, the slow start is known
        site.send(signal.SIGKILL, site.ranks[0])
        recover(site, attempt, within=340)
    expect_out(site)


@variants("roster", "single", compile_seconds=150)
def slow_starts_are_no_hangs(site):
    site.inject("ecc", train(site), once=True)
    recover(site, 2, within=200)


@variants("single", step_seconds=150, steps=4)
def slow_steps_are_no_hangs(site):
    assert (statuses(site), site.attempt) == ([0], 1)


def _evaluate(site, effect):
    train(site)
    site.inject(effect, rank=0, every=8, seconds=150)
    assert set(statuses(site)) == {0}
    expect_out(site)


@variants("roster", "plain", "single", steps=10)
def paused_evaluation_causes_no_restart(site):
    _evaluate(site, "paused_evaluation")
    assert (site.attempt, [one for node in site.nodes for one in node.incidents]) == (1, [])


@variants("roster", "plain", "single", "roster stacks", "single attended", steps=18)
def long_evaluation_is_ended_once(site):
    _evaluate(site, "evaluation")
    assert site.attempt == 1 + is_unattended(site), f"it took {site.attempt} attempts"
    assert not is_unattended(site) or printed(site, site.nodes[0], "paused()")


@variants("roster", "plain", start_timeout=40, hang_timeout=40)
def ranks_wait_for_a_slower_replay(site):
    """One rank pauses before its first step for much longer than a start may take, as `restoring_data` does."""
    train(site, spares=0)
    site.inject("paused_evaluation", rank=0, phases=("warm_up",), seconds=150, once=True)
    site.inject("bug", rank=1, once=True)
    recover(site, 2, within=220)
    assert site.nodes[1].progress().restarts[-1].redo_parts["first_step"] > 145


@variants("roster", "plain")
def pause_does_not_lengthen_the_limit(site):
    train(site)
    site.inject("paused_evaluation", rank=0, every=8, seconds=100)
    site.inject("hang", rank=1, every=10, once=True)
    recover(site, 2, within=290)
    site.repair()
