"""XOR parity over random groups: a lost member's shards are rebuilt bit for bit."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint, next_incarnation
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.recovery.parity_sources import ParityRebuild, resolve_parity
from baftd.checkpoint.recovery.planner import plan_restore, recovery_points
from baftd.checkpoint.redundancy.parity import ChunkedShard, ChunkRun, ParityBlock, relevant_parity, split_into_pieces
from baftd.checkpoint.redundancy.placement import PlacementCandidate, assign_parity_groups, parity_groups
from baftd.checkpoint.redundancy.replica_buffers import choose_buffer
from baftd.errors import FormatError, NothingRestorable, UsageError

PROFILE = settings(max_examples=60, deadline=None, derandomize=True)
TOKEN = FencingToken(1, f"{1:032x}")
NODES = "abcdefg"


def chunked(rank: int, lengths: list[int], step: int = 7, token: FencingToken = TOKEN) -> ChunkedShard:
    root = b"%d of %d" % (rank, step)
    digests = bytes(16 * len(lengths))
    return ChunkedShard(
        ShardMetadata(token, rank, 9, step, step, b"t", root, sum(lengths), digests=digests), tuple(lengths)
    )


sizes = st.lists(st.integers(1, 40) | st.just(1), min_size=1, max_size=8)


@st.composite
def groups(draw: st.DrawFn, most: int = 5) -> dict[str, tuple[ChunkedShard, ...]]:
    """Draw the shards of each node, with ranks assigned in random order."""
    nodes = draw(st.permutations(NODES[: draw(st.integers(2, most))]))
    held = [draw(st.lists(sizes, min_size=1, max_size=3)) for _ in nodes]
    ranks = iter(draw(st.permutations(range(sum(map(len, held))))))
    return {
        node: tuple(chunked(rank, lengths) for rank, lengths in sorted((next(ranks), one) for one in shards))
        for node, shards in zip(nodes, held, strict=True)
    }


def parity_on(holder: str, held: dict[str, tuple[ChunkedShard, ...]]) -> ParityBlock:
    return ParityBlock(tuple(held), holder, {node: shards for node, shards in held.items() if node != holder}, 1)


def xor_into(into: bytearray, part: bytes, at: int) -> None:
    for number, byte in enumerate(part, at):
        if 0 <= number < len(into):
            into[number] ^= byte


@PROFILE
@given(groups(), st.integers(0, 4), st.integers(1, 200), st.integers(0, 99))
def test_any_lost_member_is_rebuilt_bit_for_bit(
    held: dict[str, tuple[ChunkedShard, ...]], lost: int, max_bytes: int, seed: int
) -> None:
    rng = random.Random(seed)
    shard_bytes = {one.shard.rank: rng.randbytes(one.shard.image_length) for shards in held.values() for one in shards}

    def piece(run: ChunkRun) -> bytes:
        return shard_bytes[run.rank][run.start : run.start + run.length]

    kept: dict[str, tuple[ParityBlock, bytes]] = {}
    sent = dict.fromkeys(held, 0)
    for holder in held:
        parity = ParityBlock.from_record(parity_on(holder, held).to_record())
        xored = bytearray(parity.length)
        for node, runs in parity.pieces.items():
            for run in runs:
                xor_into(xored, piece(run), run.piece_offset)
                sent[node] += run.length
        kept[holder] = parity, bytes(xored)
    assert sent == {node: sum(one.shard.image_length for one in shards) for node, shards in held.items()}

    lost_node = list(held)[lost % len(held)]
    for one in held[lost_node]:
        recovered = bytearray(one.shard.image_length)
        for holder, (parity, xored) in kept.items():
            part = parity.rebuildable_run(one.shard.rank, 0, max_bytes) if holder != lost_node else None
            while part is not None:  # in portions
                assert part.length <= max_bytes or part.end == part.first + 1
                rebuilt = bytearray(xored[part.piece_offset : part.piece_offset + part.length])
                for node, runs in parity.overlapping_runs(part).items():
                    assert node not in (lost_node, holder)
                    for run in runs:
                        xor_into(rebuilt, piece(run), run.piece_offset - part.piece_offset)
                assert part.start in one.starts
                recovered[part.start : part.start + part.length] = rebuilt
                part = parity.rebuildable_run(one.shard.rank, part.end, max_bytes)
        assert recovered == shard_bytes[one.shard.rank]


@PROFILE
@given(st.lists(sizes, min_size=1, max_size=4), st.integers(1, 6))
def test_pieces_are_whole_chunks_and_nearly_equal(lengths: list[list[int]], count: int) -> None:
    shards = [chunked(rank, one) for rank, one in enumerate(lengths)]
    pieces = split_into_pieces(shards, count)
    in_order = [(run.rank, number) for runs in pieces for run in runs for number in range(run.first, run.end)]
    assert in_order == [(rank, number) for rank, one in enumerate(lengths) for number in range(len(one))]
    total, longest = sum(map(sum, lengths)), max(map(max, lengths))
    assert len(pieces) == count
    assert all(sum(run.length for run in runs) <= total / count + longest for runs in pieces)


@PROFILE
@given(groups(), st.data())
def test_a_parity_block_refuses_shards_of_different_steps_or_attempts(
    held: dict[str, tuple[ChunkedShard, ...]], data: st.DataObject
) -> None:
    holder, *others = held
    parity_on(holder, held)
    shards = [one for node in others for one in held[node]]
    if len(shards) < 2:
        return
    odd = data.draw(st.sampled_from(shards)).shard
    other = data.draw(
        st.sampled_from([replace(odd, step=odd.step + 1), replace(odd, token=FencingToken(2, f"{2:032x}"))])
    )
    mixed = {node: tuple(replace(one, shard=other) if one.shard == odd else one for one in held[node]) for node in held}
    with pytest.raises(UsageError, match="the same step and attempt"):
        parity_on(holder, mixed)


@pytest.mark.parametrize(
    ("group", "holder", "shards"),
    [
        ("a", "a", {}),
        ("ab", "c", {"a": 0, "b": 1}),
        ("abb", "a", {"b": 0}),
        ("abc", "a", {"b": 0}),
        ("abc", "a", {"b": 0, "c": 0}),
    ],
)
def test_an_inconsistent_parity_block_is_refused(group: str, holder: str, shards: dict[str, int]) -> None:
    with pytest.raises(UsageError):
        ParityBlock(tuple(group), holder, {node: (chunked(rank, [3]),) for node, rank in shards.items()}, 1)
    with pytest.raises(FormatError):
        ParityBlock.from_record({"group": list(group), "keeper": holder, "shards": {}})


# ------------------------------------------------------------------ groups


@PROFILE
@given(st.lists(st.sampled_from(["", "r1", "r2", "r3"]), min_size=2, max_size=24), st.integers(2, 6), st.randoms())
def test_each_failure_domain_is_spread_evenly_over_the_groups(
    domains: list[str], size: int, rng: random.Random
) -> None:
    candidates = [PlacementCandidate(f"n{number}", domain) for number, domain in enumerate(domains)]
    found = assign_parity_groups(candidates, size)
    shuffled = rng.sample(candidates, len(candidates))
    assert assign_parity_groups(shuffled, size) == found
    assert sorted(map(len, found)) == sorted(
        map(len, parity_groups([candidate.node for candidate in candidates], size))
    )
    assert sorted(node for group in found for node in group) == sorted(candidate.node for candidate in candidates)
    domain_of = {candidate.node: candidate.domain for candidate in candidates}
    for domain in {"r1", "r2", "r3"} & set(domains):
        most = max(sum(domain_of[node] == domain for node in group) for group in found)
        assert most == -(-domains.count(domain) // len(found))


# ------------------------------------------------------------------ what can be restored


def inventories_of(
    held: dict[str, tuple[ChunkedShard, ...]], parity: set[str], slots: set[str]
) -> list[ShardInventory]:
    """Build each node's inventory. Nodes in `parity` have their parity block, and those in `slots` their shards."""
    found = []
    for node, shards in held.items():
        mine = [StoredShard(one.shard, ShardAddress("memory", node, {"slot": 1})) for one in shards if node in slots]
        kept = [
            StoredShard(one.shard, ShardAddress("peer", node, {"parity": list(held), "of": other, "start": 1}))
            for other in held
            for one in held[other]
            if other != node and node in parity
        ]
        found.append(ShardInventory(node, next_incarnation(None, 1), (*mine, *kept)))
    return found


@PROFILE
@given(groups(), st.data())
def test_a_step_is_restored_only_with_all_parity_and_all_other_shards_of_it(
    held: dict[str, tuple[ChunkedShard, ...]], data: st.DataObject
) -> None:
    """Two steps; each node may have parity and slots of either. No mixture of the two is ever a source."""
    world = sum(map(len, held.values()))
    some = st.sets(st.sampled_from(sorted(held)))
    inventories: list[ShardInventory] = []
    restorable: set[int] = set()
    for step in (7, 8):
        of_step = {
            node: tuple(replace(one, shard=replace(one.shard, step=step, world=world)) for one in shards)
            for node, shards in held.items()
        }
        parity, slots = data.draw(some), data.draw(some)
        inventories += inventories_of(of_step, parity, slots)
        lost = set(held) - slots
        if all(set(held) - {node} <= parity for node in lost) and (len(lost) < 2 or len(held) == 2):
            restorable.add(step)
    history = History()
    history.open_epoch(TOKEN, world=world, parent=None, expected=0)
    if not any(inventory.shards for inventory in inventories):
        return
    if not restorable:
        with pytest.raises(NothingRestorable):
            plan_restore(history, inventories)
        return
    plan = plan_restore(history, inventories)
    assert plan.step == max(restorable)
    for source in (one.source for one in plan.sources.values() if one.source.tier == "peer"):
        rebuild = ParityRebuild.from_source(source)
        assert rebuild is not None
        assert source.node in rebuild.holders
    left = [[one for one in inventories if one.node != node] for node in held]
    try:
        safe = min(plan_restore(history, one).step for one in left)
    except NothingRestorable:
        safe = 0
    points = recovery_points(history, inventories)
    assert points.newest == plan.checkpoint
    assert (points.safe.step if points.safe is not None else 0) == safe


def test_parity_of_two_attempts_is_never_mixed() -> None:
    """Both attempts have the same nodes and step, but the ranks have moved between the nodes."""
    held = [{node: (chunked(ranks[at], [3]),) for at, node in enumerate("abc")} for ranks in ((0, 1, 2), (2, 0, 1))]
    before, after = (
        {
            node: ParityBlock(("a", "b", "c"), node, {n: s for n, s in one.items() if n != node}, attempt)
            for node in "abc"
        }
        for attempt, one in enumerate(held, 1)
    )

    def lost(kept: dict[str, list[ParityBlock]]) -> set[int]:
        """Return the ranks that cannot be recovered without node b."""
        inventories = [
            ShardInventory(node, next_incarnation(None, 1), (
                *(StoredShard(one.shard, ShardAddress("memory", node, {"slot": 1})) for one in held[1][node]),
                *(
                    StoredShard(one.shard, ShardAddress("peer", node, parity.location(other)))
                    for parity in kept[node] for other, shards in parity.shards.items() for one in shards
                ),
            ))
            for node in "ac"
        ]  # fmt: skip
        found = [one for inventory in resolve_parity(inventories) for one in inventory.shards]
        attempts = {
            rebuild.attempt_epoch
            for one in found
            if one.shard.rank == 0 and (rebuild := ParityRebuild.from_source(one.source))
        }
        assert attempts <= {2}, "a rebuild of the first attempt would need node b's parity"
        return set(range(3)) - {one.shard.rank for one in found}

    assert lost({"a": [before["a"], after["a"]], "c": [after["c"], before["c"]]}) == set()
    assert lost({"a": [before["a"]], "c": [after["c"]]}) == {0}


@pytest.mark.parametrize(("attempt", "expected"), [(1, 1), (2, 0), (3, 0)])
def test_new_parity_does_not_overwrite_the_block_of_the_last_complete_replication(attempt: int, expected: int) -> None:
    """The node has parity of one step from attempts 1 and 2. If attempt 3 replicated it last, neither is needed."""
    held = {node: (chunked(rank, [3]),) for rank, node in enumerate("abc")}
    kept = {at: replace(parity_on("a", held), attempt_epoch=at + 1) for at in range(2)}
    replicated = ReplicatedCheckpoint(kept[0].checkpoint, attempt)
    assert choose_buffer(relevant_parity(kept, replicated), (), replicated, History()) == expected
    assert set(relevant_parity(kept, ReplicatedCheckpoint(CheckpointId(1, 8), attempt))) == {0, 1}


def test_an_impossible_rebuild_reports_the_nodes_whose_data_is_missing() -> None:
    held = {node: (chunked(rank, [3]),) for rank, node in enumerate("abcd")}
    found = resolve_parity(inventories_of(held, {"a"}, {"a"}))
    assert "the data of c, d is also missing" in next(why for one in found for _, rank, why in one.bad if rank == 1)
    found = resolve_parity(inventories_of(held, {"a", "b"}, {"a", "b"}))
    assert [one.source.tier for inventory in found for one in inventory.shards] == ["memory", "memory"]
    reasons = {rank: why for inventory in found for _, rank, why in inventory.bad}
    assert "it was on node c" in reasons[2]
    assert "the data of d is also missing" in reasons[2]
    assert "the data of c is also missing" in reasons[3]
