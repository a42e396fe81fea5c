"""Restore from a shared object store after all memory is lost and the ranks have moved to other nodes."""

from __future__ import annotations

import re

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote
from tests.support.object_server import ObjectServer

pytestmark = pytest.mark.slow

FOREVER = 1_000_000
PLACES = ["node-a", "node-b"]


@pytest.mark.full
def test_all_memory_is_lost(node_zygote: Zygote, object_server: ObjectServer) -> None:
    url = object_server.fresh_url()

    def steps() -> list[int]:
        found = (re.fullmatch(r"job/step-(\d+)\.e\d+/MANIFEST", name) for name in object_server.names(url))
        return sorted(int(match[1]) for match in found if match)

    settings = {"durable_every": "20 steps", "durable_keep": "2", "redundancy": "none"}  # copies are fetched, too
    cluster = Cluster(2, zygote=node_zygote, node_lease="1 s", **settings)
    for node in PLACES:
        cluster[node].dirs.more.update(durable_dir="off", durable_url=url, durable_endpoint=object_server.endpoint)
    with cluster:
        first = cluster.launch(PLACES, steps=FOREVER, pause=0.02)
        wait_until(lambda: max(steps(), default=0) > 60, "some durable steps")
        wait_until(lambda: len(steps()) <= 3, "older ones were removed")
        for node in PLACES:
            cluster[node].die()
        durable = steps()[-1]
        for node in PLACES:
            cluster[node].daemon.start()
        second = cluster.launch(["node-b", "node-a"], steps=first.committed + 20)
        assert second.resumed() >= durable
        for node in PLACES:
            assert cluster[node].daemon.status().counters.get("bulk_fetched", 0) == 0, f"{node} has asked the other"
        second.finish()
