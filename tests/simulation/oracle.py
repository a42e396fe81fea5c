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

Finite capacity: once faults stop, a job that `baftd plan` accepts commits again in every tier (`run._must_commit`).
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
from tests.simulation.world import Content, DurableDirectory, KeptParity, Machine

__all__ = ["Oracle"]


@dataclass
class _Obligation:
    """A checkpoint that must stay restorable, and where its shards lie: rank -> (node, incarnation)."""

    token: FencingToken
    checkpoint: CheckpointId
    places: Mapping[int, tuple[str, str]]
    line: int = -1
    found: dict[int, tuple[int, int]] = field(default_factory=dict)


@dataclass
class _Copied:
    """A checkpoint with copies on other nodes. `places`: rank -> (node, incarnation) of each that holds its shard, the
    rank's own first."""

    token: FencingToken
    checkpoint: CheckpointId
    line: int
    places: Mapping[int, tuple[tuple[str, str], ...]]
    start: int
    """The epoch whose start had them made."""
    groups: tuple[Mapping[tuple[str, str], KeptParity], ...] = ()
    """The parity that the members of each group keep; `places` has all of these then."""
    evicted: bool = False

    @property
    def said(self) -> ReplicatedCheckpoint:
        """What the coordinator says of it."""
        return ReplicatedCheckpoint(self.checkpoint, self.start)


class Oracle:
    """Sees everything, remembers what was promised, and raises `Violation`."""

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
        self.calm_from = float("inf")
        """Since when every word arrives, and every node has heard what was said before."""
        self.decided: dict[tuple[FencingToken, int], tuple[int, bool]] = {}
        self.interval_began: dict[WriterId, tuple[int, tuple[int, int, int]]] = {}
        """For each trainer, its last due step or the first one under its schedule, and that schedule."""
        self.commits = 0
        self.durable_commits = 0
        self.copied_obligation: _Copied | None = None
        self.copied_before: _Copied | None = None
        self.copied_unheard: _Copied | None = None
        self.copied_commits = 0
        self.parity = False
        """What is safe on other nodes is parity, not copies."""
        self.keepers: dict[tuple[FencingToken, int], dict[int, tuple[tuple[str, str], ...]]] = {}
        """(token, step) -> rank -> where its shard and the copies of it lie, as its node has said."""
        self.relaid: set[FencingToken] = set()
        """The attempts in which a rank has changed its layout, or replicas had to move to other nodes."""
        self.planned_epoch = 0
        """The epoch of the last attempt that was planned."""
        self._lost: list[tuple[int, set[Content]]] = []
        """For each loss of a node, `planned_epoch` at the time, and the contents of its slots."""

    # ------------------------------------------------------------ what happens

    def trained(self, token: FencingToken, step: int, line: int) -> None:
        """All ranks have made state(step) under this token."""
        self.truth[(token, step)] = line
        self.trained_epoch = max(self.trained_epoch, token.epoch)

    def saved(self, shard: ShardMetadata) -> None:
        """A rank has sealed its shard."""
        self.plans.setdefault((shard.token, shard.step), set()).add(shard.plan)

    def decides(self, token: FencingToken, step: int, rank: int, due: bool, now: float) -> None:
        """A rank comes to a boundary and takes a snapshot, or leaves the step out: in peace all do the same."""
        if now < self.calm_from:
            return
        first, said = self.decided.setdefault((token, step), (rank, due))
        if said != due:
            took, left = (first, rank) if said else (rank, first)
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
        """A rank has no slot for a step, though there are five of them: in peace copies never take so many."""
        if now >= self.calm_from + 3.0:
            raise Violation(f"rank {rank} has no slot for step {step}, though nothing fails")

    def opened(self, facts: EpochMetadata, origin: FencingToken | None) -> None:
        """An epoch (or another parent for it) has become durable at the coordinator."""
        self.parents[facts.token] = (origin, facts.parent)
        self.worlds[facts.token] = facts.world

    def on_line(self, head: FencingToken | None, token: FencingToken, step: int) -> bool:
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
        """A slot's grant or content is given up in the node's journal."""
        self.grants.pop((node, rank, slot), None)

    def writes(self, node: str, rank: int, slot: int, generation: int, writer: WriterId) -> None:
        """A process is about to write into a slot."""
        where = f"{node} rank {rank} slot {slot}"
        if self.reading.get((node, rank, slot)):
            raise Violation(f"invariant 1: {writer} writes {where} while it is pinned and being read")
        granted = self.grants.get((node, rank, slot))
        if granted != (generation, writer):
            raise Violation(f"invariant 1: {writer} writes {where} under generation {generation}; granted: {granted}")
        owed = self.obligation
        if owed is not None and not self._void(owed.token, owed.checkpoint):
            place = owed.places.get(rank)
            machine = self.machines[node]
            mine = place == (node, machine.incarnation) and owed.found.get(rank) == (rank, slot)
            if mine and machine.slots[(rank, slot)].content == self._want(owed, rank):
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
        owed = self.obligation
        if owed is not None and owed.token != head and not self._whole(owed):
            self.obligation = None
        for copied in (self.copied_obligation, self.copied_before, self.copied_unheard):
            if copied is not None and (copied.start < head.epoch or head in self.relaid):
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
            for (token, step), line in self.truth.items()
            if all((line, rank) in found for rank in range(self.worlds[token])) and self.on_line(head, token, step)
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
        """The coordinator has committed a checkpoint in memory. `nodes`: the incarnations it takes to live."""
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
        line = self.truth.get((origin, checkpoint.step))
        for rank, (node, incarnation) in places.items():
            machine = self.machines[node]
            if not machine.up or machine.incarnation != incarnation:
                if nodes.get(node) != incarnation:
                    raise Violation(f"invariant 3: {checkpoint} stands on {node}, whose memory is known to be gone")
                continue  # it died a moment ago, and nobody could have told
            if (origin, checkpoint.step) in self.damaged:
                continue
            if line is None or self._find(machine, rank, (line, rank)) is None:
                raise Violation(
                    f"invariant 3: {checkpoint} was committed, but {node} does not hold rank {rank}'s shard"
                )
        self.obligation = _Obligation(origin, checkpoint, dict(places), -1 if line is None else line)

    def kept(self, shard: ShardMetadata, own: tuple[str, str], keepers: Mapping[str, str]) -> None:
        """Other nodes have said that they hold a rank's shard, and its own node tells the coordinator so."""
        self.keepers.setdefault((shard.token, shard.step), {})[shard.rank] = (own, *keepers.items())

    def copied(
        self, token: FencingToken | None, checkpoint: CheckpointId, nodes: Mapping[str, str], copies: int
    ) -> None:
        """The coordinator takes a checkpoint for safe on other nodes. `nodes`: the incarnations it takes to live."""
        self.copied_commits += 1
        origin = self._origin(token, checkpoint)
        places = self.keepers.get((origin, checkpoint.step), {})
        if sorted(places) != list(range(self.worlds[origin])):
            raise Violation(f"{checkpoint} is taken for copied, but only ranks {sorted(places)} have copies")
        homes = {where[0][0] for where in places.values()}  # other nodes keep none
        for rank, where in places.items():
            if len({node for node, _ in where}) <= min(copies, len(homes) - 1):
                raise Violation(f"{checkpoint} is taken for copied, but rank {rank} has {len(where) - 1} of {copies}")
            for node, incarnation in where:
                if not self._lives(node, incarnation) and nodes.get(node) != incarnation:
                    raise Violation(f"{checkpoint} is taken for copied, but {node} is known to have lost rank {rank}'s")
        self.copied_before, self.copied_unheard = self.copied_obligation, None
        line = self.truth[(origin, checkpoint.step)]
        assert token is not None
        groups = self._groups(origin, checkpoint, token.epoch, line, places) if self.parity else ()
        self.copied_obligation = _Copied(origin, checkpoint, line, dict(places), token.epoch, groups)

    def _groups(
        self, token: FencingToken, checkpoint: CheckpointId, start: int, line: int,
        places: Mapping[int, tuple[tuple[str, str], ...]],
    ) -> tuple[Mapping[tuple[str, str], KeptParity], ...]:  # fmt: skip
        """The parity groups of a step that is called safe in epoch `start`, as far as they live. The others of each
        bring back any of its nodes."""
        groups: dict[frozenset[tuple[str, str]], dict[tuple[str, str], KeptParity]] = {}
        lying = tuple((rank, own[0]) for rank, (own, *_) in places.items())
        for rank, (own, *others) in places.items():
            names = frozenset((own, *others))
            if names not in groups:
                groups[names] = {one: self._parity(one, names, checkpoint, start) for one in names if self._lives(*one)}
            if self._void(token, checkpoint) or not all(self._lives(*other) for other in others):
                continue  # one died a moment ago, and nobody could have told
            facts = groups[names][others[0]].facts
            found = facts.find(rank)
            way = ParityRebuild(facts.group, tuple(name for name in facts.group if name != own[0]), lying, start)
            if found is None or rebuilt(self.machines, found[1].shard, way) != (line, rank):
                raise Violation(f"{checkpoint} is taken for copied, but rank {rank} of {own[0]} does not come back")
        return tuple(groups.values())

    def _parity(
        self, member: tuple[str, str], names: frozenset[tuple[str, str]], checkpoint: CheckpointId, start: int
    ) -> KeptParity:
        group = {name for name, _ in names}
        for kept in self.machines[member[0]].parity.values():
            if (kept.facts.checkpoint, kept.facts.attempt_epoch) == (checkpoint, start) and set(
                kept.facts.group
            ) == group:
                return kept
        raise Violation(f"{checkpoint} is taken for copied, but {member[0]} has no parity of {sorted(group)}")

    @property
    def survives(self) -> bool:
        """Whether something is safe on other nodes, all of which live."""
        copied = self.copied_obligation
        if copied is None or copied.evicted:
            return False
        return all(self._lives(*place) for some in copied.places.values() for place in some)

    def wiped(self, heard: set[ReplicatedCheckpoint | None]) -> None:
        """The coordinator has lost everything. What no node has `heard` to be safe was promised to nobody: the one
        before it still is."""
        copied = self.copied_obligation
        if copied is not None and copied.said not in heard:
            self.copied_unheard = self.copied_obligation
            self.copied_obligation = self.copied_before

    def heard(self, copied: ReplicatedCheckpoint | None) -> None:
        """A node hears that a checkpoint is safe on other nodes. The word may have been on its way when the coordinator
        was wiped."""
        late = self.copied_unheard
        if late is not None and late.said == copied:
            self.copied_obligation, self.copied_unheard = late, None

    def published(self, view: JobView) -> None:
        """What the coordinator says to be safe on other nodes is so. It was not wiped, or all nodes have taught it."""
        safe = self.copied_obligation.said if self.copied_obligation is not None else None
        if view.replicated is not None and safe != view.replicated:
            raise Violation(f"{view.replicated} is said to be safe on other nodes, but {safe or 'nothing'} is")

    def became_durable(self, token: FencingToken | None, checkpoint: CheckpointId) -> None:
        """The coordinator calls a checkpoint durable."""
        self.durable_commits += 1
        origin = self._origin(token, checkpoint)
        self._check_durable(origin, checkpoint)
        self.durable_obligation = (origin, checkpoint)

    def _origin(self, head: FencingToken | None, checkpoint: CheckpointId) -> FencingToken:
        seen = 0
        while head is not None and head.epoch != checkpoint.epoch and seen < 100:
            head, seen = self.parents.get(head, (None, None))[0], seen + 1
        if head is None or head.epoch != checkpoint.epoch:
            raise Violation(f"invariant 9: {checkpoint} is not of the line that holds the token")
        return head

    # ------------------------------------------------------------ restore

    def refused(self, world: int, plan: RestorePlan | None, resharded: RestorePlan) -> None:
        """What a start of `world` ranks is given without leave to reshard (None: it is refused), and with it."""
        other = resharded.checkpoint is not None and resharded.world != world
        if (plan is None) != other:
            raise Violation(
                f"{world} ranks are {'refused' if plan is None else 'let in'} for a step of {resharded.world}"
            )
        if plan is not None and plan.checkpoint != resharded.checkpoint:
            raise Violation(f"{plan.checkpoint} is chosen although {resharded.checkpoint} is there")

    def remains(self, places: Mapping[int, str]) -> None:
        """All is well and the newest start has committed: nothing is left of ranks that it does not have, or has on
        another node (`places`: where each is), but what has copies on other nodes, until something newer does."""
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
        """A restore plan was made from the inventories of all nodes. `free_choice`: no step was asked for."""
        checkpoint = plan.checkpoint
        if head is not None and head.epoch < self.trained_epoch:
            raise Violation(f"the history ends at epoch {head.epoch}; epoch {self.trained_epoch} has trained")
        if checkpoint is None:
            if self.verified_any and not fresh:
                raise Violation("invariant 15: a start at step 0, though the job has been further")
            return
        assert plan.token is not None
        if len(self.plans.get((plan.token, checkpoint.step), ())) > 1:
            raise Violation(f"{checkpoint} is offered although its ranks saved under different plans")
        if checkpoint in quarantined:
            raise Violation(f"invariant 13: {checkpoint} is quarantined and was offered")
        if not self.on_line(head, plan.token, checkpoint.step):
            raise Violation(f"{checkpoint} was abandoned and is offered again")
        for promised in self._promised(head, quarantined) if free_choice else ():
            if checkpoint.step < promised.step:
                raise Violation(f"invariant 5: {promised} is committed and there, but {checkpoint} was chosen")

    def nothing(self, head: FencingToken | None, quarantined: Mapping[CheckpointId, str]) -> None:
        """Nothing was found restorable."""
        for promised in self._promised(head, quarantined):
            raise Violation(f"invariant 5: {promised} is committed and there, but nothing was offered")

    def _promised(self, head: FencingToken | None, quarantined: Mapping[CheckpointId, str]) -> list[CheckpointId]:
        """What must be restorable for `head`: committed in memory that still lives, or durable; and undamaged."""
        found = []
        owed, kept = self.obligation, self.durable_obligation
        if owed is not None and self._whole(owed) and self.on_line(head, owed.token, owed.checkpoint.step):
            found.append(owed.checkpoint)
        if kept is not None and not self._void(*kept) and self.on_line(head, kept[0], kept[1].step):
            found.append(kept[1])
        copied = self.copied_obligation
        if copied is not None and not copied.evicted and not self._void(copied.token, copied.checkpoint):
            enough = all if self.parity else any
            there = all(
                self._lives(*own) or enough(self._lives(*other) for other in others)
                for own, *others in copied.places.values()
            )
            if there and self.on_line(head, copied.token, copied.checkpoint.step):
                found.append(copied.checkpoint)
        return [checkpoint for checkpoint in found if checkpoint not in quarantined]

    def begins(self, head: FencingToken, checkpoint: CheckpointId | None) -> None:
        """The head epoch begins from `checkpoint`: what is not on its line need not be kept any more."""
        owed = self.obligation
        if owed is not None and not self.on_line(head, owed.token, owed.checkpoint.step):
            self.obligation = None
        kept = self.durable_obligation
        if kept is not None and not self.on_line(head, kept[0], kept[1].step):
            self.durable_obligation = None
        copied, unheard = self.copied_obligation, self.copied_unheard
        if copied is not None and not self.on_line(head, copied.token, copied.checkpoint.step):
            self.copied_obligation = None
        if unheard is not None and not self.on_line(head, unheard.token, unheard.checkpoint.step):
            self.copied_unheard = None

    def loaded(self, origin: FencingToken, step: int, rank: int, content: Content) -> None:
        """A rank has loaded these bytes as state(step)."""
        line = self.truth.get((origin, step))
        if line is None or content != (line, rank):
            raise Violation(f"rank {rank} loaded bytes that are not state({step}) of epoch {origin.epoch}")

    # ------------------------------------------------------------ after every event

    def check(self) -> None:
        """The newest committed step is where its commit said, as far as that memory lives; so is the newest copied."""
        self._check_copied()
        owed = self.obligation
        if owed is None or (self.damaged and self._void(owed.token, owed.checkpoint)):
            return
        line = owed.line
        for rank, (node, incarnation) in owed.places.items():
            machine = self.machines[node]
            if not machine.up or machine.incarnation != incarnation:
                continue
            at = owed.found.get(rank)
            if at is not None:
                held = machine.slots.get(at)
                if held is not None and held.content == (line, rank) and held.header.state >= SlotState.SEALED:
                    continue
            at = self._find(machine, rank, (line, rank))
            if at is None:
                raise Violation(f"invariant 5: {owed.checkpoint} is committed, and {node} has lost rank {rank}'s shard")
            owed.found[rank] = at
        kept = self.durable_obligation
        if kept is not None and self.durable.changed:
            self.durable.changed = False
            self._check_durable(*kept)

    def _check_copied(self) -> None:
        copied = self.copied_obligation
        if copied is None or copied.evicted or (self.damaged and self._void(copied.token, copied.checkpoint)):
            return
        if missing := self._missing_copy(copied):
            raise Violation(f"{copied.checkpoint} is the newest copied, and {missing}")

    def _missing_copy(self, copied: _Copied) -> str:
        for rank, (own, *keepers) in copied.places.items():
            content = (copied.line, rank)
            if self._lives(*own) and self._find(self.machines[own[0]], rank, content) is None:
                return f"{own[0]} has lost its own rank {rank}"
            for node, incarnation in () if self.parity else keepers:
                if self._lives(node, incarnation) and not self.machines[node].keeps(rank, content):
                    return f"{node} has lost rank {rank}'s copy"
        for group in copied.groups:
            for (node, incarnation), kept in group.items():
                if self._lives(node, incarnation) and kept not in self.machines[node].parity.values():
                    return f"{node} has lost its parity"
        return ""

    def _lives(self, node: str, incarnation: str) -> bool:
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
            raise Violation(f"invariant 4: {checkpoint} is durable, but is not all there")
        if (token, checkpoint.step) in self.damaged:
            return
        line = self.truth.get((token, checkpoint.step))
        for rank, (_, content) in entry.shards.items():
            if content != (line, rank):
                raise Violation(f"invariant 4: {checkpoint} is durable, but rank {rank}'s bytes are others")

    def finished(self) -> None:
        """All ranks have finished and the last step is said to be durable: slots may go."""
        owed, kept = self.obligation, self.durable_obligation
        lost = owed is not None and (kept is None or kept[1].step < owed.checkpoint.step)
        if owed is not None and lost and not self._void(owed.token, owed.checkpoint):
            raise Violation(f"invariant 5: the job is finished, and {owed.checkpoint} is not durable")
        self.obligation = None

    def _void(self, token: FencingToken, checkpoint: CheckpointId) -> bool:
        """Whether a bit was flipped in it on purpose: then nothing is promised."""
        return (token, checkpoint.step) in self.damaged

    def _want(self, owed: _Obligation, rank: int) -> Content:
        return (owed.line, rank)

    def _whole(self, owed: _Obligation) -> bool:
        if self._void(owed.token, owed.checkpoint):
            return False
        for rank, (node, incarnation) in owed.places.items():
            machine = self.machines[node]
            if not machine.up or machine.incarnation != incarnation:
                return False
            if self._find(machine, rank, self._want(owed, rank)) is None:
                return False
        return True

    @staticmethod
    def _find(machine: Machine, rank: int, content: Content) -> tuple[int, int] | None:
        for key, held in machine.slots.items():
            if key[0] == rank and held.content == content and held.header.state >= SlotState.SEALED:
                return key
        return None
