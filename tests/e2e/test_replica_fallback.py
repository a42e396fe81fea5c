"""Real daemons whose replicas do not fit. tests/site/scenarios/fallback.py has the further cases."""

import re
from pathlib import Path

import pytest

from baftd.memory.arena import ArenaRoot
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from tests.e2e.test_memory_limit import running
from tests.support.programs.sharded_job import JOB

pytestmark = pytest.mark.slow

SIZES = {"stages": 2, "weight_mib": 12, "moment_mib": 0}
TIGHT = "34 MiB"
SETTINGS = {"durable_every": "1 h", "overhead_budget": "100%", "copies_every": "0.2 s"}


def node_loss(node):
    return node.daemon.status().jobs[0].node_loss


def warnings(nodes):
    return sum(log.read_text().count("host_replicas") for node in nodes for log in node.dirs.base.glob("rank-*"))


def test_a_job_without_replicas_warns_once_and_resumes_from_the_durable_tier(node_zygote):
    with Cluster(2, zygote=node_zygote, memory_limit=TIGHT, **SETTINGS) as cluster:
        nodes = list(cluster.nodes.values())
        with running(node_zygote, nodes, SIZES) as ranks:
            ranks.train_until(lambda: warnings(nodes) > 0)
            durable = cluster.committed("node-a", JOB)
            assert nodes[0].baftd("pin", str(durable), "--job", JOB).code == 0
            ranks.commit(3)
            assert (node_loss(nodes[0]).tier, node_loss(nodes[0]).step) == ("durable", durable)
            assert warnings(nodes) == 1
            nodes[1].die()
        with running(node_zygote, [cluster["node-a"], cluster.replace("node-b")], SIZES) as ranks:
            assert ranks.resumed == durable
            ranks.commit(2)


@pytest.mark.full
@pytest.mark.parametrize("redundancy", ["auto", "parity"])
def test_a_state_that_grows_takes_the_memory_of_the_replicas(node_zygote, redundancy):
    with Cluster(2, zygote=node_zygote, memory_limit="80 MiB", redundancy=redundancy, **SETTINGS) as cluster:
        nodes = list(cluster.nodes.values())
        with running(node_zygote, nodes, SIZES) as ranks:
            ranks.train_until(lambda: cluster.committed("node-a", JOB, tier="peer") > 3)
            wait_until(lambda: cluster.committed("node-a", JOB, tier="peer") >= ranks.committed, "the last replication")
            ranks.grow(mib=10)
            ranks.commit(6)
            ranks.train_until(lambda: warnings(nodes) > 0)
            assert node_loss(nodes[0]).tier != "peer"


@pytest.mark.full
@pytest.mark.parametrize("redundancy", ["auto", "parity"])
def test_the_memory_that_the_warning_names_is_enough(node_zygote, redundancy):
    with Cluster(2, zygote=node_zygote, memory_limit=TIGHT, redundancy=redundancy, **SETTINGS) as cluster:
        nodes = list(cluster.nodes.values())
        with running(node_zygote, nodes, SIZES) as ranks:
            ranks.train_until(lambda: warnings(nodes) > 0)
            needed = re.search(r"need ([\d.]+ MiB)", node_loss(nodes[0]).why)[1]
    with Cluster(2, zygote=node_zygote, memory_limit=needed, redundancy=redundancy, **SETTINGS) as cluster:
        nodes = list(cluster.nodes.values())
        with running(node_zygote, nodes, SIZES) as ranks:
            ranks.train_until(lambda: warnings(nodes) or nodes[0].daemon.status().jobs[0].counters["copied"] >= 4)
            assert not warnings(nodes)


@pytest.mark.full
def test_a_third_slot_is_given_up_if_the_journal_takes_the_memory_of_the_replicas(node_zygote):
    """Three slots of 13 MiB and two replicas of 12 MiB would fit."""
    with Cluster(2, zygote=node_zygote, memory_limit="66 MiB", **SETTINGS) as cluster:
        nodes = list(cluster.nodes.values())
        with running(node_zygote, nodes, SIZES) as ranks:
            for node in nodes:
                arena = ArenaRoot(node.dirs.settings().shm_dir).job(JOB)
                Path(f"{arena.journal_path}.damaged").write_bytes(bytes(4 << 20))
            ranks.train_until(lambda: nodes[0].daemon.status().jobs[0].counters["copied"] >= 4)
            assert (node_loss(nodes[0]).tier, node_loss(nodes[0]).why) == ("peer", "")
