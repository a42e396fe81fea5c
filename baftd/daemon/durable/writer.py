"""Durable tier work on this node: writing shards, finalizing checkpoints and applying retention.

The coordinator decides which steps become durable. All of this is best effort: a full or read-only directory costs a
warning and a counter, never a training step.

Several nodes may share the directory. Each writes the shards of its own ranks. The node that finalizes a checkpoint
(`finalize.py`) also applies retention, as does any node that finds the directory full.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import threading
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial

from baftd.checkpoint.commit.machine import Committed, GivenUp, Retain, WriteManifest
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import Held, Source
from baftd.checkpoint.node.commands import CancelPersist, StartPersist
from baftd.daemon.durable.drain import LOOK_AGAIN, can_become_durable
from baftd.daemon.durable.finalize import Naming, is_spread
from baftd.daemon.durable.retention import expired_checkpoints
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.job.waiters import Waiters
from baftd.daemon.runtime.context import Context
from baftd.daemon.runtime.throttle import AT_ONCE, Work
from baftd.errors import BaftError, Degraded, NoRoom, TryAgain, Unreachable
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.storage.base.interface import ShardRecord, ShardWrite, Tier
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes import NameCheckpoint

__all__ = ["DurableWriter"]

SILENT = 20.0
"""Seconds without progress after which a write is reported as stalled."""
TELL_AGAIN = 1.0
"""Seconds before the outcome of a write is reported again to an unreachable coordinator."""
HURRIED = 60.0
"""Seconds for which writes are unthrottled after another node reports that its trainers are waiting."""


@dataclass(frozen=True)
class _Write:
    """A shard write in progress."""

    cancel: threading.Event
    work: Work

    def stop(self) -> None:
        self.cancel.set()
        self.work.hurry()  # wake it if it is sleeping in the throttle


class DurableWriter:
    """Performs the durable tier work of all jobs. Exists only if a durable tier is configured."""

    def __init__(self, context: Context, tier: Tier, waiters: Waiters) -> None:
        self._context = context
        self._tier = tier
        self._waiters = waiters
        self._running: dict[tuple[str, CheckpointId, int], _Write] = {}
        self._warned: dict[str, str] = {}
        self.last_failure: dict[str, str] = {}
        """Job -> reason for its last failed durable write. Cleared by the next success."""
        self._given_up: dict[str, CheckpointId] = {}
        """Job -> the last checkpoint whose write failed, on any node."""
        self._named: dict[str, CheckpointId] = {}
        """Job -> the checkpoint that this node finalized, if it is the newest."""
        self._partial: dict[str, CheckpointId] = {}
        """Job -> the checkpoint that is finalized in this node's directory, but possibly not yet in the others."""
        self._names = Naming(context, tier)
        self._pinned: dict[str, Retain] = {}
        """Job -> the last retention event."""
        self._hurried: dict[str, float] = {}
        """Job -> the time until which its writes are unthrottled."""
        self._naming = 0
        self._retaining = self._retained = 0
        self._draining = False
        self._changed = asyncio.Event()
        waiters.wanted = self._hurry

    async def drained(self, jobs: Iterable[JobOnNode]) -> None:
        """Wait until no write is running and no scheduled step can still become durable."""
        jobs = list(jobs)
        self._draining = True
        for write in self._running.values():
            write.work.hurry()
        logged = False
        while True:
            self._changed.clear()
            if not (self._running or self._naming or await self._is_awaited(jobs)):
                return
            if not logged:
                logged = True
                self._context.log.info("ending", when=f"{self.ending(jobs)} is durable", or_else="baftd stop --force")
            with contextlib.suppress(asyncio.TimeoutError):  # poll, because the loss of a node triggers no event
                await asyncio.wait_for(self._changed.wait(), LOOK_AGAIN)

    def forget(self, job: str) -> None:
        """Discard the state of a removed job, so that it does not affect a new job of the same name."""
        for table in (self._warned, self.last_failure, self._given_up, self._named, self._partial, self._pinned):
            table.pop(job, None)

    def problem(self, job: str) -> str:
        """Return why the job's durable writes are stalled or failing, or "" if no problem is known."""
        writes = [
            (write.work.silent, checkpoint) for (name, checkpoint, _), write in self._running.items() if name == job
        ]
        stalled, checkpoint = max(writes, default=(0.0, None))
        if checkpoint is not None and stalled > SILENT:
            location = self._context.settings.durable_place
            reason = f"{location} has accepted no data for {stalled:.0f} s. Run `baftd doctor` to test it."
            return f"step {checkpoint.step} is still being written, and {reason}"
        return self.last_failure.get(job, "")

    def ending(self, jobs: Iterable[JobOnNode]) -> str:
        """Describe the steps that the stopping daemon waits for, or return "" if it is not stopping."""
        if not self._draining:
            return ""
        steps = {(job, checkpoint.step) for job, checkpoint, _ in self._running}
        steps |= {(job.name, step) for job in jobs if job.view is not None for step in job.view.persist}
        return ", ".join(f"step {step} of job {job}" for job, step in sorted(steps)) or "the last step"

    async def _is_awaited(self, jobs: list[JobOnNode]) -> bool:
        """Return True if other nodes may still finish a step that this node might have to finalize."""
        for job in jobs:
            if job.view is not None and job.view.persist and await can_become_durable(self._context, job):
                return True
        return False

    # ------------------------------------------------------------------ shards

    def start_persist(self, job: JobOnNode, command: StartPersist) -> None:
        """Start writing a shard of `job`, unless it is already being written."""
        key = (job.name, command.shard.checkpoint, command.rank)
        if key in self._running:
            return
        if self._given_up.get(job.name) == command.shard.checkpoint:  # a retry: a later attempt resumed from it
            del self._given_up[job.name]
        work = self._context.workers.work("durable", command.shard.image_length, within=self._until_next(job))
        if self._is_wanted(job) or command.shard.image_length <= AT_ONCE:
            work.hurry()
        write = self._running[key] = _Write(threading.Event(), work)
        self._context.tasks.start(self._write(job, command, write), f"durable write of {job.name} rank {command.rank}")

    def _is_wanted(self, job: JobOnNode) -> bool:
        """Return True if anyone, on any node, is waiting for the job's writes."""
        until = self._hurried.get(job.name, float("-inf"))
        return self._draining or self._waiters.anybody(job) or self._context.clock() < until

    def _until_next(self, job: JobOnNode) -> float | None:
        """Return the seconds between durable checkpoints, or None if unknown."""
        every, step = self._context.settings.durable_every, job.pace.median_step
        return min((seconds for seconds in (every.seconds, every.steps * step) if seconds), default=None)

    def cancel_persist(self, job: JobOnNode, command: CancelPersist) -> None:
        """Cancel the write of a shard of `job`."""
        write = self._running.get((job.name, command.checkpoint, command.rank))
        if write is not None:
            write.stop()

    def hurry(self, job: JobOnNode) -> None:
        """Stop throttling the job's writes for a while, because another node is waiting for them or soon will be."""
        self._hurried[job.name] = self._context.clock() + HURRIED
        self._hurry(job)

    def _hurry(self, job: JobOnNode) -> None:
        """Stop throttling the job's running writes."""
        for (name, _, _), write in self._running.items():
            if name == job.name:
                write.work.hurry()

    async def _write(self, job: JobOnNode, order: StartPersist, write: _Write) -> None:
        shard = order.shard
        key = (job.name, shard.checkpoint, order.rank)
        try:
            with write.work:
                async with job.divergence.scanning(order.slot, shard, urgent=write.work.raised):
                    record = await self._write_where_room(job, order, write)
            job.counters.add("late_work", write.work.late)
        except asyncio.CancelledError:
            write.stop()
            raise
        except (BaftError, OSError) as error:
            self._running.pop(key, None)
            self._changed.set()
            failure = self._ours(error)
            if not write.cancel.is_set() or self._given_up.get(job.name) != shard.checkpoint:
                self._failed(job, order.rank, shard.checkpoint, failure)
            job.apply(job.core.persist_failed(order.rank, shard.checkpoint, str(failure)))
            return
        self._running.pop(key, None)
        self._changed.set()
        if job.closed:
            return
        job.counters.add("durable_bytes", record.nbytes)
        held = Held(shard, Source("durable", "", record.to_fields()))
        job.records.open_manifest().hold(held, self._context.incarnation)
        job.apply(job.core.persisted(order.rank, shard.checkpoint, record.to_fields()))

    async def _write_where_room(self, job: JobOnNode, order: StartPersist, write: _Write) -> ShardRecord:
        """Write the shard. If the disk is full, retry once after retention has run."""
        durable, retained = self._context.workers.durable, self._retained
        try:
            return await durable(self._write_shard, job, order, write, paced=write.work)
        except NoRoom:
            last_retain = self._pinned.get(job.name) if self._shared else None
            if last_retain is not None:
                await self._make_room(job, last_retain)  # the responsible node may not have run it yet
            elif not self._retaining and self._retained == retained:  # no retention has run since the write began
                raise
        while self._retaining:
            self._changed.clear()
            await self._changed.wait()
        return await durable(self._write_shard, job, order, write, paced=write.work)

    @property
    def _shared(self) -> bool:
        """Return True if other nodes may write to the directory."""
        return self._context.coordinator.several_nodes

    def _ours(self, error: BaftError | OSError) -> BaftError:
        """Convert a local failure to a `BaftError`, prefixed with this node's name in a cluster."""
        failure = error if isinstance(error, BaftError) else Degraded(f"a durable write failed: {error}.")
        if self._shared:
            failure.message = f"node {self._context.node}: {failure.message}"
        return failure

    def _write_shard(self, job: JobOnNode, order: StartPersist, write: _Write) -> ShardRecord:
        shard = order.shard
        with job.spans.span("durable", rank=order.rank, step=shard.step, bytes=shard.image_length):
            return self._write_paced(job, order, write)

    def _write_paced(self, job: JobOnNode, order: StartPersist, write: _Write) -> ShardRecord:
        shard, file = order.shard, job.files.get(order.rank, order.slot)
        layout = job.files.layout_of(order.rank, order.slot, shard.tree_digest)
        epoch = job.core.history.find(shard.token.epoch)
        request = ShardWrite(
            job=job.name,
            checkpoint=shard.checkpoint,
            rank=order.rank,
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
        )
        return self._tier.write_shard(request, by=order.token, limiter=write.work, cancel=write.cancel)

    def given_up(self, job: JobOnNode, news: GivenUp) -> None:
        """Handle an aborted durable checkpoint. A failure on this node has already been recorded."""
        if self._given_up.get(job.name) != news.checkpoint:
            error = Degraded(f"{news.checkpoint} could not be made durable: {news.reason}")
            self._failed(job, news.rank, news.checkpoint, error)
        if self._partial.get(job.name) == news.checkpoint:
            self._context.tasks.start(self._unname(job, news.checkpoint), f"removal of {job.name} {news.checkpoint}")

    async def _unname(self, job: JobOnNode, checkpoint: CheckpointId) -> None:
        """Delete a checkpoint that other directories did not finalize, so that retention does not count on it."""
        self._partial.pop(job.name, None)
        await self._context.workers.durable(self._tier.delete, job.name, checkpoint)

    def _failed(self, job: JobOnNode, rank: int | None, checkpoint: CheckpointId, error: BaftError) -> None:
        self._given_up[job.name] = checkpoint
        text = str(error)
        self.last_failure[job.name] = text
        job.counters.add("durable_failed")
        kind = re.sub(r"[0-9]+", "#", text)  # treat the same error at another step as a repeat
        repeated = self._warned.get(job.name) == kind
        self._warned[job.name] = kind
        log = job.log.debug if repeated else job.log.warning  # warn once per cause; all failures are counted
        log("durable_write_failed", rank=rank, step=checkpoint.step, why=text, note="training continues")
        self._waiters.failed(job, checkpoint, error)

    # ------------------------------------------------------------------ checkpoints

    def write_manifest(self, job: JobOnNode, order: WriteManifest) -> None:
        """Finalize a checkpoint whose shards are all durable."""
        self._context.tasks.start(self._commit(job, order), f"manifest of {job.name} {order.checkpoint}")

    async def _commit(self, job: JobOnNode, order: WriteManifest) -> None:
        coordinator, checkpoint = self._context.coordinator, order.checkpoint
        self._naming += 1
        try:
            try:
                await self._name(job, order)
            except (BaftError, OSError) as error:
                failure = self._ours(error)
                self._failed(job, None, checkpoint, failure)
                report = partial(coordinator.durable_failed, job.name, order.token, checkpoint.step, 0, str(failure))
            else:
                self._named[job.name] = checkpoint
                report = partial(coordinator.manifest_written, job.name, checkpoint)
            await self._tell(job, checkpoint, report)
        finally:
            self._naming -= 1
            self._changed.set()

    async def _tell(self, job: JobOnNode, checkpoint: CheckpointId, say: Callable[[], Awaitable[None]]) -> None:
        """Call `report` until the coordinator is reachable. Otherwise it would only ask again a minute later."""
        logged = False
        while not job.closed:
            try:
                await say()
                return
            except Unreachable as error:
                if not logged:
                    logged = True
                    job.log.warning("durable_not_told", step=checkpoint.step, why=str(error))
            await asyncio.sleep(TELL_AGAIN)

    async def _name(self, job: JobOnNode, order: WriteManifest) -> None:
        if is_spread(order):
            self._partial[job.name] = order.checkpoint
        with job.spans.span("manifest", step=order.checkpoint.step):
            await self._names.name(job.name, order, job.core.history)

    async def name_for(self, job: JobOnNode, message: NameCheckpoint) -> Ack:
        """Write the manifest to this node's directory at another node's request. Raises `BaftError`."""
        checkpoint = CheckpointId(message.origin.epoch, message.step)
        with job.spans.span("manifest", step=message.step):
            await self._names.write(message, job.core.history)
        self._named[job.name] = self._partial[job.name] = checkpoint
        if self._given_up.get(job.name) == checkpoint:  # it was aborted meanwhile
            await self._unname(job, checkpoint)
        return Ack()

    def committed(self, job: JobOnNode, news: Committed) -> None:
        """Handle a checkpoint that became durable."""
        self._partial.pop(job.name, None)
        if self._named.get(job.name) != news.checkpoint:
            self._named.pop(job.name, None)
        job.counters.add("durable_written")
        self._warned.pop(job.name, None)
        self.last_failure.pop(job.name, None)
        job.log.info(
            "durable", step=news.checkpoint.step, epoch=news.checkpoint.epoch, path=self.path(job, news.checkpoint)
        )

    def path(self, job: JobOnNode, checkpoint: CheckpointId) -> str:
        """Return the directory of a durable checkpoint."""
        return f"{self._context.settings.durable_place}/{job.name}/{checkpoint}"

    # ------------------------------------------------------------------ retention

    def retain(self, job: JobOnNode, news: Retain) -> None:
        """Delete expired checkpoints, if this node is responsible for that."""
        self._pinned[job.name] = news
        if self._shared and job.name not in self._named:
            return
        self._context.tasks.start(self._make_room(job, news), f"retention of {job.name}")

    async def _make_room(self, job: JobOnNode, news: Retain) -> None:
        self._retaining += 1
        try:
            await self._retain(job, news)
        finally:
            self._retaining -= 1
            self._retained += 1
            self._changed.set()

    async def _retain(self, job: JobOnNode, news: Retain) -> None:
        token = job.token
        if token is None:
            return
        workers = self._context.workers
        if self._shared:  # a lost node's leftovers would otherwise keep their checkpoint forever
            await workers.durable(self._tier.sweep, job.name)
        found = await workers.durable(lambda: list(self._tier.list(job.name)))
        in_use = [*news.pinned, *(checkpoint for name, checkpoint, _ in self._running if name == job.name)]
        expired = await expired_checkpoints(self._context, self._tier, job.name, job.core.history, found, in_use=in_use)
        ranks = {checkpoint.checkpoint: range(checkpoint.world) for checkpoint in found}
        for checkpoint in expired:
            if job.core.planning or job.token != token:  # A restore may select it; the next pass decides again.
                return
            try:
                freed = await workers.durable(
                    lambda checkpoint=checkpoint: self._tier.delete(job.name, checkpoint, token=token)
                )
            except TryAgain as busy:  # it is being read; the next pass retries
                job.log.info("not_removed", step=checkpoint.step, epoch=checkpoint.epoch, why=str(busy))
                continue
            except (BaftError, OSError) as error:
                job.log.warning("not_removed", step=checkpoint.step, epoch=checkpoint.epoch, why=str(error))
                continue
            if job.records.manifest is not None and not job.closed:
                for rank in ranks.get(checkpoint, ()):
                    job.records.manifest.release("durable", checkpoint, rank)
            job.counters.add("durable_removed")
            job.log.info("removed", step=checkpoint.step, epoch=checkpoint.epoch, bytes=freed)
