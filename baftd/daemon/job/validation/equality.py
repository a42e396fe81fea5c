"""Measure whether the replicas of a job's tensors are equal, and act on what `EqualityState` decides.

Full copies are compared by their digests (`replica_digests.py`). A deduplicated tensor has only one copy, so its
holders leave fingerprints in their slots. They are compared when the node's last shard of a step arrives, and that
shard is dropped if they differ. The step can then be neither committed nor restored.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from baftd.checkpoint.commit.events import CheckpointCommitted, CheckpointQuarantined
from baftd.checkpoint.health.equality import Difference, EqualityState, describe_per_rank, find_difference
from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardMetadata
from baftd.checkpoint.model.records import Effects, Record
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import NodeCommand
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.planning.node_dedup import DedupPlan
from baftd.checkpoint.serialization.fingerprints import Fingerprints
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.daemon.job.validation.replica_digests import RECENT_SHARDS, ReplicaDigests
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.daemon.slots.files import SlotFiles
from baftd.daemon.slots.verify_slot import read_fingerprints
from baftd.errors import BaftError, Unreachable
from baftd.storage.base.recovery import divergence_tag
from baftd.telemetry.log import Logger
from baftd.wire.messages import ErrorReply, Reply
from baftd.wire.messages.equality import Comparison, DeclaredFingerprints, DigestQuery, DigestReport, PerRankState


class _Job(Protocol):
    """The parts of `LocalJob` that the monitor uses."""

    name: str
    context: DaemonContext
    clients: ClientTable
    machine: NodeStateMachine
    files: SlotFiles
    layouts: dict[int, Record]
    log: Logger
    closed: bool

    @property
    def token(self) -> FencingToken | None: ...
    @property
    def view(self) -> JobView | None: ...
    @property
    def committed_step(self) -> int: ...
    def is_registered(self, rank: int) -> bool: ...
    def record_layout(self, rank: int, record: Record) -> None: ...
    def refuse_step(self, checkpoint: CheckpointId, reason: str) -> None: ...
    def apply(self, ready: Effects[NodeCommand]) -> None: ...
    async def annotate(self, epoch: EpochMetadata) -> None: ...


@dataclass
class _Step:
    """What the ranks that have sealed a deduplicated step hold, by rank."""

    fingerprints: dict[int, Fingerprints] = field(default_factory=dict)
    held: dict[int, Sequence[TensorEntry]] = field(default_factory=dict)
    refusal: str | None = None
    """The verdict, once all ranks are present."""

    @property
    def has_all_bytes(self) -> bool:
        return all(one.digests for one in self.fingerprints.values())


@dataclass
class _Attempt:
    """What the monitor keeps for one attempt."""

    token: FencingToken | None
    state: EqualityState
    digests: ReplicaDigests
    steps: dict[tuple[int, bytes], _Step] = field(default_factory=dict)
    """The recent deduplicated steps, by number and plan."""
    quarantine: Difference | None = None
    """The difference for which the coordinator has quarantined steps since the last commit."""
    refused: tuple[int, int] = (0, 0)
    reason: str = ""
    """The first and the last step of the newest series whose replicas differed, and how."""
    has_requested_durable: bool = False
    naming: asyncio.Task[None] | None = None


class EqualityMonitor:
    """Checks the replicas of one job on this node. Use only on the event loop."""

    def __init__(
        self,
        job: _Job,
        request_durable: Callable[[FencingToken, int], Coroutine[Any, Any, None]],
        keep_last: Callable[[], int],
    ) -> None:
        self._job = job
        self._keep_last = keep_last
        self._request_durable = request_durable
        self._current: _Attempt | None = None

    @property
    def _attempt(self) -> _Attempt:
        job = self._job
        if self._current is None or self._current.token != job.token:
            stored = next((record["equality"] for record in self._records().values() if "equality" in record), None)
            state = EqualityState() if stored is None else EqualityState.from_record(stored)
            self._current = _Attempt(job.token, state, ReplicaDigests(job.context, job.name, job.files))
        return self._current

    @property
    def state(self) -> EqualityState:
        """What is known about the current attempt."""
        return self._attempt.state

    def _records(self) -> dict[int, Record]:
        return {rank: record for rank, record in self._job.layouts.items() if self._job.is_registered(rank)}

    def layout_fields(self, declared: DeclaredFingerprints, plan: DedupPlan | None) -> Record:
        """Return the fields to add to a rank's layout record, so that the comparisons survive a daemon restart."""
        compared = sorted(plan.compared) if plan else []
        return {"equality": self.state.to_record(), "framework": declared.framework, "compared_with": compared}

    def _store(self) -> None:
        for rank, record in self._records().items():
            self._job.record_layout(rank, {**record, "equality": self.state.to_record()})

    def _send(self, message: Reply, ranks: Collection[int]) -> None:
        job = self._job
        for client in job.clients.of_job(job.name):
            if client.rank in ranks and client.token == job.token and client.alive:
                job.context.server.send(client.peer, message)

    def _committed(self, rank: int) -> tuple[int, ShardMetadata] | None:
        """Return the slot and the shard of the rank's newest commit in this attempt."""
        view = self._job.view
        slot = self._job.machine.find_slot(rank, view.committed) if view is not None and view.committed else None
        return (slot.index, slot.shard) if slot and slot.shard and slot.shard.token == self._job.token else None

    # ------------------------------------------------------------------ differences

    @property
    def refused(self) -> tuple[int, int, str] | None:
        """The first and the last step whose replicas have differed since the newest commit, and the reason."""
        attempt = self._attempt
        reason = self._describe(attempt.quarantine) if attempt.quarantine else attempt.reason
        return (*attempt.refused, reason) if attempt.refused[1] > self._job.committed_step else None

    def _record_refused(self, step: int, reason: str) -> None:
        first, last = self._attempt.refused
        if first <= self._job.committed_step:
            first, self._attempt.reason = step, reason
        self._attempt.refused = first, max(last, step)

    def on_difference(self, difference: Difference) -> bool:
        """Handle a difference in tensors that were to be deduplicated. Return True if they are now saved per rank."""
        committed = {
            entry.name
            for slot, shard in filter(None, map(self._committed, difference.ranks))
            if shard.updates
            for entry in self._job.files.layout_of(shard.rank, slot, shard.tree_digest).registered
        }
        is_allowed = self._allow(difference.names, committed)
        reason = self._describe(difference)
        if is_allowed:
            reason = f"{describe_per_rank(self.state.per_rank)} from the next snapshot on"
        else:
            self._record_refused(difference.step, reason)
        if mark := self.state.record_difference(difference, reason):
            self._cast_doubt(mark)
        self._store()
        return is_allowed

    def _describe(self, difference: Difference) -> str:
        return difference.describe(next((one.get("framework", "") for one in self._records().values()), ""))

    def _allow(self, names: Collection[str], committed: Collection[str]) -> bool:
        """Apply `EqualityState.allow`, and give the attempt's one notice. The caller stores the state."""
        job, was_known = self._job, bool(self.state.per_rank)
        is_allowed = self.state.allow(names, committed)
        if self.state.per_rank and not was_known:
            job.log.info("per_rank_state", why=describe_per_rank(self.state.per_rank))
            if job.token is not None:
                self._send(PerRankState(wire_token(job.token), describe_per_rank(self.state.per_rank)), [0])
        return is_allowed

    def _allow_in_full_copies(self, names: Collection[str]) -> None:
        before = self.state.per_rank
        self._allow(names, ())
        if self.state.per_rank != before:
            self._store()

    def _cast_doubt(self, mark: Divergence) -> None:
        """Keep restores away from the marked steps. The local history comes first, since it needs no coordinator."""
        job, head = self._job, self._job.machine.history.head
        assert head is not None
        job.log.warning("steps_in_doubt", first=mark.start, before=mark.stop, why=str(mark))
        epoch = replace(head, divergences=(mark,))
        job.apply(Effects(job.machine.history.merge([epoch])))
        job.context.tasks.start(self._tag_durable(epoch), f"tags of {job.name}")
        job.context.tasks.start(self._publish(epoch), f"doubtful steps of {job.name}")

    async def _publish(self, epoch: EpochMetadata) -> None:
        try:
            await self._job.annotate(epoch)
        except Unreachable:  # the join is retried until it is answered, and carries the history
            self._job.apply(self._job.machine.not_joined())

    async def _tag_durable(self, epoch: EpochMetadata) -> None:
        """Tag the marked checkpoints that are durable already, in case the job's history is lost."""
        job, tier = self._job, self._job.context.tier

        def tag() -> None:
            assert tier is not None
            for checkpoint in tier.checkpoint_ids(job.name):
                if checkpoint.epoch == epoch.token.epoch and (mark := epoch.divergence(checkpoint.step)):
                    tier.put_tag(job.name, divergence_tag(checkpoint, mark, time.time()))

        try:
            if tier is not None:
                await job.context.workers.durable_metadata(tag)
        except (BaftError, OSError) as error:
            job.log.warning("tag_not_written", why=str(error))

    # ------------------------------------------------------------------ deduplicated shards

    def refusal(self, slot: int, shard: ShardMetadata) -> str:
        """Compare a sealed shard with the others of its step. Return why it must be dropped, or "".

        It may be called again for the same shard. Raises `FormatError` or `OSError` if a slot cannot be read.
        """
        job, record = self._job, self._job.layouts.get(shard.rank)
        committed = job.view.committed if job.view is not None else None
        if shard.token != job.token or (committed is not None and shard.checkpoint <= committed):
            return ""
        layout = job.files.layout_of(shard.rank, slot, shard.tree_digest)
        if not layout.plan:
            return ""
        # Without the record, whatever has arrived is compared, and equality is not taken as proven.
        ranks = record.get("compared_with", ()) if record and record["tree"] == shard.tree_digest else ()
        recent = self._attempt.steps
        step = recent.setdefault((shard.step, layout.plan), _Step())
        if len(recent) > RECENT_SHARDS:
            del recent[min(recent)]
        if step.refusal is not None:
            return step.refusal
        for index, one in ((slot, shard), *self._sealed(shard)):  # a previous daemon may have accepted the others
            if one.rank not in step.fingerprints and (found := read_fingerprints(job.files.get(one.rank, index), one)):
                theirs = job.files.layout_of(one.rank, index, one.tree_digest)
                if theirs.plan == layout.plan:
                    step.fingerprints[one.rank], step.held[one.rank] = found, theirs.held
        if shard.rank not in step.fingerprints:
            return "its replicas could not be compared, because it has no fingerprints" if shard.rank in ranks else ""
        if not step.fingerprints.keys() >= set(ranks):
            return ""
        refusal = self._judge(shard.step, step, ranks)
        if ranks:
            step.refusal = refusal
            self._schedule(shard.token, layout.plan, step)
        return refusal

    def _sealed(self, shard: ShardMetadata) -> Iterator[tuple[int, ShardMetadata]]:
        for table in self._job.machine.tables.values():
            for slot in table:
                if slot.state >= SlotState.SEALED and slot.shard and slot.shard.checkpoint == shard.checkpoint:
                    yield slot.index, slot.shard

    def _judge(self, number: int, step: _Step, ranks: Collection[int]) -> str:
        state = self.state
        if difference := find_difference(number, step.fingerprints, step.held):
            if self.on_difference(difference):
                text = "the deduplication plan is being recomputed."
                self._send(ErrorReply(code="try_again", message=text, must_register=True), ranks)
            return state.difference
        if state.difference and not step.has_all_bytes:
            return state.difference
        if state.record_equal(number, all_bytes=step.has_all_bytes and bool(ranks)):
            self._store()
        return ""

    def _schedule(self, token: FencingToken, plan: bytes, step: _Step) -> None:
        """Correct the ranks that have read more or less than the next snapshot needs. This repairs a lost message."""
        settings, now = self._job.context.settings, self._job.context.clock()
        if step.has_all_bytes:
            cost = max(one.seconds for one in step.fingerprints.values())
            self.state.record_comparison(plan, now, cost, settings.overhead_budget)
        all_bytes = self.state.needs_all_bytes(plan, now, self._keep_last())
        ranks = [rank for rank, one in step.fingerprints.items() if bool(one.digests) != all_bytes]
        self._send(Comparison(wire_token(token), plan, all_bytes), ranks)

    def _secure_first_comparison(self, attempt: _Attempt, token: FencingToken, step: int) -> None:
        """Persist a new job's first compared step, or an early difference would put all its checkpoints in doubt."""
        job, state = self._job, attempt.state
        is_needed = job.context.tier is not None and job.view is not None and job.view.durable is None
        if is_needed and state.will_sample and step <= state.equal_step and not attempt.has_requested_durable:
            attempt.has_requested_durable = True
            job.context.tasks.start(self._request_durable(token, step), f"durable write of {job.name}")

    def _on_durable(self, token: FencingToken, step: int) -> None:
        """Ask for all bytes at once if the next snapshot could displace the last checkpoint that is beyond doubt."""
        state, context, plan = self.state, self._job.context, self.state.compared_plan
        state.record_durable(step)
        if plan and state.is_sampled and state.needs_all_bytes(plan, context.clock(), self._keep_last()):
            self._send(Comparison(wire_token(token), plan, all_bytes=True), self._records())

    # ------------------------------------------------------------------ full copies

    def keyed(self, shard: ShardMetadata) -> ShardMetadata:
        """Return a verified shard as it must be reported, so that the coordinator compares it with the right ranks."""
        if shard.token != self._job.token or shard.world == 1 or not shard.replicas:
            return shard
        committed = self._committed(shard.rank)
        keyed = self._attempt.digests.add(shard, committed[1] if committed else None)
        return shard if self.state.per_rank else keyed  # ranks that take turns can be equal at first

    def on_committed(self, event: CheckpointCommitted) -> None:
        """Look for per-rank optimizer state in the first commit that has any. Rank 0's node also asks the others."""
        job, attempt, step = self._job, self._attempt, event.checkpoint.step
        if attempt.token is None or event.checkpoint.epoch != attempt.token.epoch:
            return
        if event.tier == "durable":
            self._on_durable(attempt.token, step)
        elif event.tier == "memory":
            attempt.quarantine = None
            self._secure_first_comparison(attempt, attempt.token, step)
            if attempt.digests.on_commit(step):
                self._allow_in_full_copies(attempt.digests.differing_here(step))
                if job.context.coordinator.is_multi_node and job.is_registered(0) and not attempt.state.per_rank:
                    job.context.tasks.start(self._survey(attempt, attempt.token, step), f"replicas of {job.name}")

    async def _survey(self, attempt: _Attempt, token: FencingToken, step: int) -> None:
        try:
            names = await attempt.digests.differing_anywhere(wire_token(token), step)
        except Unreachable as error:  # only the notice depends on it
            self._job.log.debug("replicas_not_surveyed", why=str(error))
            return
        if attempt is self._attempt and not self._job.closed:
            self._allow_in_full_copies(names)

    def explain(self, step: int, reason: str) -> str:
        """Return why a step is refused: the tensor whose full copies differ, if that is known, or else `reason`."""
        attempt = self._attempt
        attempt.quarantine = attempt.quarantine or attempt.digests.conflict_here(step)
        return reason if attempt.quarantine is None else self._describe(attempt.quarantine)

    def on_quarantined(self, event: CheckpointQuarantined) -> None:
        """Ask the nodes of two ranks that differ for the tensor, unless `explain` has found it."""
        attempt, ranks = self._attempt, {rank for rank, _ in event.ranks}
        if attempt.token is None or event.checkpoint.epoch != attempt.token.epoch or len(ranks) != 2:
            return
        self._record_refused(event.checkpoint.step, event.reason)
        if attempt.quarantine is None and (attempt.naming is None or attempt.naming.done()):
            work = self._name_remote(attempt, attempt.token, event)
            attempt.naming = self._job.context.tasks.start(work, f"replicas of {self._job.name}")

    async def _name_remote(self, attempt: _Attempt, token: FencingToken, event: CheckpointQuarantined) -> None:
        difference = await attempt.digests.compare(wire_token(token), event.checkpoint.step, *event.ranks)
        if difference.names and attempt is self._attempt and difference.step > self._job.committed_step:
            attempt.quarantine = difference
            self._job.refuse_step(event.checkpoint, event.reason)

    def answer(self, query: DigestQuery) -> DigestReport | None:
        """Answer another daemon's query about the current attempt."""
        if read_token(query.token) != self._job.token:
            return None
        return self._attempt.digests.report(query, sorted(self.state.per_rank))
