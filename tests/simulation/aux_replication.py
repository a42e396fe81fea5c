"""Simulated auxiliary-state replication, which is uncoordinated and runs alongside replicas or parity."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy.replica_buffers import AUX_BUFFERS, choose_buffer
from tests.simulation.world import PeerReplica, digest

if TYPE_CHECKING:
    from tests.simulation.cluster import SimNode

__all__ = ["AuxReplication"]


class AuxReplication:
    """Replicates one node's auxiliary state. All nodes hold the same tensors."""

    def __init__(self, node: SimNode, seed: int) -> None:
        self._node = node
        self._rng = random.Random(f"{seed} {node.name} light")
        """A separate generator, so that the seed's other draws do not change."""
        self._every = 1
        self._under_way: tuple[FencingToken, float] | None = None
        """The attempt whose auxiliary state was last replicated, and when that transfer ends."""

    def begin(self) -> None:
        """Choose the replication interval when the daemon starts."""
        self._every = self._rng.choice([1, 1, 2])
        self._ended()

    def _ended(self) -> None:
        """Tell the state machine the interval for the next round."""
        if self._node.core is not None:
            self._node.execute(self._node.core.set_aux_interval(self._every))

    def start(self, command: StartReplication) -> None:
        """Execute the command. Transfers vary in duration, and some fail."""
        node, sched = self._node, self._node.cluster.sched
        if self._under_way is not None and self._under_way[0] == command.token and sched.now < self._under_way[1]:
            return
        others = [other for other in node.cluster.nodes.values() if other is not node]
        holder = self._rng.choice(others)
        longest = 0.0
        for shard in command.shards:
            slot = node.core.send(shard.rank, shard.checkpoint, preemptible=True) if node.core is not None else None
            if slot is not None:
                took = self._rng.choice([0.02, 0.1, 1.0])
                longest = max(longest, took)
                sched.at(took, self._fetched, holder, node.daemon_run, shard, (slot.index, slot.generation))
        self._under_way = command.token, sched.now + longest
        sched.at(longest, self._ended)

    def _fetched(self, holder: SimNode, daemon_run: int, shard: ShardMetadata, slot: tuple[int, int]) -> None:
        node = self._node
        if node.core is None or node.daemon_run != daemon_run:
            return
        source = node.machine.slots.get((shard.rank, slot[0]))
        if source is None:  # preempted by the trainer, and removed since
            return
        content = source.content
        core, machine = holder.core, holder.machine
        if core is not None and machine.holds(shard.token, shard.step) and digest(content) == shard.root_digest:
            copies, rank = machine.copies, shard.rank
            held = {place: copies[rank, place].shard.checkpoint for place in AUX_BUFFERS if (rank, place) in copies}
            place = choose_buffer(held, (), None, core.history, AUX_BUFFERS)
            if place is not None and self._rng.random() < 0.9:
                copies[rank, place] = PeerReplica(shard, content, is_partial=True)
                node.cluster.aux_replicas += 1
        node.execute(node.core.sent(shard.rank, *slot, preemptible=True))
