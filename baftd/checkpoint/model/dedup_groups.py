"""Deduplication plan IDs, and the groups of ranks whose shards depend on each other.

A plan ID has 16 bytes and one of two forms:

    job plan    a digest. All ranks of the job share the plan.
    node plan   `nod1`, the number of ranks in 3 big-endian bytes, and 9 bytes of a digest that covers the rank
                numbers. Only the ranks of one node share the plan; other nodes have their own plan, or none.

A step is complete only if all ranks that share a plan saved under it. Otherwise some ranges may be missing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping

__all__ = ["find_plan_conflict", "job_plan", "node_plan_id", "shards_to_load"]

_NODE_PLAN = b"nod1"
"""The prefix and version of a node plan's ID. `memory.lua` has a copy."""
_COUNT_BYTES = 3


def node_plan_id(num_ranks: int, digest: bytes) -> bytes:
    """Return the ID of a plan that `num_ranks` ranks of one node share."""
    return (_NODE_PLAN + num_ranks.to_bytes(_COUNT_BYTES, "big") + digest)[:16]


def job_plan(plan: bytes) -> bytes:
    """Return the plan ID that all shards of the step must agree on, which is empty for a node plan."""
    return b"" if plan.startswith(_NODE_PLAN) else plan


def find_plan_conflict(plans: Mapping[int, bytes]) -> str:
    """Return why shards with these plan IDs, by rank, may not contain all ranges, or "" if they do."""
    counts, first = Counter(plans.values()), min(plans, default=0)
    for rank, plan in sorted(plans.items()):
        if job_plan(plan) != job_plan(plans[first]):
            return f"ranks {first} and {rank} saved it under different deduplication plans"
        if plan.startswith(_NODE_PLAN) and not plan.startswith(node_plan_id(counts[plan], b"")):
            return f"rank {rank} and other ranks of its node saved it under different deduplication plans"
    return ""


def shards_to_load(plans: Mapping[int, bytes], ranks: Iterable[int]) -> list[int]:
    """Return the shards that together contain the state of `ranks`. `plans` has the plan ID of each shard."""
    own = set(ranks) & plans.keys()
    shared = {plans[rank] for rank in own} - {b""}
    return sorted(rank for rank, plan in plans.items() if rank in own or plan in shared)
