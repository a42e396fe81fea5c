"""The state machine of one job on one node. It manages the ranks' slots between the trainers and the coordinator.

Events come from trainers (`register`, `begin`, `seal`, `skip`, `writer_dead`), from the daemon's workers (`digested`,
`persisted`, `received`) and from the coordinator (`joined`, `apply_view`, `apply_reply`). Each returns `Effects`.

Guarantees:

- A slot is granted only if its contents are no longer needed (`SlotTable.disposition`).
- Every verified shard, skip and restore of the current attempt is reported until the coordinator acknowledges it. Each
  coordinator view is a full snapshot, so lost or late views need no special handling.
- A step that was reported as missing never reappears.
- A trainer with a stale token is granted nothing, and a slot that it may still write to is not reassigned while it is
  alive.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, Copied, Token
from baftd.checkpoint.model.metadata import (
    Answer,
    Held,
    Inventory,
    JobView,
    Ready,
    Record,
    Report,
    RestoredRank,
    ShardFacts,
    Skipped,
    Source,
    Tier,
    Verdict,
    Writer,
    checkpoint_from,
    checkpoint_record,
    copied_from,
    newer_incarnation,
    token_from,
    token_record,
)
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import (
    Digest,
    DropShard,
    FenceWriter,
    FreeSlot,
    GrantSlot,
    NodeInstruction,
    Out,
    ReceiveSlot,
    Refuse,
    RefuseGrant,
    RemoveRank,
    RemoveSlot,
    Rescue,
    SendJoin,
    SendPersistFailed,
    SendReport,
    SendRestored,
    SendSkip,
    Superseded,
    TellCadence,
    TellCommitted,
)
from baftd.checkpoint.node.durable import NodeDurableWrites
from baftd.checkpoint.node.replication import NodeReplication
from baftd.checkpoint.node.slots import DAEMON, Fate, HeaderFacts, Reason, Slot, SlotTable, rebuild_table, slot_record
from baftd.errors import RankError

__all__ = ["NodeJob"]


@dataclass
class Client:
    """The process that trains a rank on this node, after it has registered its layout."""

    writer: Writer
    token: Token
    world: int
    tree_digest: bytes
    passed: int = -1
    """The newest step that it has sealed or skipped."""
    refused: str = ""
    """The reason given with the last `RefuseGrant`; empty after a grant."""
    finished: bool = False
    """The process takes no more snapshots."""


class NodeJob:
    """The state of one job on one node. `history` mirrors the coordinator's epoch history.

    Records of kind `epoch`, `quarantine` and `highest` go to the node manifest, which survives a reboot and can rebuild
    a
    wiped coordinator. The others go to the job's journal, next to the slots. See `is_manifest_record`.
    """

    table_class: Callable[[int], SlotTable] = SlotTable
    replication_class: type[NodeReplication] = NodeReplication

    def __init__(self, job: str, node: str, incarnation: str, *, history: History | None = None) -> None:
        self.job = job
        self.node = node
        self.incarnation = incarnation
        self.history = history or History()
        self.tables: dict[int, SlotTable] = {}
        self._view: JobView | None = None
        self._away = False
        self._joined = False
        self._holds = 0
        self._clients: dict[int, Client] = {}
        self._passed: dict[tuple[Token, int], int] = {}
        self._store = ""
        self._skips: dict[int, Skipped] = {}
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
        headers: Mapping[tuple[int, int], HeaderFacts | None],
    ) -> tuple[NodeJob, Ready[NodeInstruction]]:
        """Rebuild the state after a daemon restart that preserved the slots.

        The caller must then call `writer_dead` for each writer that has exited. Until the first coordinator view
        arrives,
        nothing is freed or overwritten and only free slots are granted.

        Args:
            records: The job's journal.
            headers: The header of each existing slot file by (rank, slot), or None if it is unreadable.
        """
        self = cls(job, node, incarnation, history=history)
        out = Out()
        journal = list(records)
        for record in journal:
            if record["k"] == "copied":
                self._replication.latest = copied_from(record["copied"])
            elif record["k"] == "loaded":
                self._recall_loaded(record)
        for rank in sorted({rank for rank, _ in headers}):
            table = self.table_class(rank)
            rank_headers = {slot: header for (owner, slot), header in headers.items() if owner == rank}
            out.records += rebuild_table(table, journal, rank_headers)
            self.tables[rank] = table
            for slot in table:
                if slot.state is SlotState.SEALED and slot.shard is not None:
                    out.announce.append(Digest(rank, slot.index, slot.generation, slot.shard))
                elif slot.state is SlotState.VERIFIED:
                    slot.reported = True  # It may have been reported before the restart.
                if slot.shard is not None:
                    out.records += self.history.see_step(slot.shard.step)
        return self, out.ready()

    # ------------------------------------------------------------ queries

    @property
    def token(self) -> Token | None:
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

    def holding(self, rank: int, checkpoint: CheckpointId) -> Slot | None:
        """Return the slot that holds the rank's verified shard of a checkpoint of a known epoch, if any."""
        epoch, table = self.history.find(checkpoint.epoch), self.tables.get(rank)
        return table.content(epoch.token, checkpoint.step) if epoch is not None and table is not None else None

    def granted_to(self, writer: Writer) -> list[tuple[int, int]]:
        """Return (rank, slot) for every slot that the process may be writing to."""
        return [
            (rank, slot.index)
            for rank, table in self.tables.items()
            for slot in table
            if slot.state is SlotState.FILLING and slot.writer == writer
        ]

    def writers(self) -> set[Writer]:
        """Return the processes that may be writing to a slot. After `rebuild`, call `writer_dead` for the dead ones."""
        return {
            slot.writer
            for table in self.tables.values()
            for slot in table
            if slot.state is SlotState.FILLING and slot.writer is not None and slot.writer != DAEMON
        }

    def inventory(self) -> Inventory:
        """Return the shards and history of this node, for the coordinator or for restore planning."""
        shards = tuple(
            Held(slot.shard, Source("memory", self.node, {"rank": rank, "slot": slot.index, "gen": slot.generation}))
            for rank, table in sorted(self.tables.items())
            for slot in table.contents()
            if slot.shard is not None
        )
        return Inventory(
            self.node,
            self.incarnation,
            shards,
            self.history.epochs(),
            self.history.highest_step,
            (),
            tuple(self.history.quarantined.items()),
            self._replication.latest,
        )

    def takes_part(self, token: Token) -> bool:
        """Return True if `token` is the job's newest and ranks of that attempt have loaded or saved a shard here.

        Their processes need not be alive, or have reconnected after a daemon restart.
        """
        shards = (slot.shard for table in self.tables.values() for slot in table)
        saved = any(shard is not None and shard.token == token for shard in shards)
        return token == self.token and (saved or bool(self._restored))

    # ------------------------------------------------------------ trainer events

    def declare(
        self, rank: int, writer: Writer, token: Token, *, world: int, tree_digest: bytes, slots: Sequence[int]
    ) -> Ready[NodeInstruction]:
        """Register a trainer's layout, which uses the existing slot files `slots`. The rank's other slots are retired.

        A trainer registers again after a reconnect or a layout change. Its unused grants are then repeated.

        Raises:
            RankError: Another process with the same token has registered the rank.
        """
        out = Out()
        known = self._clients.get(rank)
        if known is not None and known.token == token and known.writer != writer:
            raise RankError(
                f"rank {rank} of job {self.job} is claimed by both {writer} and {known.writer} on node {self.node}.",
                hint="Give every process its own rank.",
            )
        if self._fenced(rank, writer, token, out):
            return out.ready()
        client = Client(writer, token, world, tree_digest, self._passed.get((token, rank), -1))
        self._clients[rank] = client
        # Registration implies that the rank has loaded. This recovers the fact if the daemon died after it was
        # reported.
        self._has_loaded(rank, token, out)
        table = self._table(rank)
        table.lay(slots)
        self._drop_unused(rank, table, writer, out)
        for slot in table:
            if slot.writer == writer and slot.state is SlotState.FILLING and slot.step is None:
                out.announce.append(GrantSlot(rank, writer, token, slot.index, slot.generation))
        if self._view is not None:
            out.announce.append(TellCadence(rank, writer, token, self._view.cadence))
            self._tell_committed(rank, client, None, out)
        return self._settle(out)

    def shed(self, rank: int, writer: Writer, keep: Collection[int]) -> Ready[NodeInstruction]:
        """Free space for a layout that does not fit: retire all of the rank's slots except `keep`.

        Retired slots are removed once their contents are not needed. The trainer must register before it fills another
        slot.
        """
        out = Out()
        table = self._table(rank)
        table.lay(keep)
        self._drop_unused(rank, table, writer, out)
        return self._settle(out)

    def make_way(self, ranks: Collection[int]) -> Ready[NodeInstruction]:
        """Free space to fetch the shards of `ranks`: retire the slots of all other ranks that have no trainer here."""
        for rank, table in self.tables.items():
            if rank not in ranks and rank not in self._clients:
                table.lay(())
        return self._settle(Out())

    def remove_free_slots(self) -> Ready[NodeInstruction]:
        """Remove all empty slots. The caller guarantees that no trainer of the job is running on this node."""
        for table in self.tables.values():
            table.lay(slot.index for slot in table if slot.state is not SlotState.FREE and not slot.retired)
        return self._settle(Out())

    def lay_slots(self, rank: int, slots: Sequence[int]) -> Ready[NodeInstruction]:
        """Add slots to the rank's current ones, either for a fetch or because they are now ready to be filled."""
        self._table(rank).lay({*slots, *(slot.index for slot in self._table(rank) if not slot.retired)})
        return self._settle(Out())

    def begin(
        self, rank: int, writer: Writer, token: Token, step: int, slot: int, generation: int
    ) -> Ready[NodeInstruction]:
        """Record that the trainer has started to fill a granted slot with the state of `step`."""
        out = Out()
        granted = self._granted(rank, writer, slot, generation)
        fenced = self._fenced(rank, writer, token, out)
        if granted is not None:
            granted.step = step  # Also for a fenced process, which may still be writing.
        elif not fenced and generation > self._generation(rank, slot):
            out.announce.append(
                Refuse(rank, writer, "begin", f"slot {slot} was not granted at generation {generation}")
            )
        if fenced:
            return out.ready()
        out.records += self.history.see_step(step)
        return self._settle(out)

    def seal(
        self, rank: int, writer: Writer, shard: ShardFacts, slot: int, generation: int, *, digested: bool
    ) -> Ready[NodeInstruction]:
        """Record that a slot holds a complete snapshot and that the trainer's mutation checks passed.

        If `digested` is False, `shard` has no digests yet and the daemon is asked to compute them.
        """
        out = Out()
        granted = self._granted(rank, writer, slot, generation)
        if self._fenced(rank, writer, shard.token, out):
            if granted is not None:  # By sealing, the fenced process confirms that it has stopped writing.
                self._clear(rank, granted, out)
            return self._settle(out)
        if granted is None:
            if generation > self._generation(rank, slot):
                out.announce.append(
                    Refuse(rank, writer, "seal", f"slot {slot} was not granted at generation {generation}")
                )
            return out.ready()
        trainer = self._clients.get(rank)
        if trainer is None or trainer.token != shard.token:
            out.announce.append(Refuse(rank, writer, "declare", f"rank {rank} has not registered its layout"))
            return out.ready()
        problem = self._unfit(trainer, shard, rank)
        if problem:
            self._clear(rank, granted, out)
            out.announce.append(DropShard(rank, shard.checkpoint, problem))
            return self._settle(out)
        granted.state, granted.shard, granted.step = SlotState.SEALED, shard, shard.step
        self._pass(rank, shard.token, shard.step)
        out.records += self.history.see_step(shard.step)
        if digested:
            self._verify(rank, granted, shard, out)
        else:
            out.announce.append(Digest(rank, granted.index, granted.generation, shard))
        return self._settle(out)

    def _unfit(self, client: Client, shard: ShardFacts, rank: int) -> str:
        """Return the reason why a sealed shard must be dropped, or an empty string if it is valid."""
        if shard.rank != rank or shard.world != client.world:
            return f"expected a shard of rank {rank} of {client.world}, got rank {shard.rank} of {shard.world}"
        if shard.tree_digest != client.tree_digest:
            return "its layout differs from the registered layout"
        if shard.step in self._table(rank).held(shard.token):
            return "the rank already has a snapshot of this step"
        if shard.step <= client.passed:
            return f"the rank has already passed step {client.passed}"
        return ""

    def digested(self, rank: int, slot: int, generation: int, shard: ShardFacts) -> Ready[NodeInstruction]:
        """Record the digests computed for a sealed slot. If its header has a root digest, the two must match."""
        out = Out()
        sealed = self._sealed(rank, slot, generation)
        if sealed is None or sealed.shard is None:
            return out.ready()
        if any(sealed.shard.root_digest) and sealed.shard.root_digest != shard.root_digest:
            return self.digest_failed(rank, slot, generation, "its contents do not match the digest in its header")
        self._verify(rank, sealed, shard, out)
        return self._settle(out)

    def digest_failed(self, rank: int, slot: int, generation: int, reason: str) -> Ready[NodeInstruction]:
        """Drop a sealed slot that failed verification and report its step as skipped."""
        out = Out()
        sealed = self._sealed(rank, slot, generation)
        if sealed is not None and sealed.shard is not None:
            shard = sealed.shard
            out.announce.append(DropShard(rank, shard.checkpoint, reason))
            self._clear(rank, sealed, out)
            self._skip(rank, shard.token, shard.step, reason, out)
        return self._settle(out)

    def skip(
        self,
        rank: int,
        writer: Writer,
        token: Token,
        step: int,
        reason: str,
        slot: int | None = None,
        generation: int = 0,
    ) -> Ready[NodeInstruction]:
        """Record that the rank skipped `step`. `slot` and `generation` are set if it had started to fill a slot."""
        out = Out()
        granted = self._granted(rank, writer, slot, generation) if slot is not None else None
        if granted is not None:
            self._clear(rank, granted, out)
        if not self._fenced(rank, writer, token, out) and step not in self._table(rank).held(token):
            out.records += self.history.see_step(step)
            self._skip(rank, token, step, reason, out)
        return self._settle(out)

    def give_up(self, rank: int, writer: Writer, slot: int, generation: int) -> Ready[NodeInstruction]:
        """Free a slot that the trainer has stopped filling. No skip is reported, because its step number is not
        trusted.
        """
        out = Out()
        granted = self._granted(rank, writer, slot, generation)
        if granted is not None:
            self._clear(rank, granted, out)
        return self._settle(out)

    def finish(self, rank: int, writer: Writer) -> Ready[NodeInstruction]:
        """Revoke the unused grant of a process that takes no more snapshots, and stop granting it slots."""
        out = Out()
        trainer = self._clients.get(rank)
        if trainer is not None and trainer.writer == writer:
            trainer.finished = True
        for slot in self.tables.get(rank) or ():
            if slot.state is SlotState.FILLING and slot.writer == writer and slot.step is None:
                self._clear(rank, slot, out)
        return self._settle(out)

    def writer_dead(
        self, writer: Writer, headers: Mapping[tuple[int, int], HeaderFacts | None]
    ) -> Ready[NodeInstruction]:
        """Handle the exit of a trainer.

        A slot that it sealed but did not report is verified as usual. A slot that it was filling is dropped, unless it
        holds
        all data that is unique to the rank. In that case it can be completed from replicas (`SalvageSlot`).

        Args:
            headers: The header of each slot in `granted_to(writer)`, read after the process exited.
        """
        out = Out()
        for rank, slot in self.granted_to(writer):
            granted = self.tables[rank].slots[slot]
            header = headers.get((rank, slot))
            shard = header.shard if header is not None else None
            is_current = (
                header is not None
                and shard is not None
                and header.generation == granted.generation
                and shard.token == self.token
                and shard.rank == rank
                and shard.step not in self._table(rank).held(shard.token)
                and shard.step > self._passed.get((shard.token, rank), -1)
            )
            if not is_current or header is None or shard is None:
                self._clear(rank, granted, out)
            elif header.state in (SlotState.SEALED, SlotState.VERIFIED):
                granted.state, granted.shard, granted.step = SlotState.SEALED, shard, shard.step
                self._pass(rank, shard.token, shard.step)
                out.announce.append(Digest(rank, slot, granted.generation, shard))
            elif header.marked:
                granted.writer, granted.left_by, granted.step = DAEMON, writer, shard.step
                out.announce.append(Rescue(rank, slot, granted.generation, shard, header.copied))
            else:
                self._clear(rank, granted, out)
        for rank in [rank for rank, trainer in self._clients.items() if trainer.writer == writer]:
            del self._clients[rank]
        return self._settle(out)

    def rescued(self, rank: int, slot: int, generation: int, shard: ShardFacts) -> Ready[NodeInstruction]:
        """Accept a dead rank's slot that was completed from replicas and verified. It is then an ordinary shard."""
        out = Out()
        granted = self._granted(rank, DAEMON, slot, generation)
        if granted is not None:
            if shard.token == self.token and shard.step > self._passed.get((shard.token, rank), -1):
                granted.state, granted.shard, granted.step, granted.left_by = SlotState.SEALED, shard, shard.step, None
                self._pass(rank, shard.token, shard.step)
                self._verify(rank, granted, shard, out)
            else:
                self._clear(rank, granted, out)
        return self._settle(out)

    # ------------------------------------------------------------ restore

    def hold(self) -> None:
        """Stop freeing and overwriting slots until `release`, while a restore is planned from this node's inventory.

        Otherwise a commit could supersede the selected step before the new epoch pins it. That commit can come from a
        previous
        attempt that is still running, or from a sealed slot that a restarted daemon has just verified.
        """
        self._holds += 1

    def release(self) -> Ready[NodeInstruction]:
        """End a `hold`, then free and grant slots as usual."""
        self._holds -= 1
        return self._settle(Out())

    @property
    def planning(self) -> bool:
        """True while a restore is being planned."""
        return self._holds > 0

    def receive(
        self, rank: int, fitting: Collection[int] | None = None, *, made: Collection[int] = ()
    ) -> Ready[NodeInstruction]:
        """Request a slot for a shard to be fetched. The result is `ReceiveSlot`, or `RefuseGrant` addressed to
        `DAEMON`.

        Args:
            rank: The rank that saved the shard. It need not exist in the current attempt.
            fitting: The indices of the slots that are large enough, or None if all are.
            created: Slots that were just created for this fetch.
        """
        out = Out()
        table = self._table(rank)
        if made:
            table.lay({*made, *(slot.index for slot in table if not slot.retired)})
        slot = self._choose(table, fitting)
        if self.token is None:
            return out.ready()
        if slot is None:
            out.announce.append(RefuseGrant(rank, DAEMON, self.token, self._why_none(rank)))
            return out.ready()
        self._grant(rank, slot, DAEMON, self.token, out)
        out.announce.append(ReceiveSlot(rank, slot.index, slot.generation))
        return out.ready()

    def received(self, rank: int, slot: int, generation: int, shard: ShardFacts) -> Ready[NodeInstruction]:
        """Accept a fetched and verified shard. It is dropped unless it belongs to the current epoch's resume
        checkpoint.
        """
        out = Out()
        granted = self._granted(rank, DAEMON, slot, generation)
        if granted is not None:
            view = self._view
            if view is None or shard.checkpoint != view.restored or not self.history.on_line(shard.token, shard.step):
                self._clear(rank, granted, out)
                out.announce.append(DropShard(rank, shard.checkpoint, "the job no longer resumes from this checkpoint"))
            else:
                granted.step = shard.step
                granted.reported = granted.answered = True
                self._make_verified(rank, granted, shard, out)
        return self._settle(out)

    def receive_failed(self, rank: int, slot: int, generation: int) -> Ready[NodeInstruction]:
        """Free a slot after a failed fetch or salvage."""
        out = Out()
        granted = self._granted(rank, DAEMON, slot, generation)
        if granted is not None:
            self._clear(rank, granted, out)
        return self._settle(out)

    def damaged(self, rank: int, checkpoint: CheckpointId, reason: str) -> Ready[NodeInstruction]:
        """Drop a verified shard whose bytes no longer match their digest.

        The caller must also call the coordinator's `source_failed`, so that no restore plan uses the shard.
        """
        out = Out()
        slot = self.holding(rank, checkpoint)
        if slot is not None and not slot.persisting and not slot.sending:
            self._clear(rank, slot, out)
            out.announce.append(DropShard(rank, checkpoint, reason))
        return self._settle(out)

    def restored(self, rank: int, token: Token) -> Ready[NodeInstruction]:
        """Record that the rank's trainer has loaded the resume checkpoint from this node's slots."""
        out = Out()
        self._has_loaded(rank, token, out)
        return out.ready()

    def loaded_records(self) -> list[Record]:
        """Return journal records of the ranks that have loaded the resume checkpoint here.

        Trainers report this only once, and a node that forgot it would not replicate that checkpoint.
        """
        return [self._loaded_record(rank) for rank in sorted(self._restored)]

    def _loaded_record(self, rank: int) -> Record:
        assert self.token is not None
        checkpoint = checkpoint_record(self._restored[rank][0])
        return {"k": "loaded", "rank": rank, "token": token_record(self.token), "checkpoint": checkpoint}

    def _recall_loaded(self, record: Record) -> None:
        """Replay a record of `loaded_records`, unless it is from an earlier attempt or the epoch was reparented."""
        head, checkpoint = self.history.head, checkpoint_from(record["checkpoint"])
        if head is not None and (token_from(record["token"]), checkpoint) == (head.token, head.parent):
            assert checkpoint is not None
            self._restored[int(record["rank"])] = (checkpoint, False)

    # ------------------------------------------------------------ rollback undo

    def undo_slots(self, rank: int) -> set[int]:
        """Return the rank's slots that are kept only so that a rollback can be undone."""
        table = self.tables.get(rank)
        if table is None:
            return set()
        return {slot.index for slot in table if table.reason(slot, self.history, self._view) is Reason.UNDO}

    def drop_undo(self) -> Ready[NodeInstruction]:
        """Free the undo slots of all ranks because the new branch needs their memory."""
        out = Out()
        for rank, table in self.tables.items():
            for index in sorted(self.undo_slots(rank)) if not self._holds else ():
                table.slots[index].retired |= rank not in self._clients
                self._clear(rank, table.slots[index], out)
        return self._settle(out)

    def _keep_for_undo(self, newest: CheckpointId | None, out: Out) -> None:
        """Mark the previous epoch's newest checkpoint if the current epoch has abandoned it.

        One checkpoint is marked at a time: after consecutive rollbacks, the one that was trained last.
        """
        if newest is None or not self.history.is_abandoned(newest):
            return
        verified = [
            (rank, slot, slot.shard.checkpoint)
            for rank, table in self.tables.items()
            for slot in table.contents()
            if slot.shard is not None
        ]
        keep = max([newest, *(checkpoint for _, slot, checkpoint in verified if slot.undo)])
        for rank, slot, checkpoint in verified:
            if slot.undo != (checkpoint == keep):
                slot.undo = checkpoint == keep
                out.records.append(slot_record("verified", rank, slot))

    # ------------------------------------------------------------ coordinator events

    def joined(self, view: JobView) -> Ready[NodeInstruction]:
        """Handle a successful join or rejoin, and send everything that is unacknowledged."""
        out = Out()
        self._away = False
        self._take_view(view, out)
        epoch = view.token.epoch if view.token is not None else 0
        # Ignore a late reply from a replaced coordinator, or from one that does not know our newest epoch yet.
        if view.store == self._store and epoch >= self.history.epoch:
            self._joined = True
            self._forget_answers()  # Late acknowledgments predate the loss of this node's lease.
            self._send_owed(out)
        return self._settle(out)

    def not_joined(self) -> Ready[NodeInstruction]:
        """Rejoin because the coordinator does not know this node, or no longer does."""
        out = Out()
        self._joined = False
        self._forget_answers()  # The coordinator has withdrawn this node's shards.
        out.announce.append(SendJoin(self.inventory()))
        return out.ready()

    def away(self) -> Ready[NodeInstruction]:
        """Record that the coordinator is unreachable. Training continues in the slots that may be overwritten."""
        self._away = True
        return self._settle(Out())

    def resend(self) -> Ready[NodeInstruction]:
        """Resend everything that is unacknowledged. Called on a timer and when the coordinator is reachable again."""
        out = Out()
        self._away = False
        if not self._joined:
            out.announce.append(SendJoin(self.inventory()))
        else:
            self._send_owed(out)
        return out.ready()

    def take_view(self, view: JobView) -> Ready[NodeInstruction]:
        """Apply a view that the coordinator has published."""
        out = Out()
        return self._settle(out) if self._take_view(view, out) else out.ready()

    def take_answer(self, answer: Answer) -> Ready[NodeInstruction]:
        """Apply the coordinator's reply to a `ShardReport`, `SkipReport` or `RestoreReport`."""
        out = Out()
        if answer.node != self.node or answer.incarnation != self.incarnation:
            return out.ready()
        if answer.verdict is Verdict.STALE_NODE:
            out.announce.append(Superseded(self.incarnation))
            return out.ready()
        changed = self._take_view(answer.view, out)
        if answer.view.store == self._store:  # The verdict of a replaced coordinator is meaningless.
            if answer.verdict is Verdict.UNKNOWN:
                self._forget_answers()
                self._join(out)
            elif answer.token == self.token:
                self._mark(answer, out)
                changed = changed or answer.verdict is not Verdict.PENDING
        return self._settle(out) if changed else out.ready()

    def _mark(self, answer: Answer, out: Out) -> None:
        rank, step = answer.rank, answer.step
        if answer.tier == "memory":
            slot = self._table(rank).content(answer.token, step)
            if slot is None:
                return
            slot.answered = True
            if answer.verdict in (Verdict.DEAD, Verdict.QUARANTINED, Verdict.REFUSED):
                slot.dead = True
            if answer.verdict in (Verdict.QUARANTINED, Verdict.REFUSED) and slot.shard is not None:
                out.announce.append(DropShard(rank, slot.shard.checkpoint, answer.detail))
        elif answer.tier == "durable":
            self._durable.acknowledge(rank, step)
        elif answer.tier == "peer":
            self._replication.acknowledge(rank, step)
        else:
            pending_skip = self._skips.get(rank)
            if answer.verdict is Verdict.DEAD and pending_skip is not None and pending_skip.step <= step:
                del self._skips[rank]
            restored = self._restored.get(rank)
            if restored is not None and restored[0].step == step and answer.verdict is not Verdict.DEAD:
                self._restored[rank] = (restored[0], True)

    def _take_view(self, view: JobView, out: Out) -> bool:
        """Apply a view. Return False if it is stale and was ignored."""
        if self._store and view.store != self._store:
            if not newer_incarnation(view.store, self._store):
                return False
            self._forget_answers()
            self._join(out)
        elif self._view is not None and view.version <= self._view.version and view.store == self._view.store:
            return False
        self._store = view.store
        epoch = view.token.epoch if view.token is not None else 0
        if epoch < self.history.epoch:  # The coordinator was wiped and knows less than this node.
            self._join(out)
            return False
        self._replication.mark_in_doubt(self._view, view)
        previous, old_token = self._view, self.token
        out.records += self.history.adopt(view.line)
        for checkpoint in view.quarantined:
            out.records += self.history.quarantine(checkpoint, "by the coordinator")
        if view.committed is not None:  # Even on a node without ranks: all other nodes that know the step may be lost.
            out.records += self.history.see_step(view.committed.step)
        self._replication.learn(view.copied, out)
        view = self._view = self._replication.merge_into(view)
        if self.token != old_token:
            self._change_token(out)
            if previous is not None:
                self._keep_for_undo(previous.last_finite or previous.committed, out)
        self._take_persist(view, out)
        self._take_copying(view, out)
        self._replication.replicate_aux_state(view, self._shards_of, out)
        for rank, trainer in self._clients.items():
            self._tell_committed(rank, trainer, previous, out)
            if previous is None or previous.cadence != view.cadence:
                out.announce.append(TellCadence(rank, trainer.writer, trainer.token, view.cadence))
        return True

    def _forget_answers(self) -> None:
        for table in self.tables.values():
            for slot in table:
                slot.answered = False
        self._durable.reset_acks()
        self._replication.reset_acks()
        self._restored = {rank: (checkpoint, False) for rank, (checkpoint, _) in self._restored.items()}

    def _join(self, out: Out) -> None:
        if self._joined:
            self._joined = False
            out.announce.append(SendJoin(self.inventory()))

    def _change_token(self, out: Out) -> None:
        token = self.token
        for rank in [rank for rank, trainer in self._clients.items() if trainer.token != token]:
            trainer = self._clients.pop(rank)
            out.announce.append(FenceWriter(rank, trainer.writer, self._fence_reason()))
        self._passed = {key: step for key, step in self._passed.items() if key[0] == token}
        self._skips.clear()
        self._durable.clear()
        self._restored.clear()

    def _tell_committed(self, rank: int, client: Client, before: JobView | None, out: Out) -> None:
        view = self._view
        if view is None:
            return
        commits: tuple[tuple[Tier, CheckpointId | None, CheckpointId | None], ...] = (
            ("memory", view.committed, before.committed if before else None),
            ("peer", view.peer, before.peer if before else None),
            ("durable", view.durable, before.durable if before else None),
        )
        for tier, current, earlier in commits:
            if current is not None and current != earlier and current.epoch == client.token.epoch:
                out.announce.append(TellCommitted(rank, client.writer, client.token, current.step, tier))

    # ------------------------------------------------------------ reports to the coordinator

    def _verify(self, rank: int, slot: Slot, shard: ShardFacts, out: Out) -> None:
        self._make_verified(rank, slot, shard, out)
        if shard.token == self.token and self._online:
            self._report(rank, slot, out)
        if self._view is not None:
            self._take_persist(self._view, out)

    def _skip(self, rank: int, token: Token, step: int, reason: str, out: Out) -> None:
        if token != self.token:
            return
        self._pass(rank, token, step)
        known = self._skips.get(rank)
        if known is None or known.token != token or known.step <= step:
            self._skips[rank] = Skipped(self._store, self.node, self.incarnation, token, rank, step, reason, -1, ())
        if self._online:
            out.announce.append(SendSkip(self._fill_skip(self._skips[rank])))

    def _report(self, rank: int, slot: Slot, out: Out) -> None:
        assert slot.shard is not None
        slot.reported = True
        out.announce.append(
            SendReport(
                self._fill_report(Report(self._store, self.node, self.incarnation, slot.shard, "memory", -1, ()))
            )
        )

    def _fill_report(self, report: Report) -> Report:
        """Return the report with the current store and the rank's current progress."""
        passed, held = self._standing(report.shard.rank, report.shard.token)
        return Report(
            self._store, report.node, report.incarnation, report.shard, report.tier, passed, held, report.place
        )

    def _fill_skip(self, skip: Skipped) -> Skipped:
        passed, held = self._standing(skip.rank, skip.token)
        return Skipped(
            self._store, skip.node, skip.incarnation, skip.token, skip.rank, skip.step, skip.reason, passed, held
        )

    def _send_owed(self, out: Out) -> None:
        token = self.token
        if token is None:
            return
        for rank, table in self.tables.items():
            for slot in table.contents():
                if slot.shard is not None and slot.shard.token == token and not (slot.answered or slot.dead):
                    self._report(rank, slot, out)
            skip = self._skips.get(rank)
            if skip is not None:
                out.announce.append(SendSkip(self._fill_skip(skip)))
            restored = self._restored.get(rank)
            if restored is not None and not restored[1]:
                self._send_restored(rank, token, restored[0], out)
        self._send_all(self._durable.unacked(token), out)
        self._owe_copies(out)

    def _send_all(self, messages: Iterable[Report | NodeInstruction], out: Out) -> None:
        for message in messages:
            out.announce.append(SendReport(self._fill_report(message)) if isinstance(message, Report) else message)

    def _has_loaded(self, rank: int, token: Token, out: Out) -> None:
        """Record and report that a rank has loaded the resume checkpoint, unless the epoch has committed its own
        step.
        """
        head, view = self.history.head, self._view
        if head is None or head.token != token or head.parent is None or (view is not None and view.begun):
            return
        if self._restored.get(rank, (None, False)) == (head.parent, True):
            return
        if rank not in self._restored or self._restored[rank][0] != head.parent:
            self._restored[rank] = (head.parent, False)
            out.records.append(self._loaded_record(rank))
        if self._online:
            self._send_restored(rank, token, head.parent, out)

    def _send_restored(self, rank: int, token: Token, checkpoint: CheckpointId, out: Out) -> None:
        held = tuple(sorted(owner for owner in self.tables if self.holding(owner, checkpoint) is not None))
        out.announce.append(
            SendRestored(RestoredRank(self._store, self.node, self.incarnation, token, rank, checkpoint, held))
        )

    # ------------------------------------------------------------ peer replication

    def send(self, rank: int, checkpoint: CheckpointId, *, preemptible: bool = False) -> Slot | None:
        """Pin and return the slot with the rank's verified shard, if any, until the matching call of `sent`.

        A `preemptible` pin does not keep a superseded step from being overwritten when the trainer has no other slot.
        The receiver then finds a digest mismatch and discards the transfer.
        """
        slot = self.holding(rank, checkpoint)
        if slot is not None:
            slot.sending += 1
            slot.preemptible += preemptible
        return slot

    def sent(self, rank: int, slot: int, generation: int, *, preemptible: bool = False) -> Ready[NodeInstruction]:
        """Release the hold that `send` took, whether or not the transfer succeeded."""
        table = self.tables.get(rank)
        source = table.slots.get(slot) if table is not None else None
        if source is not None and source.generation == generation and source.sending:
            source.sending -= 1
            source.preemptible -= preemptible
        return self._settle(Out())

    @property
    def newest_copied(self) -> Copied | None:
        """The newest replicated checkpoint in the lineage. Known even before the first coordinator view arrives."""
        return self.history.valid_copied(self._replication.latest)

    def hear_copied(self, copied: Copied | None) -> Ready[NodeInstruction]:
        """Learn the last replicated checkpoint from another node of the same attempt.

        A replica holder's view may lag behind the sender's, and it would then overwrite a replica that is still needed.
        """
        out = Out()
        if not self._replication.learn(copied, out) or self._view is None:
            return out.ready()
        self._view = self._replication.merge_into(self._view)
        return self._settle(out)

    def copied_record(self) -> Record:
        """Return the journal record of the last replicated checkpoint. A wiped coordinator relearns it from the
        nodes.
        """
        return self._replication.record()

    def copy_light(self, every: int) -> Ready[NodeInstruction]:
        """Replicate the auxiliary state of each snapshot whose number is a multiple of `every`.

        0 disables it until the next attempt, which starts at 1. Use powers of two, so that nodes with different values
        still
        have all steps of the slower node in common.
        """
        self._replication.set_aux_interval(every)
        return self._settle(Out())

    def copied(self, rank: int, checkpoint: CheckpointId, place: Record) -> Ready[NodeInstruction]:
        """Report that the replicas of the rank's shard are verified. `location` says where they are stored."""
        out = Out()
        slot = self.holding(rank, checkpoint)
        token = self.token
        if (
            checkpoint == self._replication.in_progress
            and slot is not None
            and slot.shard is not None
            and token is not None
        ):
            # Report under the current token: the attempt may have resumed from this shard.
            shard = replace(slot.shard, token=token)
            self._replication.add_report(Report(self._store, self.node, self.incarnation, shard, "peer", -1, (), place))
            self._owe_copies(out)
        return out.ready()

    def copy_failed(
        self, rank: int, checkpoint: CheckpointId, reason: str, pause: float = 0.0
    ) -> Ready[NodeInstruction]:
        """Report that the rank's shard could not be replicated. No other step is tried for `pause` seconds."""
        out = Out()
        if checkpoint == self._replication.in_progress:
            self._fail_copies(rank, reason, out, pause)
        return out.ready()

    def _take_copying(self, view: JobView, out: Out) -> None:
        """Start or stop replication as the view requests, and report a failure if a local shard is missing."""
        self._replication.apply_view(view, self._shards_of, out)
        wanted = view.copying
        if wanted is None or self._replication.failure is not None:
            return
        # Check on every view, because a trainer may have reconnected to a restarted daemon in the meantime.
        for rank, trainer in self._clients.items():
            if trainer.token == view.token and self.holding(rank, wanted) is None:
                self._fail_copies(rank, f"node {self.node} has no verified shard of this step", out)
                return

    def _answers_for(self, rank: int, checkpoint: CheckpointId) -> bool:
        """Return True if this node reports for the rank. It may also hold resume shards of ranks that have moved."""
        return checkpoint.epoch == self.history.epoch or rank in self._restored

    def _shards_of(self, checkpoint: CheckpointId) -> tuple[ShardFacts, ...]:
        """Return the verified shards of this node's ranks."""
        ranks = [rank for rank in sorted(self.tables) if self._answers_for(rank, checkpoint)]
        slots = (self.holding(rank, checkpoint) for rank in ranks)
        return tuple(slot.shard for slot in slots if slot is not None and slot.shard is not None)

    def _fail_copies(self, rank: int, reason: str, out: Out, pause: float = 0.0) -> None:
        self._replication.failure = (rank, reason, pause)
        self._owe_copies(out)

    def _owe_copies(self, out: Out) -> None:
        """Send the replication results that are unacknowledged."""
        if self._online and self.token is not None:
            self._send_all(self._replication.unacked(self.token), out)

    # ------------------------------------------------------------ durable tier

    def persisted(self, rank: int, checkpoint: CheckpointId, place: Record) -> Ready[NodeInstruction]:
        """Report that the durable write of the rank's shard is complete. `location` is the storage layer's record."""
        out = Out()
        shard = self._durable.end_write(rank, checkpoint)
        if shard is not None and self._wants(checkpoint) and self.token is not None:
            # Report under the current token: the attempt may have resumed from this shard.
            shard = replace(shard, token=self.token)
            report = Report(self._store, self.node, self.incarnation, shard, "durable", -1, (), place)
            self._durable.add_report(report)
            if self._online:
                out.announce.append(SendReport(self._fill_report(report)))
        return self._settle(out)

    def persist_failed(self, rank: int, checkpoint: CheckpointId, reason: str) -> Ready[NodeInstruction]:
        """Handle a durable write that failed or was stopped by `CancelPersist`."""
        out = Out()
        if self._durable.end_write(rank, checkpoint) is not None and self._wants(checkpoint):
            self._fail_durable(rank, checkpoint.step, reason, out)
        return self._settle(out)

    def _take_persist(self, view: JobView, out: Out) -> None:
        self._durable.apply_view(view, self._answers_for, out)
        token, wanted = view.token, set(view.persist)
        if token is None:
            return
        for rank, trainer in self._clients.items():
            for step in wanted:
                if trainer.token != token or self._durable.has_result(rank, step):
                    continue
                # `SlotTable.live_steps` would miss a step that is superseded in memory but still held by its durable
                # write.
                checkpoint = view.line[0].at(step)
                if not any(s.shard is not None and s.shard.checkpoint == checkpoint for s in self._table(rank)):
                    self._fail_durable(rank, step, f"node {self.node} has no verified shard of this step", out)

    def _wants(self, checkpoint: CheckpointId) -> bool:
        return self._view is not None and checkpoint in self._view.persisting

    def _fail_durable(self, rank: int, step: int, reason: str, out: Out) -> None:
        self._durable.add_failure(rank, step, reason)
        if self._online and self.token is not None:
            out.announce.append(SendPersistFailed(self.token, step, rank, reason))

    # ------------------------------------------------------------ slot allocation

    @property
    def _online(self) -> bool:
        return self._joined and not self._away

    def _table(self, rank: int) -> SlotTable:
        return self.tables.setdefault(rank, self.table_class(rank))

    def _generation(self, rank: int, slot: int) -> int:
        table = self.tables.get(rank)
        found = table.slots.get(slot) if table else None
        return found.generation if found else -1

    def _granted(self, rank: int, writer: Writer, slot: int | None, generation: int) -> Slot | None:
        """Return the slot if it is still granted to this writer under this generation."""
        table = self.tables.get(rank)
        found = table.slots.get(slot) if table is not None and slot is not None else None
        if found is None or found.state is not SlotState.FILLING:
            return None
        return found if found.generation == generation and found.writer == writer else None

    def _sealed(self, rank: int, slot: int, generation: int) -> Slot | None:
        table = self.tables.get(rank)
        found = table.slots.get(slot) if table is not None else None
        if found is None or found.state is not SlotState.SEALED:
            return None
        return found if found.generation == generation else None

    def _fence_reason(self) -> str:
        token = self.token
        return f"job {self.job} is now running as epoch {token.epoch}" if token else f"job {self.job} is not known"

    def _fenced(self, rank: int, writer: Writer, token: Token, out: Out) -> bool:
        """Return True, and fence or reject the writer, if its token is not the current one."""
        if token == self.token:
            return False
        if token.epoch > self.history.epoch:
            out.announce.append(Refuse(rank, writer, "token", f"epoch {token.epoch} is not known on node {self.node}"))
            return True
        out.announce.append(FenceWriter(rank, writer, self._fence_reason()))
        return True

    def _pass(self, rank: int, token: Token, step: int) -> None:
        last_step = self._passed[(token, rank)] = max(step, self._passed.get((token, rank), -1))
        trainer = self._clients.get(rank)
        if trainer is not None and trainer.token == token:
            trainer.passed = last_step

    def _standing(self, rank: int, token: Token) -> tuple[int, tuple[int, ...]]:
        """Return the rank's newest sealed or skipped step, and the steps that it holds."""
        held = self._table(rank).held(token)
        return max([self._passed.get((token, rank), -1), *held]), held

    def _make_verified(self, rank: int, slot: Slot, shard: ShardFacts, out: Out) -> None:
        slot.state, slot.shard, slot.writer = SlotState.VERIFIED, shard, None
        out.records.append(slot_record("verified", rank, slot))

    def _settle(self, out: Out) -> Ready[NodeInstruction]:
        """Free the slots that are no longer needed and grant the next ones."""
        history, view, verified, empty = self.history, self._view, SlotState.VERIFIED, SlotState.FREE
        for rank, table in self.tables.items():
            rank_is_gone = self._is_beyond(rank) or self._is_elsewhere(rank)
            for slot in list(table.slots.values()):
                slot.retired = slot.retired or rank_is_gone
                if slot.state is verified and slot.shard is not None and view is not None:
                    if not slot.dead and table.judge(slot.shard, slot, history, view).fate is Fate.FREE:
                        slot.dead = True
                    if not self._holds and self._may_go(table, slot, view):
                        self._clear(rank, slot, out)
                if slot.retired and slot.state is empty:
                    table.remove(slot.index)
                    out.announce.append(RemoveSlot(rank, slot.index))
            if rank_is_gone and not table.slots and not table.gone:
                table.gone = True
                out.announce.append(RemoveRank(rank))
        for rank, trainer in self._clients.items():
            self._offer(rank, trainer, out)
        return out.ready()

    def _is_beyond(self, rank: int) -> bool:
        """Return True if the rank no longer exists because the world size shrank.

        Its slots are no longer granted, and are removed once their contents are not needed.
        """
        head, view = self.history.head, self._view
        return (
            head is not None
            and view is not None
            and view.token == head.token
            and rank >= head.world
            and rank not in self._clients
        )

    def _is_elsewhere(self, rank: int) -> bool:
        """Return True if the rank now runs on another node: this attempt has committed a step, but has no slot here.

        A local trainer that has not yet reconnected to a restarted daemon does have such a slot.
        """
        view, token = self._view, self.token
        if view is None or view.token != token or view.committed is None or rank in self._clients:
            return False
        return view.committed.epoch == self.history.epoch and not any(
            (slot.token if slot.shard is None else slot.shard.token) == token for slot in self.tables[rank]
        )

    def _may_go(self, table: SlotTable, slot: Slot, view: JobView) -> bool:
        """Return True if a verified slot can be freed.

        Abandoned contents are normally kept until the slot is needed, but not in a retired slot: the new layout needs
        its memory.
        """
        reason = table.reason(slot, self.history, view)
        return (slot.dead and reason.fate is Fate.FREE) or (slot.retired and reason is Reason.LEFT)

    def _offer(self, rank: int, client: Client, out: Out) -> None:
        """Grant the trainer its next slot.

        While another slot is being filled, grant only one that is free or kept only for auxiliary-state replicas,
        because
        overwriting any other slot would cost a snapshot.
        """
        if client.finished or client.token != self.token or (self._view is not None and self._view.finished):
            return
        table = self._table(rank)
        granted = [s for s in table if s.state is SlotState.FILLING and s.writer == client.writer]
        if any(slot.step is None for slot in granted):
            return
        slot = self._choose(table)
        spare = (Reason.EMPTY, Reason.LIGHT)
        if slot is not None and granted and table.reason(slot, self.history, self._view) not in spare:
            return
        if slot is not None:
            self._grant(rank, slot, client.writer, client.token, out)
            out.announce.append(GrantSlot(rank, client.writer, client.token, slot.index, slot.generation))
            client.refused = ""
        elif not granted:
            reason = self._why_none(rank)
            if reason != client.refused:
                client.refused = reason
                out.announce.append(RefuseGrant(rank, client.writer, client.token, reason))

    def _choose(self, table: SlotTable, fitting: Collection[int] | None = None) -> Slot | None:
        slot = table.choose(self.history, self._view, fitting)
        return None if slot is not None and self._holds and slot.state is not SlotState.FREE else slot

    def _why_none(self, rank: int) -> str:
        table = self._table(rank)
        usable = [slot for slot in table if not slot.retired]
        if not usable:
            return f"rank {rank} has no slots on node {self.node}"
        reasons = [f"slot {slot.index}: {table.why(slot, self.history, self._view)}" for slot in usable]
        prefix = "the coordinator is unreachable; " if not self._online else ""
        prefix += "a restore is being planned; " if self._holds else ""
        return f"{prefix}no slot of rank {rank} is free: {'; '.join(reasons)}"

    def _grant(self, rank: int, slot: Slot, writer: Writer, token: Token, out: Out) -> None:
        if slot.state is not SlotState.FREE:
            self._clear(rank, slot, out)
        slot.generation += 1
        slot.state, slot.writer, slot.token = SlotState.FILLING, writer, token
        out.records.append(slot_record("grant", rank, slot))

    def _drop_unused(self, rank: int, table: SlotTable, writer: Writer, out: Out) -> None:
        """Free the writer's grants in retired slots. A trainer that changes its layout is not filling any slot."""
        for slot in table:
            if slot.writer == writer and slot.state is SlotState.FILLING and slot.retired:
                self._clear(rank, slot, out)

    def _clear(self, rank: int, slot: Slot, out: Out) -> None:
        slot.clear()
        out.records.append(slot_record("free", rank, slot))
        out.announce.append(FreeSlot(rank, slot.index, slot.generation))
