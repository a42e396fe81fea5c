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
from tests.simulation.aux_replication import AuxReplication
from tests.simulation.capacity import Capacity
from tests.simulation.fault_model import FaultModel
from tests.simulation.oracle import Oracle
from tests.simulation.parity import read_kept
from tests.simulation.parity_groups import Agreement, ParityReplication
from tests.simulation.replication import PeerReplication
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
    """The classes and functions under test. A mutation check substitutes a broken one."""

    node: type[NodeStateMachine] = NodeStateMachine
    coordinator: type[JobCoordinator] = JobCoordinator
    history: type[History] = History
    keep_records: Callable[[Record], bool] = lambda _: True
    buffer_for: Callable[..., int | None] = choose_buffer
    parity_in_use: Callable[..., dict[int, CheckpointId]] = relevant_parity
    can_free: Callable[..., bool] = are_obsolete
    parity: type[ParityBlock] = ParityBlock
    agreement: type[Agreement] = Agreement
    is_due: Callable[[SnapshotCadence, int, int], bool] = SnapshotCadence.is_due
    to_delete: Callable[..., list[CheckpointId]] = to_delete


TIMED = ("join", "report", "skip", "restored", "manifest_written", "durable_failed", "copy_failed", "tick")
"""Coordinator methods that take the current time as their last argument."""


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
    fault_model: FaultModel = field(default_factory=FaultModel)
    copies: int = 0
    """Number of replica holders for each node's shards."""
    transfer: float = 0.0
    """Maximum seconds to transfer a shard."""
    same_tensors: bool = False
    """All nodes hold the same tensors, so a peer replica depends on its holder's own slots."""
    aux: int | None = None
    """Seed for auxiliary-state replication, or None to disable it."""
    aux_replicas: int = 0
    """Number of auxiliary-state replicas stored."""
    group: int = 0
    """Maximum size of a parity group, or 0 for no parity."""
    rebuilt: int = 0
    """Number of shards rebuilt from parity."""
    plans: random.Random = field(default_factory=random.Random)
    """Decides when the deduplication plan changes."""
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
    """Runs the coordinator's state machine with a journal and message delivery."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.journal: list[Record] = []
        self.store = next_incarnation(None, 0)
        self.core: JobCoordinator | None = None
        self.down_until = 0.0
        self.start()

    def start(self) -> None:
        """Replay the journal under the current store ID."""
        cluster = self.cluster
        self.core = cluster.rules.coordinator.replay(
            "job", self.journal, store=self.store, policy=cluster.policy, now=cluster.sched.now
        )
        if cluster.rules.history is not History:
            self.core.history.__class__ = cluster.rules.history  # in place: the coordinator's components share it
        for name in cluster.nodes:
            cluster.sched.send(cluster.nodes[name].on_view, self.core.view)

    def crash(self, wiped: bool, downtime: float) -> None:
        """Lose all state outside the journal. If `wiped`, lose the journal too."""
        if self.cluster.sched.tracing:
            self.cluster.sched.trace("coordinator", "WIPED" if wiped else "CRASH")
        if wiped:
            self.journal.clear()
            records = [record for node in self.cluster.nodes.values() for record in node.machine.journal]
            known = {replicated_from_record(one["copied"]) for one in records if one["k"] == "copied"}
            self.cluster.oracle.wiped(known)
        self.store = next_incarnation(self.store, self.cluster.sched.rng.getrandbits(64))
        self.core = None
        for node in self.cluster.nodes.values():
            if node.core is not None and self.cluster.sched.chance(0.8):
                node.execute(node.core.coordinator_unreachable())
        self.cluster.sched.at(downtime, self._restart, self.store)

    def _restart(self, store: str) -> None:
        if store == self.store and self.core is None:
            self.start()

    def call(self, method: str, *args: Any) -> None:
        """Deliver a message to the state machine, unless the coordinator is down."""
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
            if cluster.fault_model.journal_crashes and sched.chance(cluster.fault_model.journal_crashes):
                self.crash(wiped=False, downtime=sched.rng.uniform(0.1, 1.0))
                return
            self.journal.append(record)
            if record["k"] == "epoch":
                metadata = EpochMetadata.from_record(record)
                if metadata.token in cluster.origins:
                    cluster.oracle.opened(metadata, cluster.origins[metadata.token])
            elif record["k"] == "durable":
                cluster.oracle.became_durable(core.token, CheckpointId(*record["checkpoint"]))
        for command in ready.actions:
            if sched.tracing and not isinstance(command, CoordinatorReply | commit.PublishView | commit.NodeJoined):
                sched.trace("coordinator", show(command))
            if (
                isinstance(command, CoordinatorReply | commit.NodeJoined | commit.NodeNotJoined)
                and command.node not in cluster.nodes
            ):
                continue  # the node was replaced
            if isinstance(command, CoordinatorReply):
                sched.send(cluster.nodes[command.node].on_answer, command)
            elif isinstance(command, commit.PublishView):
                if all(node.name in core.nodes for node in cluster.nodes.values()):
                    cluster.oracle.published(command.view)
                for node in cluster.nodes.values():
                    sched.send(node.on_view, command.view)
            elif isinstance(command, commit.NodeJoined):
                if command.accepted:
                    sched.send(cluster.nodes[command.node].on_joined, command.incarnation, command.view)
            elif isinstance(command, commit.NodeNotJoined):
                sched.send(cluster.nodes[command.node].on_not_joined, command.incarnation)
            elif isinstance(command, commit.CheckpointCommitted):
                if command.tier == "memory":
                    cluster.oracle.committed(
                        core.token,
                        command.checkpoint,
                        dict(core._committed_shard_nodes),
                        core.nodes,
                        core.history.quarantined,
                    )
                elif command.tier == "peer":
                    cluster.oracle.copied(core.token, command.checkpoint, core.nodes, cluster.copies)
            elif isinstance(command, commit.WriteManifest):
                if command.node in cluster.nodes:
                    sched.send(cluster.nodes[command.node].on_manifest, command, core.history.lineage)
            elif isinstance(command, commit.ApplyRetention):
                cluster.durable.retain(cluster.rules.to_delete, command.pinned, core.history)
            elif isinstance(command, commit.JobFinished) and command.tier == "durable":
                cluster.oracle.finished()


class SimNode:
    """One machine's daemon. It applies the state machine's commands to slots, disk and processes."""

    def __init__(self, cluster: Cluster, machine: Machine) -> None:
        self.cluster = cluster
        self.machine = machine
        self.core: NodeStateMachine | None = None
        self._canceled = None
        self.daemon_run = 0
        self.fetching: dict[int, tuple[int, int]] = {}
        self.proposal: tuple[FencingToken, CadenceProposal] | None = None
        self.copying, self.grouping = PeerReplication(self), ParityReplication(self)
        self.aux = AuxReplication(self, cluster.aux) if cluster.aux is not None else None

    @property
    def replicator(self) -> PeerReplication | ParityReplication:
        """The active replication mechanism: parity or peer replicas."""
        return self.grouping if self.cluster.group else self.copying

    @property
    def name(self) -> str:
        """The node's name."""
        return self.machine.name

    # ------------------------------------------------------------ lifecycle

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
        self.daemon_run += 1
        machine.forget()
        for key in [key for key in cluster.oracle.grants if key[0] == self.name]:
            del cluster.oracle.grants[key]
        for key in [key for key in cluster.oracle.reading if key[0] == self.name]:
            del cluster.oracle.reading[key]
        for process in list(cluster.processes.values()):
            if process.node is self:
                process.die()

    def kill_daemon(self) -> None:
        """Only the daemon dies; slots and processes stay."""
        if self.cluster.sched.tracing:
            self.cluster.sched.trace(self.name, "DAEMON CRASH")
        self.core = None
        self.proposal = None
        self.daemon_run += 1
        for key in [key for key in self.cluster.oracle.reading if key[0] == self.name]:
            del self.cluster.oracle.reading[key]

    def start_daemon(self) -> None:
        """Start the daemon and rebuild its state from memory and disk."""
        machine, cluster = self.machine, self.cluster
        if not machine.up or self.core is not None:
            return
        self.daemon_run += 1
        self.fetching.clear()
        self.copying, self.grouping = PeerReplication(self), ParityReplication(self)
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
        if self.aux is not None:
            self.aux.begin()
        if self.core is None:
            return
        for writer in self.core.writers():
            process = cluster.processes.get(writer)
            if process is None or not process.alive:
                self.on_death(writer)
            if self.core is None:
                return
        self._timer(self.daemon_run)
        if cluster.memory is not None:
            cluster.memory.tick(self, self.daemon_run)
        for process in cluster.processes.values():
            if process.node is self and process.alive:
                cluster.sched.at(0.05, process.reconnect)

    def _slots(self) -> str:
        return ", ".join(
            f"{rank}/{slot} {held.header.state.name}@{held.header.generation}"
            for (rank, slot), held in sorted(self.machine.slots.items())
        )

    def _timer(self, daemon_run: int) -> None:
        if self.core is None or daemon_run != self.daemon_run:
            return
        self.execute(self.core.resend())
        self.notify("poll", self.name, self.machine.incarnation)
        self._send_proposal()
        self.cluster.sched.at(0.7, self._timer, daemon_run)

    def propose(self, every: int, probe: int) -> None:
        """Propose a cadence, as the daemon's planning loop does."""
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
        self._send_proposal()

    def _send_proposal(self) -> None:
        if self.proposal is not None and self.core is not None and self.core.token == self.proposal[0]:
            self.notify("propose", self.proposal[0], self.machine.incarnation, self.proposal[1])

    def notify(self, method: str, *args: Any) -> None:
        """Send a message to the coordinator."""
        self.cluster.sched.send(self.cluster.coordinator.call, method, *args)

    # ------------------------------------------------------------ messages in

    def on_view(self, view: JobView) -> None:
        """A view was published."""
        if self.core is not None:
            self.execute(self.core.apply_view(view))

    def on_answer(self, answer: CoordinatorReply) -> None:
        """Handle the coordinator's reply to a report."""
        if self.core is not None:
            if self.cluster.sched.tracing:
                what = f"{answer.tier or 'skip'} rank {answer.rank} step {answer.step}"
                self.cluster.sched.trace(self.name, f"answer to {what}: {answer.verdict.value} {answer.detail}")
            self.execute(self.core.apply_reply(answer))

    def on_joined(self, incarnation: str, view: JobView) -> None:
        """Handle the coordinator's acceptance of a join."""
        if self.core is not None and incarnation == self.machine.incarnation:
            self.execute(self.core.joined(view))

    def on_not_joined(self, incarnation: str) -> None:
        """The coordinator does not know this node."""
        if self.core is not None and incarnation == self.machine.incarnation:
            self.execute(self.core.not_joined())

    def on_death(self, writer: WriterId) -> None:
        """Handle the exit of a trainer."""
        if self.core is not None:
            headers = {key: self._header(key) for key in self.core.granted_to(writer)}
            self.execute(self.core.writer_dead(writer, headers))

    def on_manifest(self, command: commit.WriteManifest, lineage: tuple[EpochMetadata, ...]) -> None:
        """This node writes a checkpoint's manifest."""
        if self.core is None:
            return
        if self.cluster.durable.commit(command.checkpoint, command.token, command.origin.world, lineage):
            self.notify("manifest_written", command.checkpoint)

    def client(self, method: str, *args: Any, **kwargs: Any) -> None:
        """Handle a message from a trainer."""
        if method == "register":
            self.register_slots(*args)
        elif self.core is not None:
            self.execute(getattr(self.core, method)(*args, **kwargs))

    def register_slots(self, process: Process, indices: Sequence[int]) -> None:
        """Create the rank's slot files, then register them with the state machine."""
        if self.core is None:
            return
        memory, files = self.cluster.memory, self.machine.slots
        if self.cluster.capacity is not None and process.token == self.core.token:
            provided = self.cluster.capacity.provision(self, process) if process.alive else None
            if provided is None:
                self.cluster.sched.at(1.0, process.register_slots)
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

    # ------------------------------------------------------------ commands

    def execute(self, ready: Effects[NodeCommand]) -> None:
        """Persist, then act; the daemon may die after any record."""
        cluster, machine = self.cluster, self.machine
        sched, oracle = cluster.sched, cluster.oracle
        for record in ready.records:
            if cluster.fault_model.journal_crashes and sched.chance(cluster.fault_model.journal_crashes):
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
                oracle.learned_replicated(replicated_from_record(record["copied"]))
        for command in ready.actions:
            if sched.tracing:
                sched.trace(self.name, show(command))
            _HANDLERS[type(command)](self, command)

    def _join(self, command: commands.SendJoin) -> None:
        self.notify("join", self.name, self.machine.incarnation, command.inventory)

    def _report(self, command: commands.SendReport) -> None:
        self.notify("report", command.report)

    def _skip(self, command: commands.SendSkip) -> None:
        self.notify("skip", command.skipped)

    def _restored(self, command: commands.SendRestored) -> None:
        self.notify("restored", command.restored)

    def _persist_failed(self, command: commands.SendPersistFailed) -> None:
        self.notify("durable_failed", command.token, command.step, command.rank, command.reason)

    def _to_process(self, command: Any) -> None:
        process = self.cluster.processes.get(command.writer)
        if process is not None and process.alive and process.node is self:
            self.cluster.sched.at(0.01, process.on_message, command, self.daemon_run)

    def _free(self, command: commands.FreeSlot) -> None:
        held = self.machine.slots[(command.rank, command.slot)]
        held.header = SlotHeaderInfo(SlotState.FREE, command.generation)

    def _back(self, command: commands.BackSlot) -> None:
        assert self.cluster.memory is not None
        self.cluster.memory.back(self, command)

    def _release(self, command: commands.ReleaseSlot) -> None:
        assert self.cluster.memory is not None
        self.cluster.memory.release(self, command)

    def _remove(self, command: commands.RemoveSlot) -> None:
        del self.machine.slots[(command.rank, command.slot)]

    def _digest(self, command: commands.VerifySlot) -> None:
        self.cluster.sched.at(self.cluster.sched.rng.uniform(0.05, 0.4), self._digested, self.daemon_run, command)

    def _cancel_digest(self, command: commands.CancelVerify) -> None:
        """Only the latest cancellation arrives in time."""
        self._canceled = (self.daemon_run, command.rank, command.slot, command.generation)

    def _digested(self, daemon_run: int, command: commands.VerifySlot) -> None:
        if daemon_run != self.daemon_run or self.core is None:
            return
        if (daemon_run, command.rank, command.slot, command.generation) == self._canceled:
            self.execute(self.core.digest_canceled(command.rank, command.slot, command.generation))
            return
        held = self.machine.slots[(command.rank, command.slot)]
        shard = replace(command.shard, root_digest=digest(held.content), digests=b"")
        self.execute(self.core.digested(command.rank, command.slot, command.generation, shard))

    def _persist(self, command: commands.StartPersist) -> None:
        key = (self.name, command.rank, command.slot)
        self.cluster.oracle.reading[key] = command.generation
        self.cluster.sched.at(self.cluster.sched.rng.uniform(0.2, 2.5), self._persisted, self.daemon_run, command)

    def _persisted(self, daemon_run: int, command: commands.StartPersist) -> None:
        cluster = self.cluster
        if daemon_run != self.daemon_run or self.core is None:
            return
        cluster.oracle.reading.pop((self.name, command.rank, command.slot), None)
        shard = command.shard
        held = self.machine.slots[(command.rank, command.slot)]
        fine = digest(held.content) == shard.root_digest
        if fine and cluster.sched.chance(cluster.fault_model.full_disk):
            fine = False  # a full disk
        fine = fine and (cluster.capacity is None or cluster.capacity.admit_shard(self, command))
        head = self.core.history.find(shard.token.epoch)
        if fine and cluster.durable.write(shard, held.content, head.parent if head else None, command.token):
            self.execute(self.core.persisted(command.rank, shard.checkpoint, {"at": "durable"}))
        else:
            self.execute(self.core.persist_failed(command.rank, shard.checkpoint, "disk full or fenced"))

    def _copy(self, command: commands.StartReplication) -> None:
        if not command.aux_only:
            self.replicator.start(command)
        elif self.aux is not None:
            self.aux.start(command)

    def _copy_failed(self, command: commands.SendReplicationFailed) -> None:
        self.notify("copy_failed", command.token, command.step, command.rank, command.reason, command.pause)

    def _nothing(self, command: Any) -> None:
        """Ignore a command that is only traced. A canceled durable write runs to its end here."""

    # ------------------------------------------------------------ restore

    def fetch(self, rank: int, shard: ShardMetadata, source: ShardAddress, done: Callable[[str], None]) -> None:
        """Fetch a shard into a local slot. `done` gets "" on success, or "gone", "bad" or "no memory"."""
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
            done("no memory")
            return
        delay = self.cluster.sched.rng.uniform(0.1, 0.8)
        self.cluster.sched.at(delay, self._fetched, self.daemon_run, place, shard, source, done)

    def _fetched(
        self,
        daemon_run: int,
        place: commands.ReceiveSlot,
        shard: ShardMetadata,
        source: ShardAddress,
        done: Callable[[str], None],
    ) -> None:
        cluster, core = self.cluster, self.core
        if daemon_run != self.daemon_run or core is None:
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


_HANDLERS: dict[type, Callable[[SimNode, Any], None]] = {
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
