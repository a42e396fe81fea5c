"""One job on this node: its core (`NodeJob`), slot files, journal and manifest, and the carrying out of instructions.

Every event of the core goes through `apply`: its records are written first, then its instructions are carried out in
order. What goes to the coordinator is queued and sent by one task, so that reports keep their order.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Protocol

from baftd.checkpoint.health.node_loss import CopyWatch
from baftd.checkpoint.health.stalls import IncompleteSteps
from baftd.checkpoint.model.ids import Token
from baftd.checkpoint.model.metadata import (
    EpochFacts,
    Inventory,
    JobView,
    Ready,
    Record,
    Writer,
    token_from,
)
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import (
    CancelPersist,
    Digest,
    DropShard,
    FreeSlot,
    GrantSlot,
    NodeInstruction,
    ReceiveSlot,
    RemoveRank,
    RemoveSlot,
    Rescue,
    StartCopies,
    StartPersist,
    Superseded,
)
from baftd.checkpoint.node.machine import NodeJob
from baftd.daemon.job.divergence import DivergenceMonitor
from baftd.daemon.job.journal import JobRecords
from baftd.daemon.job.notifier import ClientCommand, ClientNotifier, grant_message
from baftd.daemon.job.outbox import RESEND_AFTER, CoordinatorCommand, CoordinatorOutbox
from baftd.daemon.job.rendezvous import Rendezvous
from baftd.daemon.job.salvage import Rescues
from baftd.daemon.job.verifier import SlotVerifier
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import Context
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.daemon.scheduling.planner import JobPacing
from baftd.daemon.scheduling.progress import Pace
from baftd.daemon.scheduling.step_stats import Training
from baftd.daemon.slots.files import SlotFiles
from baftd.daemon.slots.parity_store import KeptParity
from baftd.daemon.slots.replica_store import KeptCopies
from baftd.errors import FormatError
from baftd.memory.arena import JobArena
from baftd.memory.journal import Journal
from baftd.memory.manifest import NodeManifest
from baftd.memory.processes import lock_holder
from baftd.telemetry.counters import JOB_COUNTERS, Counters
from baftd.telemetry.spans import Spans
from baftd.wire.messages import (
    Grant,
)

__all__ = ["RESEND_AFTER", "JobOnNode", "Persister", "ReplicationBackend", "read_token", "wire_token"]


class Persister(Protocol):
    """Writes shards to the durable tier."""

    def start_persist(self, job: JobOnNode, command: StartPersist) -> None:
        """Start writing a shard of `job`."""
        ...

    def cancel_persist(self, job: JobOnNode, command: CancelPersist) -> None:
        """Cancel the write of a shard of `job`."""
        ...


class ReplicationBackend(Protocol):
    """Replicates one job's shards to other nodes."""

    def start(self, command: StartCopies, /) -> None:
        """Start the replication that `command` asks for."""
        ...


class JobOnNode:
    """See the module's docstring. Belongs to the event loop."""

    def __init__(
        self,
        name: str,
        context: Context,
        clients: ClientTable,
        *,
        core: NodeJob,
        arena: JobArena,
        journal: Journal,
        manifest: NodeManifest | None,
        layouts: Iterable[Record] = (),
    ) -> None:
        """`manifest` None: nothing lasting is known of the job yet; it is made with the first epoch.
        `layouts`: records of declared layouts that the journal held."""
        self.name = name
        self.context = context
        self.clients = clients
        self.core = core
        self.arena = arena
        self.files = SlotFiles(arena)
        self.copies = KeptCopies(core, arena, self.files)
        """Of shards of other nodes."""
        self.copy_watch = CopyWatch()
        self.incomplete = IncompleteSteps()
        self.parity = KeptParity(core, arena, context.settings)
        """Of shards of other nodes, too."""
        self.lost_in: Token | None = None
        """The newest start of which a rank has died, on whatever node, and all nodes were told."""
        self.lost_rank = 0
        """Which one that was."""
        self.withdrawn_in: Token | None = None
        """The start that has committed nothing since a node was taken for lost that its last step needs."""
        self.log = context.log.bind(job=name)
        self.counters = Counters(JOB_COUNTERS)
        self.spans = Spans()
        self.training = Training()
        self.pace = Pace()
        self.rendezvous = Rendezvous(
            name,
            node=context.node,
            gather_wait=context.settings.rendezvous_timeout,
            restore_wait=context.settings.restore_wait,
            several_nodes=context.coordinator.several_nodes,
        )
        self.layouts: dict[int, Record] = {int(record["rank"]): dict(record) for record in layouts}
        """Rank -> what it has declared: survives the daemon in the journal."""
        self.records = JobRecords(context, core, journal, manifest, self.layouts, self.log)
        self._persister: Persister | None = None
        self._replicator: ReplicationBackend | None = None
        self._aux_replicator: ReplicationBackend | None = None
        self._pending_replication: StartCopies | None = None
        self.orphans: dict[Writer, Callable[[], None]] = {}
        """Processes that held a slot when the daemon started and have not come back -> how to stop watching them."""
        self.pinned = False
        """An operator's restore is at work: nothing of the job may be swept."""
        self.closed = False
        self.pacing = JobPacing(self)
        self.rescues = Rescues(self)
        self.divergence = DivergenceMonitor(context, core, self.files, self.apply, self.annotate)
        self._recording_commit: asyncio.Task[None] | None = None
        self._trees: tuple[bytes, ...] = ()
        self._generation = 0
        self.verifier = SlotVerifier(
            context,
            core,
            self.apply,
            files=self.files,
            divergence=self.divergence,
            counters=self.counters,
            spans=self.spans,
        )
        self._notifier = ClientNotifier(context, core, clients, self.counters)
        self._outbox = CoordinatorOutbox(context, core, self.apply)

    # ------------------------------------------------------------------ collaborators

    def set_persister(self, persister: Persister) -> None:
        """Set the writer for the durable tier. Without one, durable writes fail."""
        self._persister = persister

    def set_replicator(self, replicator: ReplicationBackend) -> None:
        """Set the shard replicator and pass it the last command that was issued while the job was reopened."""
        self._replicator = replicator
        if self._pending_replication is not None:
            replicator.start(self._pending_replication)

    def set_aux_replicator(self, replicator: ReplicationBackend) -> None:
        """Set the replicator for auxiliary state."""
        self._aux_replicator = replicator

    # ------------------------------------------------------------------ asking

    @property
    def token(self) -> Token | None:
        """The only token that may write."""
        return self.core.token

    @property
    def view(self) -> JobView | None:
        """The coordinator's last word."""
        return self.core.last_view

    @property
    def manifest(self) -> NodeManifest | None:
        """Return the node's manifest of the job, or None if none was written yet."""
        return self.records.manifest

    def writer_of(self, client: Client) -> Writer:
        """How the core knows a process."""
        return Writer(client.pid, client.pid_start)

    # ------------------------------------------------------------------ instructions

    def apply(self, ready: Ready[NodeInstruction], *, keep_grants: list[Grant] | None = None) -> None:
        """Write the records, then carry the instructions out. With `keep_grants` grants go there instead."""
        if self.closed:
            return
        if ready.records:
            self.records.write(ready.records)
        for order in ready.announce:
            if isinstance(order, GrantSlot) and keep_grants is not None:
                keep_grants.append(grant_message(order))
            else:
                self._carry_out(order)
        self._record_first_commit()

    async def annotate(self, epoch: EpochFacts) -> None:
        """Add the annotations of `epoch` to the job's history on all nodes. Raises `Unreachable`."""
        inventory = Inventory(self.context.node, self.context.incarnation, (), (epoch,))
        joined = await self.context.coordinator.join(self.name, inventory)
        self.apply(self.core.take_view(joined.view))

    def _record_first_commit(self) -> None:
        """Record that the job has something to lose: from now on it does not restart from step 0 by itself."""
        view, task = self.view, self._recording_commit
        if view is None or not view.begun or view.line[0].has_committed is not False:
            return
        if (task is None or task.done()) and self.context.coordinator.health().reachable:
            annotation = self.annotate(replace(view.line[0], has_committed=True))
            self._recording_commit = self.context.tasks.start(annotation, f"first commit of {self.name}")

    def remember_layout(self, rank: int, record: Record) -> None:
        """Keep what a rank has declared."""
        if self.layouts.get(rank) != record:
            self.layouts[rank] = record
            self.records.append([record])

    @property
    def reached(self) -> int:
        """The highest step that is known of the job, with a snapshot or without: what a crash costs is counted from
        there."""
        return max(self.core.history.highest_step, self.pacing.newest + 1)

    def _carry_out(self, order: NodeInstruction) -> None:
        if isinstance(order, CoordinatorCommand):
            self._outbox.put(order)
        elif isinstance(order, ClientCommand):
            self._notifier.notify(order)
        elif isinstance(order, FreeSlot):
            try:
                self.files.free(order.rank, order.slot, order.generation)
            except (OSError, FormatError) as error:
                self.log.warning("slot_not_freed", rank=order.rank, slot=order.slot, why=str(error))
        elif isinstance(order, RemoveSlot):
            self.files.remove(order.rank, order.slot)
        elif isinstance(order, RemoveRank):
            self.tidy()
        elif isinstance(order, Digest):
            self.verifier.start(order, within=self._until_next_snapshot())
        elif isinstance(order, Rescue):
            self.rescues.start(order)
        elif isinstance(order, StartPersist):
            self._start_persist(order)
        elif isinstance(order, CancelPersist):
            if self._persister is not None:
                self._persister.cancel_persist(self, order)
        elif isinstance(order, StartCopies):
            self.copies.look()
            self.parity.look()
            self._start_replication(order)
        elif isinstance(order, DropShard):
            step = order.checkpoint.step
            self.log.warning(
                "shard_dropped", rank=order.rank, step=step, epoch=order.checkpoint.epoch, why=order.reason
            )
        elif isinstance(order, Superseded):
            self.log.error("superseded", why="another daemon runs under the name of this node", node=self.context.node)
        else:
            assert isinstance(order, ReceiveSlot)  # taken by whoever called `receive`

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Within, no slot of this job loses its content: a restore is planned from it."""
        self.core.hold()
        try:
            yield
        finally:
            self.apply(self.core.release())

    async def caught_up(self, *, rescues: bool = True) -> None:
        """Return when everything that was sealed so far is digested and reported; with `rescues` also what ranks that
        died have left half done, if it can be completed."""
        if rescues:
            await self.rescues.settled()
        await self.verifier.flush()
        await self._outbox.flush()

    def _until_next_snapshot(self) -> float | None:
        """Seconds from one snapshot to the next: then a slot must be free. None: it is not known yet."""
        step, view = self.pace.median_step, self.view
        return step * view.cadence.every if step > 0 and view is not None else None

    def _start_persist(self, order: StartPersist) -> None:
        if self._persister is not None:
            self._persister.start_persist(self, order)
        else:
            self.apply(self.core.persist_failed(order.rank, order.shard.checkpoint, "no durable tier is on"))

    def _start_replication(self, order: StartCopies) -> None:
        if order.light:
            if self._aux_replicator is not None:
                self._aux_replicator.start(order)
        elif self._replicator is not None:
            self._replicator.start(order)
        elif self.context.links is not None:
            self._pending_replication = order
        elif order.checkpoint is not None and order.shards:
            why = f"node {self.context.node} reaches no other node"
            self.apply(self.core.copy_failed(order.shards[0].rank, order.checkpoint, why))

    def inventory(self) -> Inventory:
        """What this node holds and knows, copies and parity of other nodes' shards among it."""
        own = self.core.inventory()
        received = (*self.copies.inventory(self.context.node), *self.parity.inventory())
        return replace(own, shards=(*own.shards, *received))

    # ------------------------------------------------------------------ events from elsewhere

    def is_granted(self, writer: Writer, rank: int, slot: int, generation: int) -> bool:
        """Whether the slot is still the writer's under this generation."""
        table = self.core.tables.get(rank)
        held = table.slots.get(slot) if table is not None else None
        return (
            held is not None
            and held.state is SlotState.FILLING
            and held.generation == generation
            and held.writer == writer
        )

    def granted_to_others(self, writer: Writer, rank: int) -> set[int]:
        """Slots of the rank that another process may be writing to."""
        table = self.core.tables.get(rank)
        return {slot.index for slot in table or () if slot.state is SlotState.FILLING and slot.writer != writer}

    def restored_slots(self) -> dict[tuple[int, int], int]:
        """Bytes of each slot that holds what this start began from and will go when it has committed a step: those of
        ranks that it does not have, of layouts that it does not use, and of ranks that have not laid out theirs."""
        view, head = self.view, self.core.history.head
        if view is None or view.restored is None or head is None:
            return {}
        return {
            (rank, slot.index): self.files.get(rank, slot.index).size
            for rank, table in self.core.tables.items()
            for slot in table.contents()
            if slot.shard is not None and slot.shard.checkpoint == view.restored
            if slot.retired or rank >= head.world or not self.declared(rank)
        }

    def declared(self, rank: int) -> bool:
        """Whether the rank's process of this start has laid out its slots."""
        record = self.layouts.get(rank)
        return record is not None and token_from(record["token"]) == self.token

    def adopted(self, writer: Writer) -> None:
        """A process that held a slot when the daemon started has come back: it is watched as a client now."""
        orphan = self.orphans.pop(writer, None)
        if orphan is not None:
            orphan()

    def layout_generation(self) -> int:
        """How many commit plans the job had: it grows when a rank declares another layout."""
        trees = tuple(bytes(self.layouts[rank]["tree"]) for rank in sorted(self.layouts))
        if trees != self._trees:
            self._trees = trees
            self._generation += 1
        return self._generation

    def client_died(self, client: Client) -> None:
        """A training process is gone: its half-filled slot is completed or dropped, one that it had sealed is taken."""
        writer = self.writer_of(client)
        headers = self.files.headers(self.core.granted_to(writer), proved=client.proved)
        self.apply(self.core.writer_dead(writer, headers))
        self.tidy()

    def tidy(self) -> None:
        """Remove what is left of ranks that the running start does not have: control page, lock, declared layout. A
        rank of which a slot is left, or a process that may still want something, keeps them until that ends."""
        head = self.core.history.head
        if head is None or self.closed:
            return
        known = {client.rank for client in self.clients.of_job(self.name)}
        kept = {rank for rank, table in self.core.tables.items() if table.slots}
        kept |= {c.rank for c in self.clients.of_job(self.name) if c.alive and c.state not in ("finished", "left")}
        for rank in self.arena.ranks():
            if rank < head.world or rank in kept:
                continue
            if rank not in known and lock_holder(self.arena.lock_path(rank)) is not None:
                continue  # it lived through a restart of the daemon, and will say hello
            self.layouts.pop(rank, None)
            self.arena.remove_rank(rank)
            self.log.info("rank_removed", rank=rank, why=f"the running start has {head.world} ranks")

    def close(self) -> None:
        """Close files; slots and journal stay where they are."""
        self.closed = True
        self.pacing.close()
        for stop in self.orphans.values():
            stop()
        self.orphans.clear()
        self._outbox.close()
        self.files.close()
        self.parity.close()
        self.records.close()
