"""The state machine of one job on one node. It manages the ranks' slots between the trainers and the coordinator.

Events come from trainers (`register`, `begin`, `seal`, `skip`, `writer_dead`), from the daemon's workers (`digested`,
`persisted`, `received`) and from the coordinator (`joined`, `apply_view`, `apply_reply`). Each returns `Effects`.

The machine validates events and passes them to components that share a `NodeState`: `SlotAllocator` grants and frees
slots, `NodeReporter` keeps reports until they are acknowledged, and `NodeDurableWrites` and `NodeReplication` track the
copies that the coordinator requests.

Guarantees:

- A slot is granted only if its contents are no longer needed (`SlotTable.disposition`), and only if it has memory.
  Only free slots lose their memory (`baftd.checkpoint.node.pool`).
- A trainer whose grant of a slot directly follows its previous one finds the bytes that it left there. Any other use of
  the slot, and any doubt about its contents, consumes a generation.
- Every verified shard, skip and restore of the current attempt is reported until the coordinator acknowledges it. Each
  coordinator view is a full snapshot, so lost or late views need no special handling.
- A step that was reported as missing never reappears.
- A trainer with a stale token is granted nothing, and a slot that it may still write to is not reassigned while it is
  alive.
- A slot that a process's device may still write to is filled by nobody else until that process has exited
  (`Slot.reserved_for`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint, WriterId, is_newer_incarnation
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, ShardMetadata, StoredShard, TierName
from baftd.checkpoint.model.records import (
    Effects,
    Record,
    replicated_from_record,
)
from baftd.checkpoint.model.reports import CoordinatorReply, ShardReport, Verdict
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.allocator import SlotAllocator
from baftd.checkpoint.node.commands import (
    DropShard,
    EffectsBuilder,
    FenceWriter,
    NodeCommand,
    NodeSuperseded,
    NotifyCadence,
    NotifyCommitted,
    RejectMessage,
    ReleaseSlot,
    SalvageSlot,
    SendJoin,
    VerifySlot,
)
from baftd.checkpoint.node.durable import NodeDurableWrites
from baftd.checkpoint.node.handover import Handover
from baftd.checkpoint.node.leftovers import LeftoverPolicy
from baftd.checkpoint.node.node_state import NodeState, RegisteredTrainer
from baftd.checkpoint.node.replication import NodeReplication
from baftd.checkpoint.node.reporter import NodeReporter
from baftd.checkpoint.node.slots import (
    DAEMON,
    Backing,
    Slot,
    SlotHeaderInfo,
    SlotTable,
    rebuild_table,
    slot_record,
)
from baftd.errors import RankError

__all__ = ["NodeStateMachine"]


class NodeStateMachine:
    """The state of one job on one node. `history` mirrors the coordinator's epoch history.

    Records of kind `epoch`, `quarantine` and `highest` go to the node manifest, which survives a reboot and can rebuild
    a wiped coordinator. The others go to the job's journal, next to the slots. See `is_manifest_record`.
    """

    table_class: Callable[[int], SlotTable] = SlotTable
    state_class: type[NodeState] = NodeState
    allocator_class: type[SlotAllocator] = SlotAllocator
    leftover_class: type[LeftoverPolicy] = LeftoverPolicy
    replication_class: type[NodeReplication] = NodeReplication

    def __init__(self, job: str, node: str, incarnation: str, *, history: History | None = None) -> None:
        self.job = job
        self.node = node
        self.incarnation = incarnation
        self.history = history or History()
        state = self._state = self.state_class(node, incarnation, self.history, self.table_class)
        self.tables = state.tables
        self._reporter = NodeReporter(state)
        self.allocator = self.allocator_class(state, self._reporter)
        self.leftovers = self.leftover_class(state, self._reporter)
        self._replication = self.replication_class(state, self._reporter)
        self._durable = NodeDurableWrites(state, self._reporter)
        self._handover = Handover()

    @classmethod
    def rebuild(
        cls,
        job: str,
        node: str,
        incarnation: str,
        *,
        history: History,
        records: Iterable[Record],
        headers: Mapping[tuple[int, int], SlotHeaderInfo | None],
        unbacked: Collection[tuple[int, int]] = (),
    ) -> tuple[NodeStateMachine, Effects[NodeCommand]]:
        """Rebuild the state after a daemon restart that preserved the slots.

        The caller must then call `writer_dead` for each writer that has exited. Until the first coordinator view
        arrives, nothing is freed or overwritten and only free slots are granted.

        Args:
            records: The job's journal.
            headers: The header of each existing slot file by (rank, slot), or None if it is unreadable.
            unbacked: The slot files that lack some of their memory.
        """
        self = cls(job, node, incarnation, history=history)
        out = EffectsBuilder()
        journal = list(records)
        for record in journal:
            if record["k"] == "copied":
                self._replication.latest = replicated_from_record(record["copied"])
            elif record["k"] == "loaded":
                self._reporter.replay_loaded(record)
        for rank in sorted({rank for rank, _ in headers}):
            table = self.table_class(rank)
            rank_headers = {slot: header for (owner, slot), header in headers.items() if owner == rank}
            out.records += rebuild_table(table, journal, rank_headers)
            self.tables[rank] = table
            for slot in sorted(table, key=lambda slot: slot.step or 0):
                if slot.state is SlotState.SEALED and slot.shard is not None:
                    out.actions.append(VerifySlot(rank, slot.index, slot.generation, slot.shard))
                elif slot.state is SlotState.VERIFIED:
                    slot.reported = True  # It may have been reported before the restart.
                elif slot.state is SlotState.FREE and (rank, slot.index) in unbacked:
                    slot.backing = Backing.RELEASING  # The daemon may have died with a part of it allocated.
                    out.actions.append(ReleaseSlot(rank, slot.index, slot.generation))
                if slot.shard is not None:
                    out.records += self.history.observe_step(slot.shard.step)
        return self, out.build()

    # ------------------------------------------------------------ queries

    @property
    def token(self) -> FencingToken | None:
        """The job's newest fencing token known to this node."""
        return self.history.token

    @property
    def last_view(self) -> JobView | None:
        """The latest view from the coordinator, or None if there has been none since the daemon started."""
        return self._state.view

    @property
    def is_joined(self) -> bool:
        """True if the coordinator has accepted this node and knows every epoch that the node knows."""
        return self._reporter.joined

    def expects_more_like(self, report: ShardReport) -> bool:
        """See `NodeReporter.expects_more_like`."""
        return self._reporter.expects_more_like(report)

    def describe(self, rank: int) -> list[str]:
        """Return one status line for each slot of the rank."""
        table = self.tables.get(rank)
        return table.describe(self.history, self._state.view) if table else []

    def find_slot(self, rank: int, checkpoint: CheckpointId) -> Slot | None:
        """Return the slot that holds the rank's verified shard of a checkpoint of a known epoch, if any."""
        return self._state.find_slot(rank, checkpoint)

    def granted_to(self, writer: WriterId) -> list[tuple[int, int]]:
        """Return (rank, slot) for every slot that the process may be writing to."""
        return [
            (rank, slot.index)
            for rank, table in self.tables.items()
            for slot in table
            if slot.state is SlotState.FILLING and slot.writer == writer
        ]

    def writers(self) -> set[WriterId]:
        """Return the processes that may be writing to a slot. After `rebuild`, call `writer_dead` for the dead ones."""
        return {
            slot.writer
            for table in self.tables.values()
            for slot in table
            if slot.state is SlotState.FILLING and slot.writer is not None and slot.writer != DAEMON
        }

    def reservations(self) -> set[WriterId]:
        """Return the processes for which a slot is reserved. Call `writer_dead` for those that have exited."""
        return {slot.reserved_for for table in self.tables.values() for slot in table if slot.reserved_for is not None}

    def inventory(self) -> ShardInventory:
        """Return the shards and history of this node, for the coordinator or for restore planning."""
        shards = tuple(
            StoredShard(
                slot.shard,
                ShardAddress("memory", self.node, {"rank": rank, "slot": slot.index, "gen": slot.generation}),
            )
            for rank, table in sorted(self.tables.items())
            for slot in table.verified_slots()
            if slot.shard is not None
        )
        token = self.token
        is_member = token is not None and (bool(self._state.trainers) or self.participates_in(token))
        return ShardInventory(
            self.node,
            self.incarnation,
            shards,
            self.history.epochs(),
            self.history.highest_step,
            (),
            tuple(self.history.quarantined.items()),
            self._replication.latest,
            tuple(
                (slot.shard.checkpoint, f"node {self.node} cannot read the slot of rank {rank}: {slot.unreadable}")
                for rank, table in self.tables.items()
                for slot in table
                if slot.state is SlotState.SEALED and slot.shard is not None and slot.unreadable
            ),
            running=self._handover.running(token, self._state.view) if token and is_member else None,
        )

    def participates_in(self, token: FencingToken) -> bool:
        """Return True if `token` is the job's newest and ranks of that attempt have loaded or saved a shard here.

        Their processes need not be alive, or have reconnected after a daemon restart.
        """
        shards = (slot.shard for table in self.tables.values() for slot in table)
        saved = any(shard is not None and shard.token == token for shard in shards)
        return token == self.token and (saved or self._reporter.has_loaded_ranks)

    # ------------------------------------------------------------ trainer events

    def register(
        self,
        rank: int,
        writer: WriterId,
        token: FencingToken,
        *,
        world: int,
        tree_digest: bytes,
        slots: Sequence[int],
        device: bool = False,
        unbacked: Collection[int] = (),
        minimum: int | None = None,
        pinned: bool = False,
        capped: bool = False,
    ) -> Effects[NodeCommand]:
        """Register a trainer's layout, which uses the existing slot files `slots`. The rank's other slots are retired.

        A trainer registers again after a reconnect or a layout change. Its unused grants are then repeated.

        Args:
            device: The trainer's copies run asynchronously on an accelerator.
            unbacked: The new files among `slots` that have no memory yet.
            minimum: The number of slots that stay backed whatever the need. By default, all of them.
            pinned: The trainer pins the slots that it is granted, so they are never released while it is registered.
            capped: The rank gets no more than `minimum` slots before `SlotAllocator.uncap`.

        Raises:
            RankError: Another process with the same token has registered the rank.
        """
        out = EffectsBuilder()
        known = self._state.trainers.get(rank)
        if known is not None and known.token == token and known.writer != writer:
            raise RankError(
                f"rank {rank} of job {self.job} is claimed by both {writer} and {known.writer} on node {self.node}.",
                hint="Give every process its own rank.",
            )
        if self._reject_if_stale(rank, writer, token, out):
            return out.build()
        trainer = RegisteredTrainer(writer, token, world, tree_digest, device=device)
        # Registration implies that the rank has loaded. This recovers the fact if the daemon died after reporting it.
        self._reporter.record_loaded(rank, token, out)
        self.allocator.add_trainer(
            rank, trainer, slots, out, unbacked=unbacked, minimum=minimum, pinned=pinned, capped=capped
        )
        if self._state.view is not None:
            out.actions.append(NotifyCadence(rank, writer, token, self._state.view.cadence))
            self._notify_committed(rank, trainer, None, out)
        return self.allocator.reconcile(out)

    def begin(
        self, rank: int, writer: WriterId, token: FencingToken, step: int, slot: int, generation: int
    ) -> Effects[NodeCommand]:
        """Record that the trainer has started to fill a granted slot with the state of `step`."""
        out = EffectsBuilder()
        granted = self._state.granted_slot(rank, writer, slot, generation)
        fenced = self._reject_if_stale(rank, writer, token, out)
        if granted is not None:
            granted.step = step  # Also for a fenced process, which may still be writing.
        elif not fenced and generation > self._state.generation(rank, slot):
            out.actions.append(
                RejectMessage(rank, writer, "begin", f"slot {slot} was not granted at generation {generation}")
            )
        if fenced:
            return out.build()
        if granted is not None and rank in self._state.trainers:
            self._state.trainers[rank].new_slot = False
        out.records += self.history.observe_step(step)
        return self.allocator.reconcile(out, only=rank)

    def seal(
        self,
        rank: int,
        writer: WriterId,
        shard: ShardMetadata,
        slot: int,
        generation: int,
        *,
        digested: bool,
        busy: bool = False,
    ) -> Effects[NodeCommand]:
        """Record that a slot holds a complete snapshot and that the trainer's mutation checks passed.

        If `digested` is False, `shard` has no digests yet and the daemon is asked to compute them. `busy` says that a
        stalled device copy of the same bytes is still queued, which keeps the slot reserved.
        """
        out = EffectsBuilder()
        granted = self._state.granted_slot(rank, writer, slot, generation)
        if granted is not None:
            granted.reserved_for = writer if busy else None
        if self._reject_if_stale(rank, writer, shard.token, out):
            if granted is not None:  # By sealing, the fenced process confirms that it has stopped writing.
                self._state.clear(rank, granted, out)
            return self.allocator.reconcile(out)
        if granted is None:
            if generation > self._state.generation(rank, slot):
                out.actions.append(
                    RejectMessage(rank, writer, "seal", f"slot {slot} was not granted at generation {generation}")
                )
            return out.build()
        trainer = self._state.trainers.get(rank)
        if trainer is None or trainer.token != shard.token:
            self._state.clear(rank, granted, out)  # The trainer does not seal it again after it has registered.
            reason = f"rank {rank} has not registered its layout"
            out.actions.append(RejectMessage(rank, writer, "seal", reason, must_register=True))
            return self.allocator.reconcile(out)
        problem = self._validate_shard(trainer, shard, rank)
        if problem:
            self._state.clear(rank, granted, out, damaged=True)
            out.actions.append(DropShard(rank, shard.checkpoint, problem))
            return self.allocator.reconcile(out)
        self._make_sealed(rank, granted, shard)
        out.records += self.history.observe_step(shard.step)
        if digested:
            self._on_verified(rank, granted, shard, out)
        else:
            out.actions.append(VerifySlot(rank, granted.index, granted.generation, shard))
            self._reporter.report_sealed(shard, out)
        return self.allocator.reconcile(out, only=rank)

    def _validate_shard(self, trainer: RegisteredTrainer, shard: ShardMetadata, rank: int) -> str:
        """Return the reason why a sealed shard must be dropped, or an empty string if it is valid."""
        if shard.rank != rank or shard.world != trainer.world:
            return f"expected a shard of rank {rank} of {trainer.world}, got rank {shard.rank} of {shard.world}"
        if shard.tree_digest != trainer.tree_digest:
            return "its layout differs from the registered layout"
        if shard.step in self._state.table(rank).live_steps(shard.token):
            return "the rank already has a snapshot of this step"
        if shard.step <= (last_step := self._reporter.last_step(rank, shard.token)):
            return f"the rank has already passed step {last_step}"
        return ""

    def digested(self, rank: int, slot: int, generation: int, shard: ShardMetadata) -> Effects[NodeCommand]:
        """Record the digests computed for a sealed slot. If its header has a root digest, the two must match."""
        out = EffectsBuilder()
        sealed = self._state.sealed_slot(rank, slot, generation)
        if sealed is None or sealed.shard is None:
            return out.build()
        if any(sealed.shard.root_digest) and sealed.shard.root_digest != shard.root_digest:
            return self.digest_failed(rank, slot, generation, "its contents do not match the digest in its header")
        self._on_verified(rank, sealed, shard, out)
        return self.allocator.reconcile(out)

    def keep_unreadable(self, rank: int, slot: int, generation: int, reason: str) -> bool:
        """Keep a sealed slot that could not be read. Return False if a trainer needs it and will save newer steps."""
        sealed = self._state.sealed_slot(rank, slot, generation)
        if sealed is None or rank in self._state.trainers:
            return False
        sealed.unreadable = reason
        return True

    def digest_canceled(self, rank: int, slot: int, generation: int) -> Effects[NodeCommand]:
        """Free a sealed slot whose digest has stopped after `CancelVerify`."""
        out = EffectsBuilder()
        sealed = self._state.sealed_slot(rank, slot, generation)
        if sealed is not None and sealed.obsolete:
            self._state.clear(rank, sealed, out)
        return self.allocator.reconcile(out, only=rank)

    def digest_failed(self, rank: int, slot: int, generation: int, reason: str) -> Effects[NodeCommand]:
        """Drop a sealed slot that failed verification and report its step as skipped."""
        out = EffectsBuilder()
        sealed = self._state.sealed_slot(rank, slot, generation)
        if sealed is not None and sealed.shard is not None:
            shard = sealed.shard
            out.actions.append(DropShard(rank, shard.checkpoint, reason))
            self._state.clear(rank, sealed, out, damaged=True)
            self._reporter.report_skip(rank, shard.token, shard.step, reason, out)
        return self.allocator.reconcile(out)

    def skip(
        self,
        rank: int,
        writer: WriterId,
        token: FencingToken,
        step: int,
        reason: str,
        slot: int | None = None,
        generation: int = 0,
        *,
        damaged: bool = False,
        no_slot: bool = False,
    ) -> Effects[NodeCommand]:
        """Record that the rank skipped `step`. `slot` and `generation` are set if it had started to fill a slot.

        Args:
            damaged: The slot's contents failed verification.
            no_slot: The trainer had no slot for the step.
        """
        out = EffectsBuilder()
        granted = self._state.granted_slot(rank, writer, slot, generation) if slot is not None else None
        if granted is not None:
            self._state.clear(rank, granted, out, damaged=damaged)
        if no_slot:
            self.allocator.on_missed_slot(rank, writer)
        if not self._reject_if_stale(rank, writer, token, out) and step not in self._state.table(rank).live_steps(
            token
        ):
            out.records += self.history.observe_step(step)
            self._reporter.report_skip(rank, token, step, reason, out)
        return self.allocator.reconcile(out)

    def discard_slot(self, rank: int, writer: WriterId, slot: int, generation: int) -> Effects[NodeCommand]:
        """Free a slot that the trainer has stopped filling.

        No skip is reported, because its step number is not trusted.
        """
        out = EffectsBuilder()
        granted = self._state.granted_slot(rank, writer, slot, generation)
        if granted is not None:
            self._state.clear(rank, granted, out, damaged=True)
        return self.allocator.reconcile(out)

    def finish(self, rank: int, writer: WriterId) -> Effects[NodeCommand]:
        """Revoke the unused grant of a process that takes no more snapshots, and stop granting it slots."""
        out = EffectsBuilder()
        trainer = self._state.trainers.get(rank)
        if trainer is not None and trainer.writer == writer:
            trainer.finished = True
        for slot in self.tables.get(rank) or ():
            if slot.state is SlotState.FILLING and slot.writer == writer and slot.step is None:
                self._state.clear(rank, slot, out)
        return self.allocator.reconcile(out)

    def writer_dead(
        self, writer: WriterId, headers: Mapping[tuple[int, int], SlotHeaderInfo | None], *, exited: bool = True
    ) -> Effects[NodeCommand]:
        """Handle the exit of a trainer.

        A slot that it sealed but did not report is verified as usual. A slot that it was filling is dropped, unless it
        holds all data that is unique to the rank. In that case it can be completed from replicas (`SalvageSlot`).

        Args:
            headers: The header of each slot in `granted_to(writer)`, read after the process exited.
            exited: False if the process has left the job but may still be running. Its reservations then remain.
        """
        out = EffectsBuilder()
        for table in self.tables.values() if exited else ():
            for reserved in table:
                if reserved.reserved_for == writer:
                    reserved.reserved_for = None

        def step_of(key: tuple[int, int]) -> int:
            header = headers.get(key)
            return header.shard.step if header is not None and header.shard is not None else -1

        # A trainer can have several begun slots. Go in step order, because accepting a step rules out earlier ones.
        for rank, slot in sorted(self.granted_to(writer), key=step_of):
            granted = self.tables[rank].slots[slot]
            header = headers.get((rank, slot))
            shard = header.shard if header is not None else None
            is_current = (
                header is not None
                and shard is not None
                and header.generation == granted.generation
                and shard.token == self.token
                and shard.rank == rank
                and shard.step not in self._state.table(rank).live_steps(shard.token)
                and shard.step > self._reporter.last_step(rank, shard.token)
            )
            if not is_current or header is None or shard is None:
                self._state.clear(rank, granted, out)
            elif header.state in (SlotState.SEALED, SlotState.VERIFIED):
                self._make_sealed(rank, granted, shard)
                out.actions.append(VerifySlot(rank, slot, granted.generation, shard))
            elif header.has_boundary_digest and granted.accepts(DAEMON):
                # A standby snapshot has no copy of its own, so `header.copied` would describe an earlier one.
                # Without its `Begin`, a step counts as due only if it is due after any previous boundary.
                is_due = self._state.view is not None and self._state.view.cadence.is_due(shard.step)
                copied = header.copied if is_due or granted.step == shard.step else 0
                granted.writer, granted.dead_writer, granted.step = DAEMON, writer, shard.step
                out.actions.append(SalvageSlot(rank, slot, granted.generation, shard, copied))
            else:
                self._state.clear(rank, granted, out)
        for rank in [rank for rank, trainer in self._state.trainers.items() if trainer.writer == writer]:
            self.allocator.remove_trainer(rank)
        return self.allocator.reconcile(out)

    def salvaged(self, rank: int, slot: int, generation: int, shard: ShardMetadata) -> Effects[NodeCommand]:
        """Accept a dead rank's slot that was completed from replicas and verified. It is then an ordinary shard."""
        out = EffectsBuilder()
        granted = self._state.granted_slot(rank, DAEMON, slot, generation)
        if granted is not None:
            if shard.token == self.token and shard.step > self._reporter.last_step(rank, shard.token):
                granted.dead_writer = None
                self._make_sealed(rank, granted, shard)
                self._on_verified(rank, granted, shard, out)
            else:
                self._state.clear(rank, granted, out)
        return self.allocator.reconcile(out)

    def _make_sealed(self, rank: int, slot: Slot, shard: ShardMetadata) -> None:
        slot.state, slot.shard, slot.step = SlotState.SEALED, shard, shard.step
        self._reporter.advance(rank, shard.token, shard.step)

    def _on_verified(self, rank: int, slot: Slot, shard: ShardMetadata, out: EffectsBuilder) -> None:
        self._make_verified(rank, slot, shard, out)
        self._reporter.report_slot(slot, out)
        if self._state.view is not None:
            self._durable.apply_view(self._state.view, out)

    def _make_verified(self, rank: int, slot: Slot, shard: ShardMetadata, out: EffectsBuilder) -> None:
        slot.state, slot.shard, slot.writer = SlotState.VERIFIED, shard, None
        out.records.append(slot_record("verified", rank, slot))

    def _reject_if_stale(self, rank: int, writer: WriterId, token: FencingToken, out: EffectsBuilder) -> bool:
        """Return True, and fence or reject the writer, if its token is not the current one."""
        if token == self.token:
            return False
        if token.epoch > self.history.epoch:
            out.actions.append(
                RejectMessage(rank, writer, "token", f"fencing epoch {token.epoch} is not known on node {self.node}")
            )
            return True
        out.actions.append(FenceWriter(rank, writer, self._fence_reason()))
        return True

    def _fence_reason(self) -> str:
        token = self.token
        return (
            f"job {self.job} is now running as fencing epoch {token.epoch}" if token else f"job {self.job} is not known"
        )

    # ------------------------------------------------------------ restore

    def hold(self) -> None:
        """Stop freeing and overwriting slots until `release`, while a restore is planned from this node's inventory.

        Otherwise a commit could supersede the selected step before the new epoch pins it. That commit can come from a
        previous attempt that is still running, or from a sealed slot that a restarted daemon has just verified.
        """
        self.allocator.restore_holds += 1

    def release(self) -> Effects[NodeCommand]:
        """End a `hold`, then free and grant slots as usual."""
        self.allocator.restore_holds -= 1
        return self.allocator.reconcile(EffectsBuilder())

    @property
    def is_planning_restore(self) -> bool:
        """True while a restore is being planned."""
        return self.allocator.restore_holds > 0

    def receive(
        self, rank: int, fitting: Collection[int] | None = None, *, created: Collection[int] = ()
    ) -> Effects[NodeCommand]:
        """Request a slot for a shard to be fetched.

        The result is `ReceiveSlot`, or `RefuseGrant` addressed to `DAEMON`.

        Args:
            rank: The rank that saved the shard. It need not exist in the current attempt.
            fitting: The indices of the slots that are large enough, or None if all are.
            created: Slots that were just created for this fetch.
        """
        return self.allocator.grant_to_daemon(rank, fitting, created)

    def received(self, rank: int, slot: int, generation: int, shard: ShardMetadata) -> Effects[NodeCommand]:
        """Accept a fetched and verified shard.

        It is dropped unless it belongs to the current epoch's resume checkpoint.
        """
        out = EffectsBuilder()
        granted = self._state.granted_slot(rank, DAEMON, slot, generation)
        if granted is not None:
            view = self._state.view
            if (
                view is None
                or shard.checkpoint != view.restored
                or not self.history.in_lineage(shard.token, shard.step)
            ):
                self._state.clear(rank, granted, out)
                out.actions.append(DropShard(rank, shard.checkpoint, "the job no longer resumes from this checkpoint"))
            else:
                granted.step = shard.step
                granted.reported = granted.acked = True
                self._make_verified(rank, granted, shard, out)
        return self.allocator.reconcile(out)

    def receive_failed(self, rank: int, slot: int, generation: int) -> Effects[NodeCommand]:
        """Free a slot after a failed fetch or salvage."""
        out = EffectsBuilder()
        granted = self._state.granted_slot(rank, DAEMON, slot, generation)
        if granted is not None:
            self._state.clear(rank, granted, out)
        return self.allocator.reconcile(out)

    def damaged(self, rank: int, checkpoint: CheckpointId, reason: str) -> Effects[NodeCommand]:
        """Drop a verified shard whose bytes no longer match their digest.

        The caller must also call the coordinator's `source_failed`, so that no restore plan uses the shard.
        """
        out = EffectsBuilder()
        self.mark_suspect(rank, checkpoint)
        slot = self.find_slot(rank, checkpoint)
        if slot is not None and not slot.persisting and not slot.sending:
            self._state.clear(rank, slot, out)
            out.actions.append(DropShard(rank, checkpoint, reason))
        return self.allocator.reconcile(out)

    def mark_suspect(self, rank: int, checkpoint: CheckpointId) -> None:
        """Make the trainer rewrite all of this shard's slot when the slot is granted again."""
        slot = self.find_slot(rank, checkpoint)
        if slot is not None:
            slot.suspect = True

    def restored(self, rank: int, token: FencingToken) -> Effects[NodeCommand]:
        """Record that the rank's trainer has loaded the resume checkpoint from this node's slots."""
        out = EffectsBuilder()
        self._reporter.record_loaded(rank, token, out)
        return out.build()

    def loaded_records(self) -> list[Record]:
        """Return the journal records of `restored`. See `NodeReporter.loaded_records`."""
        return self._reporter.loaded_records()

    # ------------------------------------------------------------ coordinator events

    def joined(self, view: JobView) -> Effects[NodeCommand]:
        """Handle a successful join or rejoin, and send everything that is unacknowledged."""
        out = EffectsBuilder()
        self._reporter.unreachable = False
        self._apply_view(view, out)
        epoch = view.token.epoch if view.token is not None else 0
        # Ignore a late reply from a replaced coordinator, or from one that does not know our newest epoch yet.
        if view.store == self._reporter.store and epoch >= self.history.epoch:
            self._end_handover(out)
            self._reporter.joined = True
            self._reset_acks()  # Late acknowledgments predate the loss of this node's lease.
            self._send_unacked(out)
        return self.allocator.reconcile(out)

    def not_joined(self) -> Effects[NodeCommand]:
        """Rejoin because the coordinator does not know this node, or no longer does."""
        out = EffectsBuilder()
        self._reporter.joined = False
        self._reset_acks()  # The coordinator has withdrawn this node's shards.
        out.actions.append(SendJoin(self.inventory()))
        return out.build()

    def coordinator_unreachable(self) -> Effects[NodeCommand]:
        """Record that the coordinator is unreachable. Training continues in the slots that may be overwritten."""
        self._reporter.unreachable = True
        return self.allocator.reconcile(EffectsBuilder())

    def resend(self) -> Effects[NodeCommand]:
        """Resend everything that is unacknowledged. Called on a timer and when the coordinator is reachable again."""
        out = EffectsBuilder()
        self._reporter.unreachable = False
        if not self._reporter.joined:
            out.actions.append(SendJoin(self.inventory()))
        else:
            self._send_unacked(out)
        return out.build()

    def apply_view(self, view: JobView) -> Effects[NodeCommand]:
        """Apply a view that the coordinator has published."""
        out = EffectsBuilder()
        return self.allocator.reconcile(out) if self._apply_view(view, out) else out.build()

    def apply_reply(self, reply: CoordinatorReply) -> Effects[NodeCommand]:
        """Apply the coordinator's reply to a `ShardReport`, `SkipReport` or `RestoreReport`."""
        out = EffectsBuilder()
        if reply.node != self.node or reply.incarnation != self.incarnation:
            return out.build()
        if reply.verdict is Verdict.STALE_NODE:
            out.actions.append(NodeSuperseded(self.incarnation))
            return out.build()
        has_new_view = self._apply_view(reply.view, out)
        is_decided = False
        if reply.view.store == self._reporter.store:  # The verdict of a replaced coordinator is meaningless.
            if reply.verdict is Verdict.UNKNOWN:
                self._reset_acks()
                self._rejoin(out)
            elif reply.token == self.token:
                self._acknowledge(reply, out)
                is_decided = reply.verdict is not Verdict.PENDING
        if has_new_view:
            return self.allocator.reconcile(out)
        if is_decided:  # The verdict on a snapshot concerns only its rank's slots.
            return self.allocator.reconcile(out, only=reply.rank if reply.tier == "memory" else None)
        return out.build()

    def _apply_view(self, view: JobView, out: EffectsBuilder) -> bool:
        """Apply a view. Return False if it is stale and was ignored."""
        if self._reporter.store and view.store != self._reporter.store:
            if not is_newer_incarnation(view.store, self._reporter.store):
                return False
            self._reset_acks()
            self._rejoin(out)
        elif (
            self._state.view is not None
            and view.version <= self._state.view.version
            and view.store == self._state.view.store
        ):
            return False
        self._reporter.store = view.store
        epoch = view.token.epoch if view.token is not None else 0
        if epoch < self.history.epoch:  # The coordinator was wiped and knows less than this node.
            self._rejoin(out)
            return False
        self._replication.mark_in_doubt(self._state.view, view)
        previous, old_token = self._state.view, self.token
        out.records += self.history.overwrite(view.lineage)
        for checkpoint in view.quarantined:
            out.records += self.history.quarantine(checkpoint, "by the coordinator")
        if view.committed is not None:  # Even on a node without ranks: all other nodes that know the step may be lost.
            out.records += self.history.observe_step(view.committed.step)
        self._replication.learn(view.replicated, out)
        view = self._state.view = self._handover.merge_into(self._replication.merge_into(view), previous)
        if self.token != old_token:
            self._change_token(out)
            if previous is not None:
                self.allocator.keep_for_undo(previous.last_finite or previous.committed, out)
        elif previous is not None and previous.store == view.store:
            self._reporter.send(self._durable.results_to_repeat(previous, view), out)
            self._replication.repeat_after_gap(previous, view, out)
        self._durable.apply_view(view, out)
        self._replication.apply_view(view, out)
        self._replication.replicate_aux_state(view, out)
        for rank, trainer in self._state.trainers.items():
            self._notify_committed(rank, trainer, previous, out)
            if previous is None or previous.cadence != view.cadence:
                out.actions.append(NotifyCadence(rank, trainer.writer, trainer.token, view.cadence))
        return True

    def _end_handover(self, out: EffectsBuilder) -> None:
        """Stop the durable write and the replication that the new coordinator does not continue."""
        if (view := self._handover.end(self._state.view)) is not None:
            self._state.view = view
            self._durable.apply_view(view, out)
            self._replication.apply_view(view, out)

    def _reset_acks(self) -> None:
        self._reporter.reset_acks()
        self._durable.reset_acks()
        self._replication.reset_acks()

    def _send_unacked(self, out: EffectsBuilder) -> None:
        if self.token is not None:
            self._reporter.send_unacked(self.token, out)
            self._reporter.send(self._durable.unacked(self.token), out)
            self._replication.send_unacked(out)

    def _acknowledge(self, reply: CoordinatorReply, out: EffectsBuilder) -> None:
        if reply.tier == "durable":
            self._durable.acknowledge(reply.rank, reply.step)
        elif reply.tier == "peer":
            self._replication.acknowledge(reply.rank, reply.step)
        else:
            self._reporter.acknowledge(reply, out)

    def _rejoin(self, out: EffectsBuilder) -> None:
        if self._reporter.joined:
            self._reporter.joined = False
            out.actions.append(SendJoin(self.inventory()))

    def _change_token(self, out: EffectsBuilder) -> None:
        token = self.token
        for rank in [rank for rank, trainer in self._state.trainers.items() if trainer.token != token]:
            trainer = self.allocator.remove_trainer(rank)
            out.actions.append(FenceWriter(rank, trainer.writer, self._fence_reason()))
        self._reporter.clear()
        self._durable.clear()

    def _notify_committed(
        self, rank: int, trainer: RegisteredTrainer, previous: JobView | None, out: EffectsBuilder
    ) -> None:
        view = self._state.view
        if view is None:
            return
        commits: tuple[tuple[TierName, CheckpointId | None, CheckpointId | None], ...] = (
            ("memory", view.committed, previous.committed if previous else None),
            ("peer", view.peer, previous.peer if previous else None),
            ("durable", view.durable, previous.durable if previous else None),
        )
        for tier, current, earlier in commits:
            if current is not None and current != earlier and current.epoch == trainer.token.epoch:
                out.actions.append(NotifyCommitted(rank, trainer.writer, trainer.token, current.step, tier))

    # ------------------------------------------------------------ peer replication

    def send(self, rank: int, checkpoint: CheckpointId, *, preemptible: bool = False) -> Slot | None:
        """Pin and return the slot with the rank's verified shard, if any, until the matching call of `sent`.

        A `preemptible` pin does not keep a superseded step from being overwritten when the trainer has no other slot.
        The receiver then finds a digest mismatch and discards the transfer.
        """
        slot = self.find_slot(rank, checkpoint)
        if slot is not None:
            slot.sending += 1
            slot.preemptible += preemptible
        return slot

    def sent(self, rank: int, slot: int, generation: int, *, preemptible: bool = False) -> Effects[NodeCommand]:
        """Release the hold that `send` took, whether or not the transfer succeeded."""
        table = self.tables.get(rank)
        source = table.slots.get(slot) if table is not None else None
        if source is not None and source.generation == generation and source.sending:
            source.sending -= 1
            source.preemptible -= preemptible
        return self.allocator.reconcile(EffectsBuilder())

    @property
    def newest_replicated(self) -> ReplicatedCheckpoint | None:
        """The newest replicated checkpoint in the lineage. Known even before the first coordinator view arrives."""
        return self.history.valid_replicated(self._replication.latest)

    def learn_replicated(self, replicated: ReplicatedCheckpoint | None) -> Effects[NodeCommand]:
        """Learn the last replicated checkpoint from another node of the same attempt.

        A replica holder's view may lag behind the sender's, and it would then overwrite a replica that is still needed.
        """
        out = EffectsBuilder()
        if not self._replication.learn(replicated, out) or self._state.view is None:
            return out.build()
        self._state.view = self._replication.merge_into(self._state.view)
        return self.allocator.reconcile(out)

    def is_late_replica(self, checkpoint: CheckpointId) -> bool:
        """Return True if a newer step is being replicated, whose buffer a delayed request must not take."""
        return self._replication.in_progress is not None and checkpoint < self._replication.in_progress

    def replicated_record(self) -> Record:
        """Return the journal record of the last replicated checkpoint.

        A wiped coordinator relearns it from the nodes.
        """
        return self._replication.record()

    def set_aux_interval(self, every: int) -> Effects[NodeCommand]:
        """Replicate the auxiliary state of each snapshot whose number is a multiple of `every`.

        0 disables it until the next attempt, which starts at 1. Use powers of two, so that nodes with different values
        still have all steps of the slower node in common.
        """
        self._replication.set_aux_interval(every)
        return self.allocator.reconcile(EffectsBuilder())

    def copied(self, rank: int, checkpoint: CheckpointId, location: Record) -> Effects[NodeCommand]:
        """Report that the replicas of the rank's shard are verified. `location` says where they are stored."""
        out = EffectsBuilder()
        self._replication.on_copied(rank, checkpoint, location, out)
        return out.build()

    def copy_failed(self, rank: int, checkpoint: CheckpointId, reason: str, pause: float = 0.0) -> Effects[NodeCommand]:
        """Report that the rank's shard could not be replicated. No other step is tried for `pause` seconds."""
        out = EffectsBuilder()
        self._replication.on_failed(rank, checkpoint, reason, pause, out)
        return out.build()

    # ------------------------------------------------------------ durable tier

    def persisted(self, rank: int, checkpoint: CheckpointId, location: Record) -> Effects[NodeCommand]:
        """Report that the durable write of the rank's shard is complete. `location` is the storage layer's record."""
        out = EffectsBuilder()
        self._durable.on_written(rank, checkpoint, location, out)
        return self.allocator.reconcile(out)

    def persist_failed(self, rank: int, checkpoint: CheckpointId, reason: str) -> Effects[NodeCommand]:
        """Handle a durable write that failed or was stopped by `CancelPersist`."""
        out = EffectsBuilder()
        self._durable.on_failed(rank, checkpoint, reason, out)
        return self.allocator.reconcile(out)
