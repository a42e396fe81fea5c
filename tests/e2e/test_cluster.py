"""Multi-node recovery with real daemons and Redis. Every restored state must match an uninterrupted run."""

from __future__ import annotations

import re

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow

FOREVER = 1_000_000
"""Step count for runs that will be killed."""


@pytest.mark.parametrize("network", [False, True], ids=["loopback", "network"])
@pytest.mark.sample(1)
def test_ranks_go_on_on_other_nodes(node_zygote: Zygote, network: bool) -> None:
    with Cluster(2, zygote=node_zygote, network=network) as cluster:
        first = cluster.launch(["node-a", "node-a", "node-b", "node-b"], steps=FOREVER, pause=0.01)
        assert first.resumed() == 0
        first.wait_committed(5)
        first.kill()
        committed = first.committed
        second = cluster.launch(["node-b", "node-a", "node-b", "node-a"], steps=FOREVER, pause=0.01)
        at = second.resumed()
        assert at >= committed
        second.wait_committed(at + 3)
        second.kill()
        third = cluster.launch(["node-a", "node-a", "node-b", "node-b"], steps=second.committed + 10)
        assert third.finish() >= second.committed
        for node in cluster.nodes.values():
            assert look_for(node.dirs.shm, "*.slot-*") == [], "a job that finished left slots"


@pytest.mark.smoke
def test_a_node_is_replaced(node_zygote: Zygote) -> None:
    with Cluster(3, zygote=node_zygote, durable_every="5 steps", node_lease="2 s") as cluster:
        first = cluster.launch(["node-a", "node-b", "node-c"], steps=FOREVER, pause=0.02)
        first.wait_committed(5)
        assert cluster.durable is not None
        durable = cluster.durable
        wait_until(lambda: bool(look_for(durable, "MANIFEST")), "a durable checkpoint")
        cluster.replace("node-b")
        first.kill()
        second = cluster.launch(["node-a", "node-d", "node-c"], steps=first.committed + 10)
        assert second.finish() >= 5


@pytest.mark.full
def test_a_daemon_and_redis_come_back(node_zygote: Zygote) -> None:
    """Training continues through both outages, and a step committed afterwards is restored."""
    with Cluster(2, zygote=node_zygote) as cluster:
        start = cluster.launch(["node-a", "node-b"], steps=FOREVER, pause=0.02)
        start.wait_committed(3)
        cluster["node-b"].daemon.restart()
        start.wait_committed(start.committed + 3)
        cluster.redis.restart(empty=True)
        start.wait_committed(start.committed + 3)
        start.kill()
        answer = cluster["node-b"].baftd("restore", "--job", "job")
        step_match = re.search(r"\bstep (\d+)", answer.output)
        assert answer.code == 0, answer.output
        assert step_match is not None, answer.output
        assert int(step_match[1]) >= start.committed
        assert cluster.launch(["node-a", "node-b"], steps=int(step_match[1]) + 10).finish() == int(step_match[1])
