"""One job on this node: its core (`NodeJob`), slot files, journal and manifest, and the carrying out of instructions.

Every event of the core goes through `apply`: its records are written first, then its instructions are carried out in
order. What goes to the coordinator is queued and sent by one task, so that reports keep their order.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import TypeAlias

from baftd.checkpoint.health.node_loss import CopyWatch
from baftd.checkpoint.health.stalls import IncompleteSteps
from baftd.checkpoint.model import metadata
from baftd.checkpoint.model.ids import Token
from baftd.checkpoint.model.metadata import (
    EpochFacts,
    Inventory,
    JobView,
    Ready,
    Record,
    Said,
    ShardFacts,
    Writer,
    token_from,
)
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import (
    CancelPersist,
    Digest,
    DropShard,
    FenceWriter,
    FreeSlot,
    GrantSlot,
    NodeInstruction,
    ReceiveSlot,
    Refuse,
    RefuseGrant,
    RemoveRank,
    RemoveSlot,
    Rescue,
    SendCopyFailed,
    SendJoin,
    SendPersistFailed,
    SendReport,
    SendRestored,
    SendSkip,
    StartCopies,
    StartPersist,
    Superseded,
    TellCadence,
    TellCommitted,
)
from baftd.checkpoint.node.machine import NodeJob
from baftd.daemon.job.divergence import DivergenceMonitor
from baftd.daemon.job.journal import JobRecords
from baftd.daemon.job.rendezvous import Pace, Rendezvous
from baftd.daemon.job.salvage import Rescues
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import Context
from baftd.daemon.runtime.throttle import Work
from baftd.daemon.scheduling.planner import JobPacing
from baftd.daemon.scheduling.step_stats import Training
from baftd.daemon.slots.files import SlotFiles
from baftd.daemon.slots.parity_store import KeptParity
from baftd.daemon.slots.replica_store import KeptCopies
from baftd.errors import BaftError, Degraded, FormatError, Unreachable
from baftd.memory.arena import JobArena
from baftd.memory.journal import Journal
from baftd.memory.manifest import NodeManifest
from baftd.memory.processes import lock_holder
from baftd.telemetry.counters import JOB_COUNTERS, Counters
from baftd.telemetry.spans import Spans
from baftd.wire.messages import (
    Cadence,
    Committed,
    ErrorReply,
    Fence,
    Grant,
    NoGrant,
    Reply,
    WireToken,
)

ToCoordinator: TypeAlias = SendReport | SendSkip | SendRestored | SendJoin | SendPersistFailed | SendCopyFailed

__all__ = ["JobOnNode", "wire_cadence", "wire_token"]

RESEND_AFTER = 1.0
"""Seconds until what the coordinator did not answer is sent again."""


def wire_token(token: Token) -> WireToken:
    """A token as messages carry it."""
    return WireToken(token.epoch, token.incarnation)


def read_token(token: WireToken) -> Token:
    """The inverse of `wire_token`."""
    return Token(token.epoch, token.incarnation)


def wire_cadence(cadence: metadata.Cadence, token: WireToken) -> Cadence:
    """A cadence as messages carry it."""
    return Cadence(
        token=token,
        from_step=cadence.from_step,
        every=cadence.every,
        probe=cadence.probe,
        earlier=[(one.from_step, one.every, one.probe) for one in cadence.earlier],
    )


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
        self.persist: Callable[[StartPersist], None] = self._no_tier
        self.cancel_persist: Callable[[CancelPersist], None] = lambda order: None
        self.protect: Callable[[StartCopies], None] = self._no_copies
        self._not_carried_out: StartCopies | None = None
        self.protect_light: Callable[[StartCopies], None] = lambda order: None
        self._catching_up: set[asyncio.Future[None]] = set()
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
        self._digests: dict[asyncio.Task[None], Work] = {}
        self._outbox: deque[ToCoordinator | asyncio.Future[None]] = deque()
        self._wake = asyncio.Event()
        self._resend: asyncio.TimerHandle | None = None
        self._sender = context.tasks.start(self._send(), f"reports of {name}")

    # ------------------------------------------------------------------ asking

    @property
    def token(self) -> Token | None:
        """The only token that may write."""
        return self.core.token

    @property
    def view(self) -> JobView | None:
        """The coordinator's last word."""
        return self.core.last_view

    def client_of(
        self, order: GrantSlot | RefuseGrant | TellCommitted | TellCadence | FenceWriter | Refuse
    ) -> Client | None:
        """Whom an order of the core is for. One process may hold several sessions, one after the other: each has an
        incarnation of its own, and only one that is not the token's is ever fenced."""
        sessions = [
            client
            for client in self.clients.of_job(self.name)
            if (client.rank, client.pid, client.pid_start) == (order.rank, order.writer.pid, order.writer.start)
        ]
        current = self.token.incarnation if self.token is not None else ""
        if isinstance(order, FenceWriter):
            sessions = [client for client in sessions if client.incarnation != current]
        elif not isinstance(order, Refuse):
            sessions = [client for client in sessions if client.incarnation == order.token.incarnation]
        return sessions[-1] if sessions else None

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
                keep_grants.append(Grant(token=wire_token(order.token), slot=order.slot, generation=order.generation))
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
        if isinstance(order, ToCoordinator):
            self._outbox.append(order)
            self._wake.set()
        elif isinstance(order, GrantSlot | RefuseGrant | TellCommitted | TellCadence | FenceWriter | Refuse):
            self._tell(order)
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
            within = self._until_next_snapshot()
            work = self.context.workers.work("digest", order.shard.image_length, within=within)
            task = self.context.tasks.start(self._digest(order, work), f"digest of {self.name} rank {order.rank}")
            self._digests[task] = work
            task.add_done_callback(self._digests.pop)
        elif isinstance(order, Rescue):
            self.rescues.start(order)
        elif isinstance(order, StartPersist):
            self.persist(order)
        elif isinstance(order, CancelPersist):
            self.cancel_persist(order)
        elif isinstance(order, StartCopies):
            self.copies.look()
            self.parity.look()
            (self.protect_light if order.light else self.protect)(order)
        elif isinstance(order, DropShard):
            step = order.checkpoint.step
            self.log.warning(
                "shard_dropped", rank=order.rank, step=step, epoch=order.checkpoint.epoch, why=order.reason
            )
        elif isinstance(order, Superseded):
            self.log.error("superseded", why="another daemon runs under the name of this node", node=self.context.node)
        else:
            assert isinstance(order, ReceiveSlot)  # taken by whoever called `receive`

    def _tell(self, order: GrantSlot | RefuseGrant | TellCommitted | TellCadence | FenceWriter | Refuse) -> None:
        client = self.client_of(order)
        if client is None:
            return
        reply: Reply
        if isinstance(order, GrantSlot):
            reply = Grant(token=wire_token(order.token), slot=order.slot, generation=order.generation)
        elif isinstance(order, RefuseGrant):
            self.counters.add("no_slot")
            self.log.info("no_slot", rank=order.rank, why=order.reason)
            reply = NoGrant(token=wire_token(order.token), reason=order.reason[:4000])
        elif isinstance(order, TellCommitted):
            reply = Committed(token=wire_token(order.token), step=order.step, tier=order.tier)
        elif isinstance(order, TellCadence):
            reply = wire_cadence(order.cadence, wire_token(order.token))
        elif isinstance(order, FenceWriter):
            if self.token is None:
                return
            self.counters.add("fenced")
            self.log.warning("fenced", rank=order.rank, pid=client.pid, why=order.reason)
            reply = Fence(token=wire_token(self.token), reason=order.reason)
        else:
            self.log.warning("refused", rank=order.rank, what=order.message, why=order.reason)
            reply = ErrorReply(code="usage", message=order.reason, field=order.message)
        self.context.server.send(client.peer, reply)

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
        for work in self._digests.values():
            work.hurry()
        if self._digests:
            await asyncio.wait(set(self._digests))  # not those that begin meanwhile: a live process seals on and on
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self.closed:
            return
        self._outbox.append(done)
        self._wake.set()
        self._catching_up.add(done)
        try:
            await done
        finally:
            self._catching_up.discard(done)

    def _give_up_reports(self) -> None:
        """Nothing queued will be sent now: nobody waits for it."""
        self._outbox.clear()
        for done in self._catching_up:
            if not done.done():
                done.set_result(None)

    async def _digest(self, order: Digest, work: Work) -> None:
        step, nbytes = order.shard.step, order.shard.image_length

        def digest() -> ShardFacts:
            with self.spans.span("digest", rank=order.rank, step=step, bytes=nbytes):
                return self.files.verify(order.rank, order.slot, self.context.workers.cancel, work)

        try:
            with work:
                found = await self.context.workers.background(digest, paced=work)
            self.counters.add("late_work", work.late)
            await self.divergence.screen(order.slot, found)
        except Degraded:
            return  # the daemon ends; the next one digests the slot
        except (BaftError, OSError) as error:
            self.apply(self.core.digest_failed(order.rank, order.slot, order.generation, str(error)))
            return
        self.apply(self.core.digested(order.rank, order.slot, order.generation, found))
        self.mark_verified(order.rank, order.slot, order.generation)

    def _until_next_snapshot(self) -> float | None:
        """Seconds from one snapshot to the next: then a slot must be free. None: it is not known yet."""
        step, view = self.pace.median_step, self.view
        return step * view.cadence.every if step > 0 and view is not None else None

    def mark_verified(self, rank: int, slot: int, generation: int) -> None:
        """Write VERIFIED into the header of a slot that the core takes for verified."""
        table = self.core.tables.get(rank)
        held = table.slots.get(slot) if table is not None else None
        if held is None or held.generation != generation or held.state is not SlotState.VERIFIED or held.shard is None:
            return
        self.counters.add("verified")
        try:
            self.files.mark_verified(rank, slot, held.shard)
        except (OSError, FormatError) as error:
            self.log.warning("slot_not_marked", rank=rank, slot=slot, why=str(error))

    def _no_tier(self, order: StartPersist) -> None:
        self.apply(self.core.persist_failed(order.rank, order.shard.checkpoint, "no durable tier is on"))

    def protected_by(self, start: Callable[[StartCopies], None]) -> None:
        """Who carries orders to copy out. One that came as the job was taken up is still the last word."""
        self.protect = start
        if self._not_carried_out is not None:
            start(self._not_carried_out)

    def _no_copies(self, order: StartCopies) -> None:
        if self.context.links is not None:
            self._not_carried_out = order
        elif order.checkpoint is not None and order.shards:
            why = f"node {self.context.node} reaches no other node"
            self.apply(self.core.copy_failed(order.shards[0].rank, order.checkpoint, why))

    def inventory(self) -> Inventory:
        """What this node holds and knows, copies and parity of other nodes' shards among it."""
        own = self.core.inventory()
        received = (*self.copies.inventory(self.context.node), *self.parity.inventory())
        return replace(own, shards=(*own.shards, *received))

    # ------------------------------------------------------------------ to the coordinator

    async def _send(self) -> None:
        """Send what is queued, in order. What cannot be sent now is said again by `resend`."""
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._outbox:
                try:
                    await self._send_next()
                except Unreachable as error:
                    self._give_up_reports()
                    self.log.warning("coordinator_away", why=str(error))
                    self.apply(self.core.away())
                    self._resend_later()
                except (BaftError, OSError) as error:
                    self.log.warning("report_not_taken", why=str(error))
                    self._resend_later()

    async def _send_next(self) -> None:
        """What ranks have said up to here goes in one message; everything else in one of its own."""
        said: list[Said] = []
        while self._outbox and isinstance(order := self._outbox[0], SendReport | SendSkip | SendRestored):
            said.append(_said(order))
            self._outbox.popleft()
        if said:
            for answer in await self.context.coordinator.report(self.name, said):
                self.apply(self.core.take_answer(answer))
            return
        order = self._outbox.popleft()
        if isinstance(order, asyncio.Future):
            if not order.done():
                order.set_result(None)
        elif isinstance(order, SendJoin):
            joined = await self.context.coordinator.join(self.name, order.inventory)
            self.apply(self.core.joined(joined.view))
            if not self.core.is_joined:  # an epoch began meanwhile, and the coordinator has lost it
                self._resend_later()
        elif isinstance(order, SendPersistFailed):
            await self.context.coordinator.durable_failed(self.name, order.token, order.step, order.rank, order.reason)
        elif isinstance(order, SendCopyFailed):
            await self.context.coordinator.copy_failed(
                self.name, order.token, order.step, order.rank, order.reason, order.pause
            )

    def _resend_later(self) -> None:
        if self._resend is None:
            self._resend = asyncio.get_running_loop().call_later(RESEND_AFTER, self._say_again)

    def _say_again(self) -> None:
        self._resend = None
        if self.closed:
            return
        if self.context.coordinator.health().reachable:
            self.apply(self.core.resend())
        else:
            self.context.tasks.start(self._ask_whether_back(), f"coordinator of {self.name}")

    async def _ask_whether_back(self) -> None:
        """Not by saying all again: a shard that may have been reported is kept until that is answered, and soon no slot
        would be left to train on in."""
        try:
            await self.context.coordinator.jobs()
        except BaftError:
            self._resend_later()
        else:
            if not self.closed:
                self.apply(self.core.resend())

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

    @property
    def digesting(self) -> bool:
        """Whether a sealed slot is being digested."""
        return bool(self._digests)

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
        self._sender.cancel()
        self._give_up_reports()
        if self._resend is not None:
            self._resend.cancel()
        self.files.close()
        self.parity.close()
        self.records.close()


def _said(order: SendReport | SendSkip | SendRestored) -> Said:
    if isinstance(order, SendReport):
        return order.report
    return order.skipped if isinstance(order, SendSkip) else order.restored
