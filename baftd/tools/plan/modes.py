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
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import islice

from baftd.checkpoint.planning.assignment import Assignment, assign_deduplicated, assign_per_node, assign_to_all_holders
from baftd.checkpoint.redundancy.fault_tolerance import FaultTolerance, fault_tolerance
from baftd.checkpoint.redundancy.holder_search import MAX_FULL_NODES
from baftd.checkpoint.redundancy.memory_estimate import NodeMemory, describe_shortfall, memory_per_node, with_metadata
from baftd.checkpoint.redundancy.memory_policy import MIN_SLOTS, MemoryPolicy, SlotCounts, SlotRule, slot_counts
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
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
    estimator = _Estimator(
        layout,
        node_of_rank,
        window_bytes=window_bytes,
        network_bytes=network_bytes,
        memory=memory,
        durable=durable,
        copies=copies,
        group=group,
        domains=domains,
        aux_capacity=aux_capacity,
        max_failures=max(max_failures, 1),
        slots=slots,
        deduplicate=deduplicate,
        device=device,
    )
    estimates = {mode: estimator.estimate(mode) for mode in MODES}
    return ModeComparison(estimates[wanted], tuple(estimates.values()))


@dataclass(frozen=True)
class _Placement:
    """Where a mode stores its replicas, and the memory that each node then needs. See `ModeEstimate` for the rest."""

    replica_plan: ReplicaPlan
    need: Mapping[str, NodeMemory]
    spread_memory: int
    replica_memory: int = 0
    falls_back: bool = False


@dataclass
class _Estimator:
    """Estimates each mode for one job. The fields are the arguments of `compare_modes`."""

    layout: Layout
    node_of_rank: Mapping[int, str]
    window_bytes: Mapping[int, int] | None
    network_bytes: int | None
    memory: int | None
    durable: bool
    copies: int
    group: int
    domains: Mapping[str, str] | None
    aux_capacity: int
    max_failures: int
    slots: int | None
    deduplicate: str
    device: bool

    def __post_init__(self) -> None:
        self._ranks_on = Counter(self.node_of_rank[rank] for rank in range(self.layout.world))
        self._replicated = assign_to_all_holders(self.layout, self.window_bytes)
        self._full_ranges = NodeRanges(self._replicated, self.node_of_rank)
        # The modes share these results, which are slow to compute for a large job.
        self._assignments: dict[frozenset[str], tuple[Assignment, NodeRanges]] = {}
        self._unique_bytes: dict[str, int] = {}

    def estimate(self, mode: Redundancy) -> ModeEstimate:
        """Return the cost and the fault tolerance of `mode`."""
        nodes = len(self._ranks_on)
        count_slots = partial(slot_counts, mode, nodes=nodes, durable=self.durable, configured=self.slots)
        policy = MemoryPolicy(count_slots(), mode, nodes, self.copies, self.group)
        deduplicating = frozenset(node for node in self._ranks_on if self._deduplicates(node, policy))
        if deduplicating not in self._assignments:
            self._assignments[deduplicating] = self._assign_shards(deduplicating)
        assignment, ranges = self._assignments[deduplicating]

        placement = self._place_replicas(mode, policy, assignment, ranges)
        placement = self._fit_replicas(placement, mode, policy, assignment, ranges)
        need = {node: self._apply_slot_rule(node, usage, policy) for node, usage in placement.need.items()}

        replica_plan = placement.replica_plan
        tolerance = fault_tolerance(ranges.nodes, replica_plan, max_failures=self.max_failures, durable=self.durable)
        sent = _max_bytes_sent(ranges, replica_plan)
        problem = _mode_problem(
            mode, tolerance, need, self.memory, sent, self.network_bytes, falls_back=placement.falls_back
        )
        return ModeEstimate(
            mode,
            assignment,
            replica_plan,
            tolerance,
            need,
            window_fill=_window_fill(assignment),
            network_bytes=sent,
            network_fill=0.0 if self.network_bytes is None or not sent else _ratio(sent, self.network_bytes),
            problem=problem,
            deduplicating=deduplicating,
            slots=count_slots(device=self.device),
            spread_memory=placement.spread_memory,
            replica_memory=placement.replica_memory,
            falls_back=placement.falls_back,
        )

    def _deduplicates(self, node: str, policy: MemoryPolicy) -> bool:
        is_only_node = len(self._ranks_on) == 1
        if self.deduplicate == "never":
            return False
        if self.deduplicate == "always":
            return is_only_node or self._ranks_on[node] > 1
        if is_only_node and policy.mode == "none":
            return True
        if self.memory is None:
            return False
        aux = self._ranks_on[node] * self.aux_capacity
        all_copies, one_copy = self._full_ranges.replicated_bytes(node)
        unique = self._count_unique_bytes(node)
        reduced = self.layout.unique_bytes + aux if is_only_node else unique + one_copy
        return policy.should_deduplicate(self.memory, unique + all_copies, unique, reduced)

    def _assign_shards(self, deduplicating: frozenset[str]) -> tuple[Assignment, NodeRanges]:
        if not deduplicating:
            return self._replicated, self._full_ranges
        if len(self._ranks_on) == 1:
            return assign_deduplicated(self.layout, self.window_bytes), self._full_ranges
        assignment = assign_per_node(self.layout, self.node_of_rank, deduplicating, self.window_bytes)
        return assignment, NodeRanges(self._replicated, self.node_of_rank, deduplicating)

    def _place_replicas(
        self, mode: Redundancy, policy: MemoryPolicy, assignment: Assignment, ranges: NodeRanges
    ) -> _Placement:
        """Place all replicas, while each node refuses the optional ones for which it lacks memory."""
        refusing: set[str] = set()
        spread_memory = 0
        while True:  # A refusal moves replicas to balanced holders, which may then have to refuse others.
            replica_plan = ReplicaPlan.of(
                mode, ranges, copies=self.copies, group=self.group, domains=self.domains, refusing=refusing
            )
            need = self._estimate_memory(assignment, replica_plan)
            required = {node: self._required_memory(node, need[node], policy) for node in replica_plan.optional}
            short = {node for node in required if self.memory is not None and required[node] > self.memory}
            if not short:
                return _Placement(replica_plan, need, spread_memory)
            refusing |= short
            spread_memory = spread_memory or max(required.values())

    def _fit_replicas(
        self, placement: _Placement, mode: Redundancy, policy: MemoryPolicy, assignment: Assignment, ranges: NodeRanges
    ) -> _Placement:
        """Move or drop the replicas that do not fit beside their holder's minimum number of slots."""
        need = placement.need
        slot_bytes = {node: usage.slot_bytes for node, usage in need.items()}
        kept = {node: policy.slots.minimum * slot_bytes[node] for node in need}
        fullest = max((kept[node] + usage.buffers for node, usage in need.items() if usage.buffers), default=0)
        if self.memory is None or fullest <= self.memory:
            return placement

        free = {node: self.memory - kept[node] for node in need}
        fitting = _place_within(placement.replica_plan, ranges, slot_bytes, free)
        drops_replicas = fitting is None or _count_replicas(fitting) < _count_replicas(placement.replica_plan)
        replica_plan = fitting or ReplicaPlan(mode)
        return _Placement(
            replica_plan,
            self._estimate_memory(assignment, replica_plan),
            placement.spread_memory,
            replica_memory=with_metadata(fullest, max(self._ranks_on.values())) if drops_replicas else 0,
            falls_back=fitting is None,
        )

    def _estimate_memory(self, assignment: Assignment, replica_plan: ReplicaPlan) -> Mapping[str, NodeMemory]:
        return memory_per_node(
            assignment,
            self.node_of_rank,
            replica_plan,
            durable=self.durable,
            aux_capacity=self.aux_capacity,
            slots=self.slots,
            limit=self.memory,
            device=self.device,
        )

    def _count_unique_bytes(self, node: str) -> int:
        if node not in self._unique_bytes:
            all_copies, _ = self._full_ranges.replicated_bytes(node)
            aux = self._ranks_on[node] * self.aux_capacity
            self._unique_bytes[node] = self._full_ranges.total_bytes(node) - all_copies + aux
        return self._unique_bytes[node]

    def _slot_rule(self, node: str, need: NodeMemory, policy: MemoryPolicy) -> SlotRule:
        if self.memory is None or policy.nodes < 2:
            return SlotRule.USUAL
        return policy.slot_rule(self.memory, need.slot_bytes, self._count_unique_bytes(node))

    def _required_memory(self, node: str, need: NodeMemory, policy: MemoryPolicy) -> int:
        """Return the bytes for a node's buffers and for the slots that it does not give up for optional ones."""
        is_usual = self._slot_rule(node, need, policy) is SlotRule.USUAL
        return need.buffers + need.slot_bytes * (policy.unpaced_slots if is_usual else policy.slots.minimum)

    def _apply_slot_rule(self, node: str, need: NodeMemory, policy: MemoryPolicy) -> NodeMemory:
        rule = self._slot_rule(node, need, policy)
        if rule is SlotRule.USUAL or self.memory is None:
            return need
        has_third = rule is SlotRule.CAPPED and policy.slots.steady * need.slot_bytes <= self.memory
        return need.with_slots(policy.slots.steady if has_third else MIN_SLOTS)


def _place_within(
    plan: ReplicaPlan, ranges: NodeRanges, slot_bytes: Mapping[str, int], free: Mapping[str, int]
) -> ReplicaPlan | None:
    """Predict where replicas end up when their planned holders refuse them for lack of memory.

    Return None if some node gets no replica, so that no step is replicated.

    Args:
        plan: The placement that does not fit.
        slot_bytes: The size of one slot of each of a node's ranks together.
        free: The bytes that each node has beside its slots.
    """
    if plan.mode == "parity":  # A group has no stand-ins.
        return None
    nodes, left = list(ranges.nodes), dict(free)
    position_of = {node: position for position, node in enumerate(nodes)}
    peers: dict[str, dict[str, int]] = {node: {} for node in plan.peers}

    def place(sender: str, holder: str) -> bool:
        total = ranges.total_bytes(sender)
        tensors = total if plan.mode == "peer" else ranges.missing_bytes(sender, holder)
        needed = NUM_BUFFERS * (tensors + slot_bytes[sender] - total)
        qualifies = plan.mode != "replicas" or tensors < total
        if not qualifies or holder in peers[sender] or needed > left[holder]:
            return False
        left[holder] -= needed
        peers[sender][holder] = tensors
        return True

    def stand_ins(sender: str, holder: str) -> Iterable[str]:
        following = (nodes[(position_of[holder] + offset) % len(nodes)] for offset in range(1, len(nodes)))
        return islice((node for node in following if node != sender), MAX_FULL_NODES - 1)

    for copy in range(max(map(len, plan.peers.values()))):
        planned = {sender: list(holders)[copy] for sender, holders in plan.peers.items() if copy < len(holders)}
        refused = [sender for sender, holder in planned.items() if not place(sender, holder)]
        for sender in refused:
            is_placed = any(place(sender, node) for node in stand_ins(sender, planned[sender]))
            if not is_placed and not peers[sender]:
                return None
    return ReplicaPlan(plan.mode, peers=peers)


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
