"""How commands report peer replicas: when healthy, when one is corrupt, and after a node is lost."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from scripts.harness.cluster import Cluster
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote
from tests.support.deployment import job_status

pytestmark = pytest.mark.slow


def flip(path: Path, offset: int) -> None:
    """Change one bit."""
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)
        file.seek(offset)
        file.write(bytes([byte[0] ^ 0x10]))


def test_what_commands_say_of_copies(node_zygote: Zygote) -> None:
    with Cluster(3, zygote=node_zygote, durable_every="1 h", node_lease="2 s") as cluster:
        node = cluster["node-a"]
        start = cluster.launch(["node-a", "node-b", "node-c"], steps=1_000_000, pause=0.02, wait_at=20)
        for rank in start.ranks:  # step 19 can commit before a rank has finished step 20
            rank.wait_for("waiting")
        wait_until(lambda: cluster.committed("node-a", tier="peer") == 19, "copies on other nodes")
        assert node.baftd("status").code == 0
        status = job_status(node, "--verbose")
        for expected in (
            r"losing one node now costs \d+ steps?( \(.*\))?: other nodes have replicas of step \d+$",
            r"replicas of this node's ranks are on node-[bc]; this node holds replicas of ranks? \S+ \(",
        ):
            assert re.search(rf"^  {expected}", status, re.M), status
        doctor = node.baftd("doctor")
        finding = r"^ok +copies on other nodes +can be stored on 2 other nodes, .* free on each$"
        assert re.search(finding, doctor.output, re.M), doctor.output
        trace = cluster.base / "t.json"
        assert node.baftd("trace", "--job", "job", "-o", str(trace)).code == 0
        assert {"daemon: copy", "daemon: keep"} <= set(re.findall(r"daemon: \w+", trace.read_text()))

        start.kill()
        job = node.daemon.status().jobs[0]
        assert job.counters["copy_bytes_sent"] > 0 < job.counters["copy_bytes_kept"]
        step = str(cluster.last_copied(20))
        assert re.search(rf"^job +{step} +1  committed +memory\+peer +3/3", node.baftd("list").output, re.M)
        good = node.baftd("verify", step, "--job", "job")
        copy = re.search(r"^ok .* rank (\d) copy (\S+) \d+ bytes$", good.output, re.M)
        assert copy is not None, good.output
        assert good.code == 0
        flip(Path(copy[2]), 100_000)
        bad = node.baftd("verify", step, "--job", "job")
        assert bad.code == 4
        expected = rf"^BAD .* rank {copy[1]} copy {copy[2]} chunk \d+ .*; fetched again from node-[bc]$"
        assert re.search(expected, bad.output, re.M), bad.output
        again = node.baftd("verify", step, "--job", "job")
        assert f"rank {copy[1]} copy" in again.output
        assert again.code == 0

        cluster["node-b"].die()
        wait_until(lambda: not all(one.alive for one in node.daemon.status().nodes), "the node is lost")
        assert re.search(rf"^job +{step} +1  committed +peer +3/3", node.baftd("list").output, re.M)
        assert re.search(r"^  memory   rank 1 replicas on node-[ac]$", node.baftd("show", step).output, re.M)
        plan = node.baftd("restore", "--job", "job", "--dry-run")
        assert f"would restore job job: step {step} " in plan.output
        assert re.search(r"^  1 +peer .*(\.copy-\d|peer replica)$", plan.output, re.M)


@pytest.mark.full
def test_small_state_is_enough_where_other_nodes_have_the_tensors(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, redundancy="none", durable_every="1 h", node_lease="2 s") as cluster:
        node = cluster["node-a"]
        start = cluster.launch(["node-a", "node-b"], steps=1_000_000, pause=0.05, replicas=True)
        start.wait_committed(30)
        output = job_status(node)
        expected = r"^  losing one node now costs \d+ steps?.*: other nodes have replicas of step (\d+)$"
        found = re.search(expected, output, re.M)
        assert found, output
        assert int(found[1]) > 5
        new = cluster.replace("node-b").name
        start.kill()
        assert cluster.launch(["node-a", new], steps=start.committed + 5, replicas=True).finish() >= int(found[1])


@pytest.mark.full
def test_without_redundancy_no_replication_is_reported_and_no_slot_is_kept(node_zygote: Zygote) -> None:
    """No copies are wanted then, so none are missing."""
    with Cluster(2, zygote=node_zygote, redundancy="none", durable_every="1 h") as cluster:
        node = cluster["node-a"]
        cluster.launch(["node-a", "node-b"], steps=1_000_000, pause=0.02).wait_committed(30)
        wait_until(lambda: node.daemon.status().jobs[0].counters.get("not_copied", 0) > 0, "a look at other nodes")
        output = job_status(node)
        assert 'tensors are not replicated to other nodes (redundancy = "none")' in output
        assert "replication is" not in output  # neither "in progress" nor "still running"
        assert "no_copies" not in node.daemon.log


@pytest.mark.full
def test_what_status_says_between_the_loss_of_a_node_and_the_next_start(node_zygote: Zygote) -> None:
    """Copies that lay on that node are gone, and others have become the last ones: a second loss shows it."""
    with Cluster(3, zygote=node_zygote, node_lease="2 s", durable_every="1 h") as cluster:
        node = cluster["node-a"]
        start = cluster.launch(["node-a", "node-b", "node-c"], steps=1_000_000, pause=0.02)
        wait_until(lambda: cluster.committed("node-a", tier="peer") >= 2, "copies on other nodes")
        cluster["node-c"].die()  # the others live on, as ranks do that wait in a collective
        wait_until(lambda: not all(one.alive for one in node.daemon.status().nodes), "the node is lost")
        expected = (
            r"^  ranks have exited or are unreachable on node-c: a restart resumes from step (\d+) and loses \d+ steps?"
            r"; losing another node first costs all progress, \d+ steps"
        )
        found = [re.search(expected, job_status(cluster[name]), re.M) for name in ("node-a", "node-b")]
        assert all(found), node.baftd("status").output
        start.kill()
        plan = node.baftd("restore", "--job", "job", "--dry-run")
        assert f"would restore job job: step {found[0][1]} " in plan.output  # type: ignore[index]
        # The other one has the only copy of what trained on node-c.
        keeps = any(look_for(node.dirs.shm, "rank-00002.copy-*.facts"))
        node, second = (cluster["node-b"], node) if keeps else (node, cluster["node-b"])
        second.die()
        wait_until(lambda: sum(one.alive for one in node.daemon.status().nodes) == 1, "the second one is lost")
        assert node.baftd("restore", "--job", "job", "--dry-run").code == 3
        expected = (
            r"^  ranks have exited or are unreachable on node-\w, node-\w, and no checkpoint is left to resume from$"
        )
        assert re.search(expected, job_status(node), re.M)


@pytest.mark.full
def test_replicas_of_the_previous_attempt_protect_a_resharded_step(node_zygote: Zygote) -> None:
    """The resharded attempt does not replicate the step, so status must count the replicas that already exist."""
    with Cluster(2, zygote=node_zygote, redundancy="peer", durable_every="1 h") as cluster:
        places = ["node-a", "node-b", "node-b"]
        start = cluster.launch(places, steps=1_000_000, replicas=True, save_at=3, stuck_at=3)
        wait_until(lambda: cluster.committed("node-a", tier="peer") == 3, "step 3 replicated", timeout=60)
        start.kill()
        again = cluster.launch(places[:2], steps=1_000_000, replicas=True, reshard=True, wait_at="resumed")
        step = again.resumed()
        for rank in again.ranks:
            rank.wait_for("waiting")
        expected = f"  losing one node now costs 0 steps: other nodes have replicas of step {step}\n"
        for node in cluster.nodes.values():
            wait_until(lambda node=node: expected in job_status(node), expected)  # type: ignore[misc]


@pytest.mark.full
def test_a_node_without_ranks_and_one_that_was_stopped(node_zygote: Zygote) -> None:
    with Cluster(3, zygote=node_zygote, node_lease="2 s") as cluster:
        idle, node = cluster["node-c"], cluster["node-a"]
        start = cluster.launch(["node-a", "node-b"], steps=1_000_000, pause=0.02)
        start.wait_committed(2)
        assert "job job runs on node-a, node-b: " in idle.baftd("status").output
        assert idle.baftd("stop").code == 0
        wait_until(lambda: any(one.silent > 2 for one in node.daemon.status().nodes), "its lease is over")
        assert re.search(r"^nodes: 2 alive: node-a, node-b; stopped: node-c$", node.baftd("status").output, re.M)


@pytest.mark.full
def test_a_job_that_cannot_go_on_says_which_nodes_are_missing(node_zygote: Zygote) -> None:
    with Cluster(2, zygote=node_zygote, redundancy="none", node_lease="1 s") as cluster:
        node = cluster["node-a"]
        start = cluster.launch(["node-a", "node-b"], steps=1_000_000, pause=0.02)
        start.wait_committed(2)
        start.kill()
        cluster["node-b"].die()
        answer = node.baftd("restore", "--job", "job", "--dry-run")
        assert (answer.code, "Missing nodes: node-b (" in answer.output) == (3, True), answer.output
        wait_until(lambda: not all(one.alive for one in node.daemon.status().nodes), "the node is lost")
        answer = node.baftd("restore", "--job", "job", "--dry-run")
        assert answer.code == 3
        assert re.search(r"Missing nodes: node-b \(unresponsive for \d+ s\)\.", answer.output), answer.output
