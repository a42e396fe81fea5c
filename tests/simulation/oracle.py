"""Check the invariants against the simulated memory and disks, independently of the state machines' own state.

Violation messages refer to the invariants by these numbers:

    1   a slot that is committed, pinned or not granted is never written
    3   a commit requires that all of its shards exist and are consistent
    4   a checkpoint is durable only after its manifest is written
    5   the newest committed step stays restorable through every crash
    9   a stale token commits nothing
    13  a quarantined checkpoint is never restored
    15  a job that has trained never silently restarts from step 0

In addition, no abandoned step is restored, and every restored byte equals that of its checkpoint.

Replication: for the newest replicated step, each rank has its shard and its replicas on separate nodes. While those
nodes live, none is freed or overwritten until a newer step is replicated. A restart therefore finds that step or a
newer one as long as one of them remains for each rank. Once faults stop, replication completes, and without a
durable tier it never leaves a rank without a slot for its next step.

Parity: when a step is reported as replicated, any single node's shards can be rebuilt bit for bit from the rest of
its group. The required data is kept until a newer step is replicated, so a restart finds that step or a newer one
unless a group has lost two nodes.

Finite capacity: once faults stop, a job that `baftd plan` accepts commits again in every tier (`run.must_commit`).
Freeing space for that never destroys the newest restorable checkpoint. It may give up the replicated step, but only
if the attempt, a layout or the replica holders have changed since.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from baftd.checkpoint.model.cadence import SnapshotCadence
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint, WriterId
from baftd.checkpoint.model.metadata import EpochMetadata, ShardMetadata
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.recovery.planner import RestorePlan
from tests.simulation.parity import rebuilt
from tests.simulation.scheduler import Violation
from tests.simulation.world import Content, DurableDirectory, Machine, StoredParity

__all__ = ["Oracle"]


@dataclass
class _Obligation:
    """A checkpoint that must stay restorable, and its shards' locations: rank -> (node, node instance ID)."""

    token: FencingToken
    checkpoint: CheckpointId
    places: Mapping[int, tuple[str, str]]
    lineage: int = -1
    found: dict[int, tuple[int, int]] = field(default_factory=dict)


@dataclass
class _Replicated:
    """A replicated checkpoint. `places` maps a rank to each holder's (node, node instance ID), its own first."""

    token: FencingToken
    checkpoint: CheckpointId
    lineage: int
    places: Mapping[int, tuple[tuple[str, str], ...]]
    replicated_in: int
    """The fencing epoch of the attempt that replicated it."""
    groups: tuple[Mapping[tuple[str, str], StoredParity], ...] = ()
    """The parity stored by each group's members. With parity, `places` lists all these members."""
    evicted: bool = False

    @property
    def as_published(self) -> ReplicatedCheckpoint:
        """This checkpoint as the coordinator publishes it."""
        return ReplicatedCheckpoint(self.checkpoint, self.replicated_in)


class Oracle:
    """Observes the whole cluster, tracks its guarantees, and raises `Violation` when one is broken."""

    def __init__(self, machines: dict[str, Machine], durable: DurableDirectory) -> None:
        self.machines = machines
        self.durable = durable
        self.worlds: dict[FencingToken, int] = {}
        self.truth: dict[tuple[FencingToken, int], int] = {}
        self.parents: dict[FencingToken, tuple[FencingToken | None, CheckpointId | None]] = {}
        self.by_checkpoint: dict[CheckpointId, FencingToken] = {}
        self.plans: dict[tuple[FencingToken, int], set[bytes]] = {}
        self.damaged: set[tuple[FencingToken, int]] = set()
        self.corrupt: set[tuple[FencingToken, int]] = set()
        self.trained_epoch = 0
        self.verified_any = False
        self.obligation: _Obligation | None = None
        self.durable_obligation: tuple[FencingToken, CheckpointId] | None = None
        self.grants: dict[tuple[str, int, int], tuple[int, WriterId]] = {}
        self.reading: dict[tuple[str, int, int], int] = {}
        self.stable_from = float("inf")
        """The time from which no message is lost and every node has caught up."""
        self.decided: dict[tuple[FencingToken, int], tuple[int, bool]] = {}
        self.interval_began: dict[WriterId, tuple[int, tuple[int, int, int]]] = {}
        """For each trainer, its last due step or the first one under its schedule, and that schedule."""
        self.commits = 0
        self.durable_commits = 0
        self.copied_obligation: _Replicated | None = None
        self.copied_before: _Replicated | None = None
        self.copied_unannounced: _Replicated | None = None
        self.copied_commits = 0
        self.parity = False
        """Whether replication uses parity instead of peer replicas."""
        self.holders: dict[tuple[FencingToken, int], dict[int, tuple[tuple[str, str], ...]]] = {}
        """(fencing token, step) -> rank -> the locations of its shard and peer replicas, as its node reported them."""
        self.relaid: set[FencingToken] = set()
        """The attempts in which a rank has changed its layout, or replicas had to move to other nodes."""
        self.planned_epoch = 0
        """The epoch of the last attempt that was planned."""
        self._lost: list[tuple[int, set[Content]]] = []
        """For each loss of a node, `planned_epoch` at the time, and the contents of its slots."""

    # ------------------------------------------------------------ observations

    def trained(self, token: FencingToken, step: int, lineage: int) -> None:
        """Record the state that all ranks have computed for a step."""
        self.truth[(token, step)] = lineage
        self.trained_epoch = max(self.trained_epoch, token.epoch)

    def saved(self, shard: ShardMetadata) -> None:
        """A rank has sealed its shard."""
        self.plans.setdefault((shard.token, shard.step), set()).add(shard.plan)

    def decides(self, token: FencingToken, step: int, rank: int, due: bool, now: float) -> None:
        """Check that, once faults have stopped, all ranks agree on whether a step gets a snapshot."""
        if now < self.stable_from:
            return
        first, first_due = self.decided.setdefault((token, step), (rank, due))
        if first_due != due:
            took, left = (first, rank) if first_due else (rank, first)
            raise Violation(f"ranks disagree: rank {took} takes step {step} and rank {left} leaves it out")

    def keeps_interval(self, writer: WriterId, step: int, due: bool, cadence: SnapshotCadence | None) -> None:
        """Check that a boundary is left out only while less than the interval has passed, unless there are probes."""
        if cadence is None:
            return
        active = cadence.at(step)
        schedule = (active.from_step, active.every, active.probe)
        began, known = self.interval_began.get(writer, (step, None))
        if due or known != schedule:
            self.interval_began[writer] = (step, schedule)
        elif not active.probe and step - began >= active.every:
            raise Violation(f"the interval of {active.every} is not kept: no snapshot from step {began} to {step}")

    def starves(self, rank: int, step: int, now: float) -> None:
        """Fail if a rank lacks a slot after faults have stopped. Replication must never exhaust its five slots."""
        if now >= self.stable_from + 3.0:
            raise Violation(f"rank {rank} has no slot for step {step}, though nothing fails")

    def opened(self, metadata: EpochMetadata, origin: FencingToken | None) -> None:
        """Record that the coordinator has stored a fencing epoch, or a new parent for it."""
        self.parents[metadata.token] = (origin, metadata.parent)
        self.worlds[metadata.token] = metadata.world

    def in_lineage(self, head: FencingToken | None, token: FencingToken, step: int) -> bool:
        """Whether state(step) of `token` is an ancestor of `head`, computed from what the launcher did."""
        limit: int | None = None
        seen = 0
        while head is not None and seen < 100:
            if head == token:
                return limit is None or step <= limit
            head, parent = self.parents.get(head, (None, None))
            limit = parent.step if parent is not None else None
            seen += 1
        return False

    def granted(self, node: str, rank: int, slot: int, generation: int, writer: WriterId) -> None:
        """A grant is in the node's journal."""
        self.grants[(node, rank, slot)] = (generation, writer)

    def freed(self, node: str, rank: int, slot: int) -> None:
        """Record that the node's journal has ended a slot's grant or freed its content."""
        self.grants.pop((node, rank, slot), None)

    def writes(self, node: str, rank: int, slot: int, generation: int, writer: WriterId) -> None:
        """A process is about to write into a slot."""
        where = f"{node} rank {rank} slot {slot}"
        if self.reading.get((node, rank, slot)):
            raise Violation(f"invariant 1: {writer} writes {where} while it is pinned and being read")
        granted = self.grants.get((node, rank, slot))
        if granted != (generation, writer):
            raise Violation(f"invariant 1: {writer} writes {where} under generation {generation}; granted: {granted}")
        obligation = self.obligation
        if obligation is not None and not self._is_damaged(obligation.token, obligation.checkpoint):
            place = obligation.places.get(rank)
            machine = self.machines[node]
            mine = place == (node, machine.incarnation) and obligation.found.get(rank) == (rank, slot)
            if mine and machine.slots[(rank, slot)].content == self._expected_content(obligation, rank):
                raise Violation(f"invariant 1: {writer} writes {where}, which holds the newest committed step")

    # ------------------------------------------------------------ eviction

    def loses(self, machine: Machine) -> None:
        """Record that a node loses its memory. A restore that is already planned may still count on its slots."""
        self._lost.append((self.planned_epoch, {held.content for held in machine.slots.values()}))

    @contextmanager
    def evicting(self, head: FencingToken, *, unaware: bool = True) -> Iterator[None]:
        """Check what a node of the attempt `head` frees in the block, and release the promises that may end there.

        `unaware` says that the node has had no reason to check whether the other nodes are alive.
        """
        lost = {content for epoch, slots in self._lost if unaware and epoch >= head.epoch for content in slots}
        before = self._newest_restorable(head, lost)
        yield
        after = self._newest_restorable(head, lost)
        if after < before and not any(step >= before for _, step in self.damaged):
            raise Violation(f"eviction: step {before} was the newest restorable checkpoint, and has been freed")
        obligation = self.obligation
        if obligation is not None and obligation.token != head and not self._is_complete(obligation):
            self.obligation = None
        for copied in (self.copied_obligation, self.copied_before, self.copied_unannounced):
            if copied is not None and (copied.replicated_in < head.epoch or head in self.relaid):
                copied.evicted = copied.evicted or bool(self._missing_copy(copied))

    def _newest_restorable(self, head: FencingToken, assumed: set[Content]) -> int:
        """Return the newest step of the lineage whose shards all exist as slots, replicas or durable files, or -1."""
        found = set(assumed)
        for machine in self.machines.values():
            found.update(held.content for held in machine.slots.values() if held.header.state >= SlotState.SEALED)
            found.update(copy.content for copy in machine.copies.values())
        for entry in self.durable.checkpoints.values():
            found.update(content for _, content in entry.shards.values() if entry.complete)
        steps = (
            step
            for (token, step), lineage in self.truth.items()
            if all((lineage, rank) in found for rank in range(self.worlds[token]))
            and self.in_lineage(head, token, step)
            if (token, step) not in self.corrupt and len(self.plans[token, step]) == 1
        )
        return max(steps, default=-1)

    # ------------------------------------------------------------ commits

    def committed(
        self,
        token: FencingToken | None,
        checkpoint: CheckpointId,
        places: Mapping[int, tuple[str, str]],
        nodes: Mapping[str, str],
        quarantined: Mapping[CheckpointId, str],
    ) -> None:
        """Check a memory commit. `nodes` has the node instances that the coordinator considers alive."""
        self.commits += 1
        origin = self._origin(token, checkpoint)
        if checkpoint in quarantined:
            raise Violation(f"invariant 13: {checkpoint} is quarantined and was committed")
        world = self.worlds.get(origin)
        if len(places) != world:
            raise Violation(f"invariant 3: {checkpoint} was committed with {len(places)} of {world} shards")
        if (origin, checkpoint.step) in self.corrupt:
            raise Violation(f"invariant 3: {checkpoint} was committed although its replicas differ")
        if len(self.plans.get((origin, checkpoint.step), ())) > 1:
            raise Violation(f"invariant 3: {checkpoint} was committed although its ranks saved under different plans")
        lineage = self.truth.get((origin, checkpoint.step))
        for rank, (node, incarnation) in places.items():
            machine = self.machines[node]
            if not machine.up or machine.incarnation != incarnation:
                if nodes.get(node) != incarnation:
                    raise Violation(f"invariant 3: {checkpoint} relies on {node}, whose memory is known to be gone")
                continue  # the coordinator cannot know yet that the node died
            if (origin, checkpoint.step) in self.damaged:
                continue
            if lineage is None or self._find(machine, rank, (lineage, rank)) is None:
                raise Violation(
                    f"invariant 3: {checkpoint} was committed, but {node} does not hold rank {rank}'s shard"
                )
        self.obligation = _Obligation(origin, checkpoint, dict(places), -1 if lineage is None else lineage)

    def kept(self, shard: ShardMetadata, own: tuple[str, str], holders: Mapping[str, str]) -> None:
        """Record the holders that have acknowledged a rank's shard."""
        self.holders.setdefault((shard.token, shard.step), {})[shard.rank] = (own, *holders.items())

    def copied(
        self, token: FencingToken | None, checkpoint: CheckpointId, nodes: Mapping[str, str], copies: int
    ) -> None:
        """Check a peer commit. `nodes` has the node instances that the coordinator considers alive."""
        self.copied_commits += 1
        origin = self._origin(token, checkpoint)
        places = self.holders.get((origin, checkpoint.step), {})
        if sorted(places) != list(range(self.worlds[origin])):
            raise Violation(f"{checkpoint} counts as replicated, but only ranks {sorted(places)} have replicas")
        homes = {where[0][0] for where in places.values()}  # other nodes keep none
        for rank, where in places.items():
            if len({node for node, _ in where}) <= min(copies, len(homes) - 1):
                raise Violation(f"{checkpoint} counts as replicated, but rank {rank} has {len(where) - 1} of {copies}")
            for node, incarnation in where:
                if not self._is_alive(node, incarnation) and nodes.get(node) != incarnation:
                    raise Violation(f"{checkpoint} counts as replicated, but {node} is known to have lost rank {rank}")
        self.copied_before, self.copied_unannounced = self.copied_obligation, None
        lineage = self.truth[(origin, checkpoint.step)]
        assert token is not None
        groups = self._groups(origin, checkpoint, token.epoch, lineage, places) if self.parity else ()
        self.copied_obligation = _Replicated(origin, checkpoint, lineage, dict(places), token.epoch, groups)

    def _groups(
        self, token: FencingToken, checkpoint: CheckpointId, replicated_in: int, lineage: int,
        places: Mapping[int, tuple[tuple[str, str], ...]],
    ) -> tuple[Mapping[tuple[str, str], StoredParity], ...]:  # fmt: skip
        """Return the live members' parity for each group, and check that any one member can be rebuilt."""
        groups: dict[frozenset[tuple[str, str]], dict[tuple[str, str], StoredParity]] = {}
        rank_nodes = tuple((rank, own[0]) for rank, (own, *_) in places.items())
        for rank, (own, *others) in places.items():
            names = frozenset((own, *others))
            if names not in groups:
                groups[names] = {
                    one: self._parity(one, names, checkpoint, replicated_in) for one in names if self._is_alive(*one)
                }
            if self._is_damaged(token, checkpoint) or not all(self._is_alive(*other) for other in others):
                continue  # the coordinator cannot know yet that a member died
            metadata = groups[names][others[0]].metadata
            found = metadata.find(rank)
            rebuild = ParityRebuild(
                metadata.group, tuple(name for name in metadata.group if name != own[0]), rank_nodes, replicated_in
            )
            if found is None or rebuilt(self.machines, found[1].shard, rebuild) != (lineage, rank):
                raise Violation(f"{checkpoint} counts as replicated, but rank {rank} of {own[0]} cannot be rebuilt")
        return tuple(groups.values())

    def _parity(
        self, member: tuple[str, str], names: frozenset[tuple[str, str]], checkpoint: CheckpointId, replicated_in: int
    ) -> StoredParity:
        group = {name for name, _ in names}
        for kept in self.machines[member[0]].parity.values():
            if (kept.metadata.checkpoint, kept.metadata.attempt_epoch) == (checkpoint, replicated_in) and set(
                kept.metadata.group
            ) == group:
                return kept
        raise Violation(f"{checkpoint} counts as replicated, but {member[0]} has no parity of {sorted(group)}")

    @property
    def survives(self) -> bool:
        """Whether there is a replicated checkpoint whose holders are all alive."""
        copied = self.copied_obligation
        if copied is None or copied.evicted:
            return False
        return all(self._is_alive(*place) for some in copied.places.values() for place in some)

    def wiped(self, known: set[ReplicatedCheckpoint | None]) -> None:
        """Record a wipe. If no node knows of the newest peer commit, only the previous one is guaranteed."""
        copied = self.copied_obligation
        if copied is not None and copied.as_published not in known:
            self.copied_unannounced = self.copied_obligation
            self.copied_obligation = self.copied_before

    def learned_replicated(self, copied: ReplicatedCheckpoint | None) -> None:
        """Record that a node learned of a peer commit, possibly from a message sent before a coordinator wipe."""
        late = self.copied_unannounced
        if late is not None and late.as_published == copied:
            self.copied_obligation, self.copied_unannounced = late, None

    def published(self, view: JobView) -> None:
        """Check the view's replicated checkpoint. After a wipe, call this only once all nodes have rejoined."""
        safe = self.copied_obligation.as_published if self.copied_obligation is not None else None
        if view.replicated is not None and safe != view.replicated:
            raise Violation(f"{view.replicated} is published as replicated, but {safe or 'nothing'} is")

    def became_durable(self, token: FencingToken | None, checkpoint: CheckpointId) -> None:
        """Check a durable commit."""
        self.durable_commits += 1
        origin = self._origin(token, checkpoint)
        self._check_durable(origin, checkpoint)
        self.durable_obligation = (origin, checkpoint)

    def _origin(self, head: FencingToken | None, checkpoint: CheckpointId) -> FencingToken:
        seen = 0
        while head is not None and head.epoch != checkpoint.epoch and seen < 100:
            head, seen = self.parents.get(head, (None, None))[0], seen + 1
        if head is None or head.epoch != checkpoint.epoch:
            raise Violation(f"invariant 9: {checkpoint} is not in the current lineage")
        return head

    # ------------------------------------------------------------ restore

    def refused(self, world: int, plan: RestorePlan | None, resharded: RestorePlan) -> None:
        """Compare the plans without and with `reshard`. The first must be None exactly if the world size differs."""
        other = resharded.checkpoint is not None and resharded.world != world
        if (plan is None) != other:
            raise Violation(
                f"{world} ranks are {'refused' if plan is None else 'accepted'} for a step of {resharded.world}"
            )
        if plan is not None and plan.checkpoint != resharded.checkpoint:
            raise Violation(f"{plan.checkpoint} is chosen although {resharded.checkpoint} is there")

    def remains(self, places: Mapping[int, str]) -> None:
        """Check that no slots of removed or moved ranks remain after the newest attempt has committed.

        `places` maps each rank to its node. Slots of the newest replicated step may remain.
        """
        copied = self.copied_obligation
        safe = (copied.token, copied.checkpoint.step) if copied is not None else None
        for name, machine in self.machines.items():
            beyond = {key: held.header.shard for key, held in machine.slots.items() if places.get(key[0]) != name}
            left = sorted(key for key, shard in beyond.items() if shard is None or (shard.token, shard.step) != safe)
            if left:
                raise Violation(f"leak: {name} keeps slots {left} of ranks that do not train there any more")

    def planned(
        self,
        head: FencingToken | None,
        plan: RestorePlan,
        *,
        free_choice: bool,
        fresh: bool,
        quarantined: Mapping[CheckpointId, str],
    ) -> None:
        """Check a restore plan made from all nodes' inventories. `free_choice` means that no step was requested."""
        checkpoint = plan.checkpoint
        if head is not None and head.epoch < self.trained_epoch:
            raise Violation(f"the history ends at epoch {head.epoch}; epoch {self.trained_epoch} has trained")
        if checkpoint is None:
            if self.verified_any and not fresh:
                raise Violation("invariant 15: an attempt begins at step 0, although the job has trained")
            return
        assert plan.token is not None
        if len(self.plans.get((plan.token, checkpoint.step), ())) > 1:
            raise Violation(f"{checkpoint} is offered although its ranks saved under different plans")
        if checkpoint in quarantined:
            raise Violation(f"invariant 13: {checkpoint} is quarantined and was offered")
        if not self.in_lineage(head, plan.token, checkpoint.step):
            raise Violation(f"{checkpoint} was abandoned and is offered again")
        for promised in self._promised(head, quarantined) if free_choice else ():
            if checkpoint.step < promised.step:
                raise Violation(f"invariant 5: {promised} is committed and intact, but {checkpoint} was chosen")

    def nothing(self, head: FencingToken | None, quarantined: Mapping[CheckpointId, str]) -> None:
        """Check that no checkpoint was guaranteed when planning found nothing to restore."""
        for promised in self._promised(head, quarantined):
            raise Violation(f"invariant 5: {promised} is committed and intact, but nothing was offered")

    def _promised(self, head: FencingToken | None, quarantined: Mapping[CheckpointId, str]) -> list[CheckpointId]:
        """Return the undamaged checkpoints that must be restorable for `head`, in any tier."""
        found = []
        obligation, kept = self.obligation, self.durable_obligation
        if (
            obligation is not None
            and self._is_complete(obligation)
            and self.in_lineage(head, obligation.token, obligation.checkpoint.step)
        ):
            found.append(obligation.checkpoint)
        if kept is not None and not self._is_damaged(*kept) and self.in_lineage(head, kept[0], kept[1].step):
            found.append(kept[1])
        copied = self.copied_obligation
        if copied is not None and not copied.evicted and not self._is_damaged(copied.token, copied.checkpoint):
            enough = all if self.parity else any
            there = all(
                self._is_alive(*own) or enough(self._is_alive(*other) for other in others)
                for own, *others in copied.places.values()
            )
            if there and self.in_lineage(head, copied.token, copied.checkpoint.step):
                found.append(copied.checkpoint)
        return [checkpoint for checkpoint in found if checkpoint not in quarantined]

    def begins(self, head: FencingToken, checkpoint: CheckpointId | None) -> None:
        """Record that `head` resumes from `checkpoint`, which ends the guarantees outside its lineage."""
        obligation = self.obligation
        if obligation is not None and not self.in_lineage(head, obligation.token, obligation.checkpoint.step):
            self.obligation = None
        kept = self.durable_obligation
        if kept is not None and not self.in_lineage(head, kept[0], kept[1].step):
            self.durable_obligation = None
        copied, unannounced = self.copied_obligation, self.copied_unannounced
        if copied is not None and not self.in_lineage(head, copied.token, copied.checkpoint.step):
            self.copied_obligation = None
        if unannounced is not None and not self.in_lineage(head, unannounced.token, unannounced.checkpoint.step):
            self.copied_unannounced = None

    def loaded(self, origin: FencingToken, step: int, rank: int, content: Content) -> None:
        """Check that a rank loaded exactly the state of this step."""
        lineage = self.truth.get((origin, step))
        if lineage is None or content != (lineage, rank):
            raise Violation(f"rank {rank} loaded bytes that are not state({step}) of epoch {origin.epoch}")

    # ------------------------------------------------------------ after every event

    def check(self) -> None:
        """Check that live nodes still hold the newest committed step and the newest replicated step."""
        self._check_copied()
        obligation = self.obligation
        if obligation is None or (self.damaged and self._is_damaged(obligation.token, obligation.checkpoint)):
            return
        lineage = obligation.lineage
        for rank, (node, incarnation) in obligation.places.items():
            machine = self.machines[node]
            if not machine.up or machine.incarnation != incarnation:
                continue
            at = obligation.found.get(rank)
            if at is not None:
                held = machine.slots.get(at)
                if held is not None and held.content == (lineage, rank) and held.header.state >= SlotState.SEALED:
                    continue
            at = self._find(machine, rank, (lineage, rank))
            if at is None:
                raise Violation(
                    f"invariant 5: {obligation.checkpoint} is committed, and {node} has lost rank {rank}'s shard"
                )
            obligation.found[rank] = at
        kept = self.durable_obligation
        if kept is not None and self.durable.changed:
            self.durable.changed = False
            self._check_durable(*kept)

    def _check_copied(self) -> None:
        copied = self.copied_obligation
        if copied is None or copied.evicted or (self.damaged and self._is_damaged(copied.token, copied.checkpoint)):
            return
        if missing := self._missing_copy(copied):
            raise Violation(f"{copied.checkpoint} is the newest replicated step, and {missing}")

    def _missing_copy(self, copied: _Replicated) -> str:
        for rank, (own, *holders) in copied.places.items():
            content = (copied.lineage, rank)
            if self._is_alive(*own) and self._find(self.machines[own[0]], rank, content) is None:
                return f"{own[0]} has lost its own rank {rank}"
            for node, incarnation in () if self.parity else holders:
                if self._is_alive(node, incarnation) and not self.machines[node].keeps(rank, content):
                    return f"{node} has lost rank {rank}'s copy"
        for group in copied.groups:
            for (node, incarnation), kept in group.items():
                if self._is_alive(node, incarnation) and kept not in self.machines[node].parity.values():
                    return f"{node} has lost its parity"
        return ""

    def _is_alive(self, node: str, incarnation: str) -> bool:
        machine = self.machines[node]
        return machine.up and machine.incarnation == incarnation

    def _check_durable(self, token: FencingToken, checkpoint: CheckpointId) -> None:
        entry = self.durable.checkpoints.get(checkpoint)
        if (
            entry is None
            or not entry.complete
            or entry.token != token
            or sorted(entry.shards) != list(range(self.worlds[token]))
        ):
            raise Violation(f"invariant 4: {checkpoint} is durable, but is incomplete")
        if (token, checkpoint.step) in self.damaged:
            return
        lineage = self.truth.get((token, checkpoint.step))
        for rank, (_, content) in entry.shards.items():
            if content != (lineage, rank):
                raise Violation(f"invariant 4: {checkpoint} is durable, but rank {rank}'s bytes differ")

    def finished(self) -> None:
        """Check that a finished job's last commit is durable. Its slots may then be freed."""
        obligation, kept = self.obligation, self.durable_obligation
        lost = obligation is not None and (kept is None or kept[1].step < obligation.checkpoint.step)
        if obligation is not None and lost and not self._is_damaged(obligation.token, obligation.checkpoint):
            raise Violation(f"invariant 5: the job is finished, and {obligation.checkpoint} is not durable")
        self.obligation = None

    def _is_damaged(self, token: FencingToken, checkpoint: CheckpointId) -> bool:
        """Return whether a bit flip was injected into the checkpoint, which voids its guarantees."""
        return (token, checkpoint.step) in self.damaged

    def _expected_content(self, obligation: _Obligation, rank: int) -> Content:
        return (obligation.lineage, rank)

    def _is_complete(self, obligation: _Obligation) -> bool:
        if self._is_damaged(obligation.token, obligation.checkpoint):
            return False
        for rank, (node, incarnation) in obligation.places.items():
            machine = self.machines[node]
            if not machine.up or machine.incarnation != incarnation:
                return False
            if self._find(machine, rank, self._expected_content(obligation, rank)) is None:
                return False
        return True

    @staticmethod
    def _find(machine: Machine, rank: int, content: Content) -> tuple[int, int] | None:
        for key, held in machine.slots.items():
            if key[0] == rank and held.content == content and held.header.state >= SlotState.SEALED:
                return key
        return None
