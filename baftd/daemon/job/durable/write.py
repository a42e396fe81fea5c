"""A durable write on one node, in the order in which it happens.

1. Request. A caller asks the coordinator for a step with `request` or `wait`, or with `request_last` when an attempt
   ends (see `baftd.daemon.job.attempt_end`). The coordinator also selects steps by its own schedule.
2. Watch. Any change of the job calls `advance`, which repeats requests to a new coordinator and looks for lost shards.
3. Write. When the view names the step, `StartPersist` calls `start_persist` for each local rank.
4. Finalize. When all shards are reported, `WriteManifest` calls `write_manifest` on one node.
5. Conclude. `CheckpointCommitted`, `TierAborted` and `JobFinished` call `on_committed`, `on_aborted` and `on_finished`,
   after which the waits end. `ApplyRetention` calls `retain`.

`baftd.checkpoint.commit.durable` selects the step, and `baftd.checkpoint.node.durable` starts and cancels its writes.
All of this is best effort: a full or read-only directory costs a warning and a counter, never a training step.

The coordinator selects only a step that is complete in slots. `write_in_place` serves the write of any other step,
which `baftd.daemon.durable.operation` leads.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import Protocol
from weakref import WeakValueDictionary

from baftd.checkpoint.commit.events import ApplyRetention, JobFinished, TierAborted, WriteManifest
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import CancelPersist, SendPersistFailed, StartPersist
from baftd.coordination.calls import Finish, ManifestWritten, Submission
from baftd.coordination.interface import OUTAGE_TIMEOUT
from baftd.daemon.job.attempt_end import AttemptEnd
from baftd.daemon.job.durable.finalize import CheckpointFinalizer, spans_directories
from baftd.daemon.job.durable.requests import Answer, Check, DurableRequests, Outcome, Reason, Repeat, Request
from baftd.daemon.job.durable.retention import Retention, Shortage
from baftd.daemon.job.durable.store_wait import StoreWait
from baftd.daemon.job.durable.write_meter import WriteMeter
from baftd.daemon.job.exact_step import request_exact_step
from baftd.daemon.job.journal import JobJournal
from baftd.daemon.job.recorder import ActivityRecorder
from baftd.daemon.job.salvage import SalvagingJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import count_shards
from baftd.daemon.runtime.throttle import UNTHROTTLED_BYTES, ThrottledWork
from baftd.daemon.scheduling.planner import SnapshotPlanner
from baftd.daemon.scheduling.step_progress import StepProgress
from baftd.errors import BaftError, Degraded, NoRoom, Unreachable, VerificationFailed
from baftd.memory.arena import JobArena
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.storage.base.interface import (
    ChunkTable,
    HasherFactory,
    IncrementalOptions,
    ShardRecord,
    ShardWrite,
    Tier,
    plain_hasher,
)
from baftd.storage.base.retention import Limits
from baftd.storage.base.throttling import StoreThrottled, Waiter, run_waiting
from baftd.telemetry.spans import Spans
from baftd.wire.codec import error_reply
from baftd.wire.messages import Ack, ErrorReply, Saved
from baftd.wire.messages.nodes.durable import FinalizeRequest

STALL_TIMEOUT = 20.0
"""Seconds without progress after which a write is reported as stalled."""
RETRY_DELAY = 1.0
"""Seconds before a call that the coordinator has not accepted is sent again."""
EXPEDITE_DURATION = 60.0
"""Seconds for which writes are unthrottled after another node reports that its trainers are waiting."""
MAX_REPLACED = 3
"""Writes in a row that a divergence may replace. A script that keeps repairing itself must not starve the tier."""
NEARLY_DONE = 0.1
"""The remaining fraction at which a write is finished first, although it delays a preempted job's last step."""
MAX_HELD_UP = 5.0
"""Seconds of waiting for a throttled store after which a write no longer counts as nearly done."""


class WritingJob(SalvagingJob, Protocol):
    """The parts of `LocalJob` that durable writes and the final replication use."""

    journal: JobJournal
    planner: SnapshotPlanner
    progress: StepProgress
    recorder: ActivityRecorder
    spans: Spans
    arena: JobArena
    changed: asyncio.Event

    def end_of(self, token: FencingToken | None) -> AttemptEnd: ...

    def has_device(self, rank: int) -> bool: ...

    async def flush(self) -> None: ...

    async def wait_until(self, condition: Callable[[], object], timeout: float) -> None: ...


@dataclass(frozen=True)
class _ActiveWrite:
    """A shard write in progress."""

    cancel: threading.Event
    work: ThrottledWork
    quarantined: frozenset[CheckpointId]
    progress: Callable[[int], None] | None = None
    hasher: HasherFactory = plain_hasher

    def stop(self) -> None:
        self.cancel.set()
        self.work.expedite()  # wake it if it is sleeping in the throttle


async def required_view(context: DaemonContext, job: str) -> JobView:
    """Return a job's view for a caller that waits for a commit. See `Coordinator.require`."""
    if context.coordinator.health().serves(job):
        with contextlib.suppress(Unreachable):  # `require` raises it again if there is no other coordinator.
            return await context.coordinator.view(job)
    await context.coordinator.require(job)
    return await context.coordinator.view(job)


def describe_write(job: WritingJob, shard: ShardMetadata, chunks: ChunkTable, digests: bytes) -> ShardWrite:
    """Return the request to write a shard, to which the caller adds a file or a stream."""
    epoch = job.machine.history.find(shard.token.epoch)
    return ShardWrite(
        job=job.name,
        checkpoint=shard.checkpoint,
        rank=shard.rank,
        world=shard.world,
        length=shard.image_length,
        chunks=chunks,
        digests=digests,
        token=shard.token,
        tree_digest=shard.tree_digest,
        updates=shard.updates,
        plan=shard.plan,
        parent=epoch.parent if epoch is not None else None,
    )


def describe_slot_write(job: WritingJob, shard: ShardMetadata, slot: int) -> ShardWrite:
    """Return the request to write the shard in a slot. Blocks."""
    file = job.files.get(shard.rank, slot)
    chunks = job.files.layout_of(shard.rank, slot, shard.tree_digest).chunks(shard.small_length)
    return replace(describe_write(job, shard, chunks, shard.digests), fd=file.fd, offset=IMAGE_OFFSET)


class DurableWriter:
    """Makes one job's steps durable. Use only on the event loop."""

    def __init__(self, job: WritingJob) -> None:
        self._job = job
        self._context = job.context
        self.requests = DurableRequests(job.name)
        self._outcomes: dict[Request, asyncio.Future[Outcome]] = {}
        self.final_writes: dict[asyncio.Future[Outcome], float] = {}
        """Waits for the write of an ended attempt, which a new epoch would fence -> their deadlines."""
        self._timer: asyncio.TimerHandle | None = None
        self.writes: dict[tuple[CheckpointId, int], _ActiveWrite] = {}
        """(checkpoint, rank) -> its running write."""
        self._shard_locks: WeakValueDictionary[tuple[CheckpointId, int], asyncio.Lock] = WeakValueDictionary()
        self._in_place: dict[threading.Event, FencingToken] = {}
        """The events that stop writes in place -> their tokens."""
        self.writing_operations: set[str] = set()
        """The operations that write a checkpoint in place, and need this node until they end."""
        self.retention = Retention(job, lambda: [checkpoint for checkpoint, _ in self.writes])
        self._without_retention: Collection[CheckpointId] = ()
        """The writes that outlived a pause of retention. An interrupted rollback must not cost the step it selected."""
        self._aborted: CheckpointId | None = None
        """The last checkpoint whose write failed, on any node."""
        self._finalized: CheckpointId | None = None
        """The checkpoint that this node finalized, if it is the newest."""
        self._partially_finalized: CheckpointId | None = None
        """The checkpoint that is finalized in this node's directory, but possibly not yet in the others."""
        self._expedited_until = -inf
        self._finalizing: list[tuple[CheckpointId, FencingToken]] = []
        self._store_wait = StoreWait()
        self._full_write_reason = ""
        self.recent: deque[CheckpointId] = deque(maxlen=Limits.of(job.context.settings.durable_keep).required + 1)
        """The newest checkpoints that this daemon has seen become durable, without those marked by then."""
        self.meter = WriteMeter()

    @property
    def _tier(self) -> Tier:
        assert self._context.tier is not None
        return self._context.tier

    @property
    def is_busy(self) -> bool:
        """Return True while this node writes a shard or finalizes a checkpoint."""
        return bool(self.writes or self._finalizing or self.writing_operations)

    @property
    def _is_awaited(self) -> bool:
        """Return True if a trainer, a command or a shutdown waits for the job's writes."""
        context = self._context
        return self.requests.is_urgent or context.is_shutting_down or context.clock() < self._expedited_until

    @property
    def _idle_seconds(self) -> float:
        """Return the time since the tier last accepted data of this job."""
        return self._context.workers.progress.idle(self._job.name).get("write", inf)

    @property
    def stall(self) -> str:
        """Describe a write that makes no progress, or return ""."""
        if self.is_busy and (waited := self._store_wait.stalled_seconds(self._context.clock())) > STALL_TIMEOUT:
            return f"{self._context.settings.durable_place} has throttled the write for {waited:.0f} s; retrying."
        if not self.writes:
            return ""
        writes = [(write.work.stalled_seconds, checkpoint.step) for (checkpoint, _), write in self.writes.items()]
        stalled, step = max(writes, default=(0.0, 0))
        stalled = min(stalled, self._idle_seconds)  # A shard may be waiting for the others, or being read back.
        if stalled <= STALL_TIMEOUT:
            return ""
        reason = f"{self._context.settings.durable_place} has accepted no data for {stalled:.0f} s"
        return f"step {step} is still being written, and {reason}. Run `baftd doctor` to test it."

    # ------------------------------------------------------------------ 1. request, by a caller

    async def request(self, token: FencingToken, step: int) -> None:
        """Request that `step` or a later one be made durable, without waiting. Raises as `Coordinator.submit`."""
        await self._submit(self.requests.want(token, step))

    async def request_last(self, token: FencingToken, step: int) -> None:
        """Request a committed step of a job that is ending, at full speed and in place of an older write."""
        self.expedite()
        await self._job.divergence.overflows.persist_before_end()
        call = self.requests.want(token, step)
        await self._submit(call and replace(call, replace=self._may_replace(token, step)))

    async def request_last_finite(self, token: FencingToken, step: int) -> None:
        """Request the step before a divergence in place of an older write. After the next commit, it is too late."""
        head, since = self._job.machine.history.head, self.recent[-1].step if self.recent else 0
        replaced = sum(mark.start > since for mark in head.divergences) if head else 0
        self.expedite()
        if (call := self.requests.want(token, step)) is None:
            return
        has_priority = replaced < MAX_REPLACED
        await self._submit(replace(call, replace=has_priority))
        is_own_step = head is not None and head.checkpoint_at(step).epoch == token.epoch
        if has_priority and is_own_step:
            # If a rank has already asked for the diverged step, the coordinator has merged the two requests into that.
            await request_exact_step(self._context, self._job.name, token, CheckpointId(token.epoch, step))

    def _may_replace(self, token: FencingToken, step: int) -> bool:
        """Return True if this node has much of an older step left to write, and no caller has asked for that one."""
        job = self._job
        done, total = self._context.workers.write_progress.totals(job.name)
        is_held_up = bool(self.writes) and self._store_wait.stalled_seconds(self._context.clock()) > MAX_HELD_UP
        return (
            (is_held_up or total - done > max(NEARLY_DONE * total, UNTHROTTLED_BYTES))
            and not job.machine.history.divergence(CheckpointId(token.epoch, step))
            and not job.divergence.overflows.is_overflowing  # The older step may be the last good one.
            and not job.end_of(token).has_lost_node  # A lost node may have written its part of the older step.
            and not any(one.reason is Reason.SAVE and one.step < step for one in self.requests.waiting)
        )

    async def begin_wait(self, request: Request) -> asyncio.Future[Outcome]:
        """Send a request and return its future outcome. Cancel that to stop waiting. Raises as `Coordinator.submit`."""

        def forget(_: object) -> None:
            del self._outcomes[request]
            self.requests.withdraw(request)

        if request.reason in (Reason.EXIT, Reason.PERSIST):
            await self._job.divergence.overflows.persist_before_end()
        outcome = self._outcomes[request] = self._context.loop.create_future()
        outcome.add_done_callback(forget)
        self.expedite(0.0)
        try:
            await self._submit(self.requests.add(request))
        except BaseException as error:
            if outcome.cancel() or not isinstance(error, BaftError):  # An outcome that came first stands.
                raise
        else:
            self.requests.on_accepted(request, self._context.clock())
        self.advance()
        return outcome

    async def wait(self, request: Request) -> Outcome:
        """Send a request and wait for its outcome."""
        return await (await self.begin_wait(request))

    async def _submit(self, call: Submission | None) -> None:
        if call is not None:
            await self._context.coordinator.submit(self._job.name, call)

    def expedite(self, seconds: float = EXPEDITE_DURATION) -> None:
        """Stop throttling the running writes, and those that start within `seconds`."""
        self._expedited_until = max(self._expedited_until, self._context.clock() + seconds)
        for write in self.writes.values():
            write.work.expedite()

    # ------------------------------------------------------------------ 2. watch, on any change

    def advance(self) -> None:
        """Pass the job's state to `requests` and execute its commands. Call this after each change of either."""
        job, context, now = self._job, self._context, self._context.clock()
        self._remember(job.machine.last_view.durable if job.machine.last_view else None)
        for stop, token in list(self._in_place.items()):
            if stop.is_set() or token != job.machine.token or job.closed:  # A restart must not wait for these slots.
                stop.set()
                del self._in_place[stop]
        joined = job.machine.is_joined and not job.closed
        for command in self.requests.advance(job.machine.token, job.machine.last_view, now, joined=joined):
            if isinstance(command, Repeat):
                context.tasks.start(self._repeat(command), f"durable requests of {job.name}")
            elif isinstance(command, Check):
                context.tasks.start(self._check(command), f"check of the durable write of {job.name}")
            else:
                self._answer(command)
        if self._timer is not None:
            self._timer.cancel()
        due = self.requests.next_check
        self._timer = context.loop.call_later(due - now, self.advance) if due < inf else None

    async def _repeat(self, command: Repeat) -> None:
        job, accepted = self._job, False
        try:
            for call in command.calls:
                if isinstance(call, Finish):
                    await job.flush()  # Without a rank's reports, the job would finish at an older step.
                if not job.closed and (self._context.tier is not None or isinstance(call, Finish)):
                    await self._submit(call)
            await self.refresh_view()
            accepted = True
        except BaftError as error:
            job.log.debug("coordinator_unclear", why=str(error))
            await asyncio.sleep(RETRY_DELAY)
        self.requests.on_repeated(accepted=accepted)
        self.advance()

    async def _check(self, command: Check) -> None:
        coordinator = self._context.coordinator
        try:
            await coordinator.require(self._job.name)
            await self.refresh_view()
        except BaftError as error:
            may_recover = isinstance(error, Unreachable) and coordinator.health().away < OUTAGE_TIMEOUT
            self.requests.on_check_failed(command, error, may_recover=may_recover)
        else:
            view = self._job.machine.last_view
            self.requests.on_checked(command, view, lost=await self._has_lost_shard(view))
        self.advance()

    async def refresh_view(self) -> None:
        """Apply the coordinator's current view, in case its event is late."""
        job = self._job
        if not job.closed:
            job.apply(job.machine.apply_view(await required_view(self._context, job.name)))

    async def _has_lost_shard(self, view: JobView | None) -> bool:
        """Return True if all live nodes answer, and a shard of the write is missing although its slot is retained."""
        context = self._context
        if view is None or not view.persisting:
            return False
        try:
            is_reachable = context.coordinator.health().reachable
            found = await count_shards(context, self._job.name, view.persisting, sure=is_reachable)
        except BaftError:  # unknown until the next check
            return False
        return found.all_answered and found.ranks != view.lineage[0].world

    # ------------------------------------------------------------------ 3. write, on StartPersist

    def start_persist(self, command: StartPersist) -> None:
        """Start writing a shard, unless it is already being written."""
        job, context, shard = self._job, self._context, command.shard
        if context.tier is None:
            job.apply(job.machine.persist_failed(command.rank, shard.checkpoint, "no durable tier is configured"))
            return
        job.recorder.on_persist(shard.checkpoint)
        if (key := (shard.checkpoint, command.rank)) in self.writes:
            return
        if self._aborted == shard.checkpoint:  # a retry: a later attempt resumed from it
            self._aborted = None
        work = context.workers.create_work("durable", shard.image_length, within=self._durable_period())
        # A device rank has no slot for the write, so it should end while the step is still held for its replication.
        is_awaited = self._is_awaited or (context.replicates and job.has_device(command.rank))
        # Replication pauses until the step before a run of overflows is written.
        overflows = job.divergence.overflows
        is_last_good = overflows.is_overflowing and not overflows.casts_doubt_on(shard.checkpoint)
        if is_awaited or is_last_good or shard.image_length <= UNTHROTTLED_BYTES:
            work.expedite()
        if all(checkpoint != shard.checkpoint for checkpoint, _ in self.writes):
            self.meter.begin(shard.checkpoint, context.clock())
        self.meter.add_shard(shard.image_length)
        write = self.writes[key] = _ActiveWrite(threading.Event(), work, frozenset(job.machine.history.quarantined))
        context.tasks.start(self._write(command, write), f"durable write of {job.name} rank {command.rank}")

    def _durable_period(self) -> float | None:
        """Return the seconds between durable checkpoints, or None if unknown."""
        every = self._context.settings.durable_every
        by_steps = self._job.progress.interval_seconds(every.steps) if every.steps else 0.0
        return min((seconds for seconds in (every.seconds, by_steps) if seconds), default=None)

    def cancel_persist(self, command: CancelPersist) -> None:
        """Cancel the write of a shard."""
        if (write := self.writes.get((command.checkpoint, command.rank))) is not None:
            write.stop()

    async def _write(self, command: StartPersist, write: _ActiveWrite) -> None:
        job, shard = self._job, command.shard
        key = (shard.checkpoint, command.rank)
        try:
            with write.work, self._context.workers.write_progress.track(job.name, shard.image_length) as progress:
                async with self._shard_lock(shard), job.divergence.scanning(command.slot, shard) as hasher:
                    observed = replace(write, progress=progress, hasher=hasher)
                    record = await self._write_with_retry(command, observed)
            job.counters.add("late_work", write.work.late)
        except asyncio.CancelledError:
            write.stop()
            raise
        except (BaftError, OSError) as error:
            self.writes.pop(key, None)
            if isinstance(error, VerificationFailed):
                job.machine.mark_suspect(command.rank, shard.checkpoint)
            failure = self._local_error(error)
            if write.cancel.is_set():  # It is repeated, or `on_aborted` has the cause.
                job.log.info("durable_write_canceled", rank=command.rank, step=shard.step, why=str(failure))
            else:
                self._record_failure(command.rank, shard.checkpoint, failure)
            job.apply(job.machine.persist_failed(command.rank, shard.checkpoint, str(failure)))
            return
        self.writes.pop(key, None)
        if job.closed:
            return
        job.counters.add("durable_bytes", record.nbytes if record.written is None else record.written)
        self.meter.on_written(
            shard.checkpoint, write.work.throttled_seconds, self._context.clock() - self._idle_seconds
        )
        job.planner.governor.add_durable_write(record.nbytes)
        job.journal.open_manifest().write_hints()
        job.apply(job.machine.persisted(command.rank, shard.checkpoint, record.to_fields()))

    async def _write_with_retry(self, command: StartPersist, write: _ActiveWrite) -> ShardRecord:
        """Write the shard. If the disk is full, retry after retention has run."""
        durable = self._context.workers.durable

        def write_shard() -> ShardRecord:
            return run_waiting(self._waiter(command.shard.checkpoint), self._write_shard, command, write)

        if command.rank == 0 and self.requests.failure:  # One node is enough, unless the disk is full.
            await self._free_space(command.token, command.shard.checkpoint, "none")
        write_once = partial(durable, write_shard, throttle=write.work)
        return await self._make_fit(write_once, command.token, command.shard.checkpoint)

    async def _make_fit(
        self, write: Callable[[], Awaitable[ShardRecord]], token: FencingToken, writing: CheckpointId
    ) -> ShardRecord:
        """Call `write`, and again whenever retention may have made room for it."""
        try:
            return await write()
        except NoRoom:
            await self._free_space(token, writing, "full")
        try:
            return await write()
        except NoRoom:
            if not await self._free_space(token, writing, "quota"):
                raise
        return await write()

    def _waiter(self, checkpoint: CheckpointId) -> Waiter:
        """Return the function that a worker thread calls while the store throttles its write of `checkpoint`."""
        give_up = threading.Event()

        def waiter(waited: float) -> None:
            if give_up.is_set():
                raise StoreThrottled(
                    f"writing {checkpoint} was aborted, because it blocked snapshots while "
                    f"{self._context.settings.durable_place} throttled it for {waited:.0f} s.",
                    hint="If this recurs, check the store's health and its request limits.",
                )
            self._context.call_in_loop(self._on_throttled, checkpoint, waited, give_up)

        return waiter

    def _on_throttled(self, checkpoint: CheckpointId, waited: float, give_up: threading.Event) -> None:
        context, now = self._context, self._context.clock()
        written, _ = context.workers.write_progress.totals(self._job.name)
        self._store_wait.on_throttled(now, waited, written)
        self.meter.on_refused()
        is_periodic = not (self._is_awaited or self.requests.is_requested(checkpoint.step))
        if self._store_wait.should_give_up(now, is_periodic=is_periodic, blocks_snapshots=self._blocks_snapshots()):
            give_up.set()

    def _blocks_snapshots(self) -> bool:
        """Return True if a training rank has no slot, or sees no commits, as when a rank on another node has none."""
        job, allocator = self._job, self._job.machine.allocator
        for client in job.clients.of_job(job.name):
            has_no_slot = allocator.lacks_slot(client.rank) and not allocator.is_settling(client.rank)
            if client.is_training and (has_no_slot or client.stall is not None):
                return True
        return False

    async def _free_space(self, token: FencingToken, writing: CheckpointId, shortage: Shortage) -> bool:
        """Call `Retention.run` ahead of a write. The last pass may not have run, and a failed write triggers none."""
        view = self._job.machine.last_view
        if view is None or view.token != token or writing not in (*view.persisting, view.restored):
            return False
        try:
            pinned = [pin for pin in (view.restored, view.durable) if pin]
            has_optional = await self.retention.run(pinned, writing, shortage)
            if shortage != "none":  # Finish the deletions that other nodes have begun meanwhile.
                await self._context.workers.durable_metadata(self._tier.sweep, self._job.name)
        except (BaftError, OSError) as error:  # The write reports it too, if it matters.
            self._job.log.info("not_removed", step=writing.step, epoch=writing.epoch, why=str(error))
            return False
        return has_optional

    def _write_shard(self, command: StartPersist, write: _ActiveWrite) -> ShardRecord:
        job, shard = self._job, command.shard
        incremental = None
        if self._context.settings.durable_incremental:
            warn = partial(self._context.call_in_loop, self._warn_full_write)
            incremental = IncrementalOptions(avoid=write.quarantined, pace=write.work.pace, warn=warn)
        request = replace(describe_slot_write(job, shard, command.slot), incremental=incremental, hasher=write.hasher)
        with job.spans.span("durable", rank=command.rank, step=shard.step, bytes=shard.image_length):
            return self._tier.write_shard(
                request, by=command.token, limiter=write.work, cancel=write.cancel, progress=write.progress
            )

    def _shard_lock(self, shard: ShardMetadata) -> asyncio.Lock:
        """Return the lock that keeps two writes of one shard apart. The second then finds it stored."""
        return self._shard_locks.setdefault((shard.checkpoint, shard.rank), asyncio.Lock())

    async def write_in_place(
        self,
        shard: ShardMetadata,
        source: Callable[[], contextlib.AbstractContextManager[ShardWrite]],
        token: FencingToken,
        stop: threading.Event,
        progress: Callable[[int], None],
    ) -> ShardRecord:
        """Write a shard that the coordinator has not selected, at full speed. Raises as `Tier.write_shard`.

        Args:
            source: Opens the shard for one try, in a worker thread.
            stop: Cancels the write. It is set when another epoch opens.
        """
        job, workers = self._job, self._context.workers
        self._in_place[stop] = token
        self.advance()
        self.expedite(0.0)

        def on_progress(done: int) -> None:
            track(done)
            progress(done)

        def write() -> ShardRecord:
            with source() as request, job.spans.span("durable", rank=shard.rank, step=shard.step, bytes=request.length):
                return self._tier.write_shard(request, by=token, limiter=work, cancel=stop, progress=on_progress)

        async with self._shard_lock(shard):
            with (
                workers.create_work("durable", shard.image_length) as work,
                workers.write_progress.track(job.name, shard.image_length) as track,
            ):
                work.expedite()
                record = await self._make_fit(partial(workers.durable, write, throttle=work), token, shard.checkpoint)
        job.counters.add("durable_bytes", record.nbytes)
        return record

    def end_operation(self, name: str) -> None:
        """Remove an operation from `writing_operations` and `retention.pauses`."""
        view = self._job.machine.last_view
        if name in self.retention.pauses and view is not None:
            self._without_retention = view.persisting
        self.retention.pauses.discard(name)
        self.writing_operations.discard(name)
        self._job.changed.set()

    def _warn_full_write(self, reason: str) -> None:
        """Log why an incremental write stored a whole shard, unless the reason is the same as the last time."""
        if reason != self._full_write_reason:
            self._full_write_reason = reason
            self._job.log.warning("durable_not_incremental", why=reason)

    def _local_error(self, error: BaftError | OSError) -> BaftError:
        """Convert a local failure to a `BaftError`, prefixed with this node's name in a cluster."""
        failure = error if isinstance(error, BaftError) else Degraded(f"a durable write failed: {error}.")
        if self._context.coordinator.is_multi_node:
            failure.message = f"node {self._context.node}: {failure.message}"
        return failure

    # ------------------------------------------------------------------ 4. finalize, on WriteManifest

    def write_manifest(self, command: WriteManifest) -> None:
        """Finalize a checkpoint whose shards are all durable."""
        self._context.tasks.start(self._finalize(command), f"manifest of {self._job.name} {command.checkpoint}")

    async def _finalize(self, command: WriteManifest) -> None:
        job, checkpoint = self._job, command.checkpoint
        key = (checkpoint, command.token)
        if key in self._finalizing and self._store_wait.is_throttled(self._context.clock()):
            return  # The coordinator repeats its command every minute.
        if spans_directories(command):
            self._partially_finalized = checkpoint
        finalizer = CheckpointFinalizer(self._context, self._tier, self._waiter(checkpoint))
        self._finalizing.append(key)
        try:
            with job.spans.span("manifest", step=checkpoint.step):
                await finalizer.finalize(job.name, command, job.machine.history, self.retention.framework_limit)
        except (BaftError, OSError) as error:
            failure = self._local_error(error)
            self._record_failure(None, checkpoint, failure)
            await self._report(checkpoint, SendPersistFailed(command.token, checkpoint.step, 0, str(failure)))
        else:
            self._finalized = checkpoint
            await self._report(checkpoint, ManifestWritten(checkpoint))
        finally:
            self._finalizing.remove(key)
            job.changed.set()

    async def finalize_for_peer(self, message: FinalizeRequest) -> Ack:
        """Write the manifest to this node's directory at another node's request. Raises `BaftError`."""
        checkpoint = CheckpointId(message.origin.epoch, message.step)
        with self._job.spans.span("manifest", step=message.step):
            await CheckpointFinalizer(self._context, self._tier).write(message, self._job.machine.history)
        self._finalized = checkpoint
        if message.is_in_place:
            return Ack()
        self._partially_finalized = checkpoint
        if self._aborted == checkpoint:  # it was aborted meanwhile
            await self._delete_partial(checkpoint)
        return Ack()

    async def _report(self, checkpoint: CheckpointId, report: Submission) -> None:
        """Submit `report` until the coordinator is reachable. Otherwise it would only ask again a minute later."""
        logged = False
        while not self._job.closed:
            try:
                await self._submit(report)
                return
            except Unreachable as error:
                if not logged:
                    logged = True
                    self._job.log.warning("durable_not_told", step=checkpoint.step, why=str(error))
            if self._context.is_shutting_down and self._context.coordinator.health().away >= OUTAGE_TIMEOUT:
                return  # A restore reads the manifests, not the coordinator's record of them.
            await asyncio.sleep(RETRY_DELAY)

    # ------------------------------------------------------------------ 5. conclude, on the coordinator's result

    def on_committed(self, checkpoint: CheckpointId) -> None:
        """Handle a checkpoint that became durable."""
        self._partially_finalized = None
        if self._finalized != checkpoint:
            self._finalized = None
        self._remember(checkpoint)  # A job that finishes gets no further view.
        self.requests.on_written(checkpoint)
        self._job.counters.add("durable_written")
        self._job.log.info("durable", step=checkpoint.step, epoch=checkpoint.epoch, path=self.path_of(checkpoint))

    def _remember(self, durable: CheckpointId | None) -> None:
        if durable and durable not in reversed(self.recent) and not self._job.machine.history.divergence(durable):
            self.recent.append(durable)

    def retain(self, event: ApplyRetention) -> None:
        """Delete expired checkpoints. If nodes share the directory, only the one that has finalized does."""
        if self._finalized in self._without_retention:
            return
        if self._finalized is not None or not self._context.coordinator.is_multi_node:
            self._context.tasks.start(self.retention.run(event.pinned), f"retention of {self._job.name}")

    def on_aborted(self, event: TierAborted) -> None:
        """Handle an aborted durable checkpoint. A failure on this node has already been recorded."""
        if self._aborted != event.checkpoint:
            error = Degraded(f"{event.checkpoint} could not be made durable: {event.reason}")
            self._record_failure(event.rank, event.checkpoint, error)
        if self._partially_finalized == event.checkpoint:
            self._context.tasks.start(
                self._delete_partial(event.checkpoint), f"removal of {self._job.name} {event.checkpoint}"
            )

    async def _delete_partial(self, checkpoint: CheckpointId) -> None:
        """Delete a checkpoint that other directories did not finalize, so that retention does not count on it."""
        self._partially_finalized = None
        await self._context.workers.durable_metadata(self._tier.delete, self._job.name, checkpoint)

    def _record_failure(self, rank: int | None, checkpoint: CheckpointId, error: BaftError) -> None:
        self._aborted = checkpoint
        self._job.counters.add("durable_failed")
        is_new = self.requests.on_write_failed(checkpoint, error, self._context.clock())
        log = self._job.log.warning if is_new else self._job.log.debug
        log("durable_write_failed", rank=rank, step=checkpoint.step, why=str(error), note="training continues")
        self.advance()

    def on_finished(self, event: JobFinished) -> None:
        """Handle the end of the job, and explain a last step that is only in memory."""
        job, step = self._job, event.checkpoint.step if event.checkpoint is not None else 0
        if event.tier == "durable":
            job.log.info("finished", step=step, tier="durable", path=self.path_of(event.checkpoint))
            self.requests.on_finished(Outcome("durable", event.checkpoint, note=job.divergence.problem))
        else:
            if event.checkpoint is None:
                note = "no checkpoint was committed"
            elif self._context.tier is None:
                note = "no durable tier is configured (set durable_dir)"
            elif self.requests.failure:
                note = f"the step could not be made durable ({self.requests.failure})"
            else:
                note = f"nothing was trained since step {step} was restored, so nothing new was written"
            note += f"; the slots stay in {job.arena.path} until they expire. {job.divergence.problem}".rstrip()
            job.log.warning("finished", step=step, tier="memory", note=note)
            self.requests.on_finished(Outcome("memory", event.checkpoint, note=note))
        self.advance()

    def _answer(self, command: Answer) -> None:
        request, outcome = command
        if request.reason is Reason.EXIT and outcome.status in ("idle", "lost"):
            self._job.log.warning("not_durable", rank=request.rank, why="a part of the step was lost with its node")
        if (future := self._outcomes.get(request)) is not None and not future.done():
            future.set_result(outcome)
            self._job.changed.set()

    def reply(self, outcome: Outcome, id: int) -> Saved | Ack | ErrorReply:
        """Return the reply to a trainer's request `id`."""
        if outcome.error is not None:
            return error_reply(outcome.error, id=id)
        step = outcome.checkpoint.step if outcome.checkpoint is not None else 0
        if outcome.status == "durable":
            return Saved(id=id, step=step, tier="durable", path=self.path_of(outcome.checkpoint), note=outcome.note)
        return Saved(id=id, step=step, tier="memory", note=outcome.note) if outcome.status == "memory" else Ack(id=id)

    def path_of(self, checkpoint: CheckpointId | None) -> str:
        """Return where a checkpoint is stored, or ""."""
        place = self._context.settings.durable_place
        return f"{place}/{self._job.name}/{checkpoint}" if place and checkpoint else ""
