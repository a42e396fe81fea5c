"""Jobs whose memory holds two slots and two replicas per rank, so that each snapshot waits for a replication."""

from signal import SIGKILL, SIGTERM

from tests.site.hardware import FILE_OVERHEAD, Rates
from tests.site.registry import scenario
from tests.site.spec import JOB, Spec

SIZE = {"shard_gb": 8, "rates": Rates(node_network=1)}
LIMIT = 4.1 * Spec().ranks_per_node * (Spec(**SIZE).shard_bytes + FILE_OVERHEAD)
PACED = SIZE | {"settings": {"memory_limit": f"{LIMIT:.0f} B"}}
"""A replication takes 16 s."""


def _replicate(site, rounds):
    for _ in range(rounds):
        site.wait_for_commit("peer", within=90)


@scenario(nodes=[3], **PACED)
def paced_job_survives_faults(site):
    _replicate(site, 4)
    assert {event.fields["slots"] for event in site.log.find("declared")} == {2}
    skipped = len(site.log.find("skipped"))
    _replicate(site, 2)
    assert len(site.log.find("skipped")) == skipped, "the interval is shorter than a replication"

    site.wait_for_commit("memory")
    site.send(SIGKILL, site.ranks[0])
    assert site.wait_for_resume().tier == "memory"
    _replicate(site, 1)

    site.wait_for_commit("memory")  # both slots and both replicas are in use
    site.sleep(5)
    replicated = site.committed["peer"]
    site.lose(site.nodes[0])  # the other nodes' ranks shift
    site.boot()
    assert site.wait_for_resume().step == replicated


def _lose_a_node_before_its_replication_is_recorded(site):
    """The survivors are full, with two steps that they must keep, and their ranks shift."""
    _replicate(site, 2)
    site.wait_for_commit("memory")
    step = site.committed["memory"]
    site.sleep(12)
    site.redis.silent_for.update(node.name for node in site.nodes)
    site.sleep(7)
    assert site.committed["peer"] < step
    site.lose(site.nodes[0])
    site.redis.kill()  # with the reports that were held up
    site.redis.reconnect()
    site.redis.start()
    site.boot()
    return step


@scenario(nodes=[3], **PACED)
def full_nodes_restore_a_step_from_unrecorded_replicas(site):
    step = _lose_a_node_before_its_replication_is_recorded(site)
    assert site.wait_for_resume(within=300).step == step
    assert not site.log.find("restore_failed")


@scenario(nodes=[3], **PACED)
def full_nodes_keep_the_replicated_step_if_the_newer_one_is_damaged(site):
    from baftd.checkpoint.model.ids import CheckpointId
    from baftd.memory.slot_file import IMAGE_OFFSET

    step = _lose_a_node_before_its_replication_is_recorded(site)
    replicated, job = site.committed["peer"], site.nodes[1].service.jobs[JOB]
    rank = max(job.machine.tables)  # Its replica was on the lost node.
    slot = job.machine.find_slot(rank, CheckpointId(1, step))
    with open(job.arena.slot_path(rank, slot.index), "r+b") as file:
        file.seek(IMAGE_OFFSET + slot.shard.image_length // 2)
        file.write(b"damaged")
    site.oracle.damaged.add(step)
    assert site.wait_for_resume(within=300).step == replicated
    assert not site.log.find("restore_failed")


@scenario(nodes=[3], **SIZE, settings=PACED["settings"] | {"redundancy": "parity"})
def full_nodes_encode_parity_again_after_a_replacement(site):
    """The same memory holds three slots and the parity. The two survivors begin a block of twice the usual size."""
    _replicate(site, 2)
    site.sleep(12)
    replicated = site.committed["peer"]
    site.lose(site.nodes[0])
    site.boot()
    assert site.wait_for_resume(within=300).step == replicated
    _replicate(site, 2)


@scenario(**PACED, save_at=12, steps=13)
def paced_job_saves_and_finishes(site):
    """Forced snapshots wait for the replication that frees their slot."""
    site.wait_until(lambda: site.committed["durable"] == 13, "the last step", 200)
    assert not site.log.find("rank_failed")


@scenario(**PACED)
def final_save_keeps_the_replicated_step(site):
    """The last step has no slot. Taking that of the replicated step would leave nothing if a node were lost next."""
    _replicate(site, 2)
    site.wait_for_commit("memory")
    for node in site.nodes:
        node.hardware.rates = Rates(node_network=0.2, node_disk=0.3)
    site.sleep(3 * site.spec.step_seconds)
    replicated, newest = site.committed["peer"], site.committed["memory"]
    nodes, ranks = list(site.nodes), list(site.ranks.values())
    site.send(SIGTERM, *(process for node in nodes for process in node.processes))
    site.wait_until(lambda: not any(rank.alive for rank in ranks), "the exit of the ranks", 30)
    assert site.committed["durable"] < replicated < newest < site.step
    for node in nodes:
        tables = node.service.jobs[JOB].machine.tables.values()
        assert [{slot.step for slot in table} for table in tables] == [{replicated, newest}] * site.spec.ranks_per_node

    site.wait_until(lambda: not any(node.processes for node in nodes), "the end of the final save", 120)
    assert site.committed["durable"] == newest
    assert sum("which was not saved" in event.fields["text"] for event in site.log.find("run")) == len(nodes)
    for node in nodes:
        site.lose(node)
        site.boot()
    assert site.wait_for_resume().step == newest


@scenario(**PACED, save_at=20, save_timeout=15, steps=20)
def save_outlasts_its_timeout_while_a_replication_moves_data(site):
    site.wait_for_commit("peer")
    for node in site.nodes:
        node.hardware.rates = Rates(node_network=0.2)
    site.wait_until(lambda: site.step == site.spec.save_at, "the call of save()", 200)
    site.sleep(30)
    assert not site.log.find("sealed", step=site.spec.save_at)
    site.wait_until(lambda: site.committed["durable"] == site.spec.steps, "the last step", 400)
    assert not site.log.find("rank_failed")


@scenario(**SIZE, settings=PACED["settings"] | {"durable_every": "4 steps"}, save_at=20, save_timeout=15, steps=20)
def save_times_out_while_a_hung_write_on_another_node_holds_its_slot(site):
    site.nodes[1].hardware.rates = Rates(node_network=1, node_disk=1e-6)
    site.wait_until(lambda: site.step == site.spec.save_at, "the call of save()", 200)
    site.sleep(15)
    assert not site.log.find("rank_failed")
    failure = site.wait_until(lambda: site.log.find("rank_failed"), "the failure of save()", 10)[0]
    assert "no node has moved checkpoint data for 15 s" in failure.fields["why"]


@scenario(**PACED)
def paced_job_survives_a_daemon_restart(site):
    _replicate(site, 2)
    for number in (SIGKILL, SIGTERM):
        site.wait_for_commit("memory")
        site.sleep(5)
        site.send(number, daemon := site.nodes[1].daemon)
        site.wait_until(lambda daemon=daemon: not daemon.alive, "the daemon's exit")
        site.nodes[1].start_daemon()
        _replicate(site, 2)


@scenario(**PACED)
def paced_job_commits_while_replication_fails(site):
    _replicate(site, 1)
    site.nodes[0].bulk_blocked = True
    for _ in range(3):
        site.wait_for_commit("memory", within=120)
    assert site.committed["peer"] < site.committed["durable"] < site.committed["memory"]
    site.nodes[0].bulk_blocked = False


@scenario(nodes=[1], ranks_per_node=1, shard_gb=8, settings={"slots": "2", "durable_every": "30 steps"})
def write_is_not_throttled_while_it_blocks_snapshots(site):
    site.wait_until(lambda: site.committed["memory"] >= 30, "a scheduled write")
    site.wait_until(lambda: site.committed["memory"] >= 35, "a slot", within=24)
