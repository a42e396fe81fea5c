"""A Hypothesis state machine around the node state machine: one rank with its daemon, trainers and coordinator.

Rank 0 is under test, with its slot files modeled as headers. Rank 1 is simulated on another node. After every event,
the test checks that no slot was taken from its user and that rebuilding from the journal gives the same state.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from baftd.checkpoint.commit import events
from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.history import BadSource, History
from baftd.checkpoint.model.ids import FencingToken, WriterId, next_incarnation
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.records import Effects, Record, is_manifest_record
from baftd.checkpoint.model.reports import CoordinatorReply, ShardReport, SkipReport
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node import commands
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.node.slots import DAEMON, SlotHeaderInfo, table_records
from baftd.errors import NothingRestorable
from tests.checkpoint.node_parts import TREE, Process, SlotBefore, shard

__all__ = ["NodeMachine"]

NODE, OTHER = next_incarnation(None, 7), next_incarnation(None, 8)
FREE = SlotHeaderInfo(SlotState.FREE, 0)


class NodeMachine(RuleBasedStateMachine):
    """`core` is the node under test. `required_step` is the step that rank 0 must always have in a slot."""

    def __init__(self) -> None:
        super().__init__()
        self.journal: list[Record] = []
        self.manifest: list[Record] = []
        self.headers: dict[int, SlotHeaderInfo] = {}
        self.generations: dict[int, int] = {}
        self.core = NodeStateMachine("job", "n0", NODE)
        self.store = next_incarnation(None, 1)
        self.coordinator = JobCoordinator("job", store=self.store, policy=CommitPolicy(durable=True))
        self.to_coordinator: list[Any] = []
        self.to_node: list[tuple[str, Any]] = []
        self.sent: list[tuple[str, WriterId, tuple[Any, ...], dict[str, Any]]] = []
        self.digests: list[commands.VerifySlot] = []
        self.persists: list[commands.StartPersist] = []
        self.sends: list[tuple[int, int]] = []
        self.fetch: commands.ReceiveSlot | None = None
        self.salvages: list[commands.SalvageSlot] = []
        self.processes: list[Process] = []
        self.others: list[ShardMetadata] = []
        self.saved: list[ShardMetadata] = []
        self.required_step: tuple[FencingToken, int] | None = None
        self.planning = False
        self.crash_after: int | None = None
        self.count = 3
        self.device = False

    @initialize(count=st.integers(3, 5), device=st.booleans())
    def begin_job(self, count: int, device: bool = False) -> None:
        self.count, self.device = count, device
        self.route_effects(self.coordinator.join("n1", OTHER, None, 0.0))
        self.open_epoch(None)
        self.do("resend")
        self.deliver_all()
        self.process_starts()

    # ------------------------------------------------------------ the daemon

    def do(self, method: str, *args: Any, actor: WriterId | None = None, **kwargs: Any) -> Effects[Any]:
        """Apply one event, check the slots that it frees or grants, store its records and execute its commands."""
        table = self.core.tables.get(0)
        before = {s.index: SlotBefore(s.state, s.generation, s.writer, s.shard) for s in table or ()}
        owner = self.core if hasattr(self.core, method) else self.core.allocator
        effects: Effects[Any] = getattr(owner, method)(*args, **kwargs)
        if method != "damaged":  # a damaged shard is dropped even if it is pinned
            self.check_effects(before, effects, actor)
        if self.crash_after is not None:
            self.keep(effects.records[: self.crash_after])
            self.restart()
            return Effects()
        self.keep(effects.records)
        for action in effects.actions:
            self.execute(action)
        return effects

    def check_effects(self, before: dict[int, SlotBefore], effects: Effects[Any], actor: WriterId | None) -> None:
        alive = {p.writer for p in self.processes if p.alive}
        if self.fetch is not None or self.salvages:
            alive.add(DAEMON)
        fills = (commands.GrantSlot, commands.ReceiveSlot, commands.SalvageSlot)
        for action in [action for action in effects.actions if isinstance(action, fills)]:
            writer = action.writer if isinstance(action, commands.GrantSlot) else DAEMON
            stalled = {p.writer for p in self.processes if (p.alive or p.left) and action.slot in p.stalled}
            assert stalled <= {writer}, f"{action} while the device of {stalled} may write there"
        for record in effects.records:
            if record["k"] not in ("grant", "free"):
                continue
            previous = before.get(record["slot"])
            if previous is not None and previous.state is SlotState.FILLING:
                assert previous.writer == actor or previous.writer not in alive, (
                    f"{record} while {previous.writer} may write there"
                )
            if previous is not None and previous.shard is not None and previous.state is SlotState.VERIFIED:
                assert (previous.shard.token, previous.shard.step) != self.required_step, (
                    f"{record} takes the newest committed step"
                )
                view = self.core.last_view
                if view is not None and self.core.history.in_lineage(previous.shard.token, previous.shard.step):
                    assert previous.shard.checkpoint not in (view.committed, view.restored), (
                        f"{record} takes a pinned step"
                    )
                reading = {(action.slot, action.generation) for action in self.persists}
                assert (record["slot"], previous.generation) not in reading, f"{record} while a durable write reads it"
                assert (record["slot"], previous.generation) not in self.sends, f"{record} while another node reads it"
            if record["k"] == "grant":
                assert record["gen"] > self.generations.get(record["slot"], -1), "generations only grow"

    def keep(self, records: tuple[Record, ...]) -> None:
        for record in records:
            (self.manifest if is_manifest_record(record) else self.journal).append(record)
            if record["k"] == "grant":
                self.generations[record["slot"]] = record["gen"]
            elif record["k"] == "verified":
                found = self.headers[record["slot"]]
                self.headers[record["slot"]] = replace(found, state=SlotState.VERIFIED)

    def execute(self, action: Any) -> None:
        if isinstance(action, commands.FreeSlot):
            self.headers[action.slot] = SlotHeaderInfo(SlotState.FREE, action.generation)
        elif isinstance(action, commands.RemoveSlot):
            del self.headers[action.slot]
            for process in self.processes:  # A new file with the same index is different memory.
                process.stalled.discard(action.slot)
        elif isinstance(action, commands.GrantSlot):
            slot = self.core.tables[0].slots[action.slot]
            assert (slot.state, slot.writer) == (SlotState.FILLING, action.writer)
            assert (slot.generation, action.token) == (action.generation, self.core.token)
            process = next(p for p in self.processes if p.writer == action.writer)
            if (action.slot, action.generation) not in process.used:
                process.grant = (action.slot, action.generation)
        elif isinstance(action, commands.VerifySlot):
            self.digests.append(action)
        elif isinstance(action, commands.StartPersist):
            self.persists.append(action)
        elif isinstance(action, commands.ReceiveSlot):
            self.fetch = action
        elif isinstance(action, commands.SalvageSlot):
            self.salvages.append(action)
        elif type(action).__name__.startswith("Send"):  # to the coordinator
            self.to_coordinator = [*self.to_coordinator[-11:], action]

    def restart(self) -> None:
        """Restart the daemon. Its slot files survive."""
        self.crash_after = None
        self.digests, self.persists, self.sends, self.fetch, self.planning = [], [], [], None, False
        self.salvages = []
        self.core, effects = self.rebuilt()
        self.keep(effects.records)
        for action in effects.actions:
            self.execute(action)
        for writer in sorted(self.core.writers() | self.core.reservations(), key=lambda writer: writer.pid):
            if not any(p.alive or p.left for p in self.processes if p.writer == writer):
                self.report_death(writer)

    def rebuilt(self, journal: list[Record] | None = None) -> tuple[NodeStateMachine, Effects[Any]]:
        headers = {(0, index): header for index, header in self.headers.items()}
        history = History.replay(self.manifest)
        records = self.journal if journal is None else journal
        return NodeStateMachine.rebuild("job", "n0", NODE, history=history, records=records, headers=headers)

    def report_death(self, writer: WriterId, *, exited: bool = True) -> None:
        granted = self.core.granted_to(writer)
        self.do("writer_dead", writer, {key: self.headers[key[1]] for key in granted}, actor=writer, exited=exited)

    @rule(lost=st.none() | st.integers(0, 3), compacted=st.booleans())
    def daemon_dies(self, lost: int | None, compacted: bool) -> None:
        """Crash now if `lost` is None, or else after writing that many records of the next event."""
        if compacted and 0 in self.core.tables:
            self.journal = table_records(self.core.tables[0])
        self.crash_after = lost
        if lost is None:
            self.restart()

    @rule(event=st.sampled_from(["resend", "resend", "coordinator_unreachable", "not_joined"]))
    def coordinator_is_unresponsive(self, event: str) -> None:
        self.do(event)

    # ------------------------------------------------------------ training

    def current(self) -> Process | None:
        return next((p for p in self.processes if p.alive and p.token == self.coordinator.token), None)

    def message(self, method: str, process: Process, *args: Any, lost: bool, **kwargs: Any) -> None:
        self.sent = [*self.sent[-11:], (method, process.writer, args, kwargs)]
        if not lost:
            self.do(method, 0, process.writer, *args, actor=process.writer, **kwargs)

    def register(self, process: Process) -> None:
        for index in process.slots:
            self.headers.setdefault(index, FREE)
        writer, slots = process.writer, process.slots
        self.do(
            "register",
            0,
            writer,
            process.token,
            world=2,
            tree_digest=TREE,
            slots=slots,
            device=process.device,
            actor=writer,
        )

    def write(self, process: Process, key: tuple[int, int], step: int, state: SlotState) -> None:
        """The process writes into the slot, under the header of `step`."""
        index, generation = key
        slot = self.core.tables[0].slots.get(index)
        assert slot is not None
        assert (slot.state, slot.writer, slot.generation) == (SlotState.FILLING, process.writer, generation)
        found, marked = shard(process.token, step), state is SlotState.FILLING and step % 3 > 0
        self.headers[index] = SlotHeaderInfo(state, generation, found, process.writer, marked)

    @precondition(lambda self: self.current() is None)
    @rule()
    def process_starts(self) -> None:
        head = self.coordinator.history.head
        if head is None or self.current() is not None:
            return
        writer = WriterId(100 + len(self.processes), 1)
        step = head.parent.step if head.parent is not None else 0
        process = Process(writer, head.token, step, tuple(range(self.count)), device=self.device)
        self.processes.append(process)
        self.register(process)
        self.do("restored", 0, head.token)

    @precondition(lambda self: self.current() is not None)
    @rule(new_layout=st.booleans(), low_memory=st.booleans(), data=st.data())
    def process_registers(self, new_layout: bool, low_memory: bool, data: st.DataObject) -> None:
        """Register again, possibly with a new layout. With `low_memory`, the old slots are shrunk first."""
        alive = [p for p in self.processes if p.alive]
        if alive:
            process = data.draw(st.sampled_from(alive))
            if new_layout:
                first = 0 if process.slots[0] else self.count
                process.slots = tuple(range(first, first + self.count))
                process.grant, process.filling = None, []
                if low_memory and process.token == self.core.token:
                    keep = [slot for slot in process.slots if slot in self.headers]
                    self.do("shrink_slots", 0, process.writer, keep, actor=process.writer)
            self.register(process)

    @precondition(lambda self: self.pick(0, lambda p: p.can_begin) is not None)
    @rule(back=st.integers(0, 2), message_lost=st.booleans())
    def process_begins(self, back: int, message_lost: bool) -> None:
        process = self.pick(back, lambda p: p.can_begin)
        if process is not None and process.grant is not None:
            process.step += 1
            key, process.grant = process.grant, None
            process.filling.append((key, process.step))
            process.used.add(key)
            if process.device:
                process.stalled.add(key[0])
            self.write(process, key, process.step, SlotState.FILLING)
            self.message("begin", process, process.token, process.step, *key, lost=message_lost)

    @precondition(lambda self: self.pick(0, lambda p: bool(p.filling)) is not None)
    @rule(back=st.integers(0, 2), digested=st.booleans(), message_lost=st.booleans(), busy=st.booleans())
    def process_seals(self, back: int, digested: bool, message_lost: bool, busy: bool = False) -> None:
        process = self.pick(back, lambda p: bool(p.filling))
        if process is not None:
            key, step = process.filling.pop(0)
            busy = busy and process.device
            if not busy:
                process.stalled.discard(key[0])
            self.write(process, key, step, SlotState.SEALED)
            found = shard(process.token, step)
            self.message("seal", process, found, *key, digested=digested, busy=busy, lost=message_lost)

    @precondition(lambda self: self.pick(0, lambda p: p.grant is not None or bool(p.filling)) is not None)
    @rule(back=st.integers(0, 2), message_lost=st.booleans())
    def process_skips(self, back: int, message_lost: bool) -> None:
        process = self.pick(back, lambda _: True)
        if process is not None:
            process.step += not process.filling
            key, step = process.filling.pop(0) if process.filling else ((None, 0), process.step)
            self.message("skip", process, process.token, step, "why", *key, lost=message_lost)

    @precondition(lambda self: bool(self.sent))
    @rule(data=st.data())
    def late_message(self, data: st.DataObject) -> None:
        """Deliver a delayed or duplicate message from a process."""
        if self.sent:
            method, writer, args, kwargs = data.draw(st.sampled_from(self.sent))
            self.do(method, 0, writer, *args, actor=writer, **kwargs)

    @precondition(lambda self: self.pick(0, lambda _: True) is not None)
    @rule(back=st.integers(0, 2), leaves=st.booleans())
    def process_dies(self, back: int, leaves: bool = False) -> None:
        process = self.pick(back, lambda _: True)
        if process is not None:
            process.alive, process.left = False, leaves and process.device
            self.report_death(process.writer, exited=not process.left)

    @precondition(lambda self: any(p.left for p in self.processes))
    @rule()
    def departed_process_exits(self) -> None:
        process = next(p for p in self.processes if p.left)
        process.left = False
        self.report_death(process.writer)

    @rule(count=st.integers(1, 3))
    def run_steps(self, count: int) -> None:
        """Run the common case: both ranks seal each step, and all messages arrive."""
        self.deliver_all()
        process = self.current()
        if process is None:
            self.process_starts()
        elif process.grant is None:
            self.register(process)
        for _ in range(count):
            self.process_begins(0, False)
            self.process_seals(0, True, False)
            self.other_rank(True)
            self.deliver_all()

    def pick(self, back: int, fit: Callable[[Process], bool]) -> Process | None:
        alive = [p for p in reversed(self.processes) if p.alive and fit(p)]
        return alive[min(back, len(alive) - 1)] if alive else None

    # ------------------------------------------------------------ work of the daemon

    @precondition(lambda self: bool(self.digests))
    @rule(good=st.booleans())
    def digested(self, good: bool) -> None:
        if self.digests:
            action = self.digests.pop(0)
            if good:
                self.do("digested", 0, action.slot, action.generation, action.shard)
            else:
                self.do("digest_failed", 0, action.slot, action.generation, "bits")

    @precondition(lambda self: bool(self.persists))
    @rule(good=st.booleans())
    def durable_write_ends(self, good: bool) -> None:
        if self.persists:
            action = self.persists.pop(0)
            slot = self.core.tables[0].slots[action.slot]
            assert (slot.generation, slot.shard) == (action.generation, action.shard)
            if good:
                self.do("persisted", 0, action.shard.checkpoint, {"at": "durable"})
            else:
                self.do("persist_failed", 0, action.shard.checkpoint, "disk full")

    @rule(begins=st.booleans(), which=st.integers(0, 2))
    def another_node_fetches(self, begins: bool, which: int) -> None:
        held = self.core.inventory().shards[which:]
        if begins and held and (slot := self.core.send(0, held[0].shard.checkpoint)) is not None:
            self.sends.append((slot.index, slot.generation))
        elif self.sends:
            self.do("sent", 0, *self.sends.pop(0))

    @precondition(lambda self: self.may_fetch())
    @rule()
    def fetch_begins(self) -> None:
        for index in range(self.count):
            self.headers.setdefault(index, FREE)
        self.do("receive", 0, created=range(self.count))

    def may_fetch(self) -> bool:
        """Allow a fetch after a fencing epoch opens and before its first process, which needs the shard, starts."""
        view = self.core.last_view
        if view is None or view.restored is None or self.fetch is not None or self.current() is not None:
            return False
        return self.core.find_slot(0, view.restored) is None

    @precondition(lambda self: self.fetch is not None)
    @rule(good=st.booleans())
    def fetch_ends(self, good: bool) -> None:
        head = self.coordinator.history.head
        if self.fetch is None or head is None:
            return
        action, parent = self.fetch, head.parent
        origin = self.coordinator.history.find(parent.epoch) if parent is not None else None
        if good and parent is not None and origin is not None:
            found = shard(origin.token, parent.step)
            self.headers[action.slot] = SlotHeaderInfo(SlotState.SEALED, action.generation, found, DAEMON)
            self.do("received", 0, action.slot, action.generation, found, actor=DAEMON)
        else:
            self.do("receive_failed", 0, action.slot, action.generation, actor=DAEMON)
        self.fetch = None

    @precondition(lambda self: bool(self.salvages))
    @rule(good=st.booleans())
    def salvage_ends(self, good: bool) -> None:
        """Complete the salvage of a dead process's snapshot, or fail it."""
        if self.salvages:
            action, key = self.salvages[0], self.salvages[0].slot
            slot = self.core.tables[0].slots[key]
            assert (slot.writer, slot.generation) == (DAEMON, action.generation), "the slot is not reused meanwhile"
            if good:
                self.headers[key] = replace(self.headers[key], state=SlotState.VERIFIED, has_boundary_digest=False)
                self.do("salvaged", 0, key, action.generation, action.shard, actor=DAEMON)
            else:
                self.do("receive_failed", 0, key, action.generation, actor=DAEMON)
            self.salvages = [one for one in self.salvages if one is not action]

    @precondition(lambda self: self.required_step is not None)
    @rule(data=st.data())
    def bits_flip(self, data: st.DataObject) -> None:
        held = list(self.core.inventory().shards)
        if held and self.coordinator.token is not None:
            found = data.draw(st.sampled_from(held)).shard
            if (found.token, found.step) == self.required_step or self.coordinator.committed == found.checkpoint:
                return
            self.route_effects(
                self.coordinator.source_failed(
                    self.coordinator.token, BadSource(found.checkpoint, 0, "memory", "n0", "bits")
                )
            )
            if self.core.history.in_lineage(found.token, found.step) and found.step < (self.required_step or (0, 0))[1]:
                self.do("damaged", 0, found.checkpoint, "bits")

    # ------------------------------------------------------------ the coordinator

    def route_effects(self, effects: Effects[Any]) -> None:
        """Queue the coordinator's messages for the node, and track its commits."""
        for action in effects.actions:
            if isinstance(action, CoordinatorReply) and action.node == "n0":
                self.queue_for_node("apply_reply", action)
            elif isinstance(action, events.PublishView):
                self.queue_for_node("apply_view", action.view)
            elif isinstance(action, events.NodeJoined) and action.node == "n0":
                self.queue_for_node("joined", action.view)
            elif isinstance(action, events.NodeNotJoined):
                self.queue_for_node("not_joined", None)
            elif isinstance(action, events.WriteManifest):
                self.route_effects(self.coordinator.manifest_written(action.checkpoint, 0.0))
            elif isinstance(action, events.CheckpointCommitted) and action.tier == "memory":
                metadata = self.coordinator.history.find(action.checkpoint.epoch)
                assert metadata is not None
                key = (metadata.token, action.checkpoint.step)
                assert self.holds(*key), f"{action.checkpoint} is committed, and its slot is gone"
                self.saved += [shard(*key, 0), shard(*key, 1)]
                if self.required_step is None or self.required_step[0] != key[0] or key[1] > self.required_step[1]:
                    self.required_step = key

    def queue_for_node(self, method: str, value: Any) -> None:
        self.to_node = [*self.to_node[-11:], (method, value)]

    def holds(self, token: FencingToken, step: int) -> bool:
        return 0 in self.core.tables and self.core.tables[0].find(token, step) is not None

    def deliver_to_coordinator(self, action: Any) -> None:
        if isinstance(action, commands.SendReport):
            self.route_effects(self.coordinator.report(action.report, 0.0))
        elif isinstance(action, commands.SendSkip):
            self.route_effects(self.coordinator.skip(action.skipped, 0.0))
        elif isinstance(action, commands.SendRestored):
            self.route_effects(self.coordinator.restored(action.restored, 0.0))
        elif isinstance(action, commands.SendJoin):
            self.route_effects(self.coordinator.join("n0", NODE, action.inventory, 0.0))
        else:
            self.route_effects(
                self.coordinator.durable_failed(action.token, action.step, action.rank, action.reason, 0.0)
            )

    def deliver_to_node(self, method: str, value: Any) -> None:
        self.do(method, *(() if value is None else (value,)))

    @precondition(lambda self: bool(self.to_coordinator))
    @rule(back=st.integers(0, 11))
    def coordinator_receives(self, back: int) -> None:
        if self.to_coordinator:
            self.deliver_to_coordinator(self.to_coordinator[max(-1 - back, -len(self.to_coordinator))])

    @precondition(lambda self: bool(self.to_node))
    @rule(back=st.integers(0, 11))
    def node_receives(self, back: int) -> None:
        if self.to_node:
            self.deliver_to_node(*self.to_node[max(-1 - back, -len(self.to_node))])

    @rule()
    def deliver_all(self) -> None:
        """Deliver all queued messages in order, and then their replies."""
        for _ in range(3):
            outgoing, self.to_coordinator = self.to_coordinator, []
            for action in outgoing:
                self.deliver_to_coordinator(action)
            incoming, self.to_node = self.to_node, []
            for method, value in incoming:
                self.deliver_to_node(method, value)

    @precondition(lambda self: self.current() is not None)
    @rule(sealed=st.booleans())
    def other_rank(self, sealed: bool) -> None:
        """Advance rank 1 to the step of rank 0, and report all of its shards again."""
        process = self.current()
        if process is None:
            return
        saved_steps = [s.step for s in self.others if s.token == process.token]
        committed = self.coordinator.committed
        if sealed and process.step > max(saved_steps, default=0):
            self.others.append(shard(process.token, process.step, 1))
        held = [s for s in self.others if s.token == process.token]
        held = [s for s in held if committed is None or committed.epoch < s.token.epoch or s.step >= committed.step]
        steps = tuple(s.step for s in held)
        passed = max([process.step, *steps])
        if not sealed:
            skipped = SkipReport(self.store, "n1", OTHER, process.token, 1, process.step, "why", passed, steps)
            if process.step not in steps:
                self.route_effects(self.coordinator.skip(skipped, 0.0))
        for found in held:
            self.route_effects(
                self.coordinator.report(ShardReport(self.store, "n1", OTHER, found, "memory", passed, steps), 0.0)
            )

    @precondition(lambda self: self.coordinator.committed is not None and not self.coordinator.view.persist)
    @rule()
    def durable_is_wanted(self) -> None:
        if self.coordinator.token is not None:
            self.route_effects(self.coordinator.want_durable(self.coordinator.token, 0, 0.0))

    @precondition(lambda self: bool(self.coordinator.view.persist))
    @rule()
    def other_part_is_durable(self) -> None:
        for found in self.others:
            if found.token == self.coordinator.token and found.step in self.coordinator.view.persist:
                report = ShardReport(
                    self.store, "n1", OTHER, found, "durable", found.step, (found.step,), {"at": "durable"}
                )
                self.route_effects(self.coordinator.report(report, 0.0))

    @rule(wiped=st.booleans())
    def coordinator_restarts(self, wiped: bool) -> None:
        epochs = self.coordinator.history.epochs()
        self.store = next_incarnation(self.store, 0)
        records = () if wiped else self.coordinator.to_records()
        self.coordinator = JobCoordinator.replay("job", records, store=self.store, policy=CommitPolicy(durable=True))
        self.route_effects(self.coordinator.join("n1", OTHER, self.inventory_of_other(epochs), 0.0))

    def inventory_of_other(self, epochs: tuple[EpochMetadata, ...] = ()) -> ShardInventory:
        held = tuple(StoredShard(found, ShardAddress("memory", "n1", {})) for found in self.others)
        return ShardInventory("n1", OTHER, held, epochs)

    @precondition(lambda self: not self.planning and bool(self.saved))
    @rule()
    def restore_is_planned(self) -> None:
        """Keep all of the node's shards until the fencing epoch is open."""
        self.core.hold()
        self.planning = True

    @precondition(lambda self: self.planning)
    @rule(at_most=st.none() | st.integers(0, 6), walk_back=st.booleans())
    def restore_is_decided(self, at_most: int | None, walk_back: bool) -> None:
        self.crash_after = None
        self.open_epoch(at_most)
        head = self.coordinator.history.head
        if walk_back and head is not None and head.parent is not None:
            self.coordinator.history.quarantine(head.parent, "bits")
            plan = self.plan(head.parent.step - 1)
            if plan is not None and plan.checkpoint is not None:
                self.route_effects(self.coordinator.reparent(head.token, plan))
                self.require_parent_step()
            else:
                self.required_step = None
        self.do("apply_view", self.coordinator.view)
        self.planning = False
        self.do("release")

    def plan(self, at_most: int | None) -> Any:
        saved = ShardInventory(
            "", "", tuple(StoredShard(found, ShardAddress("durable", "", {})) for found in self.saved)
        )
        try:
            return self.coordinator.plan([self.core.inventory(), self.inventory_of_other(), saved], at_most=at_most)
        except NothingRestorable:
            return None

    def open_epoch(self, at_most: int | None) -> None:
        number = self.coordinator.history.epoch
        plan = self.plan(at_most) or self.coordinator.plan([], fresh=True)
        self.route_effects(self.coordinator.open_epoch(f"{number + 1:032x}", plan, world=2, expected=number, now=0.0))
        self.require_parent_step()

    def require_parent_step(self) -> None:
        head = self.coordinator.history.head
        assert head is not None
        metadata = self.coordinator.history.find(head.parent.epoch) if head.parent is not None else None
        key = (metadata.token, head.parent.step) if metadata is not None and head.parent is not None else None
        self.required_step = key if key is not None and self.holds(*key) else None

    # ------------------------------------------------------------ invariants

    @invariant()
    def required_step_is_in_a_slot(self) -> None:
        assert self.required_step is None or self.holds(*self.required_step), f"step {self.required_step} is lost"

    @invariant()
    def reservations_end_with_their_process(self) -> None:
        running = {p.writer for p in self.processes if p.device and (p.alive or p.left)}
        assert self.core.reservations() <= running

    @invariant()
    def records_rebuild_the_same_state(self) -> None:
        """A node rebuilt from the full or the compacted journal matches the running one."""
        table = self.core.tables.get(0)
        if table is None:
            return
        for journal in (self.journal, table_records(table)):
            rebuilt, _ = self.rebuilt(journal)
            assert rebuilt.history.lineage == self.core.history.lineage
            assert rebuilt.history.quarantined == self.core.history.quarantined
            assert rebuilt.history.highest_step >= self.core.history.highest_step
            for slot in table:
                rebuilt_slot, header = rebuilt.tables[0].slots[slot.index], self.headers[slot.index]
                sealed = header.generation == slot.generation and header.state >= SlotState.SEALED
                assert rebuilt_slot.generation == slot.generation
                assert slot.reserved_for in (None, rebuilt_slot.reserved_for), "a restart keeps every reservation"
                if slot.state is SlotState.FILLING and not sealed:
                    fetched = slot.writer == DAEMON and slot.dead_writer is None
                    assert rebuilt_slot.state is (SlotState.FREE if fetched else SlotState.FILLING)
                    assert fetched or (rebuilt_slot.writer, rebuilt_slot.token) == (
                        slot.dead_writer or slot.writer,
                        slot.token,
                    )
                elif slot.state is SlotState.FILLING:
                    assert (rebuilt_slot.state, rebuilt_slot.shard) == (SlotState.SEALED, header.shard)
                else:
                    assert (rebuilt_slot.state, rebuilt_slot.shard) == (slot.state, slot.shard)
