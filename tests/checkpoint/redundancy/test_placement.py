"""Where replicas and parity go, and which of them a node has the memory for."""

import random
from collections import Counter

import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.redundancy.placement import PlacementCandidate, assign_parity_groups
from baftd.checkpoint.redundancy.replica_budget import RETRY_SECONDS, Priority, ReplicaBudget
from tests.support.placement import rank_holders


def place(racks, *, twins=1, overlap=64, copies=1):
    """Return the holders of each node, by index. Each run of `twins` nodes shares `overlap` 64ths of its bytes."""
    holders = []
    for own in range(len(racks)):
        candidates = [
            PlacementCandidate(f"n{index}", rack, overlap * (index // twins == own // twins))
            for index, rack in enumerate(racks)
        ]
        holders.append([int(name[1:]) for name in rank_holders(candidates[own], candidates, copies)[:copies]])
    return holders


def loads(holders):
    return Counter(holder for chosen in holders for holder in chosen)


def test_every_labeled_node_has_a_replica_outside_its_rack():
    rng = random.Random(0)
    for _ in range(200):
        racks = ["a", *rng.choices(["", "a", "a", "a", "b", "c"], k=rng.randint(2, 12)), "b"]
        shape = {"twins": rng.randint(1, 6), "overlap": rng.choice([9, 64]), "copies": rng.randint(1, 3)}
        for node, chosen in enumerate(place(racks, **shape)):
            assert len(set(chosen) - {node}) == shape["copies"]
            assert not racks[node] or {racks[holder] for holder in chosen} != {racks[node]}, (racks, shape)


@pytest.mark.parametrize(("racks", "twins"), [("aaabbc", 1), ("abbbbccca", 1), ("aaaabbbbcccc", 4), ("aaaabbcc", 2)])
def test_each_node_holds_one_replica_if_no_rack_has_a_majority(racks, twins):
    assert set(loads(place(racks, twins=twins, overlap=9)).values()) == {1}


def test_a_minority_shares_the_replicas_of_the_majority():
    held = loads(place("aaaaaaaabb"))
    assert (held[8], held[9]) == (4, 4)


def test_a_twin_in_another_rack_is_used_only_while_that_is_cheap():
    racks = "aaabcccc"
    assert place(racks, twins=4)[:3] == [[3], [3], [3]]
    assert set(loads(place(racks, twins=4, overlap=9)).values()) == {1}


@pytest.mark.parametrize("count", [4, 5, 12, 23])
def test_unlabeled_nodes_pair_with_the_farthest(count):
    assert place([""] * count) == [[(node + count // 2) % count] for node in range(count)]


def test_unlabeled_nodes_keep_their_position_among_labeled_ones():
    assert place(["a", "", "b", ""]) == [[2], [3], [0], [1]]


@pytest.mark.parametrize(("racks", "count"), [("aaaabbbb", 4), ("aaabbbccc", 3), ("aabbccdd", 2), ("aaabbcde", 3)])
def test_parity_groups_shrink_only_as_far_as_the_racks_require(racks, count):
    candidates = [PlacementCandidate(f"{rack}{index}", rack) for index, rack in enumerate(racks)]
    groups = assign_parity_groups(candidates, 4, shrink=True)
    assert len(groups) == count
    assert all(len({node[0] for node in group}) == len(group) > 1 for group in groups)


def test_claims_count_by_priority_until_they_expire():
    budget, old, new = ReplicaBudget(), CheckpointId(1, 1), CheckpointId(1, 2)
    budget.claim("a", 1, Priority.BALANCED, old)
    assert budget.granted(old) == 0
    budget.claim("b", 10, Priority.DISTANT, old)
    budget.claim("c", 100, Priority.SUBSTITUTE, old)
    assert [budget.demand(priority, old, 0) for priority in Priority] == [1, 11, 111]
    budget.refuse("b", 0)
    assert (budget.granted(old), budget.granted(new)) == (101, 0)
    assert [budget.demand(Priority.SUBSTITUTE, new, retries * RETRY_SECONDS) for retries in (1, 3)] == [10, 0]


def test_repeated_allocation_failures_pause_for_longer():
    budget = ReplicaBudget()
    for now, until in [(0, 120), (1, 120), (120, 360)]:
        budget.on_allocation_failed(now)
        assert budget.paused_until == until
