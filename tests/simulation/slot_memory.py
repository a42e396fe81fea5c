"""Simulated backing and release of sparse slots, with limited memory and allocations that fail."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import TYPE_CHECKING

from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import BackSlot, ReleaseSlot
from tests.simulation.scheduler import Violation
from tests.simulation.world import Bytes

if TYPE_CHECKING:
    from tests.simulation.cluster import SimNode

__all__ = ["SlotMemory"]

TICK_SECONDS = 0.2
"""Shorter than the daemon's, so that slots are released within a run."""


@dataclass
class SlotMemory:
    """Executes `BackSlot` and `ReleaseSlot` for all nodes. Each layout of a rank can afford `affordable` slots."""

    rng: random.Random
    minimum: int
    affordable: int
    backed: int = 0
    released: int = 0
    denied: int = 0

    def tick(self, node: SimNode, daemon_run: int) -> None:
        """Tick the node's state machine until its daemon dies."""
        core = node.core
        if core is None or daemon_run != node.daemon_run:
            return
        running = {process.rank for process in node.cluster.processes.values() if process.node is node}
        idle = [rank for rank in core.allocator.unregistered_ranks() if rank not in running]
        replicated, oracle = core.last_view and core.last_view.peer, node.cluster.oracle
        holders = [rank for rank in core.tables if replicated and core.find_slot(rank, replicated)]
        effects = core.allocator.release_unused(idle) if self.rng.random() < 0.05 else core.allocator.tick(idle)
        if self.minimum == 2 and not all(core.find_slot(rank, replicated) for rank in holders):
            oracle.relaid.add(core.token)  # a paced rank may give up its replicated step, but never the newest one
            with oracle.evicting(core.token, unaware=False):
                node.execute(effects)
        else:
            node.execute(effects)
        node.cluster.sched.at(TICK_SECONDS, self.tick, node, daemon_run)

    def back(self, node: SimNode, command: BackSlot) -> None:
        """Start backing a slot, or fail if the rank cannot afford it."""
        assert node.core is not None
        file = node.machine.slots[(command.rank, command.slot)]
        files = [node.machine.slots[(command.rank, s.index)] for s in node.core.tables[command.rank] if not s.retired]
        fits = sum(other.backed for other in files) < self.affordable
        fits &= not (node.cluster.sched.lossy and self.rng.random() < 0.1)
        node.cluster.sched.at(
            self.rng.uniform(0.01, 0.6), self._finish_backing, node, node.daemon_run, command, file, fits
        )

    def release(self, node: SimNode, command: ReleaseSlot) -> None:
        """Start releasing a slot. Its contents are lost at once."""
        file = node.machine.slots[(command.rank, command.slot)]
        key = (node.name, command.rank, command.slot)
        oracle = node.cluster.oracle
        if file.backed and (file.header.state is not SlotState.FREE or key in oracle.grants or key in oracle.reading):
            raise Violation(f"memory: {key} is released while it is in use")
        self.released += file.backed
        file.backed, file.content = False, (-1, 0)
        node.cluster.sched.at(self.rng.uniform(0.01, 0.3), self._finish_release, node, node.daemon_run, command, file)

    def _finish_backing(self, node: SimNode, daemon_run: int, command: BackSlot, file: Bytes, fits: bool) -> None:
        if node.core is None or daemon_run != node.daemon_run:
            return
        if fits and node.cluster.capacity is not None:
            fits = node.cluster.capacity.admit_slot(node, command)
            if daemon_run != node.daemon_run:
                return
        file.backed = fits
        self.backed += fits
        self.denied += not fits
        key = (command.rank, command.slot, command.generation)
        node.execute(
            node.core.allocator.backed(*key) if fits else node.core.allocator.backing_failed(*key, "no memory")
        )

    def _finish_release(self, node: SimNode, daemon_run: int, command: ReleaseSlot, file: Bytes) -> None:
        if node.core is not None and daemon_run == node.daemon_run:
            file.backed = False
            node.execute(node.core.allocator.released(command.rank, command.slot, command.generation))
