"""Durable tier work on this node: writing shards, finalizing checkpoints and applying retention.

The coordinator decides which steps become durable. All of this is best effort: a full or read-only directory costs a
warning and a counter, never a training step.

Several nodes may share the directory. Each writes the shards of its own ranks. The node that finalizes a checkpoint
(`finalize.py`) also applies retention, as does any node that finds the directory full. The remains of a failed
write are deleted before the next one.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial

from baftd.checkpoint.commit.events import ApplyRetention, CheckpointCommitted, TierAborted, WriteManifest
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.node.commands import CancelPersist, SendPersistFailed, StartPersist
from baftd.coordination.calls import ManifestWritten, Submission
from baftd.coordination.interface import OUTAGE_TIMEOUT
from baftd.daemon.durable.drain import RECHECK_INTERVAL, can_become_durable
from baftd.daemon.durable.finalize import CheckpointFinalizer, spans_directories
from baftd.daemon.durable.retention import expired_checkpoints
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.waiters import SaveWaiters
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.throttle import UNTHROTTLED_BYTES, ThrottledWork
from baftd.errors import BaftError, Degraded, NoRoom, TryAgain, Unreachable, VerificationFailed
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.storage.base.interface import HasherFactory, IncrementalOptions, ShardRecord, ShardWrite, Tier, plain_hasher
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes import FinalizeRequest

__all__ = ["DurableWriter"]

STALL_TIMEOUT = 20.0
"""Seconds without progress after which a write is reported as stalled."""
REPORT_RETRY_DELAY = 1.0
"""Seconds before the outcome of a write is reported again to an unreachable coordinator."""
EXPEDITE_DURATION = 60.0
"""Seconds for which writes are unthrottled after another node reports that its trainers are waiting."""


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


class DurableWriter:
    """Performs the durable tier work of all jobs. Exists only if a durable tier is configured."""

    def __init__(self, context: DaemonContext, tier: Tier, waiters: SaveWaiters) -> None:
        self._context = context
        self._tier = tier
        self._waiters = waiters
        self._running: dict[tuple[str, CheckpointId, int], _ActiveWrite] = {}
        self._warned: dict[str, str] = {}
        self.last_failure: dict[str, str] = {}
        """Job -> reason for its last failed durable write. Cleared by the next success."""
        self._aborted: dict[str, CheckpointId] = {}
        """Job -> the last checkpoint whose write failed, on any node."""
        self._finalized: dict[str, CheckpointId] = {}
        """Job -> the checkpoint that this node finalized, if it is the newest."""
        self._partially_finalized: dict[str, CheckpointId] = {}
        """Job -> the checkpoint that is finalized in this node's directory, but possibly not yet in the others."""
        self._finalizer = CheckpointFinalizer(context, tier)
        self._cleanups: dict[str, asyncio.Lock] = {}
        """Job -> the lock of its retention passes."""
        self._expedited_until: dict[str, float] = {}
        """Job -> the time until which its writes are unthrottled."""
        self._active_finalizations = 0
        self._full_write_reason = ""
        self._draining = False
        self._changed = asyncio.Event()
        waiters.on_wait = self._expedite_running

    async def drain(self, jobs: Iterable[LocalJob]) -> None:
        """Wait until no write is running and no scheduled step can still become durable."""
        jobs = list(jobs)
        self._draining = True
        for write in self._running.values():
            write.work.expedite()
        logged = False
        while True:
            self._changed.clear()
            if not (self._running or self._active_finalizations or await self._has_pending_step(jobs)):
                return
            if not logged:
                logged = True
                self._context.log.info(
                    "ending", when=f"{self.format_pending(jobs)} is durable", or_else="baftd stop --force"
                )
            with contextlib.suppress(asyncio.TimeoutError):  # poll, because the loss of a node triggers no event
                await asyncio.wait_for(self._changed.wait(), RECHECK_INTERVAL)

    def forget(self, job: str) -> None:
        """Discard the state of a removed job, so that it does not affect a new job of the same name."""
        for table in (
            self._warned,
            self.last_failure,
            self._aborted,
            self._finalized,
            self._partially_finalized,
            self._cleanups,
        ):
            table.pop(job, None)

    def problem(self, job: str) -> str:
        """Return why the job's durable writes are stalled or failing, or "" if no problem is known."""
        writes = [
            (write.work.stalled_seconds, checkpoint)
            for (name, checkpoint, _), write in self._running.items()
            if name == job
        ]
        stalled, checkpoint = max(writes, default=(0.0, None))
        if checkpoint is not None and stalled > STALL_TIMEOUT:
            location = self._context.settings.durable_place
            reason = f"{location} has accepted no data for {stalled:.0f} s. Run `baftd doctor` to test it."
            return f"step {checkpoint.step} is still being written, and {reason}"
        return self.last_failure.get(job, "")

    def format_pending(self, jobs: Iterable[LocalJob]) -> str:
        """Describe the steps that the stopping daemon waits for, or return "" if it is not stopping."""
        if not self._draining:
            return ""
        steps = {(job, checkpoint.step) for job, checkpoint, _ in self._running}
        steps |= {(job.name, step) for job in jobs if job.view is not None for step in job.view.persist}
        return ", ".join(f"step {step} of job {job}" for job, step in sorted(steps)) or "the last step"

    async def _has_pending_step(self, jobs: list[LocalJob]) -> bool:
        """Return True if other nodes may still finish a step that this node might have to finalize."""
        for job in jobs:
            try:
                if job.view is not None and job.view.persist and await can_become_durable(self._context, job):
                    return True
            except Unreachable as error:
                job.log.warning("not_durable", why=str(error))
        return False

    # ------------------------------------------------------------------ shards

    def start_persist(self, job: LocalJob, command: StartPersist) -> None:
        """Start writing a shard of `job`, unless it is already being written."""
        key = (job.name, command.shard.checkpoint, command.rank)
        if key in self._running:
            return
        if self._aborted.get(job.name) == command.shard.checkpoint:  # a retry: a later attempt resumed from it
            del self._aborted[job.name]
        work = self._context.workers.create_work(
            "durable", command.shard.image_length, within=self._durable_period(job)
        )
        if self._is_urgent(job) or command.shard.image_length <= UNTHROTTLED_BYTES:
            work.expedite()
        write = self._running[key] = _ActiveWrite(threading.Event(), work, frozenset(job.machine.history.quarantined))
        self._context.tasks.start(self._write(job, command, write), f"durable write of {job.name} rank {command.rank}")

    def _is_urgent(self, job: LocalJob) -> bool:
        """Return True if anyone, on any node, is waiting for the job's writes."""
        until = self._expedited_until.get(job.name, float("-inf"))
        return self._draining or self._waiters.has_waiters(job) or self._context.clock() < until

    def _durable_period(self, job: LocalJob) -> float | None:
        """Return the seconds between durable checkpoints, or None if unknown."""
        every = self._context.settings.durable_every
        by_steps = job.progress.interval_seconds(every.steps) if every.steps else 0.0
        return min((seconds for seconds in (every.seconds, by_steps) if seconds), default=None)

    def cancel_persist(self, job: LocalJob, command: CancelPersist) -> None:
        """Cancel the write of a shard of `job`."""
        write = self._running.get((job.name, command.checkpoint, command.rank))
        if write is not None:
            write.stop()

    def expedite(self, job: LocalJob) -> None:
        """Stop throttling the job's writes for a while, because another node is waiting for them or soon will be."""
        self._expedited_until[job.name] = self._context.clock() + EXPEDITE_DURATION
        self._expedite_running(job)

    def _expedite_running(self, job: LocalJob) -> None:
        """Stop throttling the job's running writes."""
        for (name, _, _), write in self._running.items():
            if name == job.name:
                write.work.expedite()

    async def _write(self, job: LocalJob, command: StartPersist, write: _ActiveWrite) -> None:
        shard = command.shard
        key = (job.name, shard.checkpoint, command.rank)
        try:
            with write.work, self._context.workers.write_progress.track(job.name, shard.image_length) as progress:
                async with job.divergence.scanning(command.slot, shard) as hasher:
                    observed = replace(write, progress=progress, hasher=hasher)
                    record = await self._write_with_retry(job, command, observed)
            job.counters.add("late_work", write.work.late)
        except asyncio.CancelledError:
            write.stop()
            raise
        except (BaftError, OSError) as error:
            self._running.pop(key, None)
            self._changed.set()
            if isinstance(error, VerificationFailed):
                job.machine.mark_suspect(command.rank, shard.checkpoint)
            failure = self._local_error(error)
            if not write.cancel.is_set() or self._aborted.get(job.name) != shard.checkpoint:
                self._record_failure(job, command.rank, shard.checkpoint, failure)
            job.apply(job.machine.persist_failed(command.rank, shard.checkpoint, str(failure)))
            return
        self._running.pop(key, None)
        self._changed.set()
        if job.closed:
            return
        job.counters.add("durable_bytes", record.nbytes if record.written is None else record.written)
        job.planner.governor.add_durable_write(record.nbytes)
        job.journal.open_manifest().write_hints()
        job.apply(job.machine.persisted(command.rank, shard.checkpoint, record.to_fields()))

    async def _write_with_retry(self, job: LocalJob, command: StartPersist, write: _ActiveWrite) -> ShardRecord:
        """Write the shard. If the disk is full, retry once after retention has run."""
        durable = self._context.workers.durable
        if command.rank == 0 and job.name in self.last_failure:  # One node is enough, unless the disk is full.
            await self._free_space(job, command, full=False)
        try:
            return await durable(self._write_shard, job, command, write, throttle=write.work)
        except NoRoom:
            await self._free_space(job, command, full=True)
        return await durable(self._write_shard, job, command, write, throttle=write.work)

    async def _free_space(self, job: LocalJob, command: StartPersist, *, full: bool) -> None:
        """Apply retention ahead of a write. The last pass may not have run, and a failed write triggers none."""
        view, writing = job.view, command.shard.checkpoint
        if view is None or view.token != command.token or writing not in view.persisting:
            return
        try:
            await self._retain(job, [pin for pin in (view.restored, view.durable) if pin], writing, full=full)
            if full:  # Finish the deletions that other nodes have begun meanwhile.
                await self._context.workers.durable_metadata(self._tier.sweep, job.name)
        except (BaftError, OSError) as error:  # The write reports it too, if it matters.
            job.log.info("not_removed", step=writing.step, epoch=writing.epoch, why=str(error))

    @property
    def _is_shared(self) -> bool:
        """Return True if other nodes may write to the directory."""
        return self._context.coordinator.is_multi_node

    def _local_error(self, error: BaftError | OSError) -> BaftError:
        """Convert a local failure to a `BaftError`, prefixed with this node's name in a cluster."""
        failure = error if isinstance(error, BaftError) else Degraded(f"a durable write failed: {error}.")
        if self._is_shared:
            failure.message = f"node {self._context.node}: {failure.message}"
        return failure

    def _write_shard(self, job: LocalJob, command: StartPersist, write: _ActiveWrite) -> ShardRecord:
        shard = command.shard
        with job.spans.span("durable", rank=command.rank, step=shard.step, bytes=shard.image_length):
            return self._write_to_tier(job, command, write)

    def _write_to_tier(self, job: LocalJob, command: StartPersist, write: _ActiveWrite) -> ShardRecord:
        shard, file = command.shard, job.files.get(command.rank, command.slot)
        layout = job.files.layout_of(command.rank, command.slot, shard.tree_digest)
        epoch = job.machine.history.find(shard.token.epoch)
        incremental = None
        if self._context.settings.durable_incremental:
            warn = partial(self._context.call_in_loop, self._warn_full_write, job)
            incremental = IncrementalOptions(avoid=write.quarantined, pace=write.work.pace, warn=warn)
        request = ShardWrite(
            job=job.name,
            checkpoint=shard.checkpoint,
            rank=command.rank,
            world=shard.world,
            fd=file.fd,
            offset=IMAGE_OFFSET,
            length=shard.image_length,
            chunks=layout.chunks(shard.small_length),
            digests=shard.digests,
            token=shard.token,
            tree_digest=shard.tree_digest,
            updates=shard.updates,
            plan=shard.plan,
            parent=epoch.parent if epoch is not None else None,
            incremental=incremental,
            hasher=write.hasher,
        )
        return self._tier.write_shard(
            request, by=command.token, limiter=write.work, cancel=write.cancel, progress=write.progress
        )

    def _warn_full_write(self, job: LocalJob, reason: str) -> None:
        """Log why an incremental write stored a whole shard, unless the reason is the same as the last time."""
        if reason != self._full_write_reason:
            self._full_write_reason = reason
            job.log.warning("durable_not_incremental", why=reason)

    def on_aborted(self, job: LocalJob, event: TierAborted) -> None:
        """Handle an aborted durable checkpoint. A failure on this node has already been recorded."""
        if self._aborted.get(job.name) != event.checkpoint:
            error = Degraded(f"{event.checkpoint} could not be made durable: {event.reason}")
            self._record_failure(job, event.rank, event.checkpoint, error)
        if self._partially_finalized.get(job.name) == event.checkpoint:
            self._context.tasks.start(
                self._delete_partial(job, event.checkpoint), f"removal of {job.name} {event.checkpoint}"
            )

    async def _delete_partial(self, job: LocalJob, checkpoint: CheckpointId) -> None:
        """Delete a checkpoint that other directories did not finalize, so that retention does not count on it."""
        self._partially_finalized.pop(job.name, None)
        await self._context.workers.durable_metadata(self._tier.delete, job.name, checkpoint)

    def _record_failure(self, job: LocalJob, rank: int | None, checkpoint: CheckpointId, error: BaftError) -> None:
        self._aborted[job.name] = checkpoint
        text = str(error)
        self.last_failure[job.name] = text
        job.counters.add("durable_failed")
        kind = re.sub(r"[0-9]+", "#", text)  # treat the same error at another step as a repeat
        repeated = self._warned.get(job.name) == kind
        self._warned[job.name] = kind
        log = job.log.debug if repeated else job.log.warning  # warn once per cause; all failures are counted
        log("durable_write_failed", rank=rank, step=checkpoint.step, why=text, note="training continues")
        self._waiters.on_write_failed(job, checkpoint, error)

    # ------------------------------------------------------------------ checkpoints

    def write_manifest(self, job: LocalJob, command: WriteManifest) -> None:
        """Finalize a checkpoint whose shards are all durable."""
        self._context.tasks.start(self._commit(job, command), f"manifest of {job.name} {command.checkpoint}")

    async def _commit(self, job: LocalJob, command: WriteManifest) -> None:
        checkpoint = command.checkpoint
        self._active_finalizations += 1
        try:
            try:
                await self._finalize(job, command)
            except (BaftError, OSError) as error:
                failure = self._local_error(error)
                self._record_failure(job, None, checkpoint, failure)
                report: Submission = SendPersistFailed(command.token, checkpoint.step, 0, str(failure))
            else:
                self._finalized[job.name] = checkpoint
                report = ManifestWritten(checkpoint)
            await self._report(job, checkpoint, report)
        finally:
            self._active_finalizations -= 1
            self._changed.set()

    async def _report(self, job: LocalJob, checkpoint: CheckpointId, report: Submission) -> None:
        """Submit `report` until the coordinator is reachable. Otherwise it would only ask again a minute later."""
        logged = False
        while not job.closed:
            try:
                await self._context.coordinator.submit(job.name, report)
                return
            except Unreachable as error:
                if not logged:
                    logged = True
                    job.log.warning("durable_not_told", step=checkpoint.step, why=str(error))
            if self._draining and self._context.coordinator.health().away >= OUTAGE_TIMEOUT:
                return  # A restore reads the manifests, not the coordinator's record of them.
            await asyncio.sleep(REPORT_RETRY_DELAY)

    async def _finalize(self, job: LocalJob, command: WriteManifest) -> None:
        if spans_directories(command):
            self._partially_finalized[job.name] = command.checkpoint
        with job.spans.span("manifest", step=command.checkpoint.step):
            await self._finalizer.finalize(job.name, command, job.machine.history)

    async def finalize_for_peer(self, job: LocalJob, message: FinalizeRequest) -> Ack:
        """Write the manifest to this node's directory at another node's request. Raises `BaftError`."""
        checkpoint = CheckpointId(message.origin.epoch, message.step)
        with job.spans.span("manifest", step=message.step):
            await self._finalizer.write(message, job.machine.history)
        self._finalized[job.name] = self._partially_finalized[job.name] = checkpoint
        if self._aborted.get(job.name) == checkpoint:  # it was aborted meanwhile
            await self._delete_partial(job, checkpoint)
        return Ack()

    def on_committed(self, job: LocalJob, event: CheckpointCommitted) -> None:
        """Handle a checkpoint that became durable."""
        self._partially_finalized.pop(job.name, None)
        if self._finalized.get(job.name) != event.checkpoint:
            self._finalized.pop(job.name, None)
        job.counters.add("durable_written")
        self._warned.pop(job.name, None)
        self.last_failure.pop(job.name, None)
        job.log.info(
            "durable", step=event.checkpoint.step, epoch=event.checkpoint.epoch, path=self.path(job, event.checkpoint)
        )

    def path(self, job: LocalJob, checkpoint: CheckpointId) -> str:
        """Return the directory of a durable checkpoint."""
        return f"{self._context.settings.durable_place}/{job.name}/{checkpoint}"

    # ------------------------------------------------------------------ retention

    def retain(self, job: LocalJob, event: ApplyRetention) -> None:
        """Delete expired checkpoints, if this node is responsible for that."""
        if self._is_shared and job.name not in self._finalized:
            return
        self._context.tasks.start(self._retain(job, event.pinned), f"retention of {job.name}")

    async def _retain(
        self, job: LocalJob, pinned: Iterable[CheckpointId], writing: CheckpointId | None = None, *, full: bool = False
    ) -> None:
        """Run a retention pass, after any that is in progress. See `to_delete` for the arguments."""
        token, workers = job.token, self._context.workers
        if token is None:
            return
        async with self._cleanups.setdefault(job.name, asyncio.Lock()):
            if self._is_shared or writing:  # a dead writer's files would otherwise keep their checkpoint forever
                await workers.durable_metadata(partial(self._tier.sweep, job.name, writing=writing))
            found = await workers.durable_metadata(lambda: list(self._tier.list(job.name)))
            in_use = [*pinned, *(checkpoint for name, checkpoint, _ in self._running if name == job.name)]
            history = job.machine.history
            expired = await expired_checkpoints(
                self._context, self._tier, job.name, history, found, in_use=in_use, writing=writing, full=full
            )
            await self._delete(job, token, expired)

    async def _delete(self, job: LocalJob, token: FencingToken, expired: Iterable[CheckpointId]) -> None:
        workers = self._context.workers
        for checkpoint in expired:
            if (
                job.machine.is_planning_restore or job.token != token
            ):  # A restore may select it; the next pass decides again.
                return
            try:
                freed = await workers.durable_metadata(
                    lambda checkpoint=checkpoint: self._tier.delete(job.name, checkpoint, token=token)
                )
            except TryAgain as busy:  # it is being read; the next pass retries
                job.log.info("not_removed", step=checkpoint.step, epoch=checkpoint.epoch, why=str(busy))
                continue
            except (BaftError, OSError) as error:
                job.log.warning("not_removed", step=checkpoint.step, epoch=checkpoint.epoch, why=str(error))
                continue
            job.counters.add("durable_removed")
            job.log.info("removed", step=checkpoint.step, epoch=checkpoint.epoch, bytes=freed)
