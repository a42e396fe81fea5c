"""What a node owes the coordinator for copies of its ranks' shards on other nodes.

The coordinator names one step at a time (`JobView.copying`). The node has other nodes copy its shards of it, and says
so for each rank, until it is answered, or says why it cannot.

Small state is copied beside that, where other nodes hold the same tensors (`copy_light`): of each step that is
committed, whatever else is under way. Nobody decides about those copies together. All nodes see the same commits and
take the same steps of them, and a restore finds out of which step there is everything.
"""

from __future__ import annotations

from dataclasses import replace

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, Copied, Token
from baftd.checkpoint.model.metadata import (
    JobView,
    Ready,
    Record,
    Report,
    ShardFacts,
    checkpoint_from,
    checkpoint_record,
    copied_entry,
    token_from,
    token_record,
)
from baftd.checkpoint.node.allocator import NodeSlots, Out
from baftd.checkpoint.node.commands import NodeInstruction, SendCopyFailed, SendReport, StartCopies

__all__ = ["NodeCopies"]


class NodeCopies(NodeSlots):
    """Orders to copy, and what became of them."""

    def __init__(self, job: str, node: str, incarnation: str, *, history: History | None = None) -> None:
        super().__init__(job, node, incarnation, history=history)
        self._store = ""
        self._copying: CheckpointId | None = None
        self._copied: dict[int, Report] = {}
        self._copied_answered: set[int] = set()
        self._not_copied: tuple[int, str, float] | None = None
        self._light_every: dict[Token | None, int] | None = None
        """Start -> one of how many snapshots has its small state copied; each in a later start. None: not wanted."""
        self._light: tuple[tuple[Token, CheckpointId], ...] = ()
        """The last two steps of which small state was to be copied, the newest first, and in which start."""
        self._safe: Copied | None = None
        """The last checkpoint known to be safe on other nodes; it may be abandoned since."""
        self._restored: dict[int, tuple[CheckpointId, bool]] = {}
        """Rank that has loaded here what the head epoch began from -> that, and whether it was answered."""

    def takes_part(self, token: Token) -> bool:
        """Whether ranks of that start have loaded or saved something here, and it is the job's newest. Their processes
        need not live, nor have come back to a daemon that was started again."""
        shards = (slot.shard for table in self.tables.values() for slot in table)
        saved = any(shard is not None and shard.token == token for shard in shards)
        return token == self.token and (saved or bool(self._restored))

    def hear_copied(self, copied: Copied | None) -> Ready[NodeInstruction]:
        """Another node of the same start says which checkpoint is the last that is safe on other nodes. Who is to keep
        copies may have heard less than who sends them, and would overwrite what counts."""
        out = Out()
        if not self._learn_copied(copied, out) or self._view is None:
            return out.ready()
        self._view = self._with_copied(self._view)
        return self._settle(out)

    @property
    def newest_copied(self) -> Copied | None:
        """The newest checkpoint on the line that is known to be safe on other nodes, also before the coordinator was
        heard."""
        return self.history.valid_copied(self._safe)

    def _learn_copied(self, copied: Copied | None, out: Out) -> bool:
        """Whether it was news."""
        if copied is None or not copied.is_news_to(self._safe):
            return False
        self._safe = copied
        out.records.append(self.copied_record())
        return True

    def _doubt_copying(self, view: JobView) -> None:
        """A new coordinator does not know what was being copied. It may be safe by now, and other nodes may have heard
        so and have given up what was before. Once a step is committed again, all of them have taught it."""
        new = self._view is not None and view.store != self._view.store
        for table in self.tables.values() if new or view.committed is not None else ():
            for slot in table.contents():
                copying = new and slot.shard is not None and slot.shard.checkpoint == self._copying
                slot.doubted = view.committed is None and (slot.doubted or copying)

    def copied_record(self) -> Record:
        """For the journal beside the slots: a coordinator that was wiped learns it from the nodes."""
        return copied_entry(self._safe)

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

    def _with_copied(self, view: JobView) -> JobView:
        """The view of a coordinator that was wiped may know less than this node: nothing is given up for that."""
        copied = self.newest_copied
        return view if view.copied == copied else replace(view, copied=copied)

    def _take_copying(self, view: JobView, out: Out) -> None:
        """Begin, or end, as the coordinator says."""
        wanted = view.copying
        if wanted != self._copying and view.token is not None:
            self._copying, self._not_copied = wanted, None
            self._copied.clear()
            self._copied_answered.clear()
            found = self._shards_of(wanted, view.token) if wanted is not None else ()
            out.announce.append(StartCopies(view.token, wanted if found else None, found, self._safe))
        if wanted is None or self._not_copied is not None:
            return
        for rank, client in self._clients.items():  # each time: a process may have come back to a new daemon meanwhile
            if client.token == view.token and self.holding(rank, wanted) is None:
                self._fail_copies(rank, f"node {self.node} holds no verified shard of it", out)
                return

    def _answers_for(self, rank: int, checkpoint: CheckpointId) -> bool:
        """Whether the rank is this node's. Of what the start began from slots of ranks that have moved may lie here."""
        return checkpoint.epoch == self.history.epoch or rank in self._restored

    def _shards_of(self, checkpoint: CheckpointId, token: Token) -> tuple[ShardFacts, ...]:
        """The verified shards of this node's ranks."""
        ranks = [rank for rank in sorted(self.tables) if self._answers_for(rank, checkpoint)]
        held = (self.holding(rank, checkpoint) for rank in ranks)
        return tuple(slot.shard for slot in held if slot is not None and slot.shard is not None)

    # ------------------------------------------------------------ small state

    def copy_light(self, every: int) -> Ready[NodeInstruction]:
        """Have the small state copied of each snapshot whose number `every` divides; 0: of none until the next start,
        which begins with all. Powers of two: nodes that do not agree about it still have every step of the slower one
        in common."""
        self._light_every = {self.token: every}
        if not every:
            self._light = ()
            self._mark_light()
        return self._settle(Out())

    def _take_light(self, view: JobView, out: Out) -> None:
        newest, token = view.committed, view.token
        if self._light_every is None or newest is None or token is None or (token, newest) in self._light:
            return
        every = self._light_every.get(token, 1)
        if not every or (newest.epoch == token.epoch and newest.step // view.cadence.every % every):
            return
        self._light = ((token, newest), *self._light[:1])
        self._mark_light()
        if shards := self._shards_of(newest, token):
            out.announce.append(StartCopies(token, newest, shards, light=True))

    def _mark_light(self) -> None:
        wanted = {checkpoint for _, checkpoint in self._light}
        for table in self.tables.values():
            for slot in table.contents():
                slot.light = slot.shard is not None and slot.shard.checkpoint in wanted

    # ------------------------------------------------------------ what became of them

    def copied(self, rank: int, checkpoint: CheckpointId, place: Record) -> Ready[NodeInstruction]:
        """The copies of the rank's shard are verified where they lie; `place` says where that is."""
        out = Out()
        slot = self.holding(rank, checkpoint)
        token = self.token
        if checkpoint == self._copying and slot is not None and slot.shard is not None and token is not None:
            shard = replace(slot.shard, token=token)  # of the start that says so: it may have begun from that step
            self._copied[rank] = Report(self._store, self.node, self.incarnation, shard, "peer", -1, (), place)
            self._copied_answered.discard(rank)
            self._owe_copies(out)
        return out.ready()

    def copy_failed(
        self, rank: int, checkpoint: CheckpointId, reason: str, pause: float = 0.0
    ) -> Ready[NodeInstruction]:
        """No other node keeps a copy of the rank's shard, and why. `pause`: seconds for which no other step is to be
        tried."""
        out = Out()
        if checkpoint == self._copying:
            self._fail_copies(rank, reason, out, pause)
        return out.ready()

    def _fail_copies(self, rank: int, reason: str, out: Out, pause: float = 0.0) -> None:
        self._not_copied = (rank, reason, pause)
        self._owe_copies(out)

    def _owe_copies(self, out: Out) -> None:
        """Say what has not been answered."""
        if not self._online or self._copying is None or self.token is None:
            return
        for rank, report in self._copied.items():
            if rank not in self._copied_answered:
                out.announce.append(SendReport(self._fill_report(report)))
        if self._not_copied is not None:
            out.announce.append(SendCopyFailed(self.token, self._copying.step, *self._not_copied))

    def _fill_report(self, report: Report) -> Report:
        """With what the rank holds at this moment."""
        passed, held = self._standing(report.shard.rank, report.shard.token)
        return Report(
            self._store, report.node, report.incarnation, report.shard, report.tier, passed, held, report.place
        )
