"""In a cluster, `baftd verify` reads the local shards and reports those that it did not verify."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow


def test_memory_is_read_and_other_nodes_are_named(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote) as cluster:
        start = cluster.launch(["node-a", "node-b"], steps=1_000_000, pause=0.01, wait_at=20)
        for rank in start.ranks:  # step 19 can commit before a rank has finished step 20
            rank.wait_for("waiting")
        wait_until(lambda: cluster.committed("node-a") == 19, "the last steps")
        start.kill()
        cluster.last_copied(20)  # until then slots of the step before are freed
        whole = cluster["node-a"].baftd("verify", "--job", "job")
        slot = re.search(r"^ok .* rank 0 memory (\S+) \d+ bytes$", whole.output, re.MULTILINE)
        assert (whole.code, slot is not None) == (0, True), whole.output
        assert "Not verified: shards in the memory of node-b." in whole.output
        assert slot is not None
        path = Path(slot[1])
        path.chmod(0o600)
        with path.open("r+b") as file:
            file.seek(60_000)
            byte = file.read(1)
            file.seek(60_000)
            file.write(bytes([byte[0] ^ 0x10]))
        damaged = cluster["node-a"].baftd("verify", "--job", "job")
        assert damaged.code == 4, damaged.output
        assert re.search(rf"^BAD .* rank 0 memory {re.escape(str(path))} ", damaged.output, re.MULTILINE)
