"""Compare the cost and fault tolerance of each value of the `redundancy` setting for one job.

    auto       every rank saves all it holds; shards are replicated to other nodes, except ranges that those hold
    replicas   like auto, but only to nodes that hold the same tensors; without such nodes, nothing is replicated
    peer       shards are replicated in full
    parity     groups of nodes store the XOR of their shards; each byte is sent once, less memory is needed than for
               replicas, and each group survives one failure
    none       nothing is replicated; on a single node, each byte is saved by only one rank

In every mode, the `deduplicate` setting and the memory decide which nodes save replicated ranges only once.

The cost of a mode is the larger of two ratios per step: bytes to save over window capacity on the most loaded rank, and
bytes to send over network capacity on the busiest node. The network never delays memory snapshots. If it is too slow
for every step, it replicates every second step or fewer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache, partial

from baftd.checkpoint.planning.assignment import Assignment, assign_deduplicated, assign_per_node, assign_to_all_holders
from baftd.checkpoint.redundancy._refusals import place_within
from baftd.checkpoint.redundancy.fault_tolerance import FaultTolerance, fault_tolerance
from baftd.checkpoint.redundancy.memory_estimate import NodeMemory, describe_shortfall, memory_per_node, with_metadata
from baftd.checkpoint.redundancy.memory_policy import MIN_SLOTS, MemoryPolicy, SlotCounts, SlotRule, slot_counts
from baftd.checkpoint.redundancy.replica_plan import NodeRanges, Redundancy, ReplicaPlan
from baftd.checkpoint.sharding.layout import Layout
from baftd.errors import UsageError

__all__ = ["MODES", "ModeComparison", "ModeEstimate", "compare_modes"]

MODES: tuple[Redundancy, ...] = ("auto", "replicas", "peer", "parity", "none")


@dataclass(frozen=True)
class ModeEstimate:
    """The estimated cost of one redundancy mode for one job.

    Attributes:
        window_fill: Bytes to save over window capacity on the most loaded rank. Infinite if a rank without a window
            must save data, and 0 if the windows are unknown.
        network_bytes: The tensor bytes that the busiest node sends per step.
        network_fill: `network_bytes` over the network capacity per step, or 0 if that is unknown.
        problem: Why the mode is unusable, or an empty string.
        deduplicating: The nodes that save replicated ranges only once.
        slots: The number of slots per rank if memory is plentiful.
        spread_memory: If replicas stay in their domain for lack of memory, the bytes per node with which they leave it.
        replica_memory: If some replicas or the parity do not fit, the bytes per node to recommend for all of them.
        falls_back: No step is replicated for that reason.
    """

    mode: Redundancy
    assignment: Assignment
    replica_plan: ReplicaPlan
    tolerance: FaultTolerance
    memory: Mapping[str, NodeMemory]
    window_fill: float
    network_bytes: int
    network_fill: float
    problem: str
    deduplicating: frozenset[str]
    slots: SlotCounts
    spread_memory: int = 0
    replica_memory: int = 0
    falls_back: bool = False

    @property
    def survives_one_failure(self) -> bool:
        """True if a step stays complete in memory after any single node failure."""
        return self.tolerance.survives_any(1)

    @property
    def cost(self) -> float:
        """The larger utilization. 0.5 leaves half of the scarcer resource idle, and 2 means two steps per snapshot."""
        return max(self.window_fill, self.network_fill)

    @property
    def node_memory(self) -> int:
        """The largest memory requirement of any node, in bytes."""
        return max((usage.total for usage in self.memory.values()), default=0)


@dataclass(frozen=True)
class ModeComparison:
    """The estimate for the requested mode, and the estimates for all modes in the order of `MODES`."""

    selected: ModeEstimate
    estimates: tuple[ModeEstimate, ...]

    @property
    def mode(self) -> Redundancy:
        """The requested mode."""
        return self.selected.mode


def compare_modes(
    layout: Layout,
    node_of_rank: Mapping[int, str],
    *,
    wanted: Redundancy = "auto",
    window_bytes: Mapping[int, int] | None = None,
    network_bytes: int | None = None,
    memory: int | None = None,
    durable: bool = False,
    copies: int = 1,
    group: int = 4,
    domains: Mapping[str, str] | None = None,
    aux_capacity: int = 1 << 20,
    max_failures: int = 2,
    slots: int | None = None,
    deduplicate: str = "auto",
    device: bool = False,
) -> ModeComparison:
    """Estimate every redundancy mode and select the `wanted` one.

    Args:
        window_bytes: The bytes that each rank can copy in its windows per step, or None if unknown.
        network_bytes: The bytes that a node can send per step (may be 0), or None if unknown.
        memory: The bytes of shared memory that each node may use, or None for no limit.
        copies: The number of replicas of each shard.
        group: The maximum size of a parity group.
        domains: The failure domain of each node.
        max_failures: The largest number of simultaneous node failures to analyze.
        slots: The configured number of slots for each rank, if any.
        deduplicate: The `deduplicate` setting.
        device: The state is on accelerators.

    Raises:
        UsageError: The mode is unknown, `copies` is less than 1, a rank has no node, or `window_bytes` is invalid.
    """
    if wanted not in MODES:
        raise UsageError(f"unknown redundancy mode {wanted!r}.", hint=f"Choose one of {', '.join(MODES)}.")
    if copies < 1:
        raise UsageError(f"invalid number of peer replicas: expected at least 1, got {copies}.")
    missing = next((rank for rank in range(layout.world) if rank not in node_of_rank), None)
    if missing is not None:
        raise UsageError(f"rank {missing} is not assigned to a node.")
    replicated = assign_to_all_holders(layout, window_bytes)
    full_ranges = NodeRanges(replicated, node_of_rank)
    ranks_on = Counter(node_of_rank[rank] for rank in range(layout.world))

    @cache
    def assign(deduplicating: frozenset[str]) -> tuple[Assignment, NodeRanges]:
        if not deduplicating:
            return replicated, full_ranges
        if len(ranks_on) == 1:
            return assign_deduplicated(layout, window_bytes), full_ranges
        assignment = assign_per_node(layout, node_of_rank, deduplicating, window_bytes)
        return assignment, NodeRanges(replicated, node_of_rank, deduplicating)

    def deduplicates(node: str, policy: MemoryPolicy) -> bool:
        if deduplicate == "never":
            return False
        if len(ranks_on) == 1 and (deduplicate == "always" or policy.mode == "none"):
            return True
        if deduplicate == "always" or memory is None:
            return deduplicate == "always" and ranks_on[node] > 1
        aux, (all_copies, one_copy) = ranks_on[node] * aux_capacity, full_ranges.replicated_bytes(node)
        shards = full_ranges.total_bytes(node) + aux
        reduced = layout.unique_bytes + aux if len(ranks_on) == 1 else shards - all_copies + one_copy
        return policy.should_deduplicate(memory, shards, shards - all_copies, reduced)

    @cache
    def unique_bytes(node: str) -> int:
        return full_ranges.total_bytes(node) - full_ranges.replicated_bytes(node)[0] + ranks_on[node] * aux_capacity

    def slot_rule(node: str, need: NodeMemory, policy: MemoryPolicy) -> SlotRule:
        if memory is None or policy.nodes < 2:
            return SlotRule.USUAL
        return policy.slot_rule(memory, need.slot_bytes, unique_bytes(node))

    def required_memory(node: str, need: NodeMemory, policy: MemoryPolicy) -> int:
        """Return the bytes for a node's buffers and for the slots that it does not give up for optional ones."""
        is_usual = slot_rule(node, need, policy) is SlotRule.USUAL
        return need.buffers + need.slot_bytes * (policy.unpaced_slots if is_usual else policy.slots.minimum)

    def apply_slot_rule(node: str, need: NodeMemory, policy: MemoryPolicy) -> NodeMemory:
        rule = slot_rule(node, need, policy)
        if rule is SlotRule.USUAL or memory is None:
            return need
        has_third = rule is SlotRule.CAPPED and policy.slots.steady * need.slot_bytes <= memory
        return need.with_slots(policy.slots.steady if has_third else MIN_SLOTS)

    estimates = []
    for mode in MODES:
        counts = slot_counts(mode, nodes=len(ranks_on), durable=durable, configured=slots)
        policy = MemoryPolicy(counts, mode, len(ranks_on), copies, group)
        deduplicating = frozenset(node for node in ranks_on if deduplicates(node, policy))
        assignment, ranges = assign(deduplicating)
        estimate_memory = partial(
            memory_per_node, assignment, node_of_rank,
            durable=durable, aux_capacity=aux_capacity, slots=slots, limit=memory, device=device,
        )  # fmt: skip
        refusing: set[str] = set()
        spread_memory = 0
        while True:  # A refusal moves replicas to balanced holders, which may then have to refuse others.
            replica_plan = ReplicaPlan.of(mode, ranges, copies=copies, group=group, domains=domains, refusing=refusing)
            need = estimate_memory(replica_plan)
            required = {node: required_memory(node, need[node], policy) for node in replica_plan.optional}
            if not (short := {node for node in required if memory is not None and required[node] > memory}):
                break
            refusing |= short
            spread_memory = spread_memory or max(required.values())
        kept = {node: counts.minimum * need[node].slot_bytes for node in need}
        fullest = max((kept[node] + need[node].buffers for node in need if need[node].buffers), default=0)
        replica_memory = 0
        falls_back = False
        if memory is not None and fullest > memory:
            free = {node: memory - kept[node] for node in need}
            fitting = place_within(replica_plan, ranges, {node: need[node].slot_bytes for node in need}, free)
            falls_back = fitting is None
            if fitting is None or _count_replicas(fitting) < _count_replicas(replica_plan):
                replica_memory = with_metadata(fullest, max(ranks_on.values()))
            replica_plan = fitting or ReplicaPlan(mode)
            need = estimate_memory(replica_plan)
        need = {node: apply_slot_rule(node, need[node], policy) for node in need}
        tolerance = fault_tolerance(ranges.nodes, replica_plan, max_failures=max(max_failures, 1), durable=durable)
        sent = _max_bytes_sent(ranges, replica_plan)
        estimates.append(
            ModeEstimate(
                mode,
                assignment,
                replica_plan,
                tolerance,
                need,
                window_fill=_window_fill(assignment),
                network_bytes=sent,
                network_fill=0.0 if network_bytes is None or not sent else _ratio(sent, network_bytes),
                problem=_mode_problem(mode, tolerance, need, memory, sent, network_bytes, falls_back=falls_back),
                deduplicating=deduplicating,
                slots=slot_counts(mode, nodes=len(ranks_on), durable=durable, configured=slots, device=device),
                spread_memory=spread_memory,
                replica_memory=replica_memory,
                falls_back=falls_back,
            )
        )
    return ModeComparison(next(estimate for estimate in estimates if estimate.mode == wanted), tuple(estimates))


def _mode_problem(
    mode: Redundancy,
    tolerance: FaultTolerance,
    need: Mapping[str, NodeMemory],
    memory: int | None,
    sent: int,
    network_bytes: int | None,
    *,
    falls_back: bool,
) -> str:
    shortfall = "" if memory is None else describe_shortfall(need, memory)
    if shortfall:
        return shortfall
    if falls_back:
        return "the parity does not fit" if mode == "parity" else "the replicas do not fit"
    if mode == "none":
        return ""
    if len(tolerance.nodes) < 2:
        return "there is only one node"
    if sent and network_bytes == 0:
        return "no network bandwidth is available"
    if not tolerance.survives_any(1):
        unprotected = next(iter(tolerance.fatal_sets[0]))
        return f"no other node holds the same tensors as {unprotected}"
    return ""


def _count_replicas(replica_plan: ReplicaPlan) -> int:
    return sum(map(len, replica_plan.peers.values()))


def _max_bytes_sent(ranges: NodeRanges, replica_plan: ReplicaPlan) -> int:
    """Return the tensor bytes that the busiest node sends per step, excluding auxiliary state."""
    if replica_plan.mode == "parity":
        return max(
            (ranges.total_bytes(node) for node in ranges.nodes if len(replica_plan.group_of(node)) > 1), default=0
        )
    return max((sum(holders.values()) for holders in replica_plan.peers.values()), default=0)


def _window_fill(assignment: Assignment) -> float:
    if assignment.capacity is None:
        return 0.0
    return float("inf") if assignment.windowless else assignment.peak


def _ratio(part: int, total: int) -> float:
    return part / total if total else float("inf")
