"""Long work between two steps that shows progress, and starts that may have to compile."""

from tests.site.kernel import kernel
from tests.site.scenarios._incidents import EVERYWHERE, expect, recover, train, variants
from tests.site.scenarios.membership import printed, statuses


def _work(site, seconds, **conditions):
    """Let rank 0 work, while the other ranks wait for it."""
    site.inject("visible_evaluation", rank=0, seconds=seconds, **conditions)


def _work_once(site, seconds):
    _work(site, seconds)
    site.wait_until(lambda: site.log.find("struck"), "the work")
    site.repair()


@variants(*EVERYWHERE, steps=10)
def work_is_no_hang(site):
    train(site)
    _work(site, 200, every=8)
    assert set(statuses(site)) == {0}
    assert (site.attempt, [one for node in site.nodes for one in node.incidents]) == (1, [])


@variants("roster", "plain", "single")
def hang_after_work_is_ended_as_quickly(site):
    train(site)
    _work_once(site, 280)
    site.inject("hang", rank=1, after=site.step + 3, once=True)
    site.wait_until(lambda: site.log.find("struck", effect="hang"), "the hang", within=400)
    began = kernel.now
    assert site.attempt == 1
    recover(site, 2, within=200)
    assert kernel.now - began > 120
    expect(site, ("hang", site.groups[0].launchers[-1].node.name))


@variants("roster", "plain", "single")
def work_before_the_first_step_is_no_hang(site):
    train(site, spares=0)
    _work(site, 280, phases=("warm_up",), once=True)
    site.inject("bug", rank=1, once=True)
    recover(site, 2, within=350)


@variants("roster", "single", hang_timeout=40)
def hang_timeout_ends_work(site):
    train(site)
    _work_once(site, 280)
    recover(site, 2, within=120)
    assert "the restart may not repeat it" in site.account.entries[0].reason


@variants("plain", "plain attended", nodes=[1])
def work_without_a_step_is_reported_after_an_hour(site):
    """The job has one rank, because a collective would time out first."""
    node = train(site)
    _work_once(site, 3800)
    site.sleep(3500)
    assert not node.incidents
    site.wait_until(lambda: node.incidents, "the report", within=200)
    assert printed(site, node, "no step has finished for an hour")
    step = site.step
    site.wait_until(lambda: site.step > step + 2, "the next steps", within=400)
    assert site.attempt == 1


@variants("single", steps=26)
def silent_work_is_tolerated_every_time(site):
    """The tolerated stall is the job's longest step, which must not keep the next one from being recognized."""
    train(site)
    site.inject("evaluation", rank=0, every=8, seconds=200)
    assert (statuses(site), site.attempt) == ([0], 2)


@variants("roster", "single")
def restart_by_an_operator_may_compile(site):
    node = train(site)
    site.inject("evaluation", phases=("import",), seconds=280, once=True)
    node.order("restart")
    recover(site, 2, within=350)
