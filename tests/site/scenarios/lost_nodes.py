"""A node is lost in each phase of an attempt, and is noticed long before a collective would time out."""

import signal

from tests.site.registry import scenario
from tests.site.scenarios.membership import SMALL, names, printed, start, statuses

ROSTER = {"nnodes": (2, 2), **SMALL}


def replace_node(site, within):
    survivor, lost = site.members
    attempts = len(site.groups)
    site.lose(lost)
    spare = site.boot()
    site.wait_until(lambda: len(site.groups) > attempts, "a new attempt", within)
    assert site.members == [survivor, spare]


def reach(site, step):
    site.wait_until(lambda: site.step >= step, f"step {step}")


@scenario(nnodes=(2, 2), **SMALL)
def node_lost_during_imports(site):
    site.wait_until(lambda: len(site.ranks) == 2, "the ranks")
    replace_node(site, within=40)


@scenario(**ROSTER)
def node_lost_in_first_step(site):
    site.wait_for_resume()
    replace_node(site, within=75)


@scenario(**SMALL)
def node_lost_in_first_step_without_roster(site):
    site.wait_for_resume()
    replace_node(site, within=330)


@scenario(**ROSTER)
def node_lost_during_resume(site):
    start(site, spares=0)[0].save()
    site.send(signal.SIGKILL, site.ranks[0])
    site.wait_until(lambda: len(site.groups) == 3, "a restart")
    assert site.log.wait_for_next("attached", 30)
    replace_node(site, within=75)


@scenario(save_at=8, **ROSTER)
def node_lost_during_save(site):
    reach(site, 8)
    replace_node(site, within=100)


@scenario(steps=8, **ROSTER)
def node_lost_during_finish(site):
    reach(site, 8)
    replace_node(site, within=100)
    assert (statuses(site), site.committed["durable"]) == ([0, 0], 8)


@scenario(step_seconds=30, skew=20, **ROSTER)
def node_lost_after_the_last_collective(site):
    reach(site, 4)
    site.lose(site.members[0])
    site.boot()
    site.wait_for_resume(within=90)
    assert names(site) == ["n2", "n1"]


@scenario(**ROSTER)
def node_lost_long_after_its_daemon(site):
    survivor, member = start(site, spares=0)
    site.send(signal.SIGKILL, member.daemon)
    site.sleep(100)
    assert len(site.oracle.resumes) == 1
    replace_node(site, within=330)
    assert printed(site, survivor, "n1 is lost")
