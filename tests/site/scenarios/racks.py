"""Jobs whose nodes stand in racks, all of which lose power together."""

import signal
from dataclasses import replace

from tests.site.hardware import FILE_OVERHEAD
from tests.site.registry import scenario
from tests.site.scenarios.membership import SMALL, start
from tests.site.spec import JOB, Spec

SHARD = Spec(**SMALL).shard_bytes + FILE_OVERHEAD


def in_racks(racks, *, nodes=4, memory=None, **spec):
    """Register a scenario. `racks` has a letter or "-" for each node that boots, and `memory` is in shards, by node."""
    settings = {f"n{index}": {"domain": rack.strip("-")} for index, rack in enumerate(racks)}
    for index, shards in (memory or {}).items():
        settings[f"n{index}"]["memory_limit"] = f"{shards * SHARD:.0f} B"
    return scenario(nodes=[nodes], nnodes=(nodes, nodes), node_settings=settings, **SMALL | spec)


def replicate(site, rounds=2):
    for _ in range(rounds):
        site.wait_for_commit("peer", within=90)


def expect(site, health, *texts):
    """Check the status on the last node, which may be a spare."""
    from baftd.inspection.health import job_health, job_issues
    from baftd.wire.messages import StatusRequest

    reply = site.nodes[-1].request(StatusRequest(remains=True))
    issues = "\n".join(map(str, job_issues(reply, JOB)))
    assert all(text in issues for text in texts), issues
    assert job_health(reply, JOB) == health, issues


def lose(site, *names):
    """Replace nodes, and check that the job resumes from the replicated step."""
    replicated = site.committed["peer"]
    assert replicated > site.committed["durable"]
    for node in [node for node in site.nodes if node.name in names]:
        site.lose(node)
        site.boot()
    step = site.wait_for_resume().step
    assert step >= replicated, f"resumed from step {step} instead of {replicated}"
    return step


def survives(site, text, lost=("n0", "n1")):
    start(site, spares=0)
    replicate(site)
    expect(site, "healthy", text)
    lose(site, *lost)


def falls_back(site, *texts, seconds=10):
    """Check that a job that cannot cover rack A warns once, keeps replicating and survives the loss of a node."""
    start(site, spares=0)
    site.sleep(seconds)
    replicate(site)
    expect(site, "warning", "survives losing any one node", "but not domain A", *texts)
    for warnings in (site.log.find("domain_not_covered"), site.log.find("unprotected", kind="host_domain")):
        assert 0 < len(warnings) == len({event.process for event in warnings}), warnings
    assert not site.log.find("no_copies") + site.log.find("replicated_checkpoint_dropped")
    lose(site, "n0")


@in_racks("AABBCCDD", twins=2)
def rack_of_twins_is_lost(site):
    survives(site, "any one node or any one domain (A, B)")
    replicate(site)
    expect(site, "healthy", "any one domain (B, C)")
    lose(site, "n2", "n3")


@in_racks("")
def rack_without_labels_is_lost(site):
    survives(site, "any 2 neighbors by name; set `domain`")


@in_racks("AA", twins=2)
def rack_of_partly_labeled_job_is_lost(site):
    survives(site, "any one domain (A); `domain` is not set on n2, n3")


@in_racks("AAAB")
def rack_with_most_nodes_is_lost(site):
    survives(site, "any one domain (A, B)", ("n0", "n1", "n2"))


@in_racks("AABBCC", settings={"redundancy": "parity"})
def rack_with_parity_is_lost(site):
    survives(site, "any one domain (A, B)")


@in_racks("AABBCC", twins=2, settings={"redundancy": "peer"})
def rack_with_whole_replicas_is_lost(site):
    survives(site, "any one domain (A, B)")


@in_racks("AAABBB", nodes=6, twins=3, settings={"copies": "2"})
def rack_with_two_replicas_is_lost(site):
    survives(site, "any 2 nodes or any one domain (A, B)", ("n0", "n1", "n2"))


@in_racks("AABBCC", ranks_per_node=2, twins=4, settings={"deduplicate": "always"})
def rack_of_deduplicated_twins_is_lost(site):
    survives(site, "any one domain (A, B)")
    assert site.log.find("divided")


@in_racks("AAAB", data_parallel=True, settings={"redundancy": "none"})
def rack_with_only_auxiliary_replicas_is_lost(site):
    survives(site, "any one domain (A, B)", ("n0", "n1", "n2"))


@in_racks("AABBCC", twins=2, memory=dict.fromkeys(range(6), 4.2))
def rack_of_paced_job_is_lost(site):
    survives(site, "any one domain (A, B)")
    replicate(site)
    expect(site, "healthy", "any one domain (B, C)")


@in_racks("AAAAB")
def rack_is_covered_by_a_spare_from_another(site):
    survives(site, "any 2 neighbors by name, but not domain A", ["n0"])
    replicate(site)
    lose(site, "n1", "n2", "n3")


@in_racks("AABB", twins=2, settings={"copies_every": "60 s"})
def rack_twin_still_covers_a_single_node(site):
    start(site, spares=0)
    site.sleep(30)
    committed = site.committed["memory"]
    assert committed > site.committed["peer"] + 2
    assert lose(site, "n0") >= committed - 1


@in_racks("AABBA", twins=2, memory=dict.fromkeys(range(5), 3.8))
def rack_of_twins_lacks_memory(site):
    falls_back(site, "n2 cannot store the replicas", "`memory_limit`")


@in_racks("AAAAABA", nodes=6, memory=dict.fromkeys(range(7), 8.5))
def rack_with_most_nodes_lacks_memory(site):
    falls_back(site, "n5 cannot store the replicas", seconds=300)


@in_racks("AABBA", memory={2: 4.6}, settings={"redundancy": "parity"})
def rack_with_parity_lacks_memory(site):
    falls_back(site, "n2 needs up to")


@in_racks("AABB", twins=2, settings={"redundancy": "replicas"})
def rack_has_all_twins(site):
    falls_back(site, 'Set redundancy = "auto"')


@in_racks("AABB", twins=2, memory={2: 3.8})
def rack_is_covered_by_a_substitute(site):
    survives(site, "any one domain (A, B)")


@in_racks("AABB", twins=2, memory={2: 3.8, 3: 3.8})
def rack_is_covered_once_memory_is_free(site):
    start(site, spares=0)
    replicate(site)
    expect(site, "warning", "one of these domains (B), but not domain A")
    for node in site.nodes[2:]:
        site.send(signal.SIGKILL, node.daemon)
        node.settings = replace(node.settings, memory_limit=0)
        node.start_daemon()
    site.sleep(150)
    expect(site, "healthy", "any one domain (A, B)")
    lose(site, "n0", "n1")
