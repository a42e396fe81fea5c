"""Completing a dead rank's shard from replicas."""

from __future__ import annotations

from dataclasses import replace

import pytest

from baftd.checkpoint.recovery.salvage import boundary_chunks, plan_salvage
from baftd.checkpoint.serialization.header import ShardLayout, plan_shard
from baftd.checkpoint.serialization.shard import CHUNK, TensorEntry

SIZE = CHUNK + 100


def part(name: str, start: int = 0, stop: int = SIZE) -> TensorEntry:
    """Bytes `start` to `stop` of a tensor that several ranks hold."""
    return TensorEntry(name, "U8", (stop - start,), stop - start, "stable", (SIZE,), ((start, stop),))


def layout(*entries: TensorEntry, rank: int = 0, plan: bytes = b"") -> ShardLayout:
    """Plan the serialized shard of a rank."""
    return plan_shard(entries, 4096, job="job", rank=rank, world=4, plan=plan, held=entries if plan else ())


LOCAL = TensorEntry("own", "U8", (10,), 10)
BUFFER = TensorEntry("buffer", "U8", (10,), 10, "volatile", (10,), ((0, 10),))


def test_each_tensor_is_read_from_the_first_rank_with_a_replica() -> None:
    dead = layout(part("a"), part("b"), part("c", 0, 50), BUFFER)
    half, other = layout(LOCAL, part("b"), rank=1), layout(part("c", 0, 50), part("a"), part("b"), BUFFER, rank=2)
    found = plan_salvage(dead, {1: half, 2: other})
    assert {(one.rank, one.target.entry.name) for one in found.reads} == {(1, "b"), (2, "a"), (2, "c")}
    assert found.unique == ()
    for one in found.reads:
        assert one.source.entry == one.target.entry
        assert one.source in (half if one.rank == 1 else other).placements
        assert one.target in dead.placements
    assert {one.rank for one in plan_salvage(dead, {2: other, 3: half}).reads} == {2}


@pytest.mark.parametrize(
    "held",
    [
        part("a", 0, 60),
        replace(part("a"), name="b"),
        replace(part("a"), dtype="I8"),
        replace(part("a"), kind="volatile"),
        TensorEntry("a", "U8", (SIZE,), SIZE),
        replace(part("a"), global_shape=(SIZE + 1,)),
    ],
    ids=["range", "name", "type", "volatile", "own", "whole"],
)
def test_an_entry_with_different_metadata_is_not_a_replica(held: TensorEntry) -> None:
    assert [
        placement.entry.name for placement in plan_salvage(layout(part("a")), {1: layout(held, rank=1)}).unique
    ] == ["a"]


def test_local_and_deduplicated_tensors_have_no_replica() -> None:
    assert [placement.entry for placement in plan_salvage(layout(LOCAL), {1: layout(LOCAL, rank=1)}).unique] == [LOCAL]
    deduplicated = layout(part("a"), plan=bytes(16))
    assert plan_salvage(deduplicated, {1: layout(part("a"), rank=1)}).unique
    assert plan_salvage(layout(part("a")), {1: deduplicated}).unique


def test_boundary_chunks_cover_everything_but_stable_tensors() -> None:
    shard = layout(part("a"), BUFFER, part("b", 0, 50))
    chunks, boundary = shard.chunks(5000), boundary_chunks(shard, 5000)
    rest = [chunk for number, chunk in enumerate(chunks) if number not in boundary]
    stable = [placement for placement in shard.placements if placement.entry.kind == "stable"]
    assert sum(chunk.length for chunk in rest) == sum(placement.nbytes for placement in stable)
    for chunk in rest:
        assert any(placement.offset <= chunk.offset < placement.offset + placement.nbytes for placement in stable)
