"""A cluster reshard fetches only the ranges that each node reads. Ranks are threads; daemons and Redis are real."""

from __future__ import annotations

import contextlib
import itertools
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from baft_client import ArrayCheckpointer, Part, attach_arrays
from baft_client.restore.checkpoint_reader import SavedShards
from baft_client.restore.shard_reader import ShardReader
from baftd.checkpoint.planning.reshard import ReadGeometry
from baftd.checkpoint.serialization.shard import CHUNK
from baftd.errors import BaftError, Degraded, TryAgain
from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote
from tests.support.object_server import ObjectServer

A, B, C = "node-a", "node-b", "node-c"
CHUNKS = 6
"""Size of the sharded tensor. Two or three ranks split it at chunk boundaries."""
TOTAL = CHUNKS * CHUNK
SLACK = 256 << 10
"""Upper bound for headers, auxiliary state and page rounding."""
_attempts = itertools.count(1)


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    with Zygote() as running:
        yield running


def make_cluster(zygote: Zygote, *, shared: bool = True, redundancy: str = "none") -> Cluster:
    return Cluster(3, zygote=zygote, shared=shared, redundancy=redundancy, durable_every="1000000 steps")


class Rank:
    """A rank that holds a slice of `arange + step`, or all of it if `replicated`."""

    def __init__(self, node: Node, rank: int, world: int, attempt: int, replicated: bool) -> None:
        self.node = node
        size = TOTAL // 4
        self.range = (0, size) if replicated else (size * rank // world, size * (rank + 1) // world)
        self.array = self.expected(0)
        self.partial_bytes = 0
        """Memory of the node's partial shards when this rank had read its state."""
        self.ckpt: ArrayCheckpointer = attach_arrays(
            "job", {"weight": self.array}, parts={"weight": Part((size,), (self.range,))}, extra={"lr": 1},
            load_extra=self._measure, rank=rank, world=world, incarnation=f"{attempt:032x}",
            settings=node.dirs.settings(),
        )  # fmt: skip

    def expected(self, step: int) -> npt.NDArray[np.int32]:
        return np.arange(*self.range, dtype=np.int32) + step

    def _measure(self, extra: dict[str, Any]) -> None:
        self.partial_bytes = sum(path.stat().st_blocks * 512 for path in partial_files(self.node))

    def resume(self) -> int:
        step = self.ckpt.resume(reshard=True)
        assert np.array_equal(self.array, self.expected(step))
        return step

    def train(self, durable: bool = False) -> None:
        with self.ckpt.update():
            self.array += 1
        self.ckpt.step()
        self.ckpt.save(durable=durable)


@contextlib.contextmanager
def launch(cluster: Cluster, places: Sequence[str], *, replicated: bool = False) -> Iterator[list[Rank]]:
    attempt = next(_attempts)
    with contextlib.ExitStack() as stack:
        ranks = []
        for rank, name in enumerate(places):
            ranks.append(Rank(cluster[name], rank, len(places), attempt, replicated))
            stack.callback(ranks[-1].ckpt.close)
        yield ranks


def on_all(ranks: Sequence[Rank], call: Callable[[Rank], Any]) -> list[Any]:
    """Return each rank's result or `BaftError`."""

    def run(rank: Rank) -> Any:
        try:
            return call(rank)
        except BaftError as error:
            return error

    with ThreadPoolExecutor(len(ranks)) as pool:
        return list(pool.map(run, ranks))


def save_step(cluster: Cluster, places: Sequence[str], *, durable: bool = False, replicated: bool = False) -> None:
    with launch(cluster, places, replicated=replicated) as ranks:
        assert on_all(ranks, Rank.resume) == [0] * len(ranks)
        assert on_all(ranks, lambda rank: rank.train(durable)) == [None] * len(ranks)


def reboot(cluster: Cluster) -> None:
    for node in cluster.nodes.values():
        node.daemon.terminate()
        node.die()
        node.daemon.spawn()
    for node in cluster.nodes.values():
        node.daemon.wait_ready()


def partial_files(node: Node) -> list[Path]:
    return look_for(node.dirs.shm, "*.partial")


def slot_ranks(node: Node) -> set[int]:
    return {int(path.name[5:10]) for path in look_for(node.dirs.shm, "rank-*.slot-*")}


def bulk_fetched(node: Node) -> int:
    return int(node.daemon.status().counters["bulk_fetched"])


def partial_fetched(node: Node) -> int:
    """Return the bytes that the node's last restore fetched into partial shards, from any tier."""
    return int(re.findall(r"event=partial_shards_removed .*fetched=(\d+)", node.daemon.log)[-1])


def assert_about(actual: Sequence[int], chunks: Sequence[int]) -> None:
    assert all(0 <= nbytes - count * CHUNK < SLACK for nbytes, count in zip(actual, chunks, strict=True)), actual


def before_first_fetch(monkeypatch: pytest.MonkeyPatch, world: int, fault: Callable[[], None]) -> None:
    """Run `fault` once, when all ranks have opened the checkpoint and none has requested tensor data."""
    barrier, prefetch, arrived = threading.Barrier(world, fault, timeout=60), SavedShards.prefetch, set()

    def wait_then_prefetch(self: SavedShards, fills: Any) -> None:
        if self not in arrived:
            arrived.add(self)
            barrier.wait()
        prefetch(self, fills)

    monkeypatch.setattr(SavedShards, "prefetch", wait_then_prefetch)


def test_memory_reshard_fetches_only_needed_chunks_and_keeps_the_parent(zygote: Zygote) -> None:
    with make_cluster(zygote) as cluster:
        nodes = list(cluster.nodes.values())
        save_step(cluster, [A, B])
        before = [bulk_fetched(node) for node in nodes]
        with launch(cluster, [A, C, B]) as ranks:
            assert on_all(ranks, Rank.resume) == [1, 1, 1]
            assert_about([rank.partial_bytes for rank in ranks], [0, 2, 0])
            assert_about([bulk_fetched(node) - old for node, old in zip(nodes, before, strict=True)], [0, 0, 2])
            assert [slot_ranks(node) for node in nodes] == [{0}, {1}, set()]
            assert not any(map(partial_files, nodes))
        # That attempt committed nothing, so the next one resumes from the same step, with yet another placement.
        with launch(cluster, [C, B, A]) as ranks:
            assert on_all(ranks, Rank.resume) == [1, 1, 1]
            assert_about([rank.partial_bytes for rank in ranks], [2, 1, 2])
            assert on_all(ranks, Rank.train) == [None] * 3
            wait_until(lambda: [slot_ranks(node) for node in nodes] == [{2}, {1}, {0}], "the parent's slots freed")
        # An unchanged layout fetches nothing.
        before = [bulk_fetched(node) for node in nodes]
        with launch(cluster, [C, B, A]) as ranks:
            assert on_all(ranks, Rank.resume) == [2, 2, 2]
            assert [bulk_fetched(node) for node in nodes] == before
        assert [node.daemon.status().counters["internal_errors"] for node in nodes] == [0, 0, 0]


@pytest.mark.parametrize("shared", [True, False])
@pytest.mark.sample(1)
def test_durable_reshard_reads_only_needed_chunks(zygote: Zygote, shared: bool) -> None:
    with make_cluster(zygote, shared=shared) as cluster:
        save_step(cluster, [A, B], durable=True)
        reboot(cluster)
        with launch(cluster, [A, B, C]) as ranks:
            assert on_all(ranks, Rank.resume) == [1, 1, 1]
            assert_about([rank.partial_bytes for rank in ranks], [2, 2, 2])
            assert_about([partial_fetched(rank.node) for rank in ranks], [2, 2, 2])
            assert not any(slot_ranks(rank.node) for rank in ranks)
            assert on_all(ranks, lambda rank: rank.train(durable=True)) == [None] * 3


@pytest.mark.full
def test_object_store_reshard_reads_only_needed_chunks(zygote: Zygote, object_server: ObjectServer) -> None:
    cluster, url = make_cluster(zygote), object_server.fresh_url()
    for node in cluster.nodes.values():
        node.dirs.more.update(durable_dir="off", durable_url=url, durable_endpoint=object_server.endpoint)
    with cluster:
        save_step(cluster, [A, B], durable=True)
        reboot(cluster)
        with launch(cluster, [A, B, C]) as ranks:
            assert on_all(ranks, Rank.resume) == [1, 1, 1]
            assert_about([rank.partial_bytes for rank in ranks], [2, 2, 2])


@pytest.mark.full
def test_every_read_path_fetches_its_chunks(zygote: Zygote) -> None:
    with make_cluster(zygote) as cluster:
        save_step(cluster, [A, B, C])
        with launch(cluster, [A]) as (rank,):
            shards, expected = rank.ckpt.session.resume(reshard=True).shards, rank.expected(1)
            assert shards is not None
            second, third = shards.image(1), shards.image(2)
            assert isinstance(second, ShardReader)
            # One element from each chunk: such a sparse read is not verified, so a hole would go unnoticed.
            view = second.region("weight", ReadGeometry((2,), 0, (CHUNK,), 0, (4,)), 4)
            assert view.tobytes() == expected[2 * CHUNK // 4 :: CHUNK // 4][:2].tobytes()
            assert third.array("weight").tobytes() == expected[4 * CHUNK // 4 :].tobytes()
            third.verify_rest()
            del view
            rank.ckpt.session.restored()


@pytest.mark.full
def test_replicated_tensor_is_read_from_a_local_shard(zygote: Zygote) -> None:
    with make_cluster(zygote) as cluster:
        save_step(cluster, [A, B, C], replicated=True)
        with launch(cluster, [C, A], replicated=True) as ranks:
            assert on_all(ranks, Rank.resume) == [1, 1]
            assert_about([partial_fetched(rank.node) for rank in ranks], [0, 0])


@pytest.mark.full
@pytest.mark.parametrize("durable", [True, False])
def test_source_is_lost_midway(zygote: Zygote, monkeypatch: pytest.MonkeyPatch, durable: bool) -> None:
    with make_cluster(zygote) as cluster:
        save_step(cluster, [A, B, C], durable=durable)
        before_first_fetch(monkeypatch, 2, cluster[C].die)
        with launch(cluster, [A, B]) as ranks:
            results = on_all(ranks, Rank.resume)
        if durable:
            assert results == [1, 1]
        else:
            assert isinstance(results[1], Degraded)
            assert all("no source can supply the shard of rank 2, step 1" in str(error) for error in results)
        wait_until(lambda: not partial_files(cluster[A]) + partial_files(cluster[B]), "the partial shards removed")


def test_corrupt_source_is_quarantined_and_the_durable_copy_is_used(zygote: Zygote) -> None:
    with make_cluster(zygote) as cluster:
        save_step(cluster, [A, B, C], durable=True)
        for path in look_for(cluster[C].dirs.shm, "rank-00002.slot-*"):
            with path.open("r+b") as file:
                file.seek(CHUNK)
                file.write(b"corrupt!")
        with launch(cluster, [A, B]) as ranks:
            assert on_all(ranks, Rank.resume) == [1, 1]
        assert cluster[B].daemon.status().jobs[0].counters["quarantined"]


@pytest.mark.full
def test_partial_shards_do_not_survive_a_daemon_restart(zygote: Zygote, monkeypatch: pytest.MonkeyPatch) -> None:
    def restart() -> None:
        assert partial_files(cluster[C])
        cluster[C].daemon.restart()
        assert not partial_files(cluster[C])

    with make_cluster(zygote) as cluster:
        save_step(cluster, [A, B])
        with monkeypatch.context() as patch, launch(cluster, [A, B, C]) as ranks:
            before_first_fetch(patch, 3, restart)
            results = on_all(ranks, Rank.resume)
        assert isinstance(results[2], TryAgain)
        assert all(isinstance(error, BaftError) for error in results), results
        with launch(cluster, [A, B, C]) as ranks:
            assert on_all(ranks, Rank.resume) == [1, 1, 1]


@pytest.mark.parametrize("redundancy", ["peer", "parity"])
@pytest.mark.sample(1)
def test_reshard_after_node_loss(zygote: Zygote, redundancy: str) -> None:
    with make_cluster(zygote, redundancy=redundancy) as cluster:
        with launch(cluster, [A, B, C]) as ranks:
            on_all(ranks, Rank.resume)
            on_all(ranks, Rank.train)
            wait_until(lambda: cluster.committed(A, tier="peer") == 1, "step 1 replicated")
        cluster[C].die()
        for _ in range(2):  # the first attempt commits nothing
            with launch(cluster, [A, B]) as ranks:
                assert on_all(ranks, Rank.resume) == [1, 1]


@pytest.mark.full
def test_exchanged_ranks_fetch_into_each_others_free_slots(zygote: Zygote) -> None:
    def inodes(node: Node, rank: int) -> set[int]:
        return {path.stat().st_ino for path in look_for(node.dirs.shm, f"rank-{rank:05d}.slot-*")}

    with make_cluster(zygote) as cluster:
        with launch(cluster, [A, B]) as ranks:
            for call in (Rank.resume, Rank.train, Rank.train):
                on_all(ranks, call)
        # These ranks are threads, so the daemons would otherwise consider their process alive.
        for name in (A, B):
            cluster[name].daemon.restart()
        before = inodes(cluster[A], 0)
        with launch(cluster, [B, A]) as ranks:
            assert on_all(ranks, Rank.resume) == [2, 2]
            assert len(inodes(cluster[A], 1) & before) == 1
            assert not inodes(cluster[A], 1) & inodes(cluster[A], 0)
            assert on_all(ranks, Rank.train) == [None, None]
        with launch(cluster, [A, B]) as ranks:
            assert on_all(ranks, Rank.resume) == [3, 3]
