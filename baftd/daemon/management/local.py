"""This node's part of a save, pin, fork or removal."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

import msgpack

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import StoredShard
from baftd.daemon.durable.persist import newest_persistable, persist_newest
from baftd.daemon.job.durable.finalize import CheckpointFinalizer
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.reclaim import has_trainers
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.wire_convert import read_token
from baftd.errors import TryAgain, UsageError
from baftd.storage.base.forking import copy_shard
from baftd.storage.base.interface import DurableCheckpoint, Tier
from baftd.storage.base.retention import stored_bytes
from baftd.storage.base.tags import PIN, Tag
from baftd.storage.base.throttling import run_waiting
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes.durable import PersistCheckpoint, PersistNewest
from baftd.wire.messages.nodes.management import (
    CatalogEntry,
    CatalogRequest,
    CommitFork,
    CopyShard,
    DeleteDurable,
    DropMemory,
    NodeCatalog,
    ShardCopied,
    UpdateTags,
    WireTag,
)

__all__ = ["LocalOperations"]

IDLE_TIMEOUT = 20.0
"""Seconds that a removal waits for the transfers of a stopped job to finish."""


class LocalOperations:
    """Operates on this node's memory and durable tier. `release` closes a job and frees its memory."""

    def __init__(
        self,
        context: DaemonContext,
        clients: ClientTable,
        jobs: Mapping[str, LocalJob],
        release: Callable[[LocalJob], None],
    ) -> None:
        self._context = context
        self._clients = clients
        self._jobs = jobs
        self._release = release

    async def copy_shard(self, request: CopyShard) -> ShardCopied:
        """Copy a shard to a fork, from the store or from a slot."""
        if request.from_slot and request.job in self._jobs:
            from baftd.daemon.management.partial_fork import copy_slot  # imports NumPy

            record = await copy_slot(self._jobs[request.job], request)
            return ShardCopied(msgpack.packb([record.to_fields()]))
        workers = self._context.workers
        with workers.store_waiter(request.new_job, "write") as waiter:
            return await workers.urgent(run_waiting, waiter, self._copy_stored_shard, request)

    async def commit_fork(self, request: CommitFork) -> Ack:
        """Write the manifest of a fork."""
        await CheckpointFinalizer(self._context, self._tier).write(request.manifest, History())
        return Ack()

    async def update_tags(self, request: UpdateTags) -> Ack:
        """Write tags and delete pins."""
        await self._context.workers.query_storage(self._update_tags, request)
        return Ack()

    async def delete_durable(self, request: DeleteDurable) -> Ack:
        """Delete a checkpoint or a job from the store."""
        await self._context.workers.urgent(self._delete_durable, request)
        return Ack()

    def is_open(self, name: str) -> bool:
        """Return whether the daemon has the job open."""
        return name in self._jobs

    def close_if_empty(self, job: LocalJob) -> None:
        """Close a job that has neither processes nor data in this node's memory."""
        if not (
            job.closed
            or job.manual_restore_active
            or job.arena.slots()
            or job.arena.has_peer_data()
            or self._is_running(job.name)
        ):
            self._release(job)

    @property
    def _tier(self) -> Tier:
        if self._context.tier is None:
            raise UsageError(f"node {self._context.node} has no durable tier.")
        return self._context.tier

    def _is_running(self, name: str) -> bool:
        return has_trainers(self._jobs.get(name), self._clients.of_job(name), self._context.root.job(name))

    async def catalog(self, request: CatalogRequest) -> NodeCatalog:
        """List a job's checkpoints on this node."""
        context, name = self._context, request.job
        catalog = NodeCatalog()
        if request.durable and context.tier is not None:
            catalog = await context.workers.require_storage(name, self._durable_catalog, name, request.from_step)
        shards: dict[CheckpointId, list[StoredShard]] = {}
        job = self._jobs.get(name)
        if job is not None:
            await job.flush()
            for held in job.inventory().shards:
                if held.source.tier != "durable":
                    shards.setdefault(held.shard.checkpoint, []).append(held)
        for checkpoint, parts in shards.items():
            nbytes = sum(held.shard.image_length for held in parts if held.source.tier == "memory")
            catalog.entries.append(CatalogEntry((checkpoint.epoch, checkpoint.step), "memory", nbytes))
        catalog.running = self._is_running(name)
        history = await context.coordinator.history(name)
        has_manifest = context.state.cached(context.state.path / name / "manifest") is not None
        catalog.exists |= bool(shards or catalog.running or history.epoch or history.highest_step or has_manifest)
        return catalog

    def _durable_catalog(self, job: str, from_step: int) -> NodeCatalog:
        tier = self._tier
        tags = [
            WireTag(tag.kind, tag.name, (tag.checkpoint.epoch, tag.checkpoint.step), (tag.error or tag.detail)[:4000])
            for tag in tier.tags(job)
        ]
        only = {stored for stored in tier.checkpoint_ids(job) if stored.step >= from_step} if from_step else None
        entries = [self._durable_entry(found) for found in tier.list(job, only=only)]
        return NodeCatalog(entries, tags, durable=True, exists=bool(entries or tags) or job in tier.jobs())

    def _durable_entry(self, found: DurableCheckpoint) -> CatalogEntry:
        saved_as = found.saved_as
        if saved_as:
            found = self._tier.describe(found.job, found.checkpoint, saved_as=saved_as) or found
        return CatalogEntry(
            checkpoint=(found.checkpoint.epoch, found.checkpoint.step),
            tier="durable",
            bytes=stored_bytes(found),
            ranks=[part.rank for part in found.parts],
            world=found.world,
            updates=found.updates,
            problem="retention is deleting it" if found.deleting else found.reason[:3000],
            saved_as=saved_as,
        )

    def _update_tags(self, request: UpdateTags) -> None:
        tags = request.put
        if request.if_stored:
            stored = self._context.tier.checkpoint_ids(request.job) if self._context.tier is not None else ()
            tags = [tag for tag in tags if CheckpointId(*tag.checkpoint) in stored]
        for tag in tags:
            checkpoint = CheckpointId(*tag.checkpoint)
            self._tier.put_tag(request.job, Tag(tag.kind, tag.name, checkpoint, time.time(), tag.detail))
        for name in request.unpin:
            self._tier.delete_tag(request.job, PIN, name)

    async def persist_newest(self, request: PersistNewest) -> Ack:
        """Make the newest checkpoint in memory durable."""
        if (job := await self._refreshed_job(request.job)) is not None:
            await persist_newest(self._context, job)
        return Ack()

    async def persist_checkpoint(self, request: PersistCheckpoint) -> Ack:
        """Make a checkpoint durable, if it is the newest in memory or is being written."""
        job = await self._refreshed_job(request.job)
        if job is not None and job.view is not None:
            newest = (newest_persistable(job), job.view.restored, *job.view.persisting)
            if CheckpointId(*request.checkpoint) in newest:
                await persist_newest(self._context, job)
        return Ack()

    async def _refreshed_job(self, name: str) -> LocalJob | None:
        """Return an open job with the coordinator's newest view."""
        job = self._jobs.get(name)
        if job is not None:
            job.apply(job.machine.apply_view(await self._context.coordinator.view(name)))
        return job

    def _copy_stored_shard(self, request: CopyShard) -> ShardCopied:
        with self._context.workers.write_progress.track(request.new_job, 0) as progress:
            record = copy_shard(
                self._tier,
                request.job,
                CheckpointId(*request.checkpoint),
                request.rank,
                new_job=request.new_job,
                token=read_token(request.token),
                saved_as=request.saved_as,
                cancel=self._context.workers.cancel,
                progress=progress,
            )
        return ShardCopied(msgpack.packb([record.to_fields()]))

    def _delete_durable(self, request: DeleteDurable) -> None:
        if request.checkpoint is not None:
            token = read_token(request.token) if request.token is not None else None
            self._tier.delete(request.job, CheckpointId(*request.checkpoint), token=token)
        elif request.owner is None or self._tier.newest_token(request.job) == read_token(request.owner):
            self._tier.delete_job(request.job)

    async def drop_memory(self, request: DropMemory) -> None:
        """Discard a checkpoint or a job from memory."""
        name = request.job
        checkpoint = CheckpointId(*request.checkpoint) if request.checkpoint else None
        job = self._jobs.get(name)
        if job is not None and not self._is_running(name):
            await self._wait_until_idle(job)
        if checkpoint is not None:
            if job is not None and not job.closed:
                _drop_checkpoint(job, checkpoint)
            if (record := self._context.activity.records.get(name)) is not None:
                record.on_removal(checkpoint)
            return
        if self._is_running(name):
            raise TryAgain(
                f"job {name} was started on node {self._context.node} during its removal, which is incomplete.",
                hint="Stop the job and repeat the command.",
            )
        if name in self._jobs:
            self._release(self._jobs[name])
        else:
            self._context.root.job(name).remove()
        if request.forget:
            for client in self._clients.of_job(name):
                self._clients.remove(client)
            self._context.activity.remove(name)
            self._context.incidents.forget(name)
            await self._context.coordinator.forget(name)

    async def _wait_until_idle(self, job: LocalJob) -> None:
        def slots_busy() -> bool:
            return any(slot.persisting or slot.sending for table in job.machine.tables.values() for slot in table)

        await job.wait_until(lambda: job.closed or not (slots_busy() or (job.view and job.view.persist)), IDLE_TIMEOUT)
        if not job.closed and slots_busy():  # Otherwise the write is waiting for another node, which may be gone.
            raise TryAgain(
                f"node {self._context.node} is still writing a checkpoint of job {job.name}.",
                hint="Repeat the command when the write has finished.",
            )


def _drop_checkpoint(job: LocalJob, checkpoint: CheckpointId) -> None:
    """Discard a checkpoint's replicas, parity and slots."""
    for replica in list(job.replicas):
        if replica.shard.checkpoint == checkpoint:
            job.replicas.drop(replica)
    job.parity.drop(checkpoint)
    for rank in list(job.machine.tables):
        job.apply(job.machine.damaged(rank, checkpoint, "removed by `baftd rm`"))
