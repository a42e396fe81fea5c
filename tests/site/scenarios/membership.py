"""Node ranks under `baftd run --nnodes`. The launcher checks in every attempt that no two nodes share one."""

import signal

from tests.site.registry import scenario

SMALL = {"ranks_per_node": 1, "shard_gb": 1, "start_seconds": 2}


def names(site):
    return [node.name for node in site.members]


def start(site, spares=1):
    """Train until a step is replicated, and return the members and the spares."""
    site.wait_for_resume()
    for _ in range(spares):
        site.boot()
    site.wait_for_commit("peer" if site.spec.nodes > 1 else "memory")
    return list(site.nodes)


def printed(site, node, text):
    return [one for one in site.log.find("run") if one.process == f"{node.name}/run" and text in one.fields["text"]]


def statuses(site):
    site.wait_until(lambda: not any(node.supervisor.alive for node in site.nodes), "the end of the run")
    return [node.supervisor.status for node in site.nodes]


@scenario(nnodes=(2, 2), ranks_per_node=8, shard_gb=1, start_seconds=10)
def start_and_restart_are_quiet(site):
    """Rank 0 adds one line to each, which names the step that it resumes from."""
    nodes = start(site, spares=0)
    before = [len(printed(site, node, "")) for node in nodes]
    site.send(signal.SIGKILL, site.ranks[15])
    site.wait_until(lambda: printed(site, nodes[0], "has caught up"), "the end of the restart", within=90)
    for node, count in zip(nodes, before, strict=True):
        lines = printed(site, node, "")
        assert max(count, len(lines) - count) <= 2, lines
    assert not site.log.shown_by_trainers, site.log.shown_by_trainers


@scenario(nodes=[3], nnodes=(3, 3), **SMALL)
def spare_replaces_the_first_node(site):
    site.lose(start(site)[0])
    site.wait_for_resume(within=20)
    assert names(site) == ["n3", "n1", "n2"]
    site.boot("n0")
    site.wait_for_commit("memory")
    site.send(signal.SIGKILL, site.ranks[1])
    site.wait_for_resume(within=15)
    assert names(site) == ["n3", "n1", "n2"]


@scenario(nnodes=(2, 2), **SMALL)
def broken_node_is_evicted(site):
    first, broken, _ = start(site)
    broken.is_broken = True
    site.wait_until(lambda: printed(site, broken, "can be shut down"), "an eviction", within=70)
    assert (names(site), len(site.oracle.resumes)) == (["n0", "n2"], 2)
    assert first.roster().roles()["n1"] == ("evicted", None)
    assert first.roster("readmit", "n1").roles()["n1"] == ("spare", None)


@scenario(nnodes=(1, 2), data_parallel=True, **SMALL)
def job_shrinks_without_a_spare(site):
    first, _ = start(site, spares=0)
    first.is_broken = True
    site.wait_until(lambda: names(site) == ["n1"], "a smaller attempt", within=40)
    site.boot()
    site.wait_until(lambda: site.step >= 20, "progress")  # an earlier failure of this rank would count as the script's
    site.send(signal.SIGKILL, site.ranks[0])
    site.wait_for_resume(within=15)
    assert names(site) == ["n1", "n2"]


@scenario(nnodes=(2, 2), **SMALL)
def failure_follows_the_rank(site):
    nodes = start(site)
    site.buggy_rank = 1
    assert statuses(site) == [1, 1, 1]
    for text in ("is evicted", "node n1 is readmitted", "crash loop"):
        assert [len(printed(site, node, text)) for node in nodes] == [1, 1, 1], text
    assert all(printed(site, node, "has followed node rank 1") for node in nodes)
    site.buggy_rank = None
    for node in nodes:
        node.start_job()


@scenario(nnodes=(2, 2), **SMALL)
def health_check_fails(site):
    _, member, spare = start(site)
    member.health_problem = spare.health_problem = "a GPU has fallen off the bus"
    site.send(signal.SIGKILL, site.ranks[1])
    site.sleep(20)
    assert (len(site.oracle.resumes), sorted(member.roster().unhealthy)) == (1, ["n1", "n2"])
    spare.health_problem = ""
    site.wait_for_resume(within=30)
    assert names(site) == ["n0", "n2"]


@scenario(nnodes=(2, 2), **SMALL)
def drain_needs_a_spare(site):
    first, _ = start(site, spares=0)
    assert "has no spare" in str(first.roster("drain", "n0"))
    first.roster("drain", "n0", force=True)
    site.sleep(40)
    reached = site.step
    site.boot()
    assert (site.wait_for_resume(within=20).step, names(site)) == (reached, ["n2", "n1"])


@scenario(nnodes=(2, 2), **SMALL)
def roster_outlives_redis(site):
    """Two spares could form a job of their own, and are the first to reach the empty server."""
    start(site, spares=2)
    site.redis.kill()
    site.sleep(12)
    site.redis.silent_for |= {"n0", "n1"}
    site.redis.start(empty=True)
    site.sleep(20)
    site.redis.reconnect()
    site.wait_for_commit("peer")
    assert len(site.endpoints) == 1
    site.lose(site.nodes[1])
    site.wait_for_resume(within=25)
    assert names(site) == ["n0", "n2"]


@scenario(nnodes=(2, 2), **SMALL)
def member_trains_without_its_daemon(site):
    member = start(site)[1]
    site.send(signal.SIGKILL, member.daemon)
    site.sleep(90)
    member.start_daemon()
    site.wait_for_commit("memory", within=30)
    assert len(site.endpoints) == 1


@scenario(nnodes=(2, 2), **SMALL)
def returning_node_is_fenced(site):
    frozen = start(site)[1]
    site.pause(60, *frozen.processes)
    site.wait_until(lambda: printed(site, frozen, "waits as a spare"), "the end of the old attempt", within=60)
    assert (names(site), len(site.endpoints)) == (["n0", "n2"], 2)


@scenario(nnodes=(2, 2), **SMALL)
def preempted_node_is_replaced(site):
    member = start(site)[0]
    reached = site.step
    site.send(signal.SIGTERM, *member.processes)
    assert site.wait_for_resume(within=40).step >= reached
    assert names(site) == ["n2", "n1"]
    site.nodes.remove(member)


@scenario(nnodes=(2, 2), **SMALL)
def new_run_prefers_the_shards(site):
    site.lose(start(site, spares=2)[0])
    site.wait_for_resume()
    site.wait_for_commit("memory")
    site.send(signal.SIGTERM, *(node.supervisor for node in site.nodes))
    statuses(site)
    site.redis.kill()
    site.redis.start(empty=True)
    for node in reversed(site.nodes):
        site.sleep(5)
        node.start_job()
    site.wait_for_resume(within=20)
    assert names(site) == ["n2", "n1"]


@scenario(nnodes=(2, 2), **SMALL)
def new_process_never_joins_the_old_attempt(site):
    nodes = start(site, spares=0)
    for killed in (nodes[:1], nodes):
        for node in killed:
            site.send(signal.SIGKILL, *(one for one in node.processes if one is not node.daemon))
        site.sleep(6)
        for node in killed:
            node.start_job()
        site.wait_for_resume(within=20)
    assert (names(site), len(site.endpoints)) == (["n0", "n1"], 3)


@scenario(nnodes=(2, 2), **SMALL)
def stopped_job_is_drained_once_it_is_durable(site):
    nodes = start(site, spares=0)
    site.send(signal.SIGKILL, *(one for node in nodes for one in node.processes if one is not node.daemon))
    site.sleep(12)
    assert not nodes[0].roster("drain", "n1").evicted["n1"].has_moved
    nodes[0].save()
    assert nodes[0].roster().evicted["n1"].has_moved
    nodes[0].start_job()
    site.boot()


@scenario(nnodes=(2, 2), steps=8, **SMALL)
def spare_exits_with_the_job(site):
    start(site)
    assert (statuses(site), site.committed["durable"]) == ([0, 0, 0], 8)


@scenario(nodes=[1], nnodes=(1, 1), **SMALL)
def spare_replaces_the_only_node(site):
    only, _ = start(site)
    saved = only.save().step
    site.lose(only)
    assert site.wait_for_resume(within=25).step == saved


@scenario(nnodes=(2, 2), **SMALL)
def rebooted_node_stays_out_of_an_attempt_that_a_restored_roster_ends(site):
    survivor, lost = start(site, spares=0)
    site.redis.kill()
    site.lose(lost)
    site.boot(lost.name)
    site.send(signal.SIGSTOP, survivor.daemon)
    site.redis.start(empty=True)
    site.sleep(8)  # The rebooted node offers itself to a new roster.
    site.pause(0.1, survivor.daemon)
    site.pause(4, site.nodes[1].daemon)
    site.wait_for_resume()
