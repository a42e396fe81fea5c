"""What each value of the setting `redundancy` costs a job, and what it survives, side by side. Pure.

    auto       every rank saves all it holds; a node's shards are copied to other nodes, without what these hold
    replicas   the same, but only to nodes that hold the same tensors: where there are none, nothing is copied
    peer       everything is copied
    parity     groups of nodes keep the exclusive or of their shards: every byte leaves its node once, less memory is
               needed than for copies, one loss a group is survived
    none       nothing is copied; on a single node each byte is saved by one rank

The cost of a mode is the larger of two shares: load / window bytes of the fullest rank, and bytes to send / bytes that
can be sent, of the busiest node, per step. Snapshots in memory are not held up by the network: one that is too slow for
every step carries every second one, or less.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from baftd.checkpoint.planning.assignment import Assignment, divide, everyone
from baftd.checkpoint.redundancy.fault_tolerance import Survival, survivability
from baftd.checkpoint.redundancy.memory_estimate import NodeMemory, memory_per_node, room_problem
from baftd.checkpoint.redundancy.replica_plan import NodeRanges, Protection, Redundancy
from baftd.checkpoint.sharding.layout import Layout
from baftd.errors import UsageError

__all__ = ["MODES", "Choice", "Offer", "Redundancy", "choose"]

MODES: tuple[Redundancy, ...] = ("auto", "replicas", "peer", "parity", "none")


@dataclass(frozen=True)
class Offer:
    """One mode for one job.

    window_fill: load / window bytes of the fullest rank; infinite where a rank without a window must save something;
        0 where windows are not known.
    network_bytes: of tensors that the busiest node sends for a step. network_fill: divided by what it can send; 0 if
        not known.
    problem: why the mode will not do; empty if it will.
    """

    mode: Redundancy
    assignment: Assignment
    protection: Protection
    survival: Survival
    memory: Mapping[str, NodeMemory]
    window_fill: float
    network_bytes: int
    network_fill: float
    problem: str

    @property
    def survives(self) -> bool:
        """Whether the loss of any one node leaves the step whole in memory."""
        return self.survival.survives_any(1)

    @property
    def cost(self) -> float:
        """The larger of both fills: 0.5 leaves half of the scarcer resource free, 2 takes two steps a snapshot."""
        return max(self.window_fill, self.network_fill)

    @property
    def node_memory(self) -> int:
        """Bytes that the fullest node needs."""
        return max((one.total for one in self.memory.values()), default=0)


@dataclass(frozen=True)
class Choice:
    """The mode that is wanted, and all of them for comparison, in the order of `MODES`."""

    offer: Offer
    offers: tuple[Offer, ...]

    @property
    def mode(self) -> Redundancy:
        """The mode that is wanted."""
        return self.offer.mode


def choose(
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
    small_room: int = 1 << 20,
    most: int = 2,
    slots: int | None = None,
    before: Mapping[str, NodeMemory] | None = None,
) -> Choice:
    """The offers of all modes, and the one that is wanted.

    window_bytes: that each rank can copy in its windows in a step; None: not known. network_bytes: that a node can
    send a step; 0: nothing; None: not known. memory: bytes of shared memory that each node may use; None: any. copies,
    group, domains: see `Protection.of`. most: sets of lost nodes that the survivals look at. slots: of each rank, see
    `slots_per_rank`. before: what the running generation takes of each node's memory.

    Raises UsageError for an unknown mode and a rank without a node, and what `divide` raises.
    """
    if wanted not in MODES:
        raise UsageError(f"redundancy {wanted!r} is unknown.", hint=f"Choose one of {', '.join(MODES)}.")
    if copies < 1:
        raise UsageError(f"{copies} copies on other nodes make no sense; 1 or more do.")
    missing = next((rank for rank in range(layout.world) if rank not in node_of_rank), None)
    if missing is not None:
        raise UsageError(f"the node of rank {missing} is not known.")
    every = everyone(layout, window_bytes)
    ranges = NodeRanges(every, node_of_rank)
    offers = []
    for mode in MODES:
        assignment = divide(layout, window_bytes) if mode == "none" and len(ranges.nodes) == 1 else every
        protection = Protection.of(mode, ranges, copies=copies, group=group, domains=domains)
        survival = survivability(ranges.nodes, protection, most=max(most, 1), durable=durable)
        need = memory_per_node(
            assignment, node_of_rank, protection, durable=durable, small_room=small_room, slots=slots, before=before
        )
        sent = _sent(ranges, protection)
        offers.append(
            Offer(
                mode,
                assignment,
                protection,
                survival,
                need,
                window_fill=_window_fill(assignment),
                network_bytes=sent,
                network_fill=0.0 if network_bytes is None or not sent else _ratio(sent, network_bytes),
                problem=_problem(mode, survival, need, memory, sent, network_bytes),
            )
        )
    return Choice(next(one for one in offers if one.mode == wanted), tuple(offers))


def _problem(
    mode: Redundancy,
    survival: Survival,
    need: Mapping[str, NodeMemory],
    memory: int | None,
    sent: int,
    network_bytes: int | None,
) -> str:
    short = "" if memory is None else room_problem(need, memory)
    if short:
        return short
    if mode == "none":
        return ""
    if len(survival.nodes) < 2:
        return "there is only one node"
    if sent and network_bytes == 0:
        return "the network carries nothing"
    if not survival.survives_any(1):
        alone = next(iter(survival.breaking[0]))
        return f"no other node holds the same tensors as {alone}"
    return ""


def _sent(ranges: NodeRanges, protection: Protection) -> int:
    """Bytes of tensors that the busiest node sends a step. Small states are not counted."""
    if protection.mode == "parity":
        return max((ranges.all(node) for node in ranges.nodes if len(protection.group_of(node)) > 1), default=0)
    return max((sum(keepers.values()) for keepers in protection.peers.values()), default=0)


def _window_fill(assignment: Assignment) -> float:
    if assignment.capacity is None:
        return 0.0
    return float("inf") if assignment.windowless else assignment.peak


def _ratio(part: int, whole: int) -> float:
    return part / whole if whole else float("inf")
