"""A node's reports to the coordinator: what each rank has saved, skipped and loaded, and what is acknowledged."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import replace

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata, TierName
from baftd.checkpoint.model.records import (
    Record,
    checkpoint_from_record,
    checkpoint_record,
    token_from_record,
    token_record,
)
from baftd.checkpoint.model.reports import CoordinatorReply, RestoreReport, ShardReport, SkipReport, Verdict
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import (
    DropShard,
    EffectsBuilder,
    NodeCommand,
    SendReport,
    SendRestored,
    SendSkip,
)
from baftd.checkpoint.node.node_state import NodeState
from baftd.checkpoint.node.slots import (
    Slot,
)

__all__ = ["NodeReporter"]

MAX_ANNOUNCING_RANKS = 64


def announces_steps(rank: int, world: int) -> bool:
    """Return True for the ranks whose undigested shards are announced. They are spread evenly over a large job.

    One rank that holds a step is enough for the coordinator to abort it if another has skipped it.
    """
    return world > 1 and rank % math.ceil(world / MAX_ANNOUNCING_RANKS) == 0


class NodeReporter:
    """Sends the reports of one job on one node, and keeps them until they are acknowledged."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self.store = ""
        """The coordinator instance whose view was applied last."""
        self.joined = False
        self.unreachable = False
        self._last_steps: dict[tuple[FencingToken, int], int] = {}
        self._announced: CheckpointId | None = None
        self._skips: dict[int, SkipReport] = {}
        self._restored: dict[int, tuple[CheckpointId, bool]] = {}
        """For each rank that has loaded the resume checkpoint here: the checkpoint, and whether it is acknowledged."""

    @property
    def is_online(self) -> bool:
        """True if reports can be sent now. Otherwise they are sent after the next join or resend."""
        return self.joined and not self.unreachable

    def clear(self) -> None:
        """Discard what concerns earlier attempts, because a new one has started."""
        self._last_steps = {key: step for key, step in self._last_steps.items() if key[0] == self._state.token}
        self._skips.clear()
        self._restored.clear()

    # ------------------------------------------------------------ steps

    def last_step(self, rank: int, token: FencingToken) -> int:
        """Return the newest step that the rank has sealed or skipped in an attempt, or -1."""
        return self._last_steps.get((token, rank), -1)

    def advance(self, rank: int, token: FencingToken, step: int) -> None:
        """Record that the rank has sealed or skipped `step`, which rules out all earlier steps that it lacks."""
        self._last_steps[token, rank] = max(step, self.last_step(rank, token))

    def report_slot(self, slot: Slot, out: EffectsBuilder) -> None:
        """Report a verified slot of the current attempt."""
        if slot.shard is not None and slot.shard.token == self._state.token and self.is_online:
            slot.reported = True
            out.actions.append(SendReport(self._with_progress(slot.shard, "memory", None)))

    def report_sealed(self, shard: ShardMetadata, out: EffectsBuilder) -> None:
        """Announce the node's first undigested shard of a step, so that an abort is known before the digests end.

        The report only carries the rank's progress. It saves work, so it need not be repeated.
        """
        is_first = self._announced is None or self._announced < shard.checkpoint
        if self.is_online and is_first and announces_steps(shard.rank, shard.world):
            self._announced, state = shard.checkpoint, self._state
            reason = "the rank passed this step without a snapshot"
            self._send_skip(
                SkipReport("", state.node, state.incarnation, shard.token, shard.rank, 0, reason, -1, ()), out
            )

    def report_skip(self, rank: int, token: FencingToken, step: int, reason: str, out: EffectsBuilder) -> None:
        """Report that the rank has no snapshot of `step`. Only its newest skip is sent."""
        if token != self._state.token:
            return
        self.advance(rank, token, step)
        known = self._skips.get(rank)
        if known is None or known.token != token or known.step <= step:
            self._skips[rank] = SkipReport(
                self.store, self._state.node, self._state.incarnation, token, rank, step, reason, -1, ()
            )
        if self.is_online:
            self._send_skip(self._skips[rank], out)

    def stored_report(self, shard: ShardMetadata, tier: TierName, location: Record) -> ShardReport:
        """Return the report of a shard that was replicated or persisted, to be passed to `send`.

        It has the current token, since the attempt may have resumed from this shard.
        """
        assert self._state.token is not None
        shard = replace(shard, token=self._state.token)
        return ShardReport(self.store, self._state.node, self._state.incarnation, shard, tier, -1, (), location)

    def send(self, messages: Iterable[ShardReport | NodeCommand], out: EffectsBuilder) -> None:
        """Send results of durable writes or replication, if online. Their owners keep them for resending."""
        for message in messages if self.is_online else ():
            if isinstance(message, ShardReport):
                out.actions.append(SendReport(self._with_progress(message.shard, message.tier, message.place)))
            else:
                out.actions.append(message)

    def expects_more_like(self, report: ShardReport) -> bool:
        """Return True if another rank of this node has yet to report the same step for the same tier.

        The coordinator cannot commit the step until then. Peer replicas are reported for all ranks at once.
        """
        state = self._state
        token = report.shard.token
        step = report.shard.step
        if token != state.token or report.tier == "peer":
            return False
        slots = [slot for table in state.tables.values() for slot in table if slot.shard and slot.shard.step == step]
        if report.tier == "durable":
            return any(slot.persisting for slot in slots)
        if state.view is not None and step in state.view.aborted:
            return False
        if any(slot.state is SlotState.SEALED and not slot.obsolete for slot in slots):
            return True
        training = (rank for rank, trainer in state.trainers.items() if trainer.token == token and not trainer.finished)
        return any(self._rank_progress(rank, token)[0] < step for rank in training)

    def _with_progress(self, shard: ShardMetadata, tier: TierName, place: Record | None) -> ShardReport:
        passed, held = self._rank_progress(shard.rank, shard.token)
        return ShardReport(self.store, self._state.node, self._state.incarnation, shard, tier, passed, held, place)

    def _send_skip(self, skip: SkipReport, out: EffectsBuilder) -> None:
        passed, held = self._rank_progress(skip.rank, skip.token)
        out.actions.append(SendSkip(replace(skip, store=self.store, passed=passed, held=held)))

    def _rank_progress(self, rank: int, token: FencingToken) -> tuple[int, tuple[int, ...]]:
        """Return the rank's newest sealed or skipped step, and the steps that it holds."""
        held = self._state.table(rank).live_steps(token)
        return max([self.last_step(rank, token), *held]), held

    # ------------------------------------------------------------ the resume checkpoint

    @property
    def has_loaded_ranks(self) -> bool:
        """True if a rank of the current attempt has loaded the resume checkpoint here."""
        return bool(self._restored)

    def record_loaded(self, rank: int, token: FencingToken, out: EffectsBuilder) -> None:
        """Record and report that a rank has loaded the resume checkpoint.

        Do nothing if the epoch has committed a step of its own.
        """
        head, view = self._state.history.head, self._state.view
        if head is None or head.token != token or head.parent is None or (view is not None and view.has_own_commit):
            return
        if self._restored.get(rank, (None, False)) == (head.parent, True):
            return
        if rank not in self._restored or self._restored[rank][0] != head.parent:
            self._restored[rank] = (head.parent, False)
            out.records.append(self._loaded_record(rank))
        if self.is_online:
            self._send_restored(rank, token, head.parent, out)

    def loaded_records(self) -> list[Record]:
        """Return journal records of the ranks that have loaded the resume checkpoint here.

        Trainers report this only once, and a node that forgot it would not replicate that checkpoint.
        """
        return [self._loaded_record(rank) for rank in sorted(self._restored)]

    def replay_loaded(self, record: Record) -> None:
        """Replay a record of `loaded_records`, unless it is from an earlier attempt or the epoch was reparented."""
        head, checkpoint = self._state.history.head, checkpoint_from_record(record["checkpoint"])
        if head is not None and (token_from_record(record["token"]), checkpoint) == (head.token, head.parent):
            assert checkpoint is not None
            self._restored[int(record["rank"])] = (checkpoint, False)

    def is_responsible_for(self, rank: int, checkpoint: CheckpointId) -> bool:
        """Return True if this node reports for the rank. It may also hold resume shards of ranks that have moved."""
        return checkpoint.epoch == self._state.history.epoch or rank in self._restored

    def local_shards(self, checkpoint: CheckpointId) -> tuple[ShardMetadata, ...]:
        """Return the verified shards of this node's ranks."""
        ranks = [rank for rank in sorted(self._state.tables) if self.is_responsible_for(rank, checkpoint)]
        slots = (self._state.find_slot(rank, checkpoint) for rank in ranks)
        return tuple(slot.shard for slot in slots if slot is not None and slot.shard is not None)

    def _loaded_record(self, rank: int) -> Record:
        assert self._state.token is not None
        checkpoint = checkpoint_record(self._restored[rank][0])
        return {"k": "loaded", "rank": rank, "token": token_record(self._state.token), "checkpoint": checkpoint}

    def _send_restored(self, rank: int, token: FencingToken, checkpoint: CheckpointId, out: EffectsBuilder) -> None:
        owners = (owner for owner in sorted(self._state.tables) if not self._state.is_redundant(owner))
        held = tuple(owner for owner in owners if self._state.find_slot(owner, checkpoint) is not None)
        out.actions.append(
            SendRestored(
                RestoreReport(self.store, self._state.node, self._state.incarnation, token, rank, checkpoint, held)
            )
        )

    # ------------------------------------------------------------ acknowledgments

    def acknowledge(self, reply: CoordinatorReply, out: EffectsBuilder) -> None:
        """Apply the coordinator's verdict on a slot, a skip or a load."""
        rank, step = reply.rank, reply.step
        if reply.tier == "memory":
            slot = self._state.table(rank).find(reply.token, step)
            if slot is None:
                return
            slot.acked = True
            if reply.verdict in (Verdict.DEAD, Verdict.QUARANTINED, Verdict.REFUSED):
                slot.obsolete = True
            if reply.verdict in (Verdict.QUARANTINED, Verdict.REFUSED) and slot.shard is not None:
                out.actions.append(DropShard(rank, slot.shard.checkpoint, reply.detail))
        else:
            pending_skip = self._skips.get(rank)
            if reply.verdict is Verdict.DEAD and pending_skip is not None and pending_skip.step <= step:
                del self._skips[rank]
            restored = self._restored.get(rank)
            if restored is not None and restored[0].step == step and reply.verdict is not Verdict.DEAD:
                self._restored[rank] = (restored[0], True)

    def reset_acks(self) -> None:
        """Mark all reports for resending."""
        for table in self._state.tables.values():
            for slot in table:
                slot.acked = False
        self._restored = {rank: (checkpoint, False) for rank, (checkpoint, _) in self._restored.items()}

    def send_unacked(self, token: FencingToken, out: EffectsBuilder) -> None:
        """Send the slots, skips and loads that the coordinator has not acknowledged."""
        for rank, table in self._state.tables.items():
            for slot in table.verified_slots():
                if not (slot.acked or slot.obsolete):
                    self.report_slot(slot, out)
            if rank in self._skips:
                self._send_skip(self._skips[rank], out)
            restored = self._restored.get(rank)
            if restored is not None and not restored[1]:
                self._send_restored(rank, token, restored[0], out)
