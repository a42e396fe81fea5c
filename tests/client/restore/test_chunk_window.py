"""Read partial shards through the real `ChunkCache`, from files in which every chunk that it evicts is zeroed."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest
from msgspec import structs

from baft_client.engine.base import CopyEngine
from baft_client.engine.factory import load_engine
from baft_client.restore.checkpoint_reader import SavedShards
from baftd.checkpoint.planning.reshard import ReadPlan, ReadRequest, SavedTensor, plan_reads
from baftd.checkpoint.recovery import chunk_cache
from baftd.checkpoint.recovery.chunk_cache import ChunkCache
from baftd.checkpoint.serialization.shard import CHUNK, TensorEntry
from baftd.checkpoint.sharding.ranges import Box, full_box
from baftd.errors import TryAgain
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.wire.messages import RankShard
from baftd.wire.messages.chunk_lease import Chunk
from tests.client.slot_files import write_slot

SHAPE = (3, 701, 1501)
"""Four chunks of 4-byte elements, whose boundaries are inside rows."""
PLENTY = 1 << 40


@pytest.fixture
def engine() -> Iterator[CopyEngine]:
    made = load_engine(None)
    yield made
    made.stop()


def random_array(itemsize: int = 4) -> npt.NDArray[Any]:
    data = bytearray(np.random.default_rng(0).bytes(itemsize * int(np.prod(SHAPE))))
    return np.frombuffer(data, f"V{itemsize}").reshape(SHAPE)


class Node:
    """A node with one partial shard, which holds `arrays` in their memory order."""

    def __init__(self, directory: Path, capacity: int, **arrays: npt.NDArray[Any]) -> None:
        saved = []
        for name, array in arrays.items():
            strides = None if array.flags.c_contiguous else tuple(step // array.itemsize for step in array.strides)
            entry = TensorEntry(
                name, "X", SHAPE, array.nbytes, global_shape=SHAPE, ranges=full_box(SHAPE), strides=strides
            )
            saved.append((entry, array.ravel("K").tobytes()))
        self.arrays = arrays
        self.capacity = capacity
        self.slot = write_slot(directory, 0, 1, saved)
        self.data = self.slot.path.read_bytes()[IMAGE_OFFSET:]
        self.table = self.slot.plan.chunks(1)
        self.cache = ChunkCache(lambda chunk: self.table[chunk[1]][1])
        self.fetched: Counter[Chunk] = Counter()
        self.peak = 0
        self.loses_replies = False
        for placement in self.slot.plan.placements:
            self._write(placement.offset, bytes(placement.nbytes))

    def _write(self, offset: int, data: bytes) -> None:
        with self.slot.path.open("r+b") as file:
            file.seek(IMAGE_OFFSET + offset)
            file.write(data)

    def _lease(
        self, rank: int, wanted: Sequence[Chunk], planned: Sequence[Chunk] | None, finished: Sequence[Chunk]
    ) -> int:
        self.cache.update_plan(rank, planned, finished)
        granted = self.cache.lease(rank, wanted, self.capacity, len(self.data))
        for _, number in self.cache.evict(self.capacity - self.cache.missing_bytes(granted)):
            offset, size = self.table[number]
            self._write(offset, bytes(size))
        for chunk in granted:
            if chunk not in self.cache:
                offset, size = self.table[chunk[1]]
                self._write(offset, self.data[offset : offset + size])
                self.fetched[chunk] += 1
        self.cache.add(granted)
        self.peak = max(self.peak, self.cache.nbytes)
        if self.loses_replies:
            raise TryAgain("the reply was lost.")
        return len(granted)

    def open(self, engine: CopyEngine, rank: int = 0) -> SavedShards:
        self.cache.add_reader(rank)
        shard = RankShard(0, structs.replace(self.slot.rank_shard.image, partial=True))
        return SavedShards([shard], engine, job="job", world=1, step=7, lease=partial(self._lease, rank))

    def plan(self, shards: SavedShards, *boxes: Box) -> Sequence[ReadPlan]:
        requests = [ReadRequest("w", "X", SHAPE, box, self.arrays["w"].itemsize) for box in boxes]
        return plan_reads(shards.saved(), requests)

    def check(self, shards: SavedShards, fill: ReadPlan) -> None:
        expected = self.arrays["w"][tuple(itertools.starmap(slice, fill.request.box))]
        target = np.zeros(expected.shape, expected.dtype)
        shards.read_array(fill, target)
        assert np.array_equal(target.view(np.uint8), expected.copy().view(np.uint8))


def column(index: int) -> Box:
    """Return a box that touches every chunk, and is too sparse for the reader to verify them."""
    return (0, 3), (0, 701), (index, index + 1)


@pytest.mark.parametrize(("order", "itemsize"), [("C", 4), ("F", 4), ("C", 3)])
def test_any_box_is_read_through_one_chunk(tmp_path: Path, engine: CopyEngine, order: Any, itemsize: int) -> None:
    node = Node(tmp_path, 0, w=random_array(itemsize).copy(order))
    boxes = [full_box(SHAPE), column(1500), ((1, 3), (5, 700), (3, 900)), ((2, 3), (700, 701), (0, 1501))]
    with node.open(engine) as shards:
        fills = node.plan(shards, *boxes)
        shards.prefetch(fills[1:])
        for fill in reversed(fills):  # neither all announced, nor in that order
            node.check(shards, fill)
    assert node.peak == CHUNK


def test_whole_tensors_are_copied_compared_and_verified_through_one_chunk(tmp_path: Path, engine: CopyEngine) -> None:
    changed = random_array()
    changed[-1, -1, -1] = b"last"
    node = Node(tmp_path, 0, w=random_array(), changed=changed, unread=changed)
    with node.open(engine) as shards:
        first, second = (SavedTensor(0, name, shards.entries(0)[name]) for name in ("w", "changed"))
        assert shards.same_bytes(first, second, column(0))
        assert not shards.same_bytes(first, second, column(1500))
        assert np.array_equal(shards.image(0).array("changed"), changed.view(np.uint8).ravel())
        shards.image(0).verify_rest()
    assert node.peak == CHUNK


def test_lease_survives_the_reads_and_the_exit_of_other_ranks(tmp_path: Path, engine: CopyEngine) -> None:
    node = Node(tmp_path, 2 * CHUNK, w=random_array())
    with node.open(engine, 0) as slow, node.open(engine, 1) as fast, node.open(engine, 2) as dying:
        (fill,) = node.plan(slow, column(7))
        slow.prefetch([fill])
        dying.prefetch([fill])
        node.cache.remove_reader(2)
        node.check(fast, fill)
        node.check(slow, fill)
    assert node.peak <= 2 * CHUNK


@pytest.mark.parametrize(("ranks", "reads"), [(1, 1), (1, 2), (2, 1)])
def test_plentiful_memory_keeps_chunks_until_their_last_read(
    tmp_path: Path, engine: CopyEngine, monkeypatch: pytest.MonkeyPatch, ranks: int, reads: int
) -> None:
    monkeypatch.setattr(chunk_cache, "MIN_LEASE_LIMIT", CHUNK)
    node = Node(tmp_path, PLENTY, w=random_array())
    for shards in [node.open(engine, rank) for rank in range(ranks)]:
        with shards:
            fills = node.plan(shards, *map(column, range(reads)))
            shards.prefetch(fills)
            for fill in fills:
                node.check(shards, fill)
            shards.prefetch([])
    assert list(node.fetched.values()) == [1] * 4
    assert node.peak == (CHUNK if ranks == reads == 1 else node.arrays["w"].nbytes)
    assert node.cache.nbytes == 0


def test_failed_request_ends_the_lease(tmp_path: Path, engine: CopyEngine) -> None:
    node = Node(tmp_path, 0, w=random_array())
    with node.open(engine) as shards:
        (fill,) = node.plan(shards, column(7))
        shards.prefetch([fill])
        node.loses_replies = True
        with pytest.raises(TryAgain):
            node.check(shards, fill)
        node.loses_replies = False
        node.check(shards, fill)
