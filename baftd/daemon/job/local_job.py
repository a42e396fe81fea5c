"""One job on this node: its state machine, slot files and journal, and the execution of its commands.

All output of the state machine goes through `LocalJob.apply`, which first writes the records and then executes the
commands in order.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Protocol

from baftd.checkpoint.health.node_loss import ReplicationMonitor
from baftd.checkpoint.health.stalls import CommitStallTracker
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, WriterId
from baftd.checkpoint.model.metadata import EpochMetadata, ShardInventory
from baftd.checkpoint.model.records import Effects, Record, token_from_record
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import (
    BackSlot,
    CancelPersist,
    CancelVerify,
    DropShard,
    FreeSlot,
    GrantSlot,
    NodeCommand,
    NodeSuperseded,
    ReceiveSlot,
    RefuseGrant,
    ReleaseSlot,
    RemoveRank,
    RemoveSlot,
    SalvageSlot,
    StartPersist,
    StartReplication,
    VerifySlot,
)
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.daemon.job.attempt_end import AttemptEnd
from baftd.daemon.job.durable.write import DurableWriter
from baftd.daemon.job.final_replication import FinalReplication
from baftd.daemon.job.journal import JobJournal
from baftd.daemon.job.notifier import ClientCommand, ClientNotifier, grant_message
from baftd.daemon.job.outbox import CoordinatorCommand, CoordinatorOutbox
from baftd.daemon.job.recorder import ActivityRecorder
from baftd.daemon.job.rendezvous import Rendezvous
from baftd.daemon.job.salvage import SnapshotSalvager
from baftd.daemon.job.validation.divergence import DivergenceMonitor
from baftd.daemon.job.validation.equality import EqualityMonitor
from baftd.daemon.job.verifier import SlotVerifier
from baftd.daemon.runtime.clients import Client, ClientState, ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.scheduling.planner import SnapshotPlanner
from baftd.daemon.scheduling.step_progress import StepProgress
from baftd.daemon.scheduling.step_stats import StepStats
from baftd.daemon.slots.backing import SlotBacker
from baftd.daemon.slots.files import SlotFiles
from baftd.daemon.slots.margin import slot_margin
from baftd.daemon.slots.parity_store import ParityStore
from baftd.daemon.slots.replica_store import ReplicaStore
from baftd.errors import FormatError, Unreachable
from baftd.memory.arena import JobArena
from baftd.memory.control import ControlPage
from baftd.memory.journal import Journal
from baftd.memory.manifest import NodeManifest
from baftd.telemetry.counters import JOB_COUNTERS, Counters
from baftd.telemetry.spans import Spans
from baftd.wire.messages import Grant

__all__ = ["LocalJob", "ReplicationBackend", "finished_step"]

RECHECK_INTERVAL = 0.25
"""Seconds after which `wait_until` rechecks its condition although the state machine has not changed."""


class ReplicationBackend(Protocol):
    """Replicates one job's shards to other nodes."""

    def start(self, command: StartReplication, /) -> None:
        """Start the replication that `command` asks for."""
        ...


class AnnotationQueue:
    """Adds annotations to a job's history in the background, and repeats those that an outage has dropped.

    It holds those that the coordinator has not confirmed. Only `add` and `advance` send them.
    """

    def __init__(self, context: DaemonContext, job: str, send: Callable[[EpochMetadata], Awaitable[None]]) -> None:
        self._context = context
        self._job = job
        self._send = send
        self._unconfirmed: list[EpochMetadata] = []
        self._task: asyncio.Task[None] | None = None

    def add(self, epoch: EpochMetadata) -> None:
        """Queue the annotations of `epoch`, unless they are queued already."""
        if epoch not in self._unconfirmed:
            self._unconfirmed.append(epoch)
        self.advance()

    def advance(self) -> None:
        """Start sending, if the coordinator serves the job."""
        is_sending = self._task is not None and not self._task.done()
        if self._unconfirmed and not is_sending and self._context.coordinator.health().serves(self._job):
            self._task = self._context.tasks.start(self._send_all(), f"annotations of {self._job}")

    async def _send_all(self) -> None:
        while self._unconfirmed:
            try:
                await self._send(self._unconfirmed[0])
            except Unreachable as error:
                self._context.log.warning("coordinator_away", job=self._job, why=str(error))
                return
            del self._unconfirmed[0]


class LocalJob:
    """Owns one job's state on this node and routes its state machine's commands. Use only on the event loop."""

    def __init__(
        self,
        name: str,
        context: DaemonContext,
        clients: ClientTable,
        *,
        machine: NodeStateMachine,
        arena: JobArena,
        journal: Journal,
        manifest: NodeManifest | None,
        layouts: Iterable[Record] = (),
    ) -> None:
        """Create the job.

        `manifest` is None for a new job and is created with its first epoch. `layouts` are the registered layouts read
        from the journal.
        """
        self.name = name
        self.context = context
        self.clients = clients
        self.machine = machine
        self.arena = arena
        self.files = SlotFiles(arena, context.workers.threads)
        self.replicas = ReplicaStore(machine, arena, self.files)
        """Replicas of other nodes' shards."""
        self.copy_watch = ReplicationMonitor()
        self.incomplete = CommitStallTracker()
        self.parity = ParityStore(machine, arena, context.memory)
        """Parity of other nodes' shards."""
        self.ends: dict[FencingToken, AttemptEnd] = {}
        self.has_aux_replicas = False
        """Whether the last replication of only auxiliary state has succeeded."""
        self.log = context.log.bind(job=name)
        self.counters = Counters(JOB_COUNTERS)
        self.spans = Spans()
        self.stats = StepStats()
        self.progress = StepProgress()
        self.recorder = ActivityRecorder(context, machine, clients, self.files)
        self.rendezvous = Rendezvous(
            name,
            node=context.node,
            gather_wait=context.settings.rendezvous_timeout,
            restore_wait=context.settings.restore_wait,
            several_nodes=context.coordinator.is_multi_node,
        )
        self.layouts: dict[int, Record] = {int(record["rank"]): dict(record) for record in layouts}
        """Rank -> registered layout. Journaled, so that it survives a daemon restart."""
        self.journal = JobJournal(context, machine, journal, manifest, self.layouts, self.log)
        self.durable = DurableWriter(self)
        self.final_replication = FinalReplication(self)
        self._replicator: ReplicationBackend | None = None
        self._aux_replicator: ReplicationBackend | None = None
        self._pending_replication: StartReplication | None = None
        self.orphans: dict[WriterId, Callable[[], None]] = {}
        """Trainers that held a slot at daemon startup and have not reconnected -> callback that stops watching them."""
        self.manual_restore_active = False
        """True during `baftd restore`, when garbage collection must leave the job alone."""
        self.evictions = 0
        """How often `evict_leftovers` has freed memory."""
        self.closed = False
        self.changed = asyncio.Event()
        """Set to make `wait_until` evaluate its condition."""
        self.planner = SnapshotPlanner(self)
        self.equality = EqualityMonitor(self, self.durable.request, lambda: self.durable.retention.keep_last)
        self.salvager = SnapshotSalvager(self)
        self.divergence = DivergenceMonitor(
            context, machine, self.files, self.apply, self.annotate, self.wait_until, self.durable.request_last_finite,
            is_durable=lambda checkpoint: checkpoint in self.durable.recent,
        )  # fmt: skip
        self.annotations = AnnotationQueue(context, name, self.annotate)
        self._trees: tuple[bytes, ...] = ()
        self._generation = 0
        self.verifier = SlotVerifier(
            context,
            machine,
            self.apply,
            files=self.files,
            divergence=self.divergence,
            equality=self.equality,
            counters=self.counters,
            spans=self.spans,
        )
        self.backer = SlotBacker(context, machine, self.apply, self.files, self.has_process, partial(slot_margin, self))
        self._notifier = ClientNotifier(context, machine, clients, self.counters)
        self._outbox = CoordinatorOutbox(context, machine, self.apply)

    # ------------------------------------------------------------------ collaborators

    def set_replicator(self, replicator: ReplicationBackend) -> None:
        """Set the shard replicator and pass it the last command that was issued while the job was reopened."""
        self._replicator = replicator
        if self._pending_replication is not None:
            replicator.start(self._pending_replication)

    def set_aux_replicator(self, replicator: ReplicationBackend) -> None:
        """Set the replicator for auxiliary state."""
        self._aux_replicator = replicator

    # ------------------------------------------------------------------ queries

    @property
    def token(self) -> FencingToken | None:
        """Return the fencing token of the only attempt that may write."""
        return self.machine.token

    @property
    def view(self) -> JobView | None:
        """Return the latest job state received from the coordinator."""
        return self.machine.last_view

    @property
    def manifest(self) -> NodeManifest | None:
        """Return the node's manifest of the job, or None if none was written yet."""
        return self.journal.manifest

    @property
    def end(self) -> AttemptEnd:
        """Return the record of why the current attempt is ending."""
        return self.end_of(self.token)

    def end_of(self, token: FencingToken | None) -> AttemptEnd:
        """Return the record of any attempt. It is kept until a later one starts to train."""
        return AttemptEnd() if token is None else self.ends.setdefault(token, AttemptEnd())

    # ------------------------------------------------------------------ commands

    def apply(self, ready: Effects[NodeCommand], *, keep_grants: list[Grant] | None = None) -> None:
        """Write the records, then execute the commands.

        If given, `keep_grants` collects grants instead of sending them.
        """
        if self.closed:
            return
        self.changed.set()
        if ready.records:
            self.journal.write(ready.records)
        for command in ready.actions:
            if isinstance(command, GrantSlot) and keep_grants is not None:
                keep_grants.append(grant_message(command))
            else:
                self._execute(command)
        self._outbox.advance()
        self._record_first_commit()
        self.annotations.advance()
        self.durable.advance()

    async def wait_until(self, condition: Callable[[], object], timeout: float) -> None:
        """Wait until `condition` holds, for at most `timeout` seconds. It is evaluated after every `apply`."""
        deadline = self.context.loop.time() + timeout
        while not condition() and (left := deadline - self.context.loop.time()) > 0:
            self.changed.clear()
            timer = self.context.loop.call_later(min(left, RECHECK_INTERVAL), self.changed.set)
            try:
                await self.changed.wait()
            finally:
                timer.cancel()

    async def annotate(self, epoch: EpochMetadata) -> None:
        """Add the annotations of `epoch` to the job's history on all nodes. Raises `Unreachable`."""
        inventory = ShardInventory(self.context.node, self.context.instance_id, (), (epoch,))
        joined = await self.context.coordinator.join(self.name, inventory)
        self.apply(self.machine.apply_view(joined.view))

    def _record_first_commit(self) -> None:
        """Record that the job has a checkpoint to lose, so that it never restarts from step 0 automatically."""
        view = self.view
        if view is not None and view.has_own_commit and view.lineage[0].has_committed is False:
            self.annotations.add(replace(view.lineage[0], has_committed=True))

    def record_layout(self, rank: int, record: Record) -> None:
        """Store and journal the layout that a rank registered."""
        if self.layouts.get(rank) != record:
            self.layouts[rank] = record
            self.journal.append([record])

    @property
    def highest_step(self) -> int:
        """Return the job's highest known step, with or without a snapshot. Lost steps are counted from it."""
        return max(self.machine.history.highest_step, self.planner.latest_step + 1)

    def refuse_step(self, checkpoint: CheckpointId, reason: str) -> None:
        """Report to the trainers and to `baftd status` that a sealed snapshot of the current attempt is unusable."""
        if self.token is None or checkpoint.epoch != self.token.epoch:
            return
        reason = self.equality.explain(checkpoint.step, reason)
        self.durable.requests.on_step_aborted(checkpoint.step, reason)
        if checkpoint.step > self.committed_step:  # otherwise one copy of an existing checkpoint is damaged
            self.incomplete.on_refused(checkpoint, reason, self.context.clock())
            self.stats.last_skip = f"step {checkpoint.step}: {reason[:4000]}"

    @property
    def committed_step(self) -> int:
        """Return the newest step that is committed in any tier, or 0."""
        view = self.view
        return max((one.step for one in (view.committed, view.peer, view.durable) if one), default=0) if view else 0

    def _execute(self, command: NodeCommand) -> None:
        if isinstance(command, CoordinatorCommand):
            self._outbox.put(command)
        elif isinstance(command, ClientCommand):
            self._notifier.notify(command)
            if isinstance(command, RefuseGrant) and self.machine.allocator.lacks_slot(command.rank):
                self.backer.expedite(command.rank)
                if not (command.allocating or self.machine.allocator.is_settling(command.rank)):
                    self.durable.expedite(0.0)
        elif isinstance(command, FreeSlot):
            try:
                self.files.free(command.rank, command.slot, command.generation)
            except (OSError, FormatError) as error:
                self.log.warning("slot_not_freed", rank=command.rank, slot=command.slot, why=str(error))
        elif isinstance(command, BackSlot):
            self.backer.back(command, numa_node=int(self.layouts.get(command.rank, {}).get("numa", -1)))
        elif isinstance(command, ReleaseSlot):
            self.backer.release(command)
        elif isinstance(command, RemoveSlot):
            self.backer.cancel(command.rank, command.slot)
            self.files.remove(command.rank, command.slot)
        elif isinstance(command, RemoveRank):
            self.remove_stale_ranks()
        elif isinstance(command, VerifySlot):
            if self.has_device(command.rank):
                self.verifier.start_urgent(command, numa_node=int(self.layouts[command.rank].get("numa", -1)))
            else:
                self.verifier.start(command, within=self._snapshot_period())
        elif isinstance(command, CancelVerify):
            self.verifier.cancel(command)
        elif isinstance(command, SalvageSlot):
            self.salvager.start(command)
        elif isinstance(command, StartPersist):
            self.durable.start_persist(command)
        elif isinstance(command, CancelPersist):
            self.durable.cancel_persist(command)
        elif isinstance(command, StartReplication):
            self.replicas.prune()
            self.parity.prune()
            self._start_replication(command)
        elif isinstance(command, DropShard):
            step = command.checkpoint.step
            self.log.warning(
                "shard_dropped", rank=command.rank, step=step, epoch=command.checkpoint.epoch, why=command.reason
            )
            table = self.machine.tables.get(command.rank)
            is_duplicate = table is not None and self.token is not None and step in table.live_steps(self.token)
            if step > self.committed_step and not is_duplicate:
                self.refuse_step(command.checkpoint, command.reason)
        elif isinstance(command, NodeSuperseded):
            self.log.error("superseded", why="another daemon is running with this node name", node=self.context.node)
        else:
            assert isinstance(command, ReceiveSlot)  # handled by the caller of `receive`

    @contextlib.contextmanager
    def hold_slots(self) -> Iterator[None]:
        """Keep all slots of the job from being overwritten, while a restore is planned from them."""
        self.machine.hold()
        try:
            yield
        finally:
            self.apply(self.machine.release())

    async def flush(self, *, salvage: bool = True) -> None:
        """Wait until all slots sealed so far are digested and reported.

        With `salvage`, first wait for the partial snapshots of dead ranks that can be completed.
        """
        if salvage:
            await self.salvager.wait()
        await self.verifier.flush()
        await self._outbox.flush()

    def _snapshot_period(self) -> float | None:
        """Return the seconds between snapshots, within which a slot must become free, or None if unknown."""
        view = self.view
        return None if view is None else self.progress.interval_seconds(view.cadence.every) or None

    def _start_replication(self, command: StartReplication) -> None:
        if command.aux_only:
            if self._aux_replicator is not None:
                self._aux_replicator.start(command)
        elif self._replicator is not None:
            self._replicator.start(command)
        elif self.context.links is not None:
            self._pending_replication = command
        elif command.checkpoint is not None and command.shards:
            reason = f"node {self.context.node} is not connected to other nodes"
            self.apply(self.machine.copy_failed(command.shards[0].rank, command.checkpoint, reason))

    def inventory(self) -> ShardInventory:
        """Return this node's inventory of the job, including replicas and parity of other nodes' shards."""
        own = self.machine.inventory()
        received = (*self.replicas.inventory(self.context.node), *self.parity.inventory())
        return replace(own, shards=(*own.shards, *received))

    # ------------------------------------------------------------------ trainers and their slots

    def is_granted(self, writer: WriterId, rank: int, slot: int, generation: int) -> bool:
        """Return True if the slot is still granted to `writer` under this generation."""
        table = self.machine.tables.get(rank)
        entry = table.slots.get(slot) if table is not None else None
        return (
            entry is not None
            and entry.state is SlotState.FILLING
            and entry.generation == generation
            and entry.writer == writer
        )

    def held_by_others(self, writer: WriterId, rank: int) -> set[int]:
        """Return the rank's slots that another process or its device may write to."""
        return {
            slot.index
            for slot in self.machine.tables.get(rank) or ()
            if (slot.state is SlotState.FILLING and slot.writer != writer) or not slot.accepts(writer)
        }

    def release_reservations(self) -> None:
        """Release the slots reserved for processes whose exit was not reported.

        Such a process had left or finished, or it exited while the daemon was down.
        """
        watched = self.machine.writers() | {c.writer for c in self.clients.of_job(self.name) if c.alive}
        for writer in self.machine.reservations() - watched:
            if not self.arena.is_running(writer.pid, writer.start):
                self.apply(self.machine.writer_dead(writer, {}))

    def has_device(self, rank: int) -> bool:
        """Return True if the rank's copies run asynchronously on an accelerator."""
        return "device" in self.layouts.get(rank, {})

    def may_pin_slots(self, rank: int) -> bool:
        """Return True if a live process may have the slots of the rank's last layout pinned for a device."""
        pinned_by = self.layouts.get(rank, {}).get("pinned_by")
        if pinned_by is None:  # 0.1.0 did not record it
            return self.has_device(rank)
        return self.arena.is_running(*pinned_by)

    def has_process(self, rank: int) -> bool:
        """Return True if a process of the rank is alive, or may be about to reconnect to a restarted daemon."""
        if self.orphans or any(client.alive and client.rank == rank for client in self.clients.of_job(self.name)):
            return True
        return rank in self.arena.lock_holders()

    def restored_slots(self) -> dict[tuple[int, int], int]:
        """Return the size of each (rank, slot) that holds the restored checkpoint and will be removed after a commit.

        These are the slots of ranks that the current attempt lacks, of layouts that it does not use, and of ranks that
        have not registered yet.
        """
        view, head = self.view, self.machine.history.head
        if view is None or view.restored is None or head is None:
            return {}
        return {
            (rank, slot.index): self.files.get(rank, slot.index).size
            for rank, table in self.machine.tables.items()
            for slot in table.verified_slots()
            if slot.shard is not None and slot.shard.checkpoint == view.restored
            if slot.retired or rank >= head.world or not self.is_registered(rank)
        }

    def is_registered(self, rank: int) -> bool:
        """Return True if the rank has registered its layout in the current attempt."""
        record = self.layouts.get(rank)
        return record is not None and token_from_record(record["token"]) == self.token

    def find_orphan(self, rank: int, token: FencingToken) -> WriterId | None:
        """Return the identity under which the previous daemon granted a slot to this rank of this attempt.

        It differs from the trainer's current identity if that daemon saw other PIDs or the journal was lost.
        """
        granted = (slot for slot in self.machine.tables.get(rank) or () if slot.token == token)
        return next((slot.writer for slot in granted if slot.writer in self.orphans), None)

    def on_orphan_reconnect(self, writer: WriterId) -> None:
        """Stop watching a trainer as an orphan, because it has reconnected and the client table watches it now."""
        stop_watching = self.orphans.pop(writer, None)
        if stop_watching is not None:
            stop_watching()

    def layout_generation(self) -> int:
        """Return the number of commit plans that the job has had. It increases when a rank's layout changes."""
        trees = tuple(bytes(self.layouts[rank]["tree"]) for rank in sorted(self.layouts))
        if trees != self._trees:
            self._trees = trees
            self._generation += 1
        return self._generation

    def record_exit(self, client: Client, *, orderly: bool = False, error: str = "") -> bool:
        """Record that a trainer has ended without finishing. Return False if that is a failure.

        It is not if the trainer reports an `orderly` exit, or if it was terminated and has saved what it could.
        """
        end = self.end_of(client.token)
        orderly = orderly or self.recorder.was_terminated(client, rank_lost=end.lost_rank is not None)
        step = finished_step(self, client)
        self.recorder.on_exit(client, step, orderly=orderly, node_lost=end.has_lost_node, error=error)
        return orderly

    def on_client_death(self, client: Client) -> None:
        """Handle a trainer's death: accept a slot that it sealed, and salvage or drop one that it was filling."""
        writer = client.writer
        # The control page describes the latest copy from host memory. It says nothing about device copies, or about
        # the other slots that a device rank has begun.
        trust_progress = client.mutation_check_passed and not self.has_device(client.rank)
        headers = self.files.headers(self.machine.granted_to(writer), mutation_checked=trust_progress)
        self.apply(self.machine.writer_dead(writer, headers, exited=client.state is not ClientState.LEFT))
        self.remove_stale_ranks()

    def remove_stale_ranks(self) -> None:
        """Remove the control page, lock and layout of ranks that the current attempt does not have.

        A rank keeps them while it still has a slot or an active trainer.
        """
        head = self.machine.history.head
        if head is None or self.closed:
            return
        known = {client.rank for client in self.clients.of_job(self.name)}
        kept = {rank for rank, table in self.machine.tables.items() if table.slots}
        kept |= {c.rank for c in self.clients.of_job(self.name) if c.alive and not c.has_ended}
        for rank in self.arena.ranks():
            if rank < head.world or rank in kept:
                continue
            if rank not in known and rank in self.arena.lock_holders():
                continue  # the trainer survived a daemon restart and will reconnect
            self.layouts.pop(rank, None)
            self.arena.remove_rank(rank)
            self.log.info("rank_removed", rank=rank, why=f"the current attempt has {head.world} ranks")

    def close(self) -> None:
        """Stop the job's tasks and close its files. Slots and journal are kept."""
        self.closed = True
        self.durable.requests.close()
        self.durable.advance()
        self.planner.close()
        self.backer.close()
        for stop in self.orphans.values():
            stop()
        self.orphans.clear()
        self._outbox.close()
        self.files.close()
        self.parity.close()
        self.journal.close()
        self.arena.unlock()


def finished_step(job: LocalJob, client: Client) -> int:
    """Return the newest step that a trainer has finished.

    Its messages can lag by a heartbeat, so the step is read from the control page.
    """
    with contextlib.suppress(FormatError, OSError), ControlPage.open(job.arena.control_path(client.rank)) as page:
        if client.token is not None and page.get("epoch") == client.token.epoch:
            return max(client.step, page.get("step"))
    return client.step  # the rank has not registered yet
