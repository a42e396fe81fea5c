"""A crashed job that has lost a node becomes durable from the replicas on the other nodes."""

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until

pytestmark = pytest.mark.slow

NODES = ["node-a", "node-b"]


def train_until_replicated(cluster, nodes=NODES, **options):
    attempt = cluster.launch(nodes, steps=1_000_000, pause=0.02, **options)
    wait_until(lambda: cluster.committed("node-a", tier="peer") >= 3, "a replicated step")
    return attempt


def resume_without_memory(cluster, world=2, **options):
    """Erase the memory of all nodes, and return the step that the job resumes from."""
    for node in cluster.nodes.values():
        node.die()
    for node in cluster.nodes.values():
        node.daemon.start()
    attempt = cluster.launch(list(cluster.nodes)[:world], steps=1_000_000, pause=0.02, **options)
    step = attempt.resumed()
    assert attempt.source == "durable"
    return step


@pytest.mark.parametrize(("nodes", "redundancy"), [(2, "auto"), (3, "parity")])
@pytest.mark.sample(1)
def test_idle_job_is_persisted_from_replicas(node_zygote, nodes, redundancy):
    with Cluster(nodes, zygote=node_zygote, node_lease="2 s", redundancy=redundancy) as cluster:
        attempt = train_until_replicated(cluster, list(cluster.nodes))
        cluster["node-b"].die()
        attempt.kill()
        wait_until(lambda: cluster.committed("node-a", tier="durable") >= 3, "a durable step", timeout=45)
        step = cluster.committed("node-a", tier="durable")
        assert resume_without_memory(cluster, nodes) == step


@pytest.mark.full
@pytest.mark.parametrize(("how", "replicas"), [("stop", False), ("stop", True), ("sigterm", False)])
def test_stopping_daemon_persists_from_replicas(node_zygote, how, replicas):
    with Cluster(2, zygote=node_zygote, node_lease="2 s") as cluster:
        attempt = train_until_replicated(cluster, replicas=replicas)
        cluster["node-b"].die()
        attempt.kill()
        if how == "stop":
            result = cluster["node-a"].baftd("stop")
            assert result.code == 0, result.output
            assert "only in memory" not in result.output
        else:
            assert cluster["node-a"].daemon.terminate() == 0
        assert resume_without_memory(cluster, replicas=replicas) >= 3


@pytest.mark.full
def test_job_restarts_during_the_flush(node_zygote):
    with Cluster(2, zygote=node_zygote, node_lease="2 s") as cluster:
        attempt = train_until_replicated(cluster)
        new = cluster.replace("node-b")
        attempt.kill()
        wait_until(lambda: "from replicas" in cluster["node-a"].daemon.log, "the flush", timeout=45)
        attempt = cluster.launch([new.name, "node-a"], steps=1_000_000, pause=0.02)
        step = attempt.resumed()
        assert step >= 3
        attempt.wait_committed(step + 3)


@pytest.mark.full
def test_node_that_returns_after_its_lease_keeps_the_newer_step(node_zygote):
    with Cluster(2, zygote=node_zygote, node_lease="2 s", copies_every="1 h") as cluster:
        attempt = cluster.launch(NODES, steps=1_000_000, pause=0.02)
        wait_until(lambda: cluster.committed("node-a", tier="peer") >= 1, "a replicated step")
        replicated = cluster.committed("node-a", tier="peer")
        newest = attempt.wait_committed(replicated + 3)
        cluster["node-b"].daemon.kill()
        attempt.kill()
        wait_until(lambda: cluster.committed("node-a", tier="durable") == replicated, "the flush", timeout=45)
        cluster["node-b"].daemon.start()
        attempt = cluster.launch(NODES, steps=1_000_000, pause=0.02)
        step = attempt.resumed()
        assert step >= newest
        assert attempt.source == "memory"
        attempt.wait_committed(step + 3)


def test_step_on_a_stopped_node_is_not_abandoned(node_zygote):
    """The stopped node keeps its memory, so `baftd stop` warns instead, with commands that work."""
    with Cluster(2, zygote=node_zygote, node_lease="2 s", copies_every="1 h") as cluster:
        node = cluster["node-a"]
        attempt = cluster.launch(NODES, steps=1_000_000, pause=0.02, arrays=4, elements=1 << 20)
        wait_until(lambda: cluster.committed("node-a", tier="peer") >= 1, "a replicated step")
        step = cluster.committed("node-a", tier="peer")
        attempt.wait_committed(step + 3)
        assert cluster["node-b"].baftd("stop", "--force").code == 0  # It would otherwise replicate its last step.
        attempt.kill()
        output = node.baftd("stop").output
        assert "exist only in memory" in output, output
        assert f"`baftd restore --job job` and then `baftd pin {step} --job job`" in output
        node.daemon.start()
        assert node.daemon.status().jobs[0].epoch == 1
        for command in (["restore"], ["pin", str(step)]):
            result = node.baftd(*command, "--job", "job")
            assert result.code == 0, result.output
        assert cluster.committed("node-a", tier="durable") == step


@pytest.mark.full
def test_unfinished_directory_is_not_listed_as_the_path(node_zygote):
    with Cluster(2, zygote=node_zygote, node_lease="2 s") as cluster:
        node = cluster["node-a"]
        cluster.launch(NODES, steps=1_000_000, pause=0.02, settle=True, wait_at=5)
        wait_until(lambda: cluster.committed("node-a", tier="peer") == 4, "the last replicated step")
        cluster["node-b"].die()  # rank 0 stays alive, so there is no crash flush
        wait_until(lambda: sum(one.alive for one in node.daemon.status().nodes) == 1, "the node is lost")
        result = node.baftd("pin", "4", "--job", "job")  # writes only rank 0
        assert result.code != 0
        wait_until(
            lambda: list(cluster.durable.glob("job/*/rank-*")), result.output + node.daemon.log[-1500:], timeout=5
        )
        assert str(cluster.durable) not in node.baftd("list").output
