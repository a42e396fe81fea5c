"""Minimal daemons around the real state machines. They persist records, then act, and may crash in between."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from baftd.checkpoint.commit import events as commit
from baftd.checkpoint.commit.events import CommitPolicy, CoordinatorEvent
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.cadence import CadenceProposal, SnapshotCadence
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, WriterId, next_incarnation
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardMetadata
from baftd.checkpoint.model.records import Effects, Record, is_manifest_record, replicated_from_record
from baftd.checkpoint.model.reports import CoordinatorReply
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node import commands
from baftd.checkpoint.node.commands import NodeCommand
from baftd.checkpoint.node.leftovers import Purpose
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.node.slots import SlotHeaderInfo
from baftd.checkpoint.redundancy.parity import ParityBlock, relevant_parity
from baftd.checkpoint.redundancy.replica_buffers import are_obsolete, choose_buffer
from baftd.storage.base.retention import to_delete
from tests.simulation.aux_replication import LightCopying
from tests.simulation.capacity import Capacity
from tests.simulation.fault_model import Weather
from tests.simulation.oracle import Oracle
from tests.simulation.parity import read_kept
from tests.simulation.parity_groups import Agreement, Grouping
from tests.simulation.replication import Copying
from tests.simulation.scheduler import Scheduler, Violation
from tests.simulation.slot_memory import SlotMemory
from tests.simulation.strides import StrideModel
from tests.simulation.trace_format import show
from tests.simulation.world import Bytes, Content, DurableDirectory, Machine, digest

if TYPE_CHECKING:
    from tests.simulation.training import Process

__all__ = ["Cluster", "Rules", "SimCoordinator", "SimNode"]


@dataclass(frozen=True)
class Rules:
    """The classes under test. A test of the test puts a broken one in."""

    node: type[NodeStateMachine] = NodeStateMachine
    coordinator: type[JobCoordinator] = JobCoordinator
    history: type[History] = History
    keep_records: Callable[[Record], bool] = lambda _: True
    place_for: Callable[..., int | None] = choose_buffer
    counting: Callable[..., dict[int, CheckpointId]] = relevant_parity
    are_left: Callable[..., bool] = are_obsolete
    parity: type[ParityBlock] = ParityBlock
    agreement: type[Agreement] = Agreement
    is_due: Callable[[SnapshotCadence, int, int], bool] = SnapshotCadence.is_due
    to_delete: Callable[..., list[CheckpointId]] = to_delete


TIMED = ("join", "report", "skip", "restored", "manifest_written", "durable_failed", "copy_failed", "tick")
"""What a coordinator is told with the time, last."""


@dataclass
class Cluster:
    """Everything one run shares."""

    sched: Scheduler
    rules: Rules
    oracle: Oracle
    machines: dict[str, Machine]
    durable: DurableDirectory
    policy: CommitPolicy
    slots: int
    nodes: dict[str, SimNode] = field(default_factory=dict)
    processes: dict[WriterId, Process] = field(default_factory=dict)
    coordinator: SimCoordinator = field(init=False)
    origins: dict[FencingToken, FencingToken | None] = field(default_factory=dict)
    weather: Weather = field(default_factory=Weather)
    copies: int = 0
    """Nodes that are to keep copies of each node's shards."""
    transfer: float = 0.0
    """Seconds that a copy of a shard takes at most."""
    alike: bool = False
    """Nodes hold the same tensors: a copy rests on the slots of the node that keeps it."""
    light: int | None = None
    """Small state is copied beside that, drawn from this seed; None: it is not."""
    lighted: int = 0
    """Copies of small state that were made."""
    group: int = 0
    """Nodes of a parity group, at most. 0: there are copies, or nothing."""
    rebuilt: int = 0
    """Shards that were brought back from parity."""
    plans: random.Random = field(default_factory=random.Random)
    """Draws when what ranks hold is divided anew."""
    memory: SlotMemory | None = None
    """Backs sparse slots. None if all slots are created with memory."""
    strides: StrideModel = field(default_factory=StrideModel)
    capacity: Capacity | None = None
    """None if memory and disk are unlimited."""

    def read(self, shard: ShardMetadata, source: ShardAddress) -> Content | None:
        """Return the bytes at a shard's source, or None if it is gone."""
        rank, content = shard.rank, None
        if source.tier == "memory":
            other = self.machines[source.node]
            held = other.slots.get((source.place["rank"], source.place["slot"])) if other.up else None
            if held is not None and held.header.generation == source.place["gen"]:
                content = held.content if held.header.state >= SlotState.SEALED else None
        elif source.tier == "peer":
            content = read_kept(self, shard, source)
        else:
            entry = self.durable.checkpoints.get(shard.checkpoint)
            content = entry.shards[rank][1] if entry is not None and rank in entry.shards else None
        return content


class SimCoordinator:
    """The coordinator's shell: a journal, and messages."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.journal: list[Record] = []
        self.store = next_incarnation(None, 0)
        self.core: JobCoordinator | None = None
        self.down_until = 0.0
        self.start()

    def start(self) -> None:
        """Come up with what the journal says, as a new store."""
        cluster = self.cluster
        self.core = cluster.rules.coordinator.replay(
            "job", self.journal, store=self.store, policy=cluster.policy, now=cluster.sched.now
        )
        if cluster.rules.history is not History:
            self.core.history.__class__ = cluster.rules.history  # in place: the coordinator's components share it
        for name in cluster.nodes:
            cluster.sched.send(cluster.nodes[name].on_view, self.core.view)

    def crash(self, wiped: bool, away: float) -> None:
        """Lose all that is not in the journal, or that as well."""
        if self.cluster.sched.tracing:
            self.cluster.sched.trace("coordinator", "WIPED" if wiped else "CRASH")
        if wiped:
            self.journal.clear()
            told = [record for node in self.cluster.nodes.values() for record in node.machine.journal]
            heard = {replicated_from_record(one["copied"]) for one in told if one["k"] == "copied"}
            self.cluster.oracle.wiped(heard)
        self.store = next_incarnation(self.store, self.cluster.sched.rng.getrandbits(64))
        self.core = None
        for node in self.cluster.nodes.values():
            if node.core is not None and self.cluster.sched.chance(0.8):
                node.execute(node.core.coordinator_unreachable())
        self.cluster.sched.at(away, self._restart, self.store)

    def _restart(self, store: str) -> None:
        if store == self.store and self.core is None:
            self.start()

    def call(self, method: str, *args: Any) -> None:
        """A message has arrived."""
        core = self.core
        if core is None:
            return
        if method == "propose" and args[0] != core.token:
            return  # it would raise `Fenced`
        if method in TIMED:
            args = (*args, self.cluster.sched.now)
        self.execute(getattr(core, method)(*args))

    def execute(self, ready: Effects[CoordinatorEvent]) -> None:
        """Persist, then act; a crash may come after any record."""
        cluster, core = self.cluster, self.core
        sched = cluster.sched
        assert core is not None
        for record in ready.records:
            if cluster.weather.torn_shells and sched.chance(cluster.weather.torn_shells):
                self.crash(wiped=False, away=sched.rng.uniform(0.1, 1.0))
                return
            self.journal.append(record)
            if record["k"] == "epoch":
                facts = EpochMetadata.from_record(record)
                if facts.token in cluster.origins:
                    cluster.oracle.opened(facts, cluster.origins[facts.token])
            elif record["k"] == "durable":
                cluster.oracle.became_durable(core.token, CheckpointId(*record["checkpoint"]))
        for order in ready.actions:
            if sched.tracing and not isinstance(order, CoordinatorReply | commit.PublishView | commit.NodeJoined):
                sched.trace("coordinator", show(order))
            if (
                isinstance(order, CoordinatorReply | commit.NodeJoined | commit.NodeNotJoined)
                and order.node not in cluster.nodes
            ):
                continue  # it is gone for good
            if isinstance(order, CoordinatorReply):
                sched.send(cluster.nodes[order.node].on_answer, order)
            elif isinstance(order, commit.PublishView):
                if all(node.name in core.nodes for node in cluster.nodes.values()):
                    cluster.oracle.published(order.view)
                for node in cluster.nodes.values():
                    sched.send(node.on_view, order.view)
            elif isinstance(order, commit.NodeJoined):
                if order.accepted:
                    sched.send(cluster.nodes[order.node].on_joined, order.incarnation, order.view)
            elif isinstance(order, commit.NodeNotJoined):
                sched.send(cluster.nodes[order.node].on_not_joined, order.incarnation)
            elif isinstance(order, commit.CheckpointCommitted):
                if order.tier == "memory":
                    cluster.oracle.committed(
                        core.token, order.checkpoint, core.shard_nodes, core.nodes, core.history.quarantined
                    )
                elif order.tier == "peer":
                    cluster.oracle.copied(core.token, order.checkpoint, core.nodes, cluster.copies)
            elif isinstance(order, commit.WriteManifest):
                if order.node in cluster.nodes:
                    sched.send(cluster.nodes[order.node].on_manifest, order, core.history.lineage)
            elif isinstance(order, commit.ApplyRetention):
                cluster.durable.retain(cluster.rules.to_delete, order.pinned, core.history)
            elif isinstance(order, commit.JobFinished) and order.tier == "durable":
                cluster.oracle.finished()


class SimNode:
    """The daemon of one machine: a core, and what it does to slots, disk and processes."""

    def __init__(self, cluster: Cluster, machine: Machine) -> None:
        self.cluster = cluster
        self.machine = machine
        self.core: NodeStateMachine | None = None
        self._canceled = None
        self.life = 0
        self.fetching: dict[int, tuple[int, int]] = {}
        self.proposal: tuple[FencingToken, CadenceProposal] | None = None
        self.copying, self.grouping = Copying(self), Grouping(self)
        self.light = LightCopying(self, cluster.light) if cluster.light is not None else None

    @property
    def protector(self) -> Copying | Grouping:
        """Whatever has other nodes keep something of this node's shards."""
        return self.grouping if self.cluster.group else self.copying

    @property
    def name(self) -> str:
        """The node's name."""
        return self.machine.name

    # ------------------------------------------------------------ life

    def boot(self) -> None:
        """Switch the machine on: its memory is new."""
        machine, sched = self.machine, self.cluster.sched
        machine.up = True
        machine.incarnation = next_incarnation(machine.incarnation or None, sched.rng.getrandbits(64))
        machine.forget()
        self.start_daemon()

    def power_off(self) -> None:
        """The machine dies with all its processes; the disk stays."""
        machine, cluster = self.machine, self.cluster
        if cluster.sched.tracing:
            cluster.sched.trace(self.name, "NODE CRASH")
        machine.up = False
        cluster.oracle.loses(machine)
        self.core = None
        self.proposal = None
        self.life += 1
        machine.forget()
        for key in [key for key in cluster.oracle.grants if key[0] == self.name]:
            del cluster.oracle.grants[key]
        for key in [key for key in cluster.oracle.reading if key[0] == self.name]:
            del cluster.oracle.reading[key]
        for process in list(cluster.processes.values()):
            if process.node is self:
                process.vanish()

    def kill_daemon(self) -> None:
        """Only the daemon dies; slots and processes stay."""
        if self.cluster.sched.tracing:
            self.cluster.sched.trace(self.name, "DAEMON CRASH")
        self.core = None
        self.proposal = None
        self.life += 1
        for key in [key for key in self.cluster.oracle.reading if key[0] == self.name]:
            del self.cluster.oracle.reading[key]

    def start_daemon(self) -> None:
        """Start the daemon beside what is in memory and on disk."""
        machine, cluster = self.machine, self.cluster
        if not machine.up or self.core is not None:
            return
        self.life += 1
        self.fetching.clear()
        self.copying, self.grouping = Copying(self), Grouping(self)
        history = cluster.rules.history.replay(machine.manifest)
        headers: dict[tuple[int, int], SlotHeaderInfo | None] = {
            key: held.header for key, held in machine.slots.items()
        }
        unbacked = [key for key, held in machine.slots.items() if not held.backed]
        core, ready = cluster.rules.node.rebuild(
            "job", self.name, machine.incarnation, history=history, records=machine.journal, headers=headers,
            unbacked=unbacked,
        )  # fmt: skip
        self.core = core
        if cluster.sched.tracing:
            cluster.sched.trace(self.name, f"daemon starts, slots: {self._slots()}")
        self.execute(ready)
        if self.light is not None:
            self.light.begin()
        if self.core is None:
            return
        for writer in self.core.writers():
            process = cluster.processes.get(writer)
            if process is None or not process.alive:
                self.on_death(writer)
            if self.core is None:
                return
        self._timer(self.life)
        if cluster.memory is not None:
            cluster.memory.tick(self, self.life)
        for process in cluster.processes.values():
            if process.node is self and process.alive:
                cluster.sched.at(0.05, process.reconnect)

    def _slots(self) -> str:
        return ", ".join(
            f"{rank}/{slot} {held.header.state.name}@{held.header.generation}"
            for (rank, slot), held in sorted(self.machine.slots.items())
        )

    def _timer(self, life: int) -> None:
        if self.core is None or life != self.life:
            return
        self.execute(self.core.resend())
        self.tell("poll", self.name, self.machine.incarnation)
        self._say_proposal()
        self.cluster.sched.at(0.7, self._timer, life)

    def propose(self, every: int, probe: int) -> None:
        """The planning loop of this node finds that its ranks need this cadence."""
        core = self.core
        if core is None or core.token is None:
            return
        newest = max(
            (step for (token, _), step in core._reporter._last_steps.items() if token == core.token), default=0
        )
        strides = self.cluster.strides
        every *= strides.unit
        proposal = CadenceProposal(self.name, every, probe, step=newest, why=f"{every} steps", stride=strides.typical)
        self.proposal = core.token, proposal
        self._say_proposal()

    def _say_proposal(self) -> None:
        if self.proposal is not None and self.core is not None and self.core.token == self.proposal[0]:
            self.tell("propose", self.proposal[0], self.machine.incarnation, self.proposal[1])

    def tell(self, method: str, *args: Any) -> None:
        """Send a message to the coordinator."""
        self.cluster.sched.send(self.cluster.coordinator.call, method, *args)

    # ------------------------------------------------------------ messages in

    def on_view(self, view: JobView) -> None:
        """A view was published."""
        if self.core is not None:
            self.execute(self.core.apply_view(view))

    def on_answer(self, answer: CoordinatorReply) -> None:
        """The answer to something this node said."""
        if self.core is not None:
            if self.cluster.sched.tracing:
                what = f"{answer.tier or 'skip'} rank {answer.rank} step {answer.step}"
                self.cluster.sched.trace(self.name, f"answer to {what}: {answer.verdict.value} {answer.detail}")
            self.execute(self.core.apply_reply(answer))

    def on_joined(self, incarnation: str, view: JobView) -> None:
        """The coordinator has taken this node in."""
        if self.core is not None and incarnation == self.machine.incarnation:
            self.execute(self.core.joined(view))

    def on_not_joined(self, incarnation: str) -> None:
        """The coordinator does not know this node."""
        if self.core is not None and incarnation == self.machine.incarnation:
            self.execute(self.core.not_joined())

    def on_death(self, writer: WriterId) -> None:
        """The kernel says that a process is gone."""
        if self.core is not None:
            headers = {key: self._header(key) for key in self.core.granted_to(writer)}
            self.execute(self.core.writer_dead(writer, headers))

    def on_manifest(self, order: commit.WriteManifest, line: tuple[EpochMetadata, ...]) -> None:
        """This node writes a checkpoint's manifest."""
        if self.core is None:
            return
        if self.cluster.durable.commit(order.checkpoint, order.token, order.origin.world, line):
            self.tell("manifest_written", order.checkpoint)

    def client(self, method: str, *args: Any, **kwargs: Any) -> None:
        """A message of a training process."""
        if method == "register":
            self.declare(*args)
        elif self.core is not None:
            self.execute(getattr(self.core, method)(*args, **kwargs))

    def declare(self, process: Process, indices: Sequence[int]) -> None:
        """What the daemon does on a Declare: make the slot files, then tell the core."""
        if self.core is None:
            return
        memory, files = self.cluster.memory, self.machine.slots
        if self.cluster.capacity is not None and process.token == self.core.token:
            provided = self.cluster.capacity.provision(self, process) if process.alive else None
            if provided is None:
                self.cluster.sched.at(1.0, process.declare)
                return
            indices = provided
        for slot in indices if process.token == self.core.token else ():
            files.setdefault((process.rank, slot), Bytes(backed=memory is None))
        known = {slot.index for slot in self.core.tables.get(process.rank) or ()}
        new = [slot for slot in indices if slot not in known and (process.rank, slot) in files]
        self.execute(
            self.core.register(
                process.rank,
                process.writer,
                process.token,
                world=process.run.world,
                tree_digest=process.tree,
                slots=list(indices),
                unbacked=[slot for slot in new if not files[(process.rank, slot)].backed],
                minimum=None if memory is None else memory.minimum,
            )
        )

    def _header(self, key: tuple[int, int]) -> SlotHeaderInfo | None:
        held = self.machine.slots.get(key)
        return held.header if held is not None else None

    # ------------------------------------------------------------ orders

    def execute(self, ready: Effects[NodeCommand]) -> None:
        """Persist, then act; the daemon may die after any record."""
        cluster, machine = self.cluster, self.machine
        sched, oracle = cluster.sched, cluster.oracle
        for record in ready.records:
            if cluster.weather.torn_shells and sched.chance(cluster.weather.torn_shells):
                self.kill_daemon()
                sched.at(sched.rng.uniform(0.05, 1.0), self.start_daemon)
                return
            if not cluster.rules.keep_records(record):
                pass
            elif is_manifest_record(record):
                machine.manifest.append(record)
            else:
                machine.journal.append(record)
            kind = record["k"]
            if kind == "grant":
                writer = WriterId(*record["writer"])
                if not machine.slots[(record["rank"], record["slot"])].backed:
                    raise Violation(f"memory: {self.name} grants a slot without memory: {record}")
                oracle.granted(self.name, record["rank"], record["slot"], record["gen"], writer)
            elif kind == "free":
                oracle.freed(self.name, record["rank"], record["slot"])
            elif kind == "verified":
                oracle.freed(self.name, record["rank"], record["slot"])
                oracle.verified_any = True
            elif kind == "copied":
                oracle.heard(replicated_from_record(record["copied"]))
        for order in ready.actions:
            if sched.tracing:
                sched.trace(self.name, show(order))
            _ORDERS[type(order)](self, order)

    def _join(self, order: commands.SendJoin) -> None:
        self.tell("join", self.name, self.machine.incarnation, order.inventory)

    def _report(self, order: commands.SendReport) -> None:
        self.tell("report", order.report)

    def _skip(self, order: commands.SendSkip) -> None:
        self.tell("skip", order.skipped)

    def _restored(self, order: commands.SendRestored) -> None:
        self.tell("restored", order.restored)

    def _persist_failed(self, order: commands.SendPersistFailed) -> None:
        self.tell("durable_failed", order.token, order.step, order.rank, order.reason)

    def _to_process(self, order: Any) -> None:
        process = self.cluster.processes.get(order.writer)
        if process is not None and process.alive and process.node is self:
            self.cluster.sched.at(0.01, process.hear, order, self.life)

    def _free(self, order: commands.FreeSlot) -> None:
        held = self.machine.slots[(order.rank, order.slot)]
        held.header = SlotHeaderInfo(SlotState.FREE, order.generation)

    def _back(self, order: commands.BackSlot) -> None:
        assert self.cluster.memory is not None
        self.cluster.memory.back(self, order)

    def _release(self, order: commands.ReleaseSlot) -> None:
        assert self.cluster.memory is not None
        self.cluster.memory.release(self, order)

    def _remove(self, order: commands.RemoveSlot) -> None:
        del self.machine.slots[(order.rank, order.slot)]

    def _digest(self, order: commands.VerifySlot) -> None:
        self.cluster.sched.at(self.cluster.sched.rng.uniform(0.05, 0.4), self._digested, self.life, order)

    def _cancel_digest(self, order: commands.CancelVerify) -> None:
        """Only the latest cancellation arrives in time."""
        self._canceled = (self.life, order.rank, order.slot, order.generation)

    def _digested(self, life: int, order: commands.VerifySlot) -> None:
        if life != self.life or self.core is None:
            return
        if (life, order.rank, order.slot, order.generation) == self._canceled:
            self.execute(self.core.digest_canceled(order.rank, order.slot, order.generation))
            return
        held = self.machine.slots[(order.rank, order.slot)]
        shard = replace(order.shard, root_digest=digest(held.content), digests=b"")
        self.execute(self.core.digested(order.rank, order.slot, order.generation, shard))

    def _persist(self, order: commands.StartPersist) -> None:
        key = (self.name, order.rank, order.slot)
        self.cluster.oracle.reading[key] = order.generation
        self.cluster.sched.at(self.cluster.sched.rng.uniform(0.2, 2.5), self._persisted, self.life, order)

    def _persisted(self, life: int, order: commands.StartPersist) -> None:
        cluster = self.cluster
        if life != self.life or self.core is None:
            return
        cluster.oracle.reading.pop((self.name, order.rank, order.slot), None)
        shard = order.shard
        held = self.machine.slots[(order.rank, order.slot)]
        fine = digest(held.content) == shard.root_digest
        if fine and cluster.sched.chance(cluster.weather.full_disk):
            fine = False  # a full disk
        fine = fine and (cluster.capacity is None or cluster.capacity.admit_shard(self, order))
        head = self.core.history.find(shard.token.epoch)
        if fine and cluster.durable.write(shard, held.content, head.parent if head else None, order.token):
            self.execute(self.core.persisted(order.rank, shard.checkpoint, {"at": "durable"}))
        else:
            self.execute(self.core.persist_failed(order.rank, shard.checkpoint, "disk full or fenced"))

    def _copy(self, order: commands.StartReplication) -> None:
        if not order.aux_only:
            self.protector.start(order)
        elif self.light is not None:
            self.light.start(order)

    def _copy_failed(self, order: commands.SendReplicationFailed) -> None:
        self.tell("copy_failed", order.token, order.step, order.rank, order.reason, order.pause)

    def _nothing(self, order: Any) -> None:
        """Logged only; a durable write that is cancelled ends by itself here."""

    # ------------------------------------------------------------ restore

    def fetch(self, rank: int, shard: ShardMetadata, source: ShardAddress, done: Callable[[str], None]) -> None:
        """Bring a shard into a slot of this node. `done` gets "" or what went wrong: "gone", "bad"."""
        core, machine = self.core, self.machine
        if core is None:
            done("gone")
            return
        usable = [slot.index for slot in core.tables.get(rank) or () if slot.is_backed and not slot.retired]
        place, capacity = None, self.cluster.capacity
        if capacity is not None:
            usable = [index for index in usable if machine.slots[rank, index].tree == shard.tree_digest]
        for made in ([], [max((index + 1 for owner, index in machine.slots if owner == rank), default=0)]):
            if not usable and not made:
                continue
            if made and capacity is not None:
                file = Bytes(nbytes=capacity.shard_bytes(shard.world), tree=shard.tree_digest)
                if not capacity.allocate(self, file.nbytes, Purpose.RESTORE):
                    break
                made[0] = machine.new_slot(rank, file)
            elif made:
                machine.slots[(rank, made[0])] = Bytes()
            ready = core.receive(rank, made or usable, created=made)
            self.execute(ready)
            place = next((o for o in ready.actions if isinstance(o, commands.ReceiveSlot)), None)
            if self.core is not core:
                done("gone")
                return
            if place is not None:
                break
        if place is None:
            done("no room")
            return
        delay = self.cluster.sched.rng.uniform(0.1, 0.8)
        self.cluster.sched.at(delay, self._fetched, self.life, place, shard, source, done)

    def _fetched(
        self,
        life: int,
        place: commands.ReceiveSlot,
        shard: ShardMetadata,
        source: ShardAddress,
        done: Callable[[str], None],
    ) -> None:
        cluster, core = self.cluster, self.core
        if life != self.life or core is None:
            done("gone")
            return
        rank, content = place.rank, cluster.read(shard, source)
        if content is None or digest(content) != shard.root_digest:
            self.execute(core.receive_failed(rank, place.slot, place.generation))
            done("gone" if content is None else "bad")
            return
        cluster.oracle.writes(self.name, rank, place.slot, place.generation, WriterId(0, 0))
        held = self.machine.slots[(rank, place.slot)]
        held.content = content
        held.header = SlotHeaderInfo(SlotState.VERIFIED, place.generation, shard, WriterId(0, 0))
        self.execute(core.received(rank, place.slot, place.generation, shard))
        done("")


_ORDERS: dict[type, Callable[[SimNode, Any], None]] = {
    commands.SendJoin: SimNode._join,
    commands.SendReport: SimNode._report,
    commands.SendSkip: SimNode._skip,
    commands.SendRestored: SimNode._restored,
    commands.SendPersistFailed: SimNode._persist_failed,
    commands.GrantSlot: SimNode._to_process,
    commands.RefuseGrant: SimNode._nothing,
    commands.NotifyCommitted: SimNode._to_process,
    commands.NotifyCadence: SimNode._to_process,
    commands.FenceWriter: SimNode._to_process,
    commands.RejectMessage: SimNode._to_process,
    commands.FreeSlot: SimNode._free,
    commands.BackSlot: SimNode._back,
    commands.ReleaseSlot: SimNode._release,
    commands.RemoveSlot: SimNode._remove,
    commands.RemoveRank: SimNode._nothing,
    commands.VerifySlot: SimNode._digest,
    commands.CancelVerify: SimNode._cancel_digest,
    commands.ReceiveSlot: SimNode._nothing,
    commands.DropShard: SimNode._nothing,
    commands.StartPersist: SimNode._persist,
    commands.CancelPersist: SimNode._nothing,
    commands.StartReplication: SimNode._copy,
    commands.SendReplicationFailed: SimNode._copy_failed,
    commands.NodeSuperseded: SimNode._nothing,
}
