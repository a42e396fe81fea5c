"""One daemon asks all nodes on behalf of the others. These clusters are large enough to tell that from the counts."""

from collections import Counter, defaultdict
from signal import SIGKILL, SIGSTOP, SIGTERM

from tests.site.registry import scenario
from tests.site.scenarios.faults import kill_job
from tests.site.scenarios.membership import SMALL, start
from tests.site.scenarios.racks import expect, in_racks, lose, replicate, survives
from tests.site.scenarios.restores import restore
from tests.site.spec import JOB
from tests.site.system import replace

QUESTIONS = {
    "ReplicaProbeRequest", "RankDied", "NodeSnapshotRequest", "InventoryRequest", "CatalogRequest", "PersistNewest",
    "ParticipationRequest", "RankStatesRequest", "ExpediteWrites", "IdleProbe", "ReportParent", "SlotNeedsRequest",
    "PersistAfterLoss",
}  # fmt: skip
"""The requests that one node would otherwise send to all."""
SPARSE = {**SMALL, "settings": {"interval": "5 steps"}}


def watch_requests(site):
    """Return the nodes to which each node sends each of the `QUESTIONS` from now on."""
    from baftd.wire.links import Links

    asked = defaultdict(set)

    def request(links, node, message, *, timeout, real=Links.request):
        if type(message).__name__ in QUESTIONS:
            asked[links.node, type(message).__name__].add(node)
        return real(links, node, message, timeout=timeout)

    replace(Links, request=request)
    return asked


def assert_few_ask_all(site, asked, most=2):
    broadcasts = sorted(key for key, peers in asked.items() if len(peers) > site.spec.nodes - 3)
    assert len({node for node, _ in broadcasts}) <= most, f"too many nodes have asked nearly all others: {broadcasts}"


def leader(site):
    name = site.members[0].service.context.leaders[JOB]
    return next(node for node in site.nodes if node.name == name)


def holders(site):
    return {node.name: node.service.replicators[JOB].holders for node in site.nodes}


def preempt(site):
    nodes, step = list(site.nodes), site.step
    site.send(SIGTERM, *(process for node in nodes for process in node.processes))
    site.wait_until(lambda: not any(node.processes for node in nodes), "the exit of all processes", 60)
    assert site.committed["durable"] >= step, site.committed
    for node in nodes:
        site.lose(node)
        site.boot()


@scenario(nodes=[9], **SPARSE)
def one_node_asks_for_all(site):
    asked = watch_requests(site)
    site.wait_for_commit("peer")
    assert set(Counter(holders(site).values()).values()) == {1}, holders(site)
    preempt(site)
    assert_few_ask_all(site, asked, most=3)


@scenario(nodes=[8], nnodes=(8, 8), **SMALL)
def replication_leaves_other_nodes_alone(site):
    start(site, spares=2)
    site.sleep(10)
    asked = watch_requests(site)
    site.sleep(60)
    members = {node.name for node in site.members}
    probes = {node: peers for (node, kind), peers in asked.items() if kind == "ReplicaProbeRequest"}
    assert probes == {leader(site).name: members - {leader(site).name}}


@scenario(nodes=[8], **SPARSE)
def ranks_of_all_nodes_die_together(site):
    site.wait_for_commit("peer")
    asked = watch_requests(site)
    site.send(SIGKILL, *site.ranks.values())
    site.wait_for_resume(within=30)
    assert len({event.process for event in site.log.find("rank_died_elsewhere")}) == 8
    assert_few_ask_all(site, asked)


@scenario(nodes=[6], data_parallel=True, **SMALL)
def snapshot_is_salvaged_from_a_few_twins(site):
    site.wait_for_commit("peer")
    asked, step = watch_requests(site), site.step
    site.wait_until(lambda: site.step > step, "the end of a step")
    site.sleep(0.2)
    victim = next(rank for rank in site.ranks.values() if rank.node is not leader(site))
    site.send(SIGKILL, victim)
    assert site.wait_for_resume(within=30).step == step + 1
    assert site.log.find("step_rescued", step=step + 1)
    assert len(asked[victim.node.name, "InventoryRequest"]) == 3


@scenario(nodes=[6], **SPARSE)
def death_is_announced_past_a_hung_delegate(site):
    site.wait_for_commit("peer")
    hung = leader(site)
    victim = next(rank for rank in site.ranks.values() if rank.node is not hung)
    site.send(SIGSTOP, hung.daemon)
    site.send(SIGKILL, victim)
    site.sleep(1)
    notices = site.log.find("rank_died_elsewhere", on=victim.node.name)
    assert len({event.process for event in notices}) == 4, notices
    site.pause(0, hung.daemon)
    site.wait_for_resume(within=60)


@scenario(nodes=[8], **SPARSE)
def large_job_is_preempted_without_redis(site):
    site.wait_for_commit("peer")
    site.redis.kill()
    site.sleep(1)
    preempt(site)
    site.redis.start()


@scenario(nodes=[8], nnodes=(8, 8), **SMALL)
def one_node_persists_a_step_that_nobody_has_loaded(site):
    """A node without shards is already gone, but still has its lease."""
    start(site, spares=1)
    members, nodes = list(site.members), list(site.nodes)
    kill_job(site)
    site.sleep(1)
    step = restore(members[1]).step
    assert site.committed["durable"] < step
    site.send(SIGKILL, *(node.daemon for node in nodes if node not in members))
    asked = watch_requests(site)
    site.send(SIGTERM, *(node.daemon for node in members))
    site.wait_until(lambda: not any(node.processes for node in nodes), "the exit of the daemons", 60)
    assert site.committed["durable"] == step
    assert_few_ask_all(site, asked)
    for node in nodes:
        site.lose(node)
        site.boot()


@scenario(nodes=[8], **SMALL)
def one_node_persists_a_job_that_has_lost_its_leader(site):
    site.wait_for_commit("peer")
    replicated, asked = site.committed["peer"], watch_requests(site)
    site.lose(leader(site))
    kill_job(site)
    site.wait_until(lambda: site.committed["durable"] >= replicated, "the flush from replicas", 60)
    assert_few_ask_all(site, asked)
    for node in site.nodes:
        node.start_job()
    site.boot()


@in_racks("AAAABBBBCCCC", nodes=8, twins=4)
def racks_of_a_large_job_with_twins(site):
    survives(site, "any one domain (A, B)", ("n0", "n1", "n2", "n3"))


@in_racks("AAAABBBBCCCC", nodes=8, settings={"redundancy": "parity"})
def racks_of_a_large_job_with_parity(site):
    start(site, spares=0)
    asked = watch_requests(site)
    replicate(site, rounds=4)
    assert_few_ask_all(site, asked, most=1)
    expect(site, "healthy", "any one domain (A, B)")
    lose(site, "n0", "n1", "n2", "n3")
