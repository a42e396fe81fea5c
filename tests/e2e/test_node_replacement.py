"""A restart waits for a silent node only if that node may hold the newest step."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote

A, B, C = "node-a", "node-b", "node-c"
LEASE = "1 h"
"""Longer than any test, so a resume that waits for the lease fails."""


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    with Zygote() as running:
        yield running


def make_cluster(zygote: Zygote) -> Cluster:
    return Cluster(3, zygote=zygote, node_lease=LEASE, redundancy="none", durable_every="1000000 steps")


def train_and_kill(cluster: Cluster, *, durable_step: int) -> None:
    """Train on nodes A and B until step 3 is committed, then kill the ranks."""
    attempt = cluster.launch([A, B], steps=4, save_at=durable_step, stuck_at=3, seal_first=True)
    for rank in attempt.ranks:
        rank.wait_for("stuck", 60)
    wait_until(lambda: cluster.committed(A) == cluster.committed(B) == 3, "step 3 committed", timeout=60)
    attempt.kill()


@pytest.mark.sample(1)
@pytest.mark.parametrize("lose_leader", [False, True])
def test_lost_node_is_not_awaited_if_the_newest_step_is_elsewhere(zygote: Zygote, lose_leader: bool) -> None:
    with make_cluster(zygote) as cluster:
        train_and_kill(cluster, durable_step=3)
        lost = A if ("event=restore_plan" in cluster[A].daemon.log) == lose_leader else B
        cluster[lost].die()
        assert cluster.launch([C if name == lost else name for name in (A, B)], steps=4).finish() == 3


@pytest.mark.full
def test_silent_node_is_awaited_if_only_it_has_the_newest_step(zygote: Zygote) -> None:
    with make_cluster(zygote) as cluster:
        train_and_kill(cluster, durable_step=1)
        cluster[B].daemon.kill()
        attempt = cluster.launch([A, C], steps=4)
        # The first survey, for live trainers, ends early. The second must not settle for the durable step 1.
        wait_until(lambda: "event=node_does_not_answer" in cluster[A].daemon.log + cluster[C].daemon.log, "a survey")
        time.sleep(1.0)
        cluster[B].daemon.start()
        assert attempt.finish() == 3
