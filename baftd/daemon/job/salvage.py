"""Salvaging the snapshots of ranks that died before sealing them, so that their last finished step is not lost.

The state that only the dead rank had has been in its slot since the step boundary. The rest is there too if the copy
had finished; otherwise it is taken from the verified shard of a rank that holds the same ranges, on any node. The
result is an ordinary verified shard. Surviving ranks seal their snapshots when they learn of the death, so such a
replica may take a moment to appear. A standby snapshot is salvaged in the same way, but never has stable tensors.

Another rank's bytes are used only if they were equal to the dead rank's in the last step that both have saved, and if
they match the samples that the dead rank took at the step boundary.

A device rank can die with several begun snapshots. All are salvaged, since the other ranks may have any of those steps.
They are reported in step order, because a rank's report of one step aborts the earlier ones that it lacks.

A device rank's stable tensors always come from a replica, because the control page describes only copies from host
memory. A host rank's own copy has missed the checks at the staging barrier, so it is not used with `audit=1`, or if one
of the rank's recent snapshots failed a check.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Protocol, TypeVar

from baftd.checkpoint.model.ids import CheckpointId, WriterId
from baftd.checkpoint.model.metadata import ShardMetadata, StoredShard
from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import NodeCommand, SalvageSlot
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.node.slots import DAEMON, Slot
from baftd.checkpoint.recovery.salvage import SalvagePlan, plan_salvage
from baftd.daemon.job.validation.divergence import DivergenceMonitor
from baftd.daemon.job.validation.equality import EqualityMonitor
from baftd.daemon.job.validation.replica_digests import differing_names, groups_differ, tensors_of
from baftd.daemon.job.verifier import SlotVerifier
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.fanout import Answers, ask_any_delegate, memory_shards
from baftd.daemon.slots.fetch import fetch_from_node
from baftd.daemon.slots.files import SlotFiles
from baftd.daemon.slots.partial import (
    PartialSnapshot,
    complete_after_fetch,
    complete_from_slots,
    complete_in_place,
    read_partial,
)
from baftd.errors import BaftError, Degraded, Unreachable
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.peers.file_range import FileRange
from baftd.telemetry.counters import Counters
from baftd.telemetry.log import Logger
from baftd.wire.messages.nodes.delegates import TwinQuery, TwinReply
from baftd.wire.messages.nodes.inventory import InventoryReply

__all__ = ["SnapshotSalvager"]

T = TypeVar("T")

SETTLE_TIMEOUT = 10.0
"""Seconds that a new attempt waits for ranks that may still produce a replica."""
REPLICA_TIMEOUT = 60.0
"""Seconds after a rank's death during which a replica may still appear."""
POLL_INTERVAL = 0.1
"""Seconds between checks for a local replica."""
QUERY_INTERVAL = 1.0
"""Seconds between queries to other nodes."""
REQUEST_TIMEOUT = 10.0
"""Seconds for another node to answer."""


class SalvagingJob(Protocol):
    """The parts of `LocalJob` that salvaging uses."""

    name: str
    files: SlotFiles
    context: DaemonContext
    clients: ClientTable
    machine: NodeStateMachine
    divergence: DivergenceMonitor
    equality: EqualityMonitor
    verifier: SlotVerifier
    counters: Counters
    log: Logger
    closed: bool
    orphans: dict[WriterId, Callable[[], None]]
    salvager: SnapshotSalvager

    def apply(self, ready: Effects[NodeCommand]) -> None:
        """Execute the output of the state machine."""
        ...


class SnapshotSalvager:
    """Runs the salvage tasks of one job on this node. Use only on the event loop."""

    def __init__(self, job: SalvagingJob) -> None:
        self._job = job
        self._running: dict[asyncio.Task[None], _SalvageTask] = {}
        self.digested: dict[int, tuple[ShardMetadata, float]] = {}
        """Rank -> its last salvaged shard whose digests were all computed from its slot, and when that ended."""

    def start(self, order: SalvageSlot) -> None:
        """Complete the slot of a dead rank, or free it if that is impossible."""
        earlier = {task: other for task, other in self._running.items() if other.precedes(order)}
        salvage = _SalvageTask(self._job, order, earlier)
        task = self._job.context.tasks.start(salvage.run(), f"salvage of {self._job.name} rank {order.rank}")
        self._running[task] = salvage
        task.add_done_callback(self._running.pop)

    def may_yield_replica(self, rank: int) -> bool:
        """Return True if a task of another rank may still produce a verified shard without needing a replica."""
        return any(one.rank != rank and (one.copying or not one.needs_replica) for one in self._running.values())

    async def wait(self) -> None:
        """Wait for the running tasks. Those that still lack a replica are awaited for at most `SETTLE_TIMEOUT`."""
        clock = self._job.context.clock
        until = clock() + SETTLE_TIMEOUT
        while waiting := {task for task, salvage in self._running.items() if salvage.copying or clock() < until}:
            await asyncio.wait(waiting, timeout=POLL_INTERVAL)


class _SalvageTask:
    """Salvages one slot."""

    def __init__(
        self, job: SalvagingJob, command: SalvageSlot, earlier: Mapping[asyncio.Task[None], _SalvageTask]
    ) -> None:
        self.rank = command.rank
        self.copying = False
        self.needs_replica = False
        """The slot was read, and its stable tensors are incomplete."""
        self.overtaken = False
        """A later step of the rank is complete. Ranks seal in step order, so no further replica will be sealed."""
        self._earlier = earlier
        self._job = job
        self._command = command
        self._shard = command.shard
        self._started_at = job.context.clock()
        self._last_query_at = float("-inf")
        self._pending_queries: dict[str, asyncio.Task[tuple[list[StoredShard], Answers[InventoryReply]]]] = {}
        """Node -> query that it has not answered yet."""
        self._remote_ranks_alive = False

    def precedes(self, command: SalvageSlot) -> bool:
        """Return True if this task salvages an earlier step of the same rank."""
        return self._command.rank == command.rank and self._shard.checkpoint < command.shard.checkpoint

    async def run(self) -> None:
        job, command, step = self._job, self._command, self._shard.step
        if not self._earlier and step > 0 and self._shard.token == job.machine.token:
            # A survivor that is a step behind may have sealed the previous step, and need that slot for this one.
            reason = "the rank died after passing this step"
            job.apply(job.machine.skip(command.rank, DAEMON, self._shard.token, step - 1, reason))
        try:
            shard = await self._complete()
            await self._wait_for_earlier_steps()
            if refusal := job.equality.refusal(command.slot, shard):
                raise Degraded(refusal)
            await job.divergence.screen(command.slot, shard)
        except asyncio.CancelledError:
            raise  # the daemon is shutting down; its successor finds the slot unchanged
        except (BaftError, OSError) as error:
            reason = error.message if isinstance(error, BaftError) else str(error)
            job.log.warning("step_not_rescued", rank=command.rank, step=step, why=reason)
            job.apply(job.machine.receive_failed(command.rank, command.slot, command.generation))
            return
        finally:
            for task in self._pending_queries.values():
                task.cancel()
        job.counters.add("rescued")
        job.log.info("step_rescued", rank=command.rank, step=step, bytes=shard.image_length)
        job.apply(job.machine.salvaged(command.rank, command.slot, command.generation, job.equality.keyed(shard)))

    async def _wait_for_earlier_steps(self) -> None:
        if self._earlier:
            self.copying = True
            for salvage in self._earlier.values():
                salvage.overtaken = True
            await asyncio.wait(self._earlier)

    async def _complete(self) -> ShardMetadata:
        """Complete the snapshot. Raises `BaftError` with the reason if that is impossible."""
        job, command = self._job, self._command
        partial = await self._copy(read_partial, job.files.get(command.rank, command.slot))
        if partial.stable_bytes == command.copied:
            shard = await self._copy(complete_in_place, partial, job.context.workers.threads)
            job.salvager.digested[command.rank] = shard, job.context.clock()
            return shard
        self.needs_replica = True
        unreplicated = [place.entry.name for place in plan_salvage(partial.image, {command.rank: partial.image}).unique]
        unreplicated += [entry.name for entry in partial.image.entries if job.equality.state.is_per_rank(entry.name)]
        while True:
            if not unreplicated:
                await self._wait_for_digests()
            self._check_still_needed()
            expected = self._can_expect_local_replica()  # before the search, during which a rank can seal and exit
            replicas = {} if unreplicated else self._local_replicas()
            layouts = {
                rank: await self._copy(job.files.layout_of, rank, slot.index, shard.tree_digest)
                for rank, (slot, shard) in replicas.items()
            }
            plan = plan_salvage(partial.image, layouts)
            if not plan.unique:
                self._check_local_history(plan)
                return await self._copy_from_local(partial, plan, replicas)
            remote = None if unreplicated else await self._find_remote_replica()
            if remote is not None:
                try:
                    return await self._fetch(partial, remote)
                except (Degraded, Unreachable) as error:  # retry, on this node or another
                    job.log.warning("replica_not_fetched", rank=command.rank, step=self._shard.step, why=error.message)
            if unreplicated or not self._can_expect_replica(local=expected):
                names = unreplicated or [place.entry.name for place in plan.unique]
                more = f" and {len(names) - 1} more were" if len(names) > 1 else " was"
                raise Degraded(
                    f"the rank died before {names[0]!r}{more} copied, and no other rank has saved the same data."
                )
            await asyncio.sleep(POLL_INTERVAL)

    async def _copy(self, work: Callable[..., T], *args: object) -> T:
        """Run `work` in a thread. Meanwhile, `SnapshotSalvager.wait` does not time out."""
        self.copying = True
        try:
            workers = self._job.context.workers
            with workers.progress.memory_pass(self._job.name, self._shard.image_length):
                return await workers.urgent(work, *args)
        finally:
            self.copying = False

    async def _wait_for_digests(self) -> None:
        """Wait for local shards of the step that are sealed. Meanwhile, `SnapshotSalvager.wait` does not time out."""
        slots = (slot for table in self._job.machine.tables.values() for slot in table)
        if any(slot.state is SlotState.SEALED and slot.step == self._shard.step for slot in slots):
            self.copying = True
            await self._job.verifier.flush()
            self.copying = False

    def _check_still_needed(self) -> None:
        view, shard = self._job.machine.last_view, self._shard
        if self._job.closed or self._job.machine.token != shard.token:
            raise Degraded("a newer run of the job has resumed without it.")
        done = view.committed if view is not None else None
        if done is not None and done.epoch == shard.token.epoch and done.step >= shard.step:
            raise Degraded(f"step {done.step} is already committed.")
        since = done if done is not None and done.epoch == shard.token.epoch else CheckpointId(shard.token.epoch, 0)
        if view is not None and any(one > since for one in view.quarantined):
            raise Degraded("replicas have differed since the last commit, so no other rank can supply its data.")

    def _earlier_shards(self, rank: int) -> dict[CheckpointId, tuple[int, ShardMetadata]]:
        """Return the slots and the verified shards of a local rank's earlier steps in the job's lineage."""
        machine = self._job.machine
        return {
            shard.checkpoint: (slot.index, shard)
            for slot in machine.tables[rank].verified_slots()
            if (shard := slot.shard) and shard.step < self._shard.step and machine.history.valid(shard.checkpoint)
        }

    def _can_expect_replica(self, *, local: bool = False) -> bool:
        """Return True if another rank may still seal the step. `local` says that one on this node may."""
        if self.overtaken or self._job.context.clock() - self._started_at > REPLICA_TIMEOUT:
            return False
        return local or self._remote_ranks_alive

    def _can_expect_local_replica(self) -> bool:
        job, attempt_id = self._job, self._shard.token.incarnation
        others = [client for client in job.clients.of_job(job.name) if client.rank != self._command.rank]
        return (
            bool(job.orphans)  # trainers that have not reconnected to a restarted daemon yet
            or job.salvager.may_yield_replica(self.rank)
            or job.verifier.is_busy
            or any(client.is_training and client.attempt_id == attempt_id for client in others)
        )

    # ------------------------------------------------------------------ replicas on this node

    def _local_replicas(self) -> dict[int, tuple[Slot, ShardMetadata]]:
        """Return the other ranks' verified shards of the same step on this node."""
        found = {}
        for rank, table in self._job.machine.tables.items():
            slot = table.find(self._shard.token, self._shard.step)
            if slot is not None and slot.shard is not None and rank != self._command.rank:
                found[rank] = (slot, slot.shard)
        return found

    def _check_local_history(self, plan: SalvagePlan) -> None:
        """Raise `Degraded` if a tensor to be copied differed in the last step that both ranks have saved."""
        files, own = self._job.files, self._earlier_shards(self.rank)
        for rank in {read.rank for read in plan.reads}:
            theirs = self._earlier_shards(rank)
            if last := max(own.keys() & theirs.keys(), default=None):
                pair = (own[last], theirs[last])
                tensors = (tensors_of(files.layout_of(one.rank, slot, one.tree_digest), one) for slot, one in pair)
                if names := differing_names(*tensors) & {
                    one.target.entry.name for one in plan.reads if one.rank == rank
                }:
                    raise Degraded(f"{min(names)!r} differed from that of rank {rank} at step {last.step}.")

    async def _copy_from_local(
        self, partial: PartialSnapshot, plan: SalvagePlan, replicas: Mapping[int, tuple[Slot, ShardMetadata]]
    ) -> ShardMetadata:
        """Copy the missing data from local slots, holding them so that they are not overwritten."""
        job, machine = self._job, self._job.machine
        sources = {rank: replicas[rank] for rank in {one.rank for one in plan.reads}}
        in_use = [(rank, slot.index, slot.generation) for rank, (slot, _) in sources.items()]
        for rank, _, _ in in_use:
            machine.send(rank, self._shard.checkpoint)
        try:
            files = {rank: (job.files.get(rank, slot.index), shard.digests) for rank, (slot, shard) in sources.items()}
            return await self._copy(complete_from_slots, partial, plan, files)
        finally:
            for rank, slot, generation in in_use:
                job.apply(machine.sent(rank, slot, generation))

    # ------------------------------------------------------------------ replicas on other nodes

    async def _find_remote_replica(self) -> StoredShard | None:
        """Find a replica with the same layout in another node's memory."""
        context, shard = self._job.context, self._shard
        if not context.coordinator.is_multi_node or context.clock() - self._last_query_at < QUERY_INTERVAL:
            return None
        self._last_query_at = context.clock()
        try:
            twins = await self._find_twins()
        except Unreachable:  # the membership is unknown, so assume that ranks are alive
            self._remote_ranks_alive = True
            return None
        for name in twins.nodes:
            if name not in self._pending_queries:
                query = memory_shards(context, [name], self._job.name, REQUEST_TIMEOUT)
                self._pending_queries[name] = start_optional_task(query)
        if self._pending_queries:
            # do not let one unresponsive node hide the others' replies
            await asyncio.wait(self._pending_queries.values(), timeout=QUERY_INTERVAL)
        done = [self._pending_queries.pop(name) for name, task in list(self._pending_queries.items()) if task.done()]
        results = [task.result() for task in done if not task.cancelled()]
        holdings = [reply for _, answers in results for reply in answers.replies.values()]
        # A node that has not replied may have live ranks.
        is_incomplete = len(holdings) < len(twins.nodes)
        self._remote_ranks_alive = twins.may_appear or is_incomplete or any(one.living for one in holdings)
        found, own = [held for shards, _ in results for held in shards], self._earlier_shards(self.rank)
        for other in (held.shard for held in found if held.shard.tree_digest == shard.tree_digest):
            if other.checkpoint in own and groups_differ(own[other.checkpoint][1], other):
                raise Degraded(f"its tensors differed from those of rank {other.rank} at step {other.step}.")
        return next((held for held in found if _same_layout(held.shard, shard)), None)

    async def _find_twins(self) -> TwinReply:
        """Return the nodes to query. A delegate narrows them down, since the ranks of all nodes may have died."""
        context, shard = self._job.context, self._shard
        query = TwinQuery(self._job.name, (shard.token.epoch, shard.step), shard.tree_digest, node=context.node)
        return await ask_any_delegate(context, query, TwinReply)

    async def _fetch(self, partial: PartialSnapshot, remote: StoredShard) -> ShardMetadata:
        """Fetch the missing chunks from a remote replica. Existing data is untouched, so a failure can be retried."""
        job, missing = self._job, frozenset(partial.missing)
        self.copying = True
        try:
            target = FileRange(partial.slot.fd, IMAGE_OFFSET, partial.slot.capacity)
            progress = job.context.workers.progress.recording(job.name, "transfer", lambda done: None)
            _, digests = await fetch_from_node(
                job.context, job.name, remote, target, progress, select=lambda table: missing
            )
            return await job.context.workers.urgent(complete_after_fetch, partial, digests)
        finally:
            self.copying = False


def _same_layout(one: ShardMetadata, other: ShardMetadata) -> bool:
    """Return True if both shards are of the same step and store their stable tensors at the same offsets."""
    return (one.token, one.step, one.tree_digest, one.plan) == (other.token, other.step, other.tree_digest, b"")
