"""Simulated trainers, the launcher that restarts them, and the operator who rolls back."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from baft_client.connection.boundaries import Boundaries
from baftd.checkpoint.model.cadence import SnapshotCadence
from baftd.checkpoint.model.history import BadSource, EpochConflict
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, WriterId
from baftd.checkpoint.model.metadata import ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node import commands
from baftd.checkpoint.node.slots import SlotHeaderInfo
from baftd.checkpoint.recovery.distribution import assign_shards, redundant_slots
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.errors import BaftError, NothingRestorable, UsageError
from tests.simulation.cluster import Cluster, SimNode
from tests.simulation.world import Content, digest, grow, shorten

__all__ = ["Launcher", "Process", "Run"]


class Process:
    """One rank: it trains, and fills the slots it was granted, at its own pace."""

    def __init__(self, run: Run, rank: int, node: SimNode, writer: WriterId) -> None:
        self.run, self.rank, self.node, self.writer = run, rank, node, writer
        self.cluster = run.cluster
        self.token = run.token
        self.alive = True
        self.zombie = False
        self.fenced = False
        self.registered = False
        self.grants: deque[tuple[int, int]] = deque()
        self.used: dict[int, int] = {}
        self.unanswered: list[tuple[int, str, tuple[Any, ...], dict[str, Any]]] = []
        self.cadence: SnapshotCadence | None = None
        self.reached = 0
        self.boundaries = Boundaries(run.step)
        self.filling: tuple[int, int, int] | None = None
        self.layout = run.layout
        self.dedup_plan = run.dedup_plan
        self.cluster.processes[writer] = self

    def __str__(self) -> str:
        return f"rank {self.rank} ({shorten(self.token)} {self.writer})"

    # ------------------------------------------------------------ daemon

    def send(self, step: int, method: str, *args: Any, **kwargs: Any) -> None:
        """Send a message that must arrive, and keep it until a newer step is committed."""
        self.unanswered.append((step, method, args, kwargs))
        del self.unanswered[:-64]
        self._deliver(self.node.daemon_run, method, args, kwargs)
        if self.cluster.sched.lossy and self.cluster.sched.chance(0.05):
            self._deliver(self.node.daemon_run, method, args, kwargs)

    def _deliver(self, daemon_run: int, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.cluster.sched.at(0.01, self._arrive, daemon_run, method, args, kwargs)

    def _arrive(self, daemon_run: int, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if daemon_run == self.node.daemon_run:
            self.node.client(method, *args, **kwargs)

    def register_slots(self) -> None:
        """Lay out the shard, in slots of the current layout."""
        if self.fenced or not self.alive:
            return
        self.registered = True
        count = self.cluster.slots
        indices = range(self.layout * count, (self.layout + 1) * count)
        self._deliver(self.node.daemon_run, "register", (self, indices), {})

    @property
    def tree(self) -> bytes:
        """Digest of the current layout."""
        return b"tree%d.%d.%d" % (self.rank, self.run.world, self.layout)

    def reconnect(self) -> None:
        """Register with the restarted daemon and resend unacknowledged messages."""
        if not self.alive or self.fenced or not self.registered:
            return
        self.grants.clear()
        self.register_slots()
        for _, method, args, kwargs in self.unanswered:
            self._deliver(self.node.daemon_run, method, args, kwargs)

    def on_message(self, command: Any, daemon_run: int) -> None:
        """Handle a message from the daemon."""
        if not self.alive or daemon_run != self.node.daemon_run:
            return
        if isinstance(command, commands.GrantSlot):
            if (
                command.generation > self.used.get(command.slot, 0)
                and (command.slot, command.generation) not in self.grants
            ):
                self.grants.append((command.slot, command.generation))
        elif isinstance(command, commands.NotifyCommitted):
            if command.tier == "memory":
                self.unanswered = [kept for kept in self.unanswered if kept[0] > command.step]
        elif isinstance(command, commands.NotifyCadence):
            self._take_cadence(command.cadence)
        elif isinstance(command, commands.FenceWriter):
            self.fenced = True
            if self.cluster.sched.chance(0.7):
                self.cluster.sched.at(self.cluster.sched.rng.uniform(0.0, 2.0), self.die)

    def _take_cadence(self, cadence: SnapshotCadence) -> None:
        known, self.cadence = self.cadence, cadence
        missed = cadence.missed(known, self.reached, self.boundaries.recent) if known is not None else None
        if missed is not None:
            self.send(missed, "skip", self.rank, self.writer, self.token, missed, "received the cadence too late")

    def die(self) -> None:
        """The process dies; the kernel tells the daemon."""
        if not self.alive:
            return
        self.alive = False
        self.cluster.processes.pop(self.writer, None)
        if self.cluster.sched.tracing:
            self.cluster.sched.trace(str(self), "DIES")
        self.cluster.sched.at(0.03, self.node.on_death, self.writer)

    # ------------------------------------------------------------ snapshots

    def boundary(self, step: int, lineage: int) -> None:
        """Handle a step boundary: begin a snapshot if one is due, or report a skip."""
        sched = self.cluster.sched
        if not self.alive:
            return
        self.reached = step
        self.boundaries.add(step)
        due = self.cadence is None or self.cluster.rules.is_due(self.cadence, step, self.boundaries.before(step))
        if self.cadence is not None or self.cluster.capacity is None:  # Otherwise it still waits for its slots.
            self.cluster.oracle.decides(self.token, step, self.rank, due, sched.now)
        self.cluster.oracle.keeps_interval(self.writer, step, due, self.cadence)
        if not due:
            self.run.passed(self, step)
            return
        if sched.chance(self.cluster.fault_model.new_layouts):
            self.layout += 1
            self.cluster.oracle.relaid.add(self.token)
            self.grants.clear()
            self.register_slots()
        if not self.grants:
            if self.cluster.copies and not self.cluster.policy.durable and self.cluster.memory is None:
                self.cluster.oracle.starves(self.rank, step, sched.now)
            if self.cluster.plans.random() < 0.5:  # otherwise the report was rate-limited
                self.send(step, "skip", self.rank, self.writer, self.token, step, "no slot", no_slot=True)
            self.run.passed(self, step)
            return
        if self.cluster.fault_model.dedup_changes and self.cluster.plans.random() < 0.6:
            self.dedup_plan = self.run.dedup_plan  # the rank has received the new plan
        slot, generation = self.grants.popleft()
        self.used[slot] = generation
        self.filling = (slot, generation, step)
        shard = self._shard(step, lineage, b"")
        self._write(slot, generation, (-1, step), SlotHeaderInfo(SlotState.FILLING, generation, shard, self.writer))
        self.send(step, "begin", self.rank, self.writer, self.token, step, slot, generation)
        slow = (
            sched.rng.uniform(0.5, 4.0)
            if sched.chance(self.cluster.fault_model.slow_writers)
            else sched.rng.uniform(0.1, 0.5)
        )
        sched.at(slow, self._fill, step, slot, generation, lineage)

    def _shard(self, step: int, lineage: int, root: bytes) -> ShardMetadata:
        replica = digest((lineage, -1))
        if (self.token, step) in self.cluster.oracle.corrupt and self.rank == 0:
            replica = b"flipped"
        world = self.run.world
        plan = b"plan%d" % self.dedup_plan if self.cluster.fault_model.dedup_changes else b""
        return ShardMetadata(
            self.token, self.rank, world, step, step, self.tree, root, 100, replicas=((b"all", replica),), plan=plan
        )

    def _write(self, slot: int, generation: int, content: Content, header: SlotHeaderInfo) -> None:
        held = self.node.machine.slots.get((self.rank, slot))
        if held is None:
            return  # removed: the mapping still exists, but nobody else sees it
        self.cluster.oracle.writes(self.node.name, self.rank, slot, generation, self.writer)
        held.content = content
        held.header = header

    def _fill(self, step: int, slot: int, generation: int, lineage: int) -> None:
        if not self.alive:
            return
        sched = self.cluster.sched
        self.filling = None
        if sched.chance(self.cluster.fault_model.torn_snapshots):
            self.send(step, "skip", self.rank, self.writer, self.token, step, "torn", slot, generation)
        else:
            content = (lineage, self.rank)
            root = digest(content) if self.run.digests else b""
            shard = self._shard(step, lineage, root)
            self.cluster.oracle.saved(shard)
            self._write(slot, generation, content, SlotHeaderInfo(SlotState.SEALED, generation, shard, self.writer))
            if sched.lossy and sched.chance(0.01):
                sched.at(0.0, self.die)  # dies after sealing, before it notifies the daemon
                return
            self.send(step, "seal", self.rank, self.writer, shard, slot, generation, digested=self.run.digests)
        self.run.passed(self, step)
        if self.zombie and sched.chance(0.5):
            more = grow(lineage, self.token, step + 1)
            self.cluster.oracle.trained(self.token, step + 1, more)  # a single rank may be the whole job
            sched.at(0.2, self.boundary, step + 1, more)


class Run:
    """One attempt, whose ranks restore together and then train in lockstep."""

    def __init__(
        self, launcher: Launcher, token: FencingToken, plan: RestorePlan, where: dict[int, SimNode], reshard: bool
    ) -> None:
        self.launcher, self.cluster = launcher, launcher.cluster
        self.token, self.plan, self.where, self.reshard = token, plan, where, reshard
        self.world = len(where)
        self.layout = launcher.layout
        self.digests = self.cluster.sched.chance(0.7)
        self.dedup_plan = 1
        self.processes: dict[int, Process] = {}
        self.loaded: dict[int, int] = {}
        self.training = False
        self.over = False
        self.step = 0
        self.lineage = 0
        self.waiting: set[int] = set()
        self.quiet_since = self.cluster.sched.now
        self.fetching: set[int] = set()

    @property
    def several_nodes(self) -> bool:
        """Whether there is another node that could hold peer replicas."""
        return len({node.name for node in self.where.values()}) > 1

    # ------------------------------------------------------------ restore

    def restore(self) -> None:
        """Retry the restore for every rank that has not loaded yet."""
        if self.over or self.training:
            return
        sched = self.cluster.sched
        if sched.now - self.quiet_since > 12.0:
            self.end("the restore takes too long")
            return
        if self.cluster.capacity is not None:
            self._mark_redundant()
        for rank in self._saved():
            if rank not in self.loaded and rank not in self.fetching:
                self._restore_rank(rank)
                if self.over:
                    return
        notified = all(node.core is not None and node.core.token == self.token for node in self.where.values())
        if notified and len(self.loaded) == len(self._saved()):
            self._train()
        else:
            sched.at(0.2, self.restore)

    def _mark_redundant(self) -> None:
        """Verify the sources of the shards that several nodes have, and let the other nodes evict theirs."""
        if self.fetching or not self.launcher.all_joined():
            return
        holders = assign_shards(self.plan, {rank: node.name for rank, node in self.where.items()})
        redundant = redundant_slots(self.plan, holders, self.launcher.inventories())
        if not all(self._read_in_place(rank) for ranks in redundant.values() for rank in ranks):
            redundant = {}
        for node in self.where.values():
            head = node.core.history.head if node.core is not None else None
            if node.core and head and (head.token, head.parent) == (self.token, self.plan.checkpoint):
                node.core.leftovers.mark_redundant(redundant.get(node.name, ()))

    def _read_in_place(self, rank: int) -> Content | None:
        """Read a shard from its source without a slot for it. Plan again if that fails."""
        if self.over:
            return None
        stored = self.plan.sources[rank]
        content = self.cluster.read(stored.shard, stored.source)
        if content is not None and digest(content) == stored.shard.root_digest:
            return content
        self._fetched(rank, stored, "gone" if content is None else "bad")
        return None

    def _saved(self) -> range:
        """Return the ranks that saved the restored checkpoint, or this attempt's ranks if there is none."""
        return range(self.plan.world if self.plan.checkpoint is not None else self.world)

    def _restore_rank(self, rank: int) -> None:
        """Fetch and read a saved rank's shard. After resharding, that rank may not exist in this attempt."""
        node = self.where[rank % self.world]
        core = node.core
        if core is None or core.token != self.token or core.history.head is None:
            return
        parent = core.history.head.parent
        if parent != self.plan.checkpoint:
            return
        if parent is None:
            self.loaded[rank] = 0
            return
        if self.cluster.capacity is not None and self.plan.world != self.world:
            if rank not in self.plan.sources:
                return  # The plan has just changed.
            if rank not in assign_shards(self.plan, {own: one.name for own, one in self.where.items()}):
                if content := self._read_in_place(rank):
                    self.cluster.oracle.loaded(self.plan.sources[rank].shard.token, parent.step, rank, content)
                    self.loaded[rank] = content[0]
                return
        slot = core.find_slot(rank, parent)
        if slot is not None and slot.shard is not None:
            held = node.machine.slots[(rank, slot.index)]
            if digest(held.content) != slot.shard.root_digest:
                node.execute(core.damaged(rank, parent, "its digest does not fit"))
                self._bad(rank, "memory", node.name)
                return
            assert self.plan.token is not None
            self.cluster.oracle.loaded(self.plan.token, parent.step, rank, held.content)
            self.loaded[rank] = held.content[0]
            return
        source = self.plan.sources[rank]
        if source.source.tier == "memory" and source.source.node == node.name:
            self._replan()  # it was there when the plan was made
            return
        self.fetching.add(rank)
        node.fetch(rank, source.shard, source.source, lambda problem: self._fetched(rank, source, problem))

    def _fetched(self, rank: int, source: StoredShard, problem: str) -> None:
        self.fetching.discard(rank)
        if self.over or self.training or not problem or source.shard.checkpoint != self.plan.checkpoint:
            return  # a result for an earlier plan does not apply to this plan's sources
        if problem == "bad":
            self._bad(rank, source.source.tier, source.source.node)
        elif problem == "gone" or self.cluster.capacity is not None:
            self._replan()

    def _bad(self, rank: int, tier: str, node: str) -> None:
        core = self.cluster.coordinator.core
        checkpoint = self.plan.checkpoint
        if core is None or checkpoint is None:
            return
        try:
            bad = BadSource(checkpoint, rank, tier, node, "its digest does not fit")
            self.cluster.coordinator.execute(core.source_failed(self.token, bad))
        except BaftError:
            self.end("fenced")
            return
        self._replan()

    def _replan(self) -> None:
        coordinator, launcher = self.cluster.coordinator, self.launcher
        if coordinator.core is None or not launcher.all_joined():
            return
        checkpoint = self.plan.checkpoint
        assert checkpoint is not None
        found = launcher.survey()
        if found is None:
            return
        if coordinator.core.token != self.token:
            self.end("another attempt has taken over")
            return
        quarantined = coordinator.core.history.quarantined
        try:
            plan = coordinator.core.plan(
                found,
                world=self.world,
                reshard=self.reshard,
                at_most=checkpoint.step,
                prefer=self._prefer(),
            )
        except NothingRestorable:
            self.cluster.oracle.nothing(self.token, quarantined)
            self.end("nothing is left to restore")
            return
        except UsageError as error:
            self.end(str(error))
            return
        self.cluster.oracle.planned(self.token, plan, free_choice=True, fresh=False, quarantined=quarantined)
        if plan.checkpoint != checkpoint:
            try:
                self.cluster.origins[self.token] = plan.token
                coordinator.execute(coordinator.core.reparent(self.token, plan))
            except (UsageError, BaftError):
                self.end("the plan is fixed")
                return
            self.cluster.oracle.begins(self.token, plan.checkpoint)
            self.loaded.clear()
        self.plan = plan

    def _prefer(self) -> dict[int, str]:
        return {rank: self.where[rank % self.world].name for rank in range(self.launcher.max_world)}

    # ------------------------------------------------------------ train

    def _train(self) -> None:
        lineages = set(self.loaded.values())
        if len(lineages) != 1:
            raise AssertionError(f"ranks have loaded different states: {self.loaded}")
        self.training = True
        self.lineage, self.step = lineages.pop(), self.plan.step
        if self.cluster.sched.tracing:
            self.cluster.sched.trace("launcher", f"{shorten(self.token)} trains from step {self.step}")
        for rank, node in self.where.items():
            if node.core is not None:
                node.execute(node.core.restored(rank, self.token))
            process = Process(self, rank, node, self.launcher.new_writer())
            self.processes[rank] = process
            if rank in self.plan.sources and self.plan.sources[rank].shard.tree_digest != process.tree:
                self.cluster.oracle.relaid.add(self.token)
            if not node.machine.up:
                process.die()
                continue
            process.register_slots()
        self.cluster.sched.at(0.3, self.advance)

    def advance(self) -> None:
        """Compute the next step, and let every rank reach its boundary."""
        if self.over or any(not process.alive for process in self.processes.values()):
            return
        sched, launcher = self.cluster.sched, self.launcher
        if self.step >= launcher.target and sched.lossy:
            self._finish()
            return
        self.step += self.cluster.strides.next(first=self.step == self.plan.step)
        if self.cluster.fault_model.dedup_changes:
            self.dedup_plan += self.cluster.plans.random() < self.cluster.fault_model.dedup_changes
        self.lineage = grow(self.lineage, self.token, self.step)
        self.cluster.oracle.trained(self.token, self.step, self.lineage)
        if self.world > 1 and sched.chance(self.cluster.fault_model.corrupt):
            self.cluster.oracle.corrupt.add((self.token, self.step))
        self.waiting = set(self.processes)
        self.quiet_since = sched.now
        for process in self.processes.values():
            sched.at(sched.rng.uniform(0.0, 0.15), process.boundary, self.step, self.lineage)

    def passed(self, process: Process, step: int) -> None:
        """Record that a rank has passed the staging barrier for this step."""
        if step == self.step and not self.over:
            self.waiting.discard(process.rank)
            if not self.waiting:
                self.cluster.sched.at(self.cluster.sched.rng.uniform(0.1, 0.3), self.advance)

    def _finish(self) -> None:
        if self.over:
            return
        core = self.cluster.coordinator.core
        if core is not None and core.token == self.token:
            for rank in self.processes:
                self.cluster.coordinator.execute(core.finish(self.token, rank, self.step, self.cluster.sched.now))
                if self.cluster.coordinator.core is not core:
                    break
            else:
                if core.view.finished:
                    self.end("finished")
                    return
        if self.cluster.sched.now - self.quiet_since > 6.0:
            self.end("left without finishing")
            return
        self.cluster.sched.at(0.5, self._finish)

    def end(self, why: str) -> None:
        """Kill what is left; some processes linger as stale ones."""
        if self.over:
            return
        self.over = True
        sched = self.cluster.sched
        if sched.tracing:
            sched.trace("launcher", f"{shorten(self.token)} ends: {why}")
        for process in self.processes.values():
            if process.alive:
                if sched.chance(self.cluster.fault_model.stale):
                    process.zombie = True
                    sched.at(sched.rng.uniform(1.0, 10.0), process.die)
                else:
                    sched.at(sched.rng.uniform(0.0, 0.3), process.die)


class Launcher:
    """Acts as torchrun and as the operator: starts, monitors and restarts the job, and sometimes rolls it back."""

    def __init__(self, cluster: Cluster, target: int, world: int, max_world: int) -> None:
        """`world` is the first attempt's world size. Later attempts have at most `max_world` ranks."""
        self.cluster = cluster
        self.target = target
        self.world = world
        self.max_world = max_world
        self.layout = 0
        self.reshards = 0
        self.run: Run | None = None
        self.pids = 100
        self.fresh = False
        self.runs = 0
        self.rollbacks = 0
        self.restored_from: list[CheckpointId | None] = []

    def new_writer(self) -> WriterId:
        """The identity of a new process."""
        self.pids += 1
        return WriterId(self.pids, self.pids)

    def all_joined(self) -> bool:
        """Whether every daemon is up and joined."""
        core = self.cluster.coordinator.core
        return core is not None and all(
            node.core is not None and core.nodes.get(node.name) == node.machine.incarnation
            for node in self.cluster.nodes.values()
        )

    def inventories(self) -> list[ShardInventory]:
        """What all nodes and the durable directory hold."""
        found = [node.replicator.inventory() for node in self.cluster.nodes.values() if node.core is not None]
        return [*found, self.cluster.durable.inventory()]

    def survey(self) -> list[ShardInventory] | None:
        """Collect the inventories and merge their history into the coordinator's, as a restore does.

        A node may know more than it reported when it joined. Return None if the coordinator crashes meanwhile.
        """
        found, core = self.inventories(), self.cluster.coordinator.core
        assert core is not None
        combined = ShardInventory(
            "",
            "",
            (),
            tuple(dict.fromkeys(metadata for one in found for metadata in one.epochs)),
            max(one.highest_step for one in found),
            (),
            tuple(dict.fromkeys(bad for one in found for bad in one.quarantined)),
        )
        self.cluster.coordinator.execute(core.learn(combined, self.cluster.sched.now))
        return found if self.cluster.coordinator.core is core else None

    def tick(self) -> None:
        """Check the job twice a second."""
        sched, run = self.cluster.sched, self.run
        sched.at(0.5, self.tick)
        if run is not None and not run.over:
            dead = any(not process.alive for process in run.processes.values())
            if dead and sched.chance(0.5):
                run.end("a rank is dead")
            elif run.training and sched.now - run.quiet_since > 8.0:
                run.end("it hangs")
            return
        if not self.all_joined():
            return
        core = self.cluster.coordinator.core
        assert core is not None
        if core.history.epoch and sched.chance(self.cluster.fault_model.rollbacks):
            self._roll_back()
            return
        self.start()

    def start(self) -> None:
        """Place the ranks, plan their restore, and open a new attempt."""
        sched, core = self.cluster.sched, self.cluster.coordinator.core
        assert core is not None
        found = self.survey()
        if found is None:
            return
        names = list(self.cluster.nodes.values())
        shift = sched.rng.randrange(len(names)) if sched.chance(0.3) else 0
        if sched.chance(self.cluster.fault_model.reshards):
            self.world = sched.rng.randint(1, self.max_world)
            self.layout += sched.rng.randint(0, 1)
        if (capacity := self.cluster.capacity) is not None:
            capacity.rng.shuffle(names)
            self.world = self.world if self.world in capacity.worlds else capacity.rng.choice(capacity.worlds)
        world = self.world
        where = {rank: names[(rank * len(names) // world + shift) % len(names)] for rank in range(world)}
        expected = core.history.epoch
        quarantined = core.history.quarantined
        prefer = {rank: where[rank % world].name for rank in range(self.max_world)}
        try:
            plan = core.plan(found, world=world, reshard=True, fresh=self.fresh, prefer=prefer)
            try:
                strict = core.plan(found, world=world, fresh=self.fresh, prefer=prefer)
            except UsageError:
                strict = None
            self.cluster.oracle.refused(world, strict, plan)
        except NothingRestorable as error:
            self.cluster.oracle.nothing(core.token, quarantined)
            if sched.tracing:
                sched.trace("launcher", str(error))
            self.fresh = True
            return
        self.cluster.oracle.planned(core.token, plan, free_choice=True, fresh=self.fresh, quarantined=quarantined)
        reshard = strict is None or sched.chance(self.cluster.fault_model.reshards)
        self._open(plan, expected, world, lambda token: self._begin(token, plan, where, reshard))

    def _begin(self, token: FencingToken, plan: RestorePlan, where: dict[int, SimNode], reshard: bool) -> None:
        self.fresh = False
        self.runs += 1
        self.reshards += plan.checkpoint is not None and plan.world != len(where)
        self.restored_from.append(plan.checkpoint)
        self.run = Run(self, token, plan, where, reshard)
        if plan.step >= self.target:
            self.target = plan.step + self.cluster.sched.rng.randint(2, 8) * self.cluster.strides.typical
        self.run.restore()

    def _roll_back(self) -> None:
        """Simulate `baftd restore --at-most`, which opens a fencing epoch without any trainer."""
        sched, core = self.cluster.sched, self.cluster.coordinator.core
        assert core is not None
        found = self.survey()
        if found is None:
            return
        expected, quarantined = core.history.epoch, core.history.quarantined
        at_most = max(1, core.history.highest_step - sched.rng.randint(0, 6) * self.cluster.strides.typical)
        try:
            plan = core.plan(found, at_most=at_most)
        except NothingRestorable:
            return
        self.cluster.oracle.planned(core.token, plan, free_choice=False, fresh=False, quarantined=quarantined)
        self.rollbacks += 1
        self._open(plan, expected, plan.world, lambda token: None)

    def _open(self, plan: RestorePlan, expected: int, world: int, then: Callable[[FencingToken], None]) -> None:
        self.cluster.sched.at(self.cluster.sched.rng.uniform(0.0, 0.4), self._really_open, plan, expected, world, then)
        self.cluster.oracle.planned_epoch = expected + 1
        self.run = None

    def _really_open(self, plan: RestorePlan, expected: int, world: int, then: Callable[[FencingToken], None]) -> None:
        sched, coordinator = self.cluster.sched, self.cluster.coordinator
        core = coordinator.core
        if core is None or (self.run is not None and not self.run.over):
            return
        token = FencingToken(expected + 1, f"{sched.rng.getrandbits(128):032x}")
        self.cluster.origins[token] = plan.token
        try:
            ready = core.open_epoch(token.incarnation, plan, world=world, expected=expected, now=sched.now)
        except (EpochConflict, UsageError) as error:
            if sched.tracing:
                sched.trace("launcher", f"cannot open an epoch: {error}")
            return
        if sched.tracing:
            sched.trace("launcher", f"opens {shorten(token)} from {plan.checkpoint}; skipped: {plan.passed_over}")
        coordinator.execute(ready)
        if coordinator.core is not core:
            return
        self.cluster.oracle.begins(token, plan.checkpoint)
        then(token)
