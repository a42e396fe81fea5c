"""Nodes report a mismatch in the settings that must be the same across the cluster."""

from __future__ import annotations

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow


def test_a_node_with_another_interval_is_told(node_zygote: Zygote) -> None:
    cluster = Cluster(3, zygote=node_zygote, durable_every="5 steps")
    cluster["node-c"].dirs.more["interval"] = "3 steps"
    with cluster:
        cluster["node-c"].daemon.restart()
        log = cluster["node-c"].daemon.log
        assert log.count("settings_differ") >= 1
        words = "node-c has interval 3 steps, but other nodes have interval every step"
        assert words in log
        for verb, code in (("status", 0), ("doctor", 5)):
            answer = cluster["node-c"].baftd(verb)
            assert (answer.code, words in " ".join(answer.output.split())) == (code, True), answer.output
        status = " ".join(cluster["node-a"].baftd("status").output.split())
        assert "settings differ" in status
        assert "but other nodes have interval 3 steps on node-c." in status
        cluster["node-c"].dirs.more["interval"] = "1 step"
        cluster["node-c"].daemon.restart()
        assert "settings differ" not in cluster["node-a"].baftd("status").output
