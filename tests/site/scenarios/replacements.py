"""Which spare takes a node rank and when, and jobs that change their size."""

import signal

from tests.site.hardware import Rates
from tests.site.registry import scenario
from tests.site.scenarios._incidents import recover
from tests.site.scenarios.membership import SMALL, names, printed, start
from tests.site.scenarios.operations import kinds
from tests.site.scenarios.spares import PAIR, _start, _take_over
from tests.site.spec import UNATTENDED

ELASTIC = {**SMALL, "nnodes": (1, 2), "data_parallel": True}
SLOW_DISK = {**PAIR, "rates": Rates(node_disk=0.02)}


@scenario(**PAIR)
def idle_spare_repeats_its_health_check(site):
    first, _, spare = start(site)
    site.sleep(5)
    spare.health_problem = "a GPU has fallen off the bus"
    site.wait_until(lambda: site.roster.unhealthy, "a failed check", within=32)
    assert "has no spare" in str(first.roster("drain", "n0"))
    spare.health_problem = ""
    site.wait_until(lambda: not site.roster.unhealthy, "a passed check", within=32)
    assert (kinds(site), site.attempt) == (["unhealthy"], 1)


@scenario(**PAIR)
def prepared_spare_wins_despite_a_slower_check(site):
    first, _, prepared, _ = _start(site, spares=2)
    prepared.check_seconds = 8
    site.lose(first)
    _take_over(site, prepared, within=35)


@scenario(**{**PAIR, "start_seconds": 800})
def prefetched_shards_outlast_a_long_start(site):
    site.wait_until(lambda: site.attempt, "the first attempt")
    site.sleep(300)
    first, _, spare = _start(site)
    site.lose(first)
    site.sleep(630)
    assert spare.service.trainers.shards.prefetcher._running["job"].shards[0].digests


@scenario(**PAIR)
def spare_of_an_earlier_launch_stays_out(site):
    *members, spare = start(site)
    for node in members:  # so the spare replaces the first
        site.send(signal.SIGTERM, node.supervisor)
        site.sleep(20)
    site.command, attempt = ["torchrun", "--lr=0.5"], site.attempt
    for node in members:
        assert not node.supervisor.alive
        node.start_job()
        site.sleep(15)
    assert (sorted(names(site)), site.attempt) == (["n0", "n1"], attempt + 1)
    site.wait_for_commit("peer")
    site.lose(members[0])
    site.sleep(40)
    assert site.attempt == attempt + 1
    assert printed(site, spare, "another command")
    spare.roster("readmit", spare.name)
    recover(site, within=30)


def _preempt(site, processes, within):
    """The durable write takes 50 s."""
    leaving = start(site)[1]
    reached = site.step
    site.send(signal.SIGTERM, *processes(leaving))
    site.wait_until(lambda: len(site.oracle.resumes) > 1 or not leaving.supervisor.alive, "a restart", within)
    assert len(site.oracle.resumes) == 2, "the node has left before the job had its shards"
    assert (site.oracle.resumes[2].step >= reached, names(site)) == (True, ["n0", "n2"])
    site.wait_until(lambda: not leaving.supervisor.alive, "its exit", within=40)
    assert kinds(site) == ["left"]
    assert printed(site, leaving, "has resumed on other nodes")
    site.lose(leaving)


@scenario(**SLOW_DISK)
def job_does_not_wait_for_a_preempted_node(site):
    _preempt(site, lambda node: [node.supervisor], 12)


@scenario(**SLOW_DISK)
def job_does_not_wait_for_a_preempted_daemon(site):
    _preempt(site, lambda node: node.processes, 12)


@scenario(**SLOW_DISK)
def job_does_not_wait_for_the_last_write_of_a_survivor(site):
    """The signal also reaches the other node's ranks, so the daemon that stays has a durable write to wait for."""
    _preempt(site, lambda node: [node.supervisor, site.ranks[0]], 12)


@scenario(**SLOW_DISK, settings={"redundancy": "none"})
def preempted_node_without_replicas_hands_over(site):
    site.wait_for_resume()
    site.boot()
    site.wait_for_commit("memory")
    leaving, reached = site.nodes[1], site.step
    site.send(signal.SIGTERM, leaving.supervisor)
    site.wait_until(lambda: not leaving.supervisor.alive, "its exit", within=70)
    site.lose(leaving)
    recover(site, 2, within=30)
    assert site.oracle.resumes[2].step >= reached


def _staggered_preemption(seconds):
    def run(site):
        """The other nodes are signaled later, when the job has begun to replace the first."""
        first, *others = start(site)
        reached = site.step
        site.send(signal.SIGTERM, *first.processes)
        site.sleep(seconds)
        site.send(signal.SIGTERM, *(process for node in others for process in node.processes))
        site.wait_until(lambda: not any(node.processes for node in site.nodes), "the exit of all processes")
        assert site.committed["durable"] >= reached
        for node in list(site.nodes):
            site.lose(node)
            site.boot()

    scenario(name=f"preemption_reaches_the_other_nodes_after_{seconds}_s", **SLOW_DISK)(run)


for _seconds in (1, 4, 6, 8, 11):
    _staggered_preemption(_seconds)


@scenario(**ELASTIC, reshards=False)
def job_that_cannot_reshard_waits_for_a_node(site):
    first, second = start(site, spares=0)
    assert printed(site, first, "does not resume with reshard=True")
    site.lose(second)
    site.sleep(200)
    assert site.attempt == 1
    site.sleep(500)
    assert (site.attempt, kinds(site)) == (2, ["lost", "resize"])
    site.boot()
    recover(site, 3, within=30)


@scenario(**ELASTIC, settings=UNATTENDED)
def unattended_job_grows_again(site):
    first, second = start(site, spares=0)
    site.lose(second)
    recover(site, 2, within=60)
    assert printed(site, first, "the job is shrunken")
    spare = site.boot()
    site.sleep(10)
    spare.health_problem = "a GPU has fallen off the bus"
    site.sleep(30)
    spare.health_problem = ""
    site.sleep(70)
    assert site.attempt == 2
    recover(site, 3, within=50)
    assert (names(site), kinds(site)) == (["n0", "n2"], ["lost", "unhealthy", "resize"])
    assert site.account.entries[-1].steps_lost == 0
