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


def ranges_on(nodes: int, *, alike: int = 1) -> NodeRanges:
    """A rank on each node; groups of `alike` hold the same tensor."""
    builder = LayoutBuilder(nodes)
    for first in range(0, nodes, alike):
        held = {rank: [((0, 8),)] for rank in range(first, min(first + alike, nodes))}
        builder.add(f"t{first}", "F32", (8,), held)
    width = len(str(nodes - 1))
    return NodeRanges(assign_to_all_holders(builder.build()), {rank: f"n{rank:0{width}}" for rank in range(nodes)})


def left(node: str, lost: set[str], protection: ReplicaPlan) -> bool:
    """Whether the shards of a node are in some memory."""
    if node not in lost or any(keeper not in lost for keeper in protection.peers.get(node, ())):
        return True
    return any(node in group and len(group) > 1 and len(lost.intersection(group)) == 1 for group in protection.groups)


SMALL = st.integers(1, 3)


@given(st.integers(1, 7), SMALL, st.sampled_from(MODES), SMALL, st.integers(2, 3), SMALL)
@settings(max_examples=150, deadline=None)
def test_the_smallest_sets_say_all(
    count: int, alike: int, mode: Redundancy, copies: int, group: int, racks: int
) -> None:
    ranges = ranges_on(count, alike=alike)
    nodes = ranges.nodes
    domains = {node: f"rack{at % racks}" for at, node in enumerate(nodes)}
    protection = ReplicaPlan.of(mode, ranges, copies=copies, group=group, domains=domains)
    survival = fault_tolerance(nodes, protection, max_failures=len(nodes))
    sets = [set(lost) for size in range(len(nodes) + 1) for lost in combinations(nodes, size)]
    broken = [lost for lost in sets if not all(left(node, lost, protection) for node in nodes)]
    assert set(survival.fatal_sets) == {frozenset(lost) for lost in broken if not any(other < lost for other in broken)}
    for lost in sets:
        assert survival.tier(lost) == (None if lost in broken else "peer" if lost else "memory")
    for number in range(len(nodes) + 1):
        assert survival.survives_any(number) == all(len(lost) != number for lost in broken)


def test_a_durable_tier_is_what_is_left() -> None:
    survival = fault_tolerance("ab", ReplicaPlan("none"), durable=True, max_failures=1)
    assert survival.tier(["a"]) == "durable"
    assert survival.tier([]) == survival.tier(["elsewhere"]) == "memory"
    assert survival.fatal_sets == (frozenset("a"), frozenset("b"))
    with pytest.raises(UsageError, match="only up to 1"):
        survival.survives_any(2)


def big(mode: Redundancy, *, copies: int = 1, group: int = 4) -> FaultTolerance:
    ranges = ranges_on(64, alike=4)
    return fault_tolerance(ranges.nodes, ReplicaPlan.of(mode, ranges, copies=copies, group=group), max_failures=4)


def test_large_jobs_are_not_enumerated() -> None:
    parity = big("parity", group=8)
    assert len(parity.fatal_sets) == 8 * 28  # any two of a group
    assert parity.tier({"n00", "n63"}) == "peer"
    assert parity.tier({"n00", "n08"}) is None
    pairs = big("auto")
    assert len(pairs.fatal_sets) == 32  # they keep each other's copies
    assert pairs.survives_any(1)
    assert big("auto", copies=3).fatal_sets[0] == {"n00", "n01", "n02", "n03"}
    assert not big("replicas", copies=4).survives_any(4)  # only three others hold the same


def test_many_parity_groups_are_found_at_once() -> None:
    nodes = [f"n{number:05}" for number in range(20_000)]
    protection = ReplicaPlan("parity", groups=parity_groups(nodes, 4))
    assert [protection.group_of(node)[0] for node in nodes[::4]] == nodes[::4]


def test_parity_groups() -> None:
    assert parity_groups(list("abcdefghij"), 4) == (tuple("abc"), tuple("def"), tuple("ghij"))
    assert parity_groups(list("abcde"), 4) == (tuple("ab"), tuple("cde"))
    assert parity_groups(list("abc"), 2) == (tuple("abc"),)  # nobody is left alone
    assert parity_groups(list("abcde"), 2) == (tuple("ab"), tuple("cde"))
    assert parity_groups(["a"], 2) == (("a",),)
    assert ReplicaPlan("parity", groups=(("a",),)).group_of("a") == ("a",)
    with pytest.raises(UsageError, match="at least 2 nodes, got 1"):
        parity_groups(["a"], 1)
