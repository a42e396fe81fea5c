"""Operations that outlast their timeouts while they move data, and those that stop moving it.

One rank with slow rates takes as long as eight ranks of 80 GB that share a node, and costs much less to simulate.
"""

from signal import SIGCONT, SIGKILL, SIGSTOP

from tests.site.hardware import Rates
from tests.site.kernel import kernel
from tests.site.registry import scenario
from tests.site.scenarios.faults import kill_job, restart_daemon
from tests.site.spec import JOB, REFERENCE

SMALL = {"ranks_per_node": 1, "step_seconds": 10}
LOCAL = {"redundancy": "none"}


def _slow_down(node, **rates):
    """Change the rates of one node. A piece of a default shard has 1 GB."""
    node.hardware.rates = Rates(**rates)


def _resume(site, label):
    """Wait for the next attempt, check that nothing timed out, and log how long it took."""
    began = kernel.now
    resumed = site.wait_for_resume(within=3600)
    site.log.add("RECOVERED", after=label, tier=resumed.tier, seconds=round(kernel.now - began))
    assert not site.log.find("start_failed")
    assert not site.log.find("rank_failed", error="Unreachable")
    return resumed


@scenario(**SMALL, settings=LOCAL)
def resume_behind_slow_digests(site):
    site.wait_for_commit("memory")
    leader = site.log.find("restore_plan")[0].process
    (slow,) = (node for node in site.nodes if f"{node.name}/daemon" != leader)
    _slow_down(slow, digest=0.02)
    site.sleep(12)  # until it has sealed another step
    kill_job(site)
    step = site.committed["memory"] + 1
    restart_daemon(site, slow)
    for node in site.nodes:
        node.start_job()
    assert _resume(site, "daemon_restart").step >= step
    assert not site.log.find("node_does_not_answer")
    _slow_down(slow)


@scenario(**SMALL, steps=3, settings=LOCAL)
def finish_behind_slow_disk(site):
    """The rank on the fast node waits for more than ten minutes, in which only the other node writes."""
    _slow_down(site.nodes[1], node_disk=0.006)
    site.wait_until(lambda: site.step and not any(rank.alive for rank in site.ranks.values()), "the end of the job")
    assert site.committed["durable"] == 3


@scenario(nodes=[1], **SMALL, steps=4, save_at=3, settings={"durable_readback": "true"})
def save_behind_slow_disk(site):
    """The write and its check each take more than ten minutes."""
    _slow_down(site.nodes[0], node_disk=0.006)
    site.wait_until(lambda: site.step == 4, "the step after save()", 1800)
    assert not site.log.find("rank_failed")


def _wait_until_save_needs_a_slot(site):
    _slow_down(site.nodes[0], allocate=0.02)
    site.wait_until(lambda: site.step == site.spec.save_at, "the call of save()", 900)
    site.sleep(1)
    assert not site.log.find("sealed", step=site.spec.save_at)


def _expect_the_save(site):
    site.wait_until(lambda: site.log.find("rank_failed") or site.step > site.spec.save_at, "the end of save()", 900)
    assert not site.log.find("rank_failed")
    assert site.log.find("durable", step=site.spec.save_at)


@scenario(nodes=[1], **SMALL, steps=4, save_at=3)
def save_outlasts_a_pause_of_the_daemon(site):
    _wait_until_save_needs_a_slot(site)
    site.pause(20, site.nodes[0].daemon)
    _expect_the_save(site)


@scenario(nodes=[1], **SMALL, steps=4, save_at=3)
def save_outlasts_a_restart_of_the_daemon(site):
    _wait_until_save_needs_a_slot(site)
    restart_daemon(site, site.nodes[0], after=20)
    _expect_the_save(site)


@scenario(nodes=[1], **SMALL, steps=4, save_at=3, settings={"connect_timeout": "60 s"})
def save_waits_only_once_for_a_daemon_that_stays_away(site):
    _wait_until_save_needs_a_slot(site)
    site.send(SIGSTOP, site.nodes[0].daemon)
    (failure,) = site.wait_until(lambda: site.log.find("rank_failed"), "the failure of save()", 90)
    assert failure.fields["error"] == "Unreachable"
    site.send(SIGCONT, site.nodes[0].daemon)


@scenario(nodes=[1], **SMALL, steps=3, save_at=3)
def save_on_hung_disk(site):
    _slow_down(site.nodes[0], node_disk=1e-6)
    (failure,) = site.wait_until(lambda: site.log.find("rank_failed"), "the failure of save()", 700)
    assert "baftd doctor" in failure.fields["why"]


@scenario(nodes=[1], **SMALL)
def commands_behind_slow_digests(site):
    from baftd.wire.messages import ListReply, ListRequest, RestoreReply, RestoreRequest, VerifyReply, VerifyRequest

    (node,) = site.nodes
    site.wait_for_commit("memory")
    kill_job(site)
    _slow_down(node, digest=0.02)
    for request, reply in [(ListRequest, ListReply), (VerifyRequest, VerifyReply), (RestoreRequest, RestoreReply)]:
        restart_daemon(site, node)
        site.sleep(2)
        assert isinstance(node.request(request(job=JOB)), reply)
    _slow_down(node)
    node.start_job()


@scenario(nodes=[1], **SMALL, shard_gb=24)
def gc_behind_slow_disk(site):
    from baftd.wire.messages import GcRequest

    (node,) = site.nodes
    site.wait_for_commit("memory")
    _slow_down(node, node_disk=0.2)
    kill_job(site)
    site.sleep(1)
    assert node.request(GcRequest(job=JOB)).bytes
    _slow_down(node)
    node.start_job()
    assert site.wait_for_resume().tier == "durable"


@scenario(**SMALL, settings={**LOCAL, "rendezvous_timeout": "60 s"})
def rank_that_loads_slowly(site):
    """The other rank waits in restored() for longer than its own timeout."""
    site.wait_for_commit("memory")
    site.send(SIGKILL, site.ranks[1])
    assert site.log.wait_for_next("resuming", 120)
    site.pause(90, site.ranks[1])
    _resume(site, "slow_load")


@scenario(nodes=[1], **SMALL)
def save_command_behind_slow_digests(site):
    from baftd.errors import TryAgain
    from baftd.wire.messages import SaveRequest

    (node,) = site.nodes
    site.wait_for_commit("memory")
    _slow_down(node, digest=0.02)
    site.sleep(15)
    assert isinstance(node.request(SaveRequest(JOB, 20, memory=True)), TryAgain)
    step = site.step
    assert node.request(SaveRequest(JOB, 20, memory=True, follows_progress=True)).step >= step
    _slow_down(node)


def _replace_node(site):
    step = site.wait_until(lambda: site.committed["peer"], "a replication", 3600)
    site.lose(site.nodes[-1])
    site.boot()
    assert _resume(site, "lost_node").step >= step
    for node in site.nodes:  # the final checks have a fixed time limit
        node.hardware.rates = REFERENCE["rates"]


@scenario(nodes=[2, 4], **REFERENCE)
def reference_recoveries(site):
    site.wait_for_commit("peer")
    site.send(SIGKILL, site.ranks[1])
    assert _resume(site, "killed_rank").tier == "memory"

    site.wait_for_commit("memory")
    restart_daemon(site, site.nodes[-1])
    site.send(SIGKILL, site.ranks[1])
    assert _resume(site, "daemon_restart").tier == "memory"

    site.wait_for_commit("peer")
    _replace_node(site)

    site.wait_for_commit("memory")
    began, step = kernel.now, site.nodes[0].save().step
    site.log.add("SAVED", seconds=round(kernel.now - began))
    for node in list(site.nodes):
        site.lose(node)
        site.boot()
    resumed = _resume(site, "lost_site")
    assert (resumed.tier, resumed.step >= step) == ("durable", True)


SLOW_SITE = {"ranks_per_node": 8, "shard_gb": 80, "step_seconds": 60, "rates": Rates(node_network=1.25, node_disk=1)}


@scenario(nodes=[1], **SLOW_SITE, save_at=2, steps=3)
def slow_site_save_restore_and_finish(site):
    site.wait_until(lambda: site.committed["durable"], "save()", 1800)
    site.lose(site.nodes[0])
    site.boot()
    assert _resume(site, "lost_site").tier == "durable"
    site.wait_until(lambda: site.committed["durable"] == 3, "finish()", 1800)
    assert not site.log.find("last_step_not_saved")


@scenario(**SLOW_SITE)
def slow_site_lost_node(site):
    _replace_node(site)


@scenario(nodes=[3], **{**SLOW_SITE, "ranks_per_node": 2}, settings={"redundancy": "parity"})
def slow_site_lost_node_with_parity(site):
    _replace_node(site)
