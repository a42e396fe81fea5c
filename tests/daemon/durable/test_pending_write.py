"""A durable write that is pending when the daemon is killed completes after its restart."""

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from tests.support.fakes.wire_rank import start_of, train


@pytest.mark.smoke
def test_restarted_daemon_finishes_a_pending_write(node_zygote, object_server):
    with (
        object_server.proxy() as proxy,
        Cluster(
            1,
            zygote=node_zygote,
            durable_url=object_server.fresh_url(),
            durable_endpoint=proxy.endpoint,
            durable_every="1 steps",
        ) as cluster,
    ):
        (node,) = cluster.nodes.values()
        with start_of(node.dirs, 1, "1" * 32) as ranks:
            proxy.hangs = True
            train(ranks, 1, 1)
            node.daemon.kill()
            proxy.hangs = False
            node.daemon.start()
            wait_until(lambda: cluster.committed(node.name, "gpt", tier="durable") == 1, lambda: node.daemon.log)
        assert "no durable tier is configured" not in node.daemon.log
