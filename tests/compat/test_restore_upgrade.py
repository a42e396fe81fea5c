"""An upgraded daemon verifies and saves the shards of daemons that can only send them."""

import pytest

from scripts.harness.daemon import wait_until
from tests.compat.release import V040, start_release
from tests.compat.test_upgrades import make_cluster

PIN = ["restore --force", "pin 4"]
UNDONE_ROLLBACK = ["restore --step 3 --force", "restore --step 4 --force"]


@pytest.mark.full
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("redundancy", "commands"), [("peer", PIN), ("peer", UNDONE_ROLLBACK), ("parity", UNDONE_ROLLBACK)]
)
def test_step_of_a_lost_node_is_saved_among_older_daemons(tmp_path, node_zygote, redundancy, commands):
    with (
        start_release(V040, tmp_path) as release,
        make_cluster(
            node_zygote, [release] * 3, redundancy=redundancy, node_lease="8 s", durable_every="3 steps"
        ) as cluster,
    ):
        cluster.launch(list(cluster.nodes), steps=1_000_000, pause=0.02, settle=True, wait_at=5)
        wait_until(lambda: cluster.committed("node-a", tier="peer") == 4, "the last replicated step", timeout=120)
        wait_until(lambda: cluster.committed("node-a", tier="durable") == 3, "an older durable step", timeout=120)
        new = cluster.replace("node-c")
        wait_until(lambda: sum(node.alive for node in new.daemon.status().nodes) == 3, "the loss", timeout=60)
        for command in commands:
            result = new.baftd(*command.split(), "--job=job", timeout=120)
            assert result.code == 0, result.output
        for node in cluster.nodes.values():
            node.die()
        for node in cluster.nodes.values():
            node.daemon.start()
        attempt = cluster.launch(list(cluster.nodes)[:3], steps=1_000_000, pause=0.02)
        assert (attempt.resumed(), attempt.source) == (4, "durable")
