"""A rank that moves to the node that holds its replica is restored from there, as far as the replica is intact."""

from __future__ import annotations

from typing import Any

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.numpy_trainer import state_digest
from scripts.harness.zygote import Zygote
from tests.daemon.recovery.test_corruption import damage

pytestmark = pytest.mark.full

A, B = "node-a", "node-b"
LARGE: dict[str, Any] = {"arrays": 6, "elements": 1 << 20}


def test_only_damaged_chunks_of_a_local_replica_are_transferred(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, durable_every="1000000 steps") as cluster:

        def transferred() -> list[float]:
            """Leave out replication, which starts again right after the resume."""
            statuses = [cluster[node].daemon.status() for node in (A, B)]
            return [one.counters["bulk_fetched"] - one.jobs[0].counters["copy_bytes_kept"] for one in statuses]

        attempt = cluster.launch([A, B], steps=5, stuck_at=3, seal_first=True, **LARGE)
        wait_until(lambda: all(cluster.committed(node, tier="peer") == 3 for node in (A, B)), "replicas", timeout=60)
        attempt.kill()
        for path in look_for(cluster[B].dirs.shm, "rank-00000.copy-[01]"):
            damage(path, "flipped")
        size, before = max(path.stat().st_size for path in look_for(cluster[A].dirs.shm, "*.copy-[01]")), transferred()
        attempt = cluster.launch([B, A], steps=5, stuck_at=3, **LARGE)
        for rank in attempt.ranks:
            resumed = rank.wait_for("resumed", 60)
            assert (resumed["step"], resumed["digest"]) == (3, state_digest(3, rank.rank, **LARGE))

        def is_partial() -> bool:
            intact, damaged = (after - start for after, start in zip(transferred(), before, strict=True))
            return 0 <= intact < damaged < size / 2

        wait_until(is_partial, "only the damaged chunks, once a replica is in both counters", timeout=60)
