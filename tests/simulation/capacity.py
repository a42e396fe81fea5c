"""Finite memory and disk. Nodes get the least memory that `baftd plan` accepts, or somewhat more.

The product decides what is evicted, deleted and reserved. This module mirrors the order in which the daemon asks it.
"""

from __future__ import annotations

import random
from collections import Counter
from copy import deepcopy
from functools import cache
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import BackSlot, StartPersist
from baftd.checkpoint.node.leftovers import Buffer, Loss, Purpose
from baftd.checkpoint.redundancy.memory_estimate import describe_shortfall
from baftd.checkpoint.redundancy.memory_policy import MemoryPolicy, slot_counts
from baftd.checkpoint.redundancy.parity import ParityBlock
from baftd.checkpoint.redundancy.replica_plan import Redundancy
from baftd.checkpoint.sharding.layout import LayoutBuilder
from baftd.daemon.slots.margin import slot_margin
from baftd.tools.plan.modes import ModeEstimate, compare_modes
from tests.simulation.scheduler import Violation
from tests.simulation.world import DURABLE_KEEP, Bytes

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster, SimNode
    from tests.simulation.training import Process

__all__ = ["Capacity"]

STATE_BYTES = 240 << 30
"""The size of a checkpoint, which every simulated world size divides."""


@cache
def _estimate(
    world: int, nodes: int, mode: Redundancy, copies: int, group: int, limit: int | None, slots: int | None = None
) -> ModeEstimate:
    """Return the estimate of `baftd plan` for a fully sharded state."""
    builder, part = LayoutBuilder(world), STATE_BYTES // world
    builder.add("state", "U8", (STATE_BYTES,), {rank: [((rank * part, (rank + 1) * part),)] for rank in range(world)})
    where = {rank: f"n{rank * nodes // world}" for rank in range(world)}
    return compare_modes(
        builder.build(), where, wanted=mode, memory=limit, copies=copies, group=group, slots=slots
    ).selected


class Capacity:
    """Admits the allocations of all nodes. `worlds` are the world sizes with which the job may start."""

    def __init__(self, cluster: Cluster, world: int, rng: random.Random) -> None:
        self.rng = rng
        self._cluster = cluster
        nodes = len(cluster.machines)
        self.worlds = [world, rng.choice([world, nodes, 2 * nodes, max(2, nodes - 1)])]
        mode: Redundancy = "parity" if cluster.group else "peer" if cluster.copies else "none"
        self._settings = (nodes, mode, cluster.copies or 1, cluster.group or 4)
        fewest = slot_counts(mode, nodes=nodes, durable=False).minimum
        smallest = [_estimate(size, *self._settings, None, fewest) for size in self.worlds]
        paced = mode == "peer" and deepcopy(rng).random() < 0.3  # leaves the other draws of a seed unchanged
        third = mode == "peer" and not paced
        least = max(node.total + third * node.slots // 2 for plan in smallest for node in plan.memory.values())
        self.limit = int(least * rng.choice([1, 1, 1.1, 1.25]))
        plans = [_estimate(size, *self._settings, self.limit) for size in self.worlds]
        assert not any(describe_shortfall(plan.memory, self.limit) for plan in plans)
        self.slots = plans[0].slots._replace(minimum=plans[0].slots.minimum + third)
        self.disk = (DURABLE_KEEP + 1) * STATE_BYTES
        self.evicted: Counter[Loss] = Counter()
        self.full_disks = 0

    # ------------------------------------------------------------ accounting

    @staticmethod
    def shard_bytes(world: int) -> int:
        """Return the size of a slot, replica or durable shard."""
        return STATE_BYTES // world

    def parity_bytes(self, block: ParityBlock) -> int:
        """Return the size of a parity buffer."""
        sizes = (sum(self.shard_bytes(one.shard.world) for one in shards) for shards in block.shards.values())
        return max(sizes) // (len(block.group) - 1)

    def _buffers(self, node: SimNode) -> list[Buffer]:
        machine = node.machine
        buffers = [Buffer("slot", *key, file.nbytes) for key, file in machine.slots.items() if file.backed]
        for (rank, index), copy in machine.copies.items():
            size, epoch = self.shard_bytes(copy.shard.world), node.copying.requested_in.get(rank, 0)
            buffers.append(Buffer("replica", rank, index, size, copy.shard.checkpoint, epoch))
        for index, kept in machine.parity.items():
            block = kept.metadata
            buffers.append(Buffer("parity", -1, index, self.parity_bytes(block), block.checkpoint, block.attempt_epoch))
        return buffers

    def _free(self, node: SimNode) -> int:
        free = self.limit - sum(buffer.nbytes for buffer in self._buffers(node)) - node.replicator.incoming_bytes(self)
        if free < 0:
            raise Violation(f"memory: {node.name} exceeds its limit by {-free} bytes")
        return free

    def _processes(self, node: SimNode) -> list[Process]:
        return [process for process in self._cluster.processes.values() if process.node is node]

    # ------------------------------------------------------------ memory

    def allocate(self, node: SimNode, nbytes: int, purpose: Purpose) -> bool:
        """Return whether `nbytes` fit after reclaiming, as in `baftd.daemon.durable.allocation`."""
        core, machine = node.core, node.machine
        running = {process.rank for process in self._processes(node)}
        if core is not None and self._free(node) < nbytes:
            node.execute(core.allocator.release_unused(set(core.allocator.unregistered_ranks()) - running))
        if core is None or node.core is not core:
            return False
        if (missing := nbytes - self._free(node)) <= 0:
            return True
        selected = core.leftovers.select(self._buffers(node), missing, purpose, running)
        if not selected or core.token is None:
            return False
        alive = [one for one in self._cluster.processes.values() if one.token == core.token and one.node.core]
        if core.leftovers.needs_all_ranks(selected.values(), purpose) and not (
            alive and len(alive) == alive[0].run.world
        ):
            return False
        self.evicted.update(selected.values())
        if self._cluster.sched.tracing:
            self._cluster.sched.trace(node.name, f"evicts for a {purpose.value}: {selected}")
        if purpose is Purpose.REBALANCE:
            self._cluster.oracle.relaid.add(core.token)
        unaware = purpose is Purpose.RESTORE or not {Loss.DUPLICATE, Loss.REDUNDANCY} & {*selected.values()}
        with self._cluster.oracle.evicting(core.token, unaware=unaware):
            for buffer in selected:
                if buffer.kind == "replica":
                    del machine.copies[buffer.rank, buffer.number]
                elif buffer.kind == "parity":
                    del machine.parity[buffer.number]
            node.execute(core.allocator.evict((one.rank, one.number) for one in selected if one.kind == "slot"))
        return node.core is core

    def admit_slot(self, node: SimNode, command: BackSlot) -> bool:
        """Return whether a slot gets its memory, as in `SlotBacker`."""
        core, rank = node.core, command.rank
        assert core is not None
        if not core.allocator.is_pending(command):
            return False
        size = node.machine.slots[rank, command.slot].nbytes
        needed = size + self._margin(node, rank, size)
        if core.allocator.is_below_minimum(rank):
            return self.allocate(node, needed, Purpose.SNAPSHOT)
        return self._free(node) >= needed

    def _margin(self, node: SimNode, rank: int, size: int) -> int:
        core, (nodes, mode, copies, group) = node.core, self._settings
        assert core is not None
        local = [process for process in self._processes(node) if process.token == core.token]
        policy = MemoryPolicy(self.slots, mode, min(nodes, STATE_BYTES // size), copies, group)
        layout = {"replica_bytes": policy.replica_bytes(size * len(local), size * len(local))}
        slots = [SimpleNamespace(bytes=one.nbytes) for one in self._buffers(node) if one.kind == "slot"]
        job: Any = SimpleNamespace(
            name=core.job,
            machine=core,
            token=core.token,
            layouts=dict.fromkeys(core.allocator.registered_ranks(), layout),
            is_registered=lambda rank: True,
            clients=SimpleNamespace(of_job=lambda name: local),
            context=SimpleNamespace(required_slots=self.slots.minimum),
            arena=SimpleNamespace(usage=lambda: self.limit - self._free(node), slots=lambda: slots),
        )
        return slot_margin(job, rank, size)

    def provision(self, node: SimNode, process: Process) -> list[int] | None:
        """Return the slots of a registration, as in `SlotProvisioner`, or None if they do not fit."""
        core, files, rank = node.core, node.machine.slots, process.rank
        assert core is not None
        size, required = self.shard_bytes(process.run.world), self.slots.minimum
        local = {other.rank for other in self._processes(node) if other.token == core.token}
        floor = size * len(local - {rank, *core.allocator.registered_ranks()})

        def reusable() -> list[int]:
            slots = [slot for slot in core.tables.get(rank) or () if slot.is_backed]
            slots = [slot for slot in slots if slot.state is not SlotState.FILLING or slot.writer == process.writer]
            return [slot.index for slot in slots if files[rank, slot.index].tree == process.tree]

        def fits(count: int, margin: int) -> bool:
            while (new := count - len(reusable())) > 0 and self._free(node) < new * size + margin:
                if not self.allocate(node, new * size + margin, Purpose.SNAPSHOT):
                    return False
            return node.core is core

        if len(reusable()) < required and self._free(node) < (required - len(reusable())) * size + floor:
            for other in sorted({rank} | core.tables.keys() - set(core.allocator.registered_ranks())):
                node.execute(core.allocator.shrink_slots(other, process.writer, reusable() if other == rank else []))
                if node.core is not core:
                    return None
        count = required
        if not fits(count, floor):
            count = min(required, core.leftovers.slots_for_first_commit(rank, reusable())) if node.core is core else 0
            if not count or not fits(count, 0):
                return None
        indices, total = reusable(), self._cluster.slots
        if required == 2 and self._cluster.copies:  # paced: the slots that hold something come first
            indices.sort(key=lambda index: core.tables[rank].slots[index].state is SlotState.FREE)
            indices, total = indices[:2], 2
        while len(indices) < total:
            indices.append(
                node.machine.new_slot(rank, Bytes(backed=len(indices) < count, nbytes=size, tree=process.tree))
            )
        return indices

    # ------------------------------------------------------------ disk

    def admit_shard(self, node: SimNode, command: StartPersist) -> bool:
        """Return whether a durable shard fits, after a retention pass if necessary, as in `DurableWriter`."""
        durable, shard, core = self._cluster.durable, command.shard, node.core
        assert core is not None

        def fits() -> bool:
            stored = {(key, rank): one.world for key, one in durable.checkpoints.items() for rank in one.shards}
            stored[shard.checkpoint, shard.rank] = shard.world
            return sum(map(self.shard_bytes, stored.values())) <= self.disk

        view = core.last_view
        is_current = view is not None and view.token == command.token and shard.checkpoint in view.persisting
        if view is not None and is_current and command.token.epoch >= durable.fence and not fits():
            self.full_disks += 1
            pinned = [pin for pin in (view.restored, view.durable) if pin]
            with self._cluster.oracle.evicting(command.token):
                durable.retain(self._cluster.rules.to_delete, pinned, core.history, writing=shard.checkpoint, full=True)
        return fits()
