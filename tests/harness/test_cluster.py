"""The clusters of the tests: nodes that are alone (without Redis in their settings) live, die, freeze, are replaced."""

from __future__ import annotations

from pathlib import Path

import pytest

from baftd.errors import Unreachable
from baftd.wire.messages import StatusRequest
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import look_for
from scripts.harness.zygote import Zygote


@pytest.mark.sample("network")
@pytest.mark.parametrize("network", [False, True], ids=["loopback", "network"])
def test_nodes_have_lives_of_their_own(node_zygote: Zygote, network: bool) -> None:
    with Cluster(2, zygote=node_zygote, network=network, shared=False, redis="") as cluster:
        first, second = cluster["node-a"], cluster["node-b"]
        assert [node.daemon.status().node for node in (first, second)] == ["node-a", "node-b"]
        start = cluster.launch(["node-a"], steps=100_000, pause=0.002)
        start.wait_committed(3)
        start.kill()
        again = cluster.launch(["node-a"], steps=100_000, pause=0.002)
        assert again.resumed() >= 3

        first.freeze()
        with pytest.raises(Unreachable):
            first.daemon.request(StatusRequest(), timeout=0.2)
        assert second.daemon.status().jobs == []
        first.thaw()
        committed = again.committed
        again.wait_committed(committed + 2)

        first.die()
        assert look_for(first.dirs.shm, "*") == []
        assert not first.daemon.running
        assert cluster.replace("node-a").name == "node-c"
        assert cluster["node-c"].daemon.status().jobs == []
        assert list(cluster.nodes) == ["node-b", "node-c"]
        assert cluster["node-b"].baftd("status").code == 0
        bases = [node.dirs.base for node in cluster.nodes.values()]
    assert not [base for base in [*bases, first.dirs.base, first.dirs.shm, cluster.redis.base] if Path(base).exists()]


@pytest.mark.full
def test_a_node_may_live_in_another_hour(node_zygote: Zygote) -> None:
    with Cluster(0, zygote=node_zygote, redis="") as cluster:
        cluster.add(ahead=3600).daemon.start()
        assert cluster.launch(["node-a"], steps=4).finish() == 0
        assert cluster.launch(["node-a"], steps=6).finish() == 4
