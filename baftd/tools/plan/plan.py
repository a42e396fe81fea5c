"""Choose a redundancy mode for a layout, and check it against the memory of a node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import ceil, isinf
from pathlib import Path
from typing import TYPE_CHECKING

from baftd.errors import NoRoom
from baftd.text.display import format_bytes
from baftd.tools.plan.rows import SaverRow, StageRow, saver_rows, stage_rows
from baftd.tools.plan.sources import LayoutSource

if TYPE_CHECKING:
    from baftd.checkpoint.planning.assignment import Assignment
    from baftd.checkpoint.planning.commit_plan import CommitPlan
    from baftd.checkpoint.redundancy.replica_plan import Redundancy
    from baftd.tools.plan.modes import ModeComparison, ModeEstimate


__all__ = [
    "CapacityPlan",
    "available_slot_memory",
    "broken_domains",
    "default_nodes",
    "failure_domains",
    "join_words",
    "steps_per_snapshot",
]


@dataclass(frozen=True)
class CapacityPlan:
    """The checkpoint plan for a layout: the chosen redundancy mode, the limits that it was chosen for, and totals."""

    source: LayoutSource
    nodes: tuple[str, ...]
    choice: ModeComparison
    commit: CommitPlan
    deduplicated: Assignment
    window_bytes: int | None
    network_bytes: int | None
    node_memory: int | None
    max_lost_nodes: int
    stages: list[StageRow]
    savers: list[SaverRow]
    domains: Mapping[str, str]
    """The failure domain of each node. Empty if nodes fail independently."""
    nodes_note: str
    """Text to print after the number of nodes if that number is an assumption."""

    @staticmethod
    def of(
        source: LayoutSource,
        nodes: tuple[str, ...],
        *,
        requested_mode: Redundancy,
        window_bytes: int | None,
        network_bytes: int | None,
        node_memory: int | None,
        durable: bool,
        copies: int,
        group: int,
        max_lost_nodes: int,
        domains: Mapping[str, str] | None = None,
        slots: int | None = None,
        nodes_note: str = "",
        deduplicate: str = "auto",
        device: bool = False,
    ) -> CapacityPlan:
        """Choose a redundancy mode, verify that it saves every byte, and compute the totals.

        Args:
            source: The layout to plan for.
            nodes: The node name of each rank.
            requested_mode: The value of the `redundancy` setting.
            window_bytes: Bytes that a rank can copy in its windows per step, or None if unknown.
            network_bytes: Bytes that a node can send per step, or None if unknown.
            node_memory: Bytes of shared memory per node, or None if unknown.
            durable: Whether there is a durable tier.
            copies: Peer replicas of each node's shards.
            group: Nodes per parity group.
            max_lost_nodes: Analyze failures of up to this many nodes.
            domains: The failure domain of each node.
            slots: Slots per rank, if the `slots` setting is a number.
            nodes_note: Text to print after the number of nodes.
            deduplicate: The value of the `deduplicate` setting.
            device: Whether the state is on accelerators.
        """
        from baftd.checkpoint.planning.assignment import assign_deduplicated
        from baftd.checkpoint.planning.commit_plan import CommitPlan
        from baftd.tools.plan.modes import compare_modes

        layout = source.layout
        windows = None if window_bytes is None else dict.fromkeys(range(layout.world), window_bytes)
        choice = compare_modes(
            layout,
            dict(enumerate(nodes)),
            wanted=requested_mode,
            window_bytes=windows,
            network_bytes=network_bytes,
            memory=node_memory,
            durable=durable,
            copies=copies,
            group=group,
            domains=domains,
            aux_capacity=max(source.aux_bytes.values(), default=1 << 20),
            max_failures=max(1, max_lost_nodes),
            slots=slots,
            deduplicate=deduplicate,
            device=device,
        )
        assignments = (estimate.assignment for estimate in choice.estimates)
        divided = next((one for one in assignments if one.mode == "divided"), None)
        divided = divided or assign_deduplicated(layout, windows)
        chosen = choice.selected.assignment
        return CapacityPlan(
            source=source,
            nodes=nodes,
            choice=choice,
            commit=CommitPlan.of(chosen),  # verifies that every byte is saved
            deduplicated=divided,
            window_bytes=window_bytes,
            network_bytes=network_bytes,
            node_memory=node_memory,
            max_lost_nodes=max_lost_nodes,
            stages=stage_rows(layout, divided, chosen),
            savers=saver_rows(layout, chosen),
            domains=domains or {},
            nodes_note=nodes_note,
        )

    @property
    def offer(self) -> ModeEstimate:
        """The chosen mode, with its costs."""
        return self.choice.selected

    @property
    def notes(self) -> list[str]:
        """Notes about features that the plan assumes but this version does not support."""
        if _is_supported(self.choice.mode):
            return []
        return [f'this version does not support redundancy = "{self.choice.mode}"; it is planned for a later one']

    def fullest_node(self) -> str:
        """Return the node whose slots need the most memory."""
        memory = self.offer.memory
        return max(memory, key=lambda node: (memory[node].total, node))

    @property
    def can_save(self) -> bool:
        """Whether the slots fit into a node's memory, if necessary without replicas."""
        return self.node_memory is None or self.offer.node_memory <= self.node_memory

    def memory_error(self) -> NoRoom | None:
        """Return an error if the slots or the replicas do not fit into a node's memory, or None if they do."""
        from baftd.checkpoint.redundancy.memory_estimate import describe_shortfall

        limit = self.node_memory
        if limit is None:
            return None
        missing = max(self.offer.node_memory, self.offer.replica_memory) - limit
        if missing <= 0:
            return None
        if self.can_save:
            return NoRoom(
                f"the job would save, but its redundancy needs {format_bytes(missing, rounding='up')} more per node.",
                hint="Add shared memory, or change --redundancy or --copies.",
                missing=missing,
            )
        problem = describe_shortfall(self.offer.memory, limit)
        remedies = ["add shared memory", "spread the job over more nodes (--ranks-per-node)"]
        fitting = [one for one in self.choice.estimates if one.node_memory <= limit and _is_supported(one.mode)]
        if fitting:
            best = min(fitting, key=lambda one: (not one.survives_one_failure, one.node_memory, one.mode))
            caveat = "" if best.survives_one_failure else ", which does not survive a node failure"
            remedies.append(f"use --redundancy {best.mode} ({format_bytes(best.node_memory)}{caveat})")
        advice = join_words(remedies, "or")
        return NoRoom(
            f"slots do not fit: {problem}.",
            hint=f"{advice[0].upper()}{advice[1:]}.",
            missing=missing,
        )


def _is_supported(mode: Redundancy) -> bool:
    """Return True if the `redundancy` setting accepts `mode`."""
    from baftd.settings import SETTINGS

    try:
        SETTINGS["redundancy"].parse(mode)
    except ValueError:
        return False
    return True


def broken_domains(plan: CapacityPlan) -> list[str]:
    """Return the failure domains whose loss destroys the in-memory checkpoint."""
    members: dict[str, list[str]] = {}
    for node in plan.offer.tolerance.nodes:
        members.setdefault(plan.domains.get(node, node), []).append(node)
    return [name for name, nodes in members.items() if plan.offer.tolerance.tier(nodes) in ("durable", None)]


def steps_per_snapshot(fill: float) -> int | None:
    """Return the steps needed for a snapshot that takes `fill` times one step's capacity, or None if it never ends."""
    return None if isinf(fill) else max(1, ceil(fill))


def join_words(words: Sequence[str], last: str) -> str:
    """Join words with a final conjunction: "a", "a and b", "a, b and c"."""
    return f" {last} ".join([*([", ".join(words[:-1])] if words[:-1] else []), words[-1]])


def default_nodes(world: int, ranks_per_node: int) -> tuple[str, ...]:
    """Return the node name of each rank, assuming that consecutive ranks share a node."""
    width = len(str((world - 1) // ranks_per_node))
    return tuple(f"node-{rank // ranks_per_node:0{width}d}" for rank in range(world))


def failure_domains(nodes: Sequence[str], nodes_per_domain: int) -> dict[str, str]:
    """Group consecutive nodes into failure domains, and map each node to the first node of its domain."""
    ordered = list(dict.fromkeys(nodes))
    return {node: ordered[index - index % nodes_per_domain] for index, node in enumerate(ordered)}


def available_slot_memory(shm_dir: Path, *, in_use: int, reserve: int) -> int | None:
    """Return the bytes of shared memory that a job's slots may use on this node, or None if that is unknown.

    Args:
        shm_dir: Directory of the slots.
        in_use: Bytes that the job's slots occupy already.
        reserve: Bytes that must stay free.
    """
    from baftd.memory import preflight

    try:
        readings = preflight.read(shm_dir)
    except OSError:
        return None  # the daemon uses a different directory
    return max(0, in_use + preflight.available(readings, reserve))
