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
from tests.simulation.parity import chunked, xor_bytes
from tests.simulation.world import Content, StoredParity, digest

if TYPE_CHECKING:
    from tests.simulation.cluster import SimNode

__all__ = ["Agreement", "ParityReplication"]

RETRY_INTERVAL = 1.0
PROPOSE_DELAY = 0.5
MEMBERSHIP_TTL = 10.0
"""Seconds for which the list of participants is cached, and for which members try to agree."""
MEMBER_TIMEOUT = 6.0
"""Seconds for a member to answer, and for all members to propose a group once one has."""


class GroupProposal(NamedTuple):
    """A member's latest proposal. The reply carries `key`."""

    group: tuple[str, ...]
    shards: tuple[ShardMetadata, ...]
    key: tuple[int, int]


@dataclass
class Agreement:
    """The members' proposals for the parity group of one step."""

    token: FencingToken
    checkpoint: CheckpointId
    since: float
    proposals: dict[str, GroupProposal] = field(default_factory=dict)
    ended: bool = False
    """Encoding has completed or was aborted."""

    def learn(self, before: Agreement) -> None:
        """Carry over the proposals of an unfinished agreement on the same step."""
        if (before.token, before.checkpoint) == (self.token, self.checkpoint) and not before.ended:
            self.proposals.update(before.proposals)

    def is_complete(self, group: tuple[str, ...]) -> bool:
        """Return whether all members have proposed this group."""
        return all(node in self.proposals and self.proposals[node].group == group for node in group)


@dataclass
class _Work:
    """Parity that is being encoded. `left` has the shards still to fetch."""

    agreement: Agreement
    place: int | None = None
    has_memory: bool = False
    metadata: ParityBlock | None = None
    left: deque[tuple[str, ShardMetadata]] = field(default_factory=deque)
    contents: dict[int, Content] = field(default_factory=dict)


@dataclass
class _Request:
    """The progress of one replication command of this node."""

    command: StartReplication
    until: float
    group: tuple[str, ...] = ()
    found: dict[str, str] = field(default_factory=dict)
    """Member that has encoded its parity -> its node instance ID at that time."""


class ParityReplication:
    """The parity state of one daemon process."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._key = (node.daemon_run, 0)  # replies to an earlier daemon process never match
        self._request: _Request | None = None
        self._candidates: tuple[FencingToken, float, list[PlacementCandidate]] | None = None
        self._work: _Work | None = None

    def incoming_bytes(self, capacity: Capacity) -> int:
        """Return the size of the buffer that is being filled."""
        work = self._work
        if work is None or work.metadata is None or not work.has_memory or work.agreement.ended:
            return 0
        return capacity.parity_bytes(work.metadata)

    @property
    def _alive(self) -> bool:
        return self._node.core is not None and self._node.grouping is self

    # ------------------------------------------------------------ replicating this node's shards

    def start(self, command: StartReplication) -> None:
        """Execute the command, which supersedes the previous one."""
        self._free_obsolete()
        self._request = None
        if command.checkpoint is not None:
            self._request = _Request(command, self._node.cluster.sched.now + MEMBERSHIP_TTL)
            self._propose_group(self._request)

    def _propose_group(self, request: _Request) -> None:
        """Compute this node's group and propose it to all members, including this node."""
        cluster, node = self._node.cluster, self._node
        if not self._alive or request is not self._request:
            return
        candidates = [PlacementCandidate(node.name), *self._find(request.command.token)]
        if len(candidates) == 1:
            self._fail(request, "no other node takes part in the job")
            return
        request.group = next(one for one in assign_parity_groups(candidates, cluster.group) if node.name in one)
        request.found.clear()
        self._key = (self._key[0], self._key[1] + 1)
        if cluster.sched.tracing:
            cluster.sched.trace(node.name, f"proposes {request.group} for {request.command.checkpoint}")
        for member in request.group:
            self._ask(request, self._key, member, cluster.sched.now + MEMBER_TIMEOUT + 2 * RETRY_INTERVAL)

    def _find(self, token: FencingToken) -> list[PlacementCandidate]:
        """Return the attempt's other nodes that answer. Cache the result if all do."""
        cluster, now = self._node.cluster, self._node.cluster.sched.now
        if self._candidates is not None and self._candidates[0] == token and now - self._candidates[1] < MEMBERSHIP_TTL:
            return self._candidates[2]
        others = [other for other in cluster.nodes.values() if other is not self._node]
        unresponsive = cluster.fault_model.unresponsive
        answers = {other.name: other.core for other in others if other.core and not cluster.sched.chance(unresponsive)}
        candidates = [PlacementCandidate(name) for name, core in answers.items() if core.participates_in(token)]
        if len(answers) == len(others):
            self._candidates = (token, now, candidates)
        return candidates

    def _ask(self, request: _Request, key: tuple[int, int], member: str, until: float) -> None:
        if not self._alive or request is not self._request or key != self._key or member in request.found:
            return
        cluster = self._node.cluster
        other, now = cluster.nodes.get(member), cluster.sched.now
        if other is None or now >= until:
            self._fail(request, f"{member} does not answer")
            return
        proposed = GroupProposal(request.group, request.command.shards, key)
        cluster.sched.send(lambda: other.grouping.encode(self._node, request.command, proposed))
        cluster.sched.at(RETRY_INTERVAL, self._ask, request, key, member, until)

    def _answered(self, key: tuple[int, int], member: str, incarnation: str, problem: str) -> None:
        """Handle a member's reply. `problem` is "" on success, and "again" if members proposed different groups."""
        request = self._request
        if not self._alive or request is None or key != self._key:
            return
        if problem == "again" and self._node.cluster.sched.now < request.until:
            self._candidates = None
            self._key = (key[0], key[1] + 1)
            self._node.cluster.sched.at(PROPOSE_DELAY, self._propose_group, request)
        elif problem:
            self._fail(request, problem)
        else:
            request.found[member] = incarnation
            if len(request.found) == len(request.group):
                self._done(request)

    def _fail(self, request: _Request, why: str) -> None:
        core, command = self._node.core, request.command
        self._candidates = self._request = None
        assert core is not None
        assert command.checkpoint is not None
        self._node.execute(core.copy_failed(command.shards[0].rank, command.checkpoint, why))

    def _done(self, request: _Request) -> None:
        node, command, self._request = self._node, request.command, None
        assert command.checkpoint is not None
        others = {member: incarnation for member, incarnation in request.found.items() if member != node.name}
        for shard in command.shards:
            node.cluster.oracle.kept(shard, (node.name, node.machine.incarnation), others)
        for shard in command.shards:
            if node.core is None:
                return
            node.execute(node.core.copied(shard.rank, command.checkpoint, {"nodes": list(others)}))

    # ------------------------------------------------------------ making parity

    def encode(self, sender: SimNode, command: StartReplication, proposed: GroupProposal) -> None:
        """Handle a member's proposal, which it repeats until it gets a reply."""
        node, cluster = self._node, self._node.cluster
        core, coordinator = node.core, cluster.coordinator.core
        if core is None:
            return
        token, checkpoint = command.token, proposed.shards[0].checkpoint
        if token.epoch > core.history.epoch and coordinator is not None:
            node.execute(core.apply_view(coordinator.view))
        if not self._alive:
            return
        if token != core.token:
            self._answer(sender.name, proposed, "another attempt has taken over")
            return
        node.execute(core.learn_replicated(command.last_replicated))
        if not self._alive:
            return
        if core.is_late_replica(checkpoint):
            self._answer(sender.name, proposed, "again")
            return
        kept, wanted = [one.metadata for one in node.machine.parity.values()], (checkpoint, token.epoch)
        made = next((one for one in kept if (one.checkpoint, one.attempt_epoch) == wanted), None)
        if made is not None:
            self._answer(
                sender.name, proposed, "" if made.group == proposed.group else f"there is parity for {made.group}"
            )
            return
        known = self._work.agreement if self._work is not None else None
        if known is not None and not known.ended and known.token == token and checkpoint < known.checkpoint:
            self._answer(sender.name, proposed, "again")
            return
        work = self._join(token, checkpoint, sender.name, proposed)
        agreement = work.agreement
        if any(
            other in agreement.proposals and agreement.proposals[other].group != proposed.group
            for other in proposed.group
        ):
            self._answer(sender.name, proposed, "again")
        elif work.metadata is not None:
            return
        elif agreement.is_complete(proposed.group):
            self._begin(work, proposed.group)
        elif cluster.sched.now - agreement.since >= MEMBER_TIMEOUT:
            self._answer(sender.name, proposed, "a member did not take part")

    def _join(self, token: FencingToken, checkpoint: CheckpointId, name: str, proposed: GroupProposal) -> _Work:
        """Add a proposal to this step's work. If the member has changed its group, start over."""
        work, cluster = self._work, self._node.cluster
        known = work.agreement if work is not None else None
        same = known is not None and not known.ended and (known.token, known.checkpoint) == (token, checkpoint)
        if work is None or known is None or not same or known.proposals.get(name, proposed).group != proposed.group:
            work = self._work = _Work(cluster.rules.agreement(token, checkpoint, cluster.sched.now))
            if known is not None:
                work.agreement.learn(known)
                known.ended = True
        work.agreement.proposals[name] = proposed
        return work

    def _answer(self, name: str, proposed: GroupProposal, problem: str = "") -> None:
        cluster, machine = self._node.cluster, self._node.machine
        other = cluster.nodes.get(name)
        if other is not None:
            cluster.sched.send(other.grouping._answered, proposed.key, machine.name, machine.incarnation, problem)

    def _begin(self, work: _Work, group: tuple[str, ...]) -> None:
        node, cluster, proposed = self._node, self._node.cluster, work.agreement.proposals
        assert node.core is not None
        kept, safe = {place: one.metadata for place, one in node.machine.parity.items()}, node.core.newest_replicated
        held = cluster.rules.parity_in_use(kept, safe)
        work.place = cluster.rules.buffer_for(held, (), safe, node.core.history)
        shards = {other: proposed[other].shards for other in group if other != node.name and other in proposed}
        chunks = {other: tuple(map(chunked, shards.get(other, ()))) for other in group if other != node.name}
        work.metadata = cluster.rules.parity(group, node.name, chunks, work.agreement.token.epoch)
        work.left = deque((other, shard) for other, some in shards.items() for shard in some)
        assert work.place is not None
        node.machine.parity.pop(work.place, None)
        capacity, purpose = cluster.capacity, node.core.leftovers.parity_purpose(kept.values(), group)
        work.has_memory = capacity is None or capacity.allocate(node, capacity.parity_bytes(work.metadata), purpose)
        if not work.has_memory:
            self._end(work, "no memory")
            return
        if cluster.sched.tracing:
            cluster.sched.trace(node.name, f"makes parity of {work.agreement.checkpoint} in buffer {work.place}")
        self._fetch_next(work)

    def _fetch_next(self, work: _Work) -> None:
        node, cluster = self._node, self._node.cluster
        if not work.left:
            assert work.metadata is not None
            assert work.place is not None
            node.machine.parity[work.place] = StoredParity(work.metadata, xor_bytes(work.metadata, work.contents))
            self._end(work, "")
            return
        name, shard = work.left.popleft()
        sender = cluster.nodes.get(name)
        slot = sender.core.send(shard.rank, shard.checkpoint, preemptible=True) if sender and sender.core else None
        if sender is None or slot is None:
            self._end(work, f"{name} does not send rank {shard.rank}")
            return
        took = cluster.sched.rng.uniform(0.05, cluster.transfer)
        cluster.sched.at(took, self._fetched, work, sender, sender.daemon_run, shard, (slot.index, slot.generation))

    def _fetched(
        self, work: _Work, sender: SimNode, daemon_run: int, shard: ShardMetadata, slot: tuple[int, int]
    ) -> None:
        cluster, content = self._node.cluster, None
        if sender.core is not None and sender.daemon_run == daemon_run:
            held = sender.machine.slots.get((shard.rank, slot[0]))
            if held is not None and held.header.generation == slot[1] and digest(held.content) == shard.root_digest:
                content = held.content
            sender.execute(sender.core.sent(shard.rank, *slot, preemptible=True))
        if not self._alive or work.agreement.ended:
            return
        if content is None or cluster.sched.chance(cluster.fault_model.lost_transfers):
            self._end(work, f"the shard of rank {shard.rank} does not arrive")
            return
        work.contents[shard.rank] = content
        self._fetch_next(work)

    def _end(self, work: _Work, problem: str) -> None:
        """Reply to all members. Those that proposed another group must retry."""
        work.agreement.ended = True
        assert work.metadata is not None
        for name, proposed in work.agreement.proposals.items():
            self._answer(name, proposed, problem if proposed.group == work.metadata.group else "again")

    # ------------------------------------------------------------ storing parity

    def _free_obsolete(self) -> None:
        """Free the parity of a group that has continued without this node."""
        core, machine = self._node.core, self._node.machine
        view = core.last_view if core is not None else None
        held = [kept.metadata.checkpoint for kept in machine.parity.values()]
        busy = self._work is not None and self._work.metadata is not None and not self._work.agreement.ended
        if view is not None and not busy and self._node.cluster.rules.can_free(held, view.peer):
            machine.parity.clear()

    def inventory(self) -> ShardInventory:
        """Return this node's own shards and those that its parity covers."""
        assert self._node.core is not None
        own = self._node.core.inventory()
        offers = tuple(
            StoredShard(one.shard, ShardAddress("peer", self._node.name, kept.metadata.location(node)))
            for _, kept in sorted(self._node.machine.parity.items())
            for node, shards in kept.metadata.shards.items()
            for one in shards
        )
        return replace(own, shards=(*own.shards, *offers))
