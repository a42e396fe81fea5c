"""Decide which of a node's slots are granted, freed, backed and removed.

Every event of the state machine that may change the need for slots ends with `SlotAllocator.reconcile`. The daemon
sends the events that concern only slot memory to the allocator directly.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from baftd.checkpoint.model.ids import CheckpointId, FencingToken, WriterId
from baftd.checkpoint.model.records import (
    Effects,
)
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import (
    BackSlot,
    CancelVerify,
    DropShard,
    EffectsBuilder,
    GrantSlot,
    NodeCommand,
    ReceiveSlot,
    RefuseGrant,
    ReleaseSlot,
    RemoveRank,
    RemoveSlot,
)
from baftd.checkpoint.node.node_state import NodeState, RegisteredTrainer
from baftd.checkpoint.node.pool import MIN_SLOTS, TICK_SECONDS, SlotPool, is_busy, is_settling, slots_needed
from baftd.checkpoint.node.reporter import NodeReporter
from baftd.checkpoint.node.slots import (
    DAEMON,
    Backing,
    Disposition,
    DispositionReason,
    Slot,
    SlotTable,
    slot_record,
)

__all__ = ["SlotAllocator"]

MAX_FAILED_REPLICATIONS, MAX_UNREPLICATED_MISSES = 3, 4
"""Failed rounds, and then missed snapshots, after which a paced rank stops keeping its replicated step."""


class SlotAllocator:
    """Allocates the slots of one job on one node, with one `SlotPool` per rank."""

    def __init__(self, state: NodeState, reporter: NodeReporter) -> None:
        self._state = state
        self._reporter = reporter
        self._pools: dict[int, SlotPool] = {}
        self.restore_holds = 0
        """The number of restores being planned. Meanwhile no slot is freed or overwritten."""

    # ------------------------------------------------------------ queries

    def registered_ranks(self) -> list[int]:
        """Return the ranks that have a registered trainer."""
        return list(self._state.trainers)

    def unregistered_ranks(self) -> list[int]:
        """Return the ranks that have slots but no registered trainer."""
        return [rank for rank, table in self._state.tables.items() if table.slots and rank not in self._state.trainers]

    def lacks_slot(self, rank: int) -> bool:
        """Return True if the rank's trainer takes snapshots but has no slot to fill."""
        trainer = self._state.trainers.get(rank)
        return (
            trainer is not None
            and self._wants_slots(trainer)
            and self._state.table(rank).filling(trainer.writer) is None
        )

    def is_settling(self, rank: int) -> bool:
        """Return True if one of the rank's slots is about to be freed."""
        return rank in self._state.tables and is_settling(
            self._state.tables[rank], self._state.history, self._state.view
        )

    def is_pinning(self, rank: int, needed: int) -> bool:
        """Return True if the rank's trainer is still pinning its first `needed` slots."""
        pool = self._pools.get(rank)
        if pool is None or not (pool.unpinned and pool.is_growing):
            return False
        return sum(not slot.retired for slot in self._state.tables[rank]) - len(pool.unpinned) < needed

    def is_growing(self, rank: int) -> bool:
        """Return True if the rank's trainer is about to get another slot, or has not used its new one yet."""
        return rank in self._state.trainers and (self._pools[rank].is_growing or self._state.trainers[rank].new_slot)

    @property
    def is_paced(self) -> bool:
        """True if a trainer has so few slots that each of its snapshots waits for the previous one's replication."""
        view = self._state.view
        if view is None or (view.peer is None and view.replicating is None):
            return False
        return any(self._pools[rank].attainable <= MIN_SLOTS for rank in self._state.trainers)

    def capped_ranks(self) -> list[int]:
        """Return the ranks that get no further slot before `uncap`."""
        return [rank for rank in self._state.trainers if self._pools[rank].is_capped]

    def is_pending(self, command: BackSlot | ReleaseSlot) -> bool:
        """Return True unless the command's slot has been removed since."""
        return self._state.generation(command.rank, command.slot) == command.generation

    def denial(self, rank: int) -> str:
        """Return why the rank cannot get a slot that it needs, or an empty string."""
        return self._pools[rank].denial if rank in self._state.trainers else ""

    def is_below_minimum(self, rank: int) -> bool:
        """Return True if the rank's trainer has fewer slots with memory than it registered for."""
        return rank in self._state.trainers and self._pools[rank].backed < self._pools[rank].minimum

    def ranks_short_of_memory(self) -> list[int]:
        """Return the ranks that have lacked a slot since they were denied one."""
        return [rank for rank in sorted(self._state.trainers) if self._pools[rank].is_short]

    def optional_slots(self) -> dict[int, int]:
        """Return how many slots each trainer's rank has beyond its minimum, unless a device has pinned them."""
        return {rank: self._pools[rank].optional for rank in self._state.trainers if self._pools[rank].optional}

    def seconds_giving_way(self) -> float:
        """Return for how long an optional slot has stayed in use in spite of `give_way`."""
        return TICK_SECONDS * max((self._pools[rank].overdue_ticks for rank in self._state.trainers), default=0)

    # ------------------------------------------------------------ memory events

    def backed(self, rank: int, slot: int, generation: int) -> Effects[NodeCommand]:
        """Record that a slot has its memory and can be granted."""
        if self._pool(rank).finish(slot, generation, Backing.BACKING) and rank in self._state.trainers:
            self._state.trainers[rank].new_slot = True
        return self.reconcile(EffectsBuilder())

    def backing_failed(self, rank: int, slot: int, generation: int, reason: str) -> Effects[NodeCommand]:
        """Record that a slot did not get its memory. The rank continues without it until a later `tick` retries."""
        self._pool(rank).finish(slot, generation, Backing.BACKING, error=reason)
        return self.reconcile(EffectsBuilder())

    def retry_backing(self, rank: int) -> Effects[NodeCommand]:
        """Back a denied slot now instead of after a pause, because memory was freed for it."""
        if rank in self._pools:
            self._pools[rank].retry()
        return self.reconcile(EffectsBuilder())

    def uncap(self) -> Effects[NodeCommand]:
        """Let all ranks have further slots when they need them."""
        for pool in self._pools.values():
            pool.is_capped = False
        return self.reconcile(EffectsBuilder())

    def set_unpinned(self, rank: int, slots: Collection[int]) -> Effects[NodeCommand] | None:
        """Record the slots that the rank's trainer has yet to pin. Return None if nothing changes."""
        if rank not in self._state.trainers or self._pool(rank).unpinned == frozenset(slots):
            return None
        self._pool(rank).unpinned, self._state.trainers[rank].new_slot = frozenset(slots), True
        return self.reconcile(EffectsBuilder())

    def released(self, rank: int, slot: int, generation: int) -> Effects[NodeCommand]:
        """Record that a slot's memory is free."""
        self._pool(rank).finish(slot, generation, Backing.RELEASING)
        return self.reconcile(EffectsBuilder())

    def tick(self, idle: Collection[int] = ()) -> Effects[NodeCommand]:
        """Release the slots that are no longer needed, and add one for a starved rank. Call every `TICK_SECONDS`.

        Args:
            idle: The ranks in `unregistered_ranks` that have no process, which could have their slots pinned.
        """
        out = EffectsBuilder()
        for rank, trainer in self._state.trainers.items():
            starved = self.lacks_slot(rank) and not self.restore_holds and not self._pool(rank).is_growing
            trainer.starved_ticks = trainer.starved_ticks + 1 if starved else 0
            if trainer.starved_ticks > 1:  # A caller of `save` waits for a slot without reporting a skip.
                trainer.missed_slot = True
                self._evict_duplicates(rank, out)
                self._evict_last_finite(rank, out)
                self._evict_last_clean(rank, out)
                self._evict_replicated(rank, out)
        for pool in self._shrinkable_pools(idle):
            pool.tick(out)
        return self.reconcile(out)

    def release_unused(self, idle: Collection[int] = ()) -> Effects[NodeCommand]:
        """Release every slot that is not needed right now. See `tick` for `idle`."""
        out = EffectsBuilder()
        for pool in self._shrinkable_pools(idle):
            pool.shrink(out)
        return out.build()

    def give_way(self) -> Effects[NodeCommand]:
        """Release the `optional_slots` as they become free, and back no others for a while."""
        for rank in self._state.trainers:
            self._pools[rank].give_way()
        return self.reconcile(EffectsBuilder())

    def shrink_slots(self, rank: int, writer: WriterId, keep: Collection[int]) -> Effects[NodeCommand]:
        """Free space for a layout that does not fit: retire all of the rank's slots except `keep`.

        Retired slots are removed once their contents are not needed. The trainer must register before it fills another
        slot.
        """
        out = EffectsBuilder()
        table = self._state.table(rank)
        table.set_active(keep)
        self._drop_unused(rank, table, writer, out)
        return self.reconcile(out)

    def evict(self, slots: Iterable[tuple[int, int]]) -> Effects[NodeCommand]:
        """Remove the (rank, slot) pairs that `LeftoverPolicy.select` has just returned, with their contents."""
        out = EffectsBuilder()
        for rank, index in slots:
            slot = self._state.tables[rank].slots[index]
            slot.retired = True
            self._state.clear(rank, slot, out)
        return self.reconcile(out)

    def remove_free_slots(self) -> Effects[NodeCommand]:
        """Remove all empty slots. The caller guarantees that no trainer of the job is running on this node."""
        for table in self._state.tables.values():
            table.set_active(slot.index for slot in table if slot.state is not SlotState.FREE and not slot.retired)
        return self.reconcile(EffectsBuilder())

    # ------------------------------------------------------------ rollback undo

    def keep_for_undo(self, newest: CheckpointId | None, out: EffectsBuilder) -> None:
        """Mark the previous epoch's newest checkpoint if the current epoch has abandoned it.

        One checkpoint is marked at a time: after consecutive rollbacks, the one that was trained last.
        """
        if newest is None or not self._state.history.is_abandoned(newest):
            return
        verified = [
            (rank, slot, slot.shard.checkpoint)
            for rank, table in self._state.tables.items()
            for slot in table.verified_slots()
            if slot.shard is not None
        ]
        keep = max([newest, *(checkpoint for _, slot, checkpoint in verified if slot.undo)])
        for rank, slot, checkpoint in verified:
            if slot.undo != (checkpoint == keep):
                slot.undo = checkpoint == keep
                out.records.append(slot_record("verified", rank, slot))

    def undo_slots(self, rank: int) -> set[int]:
        """Return the rank's slots that are kept only so that a rollback can be undone."""
        table = self._state.tables.get(rank)
        if table is None:
            return set()
        return {slot.index for slot in table if self._reason(table, slot) is DispositionReason.UNDO}

    # ------------------------------------------------------------ the checkpoint before a doubtful update

    def keep_before(self, rank: int, step: int) -> Effects[NodeCommand] | None:
        """Keep the rank's newest checkpoint before `step` when it is superseded, or with 0, release it.

        Return None if no slot is affected yet.
        """
        self._state.table(rank).keep_before = step
        if step or self.fallback(rank) is None:
            return None
        out = EffectsBuilder()
        self._set_fallback(rank, None, out)
        return self.reconcile(out, rank)

    def fallback(self, rank: int) -> CheckpointId | None:
        """Return the superseded checkpoint that the rank holds for `keep_before`."""
        return next(
            (slot.shard.checkpoint for slot in self._state.table(rank) if slot.is_fallback and slot.shard), None
        )

    def can_spare_slot(self, rank: int) -> bool:
        """Return False if it is known that the rank could take no snapshots while it holds a superseded one."""
        if rank not in self._state.trainers:
            return True
        pool = self._pools[rank]
        return pool.attainable > MIN_SLOTS and not pool.denial

    def _is_better_fallback(self, table: SlotTable, slot: Slot) -> bool:
        assert slot.shard is not None
        if slot.shard.step >= table.keep_before or self._is_aborted(slot):
            return False
        current = self.fallback(table.rank)
        return current is None or current < slot.shard.checkpoint

    def _set_fallback(self, rank: int, chosen: Slot | None, out: EffectsBuilder) -> None:
        for slot in self._state.table(rank).verified_slots():
            if slot.is_fallback != (slot is chosen):
                slot.is_fallback = slot is chosen
                out.records.append(slot_record("verified", rank, slot))

    # ------------------------------------------------------------ calls from the state machine

    def add_trainer(
        self,
        rank: int,
        trainer: RegisteredTrainer,
        slots: Sequence[int],
        out: EffectsBuilder,
        *,
        unbacked: Collection[int],
        minimum: int | None,
        pinned: bool,
        capped: bool = False,
    ) -> None:
        """Make `slots` the trainer's active slots and repeat its unused grants. See `NodeStateMachine.register`."""
        self._state.trainers[rank] = trainer
        writer, token = trainer.writer, trainer.token
        table = self._state.table(rank)
        table.set_active(slots)
        for index in unbacked:
            table.slots[index].backing = Backing.UNBACKED
        self._pools[rank] = SlotPool(table, len(slots) if minimum is None else minimum, pinned=pinned, capped=capped)
        self._drop_unused(rank, table, writer, out)
        for slot in table:
            if slot.writer != writer or slot.state is not SlotState.FILLING:
                continue
            if trainer.device and slot.reserved_for is None:  # It was granted before the tensors moved to the device.
                slot.reserved_for = writer
                out.records.append(slot_record("grant", rank, slot))
            if slot.step is None:
                out.actions.append(GrantSlot(rank, writer, token, slot.index, slot.generation))

    def remove_trainer(self, rank: int) -> RegisteredTrainer:
        """Stop granting slots to the rank's trainer, and return it."""
        del self._pools[rank]
        return self._state.trainers.pop(rank)

    def on_missed_slot(self, rank: int, writer: WriterId) -> None:
        """Record that a trainer skipped a step for lack of a slot."""
        trainer = self._state.trainers.get(rank)
        if trainer is not None and trainer.writer == writer:
            # A reader, such as the divergence scan after a resume, frees its slot sooner than another can be backed.
            being_read = any(held.sending for held in self._state.table(rank))
            trainer.missed_slot = not (trainer.new_slot or being_read or self._pool(rank).is_growing)
            trainer.unreplicated_misses += self._state.failed_replications >= MAX_FAILED_REPLICATIONS

    def grant_to_daemon(
        self, rank: int, fitting: Collection[int] | None, created: Collection[int]
    ) -> Effects[NodeCommand]:
        """Grant a slot for a shard to be fetched. See `NodeStateMachine.receive`."""
        out = EffectsBuilder()
        table = self._state.table(rank)
        if created:
            table.set_active({*created, *(slot.index for slot in table if not slot.retired)})
        slot = self._choose(table, DAEMON, fitting)
        if self._state.token is None:
            return out.build()
        if slot is None:
            out.actions.append(RefuseGrant(rank, DAEMON, self._state.token, self._explain_no_slot(rank)))
            return out.build()
        self._grant(rank, slot, DAEMON, self._state.token, out)
        out.actions.append(ReceiveSlot(rank, slot.index, slot.generation))
        return out.build()

    def reconcile(self, out: EffectsBuilder, only: int | None = None) -> Effects[NodeCommand]:
        """Free the slots that are no longer needed and grant the next ones, for all ranks or `only` one."""
        view = self._state.view
        verified = SlotState.VERIFIED
        empty = SlotState.FREE
        for rank, table in self._state.tables.items():
            if only not in (None, rank):
                continue
            has_trainer = rank in self._state.trainers
            rank_is_gone = not has_trainer and (self._is_outside_world(rank) or self._has_moved(rank))
            if view is not None:
                self._mark_obsolete(table, view, out)
            for slot in list(table.slots.values()):
                slot.retired = slot.retired or rank_is_gone
                if slot.state is verified and slot.shard is not None and view is not None:
                    if not self.restore_holds and self._can_free(table, slot, view):
                        self._state.clear(rank, slot, out)
                elif slot.state is SlotState.SEALED and not slot.obsolete and self._is_aborted(slot):
                    slot.obsolete = True
                    out.actions.append(CancelVerify(rank, slot.index, slot.generation))
                if slot.retired and slot.state is empty:
                    table.remove(slot.index)
                    out.actions.append(RemoveSlot(rank, slot.index))
                    if rank in self._pools:
                        self._pools[rank].retry()
            if rank_is_gone and not table.slots and not table.rank_removed:
                table.rank_removed = True
                out.actions.append(RemoveRank(rank))
        for rank, trainer in self._state.trainers.items():
            if only in (None, rank):
                self._update_pool(rank, trainer, out)
                self._grant_next(rank, trainer, out)
        return out.build()

    # ------------------------------------------------------------ freeing

    def _mark_obsolete(self, table: SlotTable, view: JobView, out: EffectsBuilder) -> None:
        for slot in table.slots.values():
            if slot.obsolete or slot.state is not SlotState.VERIFIED or slot.shard is None:
                continue
            reason = table.reason_from_view(slot.shard, slot, self._state.history, view)
            slot.obsolete = reason.fate is Disposition.FREE
            if reason is DispositionReason.SUPERSEDED and self._is_better_fallback(table, slot):
                self._set_fallback(table.rank, slot, out)

    def _is_aborted(self, slot: Slot) -> bool:
        shard, view = slot.shard, self._state.view
        return shard is not None and view is not None and shard.step in view.aborted and shard.token == view.token

    def _is_outside_world(self, rank: int) -> bool:
        """Return True if a rank without a trainer no longer exists because the world size shrank.

        Its slots are no longer granted, and are removed once their contents are not needed.
        """
        head, view = self._state.history.head, self._state.view
        return head is not None and view is not None and view.token == head.token and rank >= head.world

    def _has_moved(self, rank: int) -> bool:
        """Return True if the rank now runs on another node: this attempt has committed a step, but has no slot here.

        A local trainer that has not yet reconnected to a restarted daemon does have such a slot.
        """
        view, token = self._state.view, self._state.token
        if view is None or view.token != token or view.committed is None:
            return False
        return view.committed.epoch == self._state.history.epoch and not any(
            (slot.token if slot.shard is None else slot.shard.token) == token for slot in self._state.tables[rank]
        )

    def _can_free(self, table: SlotTable, slot: Slot, view: JobView) -> bool:
        """Return True if a verified slot can be freed.

        Abandoned contents are normally kept until the slot is needed, but not in a retired slot: the new layout needs
        its memory.
        """
        if not (slot.obsolete or slot.retired):
            return False
        reason = table.reason(slot, self._state.history, view)
        return (slot.obsolete and reason.fate is Disposition.FREE) or (
            slot.retired and reason is DispositionReason.LEFT
        )

    def _evict_duplicates(self, rank: int, out: EffectsBuilder) -> None:
        """Free the second copy of a shard, which a restore fetches while a restarted daemon digests the first."""
        for slot in self._state.table(rank).verified_slots():
            first = slot.shard and self._state.find_slot(rank, slot.shard.checkpoint)
            if first and first is not slot and not (first.suspect or slot.persisting or slot.sending):
                self._state.clear(rank, slot, out)

    def _evict_last_finite(self, rank: int, out: EffectsBuilder) -> None:
        """Free the last finite checkpoint if it is durable and its slot is the only one that the rank can ever get."""
        table, view = self._state.table(rank), self._state.view
        reasons = {self._reason(table, s): s for s in table if s.is_backed and not s.retired}
        slot = reasons.get(DispositionReason.LAST_FINITE)
        stuck = set(reasons) == {DispositionReason.LAST_FINITE, DispositionReason.COMMITTED}
        can_grow = not self.denial(rank) and any(not s.is_backed and not s.retired for s in table)
        can_grow = can_grow and not (self._pool(rank).is_capped or self._pool(rank).is_giving_way)
        if not stuck or can_grow or slot is None or slot.shard is None or view is None or slot.sending:
            return
        if slot.shard.checkpoint == view.durable != view.peer and view.replicating is None and not slot.in_doubt:
            self._state.clear(rank, slot, out)

    def _evict_last_clean(self, rank: int, out: EffectsBuilder) -> None:
        """Free the checkpoint from before bad statistics, which must not keep a rank from taking snapshots."""
        table = self._state.table(rank)
        for slot in table:
            is_last_clean = self._reason(table, slot) is DispositionReason.LAST_CLEAN
            if is_last_clean and not slot.sending and not self.can_spare_slot(rank):
                self._state.clear(rank, slot, out)

    def _evict_replicated(self, rank: int, out: EffectsBuilder) -> None:
        """Free the replicated step of a rank with two slots, if a newer step is durable or none is going to be.

        A restore needs it after a node loss, but then the rank would not reach further snapshots to miss.
        """
        view, table = self._state.view, self._state.table(rank)
        if view is None or view.peer is None or self._pool(rank).backed > MIN_SLOTS or self._pool(rank).is_growing:
            return
        slot = self._state.find_slot(rank, view.peer)
        if slot is None or slot.sending or self._reason(table, slot) is not DispositionReason.COPIED:
            return
        if view.durable is not None and view.durable > view.peer:
            self._state.clear(rank, slot, out)
        elif not view.persist and self._state.trainers[rank].unreplicated_misses >= MAX_UNREPLICATED_MISSES:
            self._state.clear(rank, slot, out)
            out.actions.append(DropShard(rank, view.peer, "replication keeps failing, and snapshots need its slot"))

    def _drop_unused(self, rank: int, table: SlotTable, writer: WriterId, out: EffectsBuilder) -> None:
        """Free the writer's grants in retired slots. A trainer that changes its layout is not filling any slot."""
        for slot in table:
            if slot.writer == writer and slot.state is SlotState.FILLING and slot.retired:
                self._state.clear(rank, slot, out)

    def _reason(self, table: SlotTable, slot: Slot) -> DispositionReason:
        return table.reason(slot, self._state.history, self._state.view)

    # ------------------------------------------------------------ granting

    def _pool(self, rank: int) -> SlotPool:
        if rank not in self._pools:
            self._pools[rank] = SlotPool(self._state.table(rank))
        return self._pools[rank]

    def _shrinkable_pools(self, idle: Collection[int]) -> list[SlotPool]:
        return [self._pool(rank) for rank in self._state.tables if rank in self._state.trainers or rank in idle]

    def _update_pool(self, rank: int, trainer: RegisteredTrainer, out: EffectsBuilder) -> None:
        table, pool, needed = self._state.table(rank), self._pool(rank), 0
        if pool.minimum < len(table.slots) and self._wants_slots(trainer):
            needed = slots_needed(
                table, self._state.history, self._state.view, trainer.writer, missed=trainer.missed_slot
            )
        pool.require(needed, out, missed=trainer.missed_slot)
        trainer.missed_slot = False

    def _wants_slots(self, trainer: RegisteredTrainer) -> bool:
        finished = trainer.finished or (self._state.view is not None and self._state.view.finished)
        return not finished and trainer.token == self._state.token

    def _grant_next(self, rank: int, trainer: RegisteredTrainer, out: EffectsBuilder) -> None:
        """Grant the trainer its next slot.

        While another slot is being filled, grant only one that is free or kept only for auxiliary-state replicas,
        because overwriting any other slot would cost a snapshot.
        """
        if not self._wants_slots(trainer):
            return
        table, pool = self._state.table(rank), self._pool(rank)
        granted = [s for s in table if s.state is SlotState.FILLING and s.writer == trainer.writer]
        if any(slot.step is None for slot in granted):
            return
        if granted and pool.is_shrinking:  # A slot must stay free long enough for a `tick` to release it.
            return
        slot = self._choose(table, trainer.writer, table.slots.keys() - pool.unpinned)
        spare = (DispositionReason.EMPTY, DispositionReason.LIGHT)
        if slot is not None and granted and self._reason(table, slot) not in spare:
            slot = None
        if slot is not None:
            self._grant(rank, slot, trainer.writer, trainer.token, out, reserve=trainer.device)
            out.actions.append(GrantSlot(rank, trainer.writer, trainer.token, slot.index, slot.generation))
            trainer.refusal, trainer.starved_ticks, trainer.unreplicated_misses = None, 0, 0
        elif not granted or pool.is_growing:
            reason = f"a slot of rank {rank} is being allocated" if pool.is_growing else self._explain_no_slot(rank)
            pending = is_busy(table, self._state.view)
            if (reason, pending) != trainer.refusal:
                trainer.refusal = (reason, pending)
                out.actions.append(RefuseGrant(rank, trainer.writer, trainer.token, reason, pool.is_growing, pending))

    def _choose(self, table: SlotTable, writer: WriterId, fitting: Collection[int] | None = None) -> Slot | None:
        usable = {slot.index for slot in table if slot.accepts(writer) and (fitting is None or slot.index in fitting)}
        slot = table.choose(self._state.history, self._state.view, usable)
        return None if slot is not None and self.restore_holds and slot.state is not SlotState.FREE else slot

    def _explain_no_slot(self, rank: int) -> str:
        table = self._state.table(rank)
        denial = f"; no memory for another slot: {self.denial(rank)}" if self.denial(rank) else ""
        usable = [slot for slot in table if slot.is_backed and not slot.retired]
        if not usable:
            return f"rank {rank} has no slots on node {self._state.node}{denial}"
        reasons = [
            f"slot {slot.index}: {table.describe_slot(slot, self._state.history, self._state.view)}" for slot in usable
        ]
        prefix = "the coordinator is unreachable; " if not self._reporter.is_online else ""
        prefix += "a restore is being planned; " if self.restore_holds else ""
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
            self._state.clear(rank, slot, out)
        if reserve:  # Not only at a busy seal: the copy can also stall before a skip, or the seal can be lost.
            slot.reserved_for = writer
        slot.generation += 1
        slot.state, slot.writer, slot.token = SlotState.FILLING, writer, token
        out.records.append(slot_record("grant", rank, slot))
