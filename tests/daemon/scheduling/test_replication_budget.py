"""Test that real daemons count replication in the overhead budget."""

from __future__ import annotations

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow


def test_status_reports_replication_and_the_last_step_is_replicated(node_zygote: Zygote) -> None:
    settings = {"interval": "auto", "overhead_budget": "20 %", "redundancy": "peer", "durable_every": "1 h"}
    with Cluster(2, zygote=node_zygote, **settings) as cluster:
        daemon = cluster["node-a"].daemon
        start = cluster.launch(["node-a", "node-b"], steps=1_000_000, pause=0.05, elements=400_000)

        def is_counted() -> bool:
            jobs = daemon.status().jobs
            pacing = jobs[0].pacing if jobs else None
            return pacing is not None and pacing.replication_spacing > 0 and pacing.replication_overhead > 0

        wait_until(is_counted, lambda: f"replication in the overhead: {daemon.status().jobs}", timeout=60)
        start.kill()
        wait_until(
            lambda: cluster.committed("node-a", tier="peer") == cluster.committed("node-a"),
            "a replica of the last step",
            timeout=60,
        )
        assert daemon.status().counters["internal_errors"] == 0
