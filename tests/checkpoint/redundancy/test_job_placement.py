"""The placement that one daemon computes for all nodes, compared with what each would choose for itself."""

import hashlib
import random
from collections import Counter

import pytest

from baftd.checkpoint.redundancy import job_placement
from baftd.checkpoint.redundancy.holder_search import MAX_FULL_NODES, MAX_SUBSTITUTES
from baftd.checkpoint.redundancy.job_placement import JobPlacement, is_outside, make_sketch, sketch_stride
from baftd.checkpoint.redundancy.placement import HolderRing, PlacementCandidate
from tests.support.placement import choose_holders


def chunks(owner: object, count: int) -> list[bytes]:
    return [hashlib.md5(f"{owner} {number}".encode()).digest() for number in range(count)]


def place(members: list[PlacementCandidate], held: dict[str, list[bytes]]) -> JobPlacement:
    stride = sketch_stride(held[members[0].node])
    return JobPlacement(members, {node: make_sketch(digests, stride) for node, digests in held.items()})


@pytest.mark.parametrize("seed", range(60))
def test_the_planned_holders_are_those_that_a_node_would_choose_itself(seed: int) -> None:
    rng = random.Random(seed)
    count, rack, twins = rng.randint(2, 40), rng.choice([0, 2, 8, 24]), rng.choice([1, 2, 3, 16, 64])
    shared, copies, whole = rng.choice([8, 32, 64]), rng.randint(1, 3), rng.random() < 0.3
    min_overlap = rng.choice([0, 0, 1, 64])
    members = [PlacementCandidate(f"n{index}", f"rack{index // rack}" if rack else "") for index in range(count)]
    held = {f"n{index}": chunks(index // twins, shared) + chunks(f"n{index}", 64 - shared) for index in range(count)}
    placement = place(members, held)
    for own in members:
        overlaps = {node: len({*held[own.node]} & {*digests}) for node, digests in held.items()}
        peers = [PlacementCandidate(peer.node, peer.domain, overlaps[peer.node]) for peer in members if peer != own]
        peers = [peer for peer in peers if peer.overlap >= min_overlap]
        expected = choose_holders(own, peers, copies, whole=whole)
        found = placement.choose(own.node, copies, min_overlap=min_overlap, whole=whole)
        assert (found.holders.distant, found.holders.balanced) == (expected.distant, expected.balanced)
        assert set(found.peers) <= set(peers)
        assert min(len(expected.stand_ins), MAX_FULL_NODES - 1) <= len(found.holders.stand_ins)
        assert len(found.holders.stand_ins) <= MAX_FULL_NODES + MAX_SUBSTITUTES
        outside = {peer.node for peer in peers if is_outside(own.domain, peer)}
        substitutes = min(MAX_SUBSTITUTES, len(outside.intersection(expected.stand_ins)))
        assert len(outside.intersection(found.holders.stand_ins)) >= substitutes
        assert found.has_twin_inside == any(peer.overlap == 64 and peer.node not in outside for peer in peers)


def test_sampled_sketches_find_twins_wherever_their_tensors_are() -> None:
    """As with a sharded optimizer, whose parts differ in size and come first."""
    members = [PlacementCandidate(f"n{index}") for index in range(24)]
    held = {f"n{index}": chunks(f"n{index}", 3000 + 37 * index) + chunks(index % 4, 500) for index in range(24)}
    placement = place(members, held)
    holders = [placement.choose(f"n{index}", 1, min_overlap=1, whole=False).holders.balanced for index in range(24)]
    assert holders == [(f"n{(index + 12) % 24}",) for index in range(24)]


def test_a_node_without_tensors_can_use_any_holder() -> None:
    members = [PlacementCandidate(name) for name in "abc"]
    placement = place(members, {"a": chunks("a", 50_000), "b": chunks("b", 1), "c": []})
    assert not placement.choose("b", 1, min_overlap=1, whole=False).peers
    assert [peer.overlap for peer in placement.choose("c", 1, min_overlap=64, whole=False).peers] == [64, 64]


@pytest.mark.parametrize("twins", [1, 2, 32, 512])
def test_the_work_per_node_does_not_grow(twins: int, monkeypatch: pytest.MonkeyPatch) -> None:
    work = Counter[str]()

    class CountedRing(HolderRing):
        def __init__(self, members):
            work["members"] += len(members)
            super().__init__(members)

        def holders(self, node, copies):
            for holder in super().holders(node, copies):
                work["holders"] += 1
                yield holder

    monkeypatch.setattr(job_placement, "HolderRing", CountedRing)
    members = [PlacementCandidate(f"n{index}", f"rack{index // 16}") for index in range(512)]
    placement = place(members, {f"n{index}": chunks(index // twins, 4) for index in range(512)})
    choices = [placement.choose(member.node, 1, min_overlap=0, whole=False).holders for member in members]
    assert work["members"] <= 2 * 512
    assert work["holders"] <= 24 * 512
    assert set(Counter((*choice.distant, *choice.balanced)[0] for choice in choices).values()) == {1}
