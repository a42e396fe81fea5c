"""Minimal fatal node sets, compared with an enumeration of all failures."""

from __future__ import annotations

from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.checkpoint.planning.assignment import assign_to_all_holders
from baftd.checkpoint.redundancy.fault_tolerance import FaultTolerance, fault_tolerance
from baftd.checkpoint.redundancy.placement import parity_groups
from baftd.checkpoint.redundancy.replica_plan import NodeRanges, Redundancy, ReplicaPlan
from baftd.checkpoint.sharding.layout import LayoutBuilder
from baftd.errors import UsageError

MODES: list[Redundancy] = ["auto", "replicas", "peer", "parity", "none"]


def ranges_on(nodes: int, *, replicas: int = 1) -> NodeRanges:
    """A rank on each node; groups of `replicas` ranks hold the same tensor."""
    builder = LayoutBuilder(nodes)
    for first in range(0, nodes, replicas):
        held = {rank: [((0, 8),)] for rank in range(first, min(first + replicas, nodes))}
        builder.add(f"t{first}", "F32", (8,), held)
    width = len(str(nodes - 1))
    return NodeRanges(assign_to_all_holders(builder.build()), {rank: f"n{rank:0{width}}" for rank in range(nodes)})


def is_recoverable(node: str, lost: set[str], plan: ReplicaPlan) -> bool:
    """Whether a node's shards can be recovered from the memory of the surviving nodes."""
    if node not in lost or any(holder not in lost for holder in plan.peers.get(node, ())):
        return True
    return any(node in group and len(group) > 1 and len(lost.intersection(group)) == 1 for group in plan.groups)


SMALL = st.integers(1, 3)


@given(st.integers(1, 7), SMALL, st.sampled_from(MODES), SMALL, st.integers(2, 3), SMALL)
@settings(max_examples=150, deadline=None)
def test_minimal_fatal_sets_predict_the_outcome_of_every_failure(
    count: int, replicas: int, mode: Redundancy, copies: int, group: int, racks: int
) -> None:
    ranges = ranges_on(count, replicas=replicas)
    nodes = ranges.nodes
    domains = {node: f"rack{at % racks}" for at, node in enumerate(nodes)}
    plan = ReplicaPlan.of(mode, ranges, copies=copies, group=group, domains=domains)
    tolerance = fault_tolerance(nodes, plan, max_failures=len(nodes))
    sets = [set(lost) for size in range(len(nodes) + 1) for lost in combinations(nodes, size)]
    fatal = [lost for lost in sets if not all(is_recoverable(node, lost, plan) for node in nodes)]
    assert set(tolerance.fatal_sets) == {frozenset(lost) for lost in fatal if not any(other < lost for other in fatal)}
    for lost in sets:
        assert tolerance.tier(lost) == (None if lost in fatal else "peer" if lost else "memory")
    for number in range(len(nodes) + 1):
        assert tolerance.survives_any(number) == all(len(lost) != number for lost in fatal)


def test_a_fatal_node_loss_falls_back_to_the_durable_tier() -> None:
    tolerance = fault_tolerance("ab", ReplicaPlan("none"), durable=True, max_failures=1)
    assert tolerance.tier(["a"]) == "durable"
    assert tolerance.tier([]) == tolerance.tier(["elsewhere"]) == "memory"
    assert tolerance.fatal_sets == (frozenset("a"), frozenset("b"))
    with pytest.raises(UsageError, match="only up to 1"):
        tolerance.survives_any(2)


def large_job(mode: Redundancy, *, copies: int = 1, group: int = 4) -> FaultTolerance:
    ranges = ranges_on(64, replicas=4)
    return fault_tolerance(ranges.nodes, ReplicaPlan.of(mode, ranges, copies=copies, group=group), max_failures=4)


def test_fatal_sets_are_found_for_a_job_of_64_nodes() -> None:
    parity = large_job("parity", group=8)
    assert len(parity.fatal_sets) == 8 * 28  # any two of a group
    assert parity.tier({"n00", "n63"}) == "peer"
    assert parity.tier({"n00", "n08"}) is None
    pairs = large_job("auto")
    assert len(pairs.fatal_sets) == 32  # the nodes of a pair hold each other's replicas
    assert pairs.survives_any(1)
    assert large_job("auto", copies=3).fatal_sets[0] == {"n00", "n01", "n02", "n03"}
    assert not large_job("replicas", copies=4).survives_any(4)  # only three others hold the same


def test_parity_groups_are_looked_up_among_twenty_thousand_nodes() -> None:
    nodes = [f"n{number:05}" for number in range(20_000)]
    plan = ReplicaPlan("parity", groups=parity_groups(nodes, 4))
    assert [plan.group_of(node)[0] for node in nodes[::4]] == nodes[::4]


def test_parity_groups() -> None:
    assert parity_groups(list("abcdefghij"), 4) == (tuple("abc"), tuple("def"), tuple("ghij"))
    assert parity_groups(list("abcde"), 4) == (tuple("ab"), tuple("cde"))
    assert parity_groups(list("abc"), 2) == (tuple("abc"),)  # avoids a group of one
    assert parity_groups(list("abcde"), 2) == (tuple("ab"), tuple("cde"))
    assert parity_groups(["a"], 2) == (("a",),)
    assert ReplicaPlan("parity", groups=(("a",),)).group_of("a") == ("a",)
    with pytest.raises(UsageError, match="at least 2 nodes, got 1"):
        parity_groups(["a"], 1)
