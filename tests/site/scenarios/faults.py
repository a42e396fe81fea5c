"""Scenarios of single faults, on a small site."""

from signal import SIGKILL, SIGSTOP, SIGTERM

from tests.site.hardware import Rates
from tests.site.kernel import kernel
from tests.site.registry import scenario


def _warm_up(site):
    """Wait until all slots are allocated, and every step is committed."""
    site.wait_until(lambda: site.step >= 12 and site.committed["memory"] >= site.step - 1, "steady commits", 120)


def _preempt(site, grace):
    """Signal every process as a scheduler does, cut the power `grace` seconds later, and start on new nodes."""
    nodes = list(site.nodes)
    site.send(SIGTERM, *(process for node in nodes for process in node.processes))
    site.wait_until(lambda: not any(node.daemon.alive for node in nodes), "the exit of the daemons", grace)
    for node in nodes:
        site.lose(node)
        site.boot()


def _start_job(site):
    for node in site.nodes:
        node.start_job()


def kill_job(site):
    site.send(SIGKILL, *(one for node in site.nodes for one in node.processes if one is not node.daemon))


def restart_daemon(site, node, after=0):
    site.send(SIGKILL, node.daemon)
    site.sleep(after)
    node.start_daemon()


def _replace(site, node):
    """Lose a node, and return the replicated step that must survive."""
    site.lose(node)
    site.boot()
    assert site.committed["peer"]
    return site.committed["peer"]


# ---------------------------------------------------------------------- size


@scenario(nodes=[4], ranks_per_node=8, settings={"durable_every": "5 min"})
def ten_minutes(site):
    site.sleep(600)
    assert site.committed["memory"] >= 180
    assert len(site.oracle.resumes) == 1


@scenario(nodes=[4], ranks_per_node=8, shard_gb=48, settings={"interval": "8 steps"})
def ten_minutes_with_large_shards(site):
    site.sleep(600)
    assert site.committed["memory"] >= 100


# ---------------------------------------------------------------------- ranks


@scenario(nodes=[1, 2])
def killed_rank(site):
    _warm_up(site)
    step = site.step
    site.send(SIGKILL, site.ranks[1])
    resumed = site.wait_for_resume(within=20)
    assert resumed.tier == "memory"
    assert resumed.step >= step - 1


@scenario(nodes=[1, 2], hang_timeout=30.0)
def hung_rank(site):
    _warm_up(site)
    site.pause(20, site.ranks[1])
    site.wait_for_commit("memory", within=15)
    assert len(site.oracle.resumes) == 1
    site.send(SIGSTOP, site.ranks[1])
    site.wait_for_resume(within=90)


@scenario(nodes=[1, 2], steps=12)
def finished_job(site):
    site.wait_until(lambda: all(node.supervisor.status == 0 for node in site.nodes), "the end of the job", 120)
    assert site.committed["durable"] == 12
    assert not [path for node in site.nodes for path in node.settings.shm_dir.rglob("*slot*")]


# ---------------------------------------------------------------------- durable writes


@scenario(nodes=[1, 2], start_seconds=0.3, library="gloo", settings={"durable_every": "40 steps"})
def restart_during_a_write(site):
    """The new epoch fences the write, which must be repeated long before the next one is due."""
    site.wait_until(lambda: site.committed["memory"] >= 40, "step 40")
    site.send(SIGKILL, site.ranks[0])
    site.wait_for_resume(within=10)
    assert not site.committed["durable"]
    site.wait_until(lambda: site.committed["durable"] >= 40, "a repeated write", 90)


@scenario(nodes=[1, 2])
def crash_without_a_restart(site):
    _warm_up(site)
    kill_job(site)
    site.wait_until(lambda: site.committed["durable"] == site.committed["memory"], "the crash flush", 90)
    _start_job(site)


def _crash_and_lose_a_node(site):
    _warm_up(site)
    kill_job(site)
    site.lose(site.nodes[0])
    return site.committed["peer"]


@scenario()
def stopping_daemon_persists_from_replicas(site):
    replicated, (node,) = _crash_and_lose_a_node(site), site.nodes
    site.sleep(20)
    site.send(SIGTERM, node.daemon)
    site.wait_until(lambda: not node.daemon.alive, "the daemon's exit", 60)
    _replace(site, node)
    site.boot()
    assert site.wait_for_resume(within=90).step >= replicated


@scenario(start_seconds=0.3)
def restart_during_a_flush_from_replicas(site):
    replicated = _crash_and_lose_a_node(site)
    assert site.log.wait_for_next("crashed", 60)
    site.sleep(1)
    _start_job(site)
    site.boot()
    assert site.wait_for_resume(within=60).step >= replicated


@scenario(compile_seconds=30)
def preemption_before_the_first_step(site):
    killed_rank(site)
    step = site.step
    _preempt(site, grace=30)
    assert site.wait_for_resume(within=60).step == step


@scenario(device=False)
def only_one_rank_is_signaled(site):
    """The other node writes its shards at full speed too."""
    _warm_up(site)
    step = site.step
    site.send(SIGTERM, site.ranks[0])
    site.wait_until(lambda: site.committed["durable"] >= step, "the last write", 15)


@scenario(device=False)
def nobody_waits_for_lost_shards(site):
    _warm_up(site)
    site.lose(site.nodes[1])
    rank = site.ranks[0]
    site.send(SIGTERM, rank)
    site.wait_until(lambda: not rank.alive, "the rank's exit", site.nodes[0].settings.exit_wait - 1)
    _preempt(site, grace=90)
    site.boot()


@scenario(nodes=[1], device=False, rates=Rates(disk=0.05))
def write_outlasts_exit_wait(site):
    _warm_up(site)
    step, ranks = site.step, list(site.ranks.values())
    site.send(SIGTERM, *ranks)
    site.wait_until(lambda: not any(rank.alive for rank in ranks), "the exit", site.nodes[0].settings.exit_wait + 1)
    assert not site.committed["durable"]
    assert site.wait_for_resume(within=90).step >= step - 1


@scenario(nodes=[1, 2], device=False)
def preemption(site):
    _warm_up(site)
    step = site.step
    _preempt(site, grace=30)
    resumed = site.wait_for_resume(within=60)
    assert resumed.tier == "durable"
    assert resumed.step >= step


@scenario(nodes=[1, 2], device=False, rates=Rates(disk=0.05), trainer_settings={"exit_wait": "120 s"})
def preemption_with_a_long_exit_wait(site):
    """The daemons wait for as long as the trainers do, although their own `exit_wait` is shorter than the write."""
    _warm_up(site)
    _preempt(site, grace=120)
    assert len(site.log.find("safe", tier="durable")) == site.spec.world


# ---------------------------------------------------------------------- daemons and nodes


@scenario(nodes=[1, 2])
def killed_daemon(site):
    _warm_up(site)
    restart_daemon(site, site.nodes[0], after=8)
    site.wait_for_commit("memory", within=20)
    assert len(site.oracle.resumes) == 1


@scenario(
    nodes=[3], ranks_per_node=1, shard_gb=1, device=False, data_parallel=True,
    settings={"interval": "1 steps", "redundancy": "peer", "memory_limit": "443 KiB"},
)  # fmt: skip
def fourth_slot_leaves_room_for_replicas(site):
    """An interrupted replica is freed. The slot would fit beside the next one, but for the auxiliary-state replicas."""
    _warm_up(site)
    site.wait_for_commit("memory")
    restart_daemon(site, site.nodes[0], after=30)
    site.wait_for_commit("peer", within=90)


@scenario()
def daemon_paused_beyond_its_lease(site):
    _warm_up(site)
    step = site.step
    site.pause(45, site.nodes[1].daemon)
    assert site.step >= step + 13, "training waited for the daemon"
    site.wait_for_commit("memory", "peer", within=60)
    assert len(site.oracle.resumes) == 1


@scenario()
def frozen_node_returns_after_its_attempt_has_ended(site):
    """It has missed the notice, and its ranks would otherwise wait until their collective times out."""
    _freeze_until_the_attempt_has_ended(site, 14)


@scenario()
def frozen_node_returns_after_a_flush_from_replicas(site):
    """The flush has opened a new fencing epoch, in which nothing trains."""
    _freeze_until_the_attempt_has_ended(site, 100)


def _freeze_until_the_attempt_has_ended(site, seconds):
    _warm_up(site)
    survivor = site.ranks[0]
    site.pause(seconds, *site.nodes[1].processes)
    assert not survivor.alive
    site.wait_for_resume(within=30)


@scenario(settings={"redundancy": "none", "durable_every": "5 steps"})
def restart_waits_for_a_daemon(site):
    """Only that daemon has the newest step, and it returns after its lease has expired."""
    _warm_up(site)
    site.send(SIGKILL, site.ranks[0])
    restart_daemon(site, site.nodes[1], after=30)
    assert site.wait_for_resume(within=60).tier == "memory"


@scenario(settings={"redundancy": "none"})
def restart_waits_for_a_daemon_without_ranks(site):
    _warm_up(site)
    kill_job(site)
    step = site.committed["memory"]
    site.nodes[0].start_job()
    site.boot()
    restart_daemon(site, site.nodes[1], after=7)
    assert site.wait_for_resume(within=60).step >= step


@scenario(rates=Rates(copy=0.5))
def daemon_restarts_and_its_loading_rank_dies(site):
    _warm_up(site)
    site.send(SIGKILL, site.ranks[0])
    assert site.log.wait_for_next("resuming", 60)
    site.sleep(0.5)
    restart_daemon(site, site.nodes[1])
    site.sleep(4)
    site.send(SIGKILL, site.ranks[3])
    site.wait_for_resume(within=45)


@scenario()
def node_is_lost_during_the_rendezvous(site):
    _warm_up(site)
    site.send(SIGKILL, site.ranks[0])
    assert site.log.wait_for_next("waiting", 30)
    replicated = _replace(site, site.nodes[1])
    assert site.wait_for_resume().step >= replicated


@scenario()
def holder_is_killed_during_a_restore(site):
    _warm_up(site)
    replicated = _replace(site, site.nodes[0])
    assert site.log.wait_for_next("hello", 60)
    site.sleep(1)
    restart_daemon(site, site.nodes[0], after=2)
    assert site.wait_for_resume(within=120).step >= replicated


@scenario(nodes=[3], compile_seconds=45)
def replaced_nodes(site):
    """Each replacement moves all ranks. The resumed step is replicated again before any other is computed."""
    _warm_up(site)
    replicated = _replace(site, site.nodes[0])
    step = site.wait_for_resume(within=120).step
    assert step >= replicated
    restart_daemon(site, site.nodes[1])
    site.sleep(40)
    _replace(site, site.nodes[0])
    site.send(SIGKILL, site.ranks[5])  # before the first step, only the collective's timeout would end the attempt
    assert site.wait_for_resume(within=120).step == step


@scenario(nodes=[3], compile_seconds=45, settings={"redundancy": "parity"})
def replaced_nodes_with_parity(site):
    replaced_nodes(site)


# ---------------------------------------------------------------------- the coordinator


def _lose_redis(site):
    _warm_up(site)
    site.redis.kill()
    site.wait_for_commit("memory", within=60)


@scenario(nodes=[3], settings={"durable_every": "30 s"})
def redis_outage(site):
    _lose_redis(site)
    site.wait_for_commit("memory", "peer", "durable", within=180)
    site.redis.start(empty=True)
    site.sleep(10)
    site.wait_for_commit("memory", within=30)
    site.send(SIGKILL, site.ranks[0])
    assert site.wait_for_resume(within=30).tier == "memory"


@scenario(nodes=[3])
def killed_interim_coordinator(site):
    _lose_redis(site)
    restart_daemon(site, site.nodes[0])
    site.wait_for_commit("memory", within=60)
    site.redis.start()


@scenario(device=False)
def preemption_as_redis_fails(site):
    _warm_up(site)
    step = site.step
    site.redis.kill()
    _preempt(site, grace=120)
    site.redis.start(empty=True)
    assert site.wait_for_resume(within=60).step >= step


@scenario(steps=30, save_at=25)
def save_and_finish_without_redis(site):
    _lose_redis(site)
    site.wait_until(lambda: all(rank.status == 0 for rank in site.ranks.values()), "the end of the job", 120)
    assert site.log.find("durable", step=25)
    assert site.committed["durable"] == 30


@scenario(settings={"durable_every": "10 steps"})
def redis_misses_a_manifest(site):
    while not list(site.root.glob("durable/*/*/MANIFEST")):
        assert site.log.elapsed < 200, "no manifest was written"
        site.sleep(0.001 if list(site.root.glob("durable/*/*/rank*.safetensors")) else 0.1)
    site.redis.kill()
    site.sleep(5)
    site.redis.start()
    site.wait_until(lambda: site.committed["durable"], "a durable checkpoint", 30)


@scenario()
def restart_waits_for_redis(site):
    _lose_redis(site)
    site.send(SIGKILL, site.ranks[0])
    site.sleep(60)
    assert len(site.oracle.resumes) == 1
    site.redis.start()
    assert site.wait_for_resume(within=60).tier == "memory"


@scenario(shard_gb=8, rates=Rates(node_network=1))
def leader_restarts_with_another_redis(site):
    """The leader has replicas of an older step, and the other node still reports to it."""
    site.wait_for_commit("peer")
    site.wait_until(lambda: site.committed["memory"] > site.committed["peer"], "a step without replicas")
    (leader,) = (node for node in site.nodes if site.log.find("restore_plan")[0].process == f"{node.name}/daemon")
    step = site.committed["memory"]
    kill_job(site)
    site.redis.elsewhere.add(leader.name)
    restart_daemon(site, leader)
    for node in site.nodes:
        node.start_job()
    failure = site.wait_until(lambda: site.log.find("restore_failed"), "the refusal", 60)[0]
    site.redis.elsewhere.clear()
    assert site.wait_for_resume().step >= step
    assert "another Redis" in failure.fields["why"]


@scenario(shard_gb=8, rates=Rates(node_network=1))
def job_crashes_while_a_node_uses_another_redis(site):
    """The other node takes it for lost, and persists the older step of which it has replicas."""
    site.wait_for_commit("peer")
    site.wait_until(lambda: site.committed["memory"] > site.committed["peer"], "a step without replicas")
    step = site.committed["memory"]
    site.redis.elsewhere.add("n1")
    kill_job(site)
    site.sleep(90)
    assert site.log.find("crashed")
    site.redis.elsewhere.clear()
    for node in site.nodes:
        node.start_job()
    assert site.wait_for_resume().step >= step


@scenario()
def save_as_redis_hangs(site):
    _warm_up(site)
    step = site.step
    site.redis.silent_for.update(node.name for node in site.nodes)
    saved = site.nodes[1].save()
    assert saved.tier == "durable"
    assert saved.step >= step
    site.redis.reconnect()


@scenario(rates=Rates(disk=0.05))
def save_outlasts_a_takeover(site):
    _warm_up(site)
    kernel.call_later(15, site.redis.kill)
    kernel.call_later(45, site.redis.start)
    assert site.nodes[1].save().tier == "durable"
    assert not site.log.find("durable_write_failed")


@scenario(device=False, rates=Rates(disk=0.05), settings={"exit_wait": "200 s"})
def last_write_outlasts_a_takeover(site):
    """The trainers must wait for the write while the interim coordinator takes it over."""
    _warm_up(site)
    kernel.call_later(10, site.redis.kill)
    _preempt(site, grace=200)
    assert len(site.log.find("safe", tier="durable")) == site.spec.world
    site.redis.start()
