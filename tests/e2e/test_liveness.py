"""Ranks change nodes under the smallest `memory_limit` that `baftd plan` accepts, and every tier commits again."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from scripts.harness.cluster import Cluster, Node
from scripts.harness.zygote import Zygote
from tests.e2e.test_memory_limit import MIB, Ranks, allocated, planned, running
from tests.support.programs.sharded_job import JOB

pytestmark = pytest.mark.slow

SIZES = {"stages": 1, "weight_mib": 1, "moment_mib": 24}
LIMIT_MIB = {"peer": 133, "parity": 107, "none": 54}


@contextmanager
def limited(zygote: Zygote, redundancy: str) -> Iterator[tuple[Cluster, list[Node]]]:
    settings = {"memory_limit": f"{LIMIT_MIB[redundancy]} MiB", "redundancy": redundancy, "copies_every": "0.2 s"}
    with Cluster(3, zygote=zygote, durable_every="1 h", **settings) as cluster:
        nodes = [cluster[f"node-{name}"] for name in "abc"]
        plan = planned(nodes[0], 3, SIZES, "--ranks-per-node", "1", "--redundancy", redundancy, "--durable")
        assert plan["total"] > 0.95 * LIMIT_MIB[redundancy] * MIB
        yield cluster, nodes
        assert allocated(nodes[0]) <= LIMIT_MIB[redundancy] * MIB


def use_every_buffer(cluster: Cluster, ranks: Ranks, redundancy: str) -> None:
    for _ in range(2):
        ranks.commit()
        if redundancy != "none":
            ranks.train_until(lambda step=ranks.committed: cluster.committed("node-a", JOB, tier="peer") >= step)


@pytest.mark.parametrize("redundancy", LIMIT_MIB)
@pytest.mark.sample(1)
def test_every_rank_moves(node_zygote: Zygote, redundancy: str) -> None:
    with limited(node_zygote, redundancy) as (cluster, (a, b, c)):
        with running(node_zygote, [a, b, c], SIZES) as first:
            use_every_buffer(cluster, first, redundancy)
        with running(node_zygote, [b, c, a], SIZES) as second:
            assert second.resumed >= first.committed
            use_every_buffer(cluster, second, redundancy)
            assert a.baftd("pin", str(cluster.committed(a.name, JOB)), "--job", JOB).code == 0


@pytest.mark.full
def test_ranks_move_again_before_their_first_step(node_zygote: Zygote) -> None:
    """Every node is then full of shards of the only checkpoint, and needs a third one."""
    with limited(node_zygote, "none") as (_, (a, b, c)):
        with running(node_zygote, [a, b, c], SIZES) as first:
            first.commit(2)
        with running(node_zygote, [b, c, a], SIZES) as second:
            assert second.resumed >= first.committed
        with running(node_zygote, [c, a, b], SIZES) as third:
            assert third.resumed == second.resumed
            third.commit(2)


@pytest.mark.full
@pytest.mark.parametrize("redundancy", ["peer", "none"])
def test_the_world_size_changes(node_zygote: Zygote, redundancy: str) -> None:
    """The old shards have no other copy, so they keep their memory until the new ranks commit."""
    with limited(node_zygote, redundancy) as (cluster, (a, b, c)):
        with running(node_zygote, [a, b, c], {**SIZES, "moment_mib": 20}) as first:
            use_every_buffer(cluster, first, redundancy)
        with running(node_zygote, [b, b, c, c, a, a], {**SIZES, "moment_mib": 10, "reshard": True}) as second:
            assert second.resumed >= first.committed
            use_every_buffer(cluster, second, redundancy)
