"""Simulated agreement on parity groups and parity encoding, mirroring the daemon's."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, NamedTuple

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy.parity import ParityBlock
from baftd.checkpoint.redundancy.placement import PlacementCandidate, assign_parity_groups
from tests.simulation.capacity import Capacity
from tests.simulation.parity import chunked, folded
from tests.simulation.world import Content, KeptParity, digest

if TYPE_CHECKING:
    from tests.simulation.cluster import SimNode

__all__ = ["Agreement", "Grouping"]

ASK_AGAIN = 1.0
AGREE_AGAIN = 0.5
LOOK_AGAIN = 10.0
"""Seconds for which it is believed who takes part, and for which members try to agree."""
SILENT = 6.0
"""Seconds within which all members must have named a group, once one has; and for one to answer at all."""


class Said(NamedTuple):
    """What a member has said last. `key`: what it is answered with."""

    group: tuple[str, ...]
    shards: tuple[ShardMetadata, ...]
    key: tuple[int, int]


@dataclass
class Agreement:
    """What the members of a group have said about the parity of one step."""

    token: FencingToken
    checkpoint: CheckpointId
    since: float
    said: dict[str, Said] = field(default_factory=dict)
    ended: bool = False
    """Parity was made, or will not be."""

    def learn(self, before: Agreement) -> None:
        """What was said before, as far as it is about the same step and nothing came of it yet."""
        if (before.token, before.checkpoint) == (self.token, self.checkpoint) and not before.ended:
            self.said.update(before.said)

    def is_complete(self, group: tuple[str, ...]) -> bool:
        """Whether all members have named this group."""
        return all(node in self.said and self.said[node].group == group for node in group)


@dataclass
class _Work:
    """Parity in the making. `left`: shards that have not come yet."""

    agreement: Agreement
    place: int | None = None
    has_memory: bool = False
    facts: ParityBlock | None = None
    left: deque[tuple[str, ShardMetadata]] = field(default_factory=deque)
    contents: dict[int, Content] = field(default_factory=dict)


@dataclass
class _Asked:
    """An order of this node's core, as far as it is carried out."""

    order: StartReplication
    until: float
    group: tuple[str, ...] = ()
    found: dict[str, str] = field(default_factory=dict)
    """Member that has made its parity -> the incarnation in which it said so."""


class Grouping:
    """Of one life of a daemon."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._key = (node.life, 0)  # an answer to a former life answers nothing
        self._asked: _Asked | None = None
        self._seats: tuple[FencingToken, float, list[PlacementCandidate]] | None = None
        self._work: _Work | None = None

    def incoming_bytes(self, capacity: Capacity) -> int:
        """Return the size of the buffer that is being filled."""
        work = self._work
        if work is None or work.facts is None or not work.has_memory or work.agreement.ended:
            return 0
        return capacity.parity_bytes(work.facts)

    @property
    def _alive(self) -> bool:
        return self._node.core is not None and self._node.grouping is self

    # ------------------------------------------------------------ having this node's shards protected

    def start(self, order: StartReplication) -> None:
        """Carry the order out; the one before ends."""
        self._look()
        self._asked = None
        if order.checkpoint is not None:
            self._asked = _Asked(order, self._node.cluster.sched.now + LOOK_AGAIN)
            self._name(self._asked)

    def _name(self, asked: _Asked) -> None:
        """Name the group that this node believes in to all its members, itself among them."""
        cluster, node = self._node.cluster, self._node
        if not self._alive or asked is not self._asked:
            return
        seats = [PlacementCandidate(node.name), *self._find(asked.order.token)]
        if len(seats) == 1:
            self._fail(asked, "no other node takes part in the job")
            return
        asked.group = next(one for one in assign_parity_groups(seats, cluster.group) if node.name in one)
        asked.found.clear()
        self._key = (self._key[0], self._key[1] + 1)
        if cluster.sched.tracing:
            cluster.sched.trace(node.name, f"names {asked.group} for {asked.order.checkpoint}")
        for member in asked.group:
            self._ask(asked, self._key, member, cluster.sched.now + SILENT + 2 * ASK_AGAIN)

    def _find(self, token: FencingToken) -> list[PlacementCandidate]:
        """The other nodes of this start, as far as they answer. It is believed for a while if all do."""
        cluster, now = self._node.cluster, self._node.cluster.sched.now
        if self._seats is not None and self._seats[0] == token and now - self._seats[1] < LOOK_AGAIN:
            return self._seats[2]
        others = [other for other in cluster.nodes.values() if other is not self._node]
        unheard = cluster.weather.unheard
        answers = {other.name: other.core for other in others if other.core and not cluster.sched.chance(unheard)}
        seats = [PlacementCandidate(name) for name, core in answers.items() if core.participates_in(token)]
        if len(answers) == len(others):
            self._seats = (token, now, seats)
        return seats

    def _ask(self, asked: _Asked, key: tuple[int, int], member: str, until: float) -> None:
        if not self._alive or asked is not self._asked or key != self._key or member in asked.found:
            return
        cluster = self._node.cluster
        other, now = cluster.nodes.get(member), cluster.sched.now
        if other is None or now >= until:
            self._fail(asked, f"{member} does not answer")
            return
        said = Said(asked.group, asked.order.shards, key)
        cluster.sched.send(lambda: other.grouping.encode(self._node, asked.order, said))
        cluster.sched.at(ASK_AGAIN, self._ask, asked, key, member, until)

    def _answered(self, key: tuple[int, int], member: str, incarnation: str, problem: str) -> None:
        """A member has made its parity, or says why not; "again": nodes name different groups."""
        asked = self._asked
        if not self._alive or asked is None or key != self._key:
            return
        if problem == "again" and self._node.cluster.sched.now < asked.until:
            self._seats = None
            self._key = (key[0], key[1] + 1)
            self._node.cluster.sched.at(AGREE_AGAIN, self._name, asked)
        elif problem:
            self._fail(asked, problem)
        else:
            asked.found[member] = incarnation
            if len(asked.found) == len(asked.group):
                self._done(asked)

    def _fail(self, asked: _Asked, why: str) -> None:
        core, order = self._node.core, asked.order
        self._seats = self._asked = None
        assert core is not None
        assert order.checkpoint is not None
        self._node.execute(core.copy_failed(order.shards[0].rank, order.checkpoint, why))

    def _done(self, asked: _Asked) -> None:
        node, order, self._asked = self._node, asked.order, None
        assert order.checkpoint is not None
        others = {member: incarnation for member, incarnation in asked.found.items() if member != node.name}
        for shard in order.shards:
            node.cluster.oracle.kept(shard, (node.name, node.machine.incarnation), others)
        for shard in order.shards:
            if node.core is None:
                return
            node.execute(node.core.copied(shard.rank, order.checkpoint, {"nodes": list(others)}))

    # ------------------------------------------------------------ making parity

    def encode(self, sender: SimNode, order: StartReplication, said: Said) -> None:
        """A member names a group; it says so again and again."""
        node, cluster = self._node, self._node.cluster
        core, coordinator = node.core, cluster.coordinator.core
        if core is None:
            return
        token, checkpoint = order.token, said.shards[0].checkpoint
        if token.epoch > core.history.epoch and coordinator is not None:
            node.execute(core.apply_view(coordinator.view))
        if not self._alive:
            return
        if token != core.token:
            self._answer(sender.name, said, "another start has taken over")
            return
        node.execute(core.learn_replicated(order.last_replicated))
        if not self._alive:
            return
        if core.is_late_replica(checkpoint):
            self._answer(sender.name, said, "again")
            return
        kept, wanted = [one.facts for one in node.machine.parity.values()], (checkpoint, token.epoch)
        made = next((one for one in kept if (one.checkpoint, one.attempt_epoch) == wanted), None)
        if made is not None:
            self._answer(sender.name, said, "" if made.group == said.group else f"there is parity for {made.group}")
            return
        known = self._work.agreement if self._work is not None else None
        if known is not None and not known.ended and known.token == token and checkpoint < known.checkpoint:
            self._answer(sender.name, said, "again")
            return
        work = self._join(token, checkpoint, sender.name, said)
        agreement = work.agreement
        if any(other in agreement.said and agreement.said[other].group != said.group for other in said.group):
            self._answer(sender.name, said, "again")
        elif work.facts is not None:
            return
        elif agreement.is_complete(said.group):
            self._begin(work, said.group)
        elif cluster.sched.now - agreement.since >= SILENT:
            self._answer(sender.name, said, "a member did not take part")

    def _join(self, token: FencingToken, checkpoint: CheckpointId, name: str, said: Said) -> _Work:
        """The work on this step, with what a member says. Who names another group than before ends what was made."""
        work, cluster = self._work, self._node.cluster
        known = work.agreement if work is not None else None
        same = known is not None and not known.ended and (known.token, known.checkpoint) == (token, checkpoint)
        if work is None or known is None or not same or known.said.get(name, said).group != said.group:
            work = self._work = _Work(cluster.rules.agreement(token, checkpoint, cluster.sched.now))
            if known is not None:
                work.agreement.learn(known)
                known.ended = True
        work.agreement.said[name] = said
        return work

    def _answer(self, name: str, said: Said, problem: str = "") -> None:
        cluster, machine = self._node.cluster, self._node.machine
        other = cluster.nodes.get(name)
        if other is not None:
            cluster.sched.send(other.grouping._answered, said.key, machine.name, machine.incarnation, problem)

    def _begin(self, work: _Work, group: tuple[str, ...]) -> None:
        node, cluster, said = self._node, self._node.cluster, work.agreement.said
        assert node.core is not None
        kept, safe = {place: one.facts for place, one in node.machine.parity.items()}, node.core.newest_replicated
        held = cluster.rules.counting(kept, safe)
        work.place = cluster.rules.place_for(held, (), safe, node.core.history)
        shards = {other: said[other].shards for other in group if other != node.name and other in said}
        chunks = {other: tuple(map(chunked, shards.get(other, ()))) for other in group if other != node.name}
        work.facts = cluster.rules.parity(group, node.name, chunks, work.agreement.token.epoch)
        work.left = deque((other, shard) for other, some in shards.items() for shard in some)
        assert work.place is not None
        node.machine.parity.pop(work.place, None)
        capacity, purpose = cluster.capacity, node.core.leftovers.parity_purpose(kept.values(), group)
        work.has_memory = capacity is None or capacity.allocate(node, capacity.parity_bytes(work.facts), purpose)
        if not work.has_memory:
            self._end(work, "no memory")
            return
        if cluster.sched.tracing:
            cluster.sched.trace(node.name, f"makes parity of {work.agreement.checkpoint} in place {work.place}")
        self._fetch_next(work)

    def _fetch_next(self, work: _Work) -> None:
        node, cluster = self._node, self._node.cluster
        if not work.left:
            assert work.facts is not None
            assert work.place is not None
            node.machine.parity[work.place] = KeptParity(work.facts, folded(work.facts, work.contents))
            self._end(work, "")
            return
        name, shard = work.left.popleft()
        sender = cluster.nodes.get(name)
        slot = sender.core.send(shard.rank, shard.checkpoint, preemptible=True) if sender and sender.core else None
        if sender is None or slot is None:
            self._end(work, f"{name} does not send rank {shard.rank}")
            return
        took = cluster.sched.rng.uniform(0.05, cluster.transfer)
        cluster.sched.at(took, self._fetched, work, sender, sender.life, shard, (slot.index, slot.generation))

    def _fetched(self, work: _Work, sender: SimNode, life: int, shard: ShardMetadata, slot: tuple[int, int]) -> None:
        cluster, content = self._node.cluster, None
        if sender.core is not None and sender.life == life:
            held = sender.machine.slots.get((shard.rank, slot[0]))
            if held is not None and held.header.generation == slot[1] and digest(held.content) == shard.root_digest:
                content = held.content
            sender.execute(sender.core.sent(shard.rank, *slot, preemptible=True))
        if not self._alive or work.agreement.ended:
            return
        if content is None or cluster.sched.chance(cluster.weather.lost_transfers):
            self._end(work, f"the shard of rank {shard.rank} does not arrive")
            return
        work.contents[shard.rank] = content
        self._fetch_next(work)

    def _end(self, work: _Work, problem: str) -> None:
        """Tell all members, and who named another group that it must try again."""
        work.agreement.ended = True
        assert work.facts is not None
        for name, said in work.agreement.said.items():
            self._answer(name, said, problem if said.group == work.facts.group else "again")

    # ------------------------------------------------------------ keeping it

    def _look(self) -> None:
        """Free the parity of a group that has gone on without this node."""
        core, machine = self._node.core, self._node.machine
        view = core.last_view if core is not None else None
        held = [kept.facts.checkpoint for kept in machine.parity.values()]
        busy = self._work is not None and self._work.facts is not None and not self._work.agreement.ended
        if view is not None and not busy and self._node.cluster.rules.are_left(held, view.peer):
            machine.parity.clear()

    def inventory(self) -> ShardInventory:
        """What lies on this node, and all shards that its parity protects."""
        assert self._node.core is not None
        own = self._node.core.inventory()
        offers = tuple(
            StoredShard(one.shard, ShardAddress("peer", self._node.name, kept.facts.location(node)))
            for _, kept in sorted(self._node.machine.parity.items())
            for node, shards in kept.facts.shards.items()
            for one in shards
        )
        return replace(own, shards=(*own.shards, *offers))
