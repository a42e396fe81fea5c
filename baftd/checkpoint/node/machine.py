"""One job on one node: what becomes of its ranks' slots between training processes and the coordinator.

Events come from training processes (`declare`, `begin`, `seal`, `skip`, `writer_dead`), from the daemon's own workers
(`digested`, `persisted`, `received`) and from the coordinator (`joined`, `view`, `answer`). Each returns a `Ready`.

Kept promises: a slot is granted only when nothing in it can be wanted (`SlotTable.fate`); every verified shard of the
job's token is reported until it is answered; a step that was said to be gone never comes back; a process of an older
token gets nothing, and a slot it may still write to is given to nobody else for as long as it lives.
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
    """The process that trains a rank here, once it has declared its layout."""

    writer: Writer
    token: Token
    world: int
    tree_digest: bytes
    passed: int = -1
    """Newest step it has sealed or skipped."""
    refused: str = ""
    """The reason given with the last `RefuseGrant`; empty after a grant."""
    finished: bool = False
    """The process takes no more snapshots."""


class NodeJob:
    """One job on one node. `history` mirrors what the coordinator has said of the job's epochs.

    Records of kinds `epoch`, `quarantine` and `highest` belong into the node's manifest (they outlive its memory, and
    teach a coordinator that was wiped), the others into the job's journal beside the slots: see `is_lasting`.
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
        """Rank that has loaded here what the head epoch began from -> that, and whether it was answered."""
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
        """The core of a daemon that was restarted beside its slots.

        `records`: the job's journal. `headers`: what each slot file that exists says of itself, by (rank, slot); None
        for one that cannot be read. Slots whose writer is gone must be told with `writer_dead` afterwards. Nothing is
        freed or overwritten before the coordinator has spoken; only free slots are granted.
        """
        self = cls(job, node, incarnation, history=history)
        out = Out()
        kept = list(records)
        for record in kept:
            if record["k"] == "copied":
                self._replication.latest = copied_from(record["copied"])
            elif record["k"] == "loaded":
                self._recall_loaded(record)
        for rank in sorted({rank for rank, _ in headers}):
            table = self.table_class(rank)
            own = {slot: facts for (owner, slot), facts in headers.items() if owner == rank}
            out.records += rebuild_table(table, kept, own)
            self.tables[rank] = table
            for slot in table:
                if slot.state is SlotState.SEALED and slot.shard is not None:
                    out.announce.append(Digest(rank, slot.index, slot.generation, slot.shard))
                elif slot.state is SlotState.VERIFIED:
                    slot.reported = True  # it may have been
                if slot.shard is not None:
                    out.records += self.history.see_step(slot.shard.step)
        return self, out.ready()

    # ------------------------------------------------------------ queries

    @property
    def token(self) -> Token | None:
        """The job's newest token known here."""
        return self.history.token

    @property
    def last_view(self) -> JobView | None:
        """The coordinator's last word; None if it has said nothing since this daemon started."""
        return self._view

    @property
    def is_joined(self) -> bool:
        """Whether the coordinator has taken this node in, and knows every epoch that is known here."""
        return self._joined

    def describe(self, rank: int) -> list[str]:
        """One line a slot of the rank."""
        table = self.tables.get(rank)
        return table.describe(self.history, self._view) if table else []

    def holding(self, rank: int, checkpoint: CheckpointId) -> Slot | None:
        """The slot in which this node holds the verified shard of a checkpoint on the line."""
        epoch, table = self.history.find(checkpoint.epoch), self.tables.get(rank)
        return table.content(epoch.token, checkpoint.step) if epoch is not None and table is not None else None

    def granted_to(self, writer: Writer) -> list[tuple[int, int]]:
        """(rank, slot) of every slot that the process may be writing to."""
        return [
            (rank, slot.index)
            for rank, table in self.tables.items()
            for slot in table
            if slot.state is SlotState.FILLING and slot.writer == writer
        ]

    def writers(self) -> set[Writer]:
        """Processes that may be writing to a slot: after a rebuild, those of them that are dead must be told."""
        return {
            slot.writer
            for table in self.tables.values()
            for slot in table
            if slot.state is SlotState.FILLING and slot.writer is not None and slot.writer != DAEMON
        }

    def inventory(self) -> Inventory:
        """What this node holds and knows, for a coordinator or a restore."""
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
        """Whether ranks of that start have loaded or saved something here, and it is the job's newest. Their processes
        need not live, nor have come back to a daemon that was started again."""
        shards = (slot.shard for table in self.tables.values() for slot in table)
        saved = any(shard is not None and shard.token == token for shard in shards)
        return token == self.token and (saved or bool(self._restored))

    # ------------------------------------------------------------ trainer events

    def declare(
        self, rank: int, writer: Writer, token: Token, *, world: int, tree_digest: bytes, slots: Sequence[int]
    ) -> Ready[NodeInstruction]:
        """The process lays out its shard, in slots `slots` (indices; files exist). Other slots of the rank retire.

        Said again after a reconnect or for a new layout; grants that were not used are repeated. Raises `RankError`
        when another process of the same token claims the rank.
        """
        out = Out()
        known = self._clients.get(rank)
        if known is not None and known.token == token and known.writer != writer:
            raise RankError(
                f"rank {rank} of job {self.job} is claimed by {writer} and by {known.writer} on node {self.node}.",
                hint="Give every process its own rank.",
            )
        if self._fenced(rank, writer, token, out):
            return out.ready()
        client = Client(writer, token, world, tree_digest, self._passed.get((token, rank), -1))
        self._clients[rank] = client
        self._has_loaded(rank, token, out)  # else it would not train: known again, if the daemon died after it was said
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
        """There is no room for the layout that the process is about to declare, which has a use for the slots `keep` of
        the rank: of all others those go in which nothing is wanted. It must declare before it fills a slot again."""
        out = Out()
        table = self._table(rank)
        table.lay(keep)
        self._drop_unused(rank, table, writer, out)
        return self._settle(out)

    def make_way(self, ranks: Collection[int]) -> Ready[NodeInstruction]:
        """There is no room for the shards of `ranks` that are to be fetched: of all others that no process here has
        laid out, slots go in which nothing is wanted."""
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
        """More slots for the rank, beside those it has: made for a fetch, or ready to be filled now."""
        self._table(rank).lay({*slots, *(slot.index for slot in self._table(rank) if not slot.retired)})
        return self._settle(Out())

    def begin(
        self, rank: int, writer: Writer, token: Token, step: int, slot: int, generation: int
    ) -> Ready[NodeInstruction]:
        """The process fills a granted slot with state(step)."""
        out = Out()
        held = self._granted(rank, writer, slot, generation)
        fenced = self._fenced(rank, writer, token, out)
        if held is not None:
            held.step = step  # also of a fenced process: it may still be writing
        elif not fenced and generation > self._generation(rank, slot):
            out.announce.append(Refuse(rank, writer, "begin", f"slot {slot} was not granted at {generation}"))
        if fenced:
            return out.ready()
        out.records += self.history.see_step(step)
        return self._settle(out)

    def seal(
        self, rank: int, writer: Writer, shard: ShardFacts, slot: int, generation: int, *, digested: bool
    ) -> Ready[NodeInstruction]:
        """The slot holds state(step), the witnesses agreed. Not `digested`: `shard` has no digests, compute them."""
        out = Out()
        held = self._granted(rank, writer, slot, generation)
        if self._fenced(rank, writer, shard.token, out):
            if held is not None:  # it says itself that it has stopped writing there
                self._clear(rank, held, out)
            return self._settle(out)
        if held is None:
            if generation > self._generation(rank, slot):
                out.announce.append(Refuse(rank, writer, "seal", f"slot {slot} was not granted at {generation}"))
            return out.ready()
        client = self._clients.get(rank)
        if client is None or client.token != shard.token:
            out.announce.append(Refuse(rank, writer, "declare", f"rank {rank} has not declared its layout"))
            return out.ready()
        problem = self._unfit(client, shard, rank)
        if problem:
            self._clear(rank, held, out)
            out.announce.append(DropShard(rank, shard.checkpoint, problem))
            return self._settle(out)
        held.state, held.shard, held.step = SlotState.SEALED, shard, shard.step
        self._pass(rank, shard.token, shard.step)
        out.records += self.history.see_step(shard.step)
        if digested:
            self._verify(rank, held, shard, out)
        else:
            out.announce.append(Digest(rank, held.index, held.generation, shard))
        return self._settle(out)

    def _unfit(self, client: Client, shard: ShardFacts, rank: int) -> str:
        if shard.rank != rank or shard.world != client.world:
            return f"it is of rank {shard.rank} of {shard.world}, not of rank {rank} of {client.world}"
        if shard.tree_digest != client.tree_digest:
            return "its layout is not the declared one"
        if shard.step in self._table(rank).held(shard.token):
            return "the step is held already"
        if shard.step <= client.passed:
            return f"the rank has passed step {client.passed} already"
        return ""

    def digested(self, rank: int, slot: int, generation: int, shard: ShardFacts) -> Ready[NodeInstruction]:
        """The daemon has computed the digests of a sealed slot; a root digest in the header must agree with them."""
        out = Out()
        held = self._sealed(rank, slot, generation)
        if held is None or held.shard is None:
            return out.ready()
        if any(held.shard.root_digest) and held.shard.root_digest != shard.root_digest:
            return self.digest_failed(rank, slot, generation, "its bytes are not those its header speaks of")
        self._verify(rank, held, shard, out)
        return self._settle(out)

    def digest_failed(self, rank: int, slot: int, generation: int, reason: str) -> Ready[NodeInstruction]:
        """The sealed content is not what it claims to be: it is dropped, and the step with it."""
        out = Out()
        held = self._sealed(rank, slot, generation)
        if held is not None and held.shard is not None:
            shard = held.shard
            out.announce.append(DropShard(rank, shard.checkpoint, reason))
            self._clear(rank, held, out)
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
        """No snapshot of the step from this rank. `slot` and `generation` are set when one had been begun for it."""
        out = Out()
        held = self._granted(rank, writer, slot, generation) if slot is not None else None
        if held is not None:
            self._clear(rank, held, out)
        if not self._fenced(rank, writer, token, out) and step not in self._table(rank).held(token):
            out.records += self.history.see_step(step)
            self._skip(rank, token, step, reason, out)
        return self._settle(out)

    def give_up(self, rank: int, writer: Writer, slot: int, generation: int) -> Ready[NodeInstruction]:
        """The process fills the slot no more, and for which step it did is not believed: none is skipped for it."""
        out = Out()
        held = self._granted(rank, writer, slot, generation)
        if held is not None:
            self._clear(rank, held, out)
        return self._settle(out)

    def finish(self, rank: int, writer: Writer) -> Ready[NodeInstruction]:
        """Revoke the unused grant of a process that takes no more snapshots, and stop granting it slots."""
        out = Out()
        client = self._clients.get(rank)
        if client is not None and client.writer == writer:
            client.finished = True
        for slot in self.tables.get(rank) or ():
            if slot.state is SlotState.FILLING and slot.writer == writer and slot.step is None:
                self._clear(rank, slot, out)
        return self._settle(out)

    def writer_dead(
        self, writer: Writer, headers: Mapping[tuple[int, int], HeaderFacts | None]
    ) -> Ready[NodeInstruction]:
        """A process is gone. `headers` has, read after its death, the header of each slot in `granted_to(writer)`.

        One it had sealed without being able to say so is taken. One it was filling is dropped, unless all is there that
        no other rank may have: then it may be completed (`Rescue`).
        """
        out = Out()
        for rank, slot in self.granted_to(writer):
            held = self.tables[rank].slots[slot]
            header = headers.get((rank, slot))
            shard = header.shard if header is not None else None
            known = (
                header is not None
                and shard is not None
                and header.generation == held.generation
                and shard.token == self.token
                and shard.rank == rank
                and shard.step not in self._table(rank).held(shard.token)
                and shard.step > self._passed.get((shard.token, rank), -1)
            )
            if not known or header is None or shard is None:
                self._clear(rank, held, out)
            elif header.state in (SlotState.SEALED, SlotState.VERIFIED):
                held.state, held.shard, held.step = SlotState.SEALED, shard, shard.step
                self._pass(rank, shard.token, shard.step)
                out.announce.append(Digest(rank, slot, held.generation, shard))
            elif header.marked:
                held.writer, held.left_by, held.step = DAEMON, writer, shard.step
                out.announce.append(Rescue(rank, slot, held.generation, shard, header.copied))
            else:
                self._clear(rank, held, out)
        for rank in [rank for rank, client in self._clients.items() if client.writer == writer]:
            del self._clients[rank]
        return self._settle(out)

    def rescued(self, rank: int, slot: int, generation: int, shard: ShardFacts) -> Ready[NodeInstruction]:
        """The slot of a rank that died is complete and verified: a shard like any other."""
        out = Out()
        held = self._granted(rank, DAEMON, slot, generation)
        if held is not None:
            if shard.token == self.token and shard.step > self._passed.get((shard.token, rank), -1):
                held.state, held.shard, held.step, held.left_by = SlotState.SEALED, shard, shard.step, None
                self._pass(rank, shard.token, shard.step)
                self._verify(rank, held, shard, out)
            else:
                self._clear(rank, held, out)
        return self._settle(out)

    # ------------------------------------------------------------ restore

    def hold(self) -> None:
        """A restore is being planned from what lies here: nothing is freed or overwritten until `release`.

        Between the inventory and the epoch that pins what it chose, a step may be committed that supersedes the choice
        (of a live predecessor, or of a sealed slot that a restarted daemon has just digested).
        """
        self._holds += 1

    def release(self) -> Ready[NodeInstruction]:
        """The end of a `hold`: what can be freed and granted is."""
        self._holds -= 1
        return self._settle(Out())

    @property
    def planning(self) -> bool:
        """Whether a restore is being planned."""
        return self._holds > 0

    def receive(
        self, rank: int, fitting: Collection[int] | None = None, *, made: Collection[int] = ()
    ) -> Ready[NodeInstruction]:
        """A slot is needed for a shard to be fetched: `ReceiveSlot`, or `RefuseGrant` (to `DAEMON`).

        `fitting`: indices of the slots that are large enough; None: all are. `made`: slots just made for it. The rank
        need not be one of the running start: all that saved the checkpoint are fetched.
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
        """The fetched image is in the slot and verified. It must be what the head epoch begins from."""
        out = Out()
        held = self._granted(rank, DAEMON, slot, generation)
        if held is not None:
            view = self._view
            if view is None or shard.checkpoint != view.restored or not self.history.on_line(shard.token, shard.step):
                self._clear(rank, held, out)
                out.announce.append(DropShard(rank, shard.checkpoint, "no start of the job begins from it any more"))
            else:
                held.step = shard.step
                held.reported = held.answered = True
                self._make_verified(rank, held, shard, out)
        return self._settle(out)

    def receive_failed(self, rank: int, slot: int, generation: int) -> Ready[NodeInstruction]:
        """The fetch, or the rescue, came to nothing: the slot is free again."""
        out = Out()
        held = self._granted(rank, DAEMON, slot, generation)
        if held is not None:
            self._clear(rank, held, out)
        return self._settle(out)

    def damaged(self, rank: int, checkpoint: CheckpointId, reason: str) -> Ready[NodeInstruction]:
        """The bytes of a verified shard are not (or no more) what their digest says: they are dropped.

        The coordinator must be told as well (`source_failed`), so that nobody plans with them.
        """
        out = Out()
        slot = self.holding(rank, checkpoint)
        if slot is not None and not slot.persisting and not slot.sending:
            self._clear(rank, slot, out)
            out.announce.append(DropShard(rank, checkpoint, reason))
        return self._settle(out)

    def restored(self, rank: int, token: Token) -> Ready[NodeInstruction]:
        """The process of this rank has loaded what its epoch begins from, out of slots of this node."""
        out = Out()
        self._has_loaded(rank, token, out)
        return out.ready()

    def loaded_records(self) -> list[Record]:
        """For the same journal: which ranks here have loaded what the head epoch began from. Their processes say it
        once, and nobody copies that for a node which has forgotten it."""
        return [self._loaded_record(rank) for rank in sorted(self._restored)]

    def _loaded_record(self, rank: int) -> Record:
        assert self.token is not None
        checkpoint = checkpoint_record(self._restored[rank][0])
        return {"k": "loaded", "rank": rank, "token": token_record(self.token), "checkpoint": checkpoint}

    def _recall_loaded(self, record: Record) -> None:
        """One of `loaded_records`, which may be of an earlier start, or of what this one was to begin from at first."""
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
        held = [
            (rank, slot, slot.shard.checkpoint)
            for rank, table in self.tables.items()
            for slot in table.contents()
            if slot.shard is not None
        ]
        keep = max([newest, *(checkpoint for _, slot, checkpoint in held if slot.undo)])
        for rank, slot, checkpoint in held:
            if slot.undo != (checkpoint == keep):
                slot.undo = checkpoint == keep
                out.records.append(slot_record("verified", rank, slot))

    # ------------------------------------------------------------ coordinator events

    def joined(self, view: JobView) -> Ready[NodeInstruction]:
        """The coordinator has taken this node in (again): all that is owed is sent."""
        out = Out()
        self._away = False
        self._take_view(view, out)
        epoch = view.token.epoch if view.token is not None else 0
        # Else it is the late word of a coordinator that is no more, or of one that has not learnt what we know.
        if view.store == self._store and epoch >= self.history.epoch:
            self._joined = True
            self._forget_answers()  # those that came late were given before this node was taken for lost
            self._send_owed(out)
        return self._settle(out)

    def not_joined(self) -> Ready[NodeInstruction]:
        """The coordinator says that it does not know this node (any more)."""
        out = Out()
        self._joined = False
        self._forget_answers()  # what it had made of our shards is withdrawn
        out.announce.append(SendJoin(self.inventory()))
        return out.ready()

    def away(self) -> Ready[NodeInstruction]:
        """The coordinator does not answer. Training goes on in the slots that may rotate."""
        self._away = True
        return self._settle(Out())

    def resend(self) -> Ready[NodeInstruction]:
        """Say again whatever has not been answered: on a timer, and when the coordinator is back."""
        out = Out()
        self._away = False
        if not self._joined:
            out.announce.append(SendJoin(self.inventory()))
        else:
            self._send_owed(out)
        return out.ready()

    def take_view(self, view: JobView) -> Ready[NodeInstruction]:
        """The coordinator has published a view."""
        out = Out()
        return self._settle(out) if self._take_view(view, out) else out.ready()

    def take_answer(self, answer: Answer) -> Ready[NodeInstruction]:
        """The coordinator has answered a report, a skip or a `RestoredRank`."""
        out = Out()
        if answer.node != self.node or answer.incarnation != self.incarnation:
            return out.ready()
        if answer.verdict is Verdict.STALE_NODE:
            out.announce.append(Superseded(self.incarnation))
            return out.ready()
        changed = self._take_view(answer.view, out)
        if answer.view.store == self._store:  # else of a coordinator that is no more: whether it knew says nothing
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
            owed = self._skips.get(rank)
            if answer.verdict is Verdict.DEAD and owed is not None and owed.step <= step:
                del self._skips[rank]
            restored = self._restored.get(rank)
            if restored is not None and restored[0].step == step and answer.verdict is not Verdict.DEAD:
                self._restored[rank] = (restored[0], True)

    def _take_view(self, view: JobView, out: Out) -> bool:
        """Whether the view was news."""
        if self._store and view.store != self._store:
            if not newer_incarnation(view.store, self._store):
                return False
            self._forget_answers()
            self._join(out)
        elif self._view is not None and view.version <= self._view.version and view.store == self._view.store:
            return False
        self._store = view.store
        epoch = view.token.epoch if view.token is not None else 0
        if epoch < self.history.epoch:  # it was wiped, and knows less than we do
            self._join(out)
            return False
        self._replication.mark_in_doubt(self._view, view)
        before, old_token = self._view, self.token
        out.records += self.history.adopt(view.line)
        for checkpoint in view.quarantined:
            out.records += self.history.quarantine(checkpoint, "by the coordinator")
        if view.committed is not None:  # also where no rank trains: all others that know it may be lost
            out.records += self.history.see_step(view.committed.step)
        self._replication.learn(view.copied, out)
        view = self._view = self._replication.merge_into(view)
        if self.token != old_token:
            self._change_token(out)
            if before is not None:
                self._keep_for_undo(before.last_finite or before.committed, out)
        self._take_persist(view, out)
        self._take_copying(view, out)
        self._replication.replicate_aux_state(view, self._shards_of, out)
        for rank, client in self._clients.items():
            self._tell_committed(rank, client, before, out)
            if before is None or before.cadence != view.cadence:
                out.announce.append(TellCadence(rank, client.writer, client.token, view.cadence))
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
        for rank in [rank for rank, client in self._clients.items() if client.token != token]:
            client = self._clients.pop(rank)
            out.announce.append(FenceWriter(rank, client.writer, self._fence_reason()))
        self._passed = {key: step for key, step in self._passed.items() if key[0] == token}
        self._skips.clear()
        self._durable.clear()
        self._restored.clear()

    def _tell_committed(self, rank: int, client: Client, before: JobView | None, out: Out) -> None:
        view = self._view
        if view is None:
            return
        news: tuple[tuple[Tier, CheckpointId | None, CheckpointId | None], ...] = (
            ("memory", view.committed, before.committed if before else None),
            ("peer", view.peer, before.peer if before else None),
            ("durable", view.durable, before.durable if before else None),
        )
        for tier, now, then in news:
            if now is not None and now != then and now.epoch == client.token.epoch:
                out.announce.append(TellCommitted(rank, client.writer, client.token, now.step, tier))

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
        """With what the rank holds at this moment."""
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
        """Owe the coordinator the word that a rank has loaded what the head epoch began from, until that has committed
        a step of its own."""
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
        """A transfer of that slot has ended, well or not."""
        table = self.tables.get(rank)
        held = table.slots.get(slot) if table is not None else None
        if held is not None and held.generation == generation and held.sending:
            held.sending -= 1
            held.preemptible -= preemptible
        return self._settle(Out())

    @property
    def newest_copied(self) -> Copied | None:
        """The newest checkpoint on the line that is known to be safe on other nodes, also before the coordinator was
        heard."""
        return self.history.valid_copied(self._replication.latest)

    def hear_copied(self, copied: Copied | None) -> Ready[NodeInstruction]:
        """Another node of the same start says which checkpoint is the last that is safe on other nodes. Who is to keep
        copies may have heard less than who sends them, and would overwrite what counts."""
        out = Out()
        if not self._replication.learn(copied, out) or self._view is None:
            return out.ready()
        self._view = self._replication.merge_into(self._view)
        return self._settle(out)

    def copied_record(self) -> Record:
        """For the journal beside the slots: a coordinator that was wiped learns it from the nodes."""
        return self._replication.record()

    def copy_light(self, every: int) -> Ready[NodeInstruction]:
        """Have the small state copied of each snapshot whose number `every` divides; 0: of none until the next start,
        which begins with all. Powers of two: nodes that do not agree about it still have every step of the slower one
        in common."""
        self._replication.set_aux_interval(every)
        return self._settle(Out())

    def copied(self, rank: int, checkpoint: CheckpointId, place: Record) -> Ready[NodeInstruction]:
        """The copies of the rank's shard are verified where they lie; `place` says where that is."""
        out = Out()
        slot = self.holding(rank, checkpoint)
        token = self.token
        if (
            checkpoint == self._replication.in_progress
            and slot is not None
            and slot.shard is not None
            and token is not None
        ):
            shard = replace(slot.shard, token=token)  # of the start that says so: it may have begun from that step
            self._replication.add_report(Report(self._store, self.node, self.incarnation, shard, "peer", -1, (), place))
            self._owe_copies(out)
        return out.ready()

    def copy_failed(
        self, rank: int, checkpoint: CheckpointId, reason: str, pause: float = 0.0
    ) -> Ready[NodeInstruction]:
        """No other node keeps a copy of the rank's shard, and why. `pause`: seconds for which no other step is to be
        tried."""
        out = Out()
        if checkpoint == self._replication.in_progress:
            self._fail_copies(rank, reason, out, pause)
        return out.ready()

    def _take_copying(self, view: JobView, out: Out) -> None:
        """Begin, or end, as the coordinator says."""
        self._replication.apply_view(view, self._shards_of, out)
        wanted = view.copying
        if wanted is None or self._replication.failure is not None:
            return
        for rank, client in self._clients.items():  # each time: a process may have come back to a new daemon meanwhile
            if client.token == view.token and self.holding(rank, wanted) is None:
                self._fail_copies(rank, f"node {self.node} holds no verified shard of it", out)
                return

    def _answers_for(self, rank: int, checkpoint: CheckpointId) -> bool:
        """Whether the rank is this node's. Of what the start began from slots of ranks that have moved may lie here."""
        return checkpoint.epoch == self.history.epoch or rank in self._restored

    def _shards_of(self, checkpoint: CheckpointId) -> tuple[ShardFacts, ...]:
        """The verified shards of this node's ranks."""
        ranks = [rank for rank in sorted(self.tables) if self._answers_for(rank, checkpoint)]
        held = (self.holding(rank, checkpoint) for rank in ranks)
        return tuple(slot.shard for slot in held if slot is not None and slot.shard is not None)

    def _fail_copies(self, rank: int, reason: str, out: Out, pause: float = 0.0) -> None:
        self._replication.failure = (rank, reason, pause)
        self._owe_copies(out)

    def _owe_copies(self, out: Out) -> None:
        """Say what has not been answered."""
        if self._online and self.token is not None:
            self._send_all(self._replication.unacked(self.token), out)

    # ------------------------------------------------------------ durable tier

    def persisted(self, rank: int, checkpoint: CheckpointId, place: Record) -> Ready[NodeInstruction]:
        """The durable write of the rank's shard is complete; `place` is the storage room's record of it."""
        out = Out()
        shard = self._durable.end_write(rank, checkpoint)
        if shard is not None and self._wants(checkpoint) and self.token is not None:
            shard = replace(shard, token=self.token)  # of the start that says so: it may have begun from that
            report = Report(self._store, self.node, self.incarnation, shard, "durable", -1, (), place)
            self._durable.add_report(report)
            if self._online:
                out.announce.append(SendReport(self._fill_report(report)))
        return self._settle(out)

    def persist_failed(self, rank: int, checkpoint: CheckpointId, reason: str) -> Ready[NodeInstruction]:
        """The durable write has failed, or was stopped after `CancelPersist`."""
        out = Out()
        if self._durable.end_write(rank, checkpoint) is not None and self._wants(checkpoint):
            self._fail_durable(rank, checkpoint.step, reason, out)
        return self._settle(out)

    def _take_persist(self, view: JobView, out: Out) -> None:
        self._durable.apply_view(view, self._answers_for, out)
        token, wanted = view.token, set(view.persist)
        if token is None:
            return
        for rank, client in self._clients.items():
            for step in wanted:
                if client.token != token or self._durable.has_result(rank, step):
                    continue
                # Not `held`: a step that is superseded in memory meanwhile is still there, pinned by its durable write.
                checkpoint = view.line[0].at(step)
                if not any(s.shard is not None and s.shard.checkpoint == checkpoint for s in self._table(rank)):
                    self._fail_durable(rank, step, f"node {self.node} holds no verified shard of it", out)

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
        held = table.slots.get(slot) if table else None
        return held.generation if held else -1

    def _granted(self, rank: int, writer: Writer, slot: int | None, generation: int) -> Slot | None:
        """The slot, if it is still granted to this writer under this generation."""
        table = self.tables.get(rank)
        held = table.slots.get(slot) if table is not None and slot is not None else None
        if held is None or held.state is not SlotState.FILLING:
            return None
        return held if held.generation == generation and held.writer == writer else None

    def _sealed(self, rank: int, slot: int, generation: int) -> Slot | None:
        table = self.tables.get(rank)
        held = table.slots.get(slot) if table is not None else None
        if held is None or held.state is not SlotState.SEALED:
            return None
        return held if held.generation == generation else None

    def _fence_reason(self) -> str:
        token = self.token
        return f"epoch {token.epoch} of job {self.job} has taken over" if token else f"job {self.job} is not known"

    def _fenced(self, rank: int, writer: Writer, token: Token, out: Out) -> bool:
        if token == self.token:
            return False
        if token.epoch > self.history.epoch:
            out.announce.append(Refuse(rank, writer, "token", f"epoch {token.epoch} is not known on node {self.node}"))
            return True
        out.announce.append(FenceWriter(rank, writer, self._fence_reason()))
        return True

    def _pass(self, rank: int, token: Token, step: int) -> None:
        passed = self._passed[(token, rank)] = max(step, self._passed.get((token, rank), -1))
        client = self._clients.get(rank)
        if client is not None and client.token == token:
            client.passed = passed

    def _standing(self, rank: int, token: Token) -> tuple[int, tuple[int, ...]]:
        held = self._table(rank).held(token)
        return max([self._passed.get((token, rank), -1), *held]), held

    def _make_verified(self, rank: int, slot: Slot, shard: ShardFacts, out: Out) -> None:
        slot.state, slot.shard, slot.writer = SlotState.VERIFIED, shard, None
        out.records.append(slot_record("verified", rank, slot))

    def _settle(self, out: Out) -> Ready[NodeInstruction]:
        """Free what nobody can want, and grant what can be granted."""
        history, view, verified, empty = self.history, self._view, SlotState.VERIFIED, SlotState.FREE
        for rank, table in self.tables.items():
            beyond = self._is_beyond(rank) or self._is_elsewhere(rank)
            for slot in list(table.slots.values()):
                slot.retired = slot.retired or beyond
                if slot.state is verified and slot.shard is not None and view is not None:
                    if not slot.dead and table.judge(slot.shard, slot, history, view).fate is Fate.FREE:
                        slot.dead = True
                    if not self._holds and self._may_go(table, slot, view):
                        self._clear(rank, slot, out)
                if slot.retired and slot.state is empty:
                    table.remove(slot.index)
                    out.announce.append(RemoveSlot(rank, slot.index))
            if beyond and not table.slots and not table.gone:
                table.gone = True
                out.announce.append(RemoveRank(rank))
        for rank, client in self._clients.items():
            self._offer(rank, client, out)
        return out.ready()

    def _is_beyond(self, rank: int) -> bool:
        """Whether the running start has no such rank: it was saved by more ranks than it has now. Its slots are granted
        no more, and go as soon as nothing in them is wanted."""
        head, view = self.history.head, self._view
        return (
            head is not None
            and view is not None
            and view.token == head.token
            and rank >= head.world
            and rank not in self._clients
        )

    def _is_elsewhere(self, rank: int) -> bool:
        """Whether the rank trains on another node by now: the running start has committed a step, and nothing of this
        start lies here. A process that has not come back to a restarted daemon yet has left something."""
        view, token = self._view, self.token
        if view is None or view.token != token or view.committed is None or rank in self._clients:
            return False
        return view.committed.epoch == self.history.epoch and not any(
            (slot.token if slot.shard is None else slot.shard.token) == token for slot in self.tables[rank]
        )

    def _may_go(self, table: SlotTable, slot: Slot, view: JobView) -> bool:
        """Whether verified content is given up. What may be overwritten at need is not kept in a slot that is granted
        no more: the new layout needs its memory."""
        reason = table.reason(slot, self.history, view)
        return (slot.dead and reason.fate is Fate.FREE) or (slot.retired and reason is Reason.LEFT)

    def _offer(self, rank: int, client: Client, out: Out) -> None:
        """Grant one slot ahead of the one being filled; only a free one then, since rotating costs a snapshot, or
        one that is kept for the small state of others."""
        if client.finished or client.token != self.token or (self._view is not None and self._view.finished):
            return
        table = self._table(rank)
        mine = [s for s in table if s.state is SlotState.FILLING and s.writer == client.writer]
        if any(slot.step is None for slot in mine):
            return
        slot = self._choose(table)
        spare = (Reason.EMPTY, Reason.LIGHT)
        if slot is not None and mine and table.reason(slot, self.history, self._view) not in spare:
            return
        if slot is not None:
            self._grant(rank, slot, client.writer, client.token, out)
            out.announce.append(GrantSlot(rank, client.writer, client.token, slot.index, slot.generation))
            client.refused = ""
        elif not mine:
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
        whys = [f"slot {slot.index}: {table.why(slot, self.history, self._view)}" for slot in usable]
        away = "the coordinator is away; " if not self._online else ""
        away += "a restore is being planned; " if self._holds else ""
        return f"{away}no slot of rank {rank} is free: {'; '.join(whys)}"

    def _grant(self, rank: int, slot: Slot, writer: Writer, token: Token, out: Out) -> None:
        if slot.state is not SlotState.FREE:
            self._clear(rank, slot, out)
        slot.generation += 1
        slot.state, slot.writer, slot.token = SlotState.FILLING, writer, token
        out.records.append(slot_record("grant", rank, slot))

    def _drop_unused(self, rank: int, table: SlotTable, writer: Writer, out: Out) -> None:
        """A process lays out anew, so it fills nothing: what it was granted of its old layout is free."""
        for slot in table:
            if slot.writer == writer and slot.state is SlotState.FILLING and slot.retired:
                self._clear(rank, slot, out)

    def _clear(self, rank: int, slot: Slot, out: Out) -> None:
        slot.clear()
        out.records.append(slot_record("free", rank, slot))
        out.announce.append(FreeSlot(rank, slot.index, slot.generation))
