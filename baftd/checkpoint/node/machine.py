"""The state machine of one job on one node. It manages the ranks' slots between the trainers and the coordinator.

Events come from trainers (`register`, `begin`, `seal`, `skip`, `writer_dead`), from the daemon's workers (`digested`,
`persisted`, `received`) and from the coordinator (`joined`, `apply_view`, `apply_reply`). Each returns `Effects`.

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
from dataclasses import dataclass, replace

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint, WriterId, is_newer_incarnation
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, ShardMetadata, StoredShard, TierName
from baftd.checkpoint.model.records import (
    Effects,
    Record,
    checkpoint_from_record,
    checkpoint_record,
    replicated_from_record,
    token_from_record,
    token_record,
)
from baftd.checkpoint.model.reports import CoordinatorReply, RestoreReport, ShardReport, SkipReport, Verdict
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import (
    BackSlot,
    DropShard,
    EffectsBuilder,
    FenceWriter,
    FreeSlot,
    GrantSlot,
    NodeCommand,
    NodeSuperseded,
    NotifyCadence,
    NotifyCommitted,
    ReceiveSlot,
    RefuseGrant,
    RejectMessage,
    ReleaseSlot,
    RemoveRank,
    RemoveSlot,
    SalvageSlot,
    SendJoin,
    SendPersistFailed,
    SendReport,
    SendRestored,
    SendSkip,
    VerifySlot,
)
from baftd.checkpoint.node.durable import NodeDurableWrites
from baftd.checkpoint.node.pool import SlotPool, is_settling, slots_needed
from baftd.checkpoint.node.replication import NodeReplication
from baftd.checkpoint.node.slots import (
    DAEMON,
    Backing,
    Disposition,
    DispositionReason,
    Slot,
    SlotHeaderInfo,
    SlotTable,
    rebuild_table,
    slot_record,
)
from baftd.errors import RankError

__all__ = ["NodeStateMachine"]


@dataclass
class RegisteredTrainer:
    """The process that trains a rank on this node, after it has registered its layout."""

    writer: WriterId
    token: FencingToken
    world: int
    tree_digest: bytes
    last_step: int = -1
    """The newest step that it has sealed or skipped."""
    refusal_reason: str = ""
    """The reason given with the last `RefuseGrant`; empty after a grant."""
    finished: bool = False
    """The process takes no more snapshots."""
    device: bool = False
    """Its copies run asynchronously on an accelerator, so its slots are reserved when they are granted."""
    missed_slot: bool = False
    """It has just lacked a slot. The next `_reconcile` adds one."""
    new_slot: bool = False
    """A slot was backed since its last `begin`, which may explain a skip that is reported late."""
    starved_ticks: int = 0
    """The number of ticks since it last had a slot to fill."""


class NodeStateMachine:
    """The state of one job on one node. `history` mirrors the coordinator's epoch history.

    Records of kind `epoch`, `quarantine` and `highest` go to the node manifest, which survives a reboot and can rebuild
    a wiped coordinator. The others go to the job's journal, next to the slots. See `is_manifest_record`.
    """

    table_class: Callable[[int], SlotTable] = SlotTable
    replication_class: type[NodeReplication] = NodeReplication

    def __init__(self, job: str, node: str, incarnation: str, *, history: History | None = None) -> None:
        self.job = job
        self.node = node
        self.incarnation = incarnation
        self.history = history or History()
        self.tables: dict[int, SlotTable] = {}
        self._pools: dict[int, SlotPool] = {}
        self._view: JobView | None = None
        self._unreachable = False
        self._joined = False
        self._restore_holds = 0
        self._trainers: dict[int, RegisteredTrainer] = {}
        self._last_steps: dict[tuple[FencingToken, int], int] = {}
        self._store = ""
        self._skips: dict[int, SkipReport] = {}
        self._restored: dict[int, tuple[CheckpointId, bool]] = {}
        """For each rank that has loaded the resume checkpoint here: the checkpoint and whether the coordinator
        acknowledged it.
        """
        self._replication = self.replication_class(self.history, self.tables)
        self._durable = NodeDurableWrites(self.tables)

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
                self._replay_loaded(record)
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
        return self._view

    @property
    def is_joined(self) -> bool:
        """True if the coordinator has accepted this node and knows every epoch that the node knows."""
        return self._joined

    def describe(self, rank: int) -> list[str]:
        """Return one status line for each slot of the rank."""
        table = self.tables.get(rank)
        return table.describe(self.history, self._view) if table else []

    def find_slot(self, rank: int, checkpoint: CheckpointId) -> Slot | None:
        """Return the slot that holds the rank's verified shard of a checkpoint of a known epoch, if any."""
        epoch, table = self.history.find(checkpoint.epoch), self.tables.get(rank)
        return table.find(epoch.token, checkpoint.step) if epoch is not None and table is not None else None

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
        )

    def participates_in(self, token: FencingToken) -> bool:
        """Return True if `token` is the job's newest and ranks of that attempt have loaded or saved a shard here.

        Their processes need not be alive, or have reconnected after a daemon restart.
        """
        shards = (slot.shard for table in self.tables.values() for slot in table)
        saved = any(shard is not None and shard.token == token for shard in shards)
        return token == self.token and (saved or bool(self._restored))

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
    ) -> Effects[NodeCommand]:
        """Register a trainer's layout, which uses the existing slot files `slots`. The rank's other slots are retired.

        A trainer registers again after a reconnect or a layout change. Its unused grants are then repeated.

        Args:
            device: The trainer's copies run asynchronously on an accelerator.
            unbacked: The new files among `slots` that have no memory yet.
            minimum: The number of slots that stay backed whatever the need. By default, all of them.
            pinned: The trainer pins the slots that it is granted, so they are never released while it is registered.

        Raises:
            RankError: Another process with the same token has registered the rank.
        """
        out = EffectsBuilder()
        known = self._trainers.get(rank)
        if known is not None and known.token == token and known.writer != writer:
            raise RankError(
                f"rank {rank} of job {self.job} is claimed by both {writer} and {known.writer} on node {self.node}.",
                hint="Give every process its own rank.",
            )
        if self._reject_if_stale(rank, writer, token, out):
            return out.build()
        client = RegisteredTrainer(
            writer, token, world, tree_digest, self._last_steps.get((token, rank), -1), device=device
        )
        self._trainers[rank] = client
        # Registration implies that the rank has loaded. This recovers the fact if the daemon died after it was
        # reported.
        self._record_loaded(rank, token, out)
        table = self._table(rank)
        table.set_active(slots)
        for index in unbacked:
            table.slots[index].backing = Backing.UNBACKED
        self._pools[rank] = SlotPool(table, len(slots) if minimum is None else minimum, pinned=pinned)
        self._drop_unused(rank, table, writer, out)
        for slot in table:
            if slot.writer != writer or slot.state is not SlotState.FILLING:
                continue
            if device and slot.reserved_for is None:  # It was granted before the tensors moved to the device.
                slot.reserved_for = writer
                out.records.append(slot_record("grant", rank, slot))
            if slot.step is None:
                out.actions.append(GrantSlot(rank, writer, token, slot.index, slot.generation))
        if self._view is not None:
            out.actions.append(NotifyCadence(rank, writer, token, self._view.cadence))
            self._notify_committed(rank, client, None, out)
        return self._reconcile(out)

    def shrink_slots(self, rank: int, writer: WriterId, keep: Collection[int]) -> Effects[NodeCommand]:
        """Free space for a layout that does not fit: retire all of the rank's slots except `keep`.

        Retired slots are removed once their contents are not needed. The trainer must register before it fills another
        slot.
        """
        out = EffectsBuilder()
        table = self._table(rank)
        table.set_active(keep)
        self._drop_unused(rank, table, writer, out)
        return self._reconcile(out)

    def evict_other_ranks(self, ranks: Collection[int]) -> Effects[NodeCommand]:
        """Free space to fetch the shards of `ranks`: retire the slots of all other ranks that have no trainer here."""
        for rank, table in self.tables.items():
            if rank not in ranks and rank not in self._trainers:
                table.set_active(())
        return self._reconcile(EffectsBuilder())

    def remove_free_slots(self) -> Effects[NodeCommand]:
        """Remove all empty slots. The caller guarantees that no trainer of the job is running on this node."""
        for table in self.tables.values():
            table.set_active(slot.index for slot in table if slot.state is not SlotState.FREE and not slot.retired)
        return self._reconcile(EffectsBuilder())

    def begin(
        self, rank: int, writer: WriterId, token: FencingToken, step: int, slot: int, generation: int
    ) -> Effects[NodeCommand]:
        """Record that the trainer has started to fill a granted slot with the state of `step`."""
        out = EffectsBuilder()
        granted = self._granted_slot(rank, writer, slot, generation)
        fenced = self._reject_if_stale(rank, writer, token, out)
        if granted is not None:
            granted.step = step  # Also for a fenced process, which may still be writing.
        elif not fenced and generation > self._generation(rank, slot):
            out.actions.append(
                RejectMessage(rank, writer, "begin", f"slot {slot} was not granted at generation {generation}")
            )
        if fenced:
            return out.build()
        if granted is not None and rank in self._trainers:
            self._trainers[rank].new_slot = False
        out.records += self.history.observe_step(step)
        return self._reconcile(out)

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
        granted = self._granted_slot(rank, writer, slot, generation)
        if granted is not None:
            granted.reserved_for = writer if busy else None
        if self._reject_if_stale(rank, writer, shard.token, out):
            if granted is not None:  # By sealing, the fenced process confirms that it has stopped writing.
                self._clear(rank, granted, out)
            return self._reconcile(out)
        if granted is None:
            if generation > self._generation(rank, slot):
                out.actions.append(
                    RejectMessage(rank, writer, "seal", f"slot {slot} was not granted at generation {generation}")
                )
            return out.build()
        trainer = self._trainers.get(rank)
        if trainer is None or trainer.token != shard.token:
            self._clear(rank, granted, out)  # The trainer does not seal it again after it has registered.
            reason = f"rank {rank} has not registered its layout"
            out.actions.append(RejectMessage(rank, writer, "seal", reason, must_register=True))
            return self._reconcile(out)
        problem = self._validate_shard(trainer, shard, rank)
        if problem:
            self._clear(rank, granted, out, damaged=True)
            out.actions.append(DropShard(rank, shard.checkpoint, problem))
            return self._reconcile(out)
        granted.state, granted.shard, granted.step = SlotState.SEALED, shard, shard.step
        self._advance(rank, shard.token, shard.step)
        out.records += self.history.observe_step(shard.step)
        if digested:
            self._on_verified(rank, granted, shard, out)
        else:
            out.actions.append(VerifySlot(rank, granted.index, granted.generation, shard))
        return self._reconcile(out)

    def _validate_shard(self, trainer: RegisteredTrainer, shard: ShardMetadata, rank: int) -> str:
        """Return the reason why a sealed shard must be dropped, or an empty string if it is valid."""
        if shard.rank != rank or shard.world != trainer.world:
            return f"expected a shard of rank {rank} of {trainer.world}, got rank {shard.rank} of {shard.world}"
        if shard.tree_digest != trainer.tree_digest:
            return "its layout differs from the registered layout"
        if shard.step in self._table(rank).live_steps(shard.token):
            return "the rank already has a snapshot of this step"
        if shard.step <= trainer.last_step:
            return f"the rank has already passed step {trainer.last_step}"
        return ""

    def digested(self, rank: int, slot: int, generation: int, shard: ShardMetadata) -> Effects[NodeCommand]:
        """Record the digests computed for a sealed slot. If its header has a root digest, the two must match."""
        out = EffectsBuilder()
        sealed = self._sealed_slot(rank, slot, generation)
        if sealed is None or sealed.shard is None:
            return out.build()
        if any(sealed.shard.root_digest) and sealed.shard.root_digest != shard.root_digest:
            return self.digest_failed(rank, slot, generation, "its contents do not match the digest in its header")
        self._on_verified(rank, sealed, shard, out)
        return self._reconcile(out)

    def keep_unreadable(self, rank: int, slot: int, generation: int, reason: str) -> bool:
        """Keep a sealed slot that could not be read. Return False if a trainer needs it and will save newer steps."""
        sealed = self._sealed_slot(rank, slot, generation)
        if sealed is None or rank in self._trainers:
            return False
        sealed.unreadable = reason
        return True

    def digest_failed(self, rank: int, slot: int, generation: int, reason: str) -> Effects[NodeCommand]:
        """Drop a sealed slot that failed verification and report its step as skipped."""
        out = EffectsBuilder()
        sealed = self._sealed_slot(rank, slot, generation)
        if sealed is not None and sealed.shard is not None:
            shard = sealed.shard
            out.actions.append(DropShard(rank, shard.checkpoint, reason))
            self._clear(rank, sealed, out, damaged=True)
            self._skip(rank, shard.token, shard.step, reason, out)
        return self._reconcile(out)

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
        granted = self._granted_slot(rank, writer, slot, generation) if slot is not None else None
        if granted is not None:
            self._clear(rank, granted, out, damaged=damaged)
        trainer = self._trainers.get(rank)
        if no_slot and trainer is not None and trainer.writer == writer:
            # A reader, such as the divergence scan after a resume, frees its slot sooner than another can be backed.
            being_read = any(held.sending for held in self._table(rank))
            trainer.missed_slot = not (trainer.new_slot or being_read or self._pool(rank).is_growing)
        if not self._reject_if_stale(rank, writer, token, out) and step not in self._table(rank).live_steps(token):
            out.records += self.history.observe_step(step)
            self._skip(rank, token, step, reason, out)
        return self._reconcile(out)

    def discard_slot(self, rank: int, writer: WriterId, slot: int, generation: int) -> Effects[NodeCommand]:
        """Free a slot that the trainer has stopped filling.

        No skip is reported, because its step number is not trusted.
        """
        out = EffectsBuilder()
        granted = self._granted_slot(rank, writer, slot, generation)
        if granted is not None:
            self._clear(rank, granted, out, damaged=True)
        return self._reconcile(out)

    def finish(self, rank: int, writer: WriterId) -> Effects[NodeCommand]:
        """Revoke the unused grant of a process that takes no more snapshots, and stop granting it slots."""
        out = EffectsBuilder()
        trainer = self._trainers.get(rank)
        if trainer is not None and trainer.writer == writer:
            trainer.finished = True
        for slot in self.tables.get(rank) or ():
            if slot.state is SlotState.FILLING and slot.writer == writer and slot.step is None:
                self._clear(rank, slot, out)
        return self._reconcile(out)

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
                and shard.step not in self._table(rank).live_steps(shard.token)
                and shard.step > self._last_steps.get((shard.token, rank), -1)
            )
            if not is_current or header is None or shard is None:
                self._clear(rank, granted, out)
            elif header.state in (SlotState.SEALED, SlotState.VERIFIED):
                granted.state, granted.shard, granted.step = SlotState.SEALED, shard, shard.step
                self._advance(rank, shard.token, shard.step)
                out.actions.append(VerifySlot(rank, slot, granted.generation, shard))
            elif header.has_boundary_digest and granted.accepts(DAEMON):
                # A standby snapshot has no copy of its own, so `header.copied` would describe an earlier one.
                # Without its `Begin`, a step counts as due only if it is due after any previous boundary.
                is_due = self._view is not None and self._view.cadence.is_due(shard.step)
                copied = header.copied if is_due or granted.step == shard.step else 0
                granted.writer, granted.dead_writer, granted.step = DAEMON, writer, shard.step
                out.actions.append(SalvageSlot(rank, slot, granted.generation, shard, copied))
            else:
                self._clear(rank, granted, out)
        for rank in [rank for rank, trainer in self._trainers.items() if trainer.writer == writer]:
            del self._trainers[rank]
            del self._pools[rank]
        return self._reconcile(out)

    def salvaged(self, rank: int, slot: int, generation: int, shard: ShardMetadata) -> Effects[NodeCommand]:
        """Accept a dead rank's slot that was completed from replicas and verified. It is then an ordinary shard."""
        out = EffectsBuilder()
        granted = self._granted_slot(rank, DAEMON, slot, generation)
        if granted is not None:
            if shard.token == self.token and shard.step > self._last_steps.get((shard.token, rank), -1):
                granted.state, granted.shard, granted.step, granted.dead_writer = (
                    SlotState.SEALED,
                    shard,
                    shard.step,
                    None,
                )
                self._advance(rank, shard.token, shard.step)
                self._on_verified(rank, granted, shard, out)
            else:
                self._clear(rank, granted, out)
        return self._reconcile(out)

    # ------------------------------------------------------------ slot memory

    def backed(self, rank: int, slot: int, generation: int) -> Effects[NodeCommand]:
        """Record that a slot has its memory and can be granted."""
        if self._pool(rank).finish(slot, generation, Backing.BACKING) and rank in self._trainers:
            self._trainers[rank].new_slot = True
        return self._reconcile(EffectsBuilder())

    def backing_failed(self, rank: int, slot: int, generation: int, reason: str) -> Effects[NodeCommand]:
        """Record that a slot did not get its memory. The rank continues without it until a later `tick` retries."""
        self._pool(rank).finish(slot, generation, Backing.BACKING, error=reason)
        return self._reconcile(EffectsBuilder())

    def retry_backing(self, rank: int) -> Effects[NodeCommand]:
        """Back a denied slot now instead of after a pause, because memory was freed for it."""
        if rank in self._pools:
            self._pools[rank].retry()
        return self._reconcile(EffectsBuilder())

    def released(self, rank: int, slot: int, generation: int) -> Effects[NodeCommand]:
        """Record that a slot's memory is free."""
        self._pool(rank).finish(slot, generation, Backing.RELEASING)
        return self._reconcile(EffectsBuilder())

    def tick(self, idle: Collection[int] = ()) -> Effects[NodeCommand]:
        """Release the slots that are no longer needed, and add one for a starved rank. Call every `TICK_SECONDS`.

        Args:
            idle: The ranks in `unregistered_ranks` that have no process, which could have their slots pinned.
        """
        out = EffectsBuilder()
        for rank, trainer in self._trainers.items():
            starved = self.lacks_slot(rank) and not self._restore_holds and not self._pool(rank).is_growing
            trainer.starved_ticks = trainer.starved_ticks + 1 if starved else 0
            if trainer.starved_ticks > 1:  # A caller of `save` waits for a slot without reporting a skip.
                trainer.missed_slot = True
                self._evict_last_finite(rank, out)
        for pool in self._shrinkable_pools(idle):
            pool.tick(out)
        return self._reconcile(out)

    def release_unused(self, idle: Collection[int] = ()) -> Effects[NodeCommand]:
        """Release every slot that is not needed right now. See `tick` for `idle`."""
        out = EffectsBuilder()
        for pool in self._shrinkable_pools(idle):
            pool.shrink(out)
        return out.build()

    def registered_ranks(self) -> list[int]:
        """Return the ranks that have a registered trainer."""
        return list(self._trainers)

    def unregistered_ranks(self) -> list[int]:
        """Return the ranks that have slots but no registered trainer."""
        return [rank for rank, table in self.tables.items() if table.slots and rank not in self._trainers]

    def lacks_slot(self, rank: int) -> bool:
        """Return True if the rank's trainer takes snapshots but has no slot to fill."""
        trainer = self._trainers.get(rank)
        return trainer is not None and self._wants_slots(trainer) and self._table(rank).filling(trainer.writer) is None

    def is_settling(self, rank: int) -> bool:
        """Return True if one of the rank's slots is about to be freed."""
        return rank in self.tables and is_settling(self.tables[rank], self.history, self._view)

    def is_pending(self, command: BackSlot | ReleaseSlot) -> bool:
        """Return True unless the command's slot has been removed since."""
        return self._generation(command.rank, command.slot) == command.generation

    def denial(self, rank: int) -> str:
        """Return why the rank cannot get a slot that it needs, or an empty string."""
        return self._pools[rank].denial if rank in self._trainers else ""

    def ranks_short_of_memory(self) -> list[int]:
        """Return the ranks that have lacked a slot since they were denied one."""
        return [rank for rank in sorted(self._trainers) if self._pools[rank].is_short]

    def _pool(self, rank: int) -> SlotPool:
        if rank not in self._pools:
            self._pools[rank] = SlotPool(self._table(rank))
        return self._pools[rank]

    def _shrinkable_pools(self, idle: Collection[int]) -> list[SlotPool]:
        return [self._pool(rank) for rank in self.tables if rank in self._trainers or rank in idle]

    def _update_pool(self, rank: int, trainer: RegisteredTrainer, out: EffectsBuilder) -> None:
        table, pool, needed = self._table(rank), self._pool(rank), 0
        if pool.minimum < len(table.slots) and self._wants_slots(trainer):
            needed = slots_needed(table, self.history, self._view, trainer.writer, missed=trainer.missed_slot)
        pool.require(needed, out, missed=trainer.missed_slot)
        trainer.missed_slot = False

    def _evict_last_finite(self, rank: int, out: EffectsBuilder) -> None:
        """Free the last finite checkpoint if it is durable and its slot is the only one that the rank can ever get."""
        table, view = self._table(rank), self._view
        reasons = {table.reason(s, self.history, view): s for s in table if s.is_backed and not s.retired}
        slot = reasons.get(DispositionReason.LAST_FINITE)
        stuck = set(reasons) == {DispositionReason.LAST_FINITE, DispositionReason.COMMITTED}
        can_grow = not self.denial(rank) and any(not s.is_backed and not s.retired for s in table)
        if not stuck or can_grow or slot is None or slot.shard is None or view is None or slot.sending:
            return
        if slot.shard.checkpoint == view.durable != view.peer and view.replicating is None and not slot.in_doubt:
            self._clear(rank, slot, out)

    # ------------------------------------------------------------ restore

    def hold(self) -> None:
        """Stop freeing and overwriting slots until `release`, while a restore is planned from this node's inventory.

        Otherwise a commit could supersede the selected step before the new epoch pins it. That commit can come from a
        previous attempt that is still running, or from a sealed slot that a restarted daemon has just verified.
        """
        self._restore_holds += 1

    def release(self) -> Effects[NodeCommand]:
        """End a `hold`, then free and grant slots as usual."""
        self._restore_holds -= 1
        return self._reconcile(EffectsBuilder())

    @property
    def is_planning_restore(self) -> bool:
        """True while a restore is being planned."""
        return self._restore_holds > 0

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
        out = EffectsBuilder()
        table = self._table(rank)
        if created:
            table.set_active({*created, *(slot.index for slot in table if not slot.retired)})
        slot = self._choose(table, DAEMON, fitting)
        if self.token is None:
            return out.build()
        if slot is None:
            out.actions.append(RefuseGrant(rank, DAEMON, self.token, self._explain_no_slot(rank)))
            return out.build()
        self._grant(rank, slot, DAEMON, self.token, out)
        out.actions.append(ReceiveSlot(rank, slot.index, slot.generation))
        return out.build()

    def received(self, rank: int, slot: int, generation: int, shard: ShardMetadata) -> Effects[NodeCommand]:
        """Accept a fetched and verified shard.

        It is dropped unless it belongs to the current epoch's resume checkpoint.
        """
        out = EffectsBuilder()
        granted = self._granted_slot(rank, DAEMON, slot, generation)
        if granted is not None:
            view = self._view
            if (
                view is None
                or shard.checkpoint != view.restored
                or not self.history.in_lineage(shard.token, shard.step)
            ):
                self._clear(rank, granted, out)
                out.actions.append(DropShard(rank, shard.checkpoint, "the job no longer resumes from this checkpoint"))
            else:
                granted.step = shard.step
                granted.reported = granted.acked = True
                self._make_verified(rank, granted, shard, out)
        return self._reconcile(out)

    def receive_failed(self, rank: int, slot: int, generation: int) -> Effects[NodeCommand]:
        """Free a slot after a failed fetch or salvage."""
        out = EffectsBuilder()
        granted = self._granted_slot(rank, DAEMON, slot, generation)
        if granted is not None:
            self._clear(rank, granted, out)
        return self._reconcile(out)

    def damaged(self, rank: int, checkpoint: CheckpointId, reason: str) -> Effects[NodeCommand]:
        """Drop a verified shard whose bytes no longer match their digest.

        The caller must also call the coordinator's `source_failed`, so that no restore plan uses the shard.
        """
        out = EffectsBuilder()
        self.mark_suspect(rank, checkpoint)
        slot = self.find_slot(rank, checkpoint)
        if slot is not None and not slot.persisting and not slot.sending:
            self._clear(rank, slot, out)
            out.actions.append(DropShard(rank, checkpoint, reason))
        return self._reconcile(out)

    def mark_suspect(self, rank: int, checkpoint: CheckpointId) -> None:
        """Make the trainer rewrite all of this shard's slot when the slot is granted again."""
        slot = self.find_slot(rank, checkpoint)
        if slot is not None:
            slot.suspect = True

    def restored(self, rank: int, token: FencingToken) -> Effects[NodeCommand]:
        """Record that the rank's trainer has loaded the resume checkpoint from this node's slots."""
        out = EffectsBuilder()
        self._record_loaded(rank, token, out)
        return out.build()

    def loaded_records(self) -> list[Record]:
        """Return journal records of the ranks that have loaded the resume checkpoint here.

        Trainers report this only once, and a node that forgot it would not replicate that checkpoint.
        """
        return [self._loaded_record(rank) for rank in sorted(self._restored)]

    def _loaded_record(self, rank: int) -> Record:
        assert self.token is not None
        checkpoint = checkpoint_record(self._restored[rank][0])
        return {"k": "loaded", "rank": rank, "token": token_record(self.token), "checkpoint": checkpoint}

    def _replay_loaded(self, record: Record) -> None:
        """Replay a record of `loaded_records`, unless it is from an earlier attempt or the epoch was reparented."""
        head, checkpoint = self.history.head, checkpoint_from_record(record["checkpoint"])
        if head is not None and (token_from_record(record["token"]), checkpoint) == (head.token, head.parent):
            assert checkpoint is not None
            self._restored[int(record["rank"])] = (checkpoint, False)

    # ------------------------------------------------------------ rollback undo

    def undo_slots(self, rank: int) -> set[int]:
        """Return the rank's slots that are kept only so that a rollback can be undone."""
        table = self.tables.get(rank)
        if table is None:
            return set()
        return {slot.index for slot in table if table.reason(slot, self.history, self._view) is DispositionReason.UNDO}

    def drop_undo(self) -> Effects[NodeCommand]:
        """Free the undo slots of all ranks because the new branch needs their memory."""
        out = EffectsBuilder()
        for rank, table in self.tables.items():
            for index in sorted(self.undo_slots(rank)) if not self._restore_holds else ():
                table.slots[index].retired |= rank not in self._trainers
                self._clear(rank, table.slots[index], out)
        return self._reconcile(out)

    def _keep_for_undo(self, newest: CheckpointId | None, out: EffectsBuilder) -> None:
        """Mark the previous epoch's newest checkpoint if the current epoch has abandoned it.

        One checkpoint is marked at a time: after consecutive rollbacks, the one that was trained last.
        """
        if newest is None or not self.history.is_abandoned(newest):
            return
        verified = [
            (rank, slot, slot.shard.checkpoint)
            for rank, table in self.tables.items()
            for slot in table.verified_slots()
            if slot.shard is not None
        ]
        keep = max([newest, *(checkpoint for _, slot, checkpoint in verified if slot.undo)])
        for rank, slot, checkpoint in verified:
            if slot.undo != (checkpoint == keep):
                slot.undo = checkpoint == keep
                out.records.append(slot_record("verified", rank, slot))

    # ------------------------------------------------------------ coordinator events

    def joined(self, view: JobView) -> Effects[NodeCommand]:
        """Handle a successful join or rejoin, and send everything that is unacknowledged."""
        out = EffectsBuilder()
        self._unreachable = False
        self._apply_view(view, out)
        epoch = view.token.epoch if view.token is not None else 0
        # Ignore a late reply from a replaced coordinator, or from one that does not know our newest epoch yet.
        if view.store == self._store and epoch >= self.history.epoch:
            self._joined = True
            self._reset_acks()  # Late acknowledgments predate the loss of this node's lease.
            self._send_unacked(out)
        return self._reconcile(out)

    def not_joined(self) -> Effects[NodeCommand]:
        """Rejoin because the coordinator does not know this node, or no longer does."""
        out = EffectsBuilder()
        self._joined = False
        self._reset_acks()  # The coordinator has withdrawn this node's shards.
        out.actions.append(SendJoin(self.inventory()))
        return out.build()

    def coordinator_unreachable(self) -> Effects[NodeCommand]:
        """Record that the coordinator is unreachable. Training continues in the slots that may be overwritten."""
        self._unreachable = True
        return self._reconcile(EffectsBuilder())

    def resend(self) -> Effects[NodeCommand]:
        """Resend everything that is unacknowledged. Called on a timer and when the coordinator is reachable again."""
        out = EffectsBuilder()
        self._unreachable = False
        if not self._joined:
            out.actions.append(SendJoin(self.inventory()))
        else:
            self._send_unacked(out)
        return out.build()

    def apply_view(self, view: JobView) -> Effects[NodeCommand]:
        """Apply a view that the coordinator has published."""
        out = EffectsBuilder()
        return self._reconcile(out) if self._apply_view(view, out) else out.build()

    def apply_reply(self, reply: CoordinatorReply) -> Effects[NodeCommand]:
        """Apply the coordinator's reply to a `ShardReport`, `SkipReport` or `RestoreReport`."""
        out = EffectsBuilder()
        if reply.node != self.node or reply.incarnation != self.incarnation:
            return out.build()
        if reply.verdict is Verdict.STALE_NODE:
            out.actions.append(NodeSuperseded(self.incarnation))
            return out.build()
        changed = self._apply_view(reply.view, out)
        if reply.view.store == self._store:  # The verdict of a replaced coordinator is meaningless.
            if reply.verdict is Verdict.UNKNOWN:
                self._reset_acks()
                self._rejoin(out)
            elif reply.token == self.token:
                self._acknowledge(reply, out)
                changed = changed or reply.verdict is not Verdict.PENDING
        return self._reconcile(out) if changed else out.build()

    def _acknowledge(self, reply: CoordinatorReply, out: EffectsBuilder) -> None:
        rank, step = reply.rank, reply.step
        if reply.tier == "memory":
            slot = self._table(rank).find(reply.token, step)
            if slot is None:
                return
            slot.acked = True
            if reply.verdict in (Verdict.DEAD, Verdict.QUARANTINED, Verdict.REFUSED):
                slot.obsolete = True
            if reply.verdict in (Verdict.QUARANTINED, Verdict.REFUSED) and slot.shard is not None:
                out.actions.append(DropShard(rank, slot.shard.checkpoint, reply.detail))
        elif reply.tier == "durable":
            self._durable.acknowledge(rank, step)
        elif reply.tier == "peer":
            self._replication.acknowledge(rank, step)
        else:
            pending_skip = self._skips.get(rank)
            if reply.verdict is Verdict.DEAD and pending_skip is not None and pending_skip.step <= step:
                del self._skips[rank]
            restored = self._restored.get(rank)
            if restored is not None and restored[0].step == step and reply.verdict is not Verdict.DEAD:
                self._restored[rank] = (restored[0], True)

    def _apply_view(self, view: JobView, out: EffectsBuilder) -> bool:
        """Apply a view. Return False if it is stale and was ignored."""
        if self._store and view.store != self._store:
            if not is_newer_incarnation(view.store, self._store):
                return False
            self._reset_acks()
            self._rejoin(out)
        elif self._view is not None and view.version <= self._view.version and view.store == self._view.store:
            return False
        self._store = view.store
        epoch = view.token.epoch if view.token is not None else 0
        if epoch < self.history.epoch:  # The coordinator was wiped and knows less than this node.
            self._rejoin(out)
            return False
        self._replication.mark_in_doubt(self._view, view)
        previous, old_token = self._view, self.token
        out.records += self.history.overwrite(view.lineage)
        for checkpoint in view.quarantined:
            out.records += self.history.quarantine(checkpoint, "by the coordinator")
        if view.committed is not None:  # Even on a node without ranks: all other nodes that know the step may be lost.
            out.records += self.history.observe_step(view.committed.step)
        self._replication.learn(view.replicated, out)
        view = self._view = self._replication.merge_into(view)
        if self.token != old_token:
            self._change_token(out)
            if previous is not None:
                self._keep_for_undo(previous.last_finite or previous.committed, out)
        elif previous is not None and previous.store == view.store and self._is_online:
            self._send_all(self._durable.results_to_repeat(previous, view), out)
        self._update_durable_writes(view, out)
        self._update_replication(view, out)
        self._replication.replicate_aux_state(view, self._local_shards, out)
        for rank, trainer in self._trainers.items():
            self._notify_committed(rank, trainer, previous, out)
            if previous is None or previous.cadence != view.cadence:
                out.actions.append(NotifyCadence(rank, trainer.writer, trainer.token, view.cadence))
        return True

    def _reset_acks(self) -> None:
        for table in self.tables.values():
            for slot in table:
                slot.acked = False
        self._durable.reset_acks()
        self._replication.reset_acks()
        self._restored = {rank: (checkpoint, False) for rank, (checkpoint, _) in self._restored.items()}

    def _rejoin(self, out: EffectsBuilder) -> None:
        if self._joined:
            self._joined = False
            out.actions.append(SendJoin(self.inventory()))

    def _change_token(self, out: EffectsBuilder) -> None:
        token = self.token
        for rank in [rank for rank, trainer in self._trainers.items() if trainer.token != token]:
            trainer = self._trainers.pop(rank)
            del self._pools[rank]
            out.actions.append(FenceWriter(rank, trainer.writer, self._fence_reason()))
        self._last_steps = {key: step for key, step in self._last_steps.items() if key[0] == token}
        self._skips.clear()
        self._durable.clear()
        self._restored.clear()

    def _notify_committed(
        self, rank: int, trainer: RegisteredTrainer, previous: JobView | None, out: EffectsBuilder
    ) -> None:
        view = self._view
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

    # ------------------------------------------------------------ reports to the coordinator

    def _on_verified(self, rank: int, slot: Slot, shard: ShardMetadata, out: EffectsBuilder) -> None:
        self._make_verified(rank, slot, shard, out)
        if shard.token == self.token and self._is_online:
            self._report(rank, slot, out)
        if self._view is not None:
            self._update_durable_writes(self._view, out)

    def _skip(self, rank: int, token: FencingToken, step: int, reason: str, out: EffectsBuilder) -> None:
        if token != self.token:
            return
        self._advance(rank, token, step)
        known = self._skips.get(rank)
        if known is None or known.token != token or known.step <= step:
            self._skips[rank] = SkipReport(self._store, self.node, self.incarnation, token, rank, step, reason, -1, ())
        if self._is_online:
            out.actions.append(SendSkip(self._refresh_skip(self._skips[rank])))

    def _report(self, rank: int, slot: Slot, out: EffectsBuilder) -> None:
        assert slot.shard is not None
        slot.reported = True
        out.actions.append(
            SendReport(
                self._refresh_report(
                    ShardReport(self._store, self.node, self.incarnation, slot.shard, "memory", -1, ())
                )
            )
        )

    def _refresh_report(self, report: ShardReport) -> ShardReport:
        """Return the report with the current store and the rank's current progress."""
        passed, held = self._rank_progress(report.shard.rank, report.shard.token)
        return ShardReport(
            self._store, report.node, report.incarnation, report.shard, report.tier, passed, held, report.place
        )

    def _refresh_skip(self, skip: SkipReport) -> SkipReport:
        passed, held = self._rank_progress(skip.rank, skip.token)
        return SkipReport(
            self._store, skip.node, skip.incarnation, skip.token, skip.rank, skip.step, skip.reason, passed, held
        )

    def _send_unacked(self, out: EffectsBuilder) -> None:
        token = self.token
        if token is None:
            return
        for rank, table in self.tables.items():
            for slot in table.verified_slots():
                if slot.shard is not None and slot.shard.token == token and not (slot.acked or slot.obsolete):
                    self._report(rank, slot, out)
            skip = self._skips.get(rank)
            if skip is not None:
                out.actions.append(SendSkip(self._refresh_skip(skip)))
            restored = self._restored.get(rank)
            if restored is not None and not restored[1]:
                self._send_restored(rank, token, restored[0], out)
        self._send_all(self._durable.unacked(token), out)
        self._send_replication_results(out)

    def _send_all(self, messages: Iterable[ShardReport | NodeCommand], out: EffectsBuilder) -> None:
        for message in messages:
            out.actions.append(
                SendReport(self._refresh_report(message)) if isinstance(message, ShardReport) else message
            )

    def _record_loaded(self, rank: int, token: FencingToken, out: EffectsBuilder) -> None:
        """Record and report that a rank has loaded the resume checkpoint.

        Do nothing if the epoch has committed a step of its own.
        """
        head, view = self.history.head, self._view
        if head is None or head.token != token or head.parent is None or (view is not None and view.has_own_commit):
            return
        if self._restored.get(rank, (None, False)) == (head.parent, True):
            return
        if rank not in self._restored or self._restored[rank][0] != head.parent:
            self._restored[rank] = (head.parent, False)
            out.records.append(self._loaded_record(rank))
        if self._is_online:
            self._send_restored(rank, token, head.parent, out)

    def _send_restored(self, rank: int, token: FencingToken, checkpoint: CheckpointId, out: EffectsBuilder) -> None:
        held = tuple(sorted(owner for owner in self.tables if self.find_slot(owner, checkpoint) is not None))
        out.actions.append(
            SendRestored(RestoreReport(self._store, self.node, self.incarnation, token, rank, checkpoint, held))
        )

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
        return self._reconcile(EffectsBuilder())

    @property
    def newest_replicated(self) -> ReplicatedCheckpoint | None:
        """The newest replicated checkpoint in the lineage. Known even before the first coordinator view arrives."""
        return self.history.valid_replicated(self._replication.latest)

    def learn_replicated(self, replicated: ReplicatedCheckpoint | None) -> Effects[NodeCommand]:
        """Learn the last replicated checkpoint from another node of the same attempt.

        A replica holder's view may lag behind the sender's, and it would then overwrite a replica that is still needed.
        """
        out = EffectsBuilder()
        if not self._replication.learn(replicated, out) or self._view is None:
            return out.build()
        self._view = self._replication.merge_into(self._view)
        return self._reconcile(out)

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
        return self._reconcile(EffectsBuilder())

    def copied(self, rank: int, checkpoint: CheckpointId, location: Record) -> Effects[NodeCommand]:
        """Report that the replicas of the rank's shard are verified. `location` says where they are stored."""
        out = EffectsBuilder()
        slot = self.find_slot(rank, checkpoint)
        token = self.token
        if (
            checkpoint == self._replication.in_progress
            and slot is not None
            and slot.shard is not None
            and token is not None
        ):
            # Report under the current token: the attempt may have resumed from this shard.
            shard = replace(slot.shard, token=token)
            self._replication.add_report(
                ShardReport(self._store, self.node, self.incarnation, shard, "peer", -1, (), location)
            )
            self._send_replication_results(out)
        return out.build()

    def copy_failed(self, rank: int, checkpoint: CheckpointId, reason: str, pause: float = 0.0) -> Effects[NodeCommand]:
        """Report that the rank's shard could not be replicated. No other step is tried for `pause` seconds."""
        out = EffectsBuilder()
        if checkpoint == self._replication.in_progress:
            self._fail_replication(rank, reason, out, pause)
        return out.build()

    def _update_replication(self, view: JobView, out: EffectsBuilder) -> None:
        """Start or stop replication as the view requests, and report a failure if a local shard is missing."""
        self._replication.apply_view(view, self._local_shards, out)
        wanted = view.replicating
        if wanted is None or self._replication.failure is not None:
            return
        # Check on every view, because a trainer may have reconnected to a restarted daemon in the meantime.
        for rank, trainer in self._trainers.items():
            if trainer.token == view.token and self.find_slot(rank, wanted) is None:
                self._fail_replication(rank, f"node {self.node} has no verified shard of this step", out)
                return

    def _is_responsible_for(self, rank: int, checkpoint: CheckpointId) -> bool:
        """Return True if this node reports for the rank. It may also hold resume shards of ranks that have moved."""
        return checkpoint.epoch == self.history.epoch or rank in self._restored

    def _local_shards(self, checkpoint: CheckpointId) -> tuple[ShardMetadata, ...]:
        """Return the verified shards of this node's ranks."""
        ranks = [rank for rank in sorted(self.tables) if self._is_responsible_for(rank, checkpoint)]
        slots = (self.find_slot(rank, checkpoint) for rank in ranks)
        return tuple(slot.shard for slot in slots if slot is not None and slot.shard is not None)

    def _fail_replication(self, rank: int, reason: str, out: EffectsBuilder, pause: float = 0.0) -> None:
        self._replication.failure = (rank, reason, pause)
        self._send_replication_results(out)

    def _send_replication_results(self, out: EffectsBuilder) -> None:
        """Send the replication results that are unacknowledged."""
        if self._is_online and self.token is not None:
            self._send_all(self._replication.unacked(self.token), out)

    # ------------------------------------------------------------ durable tier

    def persisted(self, rank: int, checkpoint: CheckpointId, location: Record) -> Effects[NodeCommand]:
        """Report that the durable write of the rank's shard is complete. `location` is the storage layer's record."""
        out = EffectsBuilder()
        shard = self._durable.end_write(rank, checkpoint)
        if shard is not None and self._is_persist_requested(checkpoint) and self.token is not None:
            # Report under the current token: the attempt may have resumed from this shard.
            shard = replace(shard, token=self.token)
            report = ShardReport(self._store, self.node, self.incarnation, shard, "durable", -1, (), location)
            self._durable.add_report(report)
            if self._is_online:
                out.actions.append(SendReport(self._refresh_report(report)))
        return self._reconcile(out)

    def persist_failed(self, rank: int, checkpoint: CheckpointId, reason: str) -> Effects[NodeCommand]:
        """Handle a durable write that failed or was stopped by `CancelPersist`."""
        out = EffectsBuilder()
        if self._durable.end_write(rank, checkpoint) is not None and self._is_persist_requested(checkpoint):
            self._fail_durable(rank, checkpoint.step, reason, out)
        return self._reconcile(out)

    def _update_durable_writes(self, view: JobView, out: EffectsBuilder) -> None:
        self._durable.apply_view(view, self._is_responsible_for, out)
        token, wanted = view.token, set(view.persist)
        if token is None:
            return
        for rank, trainer in self._trainers.items():
            for step in wanted:
                if trainer.token != token or self._durable.has_result(rank, step):
                    continue
                # `SlotTable.live_steps` would miss a step that is superseded in memory but still held by its durable
                # write.
                checkpoint = view.lineage[0].checkpoint_at(step)
                if not any(s.shard is not None and s.shard.checkpoint == checkpoint for s in self._table(rank)):
                    self._fail_durable(rank, step, f"node {self.node} has no verified shard of this step", out)

    def _is_persist_requested(self, checkpoint: CheckpointId) -> bool:
        return self._view is not None and checkpoint in self._view.persisting

    def _fail_durable(self, rank: int, step: int, reason: str, out: EffectsBuilder) -> None:
        self._durable.add_failure(rank, step, reason)
        if self._is_online and self.token is not None:
            out.actions.append(SendPersistFailed(self.token, step, rank, reason))

    # ------------------------------------------------------------ slot allocation

    @property
    def _is_online(self) -> bool:
        return self._joined and not self._unreachable

    def _table(self, rank: int) -> SlotTable:
        return self.tables.setdefault(rank, self.table_class(rank))

    def _generation(self, rank: int, slot: int) -> int:
        table = self.tables.get(rank)
        found = table.slots.get(slot) if table else None
        return found.generation if found else -1

    def _granted_slot(self, rank: int, writer: WriterId, slot: int | None, generation: int) -> Slot | None:
        """Return the slot if it is still granted to this writer under this generation."""
        table = self.tables.get(rank)
        found = table.slots.get(slot) if table is not None and slot is not None else None
        if found is None or found.state is not SlotState.FILLING:
            return None
        return found if found.generation == generation and found.writer == writer else None

    def _sealed_slot(self, rank: int, slot: int, generation: int) -> Slot | None:
        table = self.tables.get(rank)
        found = table.slots.get(slot) if table is not None else None
        if found is None or found.state is not SlotState.SEALED:
            return None
        return found if found.generation == generation else None

    def _fence_reason(self) -> str:
        token = self.token
        return f"job {self.job} is now running as epoch {token.epoch}" if token else f"job {self.job} is not known"

    def _reject_if_stale(self, rank: int, writer: WriterId, token: FencingToken, out: EffectsBuilder) -> bool:
        """Return True, and fence or reject the writer, if its token is not the current one."""
        if token == self.token:
            return False
        if token.epoch > self.history.epoch:
            out.actions.append(
                RejectMessage(rank, writer, "token", f"epoch {token.epoch} is not known on node {self.node}")
            )
            return True
        out.actions.append(FenceWriter(rank, writer, self._fence_reason()))
        return True

    def _advance(self, rank: int, token: FencingToken, step: int) -> None:
        last_step = self._last_steps[(token, rank)] = max(step, self._last_steps.get((token, rank), -1))
        trainer = self._trainers.get(rank)
        if trainer is not None and trainer.token == token:
            trainer.last_step = last_step

    def _rank_progress(self, rank: int, token: FencingToken) -> tuple[int, tuple[int, ...]]:
        """Return the rank's newest sealed or skipped step, and the steps that it holds."""
        held = self._table(rank).live_steps(token)
        return max([self._last_steps.get((token, rank), -1), *held]), held

    def _make_verified(self, rank: int, slot: Slot, shard: ShardMetadata, out: EffectsBuilder) -> None:
        slot.state, slot.shard, slot.writer = SlotState.VERIFIED, shard, None
        out.records.append(slot_record("verified", rank, slot))

    def _reconcile(self, out: EffectsBuilder) -> Effects[NodeCommand]:
        """Free the slots that are no longer needed and grant the next ones."""
        history, view, verified, empty = self.history, self._view, SlotState.VERIFIED, SlotState.FREE
        for rank, table in self.tables.items():
            rank_is_gone = self._is_outside_world(rank) or self._has_moved(rank)
            for slot in list(table.slots.values()):
                slot.retired = slot.retired or rank_is_gone
                if slot.state is verified and slot.shard is not None and view is not None:
                    if (
                        not slot.obsolete
                        and table.reason_from_view(slot.shard, slot, history, view).fate is Disposition.FREE
                    ):
                        slot.obsolete = True
                    if not self._restore_holds and self._can_free(table, slot, view):
                        self._clear(rank, slot, out)
                if slot.retired and slot.state is empty:
                    table.remove(slot.index)
                    out.actions.append(RemoveSlot(rank, slot.index))
                    if rank in self._pools:
                        self._pools[rank].retry()
            if rank_is_gone and not table.slots and not table.rank_removed:
                table.rank_removed = True
                out.actions.append(RemoveRank(rank))
        for rank, trainer in self._trainers.items():
            self._update_pool(rank, trainer, out)
            self._grant_next(rank, trainer, out)
        return out.build()

    def _is_outside_world(self, rank: int) -> bool:
        """Return True if the rank no longer exists because the world size shrank.

        Its slots are no longer granted, and are removed once their contents are not needed.
        """
        head, view = self.history.head, self._view
        return (
            head is not None
            and view is not None
            and view.token == head.token
            and rank >= head.world
            and rank not in self._trainers
        )

    def _has_moved(self, rank: int) -> bool:
        """Return True if the rank now runs on another node: this attempt has committed a step, but has no slot here.

        A local trainer that has not yet reconnected to a restarted daemon does have such a slot.
        """
        view, token = self._view, self.token
        if view is None or view.token != token or view.committed is None or rank in self._trainers:
            return False
        return view.committed.epoch == self.history.epoch and not any(
            (slot.token if slot.shard is None else slot.shard.token) == token for slot in self.tables[rank]
        )

    def _can_free(self, table: SlotTable, slot: Slot, view: JobView) -> bool:
        """Return True if a verified slot can be freed.

        Abandoned contents are normally kept until the slot is needed, but not in a retired slot: the new layout needs
        its memory.
        """
        reason = table.reason(slot, self.history, view)
        return (slot.obsolete and reason.fate is Disposition.FREE) or (
            slot.retired and reason is DispositionReason.LEFT
        )

    def _wants_slots(self, trainer: RegisteredTrainer) -> bool:
        finished = trainer.finished or (self._view is not None and self._view.finished)
        return not finished and trainer.token == self.token

    def _grant_next(self, rank: int, trainer: RegisteredTrainer, out: EffectsBuilder) -> None:
        """Grant the trainer its next slot.

        While another slot is being filled, grant only one that is free or kept only for auxiliary-state replicas,
        because overwriting any other slot would cost a snapshot.
        """
        if not self._wants_slots(trainer):
            return
        table, pool = self._table(rank), self._pool(rank)
        granted = [s for s in table if s.state is SlotState.FILLING and s.writer == trainer.writer]
        if any(slot.step is None for slot in granted):
            return
        if granted and pool.is_shrinking:  # A slot must stay free long enough for a `tick` to release it.
            return
        slot = self._choose(table, trainer.writer)
        spare = (DispositionReason.EMPTY, DispositionReason.LIGHT)
        if slot is not None and granted and table.reason(slot, self.history, self._view) not in spare:
            slot = None
        if slot is not None:
            self._grant(rank, slot, trainer.writer, trainer.token, out, reserve=trainer.device)
            out.actions.append(GrantSlot(rank, trainer.writer, trainer.token, slot.index, slot.generation))
            trainer.refusal_reason, trainer.starved_ticks = "", 0
        elif not granted or pool.is_growing:
            reason = f"a slot of rank {rank} is being allocated" if pool.is_growing else self._explain_no_slot(rank)
            if reason != trainer.refusal_reason:
                trainer.refusal_reason = reason
                out.actions.append(RefuseGrant(rank, trainer.writer, trainer.token, reason, pool.is_growing))

    def _choose(self, table: SlotTable, writer: WriterId, fitting: Collection[int] | None = None) -> Slot | None:
        usable = {slot.index for slot in table if slot.accepts(writer) and (fitting is None or slot.index in fitting)}
        slot = table.choose(self.history, self._view, usable)
        return None if slot is not None and self._restore_holds and slot.state is not SlotState.FREE else slot

    def _explain_no_slot(self, rank: int) -> str:
        table = self._table(rank)
        denial = f"; no memory for another slot: {self.denial(rank)}" if self.denial(rank) else ""
        usable = [slot for slot in table if slot.is_backed and not slot.retired]
        if not usable:
            return f"rank {rank} has no slots on node {self.node}{denial}"
        reasons = [f"slot {slot.index}: {table.describe_slot(slot, self.history, self._view)}" for slot in usable]
        prefix = "the coordinator is unreachable; " if not self._is_online else ""
        prefix += "a restore is being planned; " if self._restore_holds else ""
        return f"{prefix}no slot of rank {rank} is free: {'; '.join(reasons)}{denial}"

    def _grant(
        self,
        rank: int,
        slot: Slot,
        writer: WriterId,
        token: FencingToken,
        out: EffectsBuilder,
        *,
        reserve: bool = False,
    ) -> None:
        if slot.state is not SlotState.FREE:
            self._clear(rank, slot, out)
        if reserve:  # Not only at a busy seal: the copy can also stall before a skip, or the seal can be lost.
            slot.reserved_for = writer
        slot.generation += 1
        slot.state, slot.writer, slot.token = SlotState.FILLING, writer, token
        out.records.append(slot_record("grant", rank, slot))

    def _drop_unused(self, rank: int, table: SlotTable, writer: WriterId, out: EffectsBuilder) -> None:
        """Free the writer's grants in retired slots. A trainer that changes its layout is not filling any slot."""
        for slot in table:
            if slot.writer == writer and slot.state is SlotState.FILLING and slot.retired:
                self._clear(rank, slot, out)

    def _clear(self, rank: int, slot: Slot, out: EffectsBuilder, *, damaged: bool = False) -> None:
        quarantined = slot.shard is not None and slot.shard.checkpoint in self.history.quarantined
        if damaged or slot.suspect or quarantined:
            slot.generation += 1  # The trainer must not rely on the bytes that it left in the slot.
        slot.clear()
        out.records.append(slot_record("free", rank, slot))
        out.actions.append(FreeSlot(rank, slot.index, slot.generation))
