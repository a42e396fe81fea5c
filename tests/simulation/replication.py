"""Simulated senders and holders of peer replicas, mirroring the daemon's but without data."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy.placement import PlacementCandidate
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from tests.simulation.capacity import Capacity
from tests.simulation.world import PeerReplica, digest
from tests.support.placement import rank_holders

if TYPE_CHECKING:
    from tests.simulation.cluster import SimNode

__all__ = ["PeerReplication"]

RETRY_INTERVAL = 1.0
TRIES = 12


@dataclass
class _Work:
    """Peer replicas that are being received from one node."""

    command: StartReplication
    serial: int
    place: tuple[int, int] | None = None
    ended: bool = False


@dataclass
class _Request:
    """The progress of one replication command of this node."""

    command: StartReplication
    wanted: int
    left: deque[str]
    waiting: set[str] = field(default_factory=set)
    found: dict[str, str] = field(default_factory=dict)
    """Replica holder -> its node instance ID when it acknowledged."""


class PeerReplication:
    """The peer replication state of one daemon process."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._serial = node.daemon_run * 10_000  # replies to an earlier daemon process never match
        self._request: _Request | None = None
        self._before: tuple[str, ...] = ()
        self._placed: CheckpointId | None = None
        self._works: dict[str, _Work] = {}
        self._filling: set[tuple[int, int]] = set()
        self.requested_in: dict[int, int] = {}

    def incoming_bytes(self, capacity: Capacity) -> int:
        """Return the size of the buffers that are being filled."""
        return sum(capacity.shard_bytes(work.command.shards[0].world) for work in self._works.values() if work.place)

    @property
    def _alive(self) -> bool:
        return self._node.core is not None and self._node.copying is self

    # ------------------------------------------------------------ sender

    def start(self, command: StartReplication) -> None:
        """Execute the command, which supersedes the previous one."""
        self._free_obsolete()
        self._serial += 1
        self._request = None
        if command.checkpoint is None:
            return
        node, cluster = self._node, self._node.cluster
        token = command.token
        others = [other for other in cluster.nodes.values() if other is not node]
        candidates = [
            PlacementCandidate(other.name, overlap=int(cluster.same_tensors))
            for other in others
            if other.core is not None and other.core.participates_in(token)
        ]
        unresponsive = sum(other.core is None for other in others)
        if command.last_replicated is None or command.last_replicated.checkpoint != self._placed:
            self._before = ()
        names = rank_holders(PlacementCandidate(node.name), candidates, cluster.copies)
        names = (*(n for n in self._before if n in names), *(n for n in names if n not in self._before))
        self._request = _Request(command, min(cluster.copies, len(candidates) + unresponsive), deque(names))
        for _ in range(max(1, self._request.wanted)):
            self._ask_next(self._serial)

    def _ask_next(self, serial: int) -> None:
        request = self._request
        if request is None or serial != self._serial:
            return
        if request.left and len(request.found) + len(request.waiting) < request.wanted:
            name = request.left.popleft()
            request.waiting.add(name)
            self._ask(serial, name, 0)
        elif not request.waiting:
            self._request = None
            core, command = self._node.core, request.command
            if core is not None and command.checkpoint is not None:
                self._node.execute(
                    core.copy_failed(command.shards[0].rank, command.checkpoint, "no other node keeps one")
                )

    def _ask(self, serial: int, name: str, tries: int) -> None:
        request = self._request
        if not self._alive or serial != self._serial or request is None or name not in request.waiting:
            return
        other = self._node.cluster.nodes.get(name)
        if other is None or tries == TRIES:
            self._refused(serial, name)
            return
        sched = self._node.cluster.sched
        sched.send(lambda: other.copying.keep(self._node, request.command, serial))
        sched.at(RETRY_INTERVAL, self._ask, serial, name, tries + 1)

    def _refused(self, serial: int, name: str) -> None:
        request = self._request
        if self._alive and serial == self._serial and request is not None and name in request.waiting:
            request.waiting.discard(name)
            self._ask_next(serial)

    def _complete(self, serial: int, name: str, incarnation: str) -> None:
        """Handle a holder's acknowledgment that it has stored all replicas."""
        request, node = self._request, self._node
        if not self._alive or serial != self._serial or request is None or name not in request.waiting:
            return
        request.waiting.discard(name)
        request.found[name] = incarnation
        if len(request.found) < request.wanted:
            self._ask_next(serial)
            return
        self._before, self._placed, self._request = tuple(request.found), request.command.checkpoint, None
        assert request.command.checkpoint is not None
        for shard in request.command.shards:
            node.cluster.oracle.kept(shard, (node.name, node.machine.incarnation), request.found)
        for shard in request.command.shards:
            if node.core is None:
                return
            place = {"nodes": list(request.found), "light": node.cluster.same_tensors}
            node.execute(node.core.copied(shard.rank, request.command.checkpoint, place))

    # ------------------------------------------------------------ replica holder

    def keep(self, sender: SimNode, command: StartReplication, serial: int) -> None:
        """Handle a request to hold peer replicas, which the sender repeats until it gets a reply."""
        node, cluster = self._node, self._node.cluster
        core, machine, coordinator = node.core, node.machine, cluster.coordinator.core
        if core is None:
            return
        token = command.token
        if token.epoch > core.history.epoch and coordinator is not None:
            node.execute(core.apply_view(coordinator.view))
        if not self._alive:
            return
        if token != core.token or core.is_late_replica(command.shards[0].checkpoint):
            cluster.sched.send(sender.copying._refused, serial, node.name)
            return
        node.execute(core.learn_replicated(command.last_replicated))
        if not self._alive:
            return
        self.requested_in.update((shard.rank, token.epoch) for shard in command.shards)
        if all(self._has(shard) for shard in command.shards):
            cluster.sched.send(sender.copying._complete, serial, node.name, machine.incarnation)
            return
        work = self._works.get(sender.name)
        if work is not None and work.command.checkpoint != command.checkpoint:
            self._end(sender, work)
            work = None
        if work is None:
            work = self._works[sender.name] = _Work(command, serial)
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
        shard = next((shard for shard in work.command.shards if not self._has(shard)), None)
        if shard is None:
            self._end(sender, work)
            cluster.sched.send(sender.copying._complete, work.serial, node.name, node.machine.incarnation)
            return
        busy = [place for place in range(NUM_BUFFERS) if (shard.rank, place) in self._filling]
        safe, history = node.core.newest_replicated, node.core.history
        place = cluster.rules.buffer_for(self._held(shard.rank), busy, safe, history)
        slot = None
        is_offered = sender.core is not None and sender.core.find_slot(shard.rank, shard.checkpoint) is not None
        if place is not None and is_offered and (capacity := cluster.capacity) is not None:
            node.machine.copies.pop((shard.rank, place), None)
            held = [copy.shard for copy in node.machine.copies.values()]
            purpose = node.core.leftovers.replica_purpose(held, cluster.copies * len(work.command.shards))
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
            cluster.sched.trace(node.name, f"copies rank {shard.rank} {shard.checkpoint} into buffer {place}")
        took = cluster.sched.rng.uniform(0.05, cluster.transfer)
        cluster.sched.at(took, self._fetched, sender, sender.daemon_run, work, shard, (slot.index, slot.generation))

    def _fetched(
        self, sender: SimNode, daemon_run: int, work: _Work, shard: ShardMetadata, slot: tuple[int, int]
    ) -> None:
        node, cluster = self._node, self._node.cluster
        content = None
        if sender.core is not None and sender.daemon_run == daemon_run:
            held = sender.machine.slots.get((shard.rank, slot[0]))
            if held is not None and held.header.generation == slot[1] and digest(held.content) == shard.root_digest:
                content = held.content
            sender.execute(sender.core.sent(shard.rank, *slot, preemptible=True))
        if not self._alive or work.ended:
            return
        assert work.place is not None
        if content is None or cluster.sched.chance(cluster.fault_model.lost_transfers):
            self._end(sender, work)
            cluster.sched.send(sender.copying._refused, work.serial, node.name)
            return
        self._filling.discard(work.place)
        is_partial = cluster.same_tensors and node.machine.holds(shard.token, shard.step)
        node.machine.copies[work.place] = PeerReplica(shard, content, is_partial)
        work.place = None
        self._fetch_next(sender, work)

    def _end(self, sender: SimNode, work: _Work) -> None:
        work.ended = True
        if work.place is not None:
            self._filling.discard(work.place)
        if self._works.get(sender.name) is work:
            del self._works[sender.name]

    def _free_obsolete(self) -> None:
        """Free the peer replicas that no restore can need."""
        core, machine = self._node.core, self._node.machine
        view = core.last_view if core is not None else None
        if view is None:
            return
        for rank in {rank for rank, _ in machine.copies}:
            busy = any((rank, place) in self._filling for place in range(NUM_BUFFERS))
            if not busy and self._node.cluster.rules.can_free(self._held(rank).values(), view.peer):
                for place in range(NUM_BUFFERS):
                    machine.copies.pop((rank, place), None)

    def inventory(self) -> ShardInventory:
        """Return this node's own shards and the peer replicas that it holds."""
        assert self._node.core is not None
        own = self._node.core.inventory()
        copies = tuple(
            StoredShard(copy.shard, ShardAddress("peer", self._node.name, {"copy": place}))
            for (_, place), copy in sorted(self._node.machine.copies.items())
            if not copy.is_partial or self._node.machine.holds(copy.shard.token, copy.shard.step)
        )
        return replace(own, shards=(*own.shards, *copies))
