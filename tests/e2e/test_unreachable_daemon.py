"""What commands report while another node's daemon is down and its ranks are alive, and that their advice works."""

from __future__ import annotations

import re

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote
from tests.support.deployment import job_status

pytestmark = pytest.mark.slow

MISSING = r"node-b \(.*\)"


def test_a_daemon_that_is_gone_is_named_and_brings_back_what_it_holds(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, node_lease="2 s", redundancy="none", durable_every="1 h") as cluster:
        node, other = cluster["node-a"], cluster["node-b"]
        start = cluster.launch(["node-a", "node-b"], steps=1_000_000, pause=0.02)
        start.wait_committed(3)
        other.daemon.kill()
        wait_until(lambda: not all(one.alive for one in node.daemon.status().nodes), "the node is lost")
        status = job_status(node)
        assert "run `baftd start` on it to recover its in-memory checkpoints" in " ".join(status.split()), status
        assert re.search(r"^  ranks have exited or are unreachable on node-b", status, re.M), status
        for arguments in (("list",), ("verify", "--job", "job")):
            output = node.baftd(*arguments).output
            assert re.search(rf"in-memory checkpoints on {MISSING} are unknown\. .* run `baftd start`", output), output
        plan = node.baftd("restore", "--job", "job", "--dry-run")
        assert (plan.code, bool(re.search(rf"Missing nodes: {MISSING}", plan.output))) == (3, True), plan.output
        doctor = node.baftd("doctor").output
        assert re.search(r"^warn +nodes +no heartbeat: node-b ", doctor, re.M), doctor
        assert "nodes: If these machines are still up, run `baftd start` on them" in doctor

        assert other.baftd("start").code == 0
        reached = start.committed
        start.wait_committed(reached + 3)
        assert "are unknown" not in node.baftd("list").output
        assert node.baftd("restore", "--job", "job", "--dry-run").code == 0
        other.baftd("stop", "--force")


@pytest.mark.full
def test_a_job_that_begins_is_not_told_to_begin_again(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote) as cluster:
        node = cluster["node-a"]
        start = cluster.launch(["node-a", "node-b"], steps=10, wait_at=1, settle=False)
        for rank in start.ranks:
            rank.wait_for("waiting")
        plan = node.baftd("restore", "--job", "job", "--dry-run")
        assert plan.code == 75, plan.output
        assert not re.search("fresh=True|new job name", plan.output), plan.output
        start.kill()
