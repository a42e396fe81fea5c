"""The durable tier's work on this node: writing shards, naming checkpoints complete, retention.

The coordinator decides which steps become durable. Everything here is weak: a full or read-only directory costs a
warning and a counter, never a training step.

Several nodes may share the directory. Each writes the shards of its ranks; the one that is asked for a checkpoint's
manifest (`naming.py`) also removes what retention lets go. Another one that finds the directory full does the same for
itself.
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
"""Seconds without a byte after which a write is said to hang."""
TELL_AGAIN = 1.0
"""Seconds until a coordinator that was away is told again what has become of a step."""
HURRIED = 60.0
"""Seconds for which everything is written at once after another node has said that processes wait for it there."""


@dataclass(frozen=True)
class _Write:
    """The write of one shard."""

    cancel: threading.Event
    work: Work

    def stop(self) -> None:
        self.cancel.set()
        self.work.hurry()  # it may be held back


class DurableWriter:
    """Carries out durable work of all jobs. Only made where a durable tier is on."""

    def __init__(self, context: Context, tier: Tier, waiters: Waiters) -> None:
        self._context = context
        self._tier = tier
        self._waiters = waiters
        self._running: dict[tuple[str, CheckpointId, int], _Write] = {}
        self._warned: dict[str, str] = {}
        self.last_failure: dict[str, str] = {}
        """Job -> why its last durable write failed; gone with the next success."""
        self._given_up: dict[str, CheckpointId] = {}
        """Job -> the last checkpoint that failed, here or on another node."""
        self._named: dict[str, CheckpointId] = {}
        """Job -> the checkpoint that this node has named complete, if that is the newest."""
        self._partial: dict[str, CheckpointId] = {}
        """Job -> the checkpoint that is named complete in the directory of this node, and perhaps not yet in others."""
        self._names = Naming(context, tier)
        self._pinned: dict[str, Retain] = {}
        """Job -> what retention was last told."""
        self._hurried: dict[str, float] = {}
        """Job -> until when its shards are written at once."""
        self._naming = 0
        self._retaining = self._retained = 0
        """How often retention is at work now, and has been."""
        self._draining = False
        self._changed = asyncio.Event()
        waiters.wanted = self._hurry

    async def drained(self, jobs: Iterable[JobOnNode]) -> None:
        """Return when nothing is being written, and no decided step is left that can still become durable."""
        jobs = list(jobs)
        self._draining = True
        for write in self._running.values():
            write.work.hurry()
        told = False
        while True:
            self._changed.clear()
            if not (self._running or self._naming or await self._is_awaited(jobs)):
                return
            if not told:
                told = True
                self._context.log.info("ending", when=f"{self.ending(jobs)} is durable", or_else="baftd stop --force")
            with contextlib.suppress(asyncio.TimeoutError):  # nobody says that a node is lost
                await asyncio.wait_for(self._changed.wait(), LOOK_AGAIN)

    def forget(self, job: str) -> None:
        """Discard the state of a removed job, so that it does not affect a new job of the same name."""
        for table in (self._warned, self.last_failure, self._given_up, self._named, self._partial, self._pinned):
            table.pop(job, None)

    def problem(self, job: str) -> str:
        """Why nothing of a job becomes durable; empty: it does, as far as is known."""
        writes = [
            (write.work.silent, checkpoint) for (name, checkpoint, _), write in self._running.items() if name == job
        ]
        silent, checkpoint = max(writes, default=(0.0, None))
        if checkpoint is not None and silent > SILENT:
            place = self._context.settings.durable_place
            why = f"{place} has taken nothing for {silent:.0f} s. `baftd doctor` tries it."
            return f"step {checkpoint.step} is still being written, and {why}"
        return self.last_failure.get(job, "")

    def ending(self, jobs: Iterable[JobOnNode]) -> str:
        """What a daemon that was told to end waits for; empty: it was not."""
        if not self._draining:
            return ""
        steps = {(job, checkpoint.step) for job, checkpoint, _ in self._running}
        steps |= {(job.name, step) for job in jobs if job.view is not None for step in job.view.persist}
        return ", ".join(f"step {step} of job {job}" for job, step in sorted(steps)) or "the last step"

    async def _is_awaited(self, jobs: list[JobOnNode]) -> bool:
        """Whether other nodes may yet finish a step, and need this one to name it complete."""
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
        if self._given_up.get(job.name) == command.shard.checkpoint:  # it is tried again: a later start began from it
            del self._given_up[job.name]
        work = self._context.workers.work("durable", command.shard.image_length, within=self._until_next(job))
        if self._is_wanted(job) or command.shard.image_length <= AT_ONCE:
            work.hurry()
        write = self._running[key] = _Write(threading.Event(), work)
        self._context.tasks.start(self._write(job, command, write), f"durable write of {job.name} rank {command.rank}")

    def _is_wanted(self, job: JobOnNode) -> bool:
        """Whether somebody waits for what is written, here or on another node."""
        until = self._hurried.get(job.name, float("-inf"))
        return self._draining or self._waiters.anybody(job) or self._context.clock() < until

    def _until_next(self, job: JobOnNode) -> float | None:
        """Seconds until the next step is to become durable, as far as that is known."""
        every, step = self._context.settings.durable_every, job.pace.median_step
        return min((seconds for seconds in (every.seconds, every.steps * step) if seconds), default=None)

    def cancel_persist(self, job: JobOnNode, command: CancelPersist) -> None:
        """Cancel the write of a shard of `job`."""
        write = self._running.get((job.name, command.checkpoint, command.rank))
        if write is not None:
            write.stop()

    def hurry(self, job: JobOnNode) -> None:
        """On another node somebody waits for a step of the job to be durable, or soon will."""
        self._hurried[job.name] = self._context.clock() + HURRIED
        self._hurry(job)

    def _hurry(self, job: JobOnNode) -> None:
        """Somebody waits for a step of the job to be durable."""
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
        """Write the shard; on a full disk once more when what retention lets go has gone."""
        durable, retained = self._context.workers.durable, self._retained
        try:
            return await durable(self._write_shard, job, order, write, paced=write.work)
        except NoRoom:
            pinned = self._pinned.get(job.name) if self._shared else None
            if pinned is not None:
                await self._make_room(job, pinned)  # the node whose turn it is may not have come to it
            elif not self._retaining and self._retained == retained:  # nor has any gone since the write began
                raise
        while self._retaining:
            self._changed.clear()
            await self._changed.wait()
        return await durable(self._write_shard, job, order, write, paced=write.work)

    @property
    def _shared(self) -> bool:
        """Whether other nodes may write to the directory."""
        return self._context.coordinator.several_nodes

    def _ours(self, error: BaftError | OSError) -> BaftError:
        """What has failed here: names this node, if others hear of it."""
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
        """A checkpoint does not become durable. What has failed on this node is known already."""
        if self._given_up.get(job.name) != news.checkpoint:
            error = Degraded(f"{news.checkpoint} does not become durable: {news.reason}")
            self._failed(job, news.rank, news.checkpoint, error)
        if self._partial.get(job.name) == news.checkpoint:
            self._context.tasks.start(self._unname(job, news.checkpoint), f"removal of {job.name} {news.checkpoint}")

    async def _unname(self, job: JobOnNode, checkpoint: CheckpointId) -> None:
        """Other directories lack their manifest of it: retention must not count it as one that can be restored."""
        self._partial.pop(job.name, None)
        await self._context.workers.durable(self._tier.delete, job.name, checkpoint)

    def _failed(self, job: JobOnNode, rank: int | None, checkpoint: CheckpointId, error: BaftError) -> None:
        self._given_up[job.name] = checkpoint
        text = str(error)
        self.last_failure[job.name] = text
        job.counters.add("durable_failed")
        kind = re.sub(r"[0-9]+", "#", text)  # the same trouble at another step
        again = self._warned.get(job.name) == kind
        self._warned[job.name] = kind
        say = job.log.debug if again else job.log.warning  # the same reason is said once, and counted
        say("durable_write_failed", rank=rank, step=checkpoint.step, why=text, note="training goes on")
        self._waiters.failed(job, checkpoint, error)

    # ------------------------------------------------------------------ checkpoints

    def write_manifest(self, job: JobOnNode, order: WriteManifest) -> None:
        """Every part is durable: name the checkpoint complete."""
        self._context.tasks.start(self._commit(job, order), f"manifest of {job.name} {order.checkpoint}")

    async def _commit(self, job: JobOnNode, order: WriteManifest) -> None:
        coordinator, checkpoint = self._context.coordinator, order.checkpoint
        self._naming += 1
        try:
            try:
                await self._name(job, order)
            except (BaftError, OSError) as error:
                why = self._ours(error)
                self._failed(job, None, checkpoint, why)
                say = partial(coordinator.durable_failed, job.name, order.token, checkpoint.step, 0, str(why))
            else:
                self._named[job.name] = checkpoint
                say = partial(coordinator.manifest_written, job.name, checkpoint)
            await self._tell(job, checkpoint, say)
        finally:
            self._naming -= 1
            self._changed.set()

    async def _tell(self, job: JobOnNode, checkpoint: CheckpointId, say: Callable[[], Awaitable[None]]) -> None:
        """Until the coordinator has heard it. It would ask again by itself, a minute later."""
        told = False
        while not job.closed:
            try:
                await say()
                return
            except Unreachable as error:
                if not told:
                    told = True
                    job.log.warning("durable_not_told", step=checkpoint.step, why=str(error))
            await asyncio.sleep(TELL_AGAIN)

    async def _name(self, job: JobOnNode, order: WriteManifest) -> None:
        if is_spread(order):
            self._partial[job.name] = order.checkpoint
        with job.spans.span("manifest", step=order.checkpoint.step):
            await self._names.name(job.name, order, job.core.history)

    async def name_for(self, job: JobOnNode, message: NameCheckpoint) -> Ack:
        """Another node asks for the manifest in this node's directory. Raises `BaftError`."""
        checkpoint = CheckpointId(message.origin.epoch, message.step)
        with job.spans.span("manifest", step=message.step):
            await self._names.write(message, job.core.history)
        self._named[job.name] = self._partial[job.name] = checkpoint
        if self._given_up.get(job.name) == checkpoint:  # it took too long
            await self._unname(job, checkpoint)
        return Ack()

    def committed(self, job: JobOnNode, news: Committed) -> None:
        """A checkpoint is durable."""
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
        """Directory of a durable checkpoint."""
        return f"{self._context.settings.durable_place}/{job.name}/{checkpoint}"

    # ------------------------------------------------------------------ retention

    def retain(self, job: JobOnNode, news: Retain) -> None:
        """Delete what retention lets go, where that is up to this node."""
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
        if self._shared:  # what a node that is lost has left would keep its checkpoint for ever
            await workers.durable(self._tier.sweep, job.name)
        found = await workers.durable(lambda: list(self._tier.list(job.name)))
        in_use = [*news.pinned, *(checkpoint for name, checkpoint, _ in self._running if name == job.name)]
        gone = await expired_checkpoints(self._context, self._tier, job.name, job.core.history, found, in_use=in_use)
        ranks = {checkpoint.checkpoint: range(checkpoint.world) for checkpoint in found}
        for checkpoint in gone:
            if job.core.planning or job.token != token:  # A restore may select it; the next pass decides again.
                return
            try:
                freed = await workers.durable(
                    lambda checkpoint=checkpoint: self._tier.delete(job.name, checkpoint, token=token)
                )
            except TryAgain as reader:  # the next retention does
                job.log.info("not_removed", step=checkpoint.step, epoch=checkpoint.epoch, why=str(reader))
                continue
            except (BaftError, OSError) as error:
                job.log.warning("not_removed", step=checkpoint.step, epoch=checkpoint.epoch, why=str(error))
                continue
            if job.records.manifest is not None and not job.closed:
                for rank in ranks.get(checkpoint, ()):
                    job.records.manifest.release("durable", checkpoint, rank)
            job.counters.add("durable_removed")
            job.log.info("removed", step=checkpoint.step, epoch=checkpoint.epoch, bytes=freed)
