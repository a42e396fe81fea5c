"""Preempt the nodes of a job with SIGTERM, as a scheduler or cloud provider does."""

from __future__ import annotations

import signal
import time

import pytest

from baftd.wire.messages import StopRequest
from scripts.harness.cluster import Attempt, Cluster
from scripts.harness.daemon import wait_until
from scripts.harness.zygote import Zygote

pytestmark = pytest.mark.slow

LAST = 12
"""Step behind which the ranks wait, as in a collective."""
LARGE = 200_000
"""Elements of an array: the shard is no longer so small that it is written at once whatever the cadence."""


def stuck(cluster: Cluster, **options: object) -> Attempt:
    """A rank on each of two nodes; both wait behind step `LAST`."""
    start = cluster.launch(["node-a", "node-b"], steps=1_000_000, tell=True, each=[{"stuck_at": LAST}] * 2, **options)
    for rank in start.ranks:
        rank.wait_for("stuck")
    return start


@pytest.mark.smoke
@pytest.mark.parametrize("told", ["ranks", "ranks and daemons", "daemons twice", "daemons by `baftd stop` as well"])
@pytest.mark.sample(1)
def test_what_all_ranks_have_finished_outlives_the_nodes(node_zygote: Zygote, told: str) -> None:
    """All are shut down at the same moment, and nothing of their memory is left."""
    with Cluster(2, zygote=node_zygote, durable_every="1 h", copies_every="1 h", node_lease="1 s") as cluster:
        start = stuck(cluster)
        daemons = [node.daemon.process for node in cluster.nodes.values() if told != "ranks"]
        for process in daemons:
            assert process is not None
            process.terminate()
        if "`" in told:
            for node in cluster.nodes.values():
                node.daemon.request(StopRequest())
        elif "twice" in told:  # by what forwards signals, which the whole group has already
            time.sleep(0.1)
            for process in daemons:
                assert process is not None
                process.terminate()
        for rank in start.ranks:
            rank.process.terminate()
        assert [rank.wait() for rank in start.ranks] == [-signal.SIGTERM] * 2
        assert [process.wait(20) for process in daemons if process is not None] == [0] * len(daemons)
        places = [cluster.replace(name).name for name in ("node-a", "node-b")]
        assert cluster.launch(places, steps=LAST + 2).finish() == LAST


@pytest.mark.full
def test_what_a_start_began_from_outlives_the_nodes(node_zygote: Zygote) -> None:
    """They are shut down before it has a step of its own, as in the minutes of compiling. Nothing was durable."""
    with Cluster(2, zygote=node_zygote, durable_every="1 h", copies_every="1 h") as cluster:
        start = stuck(cluster)
        wait_until(lambda: start.committed >= LAST - 1, "the last step but one")
        start.kill()
        again = cluster.launch(["node-a", "node-b"], steps=1_000_000, each=[{"wait_at": "resumed"}] * 2)
        resumed = again.resumed()
        assert resumed >= LAST - 1
        daemons = [node.daemon.process for node in cluster.nodes.values()]
        for process in (*daemons, *(rank.process for rank in again.ranks)):
            assert process is not None
            process.terminate()
        assert [rank.wait() for rank in again.ranks] == [-signal.SIGTERM] * 2
        assert [process.wait(20) for process in daemons if process is not None] == [0, 0]
        places = [cluster.replace(name).name for name in ("node-a", "node-b")]
        assert cluster.launch(places, steps=LAST + 2).finish() == resumed


@pytest.mark.parametrize("ends", ["without a word", "and are told"])
@pytest.mark.full
def test_a_job_that_has_crashed_becomes_durable(node_zygote: Zygote, ends: str) -> None:
    """Nobody starts it again, and some time later the machines go, or at once."""
    with Cluster(2, zygote=node_zygote, durable_every="1 h", copies_every="1 h") as cluster:
        start = stuck(cluster)
        wait_until(lambda: start.committed >= LAST - 1, "the last step but one")
        start.kill()
        if ends == "and are told":
            daemons = [node.daemon.process for node in cluster.nodes.values()]
            for process in daemons:
                assert process is not None
                process.terminate()
            assert [process.wait(20) for process in daemons if process is not None] == [0, 0]
        else:
            wait_until(lambda: cluster.committed("node-a", tier="durable") >= LAST - 1, "a durable step", timeout=40)
        places = [cluster.replace(name).name for name in ("node-a", "node-b")]
        assert cluster.launch(places, steps=LAST + 2).finish() >= LAST - 1


@pytest.mark.full
def test_where_one_node_is_told_the_others_write_their_part_at_once(node_zygote: Zygote) -> None:
    """Their own processes wait for nothing, not even for the end of their copies, and the next durable step is an hour
    away."""
    with Cluster(2, zygote=node_zygote, durable_every="1 h", copies_every="1 h") as cluster:
        start = stuck(cluster, elements=LARGE)
        start.ranks[0].process.terminate()
        assert start.ranks[0].wait() == -signal.SIGTERM
        assert cluster.committed("node-a", tier="durable") == LAST
        assert start.ranks[1].process.poll() is None


@pytest.mark.full
def test_nobody_waits_for_a_part_that_was_lost(node_zygote: Zygote) -> None:
    """The step that is to become durable lay on two nodes, and one has gone without a word."""
    with Cluster(2, zygote=node_zygote, durable_every="1 h", copies_every="1 h", node_lease="1 s") as cluster:
        start = stuck(cluster)
        wait_until(lambda: start.committed >= LAST - 1, "the last step but one")
        cluster["node-a"].die()
        start.ranks[1].process.terminate()
        assert start.ranks[1].wait() == -signal.SIGTERM
        logs = "".join(text for _, text in cluster["node-b"].dirs.logs())
        assert "event=told_to_end" in logs
        assert "[not_safe]" not in logs, "the daemon did not release the trainer before `exit_wait` ran out"
