"""The seeded simulation's cluster and oracle without randomness. A test injects each fault and delay itself."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.view import JobView
from tests.simulation.capacity import Capacity
from tests.simulation.cluster import Cluster, Rules, SimCoordinator, SimNode
from tests.simulation.oracle import Oracle
from tests.simulation.run import coordinator_timer, must_commit
from tests.simulation.scheduler import Scheduler
from tests.simulation.slot_memory import SlotMemory
from tests.simulation.training import Launcher, Run
from tests.simulation.world import DurableDirectory, Machine

__all__ = ["DirectedJob", "Intercept"]

TIMEOUT = 60.0
"""Virtual seconds within which a scenario must reach its next state."""


class _Constant(random.Random):
    """Draws the middle of every range and the first of all choices, however many draws came before."""

    def random(self) -> float:
        return 0.5

    def choice(self, seq: Sequence[Any]) -> Any:
        return seq[0]

    def shuffle(self, x: Any) -> None:
        """Keep the order."""


class Intercept:
    """Delays the calls of a method that `when` selects. With `duplicate`, they also take place at once."""

    def __init__(
        self, target: object, method: str, when: Callable[..., bool] = lambda *args: True, *, duplicate: bool = False
    ) -> None:
        self.calls: list[tuple[Any, ...]] = []
        self._original, self._when, self._duplicate = getattr(target, method), when, duplicate
        self._active = True
        setattr(target, method, self._call)

    def _call(self, *args: Any) -> None:
        selected = self._active and self._when(*args)
        if selected:
            self.calls.append(args)
        if self._duplicate or not selected:
            self._original(*args)

    def stop(self) -> None:
        """Let later calls through."""
        self._active = False

    def release(self) -> None:
        """Make the delayed calls, of which there must be some, and let later calls through."""
        assert self.calls, "the scenario has delayed nothing"
        self.stop()
        for args in self.calls:
            self._original(*args)


class DirectedJob:
    """A job on the nodes n0 and n1. With `finite`, they have the least memory that the seeded runs use."""

    def __init__(self, policy: CommitPolicy, *, finite: bool = False, rules: Rules | None = None, **options: Any):
        """`options` are fields of `Cluster`."""
        self.sched = Scheduler(0)
        self.sched.rng, self.sched.lossy = _Constant(0), False
        machines, durable = {name: Machine(name) for name in ("n0", "n1")}, DurableDirectory()
        self.oracle = Oracle(machines, durable)
        slots = 5 if policy.copies else 4 if policy.durable else 3
        options = {"copies": int(policy.copies), "transfer": 0.5, "plans": self.sched.rng, **options}
        cluster = Cluster(self.sched, rules or Rules(), self.oracle, machines, durable, policy, slots, **options)
        self.cluster, self.oracle.parity = cluster, bool(cluster.group)
        if finite:
            cluster.capacity = Capacity(cluster, 2, self.sched.rng)
            cluster.memory = SlotMemory(self.sched.rng, cluster.capacity.slots.minimum, affordable=slots)
        self.coordinator = cluster.coordinator = SimCoordinator(cluster)
        cluster.nodes = {name: SimNode(cluster, machine) for name, machine in machines.items()}
        self.n0, self.n1 = cluster.nodes.values()
        for node in cluster.nodes.values():
            self.sched.at(0.0, node.boot)
        self.launcher = Launcher(cluster, target=0, world=2, max_world=4)
        coordinator_timer(cluster)

    @property
    def view(self) -> JobView:
        """The coordinator's current view."""
        return self.coordinator.core.view

    def wait(self, seconds: float) -> None:
        """Advance virtual time, and check the invariants after every event."""
        self.sched.run(self.sched.now + seconds, self.oracle.check)

    def until(self, condition: Callable[[], object]) -> None:
        """Advance virtual time until the condition holds."""
        deadline = self.sched.now + TIMEOUT
        while not condition():
            assert self.sched.now < deadline, "the scenario does not reach its next state"
            self.wait(0.005)

    def start(self, world: int = 2) -> Run:
        """End the current attempt, if any, and return a new one that has not loaded its checkpoint yet."""
        if self.launcher.run is not None:
            self.launcher.run.end("the scenario restarts the job")
        self.until(lambda: not self.cluster.processes and self.launcher.all_joined())
        self.launcher.world, self.launcher.run = world, None
        if self.cluster.capacity is not None:
            self.cluster.capacity.worlds = [world]
        self.launcher.start()
        self.until(lambda: self.launcher.run)
        return self.launcher.run

    def train_to(self, step: int) -> Intercept:
        """Train until `step` is committed. The ranks wait there until the result is released."""
        run = self.launcher.run
        pause = Intercept(run, "advance", lambda: run.step >= step)
        self.until(lambda: pause.calls and self.view.committed and self.view.committed.step == step)
        return pause

    def must_commit(self) -> None:
        """Check that the current attempt commits further steps in every configured tier."""
        must_commit(self.cluster, self.launcher)
