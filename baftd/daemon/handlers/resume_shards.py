"""The shards that this node's ranks resume from: loading them when the leader asks, and offering them to the ranks."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import StoredShard
from baftd.checkpoint.recovery.distribution import group_by_rank
from baftd.checkpoint.recovery.planner import RestorePlan, format_ranks
from baftd.daemon.handlers.snapshot import SnapshotHandler
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.oversized import MIN_COPIES, MIN_COPIES_WITH_REPLICAS, find_oversized
from baftd.daemon.recovery.partial_shards import PartialShards
from baftd.daemon.recovery.shard_loader import LoadResult, ShardLoader
from baftd.daemon.runtime.clients import Client, ClientState
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import ask_node
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.errors import Fenced, TryAgain, Unreachable
from baftd.wire.messages import (
    RankShard,
    ResumePlan,
    ResumeProgress,
    SlotShard,
)
from baftd.wire.messages.chunk_lease import ChunksLeased, LeaseChunks
from baftd.wire.messages.nodes.restore import (
    BadShard,
    LoadShardsReply,
    LoadShardsRequest,
    ShardSourcesReply,
    ShardSourcesRequest,
)
from baftd.wire.messages.shard_list import ListShards, ShardList
from baftd.wire.records import read_inventory, read_plan

__all__ = ["ResumeShards", "waiting_ranks"]

MAX_FOREIGN_SLOTS = 64
"""How many durable shards a node may load into slots beyond one per rank. Every slot needs a descriptor."""
SHARD_LIST_LENGTH = 128
SHARD_LIST_BYTES = 8 << 20
"""A `ShardList` ends at that many shards, or at this many bytes of digests."""
_RESTART_HINT = "Restart the job; the checkpoint is unchanged."


def waiting_ranks(job: LocalJob, attempt_id: str) -> list[Client]:
    """Return the attempt's ranks on this node whose `Resume` has not been answered."""
    return [client for client in job.clients.of_attempt(job.name, attempt_id) if client.resume.resume_id is not None]


@contextmanager
def _naming_first_failure(job: LocalJob, token: FencingToken) -> Iterator[None]:
    """Replace a `TryAgain` with the error that has failed the attempt, if there is one."""
    try:
        yield
    except TryAgain as error:
        failed = job.stats.failed_attempt
        if failed is None or failed[0] != token:
            raise
        raise TryAgain(failed[1].message, hint=failed[1].hint or error.hint) from error


class ResumeShards:
    """Handles `LoadShardsRequest`, `ShardSourcesRequest`, `ListShards` and `LeaseChunks`."""

    def __init__(self, context: DaemonContext, snapshots: SnapshotHandler) -> None:
        self._context = context
        self._snapshots = snapshots
        self._loader = ShardLoader(context)
        self.prefetcher = self._loader.prefetcher
        self.spares = self._loader.spares
        self.early_verifier = self._loader.early_verifier
        self._loaded: dict[str, LoadResult] = {}
        self._partial: dict[str, PartialShards] = {}
        """Job -> the partial shards among the loaded ones, while ranks read them."""

    async def load_shards(self, job: LocalJob, message: LoadShardsRequest) -> LoadShardsReply:
        """Load the shards that this node's ranks resume from into slots."""
        started = self._context.clock()
        token = read_token(message.token)
        plan = read_plan(message.plan)
        await self._wait_for_epoch(job, token, plan, message.node, started)
        for client in job.clients.of_job(job.name):
            if client.attempt_id != token.incarnation and not client.alive:
                job.clients.remove(client)

        def send_progress(done: int, total: int) -> None:
            phase = f"restoring step {plan.step}: {done / 1e6:.0f} of {total / 1e6:.0f} MB"
            for client in job.clients.of_attempt(job.name, token.incarnation):
                self._send_progress(client, client.resume.resume_id, phase, started)

        def on_progress(done: int, total: int) -> None:
            self._context.call_in_loop(send_progress, done, total)

        job.machine.leftovers.mark_redundant(message.redundant.get(self._context.node, ()))
        job.machine.leftovers.restore_evicts_replicated = token if message.evict_replicated else None
        loaded = self._keep_or_drop_result(job, token, plan)

        remote = self._remote_sources(job, plan, message.chunk_sources)
        streamed: list[int] = []
        verified: dict[int, SlotShard] = {}
        if message.chunk_sources:  # Do not verify again what the leader's previous request has just loaded.
            verified = {rank: image for rank, image in loaded.images.items() if not image.partial}
        elif message.reshard:
            streamed = await self._find_streamed(job, token, plan)
            remote.update({rank: [plan.sources[rank]] for rank in streamed})
        to_load = {rank: held for rank, held in plan.sources.items() if rank not in remote and rank not in verified}
        if message.reshard or plan.is_deduplicated:  # ranks then read parts of shards, and do not verify all of those
            self.early_verifier.forget(job.name)
            self.prefetcher.expire(job.name)

        images, bad = await self._loader.load(job, replace(plan, sources=to_load), on_progress, message.transfer_limit)
        images.update(verified)
        self._mark_damaged_slots(job, plan, bad)
        if job.token != token or job.closed:
            raise Fenced(f"job {job.name}: another run took over while step {plan.step} was being loaded.")
        if remote and not bad:
            opened, bad = await self._partial_shards(job, token).open(remote)
            images.update(opened)
        if bad:
            return LoadShardsReply(bad=bad, streamed=streamed)

        leader = message.node if message.is_subset else loaded.leader
        self._loaded[job.name] = LoadResult(token, plan, images, message.reshard, leader, message.is_restart)
        accepts_subset = message.is_subset and self._can_all_ranks_read(job, token)
        return LoadShardsReply(streamed=streamed, accepts_subset=accepts_subset)

    async def _wait_for_epoch(
        self, job: LocalJob, token: FencingToken, plan: RestorePlan, leader: str, started: float
    ) -> None:
        """Make sure that the job's newest epoch is the one that `leader` has opened for `plan`, or raise."""

        def knows_epoch() -> bool:
            head = job.machine.history.head
            return head is not None and head.token == token and head.parent == plan.checkpoint

        while not knows_epoch():  # the view with the new epoch may not have arrived yet
            try:
                job.apply(job.machine.apply_view(await self._context.coordinator.view(job.name)))
                break
            except Unreachable:  # retry: the leader would conclude that this node is unreachable
                if self._context.clock() - started > self._context.settings.rendezvous_timeout:
                    raise
                await asyncio.sleep(1.0)
        if job.token != token:
            raise Fenced(f"job {job.name}: fencing epoch {token.epoch} is not the newest on node {self._context.node}.")
        if not knows_epoch():
            raise TryAgain(f"job {job.name}: node {leader} no longer leads this run's rendezvous.")

    def _keep_or_drop_result(self, job: LocalJob, token: FencingToken, plan: RestorePlan) -> LoadResult:
        """Return what has been loaded for this restore so far. Drop the shards of any other one."""
        loaded = self._loaded.get(job.name)
        if loaded is not None and loaded.token == token and loaded.plan.checkpoint == plan.checkpoint:
            return loaded
        self.close_partial_shards(job)
        self._loaded.pop(job.name, None)
        return LoadResult(token, plan)

    def _mark_damaged_slots(self, job: LocalJob, plan: RestorePlan, bad: Iterable[BadShard]) -> None:
        for source in bad:
            is_own_slot = source.tier == "memory" and source.node == self._context.node
            if is_own_slot and not source.absent:
                assert plan.checkpoint is not None
                job.apply(job.machine.damaged(source.rank, plan.checkpoint, source.reason))

    def _can_all_ranks_read(self, job: LocalJob, token: FencingToken) -> bool:
        clients = job.clients.of_attempt(job.name, token.incarnation)
        return all(self.can_read(job, client) for client in clients if client.alive)

    def _partial_shards(self, job: LocalJob, token: FencingToken) -> PartialShards:
        """Return the job's partial shards. They last until all ranks that are reading have stopped."""
        if job.name not in self._partial:
            partial = self._partial[job.name] = PartialShards(self._context, job, token)
            for client in job.clients.of_attempt(job.name, token.incarnation):
                if client.resume.is_reading:
                    partial.add_reader(client.rank)
        return self._partial[job.name]

    async def _find_streamed(self, job: LocalJob, token: FencingToken, plan: RestorePlan) -> list[int]:
        """Return the ranks whose shards were assigned to this node's slots, but must be opened as partial shards."""
        waiting = waiting_ranks(job, token.incarnation)
        absent = {
            rank: held for rank, held in plan.sources.items() if not job.machine.find_slot(rank, held.shard.checkpoint)
        }
        durable = [rank for rank, held in absent.items() if held.source.tier == "durable"]
        if len(durable) > len(waiting) + MAX_FOREIGN_SLOTS:
            return sorted(durable)
        copies = MIN_COPIES_WITH_REPLICAS if self._context.replicates else MIN_COPIES
        return sorted(await find_oversized(self._context, job.name, absent, copies))

    def _remote_sources(self, job: LocalJob, plan: RestorePlan, record: bytes) -> dict[int, list[StoredShard]]:
        """Return the chunk sources of each shard to open as a partial shard."""
        if not record:
            return {}
        sources: dict[int, list[StoredShard]] = {}
        for stored in read_inventory(record).shards:
            rank, planned = stored.shard.rank, plan.sources.get(stored.shard.rank)
            slot = job.machine.find_slot(rank, stored.shard.checkpoint)
            if planned is not None and (slot is None or job.machine.leftovers.is_redundant(rank)):
                sources.setdefault(rank, []).append(stored)
        return sources

    def _send_progress(self, client: Client, request_id: int | None, phase: str, started: float) -> None:
        """Report the progress of a pending request, at most once per second."""
        now = self._context.clock()
        if request_id is not None and now - client.resume.progress_sent_at >= 1.0:
            client.resume.progress_sent_at = now
            self._context.server.send(client.peer, ResumeProgress(id=request_id, phase=phase, waited=now - started))

    def result(self, job: LocalJob) -> LoadResult | None:
        """Return the shards that the job's newest attempt resumes from on this node, once they are loaded."""
        return self._loaded.get(job.name)

    def can_read(self, job: LocalJob, client: Client) -> bool:
        """Return True if all shards that the rank needs are loaded, and it can fetch any missing chunks."""
        loaded = self._loaded.get(job.name)
        if loaded is None or loaded.token.incarnation != client.attempt_id:
            return False
        can_list_others = loaded.leader is not None and client.rank in loaded.images
        if loaded.needs_all_shards and not loaded.is_complete and not can_list_others:
            return False
        return not loaded.has_partial_shards or job.name in self._partial

    def send_plan(self, job: LocalJob, client: Client) -> None:
        """Answer the rank's pending `Resume` request, once it `can_read`."""
        request_id, client.resume.resume_id = client.resume.resume_id, None
        if request_id is None:
            return
        loaded = self._loaded[job.name]
        plan = loaded.plan
        client.state, client.resume.has_plan = ClientState.RESTORING, True
        client.resume.is_reading = True
        if job.name in self._partial:
            self._partial[job.name].add_reader(client.rank)
        has_own_shard = plan.world == client.world
        lists_shards = loaded.needs_all_shards and plan.checkpoint is not None
        reply = ResumePlan(
            id=request_id,
            token=wire_token(loaded.token),
            step=plan.step,
            updates=plan.updates,
            epoch=plan.checkpoint.epoch if plan.checkpoint else 0,
            source=loaded.images.get(client.rank) if has_own_shard else None,
            tier=loaded.tier(client.rank),
            passed_over=[text[:4000] for text in plan.passed_over],
            durable=self._context.tier is not None,
            seconds=self._context.clock() - client.resume.requested_at,
            world=plan.world if plan.checkpoint else 0,
            shards=loaded.shards_of(client.rank) if lists_shards and has_own_shard else [],
            divided=plan.is_deduplicated and not loaded.reshard,
            lists_shards=lists_shards,
            rollback=job.machine.history.rollback,
            is_restart=loaded.is_restart,
        )
        self._context.server.send(client.peer, reply)

    def list_sources(self, message: ShardSourcesRequest) -> ShardSourcesReply:
        """Tell another node where all shards of the restore that this node has led are."""
        token, sources = self._context.shard_sources.get(message.job, (None, b""))
        if token != read_token(message.token):
            raise TryAgain(
                f"job {message.job}: node {self._context.node} no longer has the plan of this run's restore.",
                hint=_RESTART_HINT,
            )
        return ShardSourcesReply(chunk_sources=sources)

    async def list_shards(self, job: LocalJob, client: Client, message: ListShards) -> ShardList:
        """List the shards that a rank is about to read."""
        token = self._snapshots.authorize(job, client, message.token, message.rank)
        with _naming_first_failure(job, token):
            return await self._list_shards(job, client, token, message)

    async def lease_chunks(self, job: LocalJob, client: Client, message: LeaseChunks) -> ChunksLeased:
        """Fetch the chunks of partial shards that a rank is about to read."""
        token = self._snapshots.authorize(job, client, message.token, message.rank)
        with _naming_first_failure(job, token):
            return await self._lease_chunks(job, client, message)

    async def _list_shards(self, job: LocalJob, client: Client, token: FencingToken, message: ListShards) -> ShardList:
        loaded = self._loaded.get(job.name)
        if loaded is None or loaded.token != token:
            raise self._removed_error(job, client)
        async with loaded.opening:
            self._check_reading(job, client, loaded)
            if not loaded.is_complete:
                await self._open_other_shards(job, client, loaded)
        page: list[RankShard] = []
        nbytes = 0
        for rank in range(message.start, loaded.plan.world):
            image = loaded.images[rank]
            page.append(RankShard(rank, image))
            nbytes += len(image.chunk_digests)
            if len(page) == SHARD_LIST_LENGTH or nbytes >= SHARD_LIST_BYTES:
                break
        return ShardList(shards=page)

    async def _open_other_shards(self, job: LocalJob, client: Client, loaded: LoadResult) -> None:
        """Open the shards that the leader has left out of this node's plan, as partial shards."""
        sources = await self._ask_for_sources(job, loaded)
        self._check_reading(job, client, loaded)
        missing = {rank: sources.get(rank, []) for rank in range(loaded.plan.world) if rank not in loaded.images}
        if unknown := [rank for rank, found in missing.items() if not found]:
            raise TryAgain(f"job {job.name}: no source has the shard of {format_ranks(unknown)}.", hint=_RESTART_HINT)
        job.log.info("all_shards_needed", rank=client.rank, shards=len(missing))
        loaded.images.update(await self._partial_shards(job, loaded.token).open_or_raise(missing))

    async def _ask_for_sources(self, job: LocalJob, loaded: LoadResult) -> dict[int, list[StoredShard]]:
        if loaded.leader is None:  # A later restore of this attempt has loaded only a part of the plan so far.
            return {}
        request = ShardSourcesRequest(node=self._context.node, job=job.name, token=wire_token(loaded.token))
        timeout = self._context.settings.rendezvous_timeout
        try:
            reply = await ask_node(self._context, loaded.leader, request, ShardSourcesReply, timeout)
        except Unreachable as error:
            message = f"job {job.name}: node {loaded.leader} was lost while it led the restore: {error.message}"
            raise TryAgain(message, hint=_RESTART_HINT) from error
        sources = read_inventory(reply.chunk_sources).shards
        return group_by_rank(stored for stored in sources if stored.shard.checkpoint == loaded.plan.checkpoint)

    def _check_reading(self, job: LocalJob, client: Client, loaded: LoadResult) -> None:
        """Raise `TryAgain` unless the rank's load is still under way, and all of the loaded shards still exist."""
        is_current = job.token == loaded.token and not job.closed
        is_loading = client.resume.is_reading and not client.resume.failed
        has_files = job.name in self._partial or not loaded.has_partial_shards
        if not (is_current and is_loading and has_files):
            raise self._removed_error(job, client)

    def _removed_error(self, job: LocalJob, client: Client) -> TryAgain:
        return TryAgain(
            f"job {job.name}: node {self._context.node} no longer has the shards that {client} is reading, because "
            "another rank failed or the daemon restarted.",
            hint=_RESTART_HINT,
        )

    async def _lease_chunks(self, job: LocalJob, client: Client, message: LeaseChunks) -> ChunksLeased:
        context, partial, started = self._context, self._partial.get(job.name), self._context.clock()
        if partial is None or client.rank not in partial.readers:
            if not message.wanted:
                return ChunksLeased(count=0)
            raise self._removed_error(job, client)

        def send_progress() -> None:
            if context.clock() - started >= 1.0:
                self._send_progress(client, message.id, "fetching tensor ranges", started)

        def on_progress() -> None:
            context.call_in_loop(send_progress)

        count = await partial.lease(message, on_progress)
        context.workers.progress.record(job.name, "transfer")  # also if another rank had fetched the chunks
        return ChunksLeased(count=count)

    def stop_reading(self, job: LocalJob, client: Client) -> None:
        """Record that a rank has closed its checkpoint, and remove the partial shards after the last one."""
        client.resume.is_reading = False
        partial = self._partial.get(job.name)
        if partial is not None and job.token is not None and job.token.incarnation == client.attempt_id:
            partial.remove_reader(client.rank)
            if not partial.readers and not any(one.alive for one in waiting_ranks(job, client.attempt_id)):
                self.close_partial_shards(job)

    def close_partial_shards(self, job: LocalJob) -> None:
        """Remove the job's partial shards, if any."""
        partial = self._partial.pop(job.name, None)
        if partial is not None:
            partial.close()

    async def quarantine_damaged(self, job: LocalJob, rank: int, token: FencingToken) -> list[int]:
        """Reverify the shards that `rank` failed to load. Quarantine the corrupt ones, and return their ranks."""
        loaded = self._loaded.get(job.name)
        damaged: list[int] = []
        for bad in await self._loader.reverify(job, loaded, rank) if loaded is not None else ():
            job.counters.add("quarantined")
            await self._context.coordinator.source_failed(job.name, token, bad)
            job.apply(job.machine.damaged(bad.rank, bad.checkpoint, bad.reason))
            damaged.append(bad.rank)
        return damaged

    def close(self, job: LocalJob) -> None:
        """Drop the job's load result and what was prepared for its next restore."""
        self.prefetcher.cancel(job.name)
        self.early_verifier.forget(job.name)
        self._loaded.pop(job.name, None)
        self._context.shard_sources.pop(job.name, None)
        self.close_partial_shards(job)
