"""Inject peer replication faults: lost nodes, and replica holders that are partitioned, slow, full or dishonest.

Training must continue, and every restore must be bit-exact. Each case adds a row to the table in README.md.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgpack
import pytest

from baftd.checkpoint.model.metadata import ShardMetadata
from scripts.harness.cluster import DEFAULT_TIMEOUT, Attempt, Cluster
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote
from tests.faults.injection import FAULT_STEPS, FOREVER, fetch_during_fault, flip_bit
from tests.faults.matrix import (
    CLUSTER_FAULTS,
    EXIT_ROWS,
    FETCHING,
    SPARE,
    STANDALONE_ROWS,
    STARTING,
    STORE_ROWS,
    TRAINING,
)
from tests.faults.sampling import shuffled
from tests.support.fault_table import Row, listed
from tests.support.tmpfs import small_tmpfs

pytestmark = pytest.mark.slow

REPLICATING = "copies are made"

Action = Callable[[Cluster, str, str], object]

HOLDER_FAULTS: dict[str, tuple[Action, Action, bool]] = {
    "a replica holder is cut off": (
        lambda cluster, node, holder: cluster.network.cut(node, holder),
        lambda cluster, node, holder: cluster.network.heal(),
        True,
    ),
    "a replica holder is slow": (
        lambda cluster, node, holder: cluster.network.throttle(holder, 2),
        lambda cluster, node, holder: cluster.network.throttle(holder, None),
        True,
    ),
    "a replica holder freezes": (
        lambda cluster, node, holder: cluster[holder].daemon.freeze(),
        lambda cluster, node, holder: cluster[holder].daemon.thaw(),
        False,
    ),
    "a replica holder is killed": (
        lambda cluster, node, holder: cluster[holder].daemon.kill(),
        lambda cluster, node, holder: cluster[holder].daemon.start(),
        False,
    ),
}
"""Fault -> (inject, recover, whether replication continues meanwhile).

While a node's daemon is down, no step is committed, so there is nothing to replicate.
"""

BAD_REPLICAS = {
    "a replica holder lacks its replicas": "says kept",
    "a replica holder sends other bytes": "sends other bytes",
    "a bit flips in a copy": "",
}
"""Fault -> mode of `tests.support.fakes.lying_daemon`, or "" for a normal daemon."""

NODE_LOSSES = {
    "two nodes with each other's copies die": 2,
    "two nodes with copies elsewhere die": 2,
    "a node dies": 1,
}
"""Fault -> number of nodes that are permanently lost at once."""

PEER_ROWS = {
    *((fault, TRAINING) for fault in (*HOLDER_FAULTS, *NODE_LOSSES)),
    *((fault, FETCHING) for fault in (*BAD_REPLICAS, *HOLDER_FAULTS) if "slow" not in fault),
    ("a node dies", REPLICATING),
    ("a replica holder has no free memory", TRAINING),
}
"""The rows of these tests."""


def replica_holders(cluster: Cluster) -> dict[int, str]:
    """Return the node that holds each rank's newest peer replica."""
    found: dict[int, tuple[int, int, str]] = {}
    for name, node in cluster.nodes.items():
        for path in look_for(node.dirs.shm, "rank-*.copy-?.facts"):
            with suppress(FileNotFoundError):  # a newer replica is replacing it
                shard = ShardMetadata.from_record(msgpack.unpackb(path.read_bytes())[0])
                found[shard.rank] = max(found.get(shard.rank, (0, 0, "")), (shard.token.epoch, shard.step, name))
    return {rank: name for rank, (_, _, name) in found.items()}


def wait_replicated(cluster: Cluster, node: str, step: int) -> int:
    """Wait until `node` reports `step` or a later step as replicated, and return that step."""
    wait_until(lambda: cluster.committed(node, tier="peer") >= step, f"copies of step {step}", timeout=DEFAULT_TIMEOUT)
    return cluster.committed(node, tier="peer")


def replace_and_resume(
    cluster: Cluster, before: Attempt, placement: list[str], lost: list[str], fault: str, phase: str
) -> Row:
    """Replace the `lost` nodes, also in `placement`, then relaunch all ranks and train a few steps.

    The restored step must be durable, or no older than the last replicated step.
    """
    replicated = max(cluster.committed(name, tier="peer") for name in placement if cluster[name].daemon.running)
    new = {name: cluster.replace(name).name for name in lost}
    before.kill()
    placement[:] = [new.get(name, name) for name in placement]
    since = time.monotonic()
    attempt = cluster.launch(placement, steps=FOREVER, pause=0.02, tell=True)
    at = attempt.resumed()
    took = time.monotonic() - since
    attempt.wait_committed(at + 3)
    attempt.kill()
    assert attempt.source == "durable" or at >= replicated, f"{fault}: step {replicated} was copied, {at} restored"
    return Row(fault, phase, SPARE, max(0, before.reached - at), attempt.source, took)


@pytest.mark.full
def test_lost_nodes_restore_from_peers_unless_their_replicas_are_lost_too(node_zygote: Zygote, rows: list[Row]) -> None:
    """The losses occur in sequence in one cluster. Replica holders are found by inspecting shared memory."""
    with Cluster(4, zygote=node_zygote, durable_every="40 steps", node_lease="1 s") as cluster:
        placement = list(cluster.nodes)
        for fault, count in NODE_LOSSES.items():
            attempt = cluster.launch(placement, steps=FOREVER, pause=0.02, tell=True)
            wait_replicated(cluster, placement[0], attempt.resumed() + 1)
            wait_until(
                lambda: cluster.committed(placement[0], tier="durable") >= 40, "a durable step", timeout=DEFAULT_TIMEOUT
            )
            holder = replica_holders(cluster)[0]
            other = next(name for name in placement[1:] if name != holder)
            together = "each other" in fault
            row = replace_and_resume(
                cluster, attempt, placement, [placement[0], holder if together else other][:count], fault, TRAINING
            )
            assert row.source == ("durable" if together else "peer")
            rows.append(row)


def is_receiving(cluster: Cluster, holder: str, rank: int) -> bool:
    """Return whether `holder` is receiving a peer replica of the rank's shard."""
    files = {path.name for path in look_for(cluster[holder].dirs.shm, f"rank-{rank:05}.copy-*")}
    return any(f"{name}.facts" not in files for name in files if name[-1].isdigit())


@pytest.mark.full
@pytest.mark.parametrize("lost", ["node-a", pytest.param("node-b", marks=pytest.mark.full)])
def test_a_node_lost_during_replication_is_restored_from_a_peer(
    node_zygote: Zygote, rows: list[Row], lost: str
) -> None:
    """The earlier replicas remain usable, whether the sender or the holder dies."""
    with Cluster(2, zygote=node_zygote, network=True, node_lease="1 s", durable_every="1 h") as cluster:
        placement = list(cluster.nodes)
        attempt = cluster.launch(placement, steps=FOREVER, pause=0.02, tell=True)
        wait_replicated(cluster, "node-a", 3)
        cluster.network.throttle("node-b", 0.5)
        wait_until(lambda: is_receiving(cluster, "node-b", 0), "node-b fetches a copy")
        cluster[lost].die()
        cluster.network.throttle("node-b", None)
        row = replace_and_resume(cluster, attempt, placement, [lost], "a node dies", REPLICATING)
        assert row.source == "peer"
        if lost == "node-a":
            rows.append(row)


@pytest.mark.full
def test_losing_the_restore_leader_fails_the_attempt_and_the_next_one_resumes(node_zygote: Zygote) -> None:
    """The leader and its rank die during a fetch. The others get an error, even though their leader changes."""
    with Cluster(3, zygote=node_zygote, network=True, node_lease="1 s", durable_every="1 h") as cluster:
        placement = list(cluster.nodes)
        first = cluster.launch(placement, steps=FOREVER, pause=0.02, tell=True)
        replicated = wait_replicated(cluster, "node-a", 3)
        first.kill()
        (leader,) = (name for name in placement if "event=restore_plan" in cluster[name].daemon.log)
        one, other = (name for name in placement if name != leader)
        cluster.network.throttle(one, 0.2)
        swapped = {leader: leader, one: other, other: one}
        second = cluster.launch([swapped[name] for name in placement], steps=FOREVER)
        rank = placement.index(one)
        wait_until(lambda: bool(look_for(cluster[other].dirs.shm, f"rank-{rank:05}.slot-*")), "a shard is fetched")
        new = cluster.replace(leader).name
        cluster.network.throttle(one, None)
        for number, trainer in enumerate(second.ranks):
            if placement[number] != leader:
                assert "no node reports them any more" in trainer.wait_for("failed", DEFAULT_TIMEOUT)["text"]
        second.kill()
        third = cluster.launch([new if name == leader else name for name in placement], steps=first.reached + 20)
        assert third.finish() >= replicated


@pytest.mark.full
def test_training_continues_during_replica_holder_faults(node_zygote: Zygote, rows: list[Row]) -> None:
    """Replication resumes after each fault, so that a node lost at the end is restored from a peer."""
    faults = shuffled(HOLDER_FAULTS)
    with Cluster(3, zygote=node_zygote, network=True, node_lease="2 s", durable_every="1 h") as cluster:
        placement = list(cluster.nodes)
        attempt = cluster.launch(placement, steps=FOREVER, pause=0.01, settle=False, tell=True)
        for fault in faults:
            wait_replicated(cluster, "node-a", attempt.reached + 1)
            holder = replica_holders(cluster)[0]
            begin, end, copies = HOLDER_FAULTS[fault]
            begin(cluster, "node-a", holder)
            goal = attempt.reached + FAULT_STEPS
            wait_until(lambda goal=goal: attempt.reached >= goal, f"{fault}: training continues")
            if copies:
                wait_replicated(cluster, "node-a", attempt.reached)
            end(cluster, "node-a", holder)
            recovery_step, since = attempt.reached, time.monotonic()
            wait_replicated(cluster, "node-a", recovery_step)
            rows.append(Row(fault, TRAINING, "train on", seconds=time.monotonic() - since))
        assert replace_and_resume(cluster, attempt, placement, ["node-a"], "a node dies", TRAINING).source == "peer"


@pytest.mark.full
def test_a_lost_node_is_restored_despite_replica_holder_faults(node_zygote: Zygote, rows: list[Row]) -> None:
    """Each fault is injected while the peer replicas are being fetched."""
    faults = [fault for fault in shuffled(HOLDER_FAULTS) if "slow" not in fault]  # the link is already throttled
    with Cluster(2, zygote=node_zygote, network=True, node_lease="1 s", durable_every="1 h") as cluster:
        lost = "node-a"
        attempt = cluster.launch([lost, "node-b"], steps=FOREVER, pause=0.01, tell=True)
        for fault in faults:
            begin, end, _ = HOLDER_FAULTS[fault]
            replicated = wait_replicated(cluster, "node-b", attempt.resumed() + 3)
            new = cluster.replace(lost).name
            attempt.kill()
            again, survivors, since = fetch_during_fault(
                cluster, [new, "node-b"], partial(begin, cluster, new, "node-b"), partial(end, cluster, new, "node-b")
            )
            at = again.resumed()
            seconds, steps = time.monotonic() - since, max(0, attempt.reached - at)
            assert at >= replicated, f"{fault}: step {replicated} was copied, {at} restored"
            rows.append(Row(fault, FETCHING, survivors, steps, again.source, seconds))
            attempt, lost = again, new


@pytest.mark.full
def test_replicas_avoid_a_node_without_free_memory(node_zygote: Zygote, tmp_path: Path, rows: list[Row]) -> None:
    """The memory of node-b is only large enough for its own slots."""
    with small_tmpfs(tmp_path / "memory", "7240k", options="mode=700") as memory:
        cluster = Cluster(3, zygote=node_zygote, node_lease="1 s", durable_every="1 h", slots="5")
        dirs = cluster["node-b"].dirs
        dirs.shm.rmdir()
        dirs.shm = memory / "shm"
        dirs.shm.mkdir(mode=0o700)
        with cluster:
            placement = list(cluster.nodes)
            attempt = cluster.launch(placement, steps=FOREVER, pause=0.02, tell=True)
            wait_replicated(cluster, "node-a", 3)
            assert "node-b" not in replica_holders(cluster).values()
            row = replace_and_resume(
                cluster, attempt, placement, ["node-a"], "a replica holder has no free memory", TRAINING
            )
            assert row.source == "peer"
            rows.append(row)


@pytest.mark.parametrize("copies", [1, pytest.param(2, marks=pytest.mark.full)])
@pytest.mark.parametrize("fault", BAD_REPLICAS)
@pytest.mark.sample(1)
def test_a_bad_replica_falls_back_to_a_second_replica_or_durable_storage(
    node_zygote: Zygote, rows: list[Row], fault: str, copies: int
) -> None:
    """The holder has discarded the replica, sends wrong bytes, or has a flipped bit in it."""
    settings = {"node_lease": "1 s", "durable_every": "20 steps", "copies": str(copies)}
    cluster = Cluster(copies + 1, zygote=node_zygote, **settings)
    if lie := BAD_REPLICAS[fault]:
        cluster["node-b"].daemon.command = ["tests.support.fakes.lying_daemon", lie]
    with cluster:
        placement = list(cluster.nodes)
        attempt = cluster.launch(placement, steps=FOREVER, pause=0.02, tell=True)
        wait_until(lambda: cluster.committed("node-b", tier="durable") >= 20, "a durable step")
        wait_replicated(cluster, "node-b", attempt.reached)
        attempt.kill()
        if not lie:
            cluster["node-a"].die()
            wait_until(lambda: not is_receiving(cluster, "node-b", 0), "nothing writes over what is damaged")
            for path in look_for(cluster["node-b"].dirs.shm, "rank-00000.copy-?"):
                flip_bit(path, 100_000)
        row = replace_and_resume(cluster, attempt, placement, ["node-a"], fault, FETCHING)
        assert row.source == ("durable" if copies == 1 else "peer")
        if copies == 1:
            rows.append(row)


def test_every_fault_has_a_row_in_the_table(request: pytest.FixtureRequest, rows: list[Row]) -> None:
    """Check README.md. With `--write-table`, include the rows that this run is about to add."""
    writes = request.config.getoption("--write-table")
    found = listed() | {(row.fault, row.phase) for row in rows if writes}
    always = {(fault, phase) for fault in CLUSTER_FAULTS for phase in (TRAINING, STARTING, FETCHING)}
    others = STANDALONE_ROWS | EXIT_ROWS | STORE_ROWS
    assert found == always | others | PEER_ROWS
