"""Simulated senders and holders of peer replicas, mirroring the daemon's but without data."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy.placement import PlacementCandidate, rank_holders
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from tests.simulation.capacity import Capacity
from tests.simulation.world import KeptCopy, digest

if TYPE_CHECKING:
    from tests.simulation.cluster import SimNode

__all__ = ["Copying"]

ASK_AGAIN = 1.0
TRIES = 12


@dataclass
class _Work:
    """Copies that come in from one node."""

    order: StartReplication
    serial: int
    place: tuple[int, int] | None = None
    ended: bool = False


@dataclass
class _Asked:
    """An order of this node's core, as far as it is carried out."""

    order: StartReplication
    wanted: int
    left: deque[str]
    waiting: set[str] = field(default_factory=set)
    found: dict[str, str] = field(default_factory=dict)
    """Node that keeps the copies -> the incarnation in which it said so."""


class Copying:
    """Of one life of a daemon."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._serial = node.life * 10_000  # an answer to a former life answers nothing
        self._asked: _Asked | None = None
        self._before: tuple[str, ...] = ()
        self._placed: CheckpointId | None = None
        self._works: dict[str, _Work] = {}
        self._filling: set[tuple[int, int]] = set()
        self.requested_in: dict[int, int] = {}

    def incoming_bytes(self, capacity: Capacity) -> int:
        """Return the size of the buffers that are being filled."""
        return sum(capacity.shard_bytes(work.order.shards[0].world) for work in self._works.values() if work.place)

    @property
    def _alive(self) -> bool:
        return self._node.core is not None and self._node.copying is self

    # ------------------------------------------------------------ having copies kept

    def start(self, order: StartReplication) -> None:
        """Carry the order out; the one before ends."""
        self._look()
        self._serial += 1
        self._asked = None
        if order.checkpoint is None:
            return
        node, cluster = self._node, self._node.cluster
        token = order.token
        others = [other for other in cluster.nodes.values() if other is not node]
        seats = [
            PlacementCandidate(other.name, overlap=int(cluster.alike))
            for other in others
            if other.core is not None and other.core.participates_in(token)
        ]
        silent = sum(other.core is None for other in others)
        if order.last_replicated is None or order.last_replicated.checkpoint != self._placed:
            self._before = ()
        names = rank_holders(PlacementCandidate(node.name), seats, cluster.copies)
        names = (*(n for n in self._before if n in names), *(n for n in names if n not in self._before))
        self._asked = _Asked(order, min(cluster.copies, len(seats) + silent), deque(names))
        for _ in range(max(1, self._asked.wanted)):
            self._ask_next(self._serial)

    def _ask_next(self, serial: int) -> None:
        asked = self._asked
        if asked is None or serial != self._serial:
            return
        if asked.left and len(asked.found) + len(asked.waiting) < asked.wanted:
            name = asked.left.popleft()
            asked.waiting.add(name)
            self._ask(serial, name, 0)
        elif not asked.waiting:
            self._asked = None
            core, order = self._node.core, asked.order
            if core is not None and order.checkpoint is not None:
                self._node.execute(core.copy_failed(order.shards[0].rank, order.checkpoint, "no other node keeps one"))

    def _ask(self, serial: int, name: str, tries: int) -> None:
        asked = self._asked
        if not self._alive or serial != self._serial or asked is None or name not in asked.waiting:
            return
        other = self._node.cluster.nodes.get(name)
        if other is None or tries == TRIES:
            self._refused(serial, name)
            return
        sched = self._node.cluster.sched
        sched.send(lambda: other.copying.keep(self._node, asked.order, serial))
        sched.at(ASK_AGAIN, self._ask, serial, name, tries + 1)

    def _refused(self, serial: int, name: str) -> None:
        asked = self._asked
        if self._alive and serial == self._serial and asked is not None and name in asked.waiting:
            asked.waiting.discard(name)
            self._ask_next(serial)

    def _complete(self, serial: int, name: str, incarnation: str) -> None:
        """A node has said that all copies lie there."""
        asked, node = self._asked, self._node
        if not self._alive or serial != self._serial or asked is None or name not in asked.waiting:
            return
        asked.waiting.discard(name)
        asked.found[name] = incarnation
        if len(asked.found) < asked.wanted:
            self._ask_next(serial)
            return
        self._before, self._placed, self._asked = tuple(asked.found), asked.order.checkpoint, None
        assert asked.order.checkpoint is not None
        for shard in asked.order.shards:
            node.cluster.oracle.kept(shard, (node.name, node.machine.incarnation), asked.found)
        for shard in asked.order.shards:
            if node.core is None:
                return
            place = {"nodes": list(asked.found), "light": node.cluster.alike}
            node.execute(node.core.copied(shard.rank, asked.order.checkpoint, place))

    # ------------------------------------------------------------ keeping them

    def keep(self, sender: SimNode, order: StartReplication, serial: int) -> None:
        """Another node wants copies kept; it says so again and again."""
        node, cluster = self._node, self._node.cluster
        core, machine, coordinator = node.core, node.machine, cluster.coordinator.core
        if core is None:
            return
        token = order.token
        if token.epoch > core.history.epoch and coordinator is not None:
            node.execute(core.apply_view(coordinator.view))
        if not self._alive:
            return
        if token != core.token or core.is_late_replica(order.shards[0].checkpoint):
            cluster.sched.send(sender.copying._refused, serial, node.name)
            return
        node.execute(core.learn_replicated(order.last_replicated))
        if not self._alive:
            return
        self.requested_in.update((shard.rank, token.epoch) for shard in order.shards)
        if all(self._has(shard) for shard in order.shards):
            cluster.sched.send(sender.copying._complete, serial, node.name, machine.incarnation)
            return
        work = self._works.get(sender.name)
        if work is not None and work.order.checkpoint != order.checkpoint:
            self._end(sender, work)
            work = None
        if work is None:
            work = self._works[sender.name] = _Work(order, serial)
            self._fetch_next(sender, work)

    def _has(self, shard: ShardMetadata) -> bool:
        copies = self._node.machine.copies
        return any(
            (copy := copies.get((shard.rank, place))) is not None
            and (copy.shard.token, copy.shard.step) == (shard.token, shard.step)
            for place in range(NUM_BUFFERS)
        )

    def _held(self, rank: int) -> dict[int, CheckpointId]:
        copies = self._node.machine.copies
        return {place: copies[rank, place].shard.checkpoint for place in range(NUM_BUFFERS) if (rank, place) in copies}

    def _fetch_next(self, sender: SimNode, work: _Work) -> None:
        node, cluster = self._node, self._node.cluster
        assert node.core is not None
        shard = next((shard for shard in work.order.shards if not self._has(shard)), None)
        if shard is None:
            self._end(sender, work)
            cluster.sched.send(sender.copying._complete, work.serial, node.name, node.machine.incarnation)
            return
        busy = [place for place in range(NUM_BUFFERS) if (shard.rank, place) in self._filling]
        safe, history = node.core.newest_replicated, node.core.history
        place = cluster.rules.place_for(self._held(shard.rank), busy, safe, history)
        slot = None
        is_offered = sender.core is not None and sender.core.find_slot(shard.rank, shard.checkpoint) is not None
        if place is not None and is_offered and (capacity := cluster.capacity) is not None:
            node.machine.copies.pop((shard.rank, place), None)
            held = [copy.shard for copy in node.machine.copies.values()]
            purpose = node.core.leftovers.replica_purpose(held, cluster.copies * len(work.order.shards))
            if not capacity.allocate(node, capacity.shard_bytes(shard.world), purpose):
                place = None
        if place is not None and sender.core is not None:  # like the daemon, pin the source only once a buffer is free
            slot = sender.core.send(shard.rank, shard.checkpoint, preemptible=True)
        if place is None or slot is None or sender.core is None:
            self._end(sender, work)
            cluster.sched.send(sender.copying._refused, work.serial, node.name)
            return
        work.place = (shard.rank, place)
        self._filling.add(work.place)
        node.machine.copies.pop(work.place, None)
        if cluster.sched.tracing:
            cluster.sched.trace(node.name, f"copies rank {shard.rank} {shard.checkpoint} into place {place}")
        took = cluster.sched.rng.uniform(0.05, cluster.transfer)
        cluster.sched.at(took, self._fetched, sender, sender.life, work, shard, (slot.index, slot.generation))

    def _fetched(self, sender: SimNode, life: int, work: _Work, shard: ShardMetadata, slot: tuple[int, int]) -> None:
        node, cluster = self._node, self._node.cluster
        content = None
        if sender.core is not None and sender.life == life:
            held = sender.machine.slots.get((shard.rank, slot[0]))
            if held is not None and held.header.generation == slot[1] and digest(held.content) == shard.root_digest:
                content = held.content
            sender.execute(sender.core.sent(shard.rank, *slot, preemptible=True))
        if not self._alive or work.ended:
            return
        assert work.place is not None
        if content is None or cluster.sched.chance(cluster.weather.lost_transfers):
            self._end(sender, work)
            cluster.sched.send(sender.copying._refused, work.serial, node.name)
            return
        self._filling.discard(work.place)
        rests = cluster.alike and node.machine.holds(shard.token, shard.step)
        node.machine.copies[work.place] = KeptCopy(shard, content, rests)
        work.place = None
        self._fetch_next(sender, work)

    def _end(self, sender: SimNode, work: _Work) -> None:
        work.ended = True
        if work.place is not None:
            self._filling.discard(work.place)
        if self._works.get(sender.name) is work:
            del self._works[sender.name]

    def _look(self) -> None:
        """Free what nobody can want."""
        core, machine = self._node.core, self._node.machine
        view = core.last_view if core is not None else None
        if view is None:
            return
        for rank in {rank for rank, _ in machine.copies}:
            busy = any((rank, place) in self._filling for place in range(NUM_BUFFERS))
            if not busy and self._node.cluster.rules.are_left(self._held(rank).values(), view.peer):
                for place in range(NUM_BUFFERS):
                    machine.copies.pop((rank, place), None)

    def inventory(self) -> ShardInventory:
        """What lies on this node, copies of other nodes' shards among it."""
        assert self._node.core is not None
        own = self._node.core.inventory()
        copies = tuple(
            StoredShard(copy.shard, ShardAddress("peer", self._node.name, {"copy": place}))
            for (_, place), copy in sorted(self._node.machine.copies.items())
            if not copy.rests or self._node.machine.holds(copy.shard.token, copy.shard.step)
        )
        return replace(own, shards=(*own.shards, *copies))
