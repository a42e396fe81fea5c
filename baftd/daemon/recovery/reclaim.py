"""Free the shared memory of idle jobs without losing a checkpoint."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.eviction import checkpoint_at_risk
from baftd.checkpoint.node.leftovers import Purpose
from baftd.daemon.durable.persist import persist_newest
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.eviction import evict_leftovers
from baftd.daemon.recovery.optional_slots import optional_bytes
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError
from baftd.memory.arena import JobArena
from baftd.text.display import format_bytes, join_limited

__all__ = ["MemoryReclaimer", "has_trainers"]

PERSIST_TIMEOUT = 240.0
"""Seconds that an allocation waits for a durable write without progress. Below the default `declare_timeout`."""
MAX_REASON_LENGTH = 400


def has_trainers(job: LocalJob | None, clients: Sequence[Client], arena: JobArena) -> bool:
    """Return whether any trainer on this node may use a job's memory, even one whose attempt is no longer alive."""
    if job is not None and (job.orphans or job.rendezvous.active_attempts):
        return True
    if any(client.alive and not client.has_ended for client in clients):
        return True
    # A process that has outlived the previous daemon holds its lock, but may not have reconnected yet.
    return bool(arena.lock_holders().keys() - {client.rank for client in clients})


class MemoryReclaimer:
    """Frees idle jobs' memory for allocations, expiry and `baftd gc`. `release` closes and removes an open job."""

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
        self._restorer = Restorer(context)
        self._slow: set[str] = set()
        """Jobs whose durable write has already stalled during one wait. Later callers do not wait for it again."""

    def is_active(self, name: str) -> bool:
        """Return True if a trainer or a restore is using the job on this node."""
        job = self._jobs.get(name)
        # A trainer that has ended keeps its lock for as long as it has its slots mapped, so here that lock counts too.
        clients = [client for client in self._clients.of_job(name) if client.alive and not client.has_ended]
        return bool(job and job.manual_restore_active) or has_trainers(job, clients, self._context.root.job(name))

    def in_use(self, name: str) -> bool:
        """Return True if the job is active, or if a daemon is reading its slots or planning to."""
        job = self._jobs.get(name)
        slots = [slot for table in job.machine.tables.values() for slot in table] if job is not None else []
        busy = any(slot.persisting or slot.sending or slot.state is SlotState.SEALED for slot in slots)
        return busy or (job is not None and job.machine.is_planning_restore) or self.is_active(name)

    async def reclaim(self, requester: str, need: int) -> tuple[int, list[str]]:
        """Try to free `need` bytes held by jobs other than `requester`, least recently used first.

        Slots that any job, including `requester`, keeps only in case it needs them again go first. Then follow the
        other empty slots of idle jobs, jobs whose newest checkpoint is durable, and jobs that must be persisted first.
        No idle job is evicted if all of them together hold too little.

        Returns:
            The bytes freed, and a description of each job that still holds memory, largest first.
        """
        root, freed = self._context.root, 0
        for job in list(self._jobs.values()):
            if freed < need and not job.closed:
                freed += await job.backer.release_unused()
        others = sorted(set(root.jobs()) - {requester}, key=lambda name: (root.job(name).last_change(), name))
        idle = [name for name in others if not self.is_active(name)]
        reasons = dict.fromkeys(idle, "idle; freeing all idle jobs would not be enough")
        if sum(root.job(name).usage() for name in idle) >= need - freed:
            for name in idle:
                if freed < need:
                    freed += self._remove_free_slots(name)
            for timeout in (None, PERSIST_TIMEOUT):
                for name in idle:
                    if freed >= need:
                        return freed, []
                    with self._context.workers.progress.memory_pass(requester, root.job(name).usage()):
                        reasons[name] = await self.reason_to_keep(name, persist_timeout=timeout)
                    if not reasons[name]:
                        freed += self.remove(name, f"job {requester} needs the memory; no checkpoint is lost")
        usage = sorted(((root.job(name).usage(), name) for name in others), reverse=True)
        return freed, [
            f"job {name} holds {format_bytes(size)} ({reasons.get(name) or 'running'})" for size, name in usage if size
        ]

    def releasable_bytes(self, requester: str) -> int:
        """Return what other jobs release once their writes end: optional slots, and all memory of idle jobs."""
        root = self._context.root
        optional = sum(optional_bytes(job) for job in self._jobs.values() if job.name != requester and not job.closed)
        if self._context.tier is None:
            return optional
        idle = [name for name in root.jobs() if name != requester and not self.is_active(name)]
        return optional + sum(root.job(name).usage() for name in idle)

    async def evict(self, name: str, need: int, purpose: Purpose) -> bool:
        """Try to free `need` bytes that the job itself holds, and return whether to retry the allocation."""
        return name in self._jobs and await evict_leftovers(self._jobs[name], need, purpose)

    async def reason_to_keep(self, name: str, *, persist_timeout: float | None = None) -> str:
        """Return why the job's memory must stay, or "" if the caller may `remove` it before its next `await`.

        Args:
            persist_timeout: If set, persist a checkpoint that is only in memory, unless that stalls for this long.
        """
        job = self._jobs.get(name)
        if job is None:
            arena = self._context.root.job(name)
            if arena.slots() or arena.has_peer_data():
                return "its slots have not been opened and may hold a checkpoint"
            return "in use" if self.in_use(name) else ""
        reason = ""
        try:
            reason = await self._describe_risk(job)
            if reason and persist_timeout is not None and self._context.tier is not None and not self.is_active(name):
                await self._persist(job, persist_timeout)
                reason = await self._describe_risk(job)
        except BaftError as error:
            reason = f"{reason or 'its newest checkpoint may exist only in memory'}; {error.message.rstrip('.')}"
        if not reason and (job.closed or self.in_use(name)):
            return "in use"
        return reason[:MAX_REASON_LENGTH]

    def remove(self, name: str, why: str, *, lost: str = "") -> int:
        """Remove all of a job's memory and return the bytes freed. `lost` describes a checkpoint that this destroys."""
        arena, job = self._context.root.job(name), self._jobs.get(name)
        if job is None and name not in self._context.root.jobs():
            return 0
        size = arena.usage()
        if lost:
            self._context.log.warning("checkpoint_discarded", job=name, what=lost, why=why)
        self._context.log.info("swept", job=name, bytes=size, why=why)
        self._context.counters.add("swept_files")
        self._slow.discard(name)
        if job is not None:
            self._release(job)
        else:
            arena.remove()
        return size - arena.usage()

    def _remove_free_slots(self, name: str) -> int:
        job = self._jobs.get(name)
        if job is None:
            return 0
        before = job.files.usage()
        job.apply(job.machine.allocator.remove_free_slots())
        freed = before - job.files.usage()
        if freed:
            job.log.info("spare_slots_freed", bytes=freed)
        return freed

    async def _persist(self, job: LocalJob, timeout: float) -> None:
        if job.view is None or not job.view.persist:
            self._slow.discard(job.name)
        try:
            await persist_newest(self._context, job, timeout=0 if job.name in self._slow else timeout)
        except BaftError:
            self._slow.add(job.name)
            raise

    async def _describe_risk(self, job: LocalJob) -> str:
        """Describe what freeing the job's memory could destroy, based on a fresh listing of the durable tier."""
        await job.flush()
        token, local = job.token, job.inventory().shards
        if not local:
            return ""
        survey = await self._restorer.survey(job.name, hold=False)
        unreachable = await self._restorer.unreachable_nodes(survey)
        history = await self._context.coordinator.history(job.name)
        if job.token != token or any(held not in local for held in job.inventory().shards):
            return "in use"
        problems = [one.durable_problem for one in survey.holdings.values() if one.durable_problem]
        checkpoint = checkpoint_at_risk(
            history, (held.shard for held in local), survey.inventories, exhaustive=not (unreachable or problems)
        )
        if checkpoint is None:
            return ""
        step = f"step {checkpoint.step} of fencing epoch {checkpoint.epoch}"
        if problems:
            return f"{step} may exist only in memory; the durable tier cannot be read: {problems[0].rstrip('.')}"
        if unreachable:
            return f"{step} may exist only in memory; unreachable nodes: {join_limited(unreachable)}"
        return f"{step} exists only in memory"
