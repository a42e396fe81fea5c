"""SIGTERM to every process of a job whose final save takes longer than its trainers wait."""

from signal import SIGKILL, SIGTERM

from tests.site.hardware import Rates
from tests.site.kernel import kernel
from tests.site.registry import scenario
from tests.site.spec import JOB, REFERENCE

GOAL_SECONDS = 50
SLOW_DISK = {"ranks_per_node": 1, "rates": Rates(disk=0.05)}
"""A write takes 40 s."""


def _preempt(site, within, *, save_last_step=True):
    """Signal everything, check that the newest step is durable in time, and continue on new nodes."""
    nodes, step, began = list(site.nodes), site.step, site.log.elapsed
    site.send(SIGTERM, *(process for node in nodes for process in node.processes))
    site.wait_until(lambda: not any(node.daemon.alive for node in nodes), "the exit of the daemons", within + 30)
    assert site.committed["durable"] == site.committed["memory"] >= step * save_last_step, site.committed
    seconds = max((event.time - began for event in site.log.find("durable")), default=0)
    site.log.add("final_save", seconds=round(seconds, 1), signaled_at=step, step=site.committed["durable"])
    assert seconds <= within, f"the final save took {seconds:.1f} s"
    assert not site.log.find("threads_hang") + site.log.find("durable_write_failed")
    assert not [event for event in site.log.find("not_safe") if "baftd start" in str(event)]
    if save_last_step:
        site.wait_until(lambda: not any(node.processes for node in nodes), "the exit of baftd run", 5)
        assert sum("is durable" in event.fields["text"] for event in site.log.find("run")) == len(nodes)
    for node in nodes:
        site.lose(node)
        site.boot()
    assert site.wait_for_resume().step == site.committed["durable"]
    return seconds


@scenario(nodes=[1, 2, 4], **REFERENCE)
def preemption_at_any_time(site):
    site.sleep(150 + kernel.random.uniform(0, 40))
    _preempt(site, GOAL_SECONDS)


@scenario(nodes=[1, 2], **REFERENCE, settings={"durable_every": "150 s"})
def preemption_during_a_large_write(site):
    site.sleep(155 + kernel.random.uniform(0, 60))
    _preempt(site, GOAL_SECONDS)


@scenario(nodes=[1, 2], **REFERENCE)
def preemption_during_startup(site):
    site.sleep(kernel.random.uniform(5, 100))
    _preempt(site, GOAL_SECONDS + 20, save_last_step=False)


@scenario(nodes=[1, 2], **REFERENCE, settings={"slots": "2", "durable_every": "150 s"})
def preemption_with_two_slots(site):
    """A write or a replication can hold the only other slot for longer than the trainers wait."""
    site.sleep(120 + kernel.random.uniform(0, 90))
    _preempt(site, GOAL_SECONDS + 20, save_last_step=False)


@scenario(nodes=[1], **SLOW_DISK, trainer_settings={"exit_wait": "30 s"})
def status_predicts_the_final_save(site):
    from baftd.inspection.health import job_issues  # only after the site has replaced the system
    from baftd.wire.messages import StatusRequest

    node = site.nodes[0]
    site.wait_until(lambda: site.committed["memory"] >= 5, "commits")
    status = node.request(StatusRequest())
    assert not status.jobs[0].final_save.measured
    assert not list(job_issues(status, JOB))
    node.save()
    status = node.request(StatusRequest())
    assert any("exit_wait (30 s) is shorter" in issue.text for issue in job_issues(status, JOB))
    assert abs(_preempt(site, 52) / status.jobs[0].final_save.seconds - 1) < 0.15


@scenario(nodes=[1], ranks_per_node=1, rates=Rates(digest=0.2))
def preemption_while_a_new_daemon_digests(site):
    node = site.nodes[0]
    site.wait_until(lambda: site.committed["memory"], "a commit")
    site.send(SIGKILL, *node.processes)
    node.start_daemon()
    site.sleep(1)
    _preempt(site, 60, save_last_step=False)


@scenario(nodes=[1], ranks_per_node=1, rates=Rates(digest=0.075), settings={"interval": "8 steps", "slots": "3"})
def no_further_step_during_the_last_digest(site):
    site.wait_until(lambda: site.step == 16, "a scheduled snapshot")
    _preempt(site, 60)
    assert site.committed["durable"] == 16


@scenario(ranks_per_node=1, shard_gb=1, step_seconds=5, skew=1, settings={"interval": "8 steps"})
def preemption_between_two_ranks_step_ends(site):
    """Only the slower rank can still save step 11. It must not keep the other waiting for it in step 12."""
    site.wait_until(lambda: site.step == 11, "the faster rank's step")
    site.sleep(0.1)
    began = site.log.elapsed
    _preempt(site, 20)
    assert [event.fields["rank"] for event in site.log.find("sealed", step=11)] == [1]
    assert site.log.find("committed", step=12)[0].time - began < site.spec.step_seconds + 2


@scenario(**SLOW_DISK, settings={"durable_every": "8 steps"})
def last_step_replaces_a_write(site):
    site.wait_until(lambda: site.committed["memory"] >= 9, "a scheduled write")
    _preempt(site, 52)
    assert len({event.fields["step"] for event in site.log.find("durable")}) == 1


@scenario(ranks_per_node=1)
def daemons_wait_for_the_slowest_disk(site):
    """The write outlasts every fixed timeout. The node that finalizes has long written its own shard."""
    site.wait_until(lambda: site.committed["memory"] >= 5, "commits")
    site.nodes[1].hardware.rates = Rates(disk=0.0033)
    _preempt(site, 900)


@scenario(ranks_per_node=1, settings={"redundancy": "none"})
def last_digest_outlasts_the_trainers(site):
    """There are no replicas, because a transfer would look hung while it hashes one of the site's huge pieces."""
    site.wait_until(lambda: site.committed["memory"] >= 5, "commits")
    site.nodes[1].hardware.rates = Rates(digest=0.03)
    _preempt(site, 300, save_last_step=False)


@scenario(ranks_per_node=1, rates=Rates(copy=0.5))
def preemption_during_a_restore(site):
    site.wait_until(lambda: site.committed["memory"] >= 5, "commits")
    site.send(SIGKILL, site.ranks[0])
    assert site.log.wait_for_next("hello", 60)
    site.sleep(kernel.random.uniform(0, 2))
    _preempt(site, 30, save_last_step=False)


@scenario(ranks_per_node=1, trainer_settings={"exit_wait": "200 s"})
def no_wait_for_a_step_of_a_lost_node(site):
    site.wait_until(lambda: site.step > site.committed["memory"] >= 5, "an uncommitted step")
    site.lose(site.nodes[1])
    rank = site.ranks[0]
    site.send(SIGTERM, rank)
    site.wait_until(lambda: not rank.alive, "the rank's exit", site.nodes[0].settings.node_lease + 10)
    site.boot()


@scenario(
    nodes=[1], **SLOW_DISK, device=False, settings={"slots": "2", "durable_every": "8 steps", "exit_wait": "60 s"}
)
def write_gives_its_slot_to_the_last_step(site):
    """A host rank waits for that slot before it asks the daemon to secure anything."""
    site.wait_until(lambda: site.step >= 11, "a scheduled write")
    _preempt(site, 50)
