"""Slots that a spare allocates before it knows its ranks. They are plain files until a restore assigns them."""

from __future__ import annotations

import os
from collections.abc import Collection

from baftd.checkpoint.node.slots import DAEMON
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.fanout import gather_all
from baftd.daemon.slots.fetch import run_until_stopped
from baftd.memory.slot_file import SlotFile, file_size
from baftd.wire.messages.nodes.inventory import SlotNeed


class SpareSlots:
    """One job's unassigned slots. Those of each local rank fit that rank of any member."""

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
