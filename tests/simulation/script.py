"""Scripted scenarios in the style of raft's testdata: each command is followed by the output that it produces.

    cluster ranks=0,1/2 slots=3 durable=2       nodes n0 (ranks 0, 1) and n1 (rank 2); durable every 2 steps
    start                                       all ranks plan, open an epoch, load and register
    step 5 [without=1] [torn=2]                 all ranks snapshot step 5; without: requests no grant, torn: skips
    begin RANK STEP / seal RANK STEP            the two halves of a snapshot
    die RANK | daemon NODE | power NODE         kill a trainer; kill and restart a daemon; reboot a machine
    hold NODE / release NODE                    delay / deliver, in order, a node's messages to the coordinator
    plan                                        the first half of the next start: take holds and plan the restore
    stop / wipe / back                          the coordinator stops / loses all state / comes back
    restore [step=K] [at_most=K]                `baftd restore`, which opens its own epoch
    persist                                     complete the requested durable writes
    wait SECONDS | save STEP                    advance the clock of `cluster seconds=`; request a durable write
    copy [fail=NODE]                            complete or fail the requested replication
    drop NODE / deliver NODE                    drop / deliver again the coordinator's messages to a node
    finish                                      all ranks finish
    slots | status                              print the state

Messages are delivered immediately and in order. Data is modeled as in the seeded simulation and checked on load.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from baftd.checkpoint.commit import events
from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import FencingToken, WriterId, next_incarnation
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.records import Effects, Record, is_manifest_record
from baftd.checkpoint.model.reports import CoordinatorReply
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node import commands
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.node.slots import SlotHeaderInfo
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.checkpoint.redundancy.placement import PlacementCandidate
from baftd.checkpoint.redundancy.replica_buffers import choose_buffer
from baftd.errors import BaftError
from tests.simulation.cluster import TIMED
from tests.simulation.world import Bytes, DurableDirectory, Machine, PeerReplica, digest, grow
from tests.support.placement import rank_holders

__all__ = ["Script", "run_script"]


def run_script(text: str, coordinator: type[JobCoordinator] = JobCoordinator) -> str:
    """Run a scenario and return its text with regenerated output. Commands and comments are kept."""
    script = Script(coordinator)
    out: list[str] = []
    for line in text.splitlines():
        if line.startswith("    ") or not line.strip():
            continue
        out.append(line)
        if not line.startswith("#"):
            out += [f"    {entry}" for entry in script.command(line)]
            out.append("")
    return "\n".join(out).rstrip() + "\n"


class _Rank:
    def __init__(self, rank: int, node: str) -> None:
        self.rank, self.node = rank, node
        self.writer = WriterId(0, 0)
        self.grants: deque[tuple[int, int]] = deque()
        self.filling: tuple[int, int, int] | None = None
        self.alive = False
        self.fenced = False


class Script:
    """A small cluster that is driven by scenario commands."""

    def __init__(self, coordinator: type[JobCoordinator]) -> None:
        self.coordinator_class = coordinator
        self.output: list[str] = []
        self.machines: dict[str, Machine] = {}
        self.cores: dict[str, NodeStateMachine] = {}
        self.ranks: dict[int, _Rank] = {}
        self.durable = DurableDirectory()
        self.persists: list[tuple[str, commands.StartPersist]] = []
        self.copying: dict[str, commands.StartReplication] = {}
        self.unreachable: set[str] = set()
        self.held: dict[str, list[tuple[Any, ...]]] = {}
        self.queue: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self.journal: list[Record] = []
        self.store = next_incarnation(None, 0)
        self.core: JobCoordinator | None = None
        self.token: FencingToken | None = None
        self.planned: RestorePlan | None = None
        self.lines: dict[tuple[FencingToken, int], int] = {}
        self.line = 0
        self.pids = 100
        self.attempts = 0
        self.slots = 3
        self.policy = CommitPolicy()
        self.now = 0.0

    # ------------------------------------------------------------ commands

    def command(self, line: str) -> list[str]:
        """Execute one line, deliver all messages, and return the output."""
        self.output = []
        words = line.split()
        plain = [word for word in words[1:] if "=" not in word]
        options = dict(word.split("=", 1) for word in words[1:] if "=" in word)
        try:
            getattr(self, f"do_{words[0]}")(*plain, **options)
            self._deliver()
        except BaftError as error:
            self.output.append(f"{type(error).__name__}: {error}")
        return self.output

    def do_cluster(
        self,
        ranks: str = "0,1",
        slots: str = "3",
        durable: str = "",
        every: str = "1",
        copies: str = "",
        seconds: str = "",
    ) -> None:
        """Set up nodes and the coordinator."""
        self.slots = int(slots)
        steps = int(durable) if durable else None
        self.policy = CommitPolicy(
            int(every),
            copies=bool(copies),
            durable=bool(durable or seconds),
            durable_steps=steps,
            durable_seconds=float(seconds) if seconds else None,
        )
        for index, group in enumerate(ranks.split("/")):
            name = f"n{index}"
            self.machines[name] = Machine(name)
            for rank in group.split(","):
                self.ranks[int(rank)] = _Rank(int(rank), name)
        self._start_coordinator()
        for name in self.machines:
            self.do_boot(name)

    def do_boot(self, name: str) -> None:
        """Switch a machine on."""
        machine = self.machines[name]
        machine.incarnation = next_incarnation(machine.incarnation or None, 0)
        machine.forget()
        self._start_daemon(name)

    def do_power(self, name: str) -> None:
        """Power off and on: memory and processes are lost, the disk stays."""
        self.cores.pop(name)
        self.held.pop(name, None)
        for rank in self.ranks.values():
            if rank.node == name:
                rank.alive = False
        self.do_boot(name)

    def do_daemon(self, name: str) -> None:
        """Kill the daemon and start it again."""
        self.cores.pop(name)
        self._start_daemon(name)
        self._deliver()
        for rank in self.ranks.values():
            if rank.node == name and rank.alive and not rank.fenced:
                rank.grants.clear()
                self._register(rank)
                if rank.filling is not None:  # A trainer repeats its unacknowledged messages.
                    slot, generation, step = rank.filling
                    self._client(rank, "begin", rank.rank, rank.writer, self._token(rank), step, slot, generation)

    def do_stop(self) -> None:
        """Stop the coordinator. It loses all state outside its journal."""
        self.core = None
        self.store = next_incarnation(self.store, 0)
        for name, core in self.cores.items():
            self._node(name, core.coordinator_unreachable())

    def do_wipe(self) -> None:
        """The coordinator's store is emptied."""
        self.do_stop()
        self.journal.clear()
        self.do_back()

    def do_back(self) -> None:
        """Restart the coordinator."""
        self._start_coordinator()
        for name, core in self.cores.items():
            self._node(name, core.resend())
            self._to_coordinator(name, "poll", name, self.machines[name].incarnation)

    def do_hold(self, name: str) -> None:
        """Delay this node's messages to the coordinator."""
        self.held[name] = []

    def do_release(self, name: str) -> None:
        """Deliver this node's delayed messages."""
        for method, *args in self.held.pop(name):
            self.queue.append((self._coordinator, (method, *args)))

    def do_plan(self) -> None:
        """Plan the next attempt's restore. Other commands may run before `start` uses the plan."""
        assert self.core is not None
        for core in self.cores.values():
            core.hold()
        self.planned = self.core.plan(self._inventories(), world=len(self.ranks))

    def do_start(self, fresh: str = "") -> None:
        """Start all ranks: plan, open a fencing epoch, load and register."""
        assert self.core is not None
        self._deliver()
        planned, self.planned = self.planned, None
        plan = planned or self.core.plan(self._inventories(), world=len(self.ranks), fresh=bool(fresh))
        self._open(plan)
        if planned is not None:
            self._deliver()
            for name, core in self.cores.items():
                self._node(name, core.release())
        for rank in self.ranks.values():
            self._load(rank, plan)
        self._deliver()
        for rank in self.ranks.values():
            self.pids += 1
            rank.writer, rank.alive, rank.fenced = WriterId(self.pids, self.pids), True, False
            rank.grants.clear()
            rank.filling = None
            self._register(rank)

    def do_restore(self, step: str = "", at_most: str = "") -> None:
        """`baftd restore`."""
        assert self.core is not None
        plan = self.core.plan(
            self._inventories(), step=int(step) if step else None, at_most=int(at_most) if at_most else None
        )
        self._open(plan)

    def do_step(self, number: str, without: str = "", torn: str = "") -> None:
        """Every living rank snapshots the step."""
        absent = {int(rank) for rank in without.split(",") if rank}
        broken = {int(rank) for rank in torn.split(",") if rank}
        for rank in self.ranks:
            if rank not in absent:
                self.do_begin(str(rank), number)
                self._deliver()
        for rank in self.ranks:
            if rank in broken:
                self._skip(self.ranks[rank], int(number), "torn")
            elif rank not in absent:
                self.do_seal(str(rank), number)
            self._deliver()

    def do_begin(self, rank: str, number: str) -> None:
        """Begin a snapshot, or skip the step if no slot is granted."""
        mine, step = self.ranks[int(rank)], int(number)
        if not mine.alive:
            return
        assert self.token is not None
        if not mine.grants:
            self.output.append(f"rank {rank}: no slot for step {step}")
            self._skip(mine, step, "no slot")
            return
        slot, generation = mine.grants.popleft()
        mine.filling = (slot, generation, step)
        held = self.machines[mine.node].slots[(mine.rank, slot)]
        held.content = (-1, step)
        held.header = SlotHeaderInfo(SlotState.FILLING, generation, self._shard(mine, step), mine.writer)
        self._client(mine, "begin", mine.rank, mine.writer, self._token(mine), step, slot, generation)

    def do_seal(self, rank: str, number: str, silently: str = "") -> None:
        """Seal the snapshot. With `silently`, the trainer dies before it notifies the daemon."""
        mine, step = self.ranks[int(rank)], int(number)
        if not mine.alive or mine.filling is None or mine.filling[2] != step:
            return
        slot, generation, _ = mine.filling
        mine.filling = None
        shard = self._shard(mine, step)
        held = self.machines[mine.node].slots[(mine.rank, slot)]
        held.content = (self._line(shard.token, step), mine.rank)
        held.header = SlotHeaderInfo(SlotState.SEALED, generation, shard, mine.writer)
        if silently:
            self.do_die(rank)
        else:
            self._client(mine, "seal", mine.rank, mine.writer, shard, slot, generation, digested=True)

    def do_die(self, rank: str) -> None:
        """SIGKILL."""
        mine = self.ranks[int(rank)]
        mine.alive = False
        core = self.cores[mine.node]
        headers: dict[tuple[int, int], SlotHeaderInfo | None] = {
            key: self.machines[mine.node].slots[key].header for key in core.granted_to(mine.writer)
        }
        self._node(mine.node, core.writer_dead(mine.writer, headers))

    def do_persist(self, fail: str = "") -> None:
        """Durable writes complete, or fail on a node."""
        running, self.persists = self.persists, []
        for name, action in running:
            core, shard = self.cores[name], action.shard
            held = self.machines[name].slots[(action.rank, action.slot)]
            if fail == name:
                self._node(name, core.persist_failed(action.rank, shard.checkpoint, "disk full"))
            elif digest(held.content) == shard.root_digest and self.durable.write(
                shard, held.content, None, action.token
            ):
                self._node(name, core.persisted(action.rank, shard.checkpoint, {}))
            else:
                self._node(name, core.persist_failed(action.rank, shard.checkpoint, "fenced"))

    def do_copy(self, fail: str = "") -> None:
        """Store the requested peer replicas on each node's preferred holder. The node `fail` reports a failure."""
        ordered, self.copying = sorted(self.copying.items()), {}
        for name, action in ordered:
            core, checkpoint = self.cores[name], action.checkpoint
            if checkpoint is None:
                continue
            if name == fail:
                self._node(name, core.copy_failed(action.shards[0].rank, checkpoint, "no memory"))
                continue
            holder = rank_holders(PlacementCandidate(name), [PlacementCandidate(other) for other in self.cores], 1)[0]
            self._node(holder, self.cores[holder].learn_replicated(action.last_replicated))
            for shard in action.shards:
                self._keep(holder, shard, self.machines[name])
                self._node(name, core.copied(shard.rank, checkpoint, {"nodes": [holder]}))

    def _keep(self, holder: str, shard: ShardMetadata, sender: Machine) -> None:
        copies, core = self.machines[holder].copies, self.cores[holder]
        held = {place: copy.shard.checkpoint for (rank, place), copy in copies.items() if rank == shard.rank}
        place = choose_buffer(held, (), core.newest_replicated, core.history)
        assert place is not None
        content = next(held.content for held in sender.slots.values() if digest(held.content) == shard.root_digest)
        copies[shard.rank, place] = PeerReplica(shard, content, is_partial=False)
        instead = f" instead of {held[place]}" if place in held else ""
        self.output.append(f"{holder}: keeps rank {shard.rank} of {shard.checkpoint}{instead}")

    def do_wait(self, seconds: str) -> None:
        """Advance the coordinator's clock."""
        self.now += float(seconds)

    def do_save(self, step: str) -> None:
        """Request a durable write."""
        self._coordinator("want_durable", self.token, int(step), self.now)

    def do_drop(self, name: str) -> None:
        """Drop the coordinator's messages to this node."""
        self.unreachable.add(name)

    def do_deliver(self, name: str) -> None:
        """Deliver the coordinator's messages to this node again."""
        self.unreachable.discard(name)

    def do_finish(self) -> None:
        """Every rank is done."""
        assert self.core is not None
        assert self.token is not None
        for rank in self.ranks:
            self._execute(self.core.finish(self.token, rank, 0, 0.0))

    def do_flip(self, rank: str, number: str) -> None:
        """A bit flips in the slot that holds a step."""
        mine = self.ranks[int(rank)]
        for (owner, _), held in self.machines[mine.node].slots.items():
            if owner == mine.rank and held.header.shard is not None and held.header.shard.step == int(number):
                held.content = (-1, 77)

    def do_resend(self) -> None:
        """Resend every node's unacknowledged messages."""
        for name, core in self.cores.items():
            self._node(name, core.resend())

    def do_slots(self) -> None:
        """Show the slots."""
        for rank in self.ranks.values():
            for line in self.cores[rank.node].describe(rank.rank):
                self.output.append(f"rank {rank.rank} {line}")

    def do_status(self) -> None:
        """Show what the coordinator knows."""
        assert self.core is not None
        core = self.core
        self.output.append(f"epoch {core.history.epoch} committed {core.committed} durable {core.durable}")

    # ------------------------------------------------------------ daemons and coordinator

    def _start_coordinator(self) -> None:
        self.core = self.coordinator_class.replay("job", self.journal, store=self.store, policy=self.policy)

    def _start_daemon(self, name: str) -> None:
        machine = self.machines[name]
        headers: dict[tuple[int, int], SlotHeaderInfo | None] = {key: b.header for key, b in machine.slots.items()}
        core, ready = NodeStateMachine.rebuild(
            "job",
            name,
            machine.incarnation,
            history=History.replay(machine.manifest),
            records=machine.journal,
            headers=headers,
        )
        self.cores[name] = core
        self._node(name, ready)
        for writer in sorted(core.writers()):
            if not any(rank.alive and rank.writer == writer for rank in self.ranks.values()):
                dead = {key: machine.slots[key].header for key in core.granted_to(writer)}
                self._node(name, core.writer_dead(writer, dead))
        self._node(name, core.resend())

    def _deliver(self) -> None:
        while self.queue:
            call, args = self.queue.popleft()
            call(*args)

    def _to_coordinator(self, name: str, method: str, *args: Any) -> None:
        if name in self.held:
            self.held[name].append((method, *args))
        else:
            self.queue.append((self._coordinator, (method, *args)))

    def _coordinator(self, method: str, *args: Any) -> None:
        if self.core is not None:
            self._execute(getattr(self.core, method)(*args, *((self.now,) if method in TIMED else ())))

    def _execute(self, ready: Effects[events.CoordinatorEvent]) -> None:
        self.journal += ready.records
        for action in ready.actions:
            if isinstance(action, CoordinatorReply):
                self.queue.append((self._answered, (action,)))
            elif isinstance(action, events.PublishView):
                for name in self.cores:
                    self.queue.append((self._viewed, (name, action.view)))
            elif isinstance(action, events.NodeJoined):
                self.queue.append((self._joined, (action,)))
            elif isinstance(action, events.NodeNotJoined):
                self._node(action.node, self.cores[action.node].not_joined())
            elif isinstance(action, events.WriteManifest):
                assert self.core is not None
                self.durable.commit(action.checkpoint, action.token, action.origin.world, self.core.history.lineage)
                self._to_coordinator(action.node, "manifest_written", action.checkpoint)
            elif isinstance(action, events.CheckpointCommitted):
                self.output.append(f"coordinator: {action.checkpoint} is committed ({action.tier})")
            elif isinstance(action, events.StepAborted):
                self.output.append(f"coordinator: {action.checkpoint} is aborted, rank {action.rank}: {action.reason}")
            elif isinstance(action, events.CommitWithdrawn):
                self.output.append(f"coordinator: {action.checkpoint} has lost ranks {action.ranks}: {action.reason}")
            elif isinstance(action, events.TierAborted) and action.tier == "peer":
                self.output.append(
                    f"coordinator: {action.checkpoint} is not replicated, rank {action.rank}: {action.reason}"
                )
            elif isinstance(action, events.JobFinished):
                self.output.append(f"coordinator: finished at {action.checkpoint} ({action.tier})")

    def _answered(self, action: CoordinatorReply) -> None:
        core = self.cores.get(action.node)
        if core is not None and action.node not in self.unreachable:
            if action.verdict.value in ("fenced", "stale_node", "refused", "unknown", "quarantined"):
                self.output.append(f"{action.node}: step {action.step} of rank {action.rank}: {action.verdict.value}")
            self._node(action.node, core.apply_reply(action))

    def _viewed(self, name: str, view: Any) -> None:
        if name in self.cores and name not in self.unreachable:
            self._node(name, self.cores[name].apply_view(view))

    def _joined(self, action: events.NodeJoined) -> None:
        if action.accepted and self.machines[action.node].incarnation == action.incarnation:
            self._node(action.node, self.cores[action.node].joined(action.view))

    def _node(self, name: str, ready: Effects[commands.NodeCommand]) -> None:
        machine = self.machines[name]
        for record in ready.records:
            (machine.manifest if is_manifest_record(record) else machine.journal).append(record)
        for action in ready.actions:
            self._execute_command(name, action)

    def _execute_command(self, name: str, action: commands.NodeCommand) -> None:
        core, machine = self.cores[name], self.machines[name]
        if isinstance(action, commands.SendJoin):
            self._to_coordinator(name, "join", name, machine.incarnation, action.inventory)
        elif isinstance(action, commands.SendReport):
            self._to_coordinator(name, "report", action.report)
        elif isinstance(action, commands.SendSkip):
            self._to_coordinator(name, "skip", action.skipped)
        elif isinstance(action, commands.SendRestored):
            self._to_coordinator(name, "restored", action.restored)
        elif isinstance(action, commands.SendPersistFailed):
            self._to_coordinator(name, "durable_failed", action.token, action.step, action.rank, action.reason)
        elif isinstance(action, commands.StartReplication):
            self.copying[name] = action
        elif isinstance(action, commands.SendReplicationFailed):
            self._to_coordinator(
                name, "copy_failed", action.token, action.step, action.rank, action.reason, action.pause
            )
        elif isinstance(action, commands.GrantSlot):
            rank = self.ranks[action.rank]
            known = [*rank.grants, rank.filling and rank.filling[:2]]
            if rank.writer == action.writer and (action.slot, action.generation) not in known:
                rank.grants.append((action.slot, action.generation))
        elif isinstance(action, commands.RefuseGrant):
            self.output.append(f"{name}: no grant for rank {action.rank}: {action.reason}")
        elif isinstance(action, commands.FenceWriter):
            self.ranks[action.rank].fenced = True
            self.output.append(f"{name}: rank {action.rank} ({action.writer}) is fenced: {action.reason}")
        elif isinstance(action, commands.FreeSlot):
            machine.slots[(action.rank, action.slot)].header = SlotHeaderInfo(SlotState.FREE, action.generation)
            self.output.append(f"{name}: rank {action.rank} slot {action.slot} is free")
        elif isinstance(action, commands.RemoveSlot):
            del machine.slots[(action.rank, action.slot)]
        elif isinstance(action, commands.VerifySlot):
            content = machine.slots[(action.rank, action.slot)].content
            shard = replace(action.shard, root_digest=digest(content), digests=b"")
            self.output.append(f"{name}: rank {action.rank} step {shard.step} is taken from its header and digested")
            self._node(name, core.digested(action.rank, action.slot, action.generation, shard))
        elif isinstance(action, commands.StartPersist):
            self.persists.append((name, action))
            self.output.append(f"{name}: writes rank {action.rank} step {action.shard.step} to the durable tier")
        elif isinstance(action, commands.CancelPersist):
            self.output.append(f"{name}: stops the durable write of rank {action.rank}, {action.checkpoint}")
        elif isinstance(action, commands.DropShard):
            self.output.append(f"{name}: drops rank {action.rank}'s shard of {action.checkpoint}: {action.reason}")

    # ------------------------------------------------------------ processes

    def _inventories(self) -> list[Any]:
        copies = [
            StoredShard(copy.shard, ShardAddress("peer", name, {"copy": place}))
            for name, machine in self.machines.items()
            for (_, place), copy in machine.copies.items()
        ]
        own = [core.inventory() for core in self.cores.values()]
        return [*own, ShardInventory("", "", tuple(copies)), self.durable.inventory()]

    def _open(self, plan: RestorePlan) -> None:
        assert self.core is not None
        self.attempts += 1
        incarnation = f"{self.attempts:032x}"
        for text in plan.passed_over:
            self.output.append(f"skipped: {text}")
        sources = sorted({held.source.tier for held in plan.sources.values()})
        self.output.append(f"begins from {plan.checkpoint or 'step 0'} {'+'.join(sources)}".rstrip())
        self._execute(
            self.core.open_epoch(incarnation, plan, world=len(self.ranks), expected=self.core.history.epoch, now=0.0)
        )
        self._deliver()
        self.token = self.core.token
        self.line = self.lines[(plan.token, plan.step)] if plan.token is not None else 0
        self.origin = plan.step

    def _load(self, rank: _Rank, plan: RestorePlan) -> None:
        if plan.checkpoint is None or self.token is None:
            return
        core, machine = self.cores[rank.node], self.machines[rank.node]
        if core.find_slot(rank.rank, plan.checkpoint) is None:
            source = plan.sources[rank.rank]
            for slot in range(self.slots):
                machine.slots.setdefault((rank.rank, slot), Bytes())
            ready = core.receive(rank.rank, created=range(self.slots))
            self._node(rank.node, ready)
            place = next(action for action in ready.actions if isinstance(action, commands.ReceiveSlot))
            held = machine.slots[(rank.rank, place.slot)]
            if source.source.tier == "memory":
                key = (source.source.place["rank"], source.source.place["slot"])
                held.content = self.machines[source.source.node].slots[key].content
            elif source.source.tier == "peer":
                copies = self.machines[source.source.node].copies
                held.content = copies[rank.rank, source.source.place["copy"]].content
            else:
                held.content = self.durable.checkpoints[plan.checkpoint].shards[rank.rank][1]
            held.header = SlotHeaderInfo(SlotState.VERIFIED, place.generation, source.shard)
            self._node(rank.node, core.received(rank.rank, place.slot, place.generation, source.shard))
            self.output.append(f"{rank.node}: fetches rank {rank.rank} from {source.source.node or 'the durable tier'}")
        slot_held = core.find_slot(rank.rank, plan.checkpoint)
        assert slot_held is not None
        content = machine.slots[(rank.rank, slot_held.index)].content
        assert content == (self.line, rank.rank), f"rank {rank.rank} loaded {content}, not {(self.line, rank.rank)}"
        self._node(rank.node, core.restored(rank.rank, self.token))

    def _register(self, rank: _Rank) -> None:
        machine = self.machines[rank.node]
        for slot in range(self.slots):
            machine.slots.setdefault((rank.rank, slot), Bytes())
        self._client(
            rank,
            "register",
            rank.rank,
            rank.writer,
            self._token(rank),
            world=len(self.ranks),
            tree_digest=b"tree",
            slots=list(range(self.slots)),
        )

    def _client(self, rank: _Rank, method: str, *args: Any, **kwargs: Any) -> None:
        self._node(rank.node, getattr(self.cores[rank.node], method)(*args, **kwargs))

    def _skip(self, rank: _Rank, step: int, reason: str) -> None:
        slot, generation, _ = rank.filling or (None, 0, 0)
        rank.filling = None
        self._client(rank, "skip", rank.rank, rank.writer, self._token(rank), step, reason, slot, generation)

    def _token(self, rank: _Rank) -> FencingToken:
        assert self.token is not None
        return self.token

    def _line(self, token: FencingToken, step: int) -> int:
        line = self.lines.get((token, step))
        if line is None:
            line = self.line
            for number in range(self.origin + 1, step + 1):
                line = self.lines.setdefault((token, number), grow(line, token, number))
        return line

    def _shard(self, rank: _Rank, step: int) -> ShardMetadata:
        token = self._token(rank)
        root = digest((self._line(token, step), rank.rank))
        return ShardMetadata(token, rank.rank, len(self.ranks), step, step, b"tree", root, 100)
