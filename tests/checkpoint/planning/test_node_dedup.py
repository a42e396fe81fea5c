"""Deduplication among the ranks of one node, and its prediction from a layout."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from baftd.checkpoint.planning.assignment import assign_per_node
from baftd.checkpoint.planning.node_dedup import plan_node_dedup
from baftd.checkpoint.redundancy.memory_policy import MemoryPolicy, slot_counts
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.layout import Layout


def part(name: str, size: int, index: int = 0, parts: int = 1) -> TensorEntry:
    return TensorEntry(name, "U8", (size,), size, "stable", (size * parts,), ((size * index, size * (index + 1)),))


@pytest.mark.parametrize("seed", range(10))
def test_each_node_saves_what_it_holds_once_and_as_predicted(seed: int) -> None:
    rng, world = random.Random(seed), 8
    tensors = [(f"w{number}", rng.randint(1, 50), rng.choice((1, 2, 4, 8))) for number in range(12)]
    held = {
        rank: [part(name, size, rank % parts, parts) for name, size, parts in tensors]
        + [TensorEntry("own", "U8", (rank + 1,), rank + 1)]
        for rank in range(world)
    }
    node_of_rank = {rank: rng.choice("ab") for rank in range(world)}
    layout = Layout.of_entries(held)
    predicted = assign_per_node(layout, node_of_rank, "ab")
    for node in "ab":
        local = {rank: entries for rank, entries in held.items() if node_of_rank[rank] == node}
        plan = plan_node_dedup(local, world)
        saved = [local[rank][piece.entry] for rank in local for piece in plan.slices[rank]]
        assert sorted(saved, key=repr) == sorted({entry for entries in local.values() for entry in entries}, key=repr)
        for rank in local:
            assert plan.nbytes[rank] == predicted.loads[rank]
            names = sorted(layout.tensors[one.tensor].name for one in predicted.ranges_of(rank))
            assert names == sorted(local[rank][piece.entry].name for piece in plan.slices[rank])


@pytest.mark.parametrize(
    "other",
    [
        replace(part("w", 8), kind="volatile"),
        replace(part("w", 8), dtype="I8"),
        TensorEntry("w", "U8", (8,), 8),
    ],
)
def test_an_ambiguous_name_is_saved_by_all(other: TensorEntry) -> None:
    plan = plan_node_dedup({0: [part("w", 8)], 1: [part("w", 8)], 2: [other]}, 4)
    assert plan.nbytes == (8, 8, 8, 0)


def test_the_id_depends_on_the_ranks_and_their_tensors() -> None:
    ids = [
        plan_node_dedup(dict.fromkeys(ranks, (part(name, 8),)), 4).plan
        for ranks, name in (((0, 1), "w"), ((1, 0), "w"), ((2, 3), "w"), ((0, 1), "v"))
    ]
    assert ids[0] == ids[1]
    assert len(set(ids)) == 3


@pytest.mark.parametrize(
    ("available", "deduplicated", "expected"),
    [
        pytest.param(300, 25, False, id="the peak fits"),
        pytest.param(299, 25, True, id="a durable write would pause snapshots"),
        pytest.param(299, 99, False, id="too little to gain"),
        pytest.param(199, 99, True, id="a small gain makes the job fit"),
        pytest.param(100, 100, False, id="no replicas"),
    ],
)
def test_a_node_deduplicates_only_if_memory_is_short_and_the_gain_matters(
    available: int, deduplicated: int, expected: bool
) -> None:
    policy = MemoryPolicy(slot_counts("auto", nodes=1, durable=True), "auto", nodes=1)
    assert policy.should_deduplicate(available, 100, 0, deduplicated) == expected
