"""How commands behave when some of a job's shards are on other nodes, or were lost with a node."""

from __future__ import annotations

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow


@pytest.mark.full
def test_a_daemon_does_not_wait_for_shards_that_were_lost(node_zygote: Zygote) -> None:
    """Nor does one that came instead, which has no part in that step."""
    with Cluster(2, zygote=node_zygote, durable_every="1 steps", node_lease="2 s") as cluster:
        first = cluster.launch(["node-a", "node-b"], steps=1_000_000, pause=0.01)
        first.wait_committed(5)
        wait_until(lambda: cluster.committed("node-a", tier="durable") >= 2, "a durable step")
        new = cluster.replace("node-b")
        first.kill()
        for node in (new, cluster.nodes["node-a"]):
            answer = node.baftd("stop", "--timeout", "30 s")
            assert answer.code == 0, answer.output


@pytest.mark.full
def test_a_plan_of_a_job_on_several_nodes_says_what_to_do(node_zygote: Zygote) -> None:
    """Each daemon knows the tensors of its own ranks alone, and waiting does not help."""
    with Cluster(2, zygote=node_zygote) as cluster:
        cluster.launch(["node-a", "node-b"], steps=1_000_000, pause=0.02).wait_committed(2)
        answer = cluster.nodes["node-a"].baftd("plan", "--job", "job")
        assert answer.code == 1
        assert "the daemon of node node-a knows only its own ranks, not rank 1 of 2. Plan" in answer.output
        assert "--layout" in answer.output


@pytest.mark.full
def test_the_node_that_was_lost_last_is_named_first(node_zygote: Zygote) -> None:
    """The others may have been replaced long ago, and are not what the job misses."""
    with Cluster(2, zygote=node_zygote, redundancy="none", node_lease="1 s") as cluster:
        node, new = cluster["node-a"], cluster.replace("node-b")
        start = cluster.launch(["node-a", new.name], steps=1_000_000, pause=0.02)
        start.wait_committed(2)
        start.kill()
        new.die()
        wait_until(lambda: sum(one.alive for one in node.daemon.status().nodes) == 1, "both nodes are lost")
        answer = node.baftd("restore", "--job", "job", "--dry-run")
        assert answer.code == 3
        assert f"Missing nodes: {new.name} (unresponsive for " in answer.output, answer.output


def test_verified_shards_of_which_no_step_is_whole(node_zygote: Zygote) -> None:
    """What is left is as digested, and still nothing can be restored: whoever asks wants to know that first."""
    with Cluster(2, zygote=node_zygote, redundancy="none", node_lease="1 s") as cluster:
        node = cluster["node-a"]
        start = cluster.launch(["node-a", "node-b"], steps=1_000_000, pause=0.02)
        start.wait_committed(2)
        start.kill()
        whole = node.baftd("verify", "--job", "job")
        assert whole.code == 0
        assert "None of these steps" not in whole.output, whole.output
        cluster["node-b"].die()
        wait_until(lambda: sum(one.alive for one in node.daemon.status().nodes) == 1, "the node is lost")
        answer = node.baftd("verify", "--job", "job")
        assert answer.code == 0
        assert "None of these steps can be restored" in answer.output, answer.output
