"""Resharding on nodes that are smaller than the checkpoint. Ranks are threads; daemons and Redis are real."""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from msgspec import structs

from baft_client import Part, attach_arrays
from baft_client.connection import handshake
from baft_client.explicit import ExplicitSession
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.shard import CHUNK, TensorEntry
from baftd.checkpoint.sharding.ranges import Box
from baftd.convert.importer import ForeignShard, import_checkpoint
from baftd.errors import Degraded, TryAgain
from baftd.storage.filesystem.tier import DirectoryTier
from baftd.wire.messages import PrefetchRequest
from baftd.wire.messages.chunk_lease import LeaseChunks
from scripts.harness.cluster import Cluster, Node
from scripts.harness.daemon import look_for, wait_until
from scripts.harness.zygote import Zygote

A, B = "node-a", "node-b"
SHAPE = ROWS, COLUMNS = 3072, 4096
TOTAL = 4 * ROWS * COLUMNS
TIGHT = f"{TOTAL // 2} B"
NARROW = 16
"""So few columns that a rank does not verify them, and would take a freed chunk for zeros."""
_attempts = itertools.count(1)


def values(box: Box, step: int) -> npt.NDArray[np.int32]:
    rows, columns = (np.arange(*side, dtype=np.int32) for side in box)
    return rows[:, np.newaxis] * COLUMNS + columns + step


def import_matrix(cluster: Cluster, shards: int, step: int = 1) -> None:
    """Import the matrix of a step, split by rows."""

    def make_shard(rank: int) -> ForeignShard:
        box = ((ROWS * rank // shards, ROWS * (rank + 1) // shards), (0, COLUMNS))
        array = values(box, step)

        def fill(index: int, offset: int, buffer: memoryview) -> None:
            buffer[:] = array.data.cast("B")[offset : offset + len(buffer)]

        entry = TensorEntry("w", "I32", array.shape, array.nbytes, global_shape=SHAPE, ranges=box)
        return ForeignShard([entry], fill, state_tree.encode({"format": 1, "imported": True, "extra": {}}))

    assert cluster.durable is not None
    tier = DirectoryTier(cluster.durable, node=A)
    token = FencingToken(1, "f" * 32)
    tier.open_epoch("job", token)
    parts = [make_shard(rank) for rank in range(shards)]
    import_checkpoint(tier, "job", CheckpointId(1, step), parts, token=token, parent=None, progress=lambda _: None)


class Rank:
    """A rank that holds `width` columns, which touch every chunk of an imported matrix."""

    def __init__(self, node: Node, rank: int, world: int, attempt: int, width: int) -> None:
        self.box = ((0, ROWS), (rank * width, (rank + 1) * width))
        self.array = values(self.box, 0)
        self.ckpt = attach_arrays(
            "job", {"w": self.array}, parts={"w": Part(SHAPE, self.box)}, rank=rank, world=world,
            incarnation=f"{attempt:032x}", settings=node.dirs.settings(),
        )  # fmt: skip

    def resume(self) -> int:
        step = self.ckpt.resume(reshard=True)
        assert np.array_equal(self.array, values(self.box, step))
        return step

    def train(self) -> None:
        with self.ckpt.update():
            self.array += 1
        self.ckpt.step()
        self.ckpt.save(durable=False)


@contextlib.contextmanager
def launch(cluster: Cluster, places: Sequence[str], width: int = NARROW) -> Iterator[list[Rank]]:
    attempt = next(_attempts)
    with contextlib.ExitStack() as stack:
        ranks = []
        for rank, name in enumerate(places):
            ranks.append(Rank(cluster[name], rank, len(places), attempt, width))
            stack.callback(ranks[-1].ckpt.close)
        yield ranks


def on_all(ranks: Sequence[Rank], call: Callable[[Rank], Any]) -> set[Any]:
    with ThreadPoolExecutor(len(ranks)) as pool:
        return set(pool.map(call, ranks))


def fetched_chunks(node: Node) -> int:
    return int(re.findall(r"event=partial_shards_removed .*fetched=(\d+)", node.daemon.log)[-1]) // CHUNK


def after_each_reply(monkeypatch: pytest.MonkeyPatch, hook: Callable[[Any, Any, Callable[[Any], Any]], None]) -> None:
    """Call `hook` with each request of a resume, its reply, and a function that sends another request of its kind."""
    request_reply = handshake.request_reply

    def intercept(link: Any, message: Any, *arguments: Any, **options: Any) -> Any:
        def send(request: Any) -> Any:
            return request_reply(link, structs.replace(request), *arguments, **options)

        reply = send(message)
        hook(message, reply, send)
        return reply

    monkeypatch.setattr(handshake, "request_reply", intercept)


def test_single_daemon_streams_a_shard_that_is_larger_than_its_memory(node_zygote: Zygote) -> None:
    with Cluster(1, zygote=node_zygote, redis="", memory_limit=TIGHT) as cluster:
        import_matrix(cluster, 1)
        with launch(cluster, [A, A, A]) as ranks:
            assert on_all(ranks, Rank.resume) == {1}
            assert not look_for(cluster[A].dirs.shm, "*.partial")
            on_all(ranks, Rank.train)
            assert cluster.committed(A) == 2


@pytest.mark.parametrize("shards", [2, pytest.param(1, marks=pytest.mark.full)])
def test_cluster_streams_an_import_and_then_replicates(node_zygote: Zygote, shards: int) -> None:
    with Cluster(2, zygote=node_zygote, memory_limit=TIGHT) as cluster:
        import_matrix(cluster, shards)
        with launch(cluster, [A, B]) as ranks:
            assert on_all(ranks, Rank.resume) == {1}
            assert [fetched_chunks(cluster[name]) for name in (A, B)] == [TOTAL // CHUNK] * 2
            on_all(ranks, Rank.train)
            wait_until(lambda: cluster.committed(A, tier="peer") == 2, "step 2 replicated")


def test_repeated_and_outdated_requests_leave_a_lease_intact(
    node_zygote: Zygote, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[LeaseChunks] = []

    def repeat(message: Any, reply: Any, send: Callable[[Any], Any]) -> None:
        if isinstance(message, LeaseChunks):
            assert send(message).count == reply.count
            if sent:
                with pytest.raises(TryAgain, match="no longer waits"):
                    send(sent[0])
            sent.append(message)

    after_each_reply(monkeypatch, repeat)
    with Cluster(1, zygote=node_zygote, redis="", memory_limit=TIGHT) as cluster:
        import_matrix(cluster, 1)
        with launch(cluster, [A]) as (rank,):
            assert rank.resume() == 1
    assert len(sent) > 2


@pytest.mark.full
@pytest.mark.parametrize("is_last", [False, True])
def test_daemon_restarts_during_a_lease(node_zygote: Zygote, monkeypatch: pytest.MonkeyPatch, is_last: bool) -> None:
    def restart(message: Any, reply: Any, send: object) -> None:
        if isinstance(message, LeaseChunks):
            ((_, start, stop),) = message.wanted
            if (reply.count == stop - start) == is_last:
                cluster[A].daemon.restart()

    with Cluster(1, zygote=node_zygote, redis="", memory_limit=TIGHT) as cluster:
        import_matrix(cluster, 1)
        with monkeypatch.context() as patch, launch(cluster, [A]) as (rank,):
            after_each_reply(patch, restart)
            with contextlib.nullcontext() if is_last else pytest.raises(TryAgain, match="daemon restarted"):
                assert rank.resume() == 1
        with launch(cluster, [A]) as (rank,):
            assert rank.resume() == 1


def test_shard_that_would_fill_the_node_is_not_prefetched(node_zygote: Zygote) -> None:
    with Cluster(1, zygote=node_zygote, redis="", memory_limit=f"{TOTAL + 2 * CHUNK} B") as cluster:
        import_matrix(cluster, 1)
        daemon = cluster[A].daemon
        daemon.request(PrefetchRequest(job="job"))
        wait_until(lambda: "prefetched" in daemon.log, "the end of the prefetch")
        assert "too large for this node" in daemon.log
        assert not look_for(daemon.dirs.shm, "*.partial")


@pytest.mark.full
def test_damage_in_a_streamed_shard_costs_one_start(node_zygote: Zygote) -> None:
    with Cluster(1, zygote=node_zygote, redis="", memory_limit=TIGHT) as cluster:
        import_matrix(cluster, 1)
        import_matrix(cluster, 1, step=2)
        with max(look_for(cluster.base, "*.safetensors")).open("r+b") as file:
            file.seek(TOTAL // 2)
            file.write(b"corrupt!")
        with launch(cluster, [A]) as (rank,), pytest.raises(Degraded, match="no source can supply"):
            rank.resume()
        with launch(cluster, [A]) as (rank,):
            assert rank.resume() == 1


@pytest.mark.full
def test_checkpoint_that_was_kept_open_is_freed_when_the_job_finishes(node_zygote: Zygote) -> None:
    with Cluster(1, zygote=node_zygote, redis="", memory_limit=TIGHT) as cluster:
        import_matrix(cluster, 1)
        dirs = cluster[A].dirs
        with contextlib.closing(ExplicitSession.attach("job", settings=dirs.settings())) as session:
            assert isinstance(session, ExplicitSession)
            session.open(reshard=True)
            assert look_for(dirs.shm, "*.partial")
            session.finish()
        assert not look_for(dirs.shm, "*.partial")
