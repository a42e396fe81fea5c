"""Check that the Lua scripts and the Python state machine give the same answers, events and views for random input.

The state machine is the reference and has its own simulation. Here three nodes with up to six ranks send valid and
invalid input: skipped, held and lost steps, tokens of earlier attempts, reports to an earlier store, mismatched shards,
nodes that are lost or return with new memory, failed durable writes, and finishing ranks.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, TypeAlias

import pytest
import redis
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from baftd.checkpoint.commit.events import (
    CheckpointCommitted,
    CommitPolicy,
    CoordinatorEvent,
    JobFinished,
    NodeNotJoined,
    PublishView,
    TierAborted,
    WriteManifest,
)
from baftd.checkpoint.commit.events import NodeJoined as HasJoined
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.cadence import CadenceProposal
from baftd.checkpoint.model.dedup_groups import node_plan_id
from baftd.checkpoint.model.history import BadSource
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint, next_incarnation
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.metadata import RunningCopies, ShardInventory, ShardMetadata
from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.model.reports import CoordinatorReply, RankMessage, RestoreReport, ShardReport, SkipReport
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import SendPersistFailed, SendReplicationFailed
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.coordination import redis_wire as wire
from baftd.coordination.calls import (
    Finish,
    ManifestWritten,
    Propose,
    ReplicateNow,
    Submission,
    WantDurable,
    WantOlder,
    dispatch,
)
from baftd.coordination.redis_coordinator import RedisCoordinator
from baftd.coordination.redis_link import Address
from baftd.errors import BaftError, TryAgain
from scripts.harness.redis_server import RedisServer

SHRINK_WITHIN = 10.0
"""Seconds that Hypothesis may spend shrinking a failing example."""

POLICIES = (
    CommitPolicy(interval=1, interval_fixed=False),
    CommitPolicy(interval=2, durable=True, durable_steps=2),
    CommitPolicy(interval=1, interval_fixed=False, durable=True, durable_seconds=5.0),
    CommitPolicy(copies=True, durable=True, durable_steps=3),
    CommitPolicy(copies=True, copies_seconds=6.0),
    CommitPolicy(copies=True, durable=True, durable_seconds=4.25),
)
Event: TypeAlias = tuple[str, int, int, int]
_jobs = itertools.count(1)

REPEATABLE = (CoordinatorReply, HasJoined, NodeNotJoined, PublishView, WriteManifest, JobFinished)
"""Answers and reminders, which a repeated call may produce again."""

PLANS = {5: b"p" * 16, 6: node_plan_id(2, bytes(16))}
"""Deduplication plans that a few shards are saved under."""


class AnyNodeCoordinator(RedisCoordinator):
    """Acts as any node. It has no event listener, because the test reads the event stream directly."""

    clock: CoordinatorPair

    def act_as(self, node: str, incarnation: str) -> None:
        self._node_info = NodeInfo(node, incarnation)

    async def join(self, job: str, inventory: ShardInventory | None) -> HasJoined:
        """Unregister all nodes first, so that a new node instance need not wait for the old one's lease."""
        await self._link.request("DEL", "baft:nodes", "baft:nodes:seen")
        return await super().join(job, inventory)

    async def lose(self, job: str, node: str, incarnation: str) -> None:
        await self._call(job, "lost", nodes=[[node, incarnation, "silent"]])

    async def manifest_command(self, job: str, checkpoint: CheckpointId) -> WriteManifest | None:
        return await self._manifest(job, wire.format_checkpoint(checkpoint).encode())


@dataclass
class CoordinatorPair:
    """The same job in the Python state machine and in Redis."""

    remote: AnyNodeCoordinator
    client: redis.Redis
    policy: CommitPolicy
    core: JobCoordinator = field(init=False)
    job: str = field(default_factory=lambda: f"job-{next(_jobs)}")
    now: float = 100.0
    instance_ids: dict[str, str] = field(default_factory=lambda: {f"n{i}": next_incarnation(None, i) for i in range(3)})
    attempts: list[FencingToken] = field(default_factory=list)
    held: dict[int, tuple[int, ...]] = field(default_factory=dict)
    passed: dict[int, int] = field(default_factory=dict)
    entry: str = "-"
    calls: int = 0
    seen: Counter[str] = field(default_factory=Counter)
    """How often each type of event, verdict or error has occurred."""

    async def begin(self) -> None:
        self.remote.clock = self
        self.remote.act_as("n0", self.instance_ids["n0"])
        await self.remote.join(self.job, None)
        store = (await self.remote.view(self.job)).store
        self.core = JobCoordinator(self.job, store=store, policy=self.policy, now=self.now)
        self.core.join("n0", self.instance_ids["n0"], None, self.now)
        self.read_events()
        await self.do("open", 3, 0, 0)
        for node in (1, 2):
            await self.do("join", node, 1, 0)

    # ------------------------------------------------------------ comparing

    async def call_both(
        self, core: Callable[[], Effects[CoordinatorEvent]], remote_call: Callable[[], Awaitable[Any]]
    ) -> tuple[CoordinatorEvent, ...]:
        """Make a call on both. Repeat every third one, as after a lost reply, which must decide nothing new."""
        actions = await self._compare(core, remote_call)
        self.calls += 1
        if self.calls % 3 == 0:
            view = content(self.core.view)
            again = await self._compare(core, remote_call)
            assert content(self.core.view) == view
            assert [one for one in again if not isinstance(one, REPEATABLE)] == []
        return actions

    async def _compare(
        self, core: Callable[[], Effects[CoordinatorEvent]], remote_call: Callable[[], Awaitable[Any]]
    ) -> tuple[CoordinatorEvent, ...]:
        ready, failure = Effects[CoordinatorEvent](), ""
        try:
            ready = core()
            if any(isinstance(one, NodeNotJoined) for one in ready.actions):
                raise TryAgain("it has not joined")
        except BaftError as error:
            failure = type(error).__name__
        answered, refused = None, ""
        try:
            answered = await remote_call()
        except BaftError as error:
            refused = type(error).__name__
        assert refused == failure
        self.seen[failure] += 1
        self.seen.update(_name(one) for one in ready.actions)
        emitted = [
            one
            for one in ready.actions
            if not isinstance(one, CoordinatorReply | HasJoined | NodeNotJoined | PublishView)
        ]
        assert self.read_events() == [
            ("manifest", one.node, one.checkpoint) if isinstance(one, WriteManifest) else one for one in emitted
        ]
        for one in emitted:
            if isinstance(one, WriteManifest):
                self.remote.act_as(one.node, self.instance_ids[one.node])
                assert await self.remote.manifest_command(self.job, one.checkpoint) == one
        expected = [one for one in ready.actions if isinstance(one, CoordinatorReply)]
        if expected:
            assert [(one.verdict, one.detail) for one in answered or ()] == [(o.verdict, o.detail) for o in expected]
        if isinstance(answered, HasJoined):
            assert answered.accepted == next(o.accepted for o in ready.actions if isinstance(o, HasJoined))
        assert content(await self.remote.view(self.job)) == content(self.core.view)
        return ready.actions

    def read_events(self) -> list[Any]:
        """Return the events added to the stream since the last call, except for views."""
        found: list[Any] = []
        for entry, fields in self.client.xrange(f"baft:{{{self.job}}}:news", self.entry):
            self.entry = f"({entry.decode()}"
            _, emitted, shown = wire.unpack(fields[b"n"])
            if shown is not False:
                assert content(wire.unpack_view("", shown, self.core.history)).aborted == self.core.view.aborted
            for one in emitted:
                if one[0] == b"manifest":
                    found.append(("manifest", one[1].decode(), wire.parse_checkpoint(one[2])))
                else:
                    found.append(wire.unpack_event(one, self.core.view))
        return found

    # ------------------------------------------------------------ events

    async def do(self, what: str, a: int, b: int, c: int) -> None:
        """Apply one event. The numbers select its rank or node, its values, and any anomaly."""
        await getattr(self, f"_{what}")(a, b, c)

    @property
    def token(self) -> FencingToken:
        assert self.core.token is not None
        return self.core.token

    def _token(self, c: int) -> FencingToken:
        """Return the first attempt's token, which is stale after a restart, if `c` is 5; else the current one."""
        return self.attempts[0] if c == 5 else self.token

    def _node_of(self, rank: int) -> tuple[str, str]:
        node = f"n{rank % 3}"
        return node, self.instance_ids[node]

    async def _send_reports(self, *messages: RankMessage) -> None:
        """Send one node's messages as a batch."""

        def handle_all() -> Effects[CoordinatorEvent]:
            effects = [self.core.handle(message, self.now) for message in messages]
            return Effects((), tuple(one for ready in effects for one in ready.actions))

        await self.call_both(handle_all, lambda: self.remote.report(self.job, messages))

    def _shard(self, rank: int, step: int, c: int) -> ShardMetadata:
        token = self.attempts[-2] if c == 1 and len(self.attempts) > 1 else self.token
        world = self.core.history.head.world if self.core.history.head else 0
        root = b"%d/%d" % (rank, step) if c != 2 else b"other"
        replicas = ((b"same", b"%d" % step if c != 3 else b"other"), (b"own%d" % rank, b"x"))
        return ShardMetadata(
            token, rank, world + (c == 4), step, step, b"tree", root, 1, replicas=replicas, plan=PLANS.get(c, b"")
        )

    async def _seal(self, a: int, b: int, c: int) -> None:
        """Advance one rank by a step or two. It keeps its last few steps."""
        rank, node = a % 4, self._node_of(a % 4)
        step = self.passed.get(rank, 0) + 1 + (b == 0)
        self.passed[rank] = step
        self.held[rank] = tuple(sorted({*self.held.get(rank, ())[-(b % 3) :], step} if b % 3 else {step}))
        store = self.core.store if c != 6 else next_incarnation(None, 0)
        metadata = self._shard(rank, step, c)
        await self._send_reports(ShardReport(store, *node, metadata, "memory", step, self.held[rank]))

    async def _step(self, a: int, b: int, c: int) -> None:
        """Advance all ranks by a step, keeping the last two. One rank may send an invalid report."""
        world = self.core.history.head.world if self.core.history.head else 0
        step = max((self.passed.get(rank, 0) for rank in range(world)), default=0) + 1
        by_node: dict[str, list[ShardReport]] = {}
        for rank in range(world):
            self.passed[rank] = step
            self.held[rank] = (*self.held.get(rank, ())[-1:], step)
            metadata = self._shard(rank, step, c if rank == a % world else 0)
            node, instance_id = self._node_of(rank)
            report = ShardReport(self.core.store, node, instance_id, metadata, "memory", step, self.held[rank])
            by_node.setdefault(node, []).append(report)
        for reports in by_node.values():
            await self._send_reports(*reports)

    async def _again(self, a: int, b: int, c: int) -> None:
        """Send a repeated or late report of a step that a rank holds."""
        rank = a % 4
        held = self.held.get(rank, ())
        step = held[b % len(held)] if held else b
        passed = self.passed.get(rank, 0) if c != 7 else step
        await self._send_reports(
            ShardReport(
                self.core.store, *self._node_of(rank + (c == 8)), self._shard(rank, step, c), "memory", passed, held
            )
        )

    async def _skip(self, a: int, b: int, c: int) -> None:
        rank = a % 4
        step = self.passed[rank] = self.passed.get(rank, 0) + 1
        self.held[rank] = self.held.get(rank, ())[: b % 3]
        token = self.attempts[0] if c == 1 else self.token
        await self._send_reports(
            SkipReport(self.core.store, *self._node_of(rank), token, rank, step, "torn", step, self.held[rank])
        )

    async def _join(self, a: int, b: int, c: int) -> None:
        node = f"n{a % 3}"
        instance_id = self.instance_ids[node]
        if b == 0:
            instance_id = self.instance_ids[node] = next_incarnation(instance_id, c)
        elif b == 5:
            instance_id = next_incarnation(None, 0)
        self.remote.act_as(node, instance_id)
        await self.call_both(
            lambda: self.core.join(node, instance_id, None, self.now), lambda: self.remote.join(self.job, None)
        )

    async def _teach(self, a: int, b: int, c: int) -> None:
        """Rejoin a node with an inventory that names the newest replicated checkpoint it knows."""
        node, history = f"n{a % 3}", self.core.history
        epoch = max(1, history.epoch - c % 2)
        replicated = ReplicatedCheckpoint(
            CheckpointId(epoch, max(0, max(self.passed.values(), default=0) - b)), max(1, history.epoch)
        )
        known = ShardInventory(
            node, self.instance_ids[node], (), history.epochs(), history.highest_step, copied=replicated
        )
        self.remote.act_as(node, self.instance_ids[node])
        await self.call_both(
            lambda: self.core.join(node, self.instance_ids[node], known, self.now),
            lambda: self.remote.join(self.job, known),
        )

    async def _carry(self, a: int, b: int, c: int) -> None:
        """Rejoin a node that names the write and the replication of a previous coordinator, or of this one."""
        node = f"n{a % 3}"
        steps = [None, CheckpointId(self.token.epoch, 1), CheckpointId(self.token.epoch, 2)]
        running = RunningCopies(self._token(c), self.core.store if c == 6 else "", steps[b % 3], steps[b // 3])
        known = ShardInventory(node, self.instance_ids[node], (), running=running)
        self.remote.act_as(node, self.instance_ids[node])
        await self.call_both(
            lambda: self.core.join(node, self.instance_ids[node], known, self.now),
            lambda: self.remote.join(self.job, known),
        )

    async def _lose(self, a: int, b: int, c: int) -> None:
        node = f"n{a % 3}"
        await self.call_both(
            lambda: self.core.node_lost(node, self.instance_ids[node], "silent"),
            lambda: self.remote.lose(self.job, node, self.instance_ids[node]),
        )

    def _plan(self, checkpoint: CheckpointId | None) -> RestorePlan:
        return RestorePlan(checkpoint, None, 0, 0, {}, (), self.core.history.highest_step)

    async def _open(self, a: int, b: int, c: int) -> None:
        """Open a new attempt from the committed checkpoint, from the durable one, or from step 0."""
        epoch = self.core.history.epoch
        parent = (None, self.core.committed, self.core.durable)[b % 3]
        incarnation = f"{len(self.attempts) + 1:032x}" if c != 1 or not self.attempts else self.attempts[-1].incarnation
        expected = epoch if c != 2 else epoch + 1
        plan, world = self._plan(parent), 1 + a % 4
        announced = await self.call_both(
            lambda: self.core.open_epoch(incarnation, plan, world=world, expected=expected, now=self.now),
            lambda: self.remote.open_epoch(self.job, incarnation, plan, world=world, expected=expected),
        )
        if announced and self.token not in self.attempts:
            self.attempts.append(self.token)
            self.held.clear()
            self.passed = dict.fromkeys(range(4), parent.step if parent else 0)

    async def _load(self, a: int, b: int, c: int) -> None:
        """Report that a rank has loaded the checkpoint that the attempt resumes from."""
        parent = self.core.history.head.parent if self.core.history.head else None
        checkpoint = parent if parent is not None and c != 1 else CheckpointId(1, b)
        held = tuple(range(b % 5)) if b else (0, 1, 2, 3)
        await self._send_reports(
            RestoreReport(self.core.store, *self._node_of(a % 4), self.token, a % 4, checkpoint, held)
        )

    async def _reparent(self, a: int, b: int, c: int) -> None:
        parent = self.core.history.head.parent if self.core.history.head else None
        older = CheckpointId(parent.epoch, max(parent.step - 1 - b, 0)) if parent is not None else None
        await self.call_both(
            lambda: self.core.reparent(self._token(c), self._plan(older)),
            lambda: self.remote.reparent(self.job, self._token(c), self._plan(older)),
        )

    async def _quarantine(self, a: int, b: int, c: int) -> None:
        checkpoint = CheckpointId(self.token.epoch, self.passed.get(a % 4, 0) + b % 2)
        if c % 2:
            bad = BadSource(checkpoint, a % 4, *(("durable", "") if b % 3 else ("memory", "n0")), "a bit flipped")
            await self.call_both(
                lambda: self.core.source_failed(self._token(c), bad),
                lambda: self.remote.source_failed(self.job, self._token(c), bad),
            )
            if a % 2:
                await self.call_both(
                    lambda: self.core.source_verified(bad), lambda: self.remote.source_verified(self.job, bad)
                )
        else:
            known = ShardInventory(
                "n0", self.instance_ids["n0"], (), quarantined=((checkpoint, "its digest is wrong"),)
            )
            self.remote.act_as(known.node, known.incarnation)
            await self.call_both(
                lambda: self.core.join(known.node, known.incarnation, known, self.now),
                lambda: self.remote.join(self.job, known),
            )

    async def _propose(self, a: int, b: int, c: int) -> None:
        node = f"n{a % 3}"
        reached, seconds = max(self.passed.values(), default=0), (0.0, 0.1, 1.0)[a % 3]
        probe, stride = 1 if c == 7 else (0, 2, 64)[c % 3], (1, 1, 7)[(a + b) % 3]
        proposal = CadenceProposal(node, b, probe, a, "it is slow", reached, seconds, stride)
        token, instance_id = self._token(c), self.instance_ids[node]
        self.remote.act_as(node, instance_id)
        await self._submit(Propose(token, instance_id, proposal))

    async def _submit(self, call: Submission) -> None:
        await self.call_both(
            lambda: dispatch(self.core, "", call, self.now), lambda: self.remote.submit(self.job, call)
        )

    async def _want(self, a: int, b: int, c: int) -> None:
        step = self.passed.get(a % 4, 0) - b % 3
        await self._submit(WantDurable(self._token(c), step, replace=b % 2 == 1))

    async def _older(self, a: int, b: int, c: int) -> None:
        """Request the resume checkpoint or a step before it."""
        head = self.core.history.head
        if head is not None and head.parent is not None:
            older = CheckpointId(head.parent.epoch, max(1, head.parent.step - a % 3))
            await self._submit(WantOlder(self._token(c), older, is_optional=b % 2 == 1))

    async def _write(self, a: int, b: int, c: int) -> None:
        """Report the pending durable write for one rank or all ranks, and sometimes the manifest too."""
        pending = self.core.view.persist[0] if self.core.view.persist else b
        world = self.core.history.head.world if self.core.history.head else 0
        for rank in range(world) if c % 2 else (a % 4,):
            held = self.held.get(rank, ())
            metadata = self._shard(rank, pending, 0)
            node = self._node_of(rank)
            passed = self.passed.get(rank, 0)
            await self._send_reports(
                ShardReport(self.core.store, *node, metadata, "durable", passed, held, {"path": b"x"})
            )
        if c == 3:
            head = self.core.history.head
            checkpoint = head.checkpoint_at(pending) if head is not None else CheckpointId(1, pending)
            await self._submit(ManifestWritten(min(self.core.view.persisting, default=checkpoint)))

    async def _fail(self, a: int, b: int, c: int) -> None:
        step = self.core.view.persist[0] if self.core.view.persist else b
        await self._submit(SendPersistFailed(self._token(c), step, a % 4, "disk full"))

    async def _copy(self, a: int, b: int, c: int) -> None:
        """Report peer replicas for one rank or all ranks, or report that replication failed."""
        copying = self.core.view.replicating.step if self.core.view.replicating is not None and c != 7 else b
        world = self.core.history.head.world if self.core.history.head else 0
        if c in (5, 7):
            await self._submit(ReplicateNow(self._token(a), copying))
        if c == 8:
            await self._submit(SendReplicationFailed(self._token(a), copying, a % 4, "no room", b % 3))
            return
        for rank in range(world) if b % 4 else (a % 4,):
            metadata = self._shard(rank, copying, 0)
            passed, held = self.passed.get(rank, 0), self.held.get(rank, ())
            place = {"nodes": ["x"], "light": c % 3 > 0 or rank < b % 3, "spacing": a % 4 * 5.0, "idle": b % 9}
            if (a + b + rank) % 5 == 0:
                place["left_out"] = f"rank {rank} is left out"
            await self._send_reports(
                ShardReport(self.core.store, *self._node_of(rank), metadata, "peer", passed, held, place)
            )

    async def _finish(self, a: int, b: int, c: int) -> None:
        world = self.core.history.head.world if self.core.history.head else 0
        for rank in range(world) if c % 2 else (a % world,):
            step = self.passed.get(rank, 0)
            await self._submit(Finish(self._token(c), rank, step))

    async def _wait(self, a: int, b: int, c: int) -> None:
        """Time passes."""
        self.now += a

        async def tick() -> None:
            for node in self.core.nodes or ("n0",):  # only the manifest's writer gets the command again
                self.remote.act_as(node, self.instance_ids[node])
                self.remote._joined = {self.job}
                await self.remote.tick()

        await self.call_both(lambda: self.core.tick(self.now), tick)


def _name(emitted: CoordinatorEvent) -> str:
    if isinstance(emitted, CoordinatorReply):
        return emitted.verdict.value
    return type(emitted).__name__ + (
        f" {emitted.tier}" if isinstance(emitted, CheckpointCommitted | JobFinished | TierAborted) else ""
    )


def content(view: JobView) -> JobView:
    """Return the view without its version, which the two count differently, and a proposal's unpublished fields."""
    by = view.cadence_by
    return replace(view, version=0, cadence_by=by and replace(by, probe=0, step=0, step_seconds=0.0))


KINDS = ("step",) * 8 + ("seal",) * 4 + ("again", "again", "skip", "join", "lose", "open", "load", "load", "load")
KINDS += ("reparent", "quarantine", "propose", "want", "write", "write", "write", "fail", "finish", "wait")
KINDS += ("copy",) * 3 + ("teach", "older", "carry")
SMALL = st.integers(0, 8)
_ADVANCE = [("wait", 8, 0, 0), ("step", 0, 0, 0), ("step", 0, 0, 0)]
DURABLE: list[Event] = [*_ADVANCE, ("write", 0, 0, 3), *_ADVANCE, ("fail", 0, 0, 0)]
DURABLE += [("step", 0, 0, 0), ("copy", 0, 1, 0), ("step", 0, 0, 0), ("copy", 0, 1, 8)]
DURABLE += [*_ADVANCE, ("write", 0, 0, 3)]
"""One durable write completes and another is aborted. Random input rarely gets this far."""
MOVED: list[Event] = [("step", 0, 0, 0), ("open", 3, 1, 0), *(("load", rank, 4, 0) for rank in (3, 1, 2, 0))]
MOVED += [("lose", 1, 0, 0)]
"""The restored checkpoint is replicated again although every node holds all shards. Then a node is lost."""
UNREACHABLE: list[Event] = [("step", 0, 0, 0), ("open", 3, 1, 0), *(("load", rank, 4, 0) for rank in range(4))]
UNREACHABLE += [("lose", 1, 0, 0), ("copy", 0, 1, 8), ("wait", 5, 0, 0), ("join", 1, 1, 0), ("load", 1, 4, 0)]
UNREACHABLE += [("wait", 0, 0, 0), ("copy", 0, 1, 0), ("step", 0, 0, 0)]
"""Replication of the restored checkpoint fails while a node is unreachable, and succeeds when it returns."""
RESUMED: list[Event] = [("step", 0, 0, 0), ("open", 3, 1, 0), *(("load", rank, 4, 0) for rank in range(4))]
RESUMED += [("want", 0, 0, 0), ("write", 0, 0, 3), ("want", 0, 0, 0), ("step", 0, 0, 0), ("write", 0, 0, 3)]
"""The restored checkpoint becomes durable."""
OLDER: list[Event] = [("step", 0, 0, 0), *RESUMED[:6], ("older", 1, 1, 0), ("fail", 0, 0, 0), ("older", 1, 1, 0)]
OLDER += [("older", 1, 0, 0), ("fail", 0, 0, 0), ("older", 1, 1, 0), ("write", 0, 0, 3), ("write", 0, 0, 3)]
"""The write of a step before the restored checkpoint fails as an optional and as a required one, and then succeeds."""
CONTINUED: list[Event] = [("carry", 0, 8, 6), *(("carry", node, 4, 0) for node in range(3)), ("step", 0, 0, 0)]
CONTINUED += [("carry", 0, 0, 0), ("step", 0, 0, 0), ("copy", 0, 1, 0), ("write", 0, 0, 3), *_ADVANCE]
"""All nodes name the same write and replication, which then complete."""
DISPUTED: list[Event] = [("carry", 0, 4, 0), ("carry", 1, 5, 0), ("carry", 2, 1, 0), ("carry", 0, 4, 0), *_ADVANCE[1:]]
"""One node names another write, and one no replication."""
ENDED: list[Event] = [("step", 0, 0, 0), ("open", 0, 1, 0), ("finish", 0, 0, 1), ("load", 0, 0, 0)]
"""All ranks finish before the restored checkpoint is known to be complete."""
INVALID_FROM_STALE_NODE: list[Event] = [("join", 2, 0, 1), ("lose", 2, 0, 0), ("propose", 2, 0, 0)]
INVALID_FROM_STALE_NODE += [("lose", 1, 0, 0), ("join", 1, 5, 1), ("propose", 1, 0, 3), ("propose", 1, 2, 7)]
"""An invalid proposal comes from a node that is lost, or that has joined with another incarnation."""
INVALID_WITH_STALE_TOKEN: list[Event] = [("open", 3, 0, 0), ("want", 0, 0, 5), ("propose", 0, 0, 5)]
"""A request is both invalid and fenced. Both coordinators must report the same one of the two errors."""
FENCED_AND_ABORTED: list[Event] = [("open", 3, 0, 0), ("again", 0, 1, 1), *[("seal", 0, 1, 0), ("skip", 1, 0, 0)] * 2]
"""A report of the previous attempt is fenced, and one rank skips the steps that another has sealed."""
ONLY_PROBE_CHANGES: list[Event] = [("propose", 1, 2, 1), ("step", 1, 5, 2), ("wait", 5, 5, 0), ("propose", 1, 2, 0)]
ONLY_PROBE_CHANGES += [("write", 7, 3, 7)]
"""The deciding node changes only its probe rate, which publishes nothing. Then only Redis builds a new view."""
ANOMALY = st.sampled_from((0,) * 10 + (1, 2, 3, 4, 5, 6, 7, 8, 1, 3, 3, 3))
"""Selects an unusual or invalid variant of an event. The most frequent value, 0, selects none."""


@contextmanager
def running_loop() -> Iterator[asyncio.AbstractEventLoop]:
    loop = asyncio.new_event_loop()
    try:
        yield loop
    finally:
        loop.close()


@pytest.mark.sample("durable by steps", "replicas")
@pytest.mark.slow
@pytest.mark.parametrize(
    "policy",
    POLICIES,
    ids=["free cadence", "durable by steps", "durable by time", "replicas", "infrequent replicas", "early"],
)
def test_redis_and_the_state_machine_make_the_same_decisions(
    policy: CommitPolicy, redis_server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hypothesis.internal.conjecture.engine.MAX_SHRINKING_SECONDS", SHRINK_WITHIN)
    redis_server.empty()
    with running_loop() as loop, redis_server.client() as client:
        address = Address(redis_server.url)
        remote = AnyNodeCoordinator(
            address, policy=policy, lease=10.0, random_bits=lambda: 1, clock=lambda: 0.0, time=lambda: remote.clock.now
        )
        # The clock stands still, so one slow reply on a busy machine would count as an outage for the rest of the test.
        remote._link._timeout = 30.0

        @settings(max_examples=60, deadline=None, suppress_health_check=list(HealthCheck))
        @given(st.lists(st.tuples(st.sampled_from(KINDS), SMALL, SMALL, ANOMALY), min_size=20, max_size=50))
        @example(DURABLE)
        @example(MOVED)
        @example(UNREACHABLE)
        @example(RESUMED)
        @example(OLDER)
        @example(CONTINUED)
        @example(DISPUTED)
        @example([("carry", 0, 3, 0), ("step", 0, 0, 3), ("teach", 0, 0, 0)])  # continued, and then quarantined
        @example(ENDED)
        @example(INVALID_FROM_STALE_NODE)
        @example(INVALID_WITH_STALE_TOKEN)
        @example(FENCED_AND_ABORTED)
        @example(ONLY_PROBE_CHANGES)
        @example([("step", 0, 0, 4), ("teach", 0, 0, 7), ("again", 0, 0, 3)])  # invalid, but reported as replicated
        def check(events: list[Event]) -> None:
            async def play() -> None:
                pair = CoordinatorPair(remote, client, policy, seen=seen)
                await pair.begin()
                for event in events:
                    await pair.do(*event)

            loop.run_until_complete(asyncio.wait_for(play(), 60))

        seen: Counter[str] = Counter()
        try:
            check()
        finally:
            loop.run_until_complete(remote.close())
        expected = {"CheckpointCommitted memory", "StepAborted", "CommitWithdrawn", "quarantined", "fenced"}
        if policy.durable:
            expected |= {"CheckpointCommitted durable", "TierAborted durable", "WriteManifest"}
        if policy.copies:
            expected |= {"CheckpointCommitted peer", "TierAborted peer"}
        assert expected <= set(seen), "the run must reach every case that it tests"
