"""Rebuild the shards of a lost node from the parity that the rest of its group holds."""

from __future__ import annotations

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow

FOREVER = 1_000_000
"""Steps of a run that is ended."""


def planned(cluster: Cluster) -> str:
    """What an operator is shown."""
    return " ".join(cluster["node-a"].baftd("restore", "--job", "job", "--dry-run").output.split())


def next_loss(cluster: Cluster, node: str) -> tuple[str | None, int, int] | None:
    """What it costs, as the daemon there says: (tier, step from which the job would go on, steps)."""
    loss = cluster[node].daemon.status().jobs[0].node_loss
    return (loss.tier, loss.step, loss.steps) if loss is not None else None


def test_a_lost_node_is_rebuilt_from_parity(node_zygote: Zygote) -> None:
    """Its ranks come to the new node and to an old one, which in turn gives one away."""
    with Cluster(3, zygote=node_zygote, durable_every="1 h", node_lease="2 s", redundancy="parity") as cluster:
        places = ["node-a", "node-b", "node-b", "node-c"]
        first = cluster.launch(places, steps=FOREVER, pause=0.02)
        first.wait_committed(3)
        wait_until(lambda: cluster.committed("node-c", tier="peer") >= 3, "parity on other nodes")
        safe = cluster.committed("node-c", tier="peer")
        new = cluster.replace("node-b").name
        first.kill()
        wait_until(lambda: "rebuilt from parity on nodes node-" in planned(cluster), "a plan with parity")
        second = cluster.launch([new, "node-a", new, "node-c"], steps=first.committed + 10)
        assert second.finish() >= safe
        for node in cluster.nodes.values():  # nor does anybody who has not heard of the end begin the job again
            wait_until(lambda node=node: not look_for(node.dirs.shm, "journal"), f"an empty {node.dirs.shm}")


@pytest.mark.full
@pytest.mark.parametrize("redundancy", ["parity", "peer"])
def test_one_node_after_the_other_is_lost_and_no_step_is_made_between(node_zygote: Zygote, redundancy: str) -> None:
    """What a start began from is protected anew on the nodes that there are now, and `baftd status` says when it is.
    The first new node gets the ranks of the lost one; after that all ranks move, as launchers have it."""
    with Cluster(3, zygote=node_zygote, durable_every="1 h", node_lease="2 s", redundancy=redundancy) as cluster:
        places = ["node-a", "node-b", "node-c"]
        start = cluster.launch(places, steps=FOREVER, pause=0.02)
        wait_until(lambda: cluster.committed("node-c", tier="peer") >= 3, "copies on other nodes")
        safe = cluster.committed("node-c", tier="peer")
        for lost in range(3):
            new = cluster.replace(places[0]).name
            places = [*places[1:], new] if lost else [new, *places[1:]]
            start.kill()
            start = cluster.launch(places, steps=FOREVER, wait_at="resumed")
            went_on = start.resumed()
            assert went_on == safe if lost else went_on >= safe
            safe = went_on
            for node in places:
                nothing = ("peer", safe, 0)
                wait_until(lambda at=node, cost=nothing: next_loss(cluster, at) == cost, f"{node} to see it")
