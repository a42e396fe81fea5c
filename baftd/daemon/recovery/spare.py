"""What a node of `baftd run --nnodes` does with its memory while it has no ranks of the job.

It frees the shards that have moved to other nodes. As a spare, it allocates slots. Once it is next in line for a node
rank, it prefetches the shards of that node rank into them. The restore then takes both over.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping

from baftd.checkpoint.node.slots import DAEMON
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.prefetch import PrefetchedShard, Prefetcher
from baftd.daemon.recovery.reclaim import MemoryReclaimer
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import ask_nodes, gather_all
from baftd.daemon.slots.fetch import run_until_stopped
from baftd.errors import BaftError
from baftd.memory.slot_file import SlotFile, file_size
from baftd.supervision.model.roster import Roster
from baftd.wire.messages.nodes.inventory import SlotNeed, SlotNeedsReply, SlotNeedsRequest

POLL_INTERVAL = 0.1
RETRY_DELAY = 30.0
"""Seconds before a failed allocation is repeated."""


class Spare:
    """Follows one job's roster on this node."""

    def __init__(
        self,
        context: DaemonContext,
        name: str,
        prefetcher: Prefetcher,
        jobs: Mapping[str, LocalJob],
        open_job: Callable[[str], Awaitable[LocalJob]],
        reclaimer: MemoryReclaimer,
    ) -> None:
        self._context, self._name, self._prefetcher = context, name, prefetcher
        self._jobs, self._open_job, self._reclaimer = jobs, open_job, reclaimer
        self._arena = context.root.job(name)
        self._task: asyncio.Task[None] | None = None
        self._slots: SpareSlots | None = None
        self._restores = 0
        self._allocate_at = 0.0
        self._kept_rank: int | None = None
        """The node rank that this node has had ever since it last took part in an attempt, if any."""

    def update(self) -> None:
        """Start following the roster unless ranks run here. Call this at every report of `baftd run`."""
        job = self._jobs.get(self._name)
        has_ranks = job is not None and any(client.is_present for client in job.clients.of_job(job.name))
        if not (has_ranks or self._restores) and (self._task is None or self._task.done()):
            self._task = self._context.tasks.start(self._follow(), f"spare of {self._name}")

    @contextlib.asynccontextmanager
    async def handing_over(self) -> AsyncIterator[SpareSlots | None]:
        """Stop for a restore. Its block claims the prefetched shards, and the local ranks then get the other slots."""
        self._restores += 1
        slots = None
        try:
            while self._task is not None and self._task.cancel():
                await asyncio.wait({self._task}, timeout=POLL_INTERVAL)
            slots, self._slots = self._slots, None
            yield slots
            if slots is not None:
                await slots.assign()
        finally:
            self._restores -= 1
            if slots is not None:
                self._arena.remove_spare_slots()

    async def _follow(self) -> None:
        context, handled = self._context, None
        while (roster := context.roster(self._name)) is not None:
            job = self._jobs.get(self._name)
            role, node_rank = roster.role_of(context.node) or ("spare", None)
            node_rank, view = roster.successors.get(context.node, node_rank), job.view if job else None
            took_part = job is not None and job.token is not None and job.machine.participates_in(job.token)
            # A restore opens its epoch before it asks the members to load. They must not all plan a prefetch meanwhile.
            if took_part:
                self._kept_rank = node_rank
            elif node_rank != self._kept_rank:
                self._kept_rank = None
            # While the attempt runs, the alarm may be false, and its new commits must not cause further fetches.
            is_unconfirmed = role == "spare" and roster.phase == "running"
            commits = (view.committed, view.peer, view.durable) if view and not is_unconfirmed else None
            state = (node_rank, roster.generation, roster.phase, commits)
            try:
                is_usable = role in ("spare", "member") and context.node not in roster.unavailable
                if self._slots is not None and (not is_usable or self._slots.is_outdated):
                    await self._release()
                    handled = None
                if state != handled:
                    handled = state
                    shards = {}
                    if node_rank is not None and node_rank != self._kept_rank:
                        shards = await self._select(roster, node_rank, is_unconfirmed)
                    await self._prefetcher.replace(self._name, self._open_job, shards)
                elif node_rank is None and not took_part and context.clock() >= self._allocate_at:
                    await self._prepare(roster, is_spare=is_usable and role == "spare")
            except (BaftError, OSError) as error:  # The restore allocates and fetches what is missing.
                self._allocate_at = context.clock() + RETRY_DELAY
                context.log.info("spare_not_ready", job=self._name, why=str(error))
            await asyncio.sleep(POLL_INTERVAL)
        await self._release()

    async def _release(self) -> None:
        await self._prefetcher.replace(self._name, self._open_job, {})
        self._slots = None
        self._arena.remove_spare_slots()

    async def _prepare(self, roster: Roster, *, is_spare: bool) -> None:
        """Take one step toward having only empty slots, or nothing unless this node `is_spare`."""
        context, name = self._context, self._name
        if self._slots is not None and await self._slots.grow():
            return
        self._allocate_at = context.clock() + 1.0
        if self._slots is not None or roster.phase != "running":
            return
        view = await context.coordinator.view(name)
        if self._arena.slots() or self._arena.has_peer_data():
            has_moved = view.is_self_contained(nodes=len(roster.members))
            job = self._jobs.get(name)
            if has_moved and job is not None and job.token == view.token and not self._reclaimer.in_use(name):
                self._reclaimer.remove(name, "its shards have moved to other nodes")
        elif is_spare and view.has_own_commit and not view.finished:  # All ranks have registered by then.
            request = SlotNeedsRequest(node=context.node, job=name)
            answers = await ask_nodes(context, roster.members, request, SlotNeedsReply, 1.0)
            if members := [reply.slots for reply in answers.replies.values() if reply.slots]:
                self._slots, self._allocate_at = SpareSlots(await self._open_job(name), members), 0.0

    async def _select(self, roster: Roster, node_rank: int, is_unconfirmed: bool) -> dict[int, PrefetchedShard]:
        """Return the shards to prefetch for a node rank, assuming that all nodes run equally many ranks."""
        vacated = {node for rank, node in enumerate(roster.members) if rank in roster.successors.values()}
        found = await self._prefetcher.plan(self._name, {*roster.lost, *vacated - roster.evicted.keys()})
        if found is None:
            return {}
        (survey, plan), job, shards = found, self._jobs.get(self._name), {}
        count, training = plan.world // max(1, len(roster.members)), set(survey.live_trainers.values())
        for local, rank in enumerate(range(node_rank * count, (node_rank + 1) * count)):
            held = plan.sources.get(rank)
            if held is None or (job is not None and job.machine.find_slot(rank, held.shard.checkpoint)):
                continue
            # A rank that still runs needs its slots for a newer step, and a rebuild from parity occupies many nodes.
            is_busy = held.source.tier == "memory" and held.source.node in training
            if not is_busy and not (is_unconfirmed and ParityRebuild.from_source(held.source)):
                lent = self._slots.lend(local, held.shard.image_length) if self._slots else None
                shards[rank] = PrefetchedShard(held, lent or self._arena.partial_path(rank), lent is not None)
        return shards


class SpareSlots:
    """One job's unassigned slots. Those of each local rank fit that rank of any member.

    They are plain files until a restore assigns them.
    """

    def __init__(self, job: LocalJob, members: Collection[list[SlotNeed]]) -> None:
        self.job = job
        self._sized_for = self._world()
        self._capacities = {need.rank: need.capacity for needs in members for need in needs}
        self._needs = [
            max((needs[local] for needs in members if local < len(needs)), key=lambda need: need.capacity)
            for local in range(max(map(len, members)))
        ]
        self._paths: list[list[str]] = [[] for _ in self._needs]

    @property
    def is_outdated(self) -> bool:
        """True if the job's memory was freed, or if its world size, and so the size of its shards, has changed."""
        return self.job.closed or self._world() != self._sized_for

    def _world(self) -> int:
        return head.world if (head := self.job.machine.history.head) else 0

    async def grow(self) -> bool:
        """Give each local rank one more slot, and return False if all have enough. Raises `NoRoom` or `OSError`."""
        short = [local for local, need in enumerate(self._needs) if len(self._paths[local]) < need.count]
        await gather_all(map(self._allocate, short))
        return bool(short)

    async def _allocate(self, local: int) -> None:
        job, context, need, paths = self.job, self.job.context, self._needs[local], self._paths[local]
        path, stop = job.arena.spare_path(local, len(paths)), context.workers.create_cancel_event()
        is_optional = context.replicates and len(paths) >= context.required_slots
        margin = NUM_BUFFERS * sum(one.capacity for one in self._needs) * is_optional  # for other nodes' replicas

        def run() -> None:
            if not os.path.exists(path):
                SlotFile.create(path, need.capacity, sparse=True).close()
            job.arena.grant_access(path)
            with SlotFile.open_rw(path) as file, context.memory.growing(job.name, path, path, file.size, margin=margin):
                file.back(cancel=stop.is_set, numa_node=need.numa_node, threads=context.workers.threads)

        await run_until_stopped(context.workers.urgent, run, stop)
        paths.append(path)

    def lend(self, local: int, nbytes: int) -> str | None:
        """Return a slot into which a local rank's shard can be prefetched."""
        fits = local < len(self._needs) and nbytes <= self._needs[local].capacity
        return next(iter(self._paths[local]), None) if fits else None

    async def trim(self, path: str, rank: int, keep: int = 0) -> None:
        """Shrink a slot to the capacity that `rank` has had, but not below `keep`. Pipeline stages differ in size."""
        if rank in self._capacities:
            size = file_size(max(keep, self._capacities[rank]))
            await self.job.context.workers.urgent(lambda: os.truncate(path, min(size, os.path.getsize(path))))

    async def assign(self) -> None:
        """Make the files free slots of the ranks that now run here, as if those had run here before."""
        job = self.job
        ranks = sorted({client.rank for client in job.clients.of_job(job.name) if client.is_present})
        pairs = zip(ranks, self._paths, strict=False)
        owners = {path: rank for rank, paths in pairs for path in filter(os.path.exists, paths)}  # some were adopted
        await gather_all(self.trim(path, rank) for path, rank in owners.items())
        async with job.context.allocation_lock:
            for path, rank in owners.items():
                index = job.files.next_index(rank)
                os.rename(path, job.arena.slot_path(rank, index))
                active = [slot.index for slot in job.machine.tables.get(rank) or () if not slot.retired]
                job.apply(job.machine.allocator.shrink_slots(rank, DAEMON, [*active, index]))
