"""Simulated auxiliary-state replication, which is uncoordinated and runs alongside replicas or parity."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy.replica_buffers import AUX_BUFFERS, choose_buffer
from tests.simulation.world import KeptCopy, digest

if TYPE_CHECKING:
    from tests.simulation.cluster import SimNode

__all__ = ["LightCopying"]


class LightCopying:
    """Of one node. All nodes hold the same tensors."""

    def __init__(self, node: SimNode, seed: int) -> None:
        self._node = node
        self._rng = random.Random(f"{seed} {node.name} light")
        """Of its own: what is drawn for it changes nothing else."""
        self._every = 1
        self._under_way: tuple[FencingToken, float] | None = None
        """The start whose small state was copied last, and when that ends."""

    def begin(self) -> None:
        """The daemon has started."""
        self._every = self._rng.choice([1, 1, 2])
        self._ended()

    def _ended(self) -> None:
        """Copies have."""
        if self._node.core is not None:
            self._node.execute(self._node.core.set_aux_interval(self._every))

    def start(self, order: StartReplication) -> None:
        """Carry the order out. Some nodes are slower than others, and some transfers end half-way."""
        node, sched = self._node, self._node.cluster.sched
        if self._under_way is not None and self._under_way[0] == order.token and sched.now < self._under_way[1]:
            return
        others = [other for other in node.cluster.nodes.values() if other is not node]
        keeper = self._rng.choice(others)
        longest = 0.0
        for shard in order.shards:
            slot = node.core.send(shard.rank, shard.checkpoint, preemptible=True) if node.core is not None else None
            if slot is not None:
                took = self._rng.choice([0.02, 0.1, 1.0])
                longest = max(longest, took)
                sched.at(took, self._fetched, keeper, node.life, shard, (slot.index, slot.generation))
        self._under_way = order.token, sched.now + longest
        sched.at(longest, self._ended)

    def _fetched(self, keeper: SimNode, life: int, shard: ShardMetadata, slot: tuple[int, int]) -> None:
        node = self._node
        if node.core is None or node.life != life:
            return
        source = node.machine.slots.get((shard.rank, slot[0]))
        if source is None:  # preempted by the trainer, and removed since
            return
        content = source.content
        core, machine = keeper.core, keeper.machine
        if core is not None and machine.holds(shard.token, shard.step) and digest(content) == shard.root_digest:
            copies, rank = machine.copies, shard.rank
            held = {place: copies[rank, place].shard.checkpoint for place in AUX_BUFFERS if (rank, place) in copies}
            place = choose_buffer(held, (), None, core.history, AUX_BUFFERS)
            if place is not None and self._rng.random() < 0.9:
                copies[rank, place] = KeptCopy(shard, content, rests=True)
                node.cluster.lighted += 1
        node.execute(node.core.sent(shard.rank, *slot, preemptible=True))
