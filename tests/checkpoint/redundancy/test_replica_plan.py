"""Predicted replica placement and sizes, compared with what the daemons derive from shards."""

from __future__ import annotations

from collections.abc import Iterator

from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.checkpoint.planning.assignment import assign_to_all_holders
from baftd.checkpoint.redundancy.replica_plan import NodeRanges, ReplicaPlan
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.layout import Layout, LayoutBuilder

HALVES = (((0, 8), (0, 4)), ((8, 16), (0, 4)))


@st.composite
def jobs(draw: st.DrawFn) -> tuple[dict[int, list[TensorEntry]], dict[int, str]]:
    """Draw each rank's entries (full tensors, halves and local tensors) and its node."""
    world = draw(st.integers(2, 6))
    entries: dict[int, list[TensorEntry]] = {rank: [] for rank in range(world)}
    for number in range(draw(st.integers(1, 4))):
        for rank in range(world):
            form = draw(st.sampled_from(["whole", "first", "second", "own", "none"]))
            name = f"t{number}"
            if form == "whole":
                entries[rank].append(TensorEntry(name, "F32", (16, 4), 256, "stable", (16, 4), ((0, 16), (0, 4))))
            elif form in ("first", "second"):
                ranges = HALVES[form == "second"]
                entries[rank].append(TensorEntry(name, "F32", (8, 4), 128, "stable", (16, 4), ranges))
            elif form == "own":
                entries[rank].append(TensorEntry(f"own{number}.{rank}", "F32", (5,), 20))
    return entries, {rank: f"n{draw(st.integers(0, 3))}" for rank in range(world)}


def ranges_of(entries: list[TensorEntry]) -> Iterator[tuple[str, object]]:
    return ((entry.name, entry.ranges) for entry in entries)


@given(jobs())
@settings(max_examples=100, deadline=None)
def test_predicted_node_sizes_and_overlaps_match_the_shard_entries(
    job: tuple[dict[int, list[TensorEntry]], dict[int, str]],
) -> None:
    entries, node_of_rank = job
    world = len(entries)
    whole = {
        name
        for rank_entries in entries.values()
        for name, ranges in ranges_of(rank_entries)
        if ranges == ((0, 16), (0, 4))
    }
    # No tensor may have holes.
    entries = {
        rank: [e for e in rank_entries if e.ranges is None or e.name in whole] for rank, rank_entries in entries.items()
    }
    found = NodeRanges(assign_to_all_holders(Layout.of_entries(entries, world=world)), node_of_rank)
    held: dict[str, set[tuple[str, object]]] = {node: set() for node in found.nodes}
    for rank, rank_entries in entries.items():
        held[node_of_rank[rank]].update(ranges_of(rank_entries))
    for node in found.nodes:
        of_node = [
            entry for rank, rank_entries in entries.items() if node_of_rank[rank] == node for entry in rank_entries
        ]
        assert found.total_bytes(node) == sum(entry.nbytes for entry in of_node)
        for other in found.nodes:
            if other != node:
                missing = [entry for entry in of_node if (entry.name, entry.ranges) not in held[other]]
                nbytes = sum(entry.nbytes for entry in missing)
                assert found.missing_bytes(node, other) == nbytes


def pipeline() -> NodeRanges:
    """Two stages of three data-parallel ranks, each rank on a node of its own; each rank has 64 local bytes."""
    builder = LayoutBuilder(6)
    for stage in range(2):
        held = {stage * 3 + at: [((0, 100),)] for at in range(3)}
        builder.add(f"stage{stage}", "F32", (100,), held)
    for rank in range(6):
        builder.add_local("mine", "F32", (16,), rank)
    return NodeRanges(assign_to_all_holders(builder.build()), {rank: f"n{rank}" for rank in range(6)})


def test_replicas_go_to_the_nodes_that_need_the_fewest_bytes() -> None:
    ranges = pipeline()
    auto = ReplicaPlan.of("auto", ranges)
    assert auto.peers == {
        "n0": {"n1": 64}, "n1": {"n2": 64}, "n2": {"n0": 64}, "n3": {"n4": 64}, "n4": {"n5": 64}, "n5": {"n3": 64},
    }  # fmt: skip
    assert ReplicaPlan.of("replicas", ranges).peers == auto.peers
    assert ReplicaPlan.of("peer", ranges).peers["n0"] == {"n3": 464}  # a twin would save nothing
    assert ReplicaPlan.of("auto", ranges, copies=3).peers["n0"] == {"n1": 64, "n2": 64, "n3": 464}
    assert set(ReplicaPlan.of("replicas", ranges, copies=3).peers["n0"]) == {"n1", "n2"}
    assert not ReplicaPlan.of("none", ranges).peers


def test_replicas_are_placed_outside_the_failure_domain_if_possible() -> None:
    domains = {"n0": "a", "n1": "a", "n2": "b", "n3": "a", "n4": "a", "n5": "a"}
    found = ReplicaPlan.of("auto", pipeline(), domains=domains).peers
    assert list(found["n0"]) == list(found["n1"]) == ["n2"]
    assert domains[next(iter(found["n2"]))] == "a"
    assert found["n3"] == {"n2": 464}  # all nodes with the same tensors are in its domain
    assert ReplicaPlan.of("auto", pipeline(), domains=domains, refusing={"n2"}).peers["n3"] == {"n4": 64}
    assert ReplicaPlan.of("replicas", pipeline(), domains=domains).peers["n3"] == {"n4": 64}
