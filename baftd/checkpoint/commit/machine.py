"""The coordinator of one job: who may write, what is committed at which tier, what is dead, what becomes durable.

A state machine for many nodes. Nodes send `Report`, `Skipped` and `RestoredRank`, again and again until answered, in
any order; the coordinator answers with a `JobView`, which says everything at once. So lost, repeated and delayed
messages need no care of their own, and one that was wiped is rebuilt by the nodes joining and reporting again.

A memory commit of step s needs, under the head token, a verified shard of every rank, each in the memory of a node
whose incarnation is the one known to live now. It supersedes every older step. A step that some rank has passed
without holding it is dead at once. Durable work is decided at a memory commit, when every rank still holds the step,
and published in the same view that lets ranks free what is older: the step cannot slip away in between.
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
    """What a rank has said about itself: it has passed `passed`, and of the steps up to there holds `held`.

    Ranks train in step, so a job has few different ones: what is asked of all ranks is asked of these."""

    passed: int = -1
    held: frozenset[int] = frozenset()

    def missed(self, step: int) -> bool:
        """Whether the step is behind and not held: it never will be."""
        return step <= self.passed and step not in self.held


@dataclass
class _Group:
    """How many ranks have one standing, and one that had it."""

    rank: int
    count: int = 0


@dataclass
class _Step:
    """A step that may yet be committed. `first`: a rank whose part is there, and the plan that it was saved under."""

    first: tuple[int, bytes]
    memory: dict[int, Part] = field(default_factory=dict)
    replicas: dict[bytes, tuple[bytes, Part]] = field(default_factory=dict)
    """Set of ranges -> digest of its bytes, as the first rank has said that holds it."""
    dead: str | None = None


class JobCoordinator:
    """One job's coordinator. Times (`now`) are seconds of one monotonic clock and only compared with each other.

    `store` names this coordinator's memory: a new one, sorting after the last (`next_incarnation`), whenever what it
    knew beyond its records is gone. Nodes that see a new store report everything again.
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
        """Forget what belonged to the epoch before."""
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
        """The coordinator that wrote these records, as far as they reach: nodes must join and report again."""
        kept = list(records)
        self = cls(job, store=store, policy=policy, history=History.replay(kept), now=now)
        for record in kept:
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
        """Everything that must survive, as few records as possible."""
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
        """The only token that may write; None before the first epoch."""
        return self.history.token

    @property
    def committed(self) -> CheckpointId | None:
        """Newest checkpoint committed in memory on the line."""
        return self._committed

    @property
    def peer(self) -> CheckpointId | None:
        """Newest checkpoint on the line that other nodes hold copies of."""
        return self.history.valid(self._peer.latest_checkpoint)

    @property
    def durable(self) -> CheckpointId | None:
        """Newest durable checkpoint on the line."""
        return self._durable.latest

    @property
    def intact(self) -> bool:
        """Whether every node that the memory commit stands on still lives in that incarnation."""
        return self._intact

    @property
    def places(self) -> Mapping[int, tuple[str, str]]:
        """(node, incarnation) of each rank's shard of the memory commit."""
        return dict(self._committed_parts)

    @property
    def nodes(self) -> Mapping[str, str]:
        """Nodes that have joined and are not lost, with their incarnations."""
        return dict(self._nodes)

    @property
    def view(self) -> JobView:
        """All that nodes must know."""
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
        """A daemon has come (again). Its inventory teaches a coordinator that knows less.

        A newer incarnation withdraws the shards of the older one: that memory is gone.
        """
        known = self._nodes.get(node)
        if known is not None and newer_incarnation(known, incarnation):
            return Ready((), (Joined(node, incarnation, False, self.view),))
        announce: list[CoordinatorInstruction] = []
        records: tuple[Record, ...] = ()
        if known is not None and known != incarnation:
            announce += self._withdraw(node, known, f"node {node} has lost its memory")
            records = self._leaves(node, known).records  # the view follows below
        self._nodes[node] = incarnation
        if inventory is not None:
            records += self._learn(inventory, now)
        news = () if self._view is not None else (Publish(self.view),)
        return Ready(records, (*announce, Joined(node, incarnation, True, self.view), *news))

    def poll(self, node: str, incarnation: str) -> Ready[CoordinatorInstruction]:
        """A node asks how things stand (its heartbeat): the view, or that it must join again."""
        if self._nodes.get(node) == incarnation:
            return Ready((), (Joined(node, incarnation, True, self.view),))
        return Ready((), (NotJoined(node, incarnation),))

    def learn(self, inventory: Inventory, now: float) -> Ready[CoordinatorInstruction]:
        """What an inventory that is not a node's (a durable directory's manifests) proves to have been."""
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
        """The node does not answer any more (its lease is over). If it comes back it joins again."""
        if self._nodes.get(node) != incarnation:
            return Ready()
        del self._nodes[node]
        announce = self._withdraw(node, incarnation, f"node {node} is lost: {reason}")
        settled = self._leaves(node, incarnation)
        return Ready(settled.records, (*announce, *settled.announce))

    def _leaves(self, node: str, incarnation: str) -> Ready[CoordinatorInstruction]:
        """What a node that is gone had proposed counts no more."""
        return self._settle_cadence() if self._cadences.leave(node, incarnation) else Ready()

    def _withdraw(self, node: str, incarnation: str, reason: str) -> list[CoordinatorInstruction]:
        gone = (node, incarnation)
        self._peer.remove_node(node, incarnation)
        for step in self._steps.values():
            for rank in [r for r, part in step.memory.items() if (part.node, part.incarnation) == gone]:
                del step.memory[rank]
        for places in (self._loaded, self._brought):
            for rank in [r for r, place in places.items() if place == gone]:
                del places[rank]
        ranks = tuple(sorted(rank for rank, place in self._committed_parts.items() if place == gone))
        for rank in ranks:
            del self._committed_parts[rank]
        if self._committed is None or not ranks or not self._intact:
            return []
        self._intact = False
        return [Withdrawn(self._committed, ranks, reason)]

    # ------------------------------------------------------------ snapshot schedule

    def set_cadence(self, every: int) -> Ready[CoordinatorInstruction]:
        """Snapshot every `every` steps, without probes, from a step on that no rank has reached yet."""
        records = self._cadences.change(every, 0, self._newest_passed(), self.history.highest_step)
        if not records:
            return Ready()
        self._changed()
        return Ready(records, (Publish(self.view),))

    def propose(self, token: Token, incarnation: str, proposal: CadenceProposal) -> Ready[CoordinatorInstruction]:
        """A node says which cadence its ranks need; the longest of all live nodes becomes the job's.

        Saying it again changes nothing. Where the interval is fixed by the settings it is ignored. `NotJoined` for a
        node that is not known in this incarnation. Raises `Fenced` for an old token, `UsageError` for a cadence that
        makes no sense.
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
        """Ranks have gone on: a change of the cadence that had to wait may be due."""
        if not self._cadences.waits:
            return ()
        settled = self._settle_cadence()
        announce += settled.announce
        return settled.records

    def _newest_passed(self) -> int | None:
        """The newest step that any rank of this start has sealed or skipped; None: none has spoken."""
        return max((standing.passed for standing in self._standings), default=None)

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
        """What a start of the job would go on from. Changes nothing. See `plan_restore` for arguments and errors."""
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
        """Fix `plan` as what incarnation `incarnation` begins from, by compare-and-set on the epoch.

        Every older token is fenced by it. `baftd restore` opens an epoch of its own, under an incarnation that no
        process has: the next start then goes on from there. The same incarnation again changes nothing (its plan
        stands: `self.history.head.parent`). Raises `EpochConflict` when another was quicker.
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
        """A shard of the head's plan turned out to be bad at one place: plan again, then `reparent` if need be."""
        self._check(token)
        records = self.history.quarantine_source(bad)
        if not records:
            return Ready()
        return Ready(records, (Quarantined(bad.checkpoint, bad.reason, ((bad.rank, bad.node),)),))

    def reparent(self, token: Token, plan: RestorePlan) -> Ready[CoordinatorInstruction]:
        """Let the head begin from an older checkpoint than planned; only before it has made a step.

        Raises `Fenced` for an old token, `UsageError` when it has begun.
        """
        self._check(token)
        if self._ranks or self._committed is not None:
            raise UsageError(f"epoch {token.epoch} of job {self.job} has begun to train: its plan is fixed.")
        records = self.history.reparent(token, plan.checkpoint)
        if records:
            self._loaded.clear()
            self._brought.clear()
            self._durable.selected_step = plan.checkpoint.step if plan.checkpoint else 0
            self._durable.drop_abandoned()
            self._changed()
        return Ready(records, (Publish(self.view),))

    def quarantine(self, checkpoint: CheckpointId, reason: str) -> Ready[CoordinatorInstruction]:
        """The checkpoint failed verification: it is never offered again."""
        records = self.history.quarantine(checkpoint, reason)
        if not records:
            return Ready()
        if checkpoint == self._peer.in_progress:
            self._peer.in_progress = None
        self._changed()
        return Ready(records, (Quarantined(checkpoint, reason), Publish(self.view)))

    # ------------------------------------------------------------ messages from ranks

    def hear(self, said: Said, now: float) -> Ready[CoordinatorInstruction]:
        """A node says something of a rank. Answered with an `Answer`; whatever follows comes with it."""
        if isinstance(said, Report):
            return self.report(said, now)
        return self.skip(said, now) if isinstance(said, Skipped) else self.restored(said, now)

    def report(self, report: Report, now: float) -> Ready[CoordinatorInstruction]:
        """A shard is verified at a tier. Answered with an `Answer`; whatever follows comes with it."""
        shard = report.shard
        refusal = self._admit(report, shard.token, shard.rank, shard.world)
        if refusal is not None:
            return self._answer(report, refusal[0], refusal[1])
        records = list(self.history.see_step(shard.step))
        announce: list[CoordinatorInstruction] = self._hear(shard.rank, report.passed, report.held, "it was not kept")
        records += self._go_on(announce)
        more = False
        if report.tier == "memory":
            verdict, detail = self._take_memory(report, records, announce)
            more = self._choose_copy(now)
            more = self._decide(now) or more
        elif report.tier == "peer":
            verdict, detail = self._take_copy(report, records, announce, now)
        else:
            verdict, detail = self._take_durable(report, announce)
        settled = any(not isinstance(news, Publish) for news in announce)
        end = self._conclude(now) if settled else Ready[CoordinatorInstruction]()
        answer = self._answer(report, verdict, detail)
        news = self._news(announce or more)
        return Ready((*records, *end.records), (*announce, *answer.announce, *end.announce, *news))

    def skip(self, skipped: Skipped, now: float) -> Ready[CoordinatorInstruction]:
        """The rank has no snapshot of the step: it is dead for the whole job, at once."""
        refusal = self._admit(skipped, skipped.token, skipped.rank, None)
        records: tuple[Record, ...] = ()
        announce: list[CoordinatorInstruction] = []
        verdict, detail = refusal or (Verdict.DEAD, "")
        if refusal is None:
            announce = self._hear(skipped.rank, skipped.passed, skipped.held, skipped.reason)
            records = (*self.history.see_step(skipped.step), *self._go_on(announce))
        answer = Answer(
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
        events = (*announce, answer, *self._news(announce))
        end = self._conclude(now)
        return Ready((*records, *end.records), (*events, *end.announce))

    def restored(self, restored: RestoredRank, now: float) -> Ready[CoordinatorInstruction]:
        """A rank has loaded what the head epoch began from. When all have, and every shard of it lies in the memory of
        some node, that checkpoint is whole in memory again.

        Its shards are those of the ranks that saved it, however many ranks have loaded it. Where a rank has moved, the
        node that it has left may hold its shard, too: the one that it is on now answers for it."""
        head = self.history.head
        refusal = self._admit(restored, restored.token, restored.rank, None)
        announce: list[CoordinatorInstruction] = []
        if refusal is None and (head is None or head.parent != restored.checkpoint):
            refusal = (Verdict.REFUSED, f"epoch {restored.token.epoch} does not begin from {restored.checkpoint}")
        verdict, detail = refusal or (Verdict.PENDING, "")
        if refusal is None and self._committed not in (None, restored.checkpoint):
            verdict = Verdict.COMMITTED
        elif refusal is None:
            place, before = (restored.node, restored.incarnation), self._committed
            origin = self.history.find(restored.checkpoint.epoch)
            saved = origin.world if origin is not None else 0
            brought = self._brought if before is None else self._committed_parts  # a node that was away is back
            self._loaded[restored.rank] = place
            for rank in restored.held:
                at = brought.get(rank)
                if rank < saved and (rank == restored.rank or at is None or at != self._loaded.get(rank)):
                    brought[rank] = place
            whole = len(self._loaded) == self._world and len(brought) == saved > 0
            if before is not None:
                verdict, self._intact = Verdict.COMMITTED, self._intact or whole
            elif whole:
                verdict = Verdict.COMMITTED
                announce += self._commit(restored.checkpoint, dict(brought))
        answer = Answer(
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
        events = (*announce, answer, *self._news(announce))
        # All ranks may have finished before the resume checkpoint was committed.
        end = self._conclude(now) if announce else Ready[CoordinatorInstruction]()
        return Ready(end.records, (*events, *end.announce))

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
        """Why a message counts for nothing, or None."""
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
                f"epoch {token.epoch} of job {self.job} may write nothing: epoch {self.history.epoch} is open."
            )

    def _hear(self, rank: int, passed: int, held: tuple[int, ...], reason: str) -> list[CoordinatorInstruction]:
        """A rank has passed `passed` and holds only `held`: what it does not hold, and is not committed, is dead."""
        before = self._ranks.get(rank)
        known = before or Standing()
        if passed < known.passed:
            return []
        after = Standing(passed, frozenset(held) if passed > known.passed else known.held & frozenset(held))
        if after == before:
            return []
        self._move(rank, before, after)
        found: list[CoordinatorInstruction] = []
        for number, state in sorted(self._steps.items()):
            if state.dead is None and after.missed(number):
                state.dead = f"rank {rank}: {reason}"
                found.append(Dead(CheckpointId(self.history.epoch, number), rank, reason))
                self._changed()
            if state.dead is not None and not any(number in standing.held for standing in self._standings):
                del self._steps[number]
                self._changed()
        return found

    def _move(self, rank: int, before: Standing | None, after: Standing) -> None:
        self._ranks[rank] = after
        self._standings.setdefault(after, _Group(rank)).count += 1
        if before is not None:
            group = self._standings[before]
            group.count -= 1
            if not group.count:
                del self._standings[before]

    def _missed(self, step: int) -> int | None:
        """A rank that has passed `step` without holding it."""
        return min((group.rank for standing, group in self._standings.items() if standing.missed(step)), default=None)

    def _holds(self, rank: int, step: int) -> bool:
        return step in self._ranks[rank].held

    def _news(self, announce: Sequence[CoordinatorInstruction] | bool) -> tuple[CoordinatorInstruction, ...]:
        """Tell every node when something was decided; a report that only adds up is answered to its node alone."""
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
        before = state.memory.get(shard.rank)
        if before is not None and (before.shard.root_digest, before.shard.tree_digest) != (
            shard.root_digest,
            shard.tree_digest,
        ):
            reason = (
                f"two different shards claim rank {shard.rank} of step {shard.step}: "
                f"from node {before.node} and node {report.node}"
            )
            records += self._quarantine(checkpoint, reason, (before, part), announce)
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
        """Whether every part is verified. Those of nodes that are gone have been withdrawn."""
        return len(step.memory) == self._world

    def _disagreeing(self, step: _Step, part: Part) -> Part | None:
        """Another rank's part that holds the same ranges with other bytes."""
        for key, digest in part.shard.replicas:
            said, other = step.replicas.setdefault(key, (digest, part))
            if other.shard.rank == part.shard.rank:
                step.replicas[key] = (digest, part)
            elif said != digest:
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
        """Decide what has become due by time; repeat what has not been answered."""
        announce: list[CoordinatorInstruction] = []
        decided, copied = self._decide(now), self._choose_copy(now)
        if decided or copied:
            announce.append(Publish(self.view))
        announce += self._durable.manifest_requests(self._nodes)
        return Ready((), tuple(announce))

    def next_tick(self, now: float) -> float | None:
        """Seconds until `tick` may have something to do; None: not before the next report."""
        waits = (tier.due_in(self._committed, self._answers_for_its_own, now) for tier in (self._peer, self._durable))
        return min((wait for wait in waits if wait is not None), default=None)

    def _answers_for_its_own(self) -> bool:
        """Whether each rank has loaded its own shard of what the epoch began from, and holds it. Where ranks are
        others, no node can answer for its own."""
        return self._intact and self._committed_parts == self._loaded

    def _about(self, report: Report) -> CheckpointId:
        """Which checkpoint was copied or written: perhaps what the epoch began from, under the running token."""
        head = self.history.head
        return head.at(report.shard.step) if head is not None else report.shard.checkpoint

    # ------------------------------------------------------------ peer tier

    def copy_failed(
        self, token: Token, step: int, rank: int, reason: str, pause: float, now: float
    ) -> Ready[CoordinatorInstruction]:
        """A node finds no place for a copy: give the step up, everywhere. The next that is committed in `pause` seconds
        is tried."""
        checkpoint = self._peer.in_progress
        if token != self.history.token or checkpoint is None or checkpoint.step != step:
            return Ready()
        self._peer.abort(pause, now)
        self._changed()
        return Ready((), (GivenUp(checkpoint, rank, reason, "peer"), Publish(self.view)))

    def _choose_copy(self, now: float) -> bool:
        """Whether the newest committed step is to be copied from now on; if so it is published with the next view."""
        if self._committed is None or self._peer.due_in(self._committed, self._answers_for_its_own, now) != 0:
            return False
        self._peer.start(self._committed, now)
        self._changed()
        return True

    def _take_copy(
        self, report: Report, records: list[Record], announce: list[CoordinatorInstruction], now: float
    ) -> tuple[Verdict, str]:
        """A node says that the copies of a rank's shard are safe."""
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
        """Other nodes hold copies of this checkpoint."""
        self._peer.latest = copied
        self._changed()
        return copied_entry(copied)

    # ------------------------------------------------------------ durable tier

    def want_durable(self, token: Token, step: int, now: float) -> Ready[CoordinatorInstruction]:
        """Make the newest step committed in memory, at least `step`, durable as soon as possible.

        Raises `Fenced` for an old token, `UsageError` when no durable tier is on.
        """
        if not self.policy.durable:
            raise UsageError("no durable tier is on.", hint="Set durable_dir in baftd.toml.")
        self._check(token)
        head = self.history.head
        if self._durable.latest is not None and head is not None and self._durable.latest >= head.at(step):
            return Ready()
        self._durable.request(step)
        return Ready((), (Publish(self.view),)) if self._decide(now) else Ready()

    def manifest_written(self, checkpoint: CheckpointId, now: float) -> Ready[CoordinatorInstruction]:
        """The manifest is on disk: the checkpoint is durable. Saying it twice is harmless."""
        pending = self._durable.pending
        if pending is None or pending.checkpoint != checkpoint or not pending.complete:
            return Ready()
        self._durable.latest, self._durable.pending = checkpoint, None
        self._changed()
        records: list[Record] = [{"k": "durable", "checkpoint": checkpoint_record(checkpoint)}]
        announce: list[CoordinatorInstruction] = [Committed(checkpoint, "durable")]
        self._decide(now)
        more = self._conclude(now)
        announce.append(Retain(self.durable_pins()))
        return Ready((*records, *more.records), (*announce, *more.announce, Publish(self.view)))

    def durable_failed(
        self, token: Token, step: int, rank: int, reason: str, now: float
    ) -> Ready[CoordinatorInstruction]:
        """A part cannot be written: give the step up, everywhere. The next one that is due is taken."""
        pending = self._durable.pending
        if token != self.history.token or pending is None or pending.checkpoint.step != step:
            return Ready()
        given_up = GivenUp(pending.checkpoint, rank, reason)
        self._gave_up = bool(self._finishing) and pending.checkpoint == self._committed
        self._durable.pending = None
        self._changed()
        if not self._finishing:  # somebody may wait for a newer one, and commit nothing until it is durable
            self._decide(now)
        more = self._conclude(now)
        return Ready(more.records, (given_up, *more.announce, Publish(self.view)))

    def durable_pins(self) -> tuple[CheckpointId, ...]:
        """Checkpoints that retention must not delete: the one the head began from, until it has its own."""
        pending = self._durable.pending
        pins = {self.view.restored, self._durable.latest, pending.checkpoint if pending else None}
        return tuple(sorted(pin for pin in pins if pin is not None))

    def _decide(self, now: float) -> bool:
        """Whether the newest committed step is to become durable; if so it is published with the next view."""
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
        """The rank is done. When all are, the newest committed step becomes durable, then slots are free to go.

        Steps that may still be committed are waited for. `Finished` follows, at once or later; saying it again is
        answered again. Raises `Fenced` for an old token.
        """
        self._check(token)
        self._finishing[rank] = step
        return self._conclude(now)

    def _conclude(self, now: float) -> Ready[CoordinatorInstruction]:
        """End the job if all ranks have finished and nothing is under way any more."""
        if not self._finishing or len(self._finishing) < self._world or self._durable.pending is not None:
            return Ready()
        if any(state.dead is None for state in self._steps.values()):
            return Ready()  # some rank holds a step that the others may yet complete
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
