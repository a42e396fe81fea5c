"""`baftd adopt` migrates a single-node job to Redis. Its live ranks continue, and a cluster can resume it."""

from __future__ import annotations

import json

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("lost", [False, True], ids=["ranks live on", "all memory is lost"])
@pytest.mark.sample(1)
def test_a_cluster_goes_on_with_a_job_of_one_daemon(node_zygote: Zygote, lost: bool) -> None:
    with Cluster(2, zygote=node_zygote, redis="", durable_every="5 steps") as cluster:
        node = cluster["node-a"]
        alone = cluster.launch(["node-a", "node-a"], steps=10**6, pause=0.01)
        alone.wait_committed(7)
        wait_until(lambda: node.daemon.status().jobs[0].committed.get("durable", 0) >= 5, "a durable step")
        for one in cluster.nodes.values():
            one.dirs.more["redis"] = cluster.redis.url
        running = node.baftd("adopt")
        assert running.code == 75, running.output
        assert "baftd stop" in running.output
        for one in cluster.nodes.values():
            one.daemon.terminate()
        refused = node.baftd("start", "--foreground")
        assert refused.code == 2, refused.output
        assert "`baftd adopt`" in refused.output
        taken = node.baftd("adopt")
        assert taken.code == 0, taken.output
        assert "job job: migrated to Redis" in taken.output
        owner = json.loads((node.dirs.state / "job" / "coordinator.json").read_text())
        assert owner["coordinator"] == "redis"
        assert "Nothing to migrate" in node.baftd("adopt").output
        if lost:
            node.die()
        for one in cluster.nodes.values():
            one.daemon.start()
        if not lost:
            alone.wait_committed(alone.committed + 5)
            alone.kill()
        committed = alone.committed
        together = cluster.launch(["node-b", "node-a"], steps=committed + 10)
        assert together.finish() >= (5 if lost else committed)
