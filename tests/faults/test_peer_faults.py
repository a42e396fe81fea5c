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

COPYING = "copies are made"

Action = Callable[[Cluster, str, str], object]

KEEPERS: dict[str, tuple[Action, Action, bool]] = {
    "a keeper of copies is cut off": (
        lambda cluster, node, keeper: cluster.network.cut(node, keeper),
        lambda cluster, node, keeper: cluster.network.heal(),
        True,
    ),
    "a keeper of copies is slow": (
        lambda cluster, node, keeper: cluster.network.throttle(keeper, 2),
        lambda cluster, node, keeper: cluster.network.throttle(keeper, None),
        True,
    ),
    "a keeper of copies freezes": (
        lambda cluster, node, keeper: cluster[keeper].daemon.freeze(),
        lambda cluster, node, keeper: cluster[keeper].daemon.thaw(),
        False,
    ),
    "a keeper of copies is killed": (
        lambda cluster, node, keeper: cluster[keeper].daemon.kill(),
        lambda cluster, node, keeper: cluster[keeper].daemon.start(),
        False,
    ),
}
"""How each comes and how it goes, and whether copies are made meanwhile. Where the daemon of a node is gone nothing is
committed, so there is nothing to copy."""

LIES = {
    "a keeper of copies has none of them": "says kept",
    "a keeper of copies sends other bytes": "sends other bytes",
    "a bit flips in a copy": "",
}
"""What the daemon is told to do, if it is to lie: see `tests.support.fakes.lying_daemon`."""

NODES = {
    "two nodes with each other's copies die": 2,
    "two nodes with copies elsewhere die": 2,
    "a node dies": 1,
}
"""How many are gone for good at once."""

PEER_ROWS = {
    *((fault, TRAINING) for fault in (*KEEPERS, *NODES)),
    *((fault, FETCHING) for fault in (*LIES, *KEEPERS) if "slow" not in fault),
    ("a node dies", COPYING),
    ("a keeper of copies has no room", TRAINING),
}
"""The rows of these tests."""


def kept(cluster: Cluster) -> dict[int, str]:
    """Where the newest copy of each rank's shard lies."""
    found: dict[int, tuple[int, int, str]] = {}
    for name, node in cluster.nodes.items():
        for path in look_for(node.dirs.shm, "rank-*.copy-?.facts"):
            with suppress(FileNotFoundError):  # the next one comes in
                shard = ShardMetadata.from_record(msgpack.unpackb(path.read_bytes())[0])
                found[shard.rank] = max(found.get(shard.rank, (0, 0, "")), (shard.token.epoch, shard.step, name))
    return {rank: name for rank, (_, _, name) in found.items()}


def wait_copied(cluster: Cluster, node: str, step: int) -> int:
    """Until other nodes have copies of that step or of a later one, as this node knows it; of which one."""
    wait_until(lambda: cluster.committed(node, tier="peer") >= step, f"copies of step {step}", timeout=DEFAULT_TIMEOUT)
    return cluster.committed(node, tier="peer")


def lose(cluster: Cluster, before: Attempt, places: list[str], lost: list[str], fault: str, phase: str) -> Row:
    """These nodes are gone for good. New ones take their places, in `places` too, and all ranks start again: they go on
    for a while. The step that was restored must be one that was copied before, or a durable one."""
    copied = max(cluster.committed(name, tier="peer") for name in places if cluster[name].daemon.running)
    new = {name: cluster.replace(name).name for name in lost}
    before.kill()
    places[:] = [new.get(name, name) for name in places]
    since = time.monotonic()
    start = cluster.launch(places, steps=FOREVER, pause=0.02, tell=True)
    at = start.resumed()
    took = time.monotonic() - since
    start.wait_committed(at + 3)
    start.kill()
    assert start.source == "durable" or at >= copied, f"{fault}: step {copied} was copied, {at} restored"
    return Row(fault, phase, SPARE, max(0, before.reached - at), start.source, took)


def test_nodes_die_for_good(node_zygote: Zygote, rows: list[Row]) -> None:
    """One after the other in the same cluster. Where copies lie is seen in the memory of the nodes."""
    with Cluster(4, zygote=node_zygote, durable_every="40 steps", node_lease="1 s") as cluster:
        places = list(cluster.nodes)
        for fault, count in NODES.items():
            start = cluster.launch(places, steps=FOREVER, pause=0.02, tell=True)
            wait_copied(cluster, places[0], start.resumed() + 1)
            wait_until(
                lambda: cluster.committed(places[0], tier="durable") >= 40, "a durable step", timeout=DEFAULT_TIMEOUT
            )
            keeper = kept(cluster)[0]
            other = next(name for name in places[1:] if name != keeper)
            together = "each other" in fault
            row = lose(cluster, start, places, [places[0], keeper if together else other][:count], fault, TRAINING)
            assert row.source == ("durable" if together else "peer")
            rows.append(row)


def comes_in(cluster: Cluster, keeper: str, rank: int) -> bool:
    """Whether a copy of the rank's shard is on its way to that node."""
    files = {path.name for path in look_for(cluster[keeper].dirs.shm, f"rank-{rank:05}.copy-*")}
    return any(f"{name}.facts" not in files for name in files if name[-1].isdigit())


@pytest.mark.full
@pytest.mark.parametrize("lost", ["node-a", pytest.param("node-b", marks=pytest.mark.full)])
def test_a_node_dies_while_copies_are_made(node_zygote: Zygote, rows: list[Row], lost: str) -> None:
    """The one whose shard it is, or the one that fetches it: the copies before are there."""
    with Cluster(2, zygote=node_zygote, network=True, node_lease="1 s", durable_every="1 h") as cluster:
        places = list(cluster.nodes)
        start = cluster.launch(places, steps=FOREVER, pause=0.02, tell=True)
        wait_copied(cluster, "node-a", 3)
        cluster.network.throttle("node-b", 0.5)
        wait_until(lambda: comes_in(cluster, "node-b", 0), "node-b fetches a copy")
        cluster[lost].die()
        cluster.network.throttle("node-b", None)
        row = lose(cluster, start, places, [lost], "a node dies", COPYING)
        assert row.source == "peer"
        if lost == "node-a":
            rows.append(row)


@pytest.mark.full
def test_the_node_that_leads_a_start_dies(node_zygote: Zygote) -> None:
    """With its rank, while shards are fetched: the others are told so, though their new leader never heard of it."""
    with Cluster(3, zygote=node_zygote, network=True, node_lease="1 s", durable_every="1 h") as cluster:
        places = list(cluster.nodes)
        first = cluster.launch(places, steps=FOREVER, pause=0.02, tell=True)
        copied = wait_copied(cluster, "node-a", 3)
        first.kill()
        (leader,) = (name for name in places if "event=restore_plan" in cluster[name].daemon.log)
        one, other = (name for name in places if name != leader)
        cluster.network.throttle(one, 0.2)
        swapped = {leader: leader, one: other, other: one}
        second = cluster.launch([swapped[name] for name in places], steps=FOREVER)
        rank = places.index(one)
        wait_until(lambda: bool(look_for(cluster[other].dirs.shm, f"rank-{rank:05}.slot-*")), "a shard is fetched")
        new = cluster.replace(leader).name
        cluster.network.throttle(one, None)
        for number, rank_there in enumerate(second.ranks):
            if places[number] != leader:
                assert "no node reports them any more" in rank_there.wait_for("failed", DEFAULT_TIMEOUT)["text"]
        second.kill()
        third = cluster.launch([new if name == leader else name for name in places], steps=first.reached + 20)
        assert third.finish() >= copied


@pytest.mark.full
def test_training_goes_on_whatever_keepers_do(node_zygote: Zygote, rows: list[Row]) -> None:
    """Copies are made again. Afterwards a node is lost."""
    faults = shuffled(KEEPERS)
    with Cluster(3, zygote=node_zygote, network=True, node_lease="2 s", durable_every="1 h") as cluster:
        places = list(cluster.nodes)
        start = cluster.launch(places, steps=FOREVER, pause=0.01, settle=False, tell=True)
        for fault in faults:
            wait_copied(cluster, "node-a", start.reached + 1)
            keeper = kept(cluster)[0]
            begin, end, copies = KEEPERS[fault]
            begin(cluster, "node-a", keeper)
            goal = start.reached + FAULT_STEPS
            wait_until(lambda goal=goal: start.reached >= goal, f"{fault}: training continues")
            if copies:
                wait_copied(cluster, "node-a", start.reached)
            end(cluster, "node-a", keeper)
            back, since = start.reached, time.monotonic()
            wait_copied(cluster, "node-a", back)
            rows.append(Row(fault, TRAINING, "train on", seconds=time.monotonic() - since))
        assert lose(cluster, start, places, ["node-a"], "a node dies", TRAINING).source == "peer"


@pytest.mark.full
def test_a_lost_node_is_restored_through_what_its_keeper_does(node_zygote: Zygote, rows: list[Row]) -> None:
    """While its copies are fetched."""
    faults = [fault for fault in shuffled(KEEPERS) if "slow" not in fault]  # that it is anyway
    with Cluster(2, zygote=node_zygote, network=True, node_lease="1 s", durable_every="1 h") as cluster:
        lost = "node-a"
        start = cluster.launch([lost, "node-b"], steps=FOREVER, pause=0.01, tell=True)
        for fault in faults:
            begin, end, _ = KEEPERS[fault]
            copied = wait_copied(cluster, "node-b", start.resumed() + 3)
            new = cluster.replace(lost).name
            start.kill()
            again, survivors, since = fetch_during_fault(
                cluster, [new, "node-b"], partial(begin, cluster, new, "node-b"), partial(end, cluster, new, "node-b")
            )
            at = again.resumed()
            seconds, steps = time.monotonic() - since, max(0, start.reached - at)
            assert at >= copied, f"{fault}: step {copied} was copied, {at} restored"
            rows.append(Row(fault, FETCHING, survivors, steps, again.source, seconds))
            start, lost = again, new


def test_a_keeper_has_no_room(node_zygote: Zygote, tmp_path: Path, rows: list[Row]) -> None:
    """Beside its own slots: another node keeps the copies."""
    with small_tmpfs(tmp_path / "memory", "7240k", options="mode=700") as memory:
        cluster = Cluster(3, zygote=node_zygote, node_lease="1 s", durable_every="1 h", slots="5")
        dirs = cluster["node-b"].dirs
        dirs.shm.rmdir()
        dirs.shm = memory / "shm"
        dirs.shm.mkdir(mode=0o700)
        with cluster:
            places = list(cluster.nodes)
            start = cluster.launch(places, steps=FOREVER, pause=0.02, tell=True)
            wait_copied(cluster, "node-a", 3)
            assert "node-b" not in kept(cluster).values()
            row = lose(cluster, start, places, ["node-a"], "a keeper of copies has no room", TRAINING)
            assert row.source == "peer"
            rows.append(row)


@pytest.mark.parametrize("copies", [1, pytest.param(2, marks=pytest.mark.full)])
@pytest.mark.parametrize("fault", LIES)
@pytest.mark.sample(1)
def test_a_keeper_lies(node_zygote: Zygote, rows: list[Row], fault: str, copies: int) -> None:
    """An only copy is worth nothing then: the durable step is what is left. Of two the other one is taken."""
    settings = {"node_lease": "1 s", "durable_every": "20 steps", "copies": str(copies)}
    cluster = Cluster(copies + 1, zygote=node_zygote, **settings)
    if lie := LIES[fault]:
        cluster["node-b"].daemon.command = ["tests.support.fakes.lying_daemon", lie]
    with cluster:
        places = list(cluster.nodes)
        start = cluster.launch(places, steps=FOREVER, pause=0.02, tell=True)
        wait_until(lambda: cluster.committed("node-b", tier="durable") >= 20, "a durable step")
        wait_copied(cluster, "node-b", start.reached)
        start.kill()
        if not lie:
            cluster["node-a"].die()
            wait_until(lambda: not comes_in(cluster, "node-b", 0), "nothing writes over what is damaged")
            for path in look_for(cluster["node-b"].dirs.shm, "rank-00000.copy-?"):
                flip_bit(path, 100_000)
        row = lose(cluster, start, places, ["node-a"], fault, FETCHING)
        assert row.source == ("durable" if copies == 1 else "peer")
        if copies == 1:
            rows.append(row)


def test_every_fault_has_a_row_in_the_table(request: pytest.FixtureRequest, rows: list[Row]) -> None:
    """Of README.md, with those of this run where they are about to be written there (`--write-table`)."""
    writes = request.config.getoption("--write-table")
    found = listed() | {(row.fault, row.phase) for row in rows if writes}
    always = {(fault, phase) for fault in CLUSTER_FAULTS for phase in (TRAINING, STARTING, FETCHING)}
    others = STANDALONE_ROWS | EXIT_ROWS | STORE_ROWS
    assert found == always | others | PEER_ROWS
