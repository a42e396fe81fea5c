"""The coordinator state machine of one job. It decides who may write and which steps are committed in each tier.

Nodes send `ShardReport`, `SkipReport` and `RestoreReport` in any order and repeat them until they are acknowledged. The
coordinator replies with a `JobView`, a full snapshot of its state. Lost, duplicated and delayed messages therefore need
no special handling, and a wiped coordinator is rebuilt by the nodes rejoining and reporting again.

A memory commit requires a verified shard of every rank under the current token, each held by the live instance of a
node. It supersedes all older steps. A step is aborted as soon as a rank has passed it without holding it, or if ranks
that share a deduplication plan saved it under different ones, which could leave ranges unsaved.

`PeerCommitTracker` and `DurableCommitTracker` select committed steps for the other two tiers. A new coordinator
continues its predecessor's durable write and replication, which the nodes name as they join. It selects what the first
node names, and drops it if a later one names something else: that node has seen the copy end, or not seen it begin, so
the others' results may be outdated. A node reports only after its join, so no copy completes unless all have named it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from baftd.checkpoint.commit.cadence import CadenceAgreement
from baftd.checkpoint.commit.durable import DurableCommitTracker
from baftd.checkpoint.commit.events import (
    ApplyRetention,
    CheckpointCommitted,
    CheckpointQuarantined,
    CommitPolicy,
    CommitWithdrawn,
    CoordinatorEvent,
    JobFinished,
    NodeJoined,
    NodeNotJoined,
    PublishView,
    ReportedShard,
    StepAborted,
    TierAborted,
)
from baftd.checkpoint.commit.peer import PeerCommitTracker
from baftd.checkpoint.model.cadence import CadenceProposal
from baftd.checkpoint.model.dedup_groups import job_plan
from baftd.checkpoint.model.history import BadSource, History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint, is_newer_incarnation
from baftd.checkpoint.model.metadata import RunningCopies, ShardInventory
from baftd.checkpoint.model.records import (
    Effects,
    Record,
    checkpoint_from_record,
    checkpoint_record,
    replicated_from_record,
    replicated_journal_entry,
)
from baftd.checkpoint.model.reports import (
    CoordinatorReply,
    RankMessage,
    RestoreReport,
    ShardReport,
    SkipReport,
    Verdict,
)
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.planner import RestoreOptions, RestorePlan, plan_restore
from baftd.errors import Fenced, UsageError

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["JobCoordinator"]


@dataclass(frozen=True)
class RankProgress:
    """A rank's reported progress: the newest step it has sealed or skipped (`passed`), and the steps it holds.

    Ranks train in lockstep, so a job has few distinct values. Queries over all ranks iterate over those values instead.
    """

    passed: int = -1
    held: frozenset[int] = frozenset()

    def missed(self, step: int) -> bool:
        """Return True if the rank has passed `step` without holding it, which is final."""
        return step <= self.passed and step not in self.held


@dataclass
class _ProgressGroup:
    """The number of ranks with the same progress, and one rank that had it."""

    rank: int
    count: int = 0


@dataclass
class _UncommittedStep:
    """An uncommitted step. `first` is the first rank that reported it, with its job-wide deduplication plan."""

    first: tuple[int, bytes]
    first_on_node: dict[str, tuple[int, bytes]] = field(default_factory=dict)
    """For each node, the first of its ranks that reported the step, and that rank's deduplication plan."""
    memory: dict[int, ReportedShard] = field(default_factory=dict)
    replicas: dict[bytes, tuple[bytes, ReportedShard]] = field(default_factory=dict)
    """For each set of replicated ranges, the digest from the first rank that reported it."""
    abort_reason: str | None = None


class JobCoordinator:
    """The coordinator of one job. Times (`now`) are seconds on one monotonic clock, and only differences matter.

    `store` identifies this coordinator instance. Whenever its unjournaled state is lost, the caller passes a new ID
    that sorts after the last one (`next_incarnation`). Nodes that see a new ID report everything again.
    """

    agreement_class: type[CadenceAgreement] = CadenceAgreement

    def __init__(
        self, job: str, *, store: str, policy: CommitPolicy, history: History | None = None, now: float = 0.0
    ) -> None:
        self.job = job
        self.store = store
        self.policy = policy
        self.history = history or History()
        self._cadences = self.agreement_class(policy.interval, fixed=policy.interval_fixed)
        self._finished_epoch = 0
        self._peer = PeerCommitTracker(self.history, policy, now)
        self._durable = DurableCommitTracker(self.history, policy, now)
        self._version = 0
        self._view: JobView | None = None
        self._nodes: dict[str, str] = {}
        self._begin_epoch(now)

    def _begin_epoch(self, now: float) -> None:
        """Discard the state of the previous epoch."""
        head = self.history.head
        self._world = head.world if head else 0
        self._cadences.begin_epoch(self.history.epoch)
        self._ranks: dict[int, RankProgress] = {}
        self._node_ranks: defaultdict[str, set[int]] = defaultdict(set)
        """For each node, the ranks whose shards it may hold."""
        self._last_skips: dict[int, SkipReport] = {}
        self._progress_groups: dict[RankProgress, _ProgressGroup] = {}
        self._steps: dict[int, _UncommittedStep] = {}
        self._loaded: dict[int, tuple[str, str]] = {}
        self._resume_shard_nodes: dict[int, tuple[str, str]] = {}
        self._committed: CheckpointId | None = None
        self._committed_shard_nodes: dict[int, tuple[str, str]] = {}
        self._intact = False
        self._holders_are_loaders: bool | None = None
        """Whether `_committed_shard_nodes` equals `_loaded` for the resume checkpoint, or None after a change."""
        self._finishing: dict[int, int] = {}
        self._final_write_failed = False
        self._may_continue = True
        """No node has named its `RunningCopies` yet."""
        self._peer.begin_epoch(now)
        self._durable.begin_epoch()
        self._invalidate_view()

    @classmethod
    def replay(
        cls, job: str, records: Iterable[Record], *, store: str, policy: CommitPolicy, now: float = 0.0
    ) -> JobCoordinator:
        """Rebuild a coordinator from its journal. Nodes must then rejoin and report again."""
        journal = list(records)
        self = cls(job, store=store, policy=policy, history=History.replay(journal), now=now)
        for record in journal:
            if record["k"] == "durable":
                checkpoint = checkpoint_from_record(record["checkpoint"])
                if checkpoint is not None and not self.history.is_abandoned(checkpoint):
                    self._durable.latest = checkpoint
            elif record["k"] == "copied":
                self._peer.latest = replicated_from_record(record["copied"])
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
            records.append(replicated_journal_entry(self._peer.latest))
        if self._finished_epoch:
            records.append({"k": "finished", "epoch": self._finished_epoch})
        return tuple(records)

    # ------------------------------------------------------------ queries

    @property
    def token(self) -> FencingToken | None:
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
    def is_intact(self) -> bool:
        """True if every node instance that holds a shard of the memory commit is still alive."""
        return self._intact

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
                lineage=self.history.lineage,
                committed=self._committed,
                durable=self._durable.latest,
                aborted=tuple(
                    sorted(s for s, step in self._steps.items() if step.abort_reason is not None and s > committed)
                ),
                persist=(self._durable.pending.checkpoint.step,) if self._durable.pending else (),
                persist_epoch=self._durable.pending.checkpoint.epoch if self._durable.pending else 0,
                quarantined=tuple(sorted(self.history.quarantined)),
                damaged_durable=self.history.damaged_durable,
                replicated=self.history.valid_replicated(self._peer.latest),
                replicating=self._peer.in_progress,
                left_out=self._peer.left_out,
                cadence=self._cadences.cadence,
                cadence_by=self._cadences.deciding_proposal,
                finished=self._finished_epoch == self.history.epoch > 0,
            )
        return self._view

    def _invalidate_view(self) -> None:
        self._view = None

    # ------------------------------------------------------------ membership

    def join(
        self, node: str, incarnation: str, inventory: ShardInventory | None, now: float
    ) -> Effects[CoordinatorEvent]:
        """Handle a node that joins or rejoins, and learn any history in its inventory that the coordinator lacks.

        A newer instance of a node withdraws the shards of the older one, whose memory is gone.
        """
        known = self._nodes.get(node)
        if known is not None and is_newer_incarnation(known, incarnation):
            return Effects((), (NodeJoined(node, incarnation, False, self.view),))
        events: list[CoordinatorEvent] = []
        records: tuple[Record, ...] = ()
        if known is not None and known != incarnation:
            events += self._withdraw(node, known, f"node {node} has lost its memory")
            records = self._drop_proposal(node, known).records  # The view is published below.
        self._nodes[node] = incarnation
        if inventory is not None:
            records += self._learn(inventory, now)
            if inventory.running is not None:
                self._continue_copies(inventory.running)
        publish = () if self._view is not None else (PublishView(self.view),)
        return Effects(records, (*events, NodeJoined(node, incarnation, True, self.view), *publish))

    def _continue_copies(self, running: RunningCopies) -> None:
        """Continue the copies that the first node names, for as long as the other nodes name the same."""
        if running.token != self.token or running.store == self.store or self._committed is not None:
            return
        if self._may_continue:
            self._may_continue = False
            changes = (self._durable.continue_write(running.persisting), self._peer.continue_round(running.replicating))
        else:
            changes = (self._durable.drop_unless(running.persisting), self._peer.drop_unless(running.replicating))
        if any(changes):
            self._invalidate_view()

    def poll(self, node: str, incarnation: str) -> Effects[CoordinatorEvent]:
        """Reply to a node's heartbeat with the current view, or with a request to rejoin."""
        if self._nodes.get(node) == incarnation:
            return Effects((), (NodeJoined(node, incarnation, True, self.view),))
        return Effects((), (NodeNotJoined(node, incarnation),))

    def learn(self, inventory: ShardInventory, now: float) -> Effects[CoordinatorEvent]:
        """Learn history from an inventory that is not a node's, such as the manifests in a durable directory."""
        records = self._learn(inventory, now)
        return Effects(records, (PublishView(self.view),) if records else ())

    def _learn(self, inventory: ShardInventory, now: float) -> tuple[Record, ...]:
        head = self.history.token
        records = list(self.history.merge(inventory.epochs))
        for checkpoint, reason in inventory.quarantined:
            records += self.history.quarantine(checkpoint, reason)
        records += self.history.observe_step(inventory.highest_step)
        if self.history.token != head:
            self._begin_epoch(now)
        elif records:
            self._durable.drop_abandoned()
            self._peer.drop_quarantined()
            self._invalidate_view()
        if inventory.copied is not None and inventory.copied.is_newer_than(self._peer.latest):
            records.append(self._record_replicated(inventory.copied))
        return tuple(records)

    def node_lost(self, node: str, incarnation: str, reason: str) -> Effects[CoordinatorEvent]:
        """Handle the expiry of a node's lease. The node must rejoin if it comes back."""
        if self._nodes.get(node) != incarnation:
            return Effects()
        del self._nodes[node]
        events = self._withdraw(node, incarnation, f"node {node} is lost: {reason}")
        update = self._drop_proposal(node, incarnation)
        return Effects(update.records, (*events, *update.actions))

    def _drop_proposal(self, node: str, incarnation: str) -> Effects[CoordinatorEvent]:
        """Discard the schedule proposal of a lost node instance."""
        return self._update_cadence() if self._cadences.remove_node(node, incarnation) else Effects()

    def _withdraw(self, node: str, incarnation: str, reason: str) -> list[CoordinatorEvent]:
        """Discard all shards and reports of a lost node instance."""
        lost = (node, incarnation)
        candidates = sorted(self._node_ranks.pop(node, ()))
        self._peer.remove_node(node, incarnation, candidates)
        self._holders_are_loaders = None
        for rank in candidates:
            for step in self._steps.values():
                part = step.memory.get(rank)
                if part is not None and (part.node, part.incarnation) == lost:
                    del step.memory[rank]
            for by_rank in (self._loaded, self._resume_shard_nodes):
                if by_rank.get(rank) == lost:
                    del by_rank[rank]
        ranks = tuple(rank for rank in candidates if self._committed_shard_nodes.get(rank) == lost)
        for rank in ranks:
            del self._committed_shard_nodes[rank]
        if self._committed is None or not ranks or not self._intact:
            return []
        self._intact = False
        return [CommitWithdrawn(self._committed, ranks, reason)]

    # ------------------------------------------------------------ snapshot schedule

    def set_cadence(self, every: int) -> Effects[CoordinatorEvent]:
        """Snapshot every `every` steps, without probe steps, starting at a step that no rank has reached yet."""
        records = self._cadences.change(every, 0, self._newest_passed(), self.history.highest_step)
        if not records:
            return Effects()
        self._invalidate_view()
        return Effects(records, (PublishView(self.view),))

    def propose(self, token: FencingToken, incarnation: str, proposal: CadenceProposal) -> Effects[CoordinatorEvent]:
        """Record the snapshot schedule that a node needs. The job uses the longest interval among live nodes.

        The call is idempotent, and is ignored if the settings fix the interval. An unknown node instance gets
        `NodeNotJoined`.

        Raises:
            Fenced: The token is stale.
            UsageError: The proposal is invalid.
        """
        proposal.validate()
        self._check_token(token)
        if self._nodes.get(proposal.node) != incarnation:
            return Effects((), (NodeNotJoined(proposal.node, incarnation),))
        return self._update_cadence() if self._cadences.propose(incarnation, proposal) else Effects()

    def _update_cadence(self) -> Effects[CoordinatorEvent]:
        records, changed = self._cadences.update(self._newest_passed(), self.history.highest_step)
        if changed:
            self._invalidate_view()
        return Effects(records, (PublishView(self.view),) if changed else ())

    def _apply_deferred_cadence(self, events: list[CoordinatorEvent]) -> tuple[Record, ...]:
        """Apply a deferred schedule change, which may be possible now that ranks have advanced."""
        if not self._cadences.has_deferred_change:
            return ()
        update = self._update_cadence()
        events += update.actions
        return update.records

    def _newest_passed(self) -> int | None:
        """Return the newest step that any rank of this attempt has passed, or None if none has reported.

        Ranks report the replicas and durable shards of the resumed step before they have any progress of their own.
        """
        head = self.history.head
        resumed = head.parent.step if head is not None and head.parent is not None else 0
        return max((max(progress.passed, resumed) for progress in self._progress_groups), default=None)

    # ------------------------------------------------------------ restore

    def plan(self, inventories: Sequence[ShardInventory], **options: Unpack[RestoreOptions]) -> RestorePlan:
        """Return the plan that a new attempt would resume from, without changing any state. See `plan_restore`."""
        return plan_restore(self.history, inventories, **options)

    def open_epoch(
        self, incarnation: str, plan: RestorePlan, *, world: int, expected: int, now: float
    ) -> Effects[CoordinatorEvent]:
        """Open an epoch for the attempt `incarnation` that resumes from `plan`, by compare-and-set on the epoch number.

        This fences all older tokens. `baftd restore` opens an epoch under an attempt ID that no process has, and the
        next attempt resumes from that epoch. Repeating the call changes nothing: the first plan stays
        (`history.head.parent`).

        Raises:
            EpochConflict: Another caller opened an epoch first.
        """
        head = self.history.head
        if head is not None and head.token.incarnation == incarnation and head.world == world:
            return Effects((), (PublishView(self.view),))
        token = FencingToken(expected + 1, incarnation)
        records = list(self.history.observe_step(plan.highest_step))
        records += self.history.open_epoch(
            token, world=world, parent=plan.checkpoint, expected=expected, rollback=plan.rollback
        )
        if plan.is_durable and plan.checkpoint is not None and plan.checkpoint != self._durable.latest:
            self._durable.latest = plan.checkpoint
            records.append({"k": "durable", "checkpoint": checkpoint_record(plan.checkpoint)})
        self._begin_epoch(now)
        return Effects(tuple(records), (PublishView(self.view),))

    def source_failed(self, token: FencingToken, bad: BadSource) -> Effects[CoordinatorEvent]:
        """Quarantine one source of a shard in the restore plan. The caller then plans again and may call `reparent`."""
        self._check_token(token)
        records = self.history.quarantine_source(bad)
        if not records:
            return Effects()
        event = CheckpointQuarantined(bad.checkpoint, bad.reason, ((bad.rank, bad.node),))
        return Effects(records, (event, *self._publish_damage(bad)))

    def source_verified(self, bad: BadSource) -> Effects[CoordinatorEvent]:
        """Lift the quarantine of one source of a shard."""
        records = self.history.lift_source(bad)
        if not records:
            return Effects()
        return Effects(records, self._publish_damage(bad))

    def _publish_damage(self, changed: BadSource) -> tuple[CoordinatorEvent, ...]:
        """Return a new view if the change of a source's quarantine can show in it."""
        if changed.tier != "durable":
            return ()
        self._invalidate_view()
        return (PublishView(self.view),)

    def reparent(self, token: FencingToken, plan: RestorePlan) -> Effects[CoordinatorEvent]:
        """Make the current epoch resume from an older checkpoint than planned.

        Raises:
            Fenced: The token is stale.
            UsageError: The epoch has already started training.
        """
        self._check_token(token)
        if self._ranks or self._committed is not None:
            raise UsageError(
                f"cannot change the restore plan: fencing epoch {token.epoch} of job {self.job} has "
                "already started training."
            )
        records = self.history.reparent(token, plan.checkpoint)
        if records:
            self._loaded.clear()
            self._resume_shard_nodes.clear()
            self._durable.selected_step = plan.checkpoint.step if plan.checkpoint else 0
            self._durable.drop_abandoned()
            self._invalidate_view()
        return Effects(records, (PublishView(self.view),))

    # ------------------------------------------------------------ messages from ranks

    def handle(self, message: RankMessage, now: float) -> Effects[CoordinatorEvent]:
        """Dispatch a node's message about a rank. The effects include a `CoordinatorReply`."""
        if isinstance(message, ShardReport):
            return self.report(message, now)
        return self.skip(message, now) if isinstance(message, SkipReport) else self.restored(message, now)

    def report(self, report: ShardReport, now: float) -> Effects[CoordinatorEvent]:
        """Handle a report that a shard is verified in a tier. The effects include a `CoordinatorReply`."""
        shard = report.shard
        refusal = self._validate_message(report, shard.token, shard.rank, shard.world)
        if refusal is not None:
            return self._reply(report, refusal[0], refusal[1])
        self._node_ranks[report.node].add(shard.rank)
        records = list(self.history.observe_step(shard.step))
        events: list[CoordinatorEvent] = self._update_progress(
            shard.rank, report.passed, report.held, "the snapshot was discarded"
        )
        records += self._apply_deferred_cadence(events)
        selected = False
        if report.tier == "memory":
            verdict, detail = self._on_memory_report(report, records, events)
            selected = self._select_for_replication(now)
            selected = self._select_for_persist(now) or selected
        elif report.tier == "peer":
            verdict, detail = self._on_peer_report(report, records, events, now)
        else:
            verdict, detail = self._on_durable_report(report, events)
        has_decision = any(not isinstance(event, PublishView) for event in events)
        end = self._finish_if_done(now) if has_decision else Effects[CoordinatorEvent]()
        reply = self._reply(report, verdict, detail)
        publish = self._publish_if(events or selected)
        return Effects((*records, *end.records), (*events, *reply.actions, *end.actions, *publish))

    def skip(self, skipped: SkipReport, now: float) -> Effects[CoordinatorEvent]:
        """Handle a skipped snapshot, which immediately aborts the step for the whole job."""
        refusal = self._validate_message(skipped, skipped.token, skipped.rank, None)
        records: tuple[Record, ...] = ()
        events: list[CoordinatorEvent] = []
        verdict, detail = refusal or (Verdict.DEAD, "")
        if refusal is None:
            if skipped.step:
                self._last_skips[skipped.rank] = skipped
            events = self._update_progress(skipped.rank, skipped.passed, skipped.held, skipped.reason)
            events += self._abort_unreported(skipped)
            records = (*self.history.observe_step(skipped.step), *self._apply_deferred_cadence(events))
        reply = CoordinatorReply(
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
        actions = (*events, reply, *self._publish_if(events))
        end = self._finish_if_done(now)
        return Effects((*records, *end.records), (*actions, *end.actions))

    def restored(self, restored: RestoreReport, now: float) -> Effects[CoordinatorEvent]:
        """Handle a report that a rank has loaded the resume checkpoint.

        The checkpoint is committed in memory again once all ranks have loaded it and each of its shards is in some
        node's memory. Its shards are those of the ranks that saved it, regardless of how many ranks load it. If a rank
        has moved, its previous node may also hold its shard, but the current node is responsible for it.
        """
        head = self.history.head
        refusal = self._validate_message(restored, restored.token, restored.rank, None)
        events: list[CoordinatorEvent] = []
        if refusal is None and (head is None or head.parent != restored.checkpoint):
            refusal = (
                Verdict.REFUSED,
                f"fencing epoch {restored.token.epoch} does not resume from {restored.checkpoint}",
            )
        verdict, detail = refusal or (Verdict.PENDING, "")
        if refusal is None and self._committed not in (None, restored.checkpoint):
            verdict = Verdict.COMMITTED
        elif refusal is None:
            reporter, committed = (restored.node, restored.incarnation), self._committed
            origin = self.history.find(restored.checkpoint.epoch)
            saved_world = origin.world if origin is not None else 0
            # If it is committed already, a node that was unreachable has come back.
            holders = self._resume_shard_nodes if committed is None else self._committed_shard_nodes
            self._loaded[restored.rank] = reporter
            self._node_ranks[restored.node].update((restored.rank, *restored.held))
            self._holders_are_loaders = None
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
        reply = CoordinatorReply(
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
        actions = (*events, reply, *self._publish_if(events))
        # All ranks may have finished before the resume checkpoint was committed.
        end = self._finish_if_done(now) if events else Effects[CoordinatorEvent]()
        return Effects(end.records, (*actions, *end.actions))

    def _reply(self, report: ShardReport, verdict: Verdict, detail: str) -> Effects[CoordinatorEvent]:
        shard = report.shard
        return Effects(
            (),
            (
                CoordinatorReply(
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

    def _validate_message(
        self, message: ShardReport | SkipReport | RestoreReport, token: FencingToken, rank: int, world: int | None
    ) -> tuple[Verdict, str] | None:
        """Return the verdict and reason for rejecting a message, or None if it is valid."""
        node, incarnation = message.node, message.incarnation
        if message.store != self.store:
            return Verdict.UNKNOWN, "the report was sent to another coordinator instance"
        head = self.history.token
        if head is None or token.epoch > head.epoch:
            return Verdict.UNKNOWN, f"fencing epoch {token.epoch} is not known here"
        known = self._nodes.get(node)
        if known is None or is_newer_incarnation(incarnation, known):
            return Verdict.UNKNOWN, f"node {node} has not joined"
        if known != incarnation:
            return Verdict.STALE_NODE, f"node {node} has joined with a newer instance ID"
        if token != head:
            return Verdict.FENCED, f"fencing epoch {head.epoch} has taken over"
        if not 0 <= rank < self._world or (world is not None and world != self._world):
            of = "" if world is None else f" of {world}"
            return Verdict.REFUSED, f"rank {rank}{of} does not belong to a world of {self._world}"
        return None

    def _check_token(self, token: FencingToken) -> None:
        if token != self.history.token:
            raise Fenced(
                f"fencing epoch {token.epoch} of job {self.job} is fenced and cannot write: the current one is "
                f"{self.history.epoch}."
            )

    def _update_progress(self, rank: int, passed: int, held: tuple[int, ...], reason: str) -> list[CoordinatorEvent]:
        """Record a rank's progress, and abort the uncommitted steps up to `passed` that are not in `held`."""
        before = self._ranks.get(rank)
        known = before or RankProgress()
        if passed < known.passed:
            return []
        after = RankProgress(passed, frozenset(held) if passed > known.passed else known.held & frozenset(held))
        if after == before:
            return []
        self._regroup(rank, before, after)
        events: list[CoordinatorEvent] = []
        for number, state in sorted(self._steps.items()):
            if state.abort_reason is None and after.missed(number):
                state.abort_reason = f"rank {rank}: {reason}"
                events.append(StepAborted(CheckpointId(self.history.epoch, number), rank, reason))
                self._invalidate_view()
            if state.abort_reason is not None and not any(
                number in progress.held for progress in self._progress_groups
            ):
                del self._steps[number]
                self._invalidate_view()
        return events

    def _abort_unreported(self, skipped: SkipReport) -> list[CoordinatorEvent]:
        """Abort the rank's newest step if one rank holds it and another has missed it, before any shard is reported."""
        step, checkpoint = skipped.passed, CheckpointId(self.history.epoch, skipped.passed)
        if step in self._steps or (self._committed is not None and checkpoint <= self._committed):
            return []
        rank = self._rank_that_missed(step)
        if rank is None or not any(step in progress.held for progress in self._progress_groups):
            return []
        rank = rank if step in skipped.held else skipped.rank
        reason = self._why_missed(rank, step)
        self._steps[step] = _UncommittedStep((rank, b""), abort_reason=f"rank {rank}: {reason}")
        self._invalidate_view()
        return [StepAborted(checkpoint, rank, reason)]

    def _why_missed(self, rank: int, step: int) -> str:
        """Return why a rank has passed `step` without holding it. A skip usually arrives before any shard."""
        skip, unknown = self._last_skips.get(rank), "the rank passed this step without a snapshot"
        if skip is None or skip.step < step:
            return unknown
        return skip.reason if skip.step == step else f"{unknown}, and skipped step {skip.step}: {skip.reason}"

    def _regroup(self, rank: int, before: RankProgress | None, after: RankProgress) -> None:
        self._ranks[rank] = after
        self._progress_groups.setdefault(after, _ProgressGroup(rank)).count += 1
        if before is not None:
            group = self._progress_groups[before]
            group.count -= 1
            if not group.count:
                del self._progress_groups[before]

    def _rank_that_missed(self, step: int) -> int | None:
        """Return a rank that has passed `step` without holding it, if any."""
        return min(
            (group.rank for progress, group in self._progress_groups.items() if progress.missed(step)), default=None
        )

    def _holds(self, rank: int, step: int) -> bool:
        return step in self._ranks[rank].held

    def _publish_if(self, events: Sequence[CoordinatorEvent] | bool) -> tuple[CoordinatorEvent, ...]:
        """Publish the view to all nodes if a decision was made. Otherwise only the reporting node gets a reply."""
        return (PublishView(self.view),) if events else ()

    # ------------------------------------------------------------ memory tier

    def _on_memory_report(
        self, report: ShardReport, records: list[Record], events: list[CoordinatorEvent]
    ) -> tuple[Verdict, str]:
        shard, epoch = report.shard, self.history.epoch
        checkpoint = shard.checkpoint
        if checkpoint in self.history.quarantined:
            return Verdict.QUARANTINED, self.history.quarantined[checkpoint]
        part = ReportedShard(shard, report.node, report.incarnation)
        if self._committed is not None and self._committed.epoch == epoch and shard.step <= self._committed.step:
            if shard.step < self._committed.step:
                return Verdict.DEAD, f"step {self._committed.step} is committed"
            self._committed_shard_nodes[shard.rank] = (report.node, report.incarnation)
            self._intact = len(self._committed_shard_nodes) == self._world
            return Verdict.COMMITTED, ""
        if not self._holds(shard.rank, shard.step):
            return Verdict.DEAD, "the rank no longer holds this step"
        state = self._steps.get(shard.step)
        if state is None:
            missed = self._rank_that_missed(shard.step)
            state = self._steps[shard.step] = _UncommittedStep((shard.rank, job_plan(shard.plan)))
            if missed is not None:
                reason = self._why_missed(missed, shard.step)
                state.abort_reason = f"rank {missed}: {reason}"
                events.append(StepAborted(checkpoint, missed, reason))
            self._invalidate_view()
        if state.abort_reason is not None:
            return Verdict.DEAD, state.abort_reason
        previous = state.memory.get(shard.rank)
        if previous is not None and (previous.shard.root_digest, previous.shard.tree_digest) != (
            shard.root_digest,
            shard.tree_digest,
        ):
            reason = (
                f"two different shards claim rank {shard.rank} of step {shard.step}: "
                f"from node {previous.node} and node {report.node}"
            )
            records += self._quarantine(checkpoint, reason, (previous, part), events)
            return Verdict.QUARANTINED, reason
        state.memory[shard.rank] = part
        first, plan = state.first
        if job_plan(shard.plan) == plan:
            first, plan = state.first_on_node.setdefault(report.node, (shard.rank, shard.plan))
        if shard.plan != plan:
            state.abort_reason = f"ranks {first} and {shard.rank} saved it under different plans"
            events.append(StepAborted(checkpoint, shard.rank, state.abort_reason))
            self._invalidate_view()
            return Verdict.DEAD, state.abort_reason
        differing = self._find_mismatched_replica(state, part)
        if differing is not None:
            reason = (
                f"replicas of step {shard.step} differ: rank {differing.shard.rank} on node {differing.node} and "
                f"rank {shard.rank} on node {report.node} hold the same ranges with different bytes"
            )
            records += self._quarantine(checkpoint, reason, (differing, part), events)
            return Verdict.QUARANTINED, reason
        if not self._is_complete(state):
            return Verdict.PENDING, ""
        events += self._commit(checkpoint, {r: (p.node, p.incarnation) for r, p in state.memory.items()})
        return Verdict.COMMITTED, ""

    def _is_complete(self, step: _UncommittedStep) -> bool:
        """Return True if all shards are verified. Those on lost nodes have already been withdrawn."""
        return len(step.memory) == self._world

    def _find_mismatched_replica(self, step: _UncommittedStep, part: ReportedShard) -> ReportedShard | None:
        """Return another rank's shard that has different bytes for the same ranges, if any."""
        for key, digest in part.shard.replicas:
            expected, other = step.replicas.setdefault(key, (digest, part))
            if other.shard.rank == part.shard.rank:
                step.replicas[key] = (digest, part)
            elif expected != digest:
                return other
        return None

    def _commit(self, checkpoint: CheckpointId, shard_nodes: dict[int, tuple[str, str]]) -> list[CoordinatorEvent]:
        self._committed = checkpoint
        self._committed_shard_nodes = shard_nodes
        self._intact = True
        if checkpoint.epoch == self.history.epoch:
            self._steps = {number: state for number, state in self._steps.items() if number > checkpoint.step}
        else:
            self._select_for_replication(self._peer.retry_at)
        self._invalidate_view()
        return [CheckpointCommitted(checkpoint, "memory")]

    def _quarantine(
        self,
        checkpoint: CheckpointId,
        reason: str,
        parts: tuple[ReportedShard, ...],
        events: list[CoordinatorEvent],
    ) -> tuple[Record, ...]:
        records = self.history.quarantine(checkpoint, reason)
        self._steps.pop(checkpoint.step, None)
        self._peer.drop_quarantined()
        events.append(CheckpointQuarantined(checkpoint, reason, tuple((p.shard.rank, p.node) for p in parts)))
        self._invalidate_view()
        return records

    # ------------------------------------------------------------ scheduling of the peer and durable tiers

    def tick(self, now: float) -> Effects[CoordinatorEvent]:
        """Start replication and durable writes whose timers have expired, and repeat an unanswered manifest request."""
        events: list[CoordinatorEvent] = []
        persisting, replicating = self._select_for_persist(now), self._select_for_replication(now)
        if persisting or replicating:
            events.append(PublishView(self.view))
        events += self._durable.manifest_requests(self._nodes)
        return Effects((), tuple(events))

    def next_tick(self, now: float) -> float | None:
        """Return the seconds until `tick` may have work, or None if it has none before the next report."""
        waits = (self._replication_due_in(now), self._durable.due_in(self._committed, self._ranks_own_shards, now))
        return min((wait for wait in waits if wait is not None), default=None)

    def _ranks_own_shards(self) -> bool:
        """Return True if each rank's node holds that rank's own shard of the resume checkpoint.

        This is false after resharding. No node can then replicate or persist that checkpoint for its own ranks.
        """
        if self._holders_are_loaders is None:
            self._holders_are_loaders = self._committed_shard_nodes == self._loaded
        return self._intact and self._holders_are_loaders

    def _checkpoint_of(self, report: ShardReport) -> CheckpointId:
        """Return the checkpoint that was replicated or persisted.

        It may be the resume checkpoint, under the current token.
        """
        head = self.history.head
        return head.checkpoint_at(report.shard.step) if head is not None else report.shard.checkpoint

    # ------------------------------------------------------------ peer tier

    def replicate_now(self, token: FencingToken, instead_of: int, now: float) -> Effects[CoordinatorEvent]:
        """Replicate the newest step regardless of the spacing, and drop a round of the older step `instead_of`."""
        if (
            token != self.history.token
            or self._committed is None
            or not self._peer.expedite(self._committed, instead_of)
        ):
            return Effects()
        return Effects((), (PublishView(self.view),)) if self._select_for_replication(now) else Effects()

    def copy_failed(
        self, token: FencingToken, step: int, rank: int, reason: str, pause: float, now: float
    ) -> Effects[CoordinatorEvent]:
        """Abort replication of the step on all nodes. The next attempt to replicate waits for `pause` seconds."""
        checkpoint = self._peer.in_progress
        if token != self.history.token or checkpoint is None or checkpoint.step != step:
            return Effects()
        self._peer.abort(pause, now)
        self._invalidate_view()
        return Effects((), (TierAborted(checkpoint, rank, reason, "peer"), PublishView(self.view)))

    def _replication_due_in(self, now: float) -> float | None:
        return self._peer.due_in(self._committed, self._ranks_own_shards, now, intact=self._intact)

    def _select_for_replication(self, now: float) -> bool:
        """Select the newest committed step for replication if it is due. If True, the caller must publish the view."""
        if self._committed is None:
            return False
        self._peer.observe(self._committed, now)
        if self._replication_due_in(now) != 0:
            return False
        self._peer.start(self._committed, now)
        if self._committed.epoch == self.history.epoch:
            self._select_for_persist(now, early=True)
        self._invalidate_view()
        return True

    def _on_peer_report(
        self, report: ShardReport, records: list[Record], events: list[CoordinatorEvent], now: float
    ) -> tuple[Verdict, str]:
        """Handle a report that a rank's shard is replicated."""
        checkpoint = self._checkpoint_of(report)
        if checkpoint != self._peer.in_progress:
            if checkpoint == self._peer.latest_checkpoint:
                return Verdict.COMMITTED, ""
            return Verdict.DEAD, "this step is no longer being replicated"
        if not self._peer.add_report(report, self._world):
            return Verdict.PENDING, ""
        records.append(self._record_replicated(ReplicatedCheckpoint(checkpoint, self.history.epoch)))
        events.append(CheckpointCommitted(checkpoint, "peer"))
        self._select_for_replication(now)
        return Verdict.COMMITTED, ""

    def _record_replicated(self, replicated: ReplicatedCheckpoint) -> Record:
        """Record that a checkpoint is fully replicated and return its journal record."""
        self._peer.latest = replicated
        self._invalidate_view()
        return replicated_journal_entry(replicated)

    # ------------------------------------------------------------ durable tier

    def want_durable(
        self, token: FencingToken, step: int, now: float, *, replace: bool = False
    ) -> Effects[CoordinatorEvent]:
        """Request that the newest committed step be persisted as soon as it is at least `step`.

        Raises:
            Fenced: The token is stale.
            UsageError: No durable tier is configured.
        """
        if not self.policy.durable:
            raise UsageError("no durable tier is configured.", hint="Set durable_dir in baftd.toml.")
        self._check_token(token)
        head = self.history.head
        if self._durable.latest is not None and head is not None and self._durable.latest >= head.checkpoint_at(step):
            return Effects()
        self._durable.request(step, replacement=self._committed if replace else None)
        return Effects((), (PublishView(self.view),)) if self._select_for_persist(now) else Effects()

    def want_older(
        self, token: FencingToken, checkpoint: CheckpointId, now: float, *, is_optional: bool = False
    ) -> Effects[CoordinatorEvent]:
        """Request that exactly this checkpoint be persisted next, even if it is superseded. See `WantOlder`.

        Raises:
            Fenced: The token is stale.
        """
        self._check_token(token)
        if not self.policy.durable:
            return Effects()
        self._durable.request_older(checkpoint, is_optional=is_optional)
        return Effects((), (PublishView(self.view),)) if self._select_for_persist(now) else Effects()

    def manifest_written(self, checkpoint: CheckpointId, now: float) -> Effects[CoordinatorEvent]:
        """Mark the checkpoint durable now that its manifest is stored. The call is idempotent.

        It is the pending checkpoint, or else the epoch's parent, which was written in place before any rank loaded it.
        """
        pending, head = self._durable.pending, self.history.head
        is_pending = pending is not None and pending.checkpoint == checkpoint and pending.complete
        is_unloaded_parent = head is not None and head.parent == checkpoint and self._committed is None
        if is_unloaded_parent and checkpoint != self._durable.latest:
            self._durable.requested_step = None
        elif not is_pending:
            return Effects()
        latest = max(checkpoint, self._durable.latest or checkpoint) if is_pending else checkpoint
        self._durable.latest, self._durable.pending = latest, None
        self._invalidate_view()
        records: list[Record] = [{"k": "durable", "checkpoint": checkpoint_record(latest)}]
        events: list[CoordinatorEvent] = [CheckpointCommitted(checkpoint, "durable")]
        self._select_for_persist(now)
        end = self._finish_if_done(now)
        events.append(ApplyRetention(self.durable_pins()))
        return Effects((*records, *end.records), (*events, *end.actions, PublishView(self.view)))

    def durable_failed(
        self, token: FencingToken, step: int, rank: int, reason: str, now: float
    ) -> Effects[CoordinatorEvent]:
        """Abort the durable write of the step on all nodes because one shard failed. The next due step is selected."""
        pending = self._durable.pending
        if token != self.history.token or pending is None or pending.checkpoint.step != step:
            return Effects()
        is_expected = pending.is_optional and not pending.complete
        aborted = () if is_expected else (TierAborted(pending.checkpoint, rank, reason),)
        self._final_write_failed = bool(self._finishing) and pending.checkpoint == self._committed
        self._durable.pending = None
        self._invalidate_view()
        # A trainer may be waiting for a newer step, and commit nothing until that step is durable.
        if not self._finishing:
            self._select_for_persist(now)
        end = self._finish_if_done(now)
        return Effects(end.records, (*aborted, *end.actions, PublishView(self.view)))

    def durable_pins(self) -> tuple[CheckpointId, ...]:
        """Return the checkpoints that retention must keep: the newest, the pending one, and the resume checkpoint.

        The resume checkpoint is kept until the current epoch commits its own step.
        """
        pending = self._durable.pending
        pins = {self.view.restored, self._durable.latest, pending.checkpoint if pending else None}
        return tuple(sorted(pin for pin in pins if pin is not None))

    def _select_for_persist(self, now: float, *, early: bool = False) -> bool:
        """Select the newest committed step for a durable write if it is due.

        If True, the caller must publish the view.
        """
        if not self._durable.start_older():
            candidate = self._durable.candidate(self._committed, self._ranks_own_shards)
            if candidate is None or not self._durable.start_if_due(candidate, now, early=early):
                return False
        self._invalidate_view()
        return True

    def _on_durable_report(self, report: ShardReport, events: list[CoordinatorEvent]) -> tuple[Verdict, str]:
        pending = self._durable.pending
        checkpoint = self._checkpoint_of(report)
        if pending is not None and pending.checkpoint.step == checkpoint.step:  # It may precede the resume checkpoint.
            checkpoint = pending.checkpoint
        if checkpoint == self._durable.latest:
            return Verdict.COMMITTED, ""
        if pending is None or pending.checkpoint != checkpoint:
            return Verdict.DEAD, "this step is no longer being persisted"
        if self._durable.add_report(report, self._world):
            events += self._durable.manifest_requests(self._nodes)
        return Verdict.PENDING, ""

    # ------------------------------------------------------------ job completion

    def finish(self, token: FencingToken, rank: int, step: int, now: float) -> Effects[CoordinatorEvent]:
        """Record that a rank has finished. Once all have, the newest commit is persisted and the slots are released.

        Steps that can still be committed are awaited first. `JobFinished` is emitted now or later, and again if the
        call is repeated.

        Raises:
            Fenced: The token is stale.
        """
        self._check_token(token)
        self._finishing[rank] = step
        return self._finish_if_done(now)

    def _finish_if_done(self, now: float) -> Effects[CoordinatorEvent]:
        """Finish the job if all ranks have finished and no work is in progress."""
        if not self._finishing or len(self._finishing) < self._world or self._durable.pending is not None:
            return Effects()
        if any(state.abort_reason is None for state in self._steps.values()):
            return Effects()  # A rank holds a step that the other ranks may still complete.
        committed = self._committed
        is_committed_durable = committed is not None and committed == self._durable.latest
        if is_committed_durable or self._ends_at_durable_parent():
            return self._mark_finished()
        if (
            committed is None
            or committed.epoch != self.history.epoch
            or not self.policy.durable
            or self._final_write_failed
        ):
            return Effects((), (JobFinished(committed or self.view.restored, "memory"),))
        self._durable.requested_step = committed.step
        return Effects((), (PublishView(self.view),)) if self._select_for_persist(now) else Effects()

    def _ends_at_durable_parent(self) -> bool:
        """Return True if no rank has trained since a durable checkpoint was resharded, which commits nothing."""
        parent = self.view.restored
        if self._committed is not None or parent is None or parent != self._durable.latest:
            return False
        return max(self._finishing.values()) <= parent.step

    def _mark_finished(self) -> Effects[CoordinatorEvent]:
        if self._finished_epoch == self.history.epoch:
            return Effects((), (JobFinished(self._durable.latest, "durable"),))
        self._finished_epoch = self.history.epoch
        self._invalidate_view()
        record: Record = {"k": "finished", "epoch": self._finished_epoch}
        return Effects((record,), (JobFinished(self._durable.latest, "durable"), PublishView(self.view)))
