"""One seeded run: a cluster trains a few dozen steps under faults, and must make progress once they stop."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.node.pool import MIN_SLOTS
from tests.simulation.capacity import Capacity
from tests.simulation.cluster import Cluster, Rules, SimCoordinator, SimNode
from tests.simulation.fault_model import FaultModel
from tests.simulation.oracle import Oracle
from tests.simulation.scheduler import Scheduler, Violation
from tests.simulation.slot_memory import SlotMemory
from tests.simulation.strides import StrideModel
from tests.simulation.training import Launcher
from tests.simulation.world import DURABLE_KEEP, DurableDirectory, Machine

__all__ = ["Outcome", "coordinator_timer", "must_commit", "simulate"]


@dataclass
class Outcome:
    """The result and statistics of one run."""

    seed: int
    events: int
    commits: int
    runs: int
    rollbacks: int
    reshards: int = 0
    changes: int = 0
    """Number of cadence changes."""
    copied: int = 0
    aux_replicas: int = 0
    """Number of auxiliary-state replicas. `copied` counts peer commits."""
    replaced: int = 0
    """Number of nodes that were permanently lost."""
    rebuilt: int = 0
    """Number of shards rebuilt from parity."""
    memory: SlotMemory | None = None
    capacity: Capacity | None = None
    violation: str = ""
    trace: list[str] = field(default_factory=list)


def simulate(
    seed: int,
    *,
    rules: Rules | None = None,
    trace: bool = False,
    fault_seconds: float = 14.0,
    stress: tuple[str, ...] = (),
    parity: bool = False,
    sparse: bool = False,
    strides: bool = False,
    finite: bool = False,
) -> Outcome:
    """Run one seed with faults for `fault_seconds` of virtual time, then without faults until it commits again.

    `stress` names the faults to inject more often: any of `_Faults.kinds`, "loss", "late", "reshard" or "plans". A
    stressed run replicates only if `stress` includes "copies" or "parity". `parity` forces parity for any seed. With
    `sparse`, slots get their memory on demand, and not all of them may fit. With `strides`, or "strides" in `stress`,
    boundaries advance by several steps. With `finite`, memory and disk are just large enough, and every attempt places
    its ranks again.
    """
    sched = Scheduler(seed, trace=trace)
    rng = sched.rng
    count, per = rng.choice([(1, 2), (2, 1), (2, 1), (2, 2), (3, 1)])
    durable_on = rng.random() < 0.6
    # Separate generators, so that these draws do not affect seeds without replication.
    peers = random.Random(f"{seed} copies")
    groups = random.Random(f"{seed} parity")
    parity = parity or "parity" in stress
    copying = parity or ("copies" in stress if stress else peers.random() < (0.7 if finite else 0.4))
    if copying:
        count, per = peers.choice([(2, 1), (2, 2), (3, 1), (3, 1), (3, 2), (4, 1)])
        durable_on = peers.random() < (0.6 if finite else 0.2)
        parity = parity or (not stress and groups.random() < 0.5)
    if parity:
        count, per = groups.choice([(2, 1), (3, 1), (3, 1), (3, 2), (4, 1), (4, 1), (5, 1)])
    world = count * per
    # A separate generator, like `plans` below, so that the seed's other draws do not change.
    cadence_rng = random.Random(f"{seed} cadence")
    sinks = StrideModel.draw(seed) if strides or "strides" in stress else StrideModel()
    policy = CommitPolicy(
        interval_fixed=cadence_rng.random() < 0.3,
        interval=(1 if rng.random() < 0.8 else 2) * sinks.unit,
        copies=copying,
        durable=durable_on,
        durable_steps=rng.choice([2, 3, 5]) * sinks.unit if durable_on else None,
        durable_seconds=rng.choice([None, 3.0]) if durable_on else None,
    )
    machines = {f"n{index}": Machine(f"n{index}") for index in range(count)}
    durable = DurableDirectory()
    oracle = Oracle(machines, durable)
    slots = 5 if copying else 4 if durable_on else 3
    cluster = Cluster(sched, rules or Rules(), oracle, machines, durable, policy, slots, strides=sinks)
    cluster.fault_model = FaultModel.draw(rng, len(_Faults.kinds))
    sched.loss, sched.doubled = rng.choice([0.0, 0.08, 0.25]), rng.choice([0.0, 0.06, 0.25])
    sched.late = rng.choice([0.0, 0.08, 0.2])
    if stress:
        cluster.fault_model.faults = tuple(8 if kind in stress else 1 for kind in _Faults.kinds)
        sched.loss = 0.35 if "loss" in stress else sched.loss
        sched.late = 0.6 if "late" in stress else sched.late
        cluster.fault_model.reshards = 0.8 if "reshard" in stress else cluster.fault_model.reshards
    if copying:
        cluster.copies = min(peers.choice([1, 1, 2]), count - 1)
        cluster.transfer = peers.choice([0.1, 1.0, 3.0])
        cluster.same_tensors = peers.random() < 0.5
        cluster.fault_model.lost_transfers = peers.choice([0.0, 0.0, 0.05, 0.3])
    if parity:
        cluster.copies, cluster.same_tensors = 1, False
        cluster.group = groups.choice([2, 3, 4, 4])
        cluster.fault_model.unresponsive = groups.choice([0.0, 0.1, 0.3])
        if not stress:  # `_Faults.lose` delays node losses until there is parity to rebuild from
            faults = zip(_Faults.kinds, cluster.fault_model.faults, strict=True)
            cluster.fault_model.faults = tuple(0 if kind == "_machine" else weight for kind, weight in faults)
        cluster.transfer, oracle.parity = groups.choice([0.1, 0.5, 1.0]), True
    plans = random.Random(f"{seed} plans")
    cluster.fault_model.dedup_changes = 0.4 if "plans" in stress else plans.choice([0.0, 0.0, 0.1, 0.4])
    cluster.plans = plans
    if count > 1 and random.Random(f"{seed} light").random() < 0.4:
        cluster.aux = seed
    if sparse:
        draw, minimum = random.Random(f"{seed} memory"), MIN_SLOTS + copying
        cluster.memory = SlotMemory(draw, minimum, affordable=draw.choice([minimum, slots]))
    if finite:
        cluster.same_tensors, cluster.aux = False, None  # Replicas have their full size.
        capacity = cluster.capacity = Capacity(cluster, world, random.Random(f"{seed} capacity"))
        cluster.memory = SlotMemory(capacity.rng, capacity.slots.minimum, affordable=slots)
        fault_seconds *= 2
    max_world = max(cluster.capacity.worlds) if cluster.capacity is not None else max(world, 4)
    cluster.coordinator = SimCoordinator(cluster)
    for name, machine in machines.items():
        cluster.nodes[name] = SimNode(cluster, machine)
        cluster.nodes[name].boot()
    launcher = Launcher(cluster, target=rng.randint(4, 30) * sinks.typical, world=world, max_world=max_world)
    outcome = Outcome(seed, 0, 0, 0, 0, capacity=cluster.capacity)
    try:
        launcher.tick()
        coordinator_timer(cluster)
        faults = _Faults(cluster, launcher, cadence_rng)
        for _ in range(rng.randint(6, 10) if stress else rng.randint(1, 8)):
            sched.at(rng.uniform(0.5, fault_seconds), faults.inject)
        for _ in range(peers.randint(0, 3) if copying and not parity else 0):
            sched.at(peers.uniform(2.0, fault_seconds), faults.replace)
        for _ in range(groups.randint(1, 4) if parity else 0):
            sched.at(groups.uniform(2.0, fault_seconds), faults.lose, fault_seconds)
        if rng.random() < 0.25:
            faults.three_crashes(rng.uniform(2.0, fault_seconds / 2))
        sched.run(fault_seconds, oracle.check)
        faults.heal()
        faults.change_the_cadence()
        must_commit(cluster, launcher)
        _must_not_leak_slots(cluster, launcher)
    except Violation as violation:
        outcome.violation = f"at {sched.now:.3f} s: {violation}"
        if trace:
            sched.trace("VIOLATION", str(violation))
    outcome.events, outcome.commits = sched.events, oracle.commits
    outcome.runs, outcome.rollbacks, outcome.reshards = launcher.runs, launcher.rollbacks, launcher.reshards
    outcome.changes = sum(record["k"] == "cadence" for record in cluster.coordinator.journal)
    outcome.copied, outcome.replaced = oracle.copied_commits, len(machines) - count
    outcome.aux_replicas, outcome.memory = cluster.aux_replicas, cluster.memory
    outcome.rebuilt, outcome.trace = cluster.rebuilt, sched.lines
    return outcome


def must_commit(cluster: Cluster, launcher: Launcher) -> None:
    """Check that, without faults, the job soon commits again in every configured tier."""
    sched, oracle = cluster.sched, cluster.oracle
    deadline = sched.now + (40.0 if cluster.capacity is None else 90.0)
    commits, durable = oracle.commits + 4, oracle.durable_commits + (1 if cluster.policy.durable else 0)
    copied = oracle.copied_commits + (2 if cluster.policy.copies else 0)
    if cluster.capacity is not None:  # Use every buffer, and the whole disk, once more.
        durable, copied = durable + DURABLE_KEEP * cluster.policy.durable, copied + cluster.policy.copies
    while True:
        what = "make durable" if oracle.durable_commits < durable else ""
        if oracle.copied_commits < copied and launcher.run is not None and launcher.run.several_nodes:
            what = "replicate"
        what = "commit" if oracle.commits < commits else what
        if not what:
            return
        if sched.now >= deadline:
            raise Violation(f"the job does not {what} anything any more, though nothing fails")
        sched.run(sched.now + 1.0, oracle.check)


def _must_not_leak_slots(cluster: Cluster, launcher: Launcher) -> None:
    """Check that slots of removed or moved ranks are gone once all nodes know of a commit of the last attempt."""
    run = launcher.run
    if run is not None and run.training and not run.over:
        cluster.sched.run(cluster.sched.now + 2.0, cluster.oracle.check)
    if run is not launcher.run or run is None or not run.training or run.over:
        return
    if all(process.boundaries.count > 4 for process in run.processes.values()):
        cluster.oracle.remains({rank: node.name for rank, node in run.where.items()})


def coordinator_timer(cluster: Cluster) -> None:
    """Tick the coordinator for the rest of the run."""
    cluster.coordinator.call("tick")
    cluster.sched.at(0.6, coordinator_timer, cluster)


class _Faults:
    """Injects faults into the cluster."""

    kinds = ("_rank", "_daemon", "_machine", "_coordinator", "_wipe", "_flip", "_cadence", "_both", "_all", "_start")

    def __init__(self, cluster: Cluster, launcher: Launcher, cadence_rng: random.Random) -> None:
        """`cadence_rng` draws the nodes' cadence proposals."""
        self.cluster = cluster
        self.launcher = launcher
        self.cadence_rng = cadence_rng

    def inject(self) -> None:
        """Inject a random fault."""
        name = self.cluster.sched.rng.choices(self.kinds, self.cluster.fault_model.faults)[0]
        getattr(self, name)()

    def three_crashes(self, at: float) -> None:
        """Crash three times around one step number."""
        sched = self.cluster.sched
        for index in range(3):
            sched.at(at + index * sched.rng.uniform(2.0, 3.0), self._all)

    def _rank(self) -> None:
        run = self.launcher.run
        if run is not None and run.processes and not run.over:
            self.cluster.sched.rng.choice(list(run.processes.values())).die()

    def _all(self) -> None:
        run = self.launcher.run
        if run is not None and run.training and not run.over:
            for process in run.processes.values():
                if self.cluster.sched.chance(0.9):
                    process.die()
            run.end("all ranks crash")

    def _start(self) -> None:
        """Abort an attempt while its ranks load."""
        run = self.launcher.run
        if run is not None and not run.training and not run.over:
            run.end("killed while it loads")

    def _daemon(self) -> None:
        rng = self.cluster.sched.rng
        node = rng.choice(list(self.cluster.nodes.values()))
        if node.core is not None:
            node.kill_daemon()
            self.cluster.sched.at(rng.uniform(0.05, 3.0), node.start_daemon)

    def _machine(self) -> None:
        sched = self.cluster.sched
        node = sched.rng.choice(list(self.cluster.nodes.values()))
        if not node.machine.up:
            return
        incarnation = node.machine.incarnation
        node.power_off()
        if sched.chance(0.6):  # the lease runs out
            sched.at(
                sched.rng.uniform(0.0, 1.0),
                self.cluster.coordinator.call,
                "node_lost",
                node.name,
                incarnation,
                "its lease has run out",
            )
        sched.at(sched.rng.uniform(0.3, 2.0), self._boot, node)

    def replace(self) -> None:
        """A node is lost for good, and another one with a new name and empty memory takes its place."""
        cluster, sched = self.cluster, self.cluster.sched
        node = sched.rng.choice(list(cluster.nodes.values()))
        others = [other for other in cluster.nodes.values() if other is not node]
        known = [other.core.history for other in others if other.core is not None]
        if not any(one.highest_step and one.epoch >= cluster.oracle.trained_epoch for one in known):
            return  # no other node knows how far the job has trained
        if node.machine.up:
            node.power_off()
        name = f"m{len(cluster.machines)}"
        cluster.machines[name] = Machine(name)
        other = SimNode(cluster, cluster.machines[name])
        cluster.nodes = {one.name: one for one in (other if old is node else old for old in cluster.nodes.values())}
        lost = (node.name, node.machine.incarnation, "its lease has run out")
        sched.at(sched.rng.uniform(0.0, 1.0), cluster.coordinator.call, "node_lost", *lost)
        sched.at(sched.rng.uniform(0.3, 2.0), self._boot, other)

    def lose(self, until: float) -> None:
        """Reboot or replace a node once a step is replicated on live nodes, and occasionally before that."""
        sched = self.cluster.sched
        if self.cluster.oracle.survives or sched.chance(0.01):
            (self.replace if sched.chance(0.5) else self._machine)()
        elif sched.now + 0.5 < until:
            sched.at(0.5, self.lose, until)

    def _boot(self, node: SimNode) -> None:
        if not node.machine.up and self.cluster.nodes.get(node.name) is node:
            node.boot()

    def _coordinator(self) -> None:
        if self.cluster.coordinator.core is not None:
            self.cluster.coordinator.crash(wiped=False, downtime=self.cluster.sched.rng.choice([0.05, 1.0, 4.0]))

    def _wipe(self) -> None:
        if self.cluster.coordinator.core is not None:
            self.cluster.coordinator.crash(wiped=True, downtime=self.cluster.sched.rng.choice([0.05, 1.0, 4.0]))

    def _both(self) -> None:
        self._all()
        for node in self.cluster.nodes.values():
            if node.core is not None:
                node.kill_daemon()
                self.cluster.sched.at(self.cluster.sched.rng.uniform(0.05, 1.0), node.start_daemon)

    def _flip(self) -> None:
        """A bit flips in a verified slot, or in a durable shard."""
        cluster, rng = self.cluster, self.cluster.sched.rng
        places = [
            (node.name, rank, slot.index)
            for node in cluster.nodes.values()
            if node.core is not None
            for rank, table in sorted(node.core.tables.items())
            for slot in table.verified_slots()
        ]
        if places and rng.random() < 0.7:
            name, rank, slot = rng.choice(places)
            held = cluster.machines[name].slots[(rank, slot)]
            assert held.header.shard is not None
            cluster.oracle.damaged.add((held.header.shard.token, held.header.shard.step))
            held.content = (-1, rng.getrandbits(20))
        elif cluster.durable.checkpoints:
            checkpoint = rng.choice(sorted(cluster.durable.checkpoints))
            entry = cluster.durable.checkpoints[checkpoint]
            if entry.shards:
                rank = rng.choice(sorted(entry.shards))
                cluster.oracle.damaged.add((entry.token, checkpoint.step))
                entry.shards[rank] = (entry.shards[rank][0], (-1, rng.getrandbits(20)))

    def _cadence(self) -> None:
        """The operator has set another interval, or a node finds that its ranks need one."""
        core = self.cluster.coordinator.core
        if not self.cluster.policy.interval_fixed:
            self._propose()
        elif core is not None and core.token is not None:
            every = self.cluster.sched.rng.choice([1, 2, 3]) * self.cluster.strides.unit
            self.cluster.coordinator.execute(core.set_cadence(every))

    def _propose(self) -> None:
        node = self.cadence_rng.choice(sorted(self.cluster.nodes))
        self.cluster.nodes[node].propose(self.cadence_rng.choice([1, 1, 2, 3]), self.cadence_rng.choice([0, 0, 3, 6]))

    def change_the_cadence(self) -> None:
        """Propose new cadences after faults have stopped. All ranks must still agree on every step."""
        self.cluster.oracle.stable_from = self.cluster.sched.now + 2.0  # lost messages are resent by then
        if not self.cluster.policy.interval_fixed:
            for _ in range(self.cadence_rng.randint(1, 4)):
                self.cluster.sched.at(self.cadence_rng.uniform(0.0, 4.0), self._propose)

    def heal(self) -> None:
        """From now on nothing fails: what is down comes up, stale processes die."""
        cluster = self.cluster
        cluster.fault_model = FaultModel.fault_free()
        cluster.sched.lossy = False
        if cluster.sched.tracing:
            cluster.sched.trace("world", "FAULTS END")
        for process in list(cluster.processes.values()):
            if process.zombie:
                process.die()
        if cluster.coordinator.core is None:
            cluster.coordinator.start()
        for node in cluster.nodes.values():
            if not node.machine.up:
                node.boot()
            elif node.core is None:
                node.start_daemon()
