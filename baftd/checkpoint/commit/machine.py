"""The coordinator state machine of one job. It decides who may write and which steps are committed in each tier.

Nodes send `ShardReport`, `SkipReport` and `RestoreReport` in any order and repeat them until they are acknowledged. The
coordinator replies with a `JobView`, a full snapshot of its state. Lost, duplicated and delayed messages therefore need
no special handling, and a wiped coordinator is rebuilt by the nodes rejoining and reporting again.

A memory commit requires a verified shard of every rank under the current token, each held by the live instance of a
node. It supersedes all older steps. A step is aborted as soon as a rank has passed it without holding it, or if ranks
saved it under different deduplication plans, which could leave ranges unsaved.

`PeerCommitTracker` and `DurableCommitTracker` select committed steps for the other two tiers.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from baftd.checkpoint.commit.cadence import CadenceAgreement
from baftd.checkpoint.commit.durable import DurableCommitTracker
from baftd.checkpoint.commit.events import (
    Committed,
    CoordinatorInstruction,
    Dead,
    Finished,
    GivenUp,
    Joined,
    NotJoined,
    Part,
    Policy,
    Publish,
    Quarantined,
    Retain,
    Withdrawn,
    WriteManifest,
    plan_digest,
)
from baftd.checkpoint.commit.peer import PeerCommitTracker
from baftd.checkpoint.model.cadence import CadenceProposal
from baftd.checkpoint.model.history import BadSource, History
from baftd.checkpoint.model.ids import CheckpointId, Copied, Token
from baftd.checkpoint.model.metadata import (
    Answer,
    Inventory,
    JobView,
    Ready,
    Record,
    Report,
    RestoredRank,
    Said,
    Skipped,
    Verdict,
    checkpoint_from,
    checkpoint_record,
    copied_entry,
    copied_from,
    newer_incarnation,
)
from baftd.checkpoint.recovery.planner import RestorePlan, plan_restore
from baftd.errors import Fenced, UsageError

__all__ = [
    "Committed",
    "CoordinatorInstruction",
    "Dead",
    "Finished",
    "GivenUp",
    "JobCoordinator",
    "Joined",
    "NotJoined",
    "Part",
    "Policy",
    "Publish",
    "Quarantined",
    "Retain",
    "Withdrawn",
    "WriteManifest",
    "plan_digest",
]


@dataclass(frozen=True)
class Standing:
    """A rank's reported progress: the newest step it has sealed or skipped (`passed`), and the steps it holds.

    Ranks train in lockstep, so a job has few distinct values. Queries over all ranks iterate over those values instead.
    """

    passed: int = -1
    held: frozenset[int] = frozenset()

    def missed(self, step: int) -> bool:
        """Return True if the rank has passed `step` without holding it, which is final."""
        return step <= self.passed and step not in self.held


@dataclass
class _Group:
    """The number of ranks with the same progress, and one rank that had it."""

    rank: int
    count: int = 0


@dataclass
class _Step:
    """An uncommitted step. `first` is the first rank that reported it, with that rank's deduplication plan."""

    first: tuple[int, bytes]
    memory: dict[int, Part] = field(default_factory=dict)
    replicas: dict[bytes, tuple[bytes, Part]] = field(default_factory=dict)
    """For each set of replicated ranges, the digest from the first rank that reported it."""
    dead: str | None = None


class JobCoordinator:
    """The coordinator of one job. Times (`now`) are seconds on one monotonic clock, and only differences matter.

    `store` identifies this coordinator instance. Whenever its unjournaled state is lost, the caller passes a new ID
    that
    sorts after the last one (`next_incarnation`). Nodes that see a new ID report everything again.
    """

    agreement_class: type[CadenceAgreement] = CadenceAgreement

    def __init__(
        self, job: str, *, store: str, policy: Policy, history: History | None = None, now: float = 0.0
    ) -> None:
        self.job = job
        self.store = store
        self.policy = policy
        self.history = history or History()
        self.plan_generation = 0
        self._cadences = self.agreement_class(policy.interval, fixed=policy.interval_fixed)
        self._finished_epoch = 0
        self._peer = PeerCommitTracker(self.history, policy, now)
        self._durable = DurableCommitTracker(self.history, policy, now)
        self._version = 0
        self._view: JobView | None = None
        self._nodes: dict[str, str] = {}
        self._begin(now)

    def _begin(self, now: float) -> None:
        """Discard the state of the previous epoch."""
        head = self.history.head
        self._world = head.world if head else 0
        self._cadences.begin(self.history.epoch)
        self._ranks: dict[int, Standing] = {}
        self._standings: dict[Standing, _Group] = {}
        self._steps: dict[int, _Step] = {}
        self._loaded: dict[int, tuple[str, str]] = {}
        self._brought: dict[int, tuple[str, str]] = {}
        self._committed: CheckpointId | None = None
        self._committed_parts: dict[int, tuple[str, str]] = {}
        self._intact = False
        self._plan: bytes = b""
        self._finishing: dict[int, int] = {}
        self._gave_up = False
        self._peer.begin_epoch(now)
        self._durable.begin_epoch()
        self._changed()

    @classmethod
    def replay(
        cls, job: str, records: Iterable[Record], *, store: str, policy: Policy, now: float = 0.0
    ) -> JobCoordinator:
        """Rebuild a coordinator from its journal. Nodes must then rejoin and report again."""
        journal = list(records)
        self = cls(job, store=store, policy=policy, history=History.replay(journal), now=now)
        for record in journal:
            if record["k"] == "durable":
                checkpoint = checkpoint_from(record["checkpoint"])
                if checkpoint is not None and not self.history.is_abandoned(checkpoint):
                    self._durable.latest = checkpoint
            elif record["k"] == "copied":
                self._peer.latest = copied_from(record["copied"])
            elif record["k"] == "cadence":
                self._cadences.apply(record)
            elif record["k"] == "finished":
                self._finished_epoch = int(record["epoch"])
        if self._durable.latest is not None and self._durable.latest.epoch == self.history.epoch:
            self._durable.selected_step = self._durable.latest.step
        return self

    def to_records(self) -> tuple[Record, ...]:
        """Return the minimal records that preserve the persistent state."""
        records = list(self.history.to_records())
        records.append(self._cadences.record())
        if self._durable.latest is not None:
            records.append({"k": "durable", "checkpoint": checkpoint_record(self._durable.latest)})
        if self._peer.latest is not None:
            records.append(copied_entry(self._peer.latest))
        if self._finished_epoch:
            records.append({"k": "finished", "epoch": self._finished_epoch})
        return tuple(records)

    # ------------------------------------------------------------ queries

    @property
    def token(self) -> Token | None:
        """The only token that may write, or None before the first epoch."""
        return self.history.token

    @property
    def committed(self) -> CheckpointId | None:
        """The newest checkpoint in the lineage that is committed in memory."""
        return self._committed

    @property
    def peer(self) -> CheckpointId | None:
        """The newest checkpoint in the lineage that is replicated to other nodes."""
        return self.history.valid(self._peer.latest_checkpoint)

    @property
    def durable(self) -> CheckpointId | None:
        """The newest durable checkpoint in the lineage."""
        return self._durable.latest

    @property
    def intact(self) -> bool:
        """True if every node instance that holds a shard of the memory commit is still alive."""
        return self._intact

    @property
    def places(self) -> Mapping[int, tuple[str, str]]:
        """The (node, instance ID) that holds each rank's shard of the memory commit."""
        return dict(self._committed_parts)

    @property
    def nodes(self) -> Mapping[str, str]:
        """The instance ID of each node that has joined and is not lost."""
        return dict(self._nodes)

    @property
    def view(self) -> JobView:
        """The job state that is published to nodes."""
        if self._view is None:
            committed = self._committed.step if self._committed and self._committed.epoch == self.history.epoch else -1
            self._version += 1
            self._view = JobView(
                store=self.store,
                version=self._version,
                line=self.history.line,
                committed=self._committed,
                durable=self._durable.latest,
                dead=tuple(sorted(s for s, step in self._steps.items() if step.dead is not None and s > committed)),
                persist=(self._durable.pending.checkpoint.step,) if self._durable.pending else (),
                quarantined=tuple(sorted(self.history.quarantined)),
                copied=self.history.valid_copied(self._peer.latest),
                copying=self._peer.in_progress,
                cadence=self._cadences.cadence,
                cadence_by=self._cadences.by,
                finished=self._finished_epoch == self.history.epoch > 0,
            )
        return self._view

    def _changed(self) -> None:
        self._view = None

    # ------------------------------------------------------------ membership

    def join(
        self, node: str, incarnation: str, inventory: Inventory | None, now: float
    ) -> Ready[CoordinatorInstruction]:
        """Handle a node that joins or rejoins, and learn any history in its inventory that the coordinator lacks.

        A newer instance of a node withdraws the shards of the older one, whose memory is gone.
        """
        known = self._nodes.get(node)
        if known is not None and newer_incarnation(known, incarnation):
            return Ready((), (Joined(node, incarnation, False, self.view),))
        events: list[CoordinatorInstruction] = []
        records: tuple[Record, ...] = ()
        if known is not None and known != incarnation:
            events += self._withdraw(node, known, f"node {node} has lost its memory")
            records = self._leaves(node, known).records  # The view is published below.
        self._nodes[node] = incarnation
        if inventory is not None:
            records += self._learn(inventory, now)
        publish = () if self._view is not None else (Publish(self.view),)
        return Ready(records, (*events, Joined(node, incarnation, True, self.view), *publish))

    def poll(self, node: str, incarnation: str) -> Ready[CoordinatorInstruction]:
        """Reply to a node's heartbeat with the current view, or with a request to rejoin."""
        if self._nodes.get(node) == incarnation:
            return Ready((), (Joined(node, incarnation, True, self.view),))
        return Ready((), (NotJoined(node, incarnation),))

    def learn(self, inventory: Inventory, now: float) -> Ready[CoordinatorInstruction]:
        """Learn history from an inventory that is not a node's, such as the manifests in a durable directory."""
        records = self._learn(inventory, now)
        return Ready(records, (Publish(self.view),) if records else ())

    def _learn(self, inventory: Inventory, now: float) -> tuple[Record, ...]:
        head = self.history.token
        records = list(self.history.merge(inventory.epochs))
        for checkpoint, reason in inventory.quarantined:
            records += self.history.quarantine(checkpoint, reason)
        records += self.history.see_step(inventory.highest_step)
        if self.history.token != head:
            self._begin(now)
        elif records:
            self._durable.drop_abandoned()
            self._changed()
        if inventory.copied is not None and inventory.copied.is_news_to(self._peer.latest):
            records.append(self._take_copied(inventory.copied))
        return tuple(records)

    def node_lost(self, node: str, incarnation: str, reason: str) -> Ready[CoordinatorInstruction]:
        """Handle the expiry of a node's lease. The node must rejoin if it comes back."""
        if self._nodes.get(node) != incarnation:
            return Ready()
        del self._nodes[node]
        events = self._withdraw(node, incarnation, f"node {node} is lost: {reason}")
        update = self._leaves(node, incarnation)
        return Ready(update.records, (*events, *update.announce))

    def _leaves(self, node: str, incarnation: str) -> Ready[CoordinatorInstruction]:
        """Discard the schedule proposal of a lost node instance."""
        return self._settle_cadence() if self._cadences.leave(node, incarnation) else Ready()

    def _withdraw(self, node: str, incarnation: str, reason: str) -> list[CoordinatorInstruction]:
        """Discard all shards and reports of a lost node instance."""
        lost = (node, incarnation)
        self._peer.remove_node(node, incarnation)
        for step in self._steps.values():
            for rank in [r for r, part in step.memory.items() if (part.node, part.incarnation) == lost]:
                del step.memory[rank]
        for by_rank in (self._loaded, self._brought):
            for rank in [r for r, holder in by_rank.items() if holder == lost]:
                del by_rank[rank]
        ranks = tuple(sorted(rank for rank, holder in self._committed_parts.items() if holder == lost))
        for rank in ranks:
            del self._committed_parts[rank]
        if self._committed is None or not ranks or not self._intact:
            return []
        self._intact = False
        return [Withdrawn(self._committed, ranks, reason)]

    # ------------------------------------------------------------ snapshot schedule

    def set_cadence(self, every: int) -> Ready[CoordinatorInstruction]:
        """Snapshot every `every` steps, without probe steps, starting at a step that no rank has reached yet."""
        records = self._cadences.change(every, 0, self._newest_passed(), self.history.highest_step)
        if not records:
            return Ready()
        self._changed()
        return Ready(records, (Publish(self.view),))

    def propose(self, token: Token, incarnation: str, proposal: CadenceProposal) -> Ready[CoordinatorInstruction]:
        """Record the snapshot schedule that a node needs. The job uses the longest interval among live nodes.

        The call is idempotent, and is ignored if the settings fix the interval. An unknown node instance gets
        `NodeNotJoined`.

        Raises:
            Fenced: The token is stale.
            UsageError: The proposal is invalid.
        """
        proposal.validate()
        self._check(token)
        if self._nodes.get(proposal.node) != incarnation:
            return Ready((), (NotJoined(proposal.node, incarnation),))
        return self._settle_cadence() if self._cadences.propose(incarnation, proposal) else Ready()

    def _settle_cadence(self) -> Ready[CoordinatorInstruction]:
        records, changed = self._cadences.settle(self._newest_passed(), self.history.highest_step)
        if changed:
            self._changed()
        return Ready(records, (Publish(self.view),) if changed else ())

    def _go_on(self, announce: list[CoordinatorInstruction]) -> tuple[Record, ...]:
        """Apply a deferred schedule change, which may be possible now that ranks have advanced."""
        if not self._cadences.waits:
            return ()
        update = self._settle_cadence()
        announce += update.announce
        return update.records

    def _newest_passed(self) -> int | None:
        """Return the newest step that any rank of this attempt has sealed or skipped, or None if none has reported."""
        return max((progress.passed for progress in self._standings), default=None)

    # ------------------------------------------------------------ restore

    def plan(
        self,
        inventories: Sequence[Inventory],
        *,
        world: int | None = None,
        step: int | None = None,
        at_most: int | None = None,
        fresh: bool = False,
        reshard: bool = False,
        prefer: Mapping[int, str] | None = None,
    ) -> RestorePlan:
        """Return the plan that a new attempt would resume from, without changing any state. See `plan_restore`."""
        return plan_restore(
            self.history,
            inventories,
            world=world,
            step=step,
            at_most=at_most,
            fresh=fresh,
            reshard=reshard,
            prefer=prefer,
        )

    def open_epoch(
        self, incarnation: str, plan: RestorePlan, *, world: int, expected: int, now: float
    ) -> Ready[CoordinatorInstruction]:
        """Open an epoch for the attempt `incarnation` that resumes from `plan`, by compare-and-set on the epoch number.

        This fences all older tokens. `baftd restore` opens an epoch under an attempt ID that no process has, and the
        next
        attempt resumes from that epoch. Repeating the call changes nothing: the first plan stays
        (`history.head.parent`).

        Raises:
            EpochConflict: Another caller opened an epoch first.
        """
        head = self.history.head
        if head is not None and head.token.incarnation == incarnation and head.world == world:
            return Ready((), (Publish(self.view),))
        token = Token(expected + 1, incarnation)
        records = list(self.history.see_step(plan.highest_step))
        records += self.history.open_epoch(token, world=world, parent=plan.checkpoint, expected=expected)
        self._begin(now)
        return Ready(tuple(records), (Publish(self.view),))

    def source_failed(self, token: Token, bad: BadSource) -> Ready[CoordinatorInstruction]:
        """Quarantine one source of a shard in the restore plan. The caller then plans again and may call `reparent`."""
        self._check(token)
        records = self.history.quarantine_source(bad)
        if not records:
            return Ready()
        return Ready(records, (Quarantined(bad.checkpoint, bad.reason, ((bad.rank, bad.node),)),))

    def reparent(self, token: Token, plan: RestorePlan) -> Ready[CoordinatorInstruction]:
        """Make the current epoch resume from an older checkpoint than planned.

        Raises:
            Fenced: The token is stale.
            UsageError: The epoch has already started training.
        """
        self._check(token)
        if self._ranks or self._committed is not None:
            raise UsageError(
                f"cannot change the restore plan: epoch {token.epoch} of job {self.job} has already started training."
            )
        records = self.history.reparent(token, plan.checkpoint)
        if records:
            self._loaded.clear()
            self._brought.clear()
            self._durable.selected_step = plan.checkpoint.step if plan.checkpoint else 0
            self._durable.drop_abandoned()
            self._changed()
        return Ready(records, (Publish(self.view),))

    def quarantine(self, checkpoint: CheckpointId, reason: str) -> Ready[CoordinatorInstruction]:
        """Exclude a checkpoint that failed verification from all future restores."""
        records = self.history.quarantine(checkpoint, reason)
        if not records:
            return Ready()
        if checkpoint == self._peer.in_progress:
            self._peer.in_progress = None
        self._changed()
        return Ready(records, (Quarantined(checkpoint, reason), Publish(self.view)))

    # ------------------------------------------------------------ messages from ranks

    def hear(self, said: Said, now: float) -> Ready[CoordinatorInstruction]:
        """Dispatch a node's message about a rank. The effects include a `CoordinatorReply`."""
        if isinstance(said, Report):
            return self.report(said, now)
        return self.skip(said, now) if isinstance(said, Skipped) else self.restored(said, now)

    def report(self, report: Report, now: float) -> Ready[CoordinatorInstruction]:
        """Handle a report that a shard is verified in a tier. The effects include a `CoordinatorReply`."""
        shard = report.shard
        refusal = self._admit(report, shard.token, shard.rank, shard.world)
        if refusal is not None:
            return self._answer(report, refusal[0], refusal[1])
        records = list(self.history.see_step(shard.step))
        events: list[CoordinatorInstruction] = self._hear(shard.rank, report.passed, report.held, "it was not kept")
        records += self._go_on(events)
        selected = False
        if report.tier == "memory":
            verdict, detail = self._take_memory(report, records, events)
            selected = self._choose_copy(now)
            selected = self._decide(now) or selected
        elif report.tier == "peer":
            verdict, detail = self._take_copy(report, records, events, now)
        else:
            verdict, detail = self._take_durable(report, events)
        has_decision = any(not isinstance(event, Publish) for event in events)
        end = self._conclude(now) if has_decision else Ready[CoordinatorInstruction]()
        reply = self._answer(report, verdict, detail)
        publish = self._news(events or selected)
        return Ready((*records, *end.records), (*events, *reply.announce, *end.announce, *publish))

    def skip(self, skipped: Skipped, now: float) -> Ready[CoordinatorInstruction]:
        """Handle a skipped snapshot, which immediately aborts the step for the whole job."""
        refusal = self._admit(skipped, skipped.token, skipped.rank, None)
        records: tuple[Record, ...] = ()
        events: list[CoordinatorInstruction] = []
        verdict, detail = refusal or (Verdict.DEAD, "")
        if refusal is None:
            events = self._hear(skipped.rank, skipped.passed, skipped.held, skipped.reason)
            records = (*self.history.see_step(skipped.step), *self._go_on(events))
        reply = Answer(
            skipped.node,
            skipped.incarnation,
            skipped.rank,
            skipped.token,
            skipped.step,
            None,
            verdict,
            self.view,
            detail,
        )
        actions = (*events, reply, *self._news(events))
        end = self._conclude(now)
        return Ready((*records, *end.records), (*actions, *end.announce))

    def restored(self, restored: RestoredRank, now: float) -> Ready[CoordinatorInstruction]:
        """Handle a report that a rank has loaded the resume checkpoint.

        The checkpoint is committed in memory again once all ranks have loaded it and each of its shards is in some
        node's
        memory. Its shards are those of the ranks that saved it, regardless of how many ranks load it. If a rank has
        moved, its
        previous node may also hold its shard, but the current node is responsible for it.
        """
        head = self.history.head
        refusal = self._admit(restored, restored.token, restored.rank, None)
        events: list[CoordinatorInstruction] = []
        if refusal is None and (head is None or head.parent != restored.checkpoint):
            refusal = (Verdict.REFUSED, f"epoch {restored.token.epoch} does not begin from {restored.checkpoint}")
        verdict, detail = refusal or (Verdict.PENDING, "")
        if refusal is None and self._committed not in (None, restored.checkpoint):
            verdict = Verdict.COMMITTED
        elif refusal is None:
            reporter, committed = (restored.node, restored.incarnation), self._committed
            origin = self.history.find(restored.checkpoint.epoch)
            saved_world = origin.world if origin is not None else 0
            # If it is committed already, a node that was unreachable has come back.
            holders = self._brought if committed is None else self._committed_parts
            self._loaded[restored.rank] = reporter
            for rank in restored.held:
                holder = holders.get(rank)
                if rank < saved_world and (rank == restored.rank or holder is None or holder != self._loaded.get(rank)):
                    holders[rank] = reporter
            complete = len(self._loaded) == self._world and len(holders) == saved_world > 0
            if committed is not None:
                verdict, self._intact = Verdict.COMMITTED, self._intact or complete
            elif complete:
                verdict = Verdict.COMMITTED
                events += self._commit(restored.checkpoint, dict(holders))
        reply = Answer(
            restored.node,
            restored.incarnation,
            restored.rank,
            restored.token,
            restored.checkpoint.step,
            None,
            verdict,
            self.view,
            detail,
        )
        actions = (*events, reply, *self._news(events))
        # All ranks may have finished before the resume checkpoint was committed.
        end = self._conclude(now) if events else Ready[CoordinatorInstruction]()
        return Ready(end.records, (*actions, *end.announce))

    def _answer(self, report: Report, verdict: Verdict, detail: str) -> Ready[CoordinatorInstruction]:
        shard = report.shard
        return Ready(
            (),
            (
                Answer(
                    report.node,
                    report.incarnation,
                    shard.rank,
                    shard.token,
                    shard.step,
                    report.tier,
                    verdict,
                    self.view,
                    detail,
                ),
            ),
        )

    def _admit(
        self, message: Report | Skipped | RestoredRank, token: Token, rank: int, world: int | None
    ) -> tuple[Verdict, str] | None:
        """Return the verdict and reason for rejecting a message, or None if it is valid."""
        node, incarnation = message.node, message.incarnation
        if message.store != self.store:
            return Verdict.UNKNOWN, "it was said to another coordinator"
        head = self.history.token
        if head is None or token.epoch > head.epoch:
            return Verdict.UNKNOWN, f"epoch {token.epoch} is not known here"
        known = self._nodes.get(node)
        if known is None or newer_incarnation(incarnation, known):
            return Verdict.UNKNOWN, f"node {node} has not joined"
        if known != incarnation:
            return Verdict.STALE_NODE, f"node {node} has joined with a newer incarnation"
        if token != head:
            return Verdict.FENCED, f"epoch {head.epoch} has taken over"
        if not 0 <= rank < self._world or (world is not None and world != self._world):
            of = "" if world is None else f" of {world}"
            return Verdict.REFUSED, f"rank {rank}{of} does not belong to a world of {self._world}"
        return None

    def _check(self, token: Token) -> None:
        if token != self.history.token:
            raise Fenced(
                f"epoch {token.epoch} of job {self.job} is fenced and cannot write: the current epoch is "
                f"{self.history.epoch}."
            )

    def _hear(self, rank: int, passed: int, held: tuple[int, ...], reason: str) -> list[CoordinatorInstruction]:
        """Record a rank's progress, and abort the uncommitted steps up to `passed` that are not in `held`."""
        before = self._ranks.get(rank)
        known = before or Standing()
        if passed < known.passed:
            return []
        after = Standing(passed, frozenset(held) if passed > known.passed else known.held & frozenset(held))
        if after == before:
            return []
        self._move(rank, before, after)
        events: list[CoordinatorInstruction] = []
        for number, state in sorted(self._steps.items()):
            if state.dead is None and after.missed(number):
                state.dead = f"rank {rank}: {reason}"
                events.append(Dead(CheckpointId(self.history.epoch, number), rank, reason))
                self._changed()
            if state.dead is not None and not any(number in progress.held for progress in self._standings):
                del self._steps[number]
                self._changed()
        return events

    def _move(self, rank: int, before: Standing | None, after: Standing) -> None:
        self._ranks[rank] = after
        self._standings.setdefault(after, _Group(rank)).count += 1
        if before is not None:
            group = self._standings[before]
            group.count -= 1
            if not group.count:
                del self._standings[before]

    def _missed(self, step: int) -> int | None:
        """Return a rank that has passed `step` without holding it, if any."""
        return min((group.rank for progress, group in self._standings.items() if progress.missed(step)), default=None)

    def _holds(self, rank: int, step: int) -> bool:
        return step in self._ranks[rank].held

    def _news(self, announce: Sequence[CoordinatorInstruction] | bool) -> tuple[CoordinatorInstruction, ...]:
        """Publish the view to all nodes if a decision was made. Otherwise only the reporting node gets a reply."""
        return (Publish(self.view),) if announce else ()

    # ------------------------------------------------------------ memory tier

    def _take_memory(
        self, report: Report, records: list[Record], announce: list[CoordinatorInstruction]
    ) -> tuple[Verdict, str]:
        shard, epoch = report.shard, self.history.epoch
        checkpoint = shard.checkpoint
        if checkpoint in self.history.quarantined:
            return Verdict.QUARANTINED, self.history.quarantined[checkpoint]
        part = Part(shard, report.node, report.incarnation)
        if self._committed is not None and self._committed.epoch == epoch and shard.step <= self._committed.step:
            if shard.step < self._committed.step:
                return Verdict.DEAD, f"step {self._committed.step} is committed"
            self._committed_parts[shard.rank] = (report.node, report.incarnation)
            self._intact = len(self._committed_parts) == self._world
            return Verdict.COMMITTED, ""
        if not self._holds(shard.rank, shard.step):
            return Verdict.DEAD, "the rank holds it no more"
        state = self._steps.get(shard.step)
        if state is None:
            missed = self._missed(shard.step)
            state = self._steps[shard.step] = _Step((shard.rank, shard.plan))
            if missed is not None:
                state.dead = f"rank {missed} has passed it"
                announce.append(Dead(checkpoint, missed, "the rank has passed it without a snapshot"))
            self._changed()
        if state.dead is not None:
            return Verdict.DEAD, state.dead
        previous = state.memory.get(shard.rank)
        if previous is not None and (previous.shard.root_digest, previous.shard.tree_digest) != (
            shard.root_digest,
            shard.tree_digest,
        ):
            reason = (
                f"two different shards claim rank {shard.rank} of step {shard.step}: "
                f"from node {previous.node} and node {report.node}"
            )
            records += self._quarantine(checkpoint, reason, (previous, part), announce)
            return Verdict.QUARANTINED, reason
        state.memory[shard.rank] = part
        first, plan = state.first
        if shard.plan != plan:
            state.dead = f"ranks {first} and {shard.rank} saved it under different plans"
            announce.append(Dead(checkpoint, shard.rank, state.dead))
            self._changed()
            return Verdict.DEAD, state.dead
        differing = self._disagreeing(state, part)
        if differing is not None:
            reason = (
                f"replicas of step {shard.step} differ: rank {differing.shard.rank} on node {differing.node} and "
                f"rank {shard.rank} on node {report.node} hold the same ranges with different bytes"
            )
            records += self._quarantine(checkpoint, reason, (differing, part), announce)
            return Verdict.QUARANTINED, reason
        if not self._complete(state):
            return Verdict.PENDING, ""
        trees = plan_digest([state.memory[rank].shard.tree_digest for rank in sorted(state.memory)])
        if trees != self._plan:
            self._plan = trees
            self.plan_generation += 1
        announce += self._commit(checkpoint, {r: (p.node, p.incarnation) for r, p in state.memory.items()})
        return Verdict.COMMITTED, ""

    def _complete(self, step: _Step) -> bool:
        """Return True if all shards are verified. Those on lost nodes have already been withdrawn."""
        return len(step.memory) == self._world

    def _disagreeing(self, step: _Step, part: Part) -> Part | None:
        """Return another rank's shard that has different bytes for the same ranges, if any."""
        for key, digest in part.shard.replicas:
            expected, other = step.replicas.setdefault(key, (digest, part))
            if other.shard.rank == part.shard.rank:
                step.replicas[key] = (digest, part)
            elif expected != digest:
                return other
        return None

    def _commit(self, checkpoint: CheckpointId, places: dict[int, tuple[str, str]]) -> list[CoordinatorInstruction]:
        self._committed = checkpoint
        self._committed_parts = places
        self._intact = True
        if checkpoint.epoch == self.history.epoch:
            self._steps = {number: state for number, state in self._steps.items() if number > checkpoint.step}
        else:
            self._choose_copy(self._peer.retry_at)
        self._changed()
        return [Committed(checkpoint, "memory")]

    def _quarantine(
        self,
        checkpoint: CheckpointId,
        reason: str,
        parts: tuple[Part, ...],
        announce: list[CoordinatorInstruction],
    ) -> tuple[Record, ...]:
        records = self.history.quarantine(checkpoint, reason)
        self._steps.pop(checkpoint.step, None)
        announce.append(Quarantined(checkpoint, reason, tuple((p.shard.rank, p.node) for p in parts)))
        self._changed()
        return records

    # ------------------------------------------------------------ scheduling of the peer and durable tiers

    def tick(self, now: float) -> Ready[CoordinatorInstruction]:
        """Start replication and durable writes whose timers have expired, and repeat an unanswered manifest request."""
        events: list[CoordinatorInstruction] = []
        persisting, replicating = self._decide(now), self._choose_copy(now)
        if persisting or replicating:
            events.append(Publish(self.view))
        events += self._durable.manifest_requests(self._nodes)
        return Ready((), tuple(events))

    def next_tick(self, now: float) -> float | None:
        """Return the seconds until `tick` may have work, or None if it has none before the next report."""
        waits = (tier.due_in(self._committed, self._answers_for_its_own, now) for tier in (self._peer, self._durable))
        return min((wait for wait in waits if wait is not None), default=None)

    def _answers_for_its_own(self) -> bool:
        """Return True if each rank's node holds that rank's own shard of the resume checkpoint.

        This is false after resharding. No node can then replicate or persist that checkpoint for its own ranks.
        """
        return self._intact and self._committed_parts == self._loaded

    def _about(self, report: Report) -> CheckpointId:
        """Return the checkpoint that was replicated or persisted. It may be the resume checkpoint, under the current
        token.
        """
        head = self.history.head
        return head.at(report.shard.step) if head is not None else report.shard.checkpoint

    # ------------------------------------------------------------ peer tier

    def copy_failed(
        self, token: Token, step: int, rank: int, reason: str, pause: float, now: float
    ) -> Ready[CoordinatorInstruction]:
        """Abort replication of the step on all nodes. The next attempt to replicate waits for `pause` seconds."""
        checkpoint = self._peer.in_progress
        if token != self.history.token or checkpoint is None or checkpoint.step != step:
            return Ready()
        self._peer.abort(pause, now)
        self._changed()
        return Ready((), (GivenUp(checkpoint, rank, reason, "peer"), Publish(self.view)))

    def _choose_copy(self, now: float) -> bool:
        """Select the newest committed step for replication if it is due. If True, the caller must publish the view."""
        if self._committed is None or self._peer.due_in(self._committed, self._answers_for_its_own, now) != 0:
            return False
        self._peer.start(self._committed, now)
        self._changed()
        return True

    def _take_copy(
        self, report: Report, records: list[Record], announce: list[CoordinatorInstruction], now: float
    ) -> tuple[Verdict, str]:
        """Handle a report that a rank's shard is replicated."""
        checkpoint = self._about(report)
        if checkpoint != self._peer.in_progress:
            if checkpoint == self._peer.latest_checkpoint:
                return Verdict.COMMITTED, ""
            return Verdict.DEAD, "this step is not being copied any more"
        if not self._peer.add_report(report, self._world):
            return Verdict.PENDING, ""
        records.append(self._take_copied(Copied(checkpoint, self.history.epoch)))
        announce.append(Committed(checkpoint, "peer"))
        self._choose_copy(now)
        return Verdict.COMMITTED, ""

    def _take_copied(self, copied: Copied) -> Record:
        """Record that a checkpoint is fully replicated and return its journal record."""
        self._peer.latest = copied
        self._changed()
        return copied_entry(copied)

    # ------------------------------------------------------------ durable tier

    def want_durable(self, token: Token, step: int, now: float) -> Ready[CoordinatorInstruction]:
        """Request that the newest committed step be persisted as soon as it is at least `step`.

        Raises:
            Fenced: The token is stale.
            UsageError: No durable tier is configured.
        """
        if not self.policy.durable:
            raise UsageError("no durable tier is configured.", hint="Set durable_dir in baftd.toml.")
        self._check(token)
        head = self.history.head
        if self._durable.latest is not None and head is not None and self._durable.latest >= head.at(step):
            return Ready()
        self._durable.request(step)
        return Ready((), (Publish(self.view),)) if self._decide(now) else Ready()

    def manifest_written(self, checkpoint: CheckpointId, now: float) -> Ready[CoordinatorInstruction]:
        """Mark the checkpoint durable now that its manifest is stored. The call is idempotent."""
        pending = self._durable.pending
        if pending is None or pending.checkpoint != checkpoint or not pending.complete:
            return Ready()
        self._durable.latest, self._durable.pending = checkpoint, None
        self._changed()
        records: list[Record] = [{"k": "durable", "checkpoint": checkpoint_record(checkpoint)}]
        events: list[CoordinatorInstruction] = [Committed(checkpoint, "durable")]
        self._decide(now)
        end = self._conclude(now)
        events.append(Retain(self.durable_pins()))
        return Ready((*records, *end.records), (*events, *end.announce, Publish(self.view)))

    def durable_failed(
        self, token: Token, step: int, rank: int, reason: str, now: float
    ) -> Ready[CoordinatorInstruction]:
        """Abort the durable write of the step on all nodes because one shard failed. The next due step is selected."""
        pending = self._durable.pending
        if token != self.history.token or pending is None or pending.checkpoint.step != step:
            return Ready()
        aborted = GivenUp(pending.checkpoint, rank, reason)
        self._gave_up = bool(self._finishing) and pending.checkpoint == self._committed
        self._durable.pending = None
        self._changed()
        # A trainer may be waiting for a newer step, and commit nothing until that step is durable.
        if not self._finishing:
            self._decide(now)
        end = self._conclude(now)
        return Ready(end.records, (aborted, *end.announce, Publish(self.view)))

    def durable_pins(self) -> tuple[CheckpointId, ...]:
        """Return the checkpoints that retention must keep: the newest, the pending one, and the resume checkpoint.

        The resume checkpoint is kept until the current epoch commits its own step.
        """
        pending = self._durable.pending
        pins = {self.view.restored, self._durable.latest, pending.checkpoint if pending else None}
        return tuple(sorted(pin for pin in pins if pin is not None))

    def _decide(self, now: float) -> bool:
        """Select the newest committed step for a durable write if it is due. If True, the caller must publish the
        view.
        """
        candidate = self._durable.candidate(self._committed, self._answers_for_its_own)
        if candidate is None or not self._durable.start_if_due(candidate, now):
            return False
        self._changed()
        return True

    def _take_durable(self, report: Report, announce: list[CoordinatorInstruction]) -> tuple[Verdict, str]:
        checkpoint = self._about(report)
        if checkpoint == self._durable.latest:
            return Verdict.COMMITTED, ""
        pending = self._durable.pending
        if pending is None or pending.checkpoint != checkpoint:
            return Verdict.DEAD, "this step is not being made durable any more"
        if self._durable.add_report(report, self._world):
            announce += self._durable.manifest_requests(self._nodes)
        return Verdict.PENDING, ""

    # ------------------------------------------------------------ job completion

    def finish(self, token: Token, rank: int, step: int, now: float) -> Ready[CoordinatorInstruction]:
        """Record that a rank has finished. Once all have, the newest commit is persisted and the slots are released.

        Steps that can still be committed are awaited first. `JobFinished` is emitted now or later, and again if the
        call is
        repeated.

        Raises:
            Fenced: The token is stale.
        """
        self._check(token)
        self._finishing[rank] = step
        return self._conclude(now)

    def _conclude(self, now: float) -> Ready[CoordinatorInstruction]:
        """Finish the job if all ranks have finished and no work is in progress."""
        if not self._finishing or len(self._finishing) < self._world or self._durable.pending is not None:
            return Ready()
        if any(state.dead is None for state in self._steps.values()):
            return Ready()  # A rank holds a step that the other ranks may still complete.
        committed = self._committed
        if committed is not None and committed == self._durable.latest:
            return self._finished()
        if committed is None or committed.epoch != self.history.epoch or not self.policy.durable or self._gave_up:
            return Ready((), (Finished(committed or self.view.restored, "memory"),))
        self._durable.requested_step = committed.step
        return Ready((), (Publish(self.view),)) if self._decide(now) else Ready()

    def _finished(self) -> Ready[CoordinatorInstruction]:
        if self._finished_epoch == self.history.epoch:
            return Ready((), (Finished(self._durable.latest, "durable"),))
        self._finished_epoch = self.history.epoch
        self._changed()
        record: Record = {"k": "finished", "epoch": self._finished_epoch}
        return Ready((record,), (Finished(self._durable.latest, "durable"), Publish(self.view)))
