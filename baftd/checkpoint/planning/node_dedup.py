"""Plan deduplication among the ranks of one node of a cluster.

Each node still saves everything that its own ranks hold, so it needs no agreement with other nodes and restores without
them. Entries are assigned whole. Their chunks are then the same on every node, whichever rank saves them and whether or
not the node deduplicates, so a replica holder recognizes the tensors that it already has.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from dataclasses import dataclass, field
from math import prod

from baftd.checkpoint.model.dedup_groups import node_plan_id
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.slicing import EntrySlice

__all__ = ["DedupPlan", "can_deduplicate", "choose_savers", "find_replicas", "plan_node_dedup"]


@dataclass(frozen=True)
class DedupPlan:
    """The slices that each rank saves.

    Attributes:
        plan: A 16-byte ID of the plan.
        slices: The slices of each rank. Empty for the ranks of other nodes.
        nbytes: The bytes that each rank saves, excluding auxiliary state.
        compared: By rank, the indices of the entries whose fingerprints must match before a step commits.
    """

    plan: bytes
    slices: tuple[tuple[EntrySlice, ...], ...]
    nbytes: tuple[int, ...]
    compared: Mapping[int, list[int]] = field(default_factory=dict)


def can_deduplicate(entry: TensorEntry) -> bool:
    """Return whether the entry is a box of a stable global tensor, which another rank could save in its place."""
    return (
        entry.kind == "stable"
        and entry.ranges is not None
        and len(entry.ranges) == len(entry.global_shape or ())
        and entry.nbytes > 0
        and entry.nbytes % max(1, prod(entry.shape)) == 0
    )


def find_replicas(registered: Mapping[int, Sequence[TensorEntry]]) -> dict[TensorEntry, list[int]]:
    """Return the entries that several ranks hold, each with its holders in ascending order.

    A tensor is left out if any of its entries cannot be deduplicated, or if ranks disagree about its dtype or shape,
    because a restore looks it up by name.
    """
    holders: dict[TensorEntry, list[int]] = defaultdict(list)
    for rank in sorted(registered):
        for entry in registered[rank]:
            holders[entry].append(rank)
    first: dict[str, TensorEntry] = {}
    excluded: set[str] = set()
    for entry in holders:
        other = first.setdefault(entry.name, entry)
        if not can_deduplicate(entry) or (entry.dtype, entry.global_shape) != (other.dtype, other.global_shape):
            excluded.add(entry.name)
    return {entry: ranks for entry, ranks in holders.items() if len(ranks) > 1 and entry.name not in excluded}


def choose_savers(items: Iterable[tuple[int, Sequence[int]]], loads: MutableMapping[int, int]) -> list[int]:
    """Return the rank that saves each (bytes, holders) item: the holder with the least load so far.

    Pass the largest items first. `loads` holds the bytes that each rank saves anyway, and is updated.
    """
    savers = []
    for nbytes, holders in items:
        saver = min(holders, key=loads.__getitem__)
        loads[saver] += nbytes
        savers.append(saver)
    return savers


def plan_node_dedup(registered: Mapping[int, Sequence[TensorEntry]], world: int) -> DedupPlan:
    """Assign each entry that several of the `registered` ranks hold to one of them."""
    replicas = find_replicas(registered)
    loads = {rank: sum(e.nbytes for e in entries if e not in replicas) for rank, entries in registered.items()}
    ordered = sorted(replicas, key=lambda entry: (-entry.nbytes, entry.name, entry.ranges))
    savers = dict(zip(ordered, choose_savers(((e.nbytes, replicas[e]) for e in ordered), loads), strict=True))
    digest = hashlib.blake2b(digest_size=16, person=b"baft node plan")
    slices: list[tuple[EntrySlice, ...]] = [()] * world
    for rank, entries in sorted(registered.items()):
        saved = [index for index, entry in enumerate(entries) if savers.get(entry, rank) == rank]
        slices[rank] = tuple(EntrySlice(index, None) for index in saved)
        held = [(e.name, e.dtype, e.shape, e.kind, e.global_shape, e.ranges, e.aliases, e.strides) for e in entries]
        digest.update(repr((rank, held, saved)).encode())
    plan = node_plan_id(len(registered), digest.digest())
    return DedupPlan(plan, tuple(slices), tuple(loads.get(rank, 0) for rank in range(world)))
