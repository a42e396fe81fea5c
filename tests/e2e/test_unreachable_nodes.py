"""Real daemons in network namespaces, one of which reaches Redis while a firewall blocks its ports."""

from __future__ import annotations

import pytest

from baftd.daemon.runtime.peer_links import CONTROL_PORT
from scripts.harness.cluster import Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote
from tests.e2e.test_replaced_nodes import TIMEOUT, digests, events, running
from tests.faults.injection import FOREVER

PORTS = (CONTROL_PORT, CONTROL_PORT + 1)

pytestmark = pytest.mark.timeout(600)


@pytest.mark.full
def test_a_blocked_bystander_does_not_block_the_recovery_from_a_node_loss(node_zygote: Zygote) -> None:
    settings = {"node_lease": "2 s", "durable_every": "1 h", "copies_every": "1 h"}
    with Cluster(2, zygote=node_zygote, network=True, **settings) as cluster:

        def replicated() -> int:
            return cluster.committed("node-a", tier="peer")

        attempt = cluster.launch(["node-a", "node-b"], steps=FOREVER, pause=0.02)
        wait_until(lambda: 0 < replicated() < attempt.committed - 2, "replicas that lag", timeout=TIMEOUT)
        bystander = cluster.add()
        cluster.network.block_ports(bystander.name, *PORTS)
        bystander.daemon.start()
        new = cluster.replace("node-b")
        attempt.kill()
        step = replicated()  # Until the loss, a pause in training could start a replication.
        assert step > 0

        again = cluster.launch(["node-a", new.name], steps=attempt.committed + 20)
        assert again.finish() == step
        assert again.source == "peer"


@pytest.mark.parametrize(
    "ports",
    [pytest.param(PORTS, marks=pytest.mark.slow), pytest.param(PORTS[1:], marks=pytest.mark.full)],
    ids=["both", "bulk"],
)
def test_doctor_fails_on_a_node_whose_ports_are_blocked(node_zygote: Zygote, ports: tuple[int, ...]) -> None:
    with Cluster(1, zygote=node_zygote, network=True) as cluster:
        blocked = cluster.add()
        cluster.network.block_ports(blocked.name, *ports)
        blocked.daemon.start()
        result = blocked.baftd("doctor")
        assert result.code == 5, result.output
        assert "node-a: cannot reach this node" in result.output


@pytest.mark.full
def test_a_blocked_member_is_replaced(node_zygote: Zygote) -> None:
    with Cluster(3, zygote=node_zygote, network=True, durable_every="1 h") as cluster:
        nodes = list(cluster.nodes.values())
        with running(nodes[:2], "arrays", "reference") as runs:
            assert [run.wait(TIMEOUT) for run in runs.values()] == [0, 0]

        for node in nodes:
            (node.dirs.base / "hold").touch()
        with running(nodes, "arrays", "job") as runs:
            wait_until(lambda: len(events(nodes, "job", "resumed")) == 2, "the ranks", timeout=TIMEOUT)
            healthy, blocked = (event["node"] for event in events(nodes, "job", "resumed"))
            wait_until(lambda: cluster.committed(healthy.name, tier="peer") >= 4, "peer replicas", timeout=TIMEOUT)
            replicated = cluster.committed(healthy.name, tier="peer")
            cluster.network.block_ports(blocked.name, *PORTS)
            (healthy.dirs.base / "crash").touch()
            wait_until(lambda: len(events(nodes, "job", "resumed")) == 4, "a restart", timeout=TIMEOUT)
            for node in nodes:
                (node.dirs.base / "hold").unlink()
            assert [run.wait(TIMEOUT) for run in runs.values()] == [0, 0, 0]

        assert digests(set(nodes) - {blocked}, "job") == digests(nodes, "reference")
        assert events(nodes, "job", "resumed")[-1]["resumed"] >= replicated
        output = (healthy.dirs.base / "job.log").read_text()
        assert output.count(f"the other nodes cannot reach node {blocked.name}") == 2, output
        assert output.count(" is evicted") == output.count(f"node {blocked.name} is evicted") == 1, output
        assert "attempt 5" not in output
        assert "hung" not in output
