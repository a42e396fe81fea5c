"""The coordinator of a cluster daemon: Redis, or an attempt's interim coordinator while a node cannot use Redis.

Only the calls of a running attempt are rerouted. Whatever starts an attempt or changes the lineage goes to Redis.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, cast

from baftd.checkpoint.commit.events import CoordinatorEvent, NodeJoined, PublishView
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.model.node_view import NodeView
from baftd.checkpoint.model.reports import CoordinatorReply, RankMessage
from baftd.checkpoint.model.view import JobView
from baftd.coordination.calls import Finish, Join, Submission, WantDurable, not_joined
from baftd.coordination.cancellation import cancel_and_wait
from baftd.coordination.interface import OUTAGE_TIMEOUT, Health, Listener
from baftd.daemon.interim.membership import InterimMembership
from baftd.daemon.interim.takeover import MIN_HANG_DELAY, Takeovers, takeover_delay
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError, Unreachable

if TYPE_CHECKING:
    from baftd.coordination.redis_coordinator import RedisCoordinator

__all__ = ["ClusterCoordinator"]

RETRY_DELAY = 3.0
"""Seconds before a failed move is repeated."""
CHECK_INTERVAL = 1.0
WAIT_SLICE = MIN_HANG_DELAY / 4
"""A wait for Redis is timed in parts of these seconds. A stall of this daemon then uses up only one of them."""
SETTLE_TIMEOUT = 3.0
"""Seconds after a move within which the nodes are expected to have reported their newest steps again."""


@dataclass
class _Attempt:
    """What this node must carry from one coordinator of an attempt to the next."""

    token: FencingToken | None
    written_at: float
    """When the last durable write was selected."""
    writing: tuple[int, ...] = ()
    moved_at: float = float("-inf")
    nodes_read_in: str = ""
    """The store ID under which the registry was last copied."""
    problem: str = ""
    """Why the last move failed."""
    check: asyncio.Task[None] | None = None
    takeovers: Takeovers = field(default_factory=Takeovers)
    unanswered_since: float | None = None
    """When the first of the reports that Redis has failed to answer was sent."""


class ClusterCoordinator:
    """A `Coordinator` that wraps the one for Redis. Use only on the event loop."""

    def __init__(self, context: DaemonContext, jobs: Mapping[str, LocalJob]) -> None:
        """Wrap `context.coordinator`. `jobs` must be a live view of the daemon's jobs."""
        self._context = context
        self._redis = cast("RedisCoordinator", context.coordinator)
        self._jobs = jobs
        self._listener: Listener = lambda job, event: None
        self._attempts: dict[str, _Attempt] = {}
        self._wake = asyncio.Event()
        self.interim = InterimMembership(
            context,
            self._redis,
            jobs,
            deliver=self._deliver,
            on_move=self._on_move,
            last_write=lambda job: self._attempt(job.name).written_at,
            may_return=lambda name: self._attempt(name).takeovers.may_return(context.clock()),
        )
        self._sessions = self.interim.sessions

    def __getattr__(self, name: str) -> Any:
        """Pass all other calls on to Redis."""
        return getattr(self._redis, name)

    async def start(self, node: NodeInfo, listener: Listener) -> None:
        """See `Coordinator.start`."""
        self._listener, self.interim.node_info = listener, node
        await self._redis.start(node, self._on_redis_event)
        self._context.tasks.start(self._watch(), "interim coordination")

    async def close(self) -> None:
        """See `Coordinator.close`."""
        await self.interim.close()
        await self._redis.close()

    def health(self) -> Health:
        """See `Coordinator.health`."""
        return replace(self._redis.health(), interim={name: one.host for name, one in self._sessions.items()})

    async def nodes(self, *, sure: bool = False, max_age: float = 0.0) -> NodeView:
        """See `Coordinator.nodes`. Without `sure`, the last known nodes stand in for Redis during an outage."""
        known = self.interim.nodes
        can_stand_in = not sure and not known.is_empty
        view: NodeView | None = None
        if not can_stand_in or self._redis.health().reachable:
            try:
                view = await self._redis.nodes(sure=sure, max_age=max_age)
            except Unreachable:
                if not can_stand_in:
                    raise
        alive = self.interim.liveness()
        if view is None:
            return known.corrected(known.leases(), alive)
        known.update(view, keep=alive if sure else None)
        return known.corrected(view, alive)

    async def require(self, job: str) -> None:
        """See `Coordinator.require`."""
        if job not in self._sessions and self._redis.health().reachable:
            with contextlib.suppress(Unreachable):  # `health` has the result.
                await self._redis.require(job)
        if not self.health().serves(job):
            await self._move(job)
        await self._settle(job)

    async def history(self, job: str) -> History:
        """See `Coordinator.history`."""
        if job in self._sessions and job in self._jobs and not self._redis.health().reachable:
            return self._jobs[job].machine.history
        return await self._redis.history(job)

    async def view(self, job: str) -> JobView:
        """See `Coordinator.view`."""
        await self._check_redis(job)
        if (session := self._sessions.get(job)) is not None:
            try:
                await session.call()
            except Unreachable:
                if not session.closed:
                    raise
            else:
                return session.view
        return await self._redis.view(job)

    async def lease(self, job: str, holder: str, seconds: float) -> None:
        """See `Coordinator.lease`."""
        await self._redis.lease(job, holder, seconds)
        self.interim.restoring_until[job] = self._context.clock() + seconds
        self.interim.leave(job, f"{holder} needs Redis")

    async def release(self, job: str, holder: str) -> None:
        """See `Coordinator.release`."""
        self.interim.restoring_until.pop(job, None)
        await self._redis.release(job, holder)

    # ------------------------------------------------------------------ calls of a running attempt

    async def join(self, job: str, inventory: ShardInventory | None) -> NodeJoined:
        """See `Coordinator.join`."""
        try:
            if (session := self._sessions.get(job)) is None:
                known = self._attempts.get(job)
                return await self._redis.join(job, inventory, known.written_at if known else None)
            return cast(NodeJoined, (await session.call(Join(self._context.instance_id, inventory)))[0])
        finally:
            self._wake.set()

    async def report(self, job: str, messages: Sequence[RankMessage]) -> Sequence[CoordinatorReply]:
        """See `Coordinator.report`."""
        if (session := self._sessions.get(job)) is not None:
            return await session.call(*messages)
        attempt, sent_at = self._attempt(job), self._context.clock()
        try:
            replies = await self._report_to_redis(job, messages)
        except Unreachable:
            if (session := self._sessions.get(job)) is not None:  # An error would hold up its first commit.
                return await session.call(*messages)
            if attempt.unanswered_since is None:
                attempt.unanswered_since = sent_at
                self._wake.set()
            raise
        attempt.unanswered_since = None
        return replies

    async def _report_to_redis(self, job: str, messages: Sequence[RankMessage]) -> Sequence[CoordinatorReply]:
        """Report to Redis, which counts as hung after the takeover delay, or once the attempt has moved without it."""
        call = asyncio.ensure_future(self._redis.report(job, messages))
        waited = 0.0
        try:
            while job not in self._sessions and (left := self._takeover_delay(job, is_silent=True) - waited) > 0:
                timeout = min(left, WAIT_SLICE)
                await asyncio.wait([call], timeout=timeout)
                if call.done():
                    return call.result()
                waited += timeout
        finally:
            if not call.done():
                await cancel_and_wait(call)
        self._attempt(job).takeovers.on_stall(self._context.clock())
        raise self._redis.declare_hung(waited)

    async def submit(self, job: str, call: Submission) -> None:
        """See `Coordinator.submit`."""
        if isinstance(call, WantDurable | Finish):
            await self._send_urgent(job, call)
        else:
            await self._send(job, call)

    async def _send(self, job: str, call: Submission) -> None:
        if (session := self._sessions.get(job)) is None:
            await self._redis.submit(job, call)
        elif await session.call(call):
            raise not_joined(job, self._context.node)

    async def _send_urgent(self, job: str, call: Submission) -> None:
        """Send a call that someone waits for, moving the attempt at once if it has no coordinator."""
        if self.health().serves(job):
            await self._settle(job, flush=isinstance(call, Finish))
            session = self._sessions.get(job)
            try:
                return await self._send(job, call)
            except Unreachable:
                if self.health().serves(job) and self._sessions.get(job) is session:
                    raise
        if job not in self._jobs and isinstance(call, Finish):  # The call's own events have finished the job.
            return None
        await self.require(job)
        await self._settle(job, flush=isinstance(call, Finish))
        return await self._send(job, call)

    # ------------------------------------------------------------------ moves

    def _attempt(self, name: str) -> _Attempt:
        token = self._jobs[name].token if name in self._jobs else None
        known = self._attempts.get(name)
        if known is None or known.token != token:
            known = self._attempts[name] = _Attempt(token, known.written_at if known else self._context.clock())
            self._wake.set()
        return known

    def _on_redis_event(self, name: str, event: CoordinatorEvent) -> None:
        if isinstance(event, PublishView):
            self.interim.observe(name, event.view)
        if name not in self._sessions:
            self._deliver(name, event)

    def _deliver(self, name: str, event: CoordinatorEvent) -> None:
        self._listener(name, event)
        if isinstance(event, PublishView) and name in self._jobs:
            attempt, writing = self._attempt(name), event.view.persist
            if writing and writing != attempt.writing:
                attempt.writing, attempt.written_at = writing, self._context.clock()

    def _on_move(self, name: str, last: JobView | None) -> None:
        attempt = self._attempt(name)
        attempt.moved_at, attempt.problem = self._context.clock(), ""
        attempt.unanswered_since = None
        if name in self._sessions:
            attempt.takeovers.on_takeover(attempt.moved_at)
        if name in self._jobs:
            self._jobs[name].durable.requests.on_move(last)
        self._wake.set()

    async def _move(self, name: str) -> None:
        """Move a job to an interim coordinator. Raise `Unreachable` with both causes if that fails."""
        health = self._redis.health()
        outage = f"the coordinator {self._redis.name} is unavailable: {health.why}"
        if name not in self._jobs:
            raise Unreachable(f"{outage}.", hint=health.hint)
        job, attempt = self._jobs[name], self._attempt(name)
        try:
            await self.interim.enter(job)
        except Unreachable as error:
            if self.health().serves(name):
                return
            if attempt.problem != error.message:
                attempt.problem = error.message
                job.log.warning("no_interim_coordinator", why=error.message)
            message = f"{outage}. The daemons of job {name} cannot commit without it: {error.message}"
            raise Unreachable(message, hint=health.hint) from None

    async def _settle(self, name: str, *, flush: bool = False) -> None:
        """After a move, wait until a step is committed again and, with `flush`, all local ones are reported."""
        job, clock = self._jobs.get(name), self._context.clock
        if job is None or clock() >= (until := self._attempt(name).moved_at + SETTLE_TIMEOUT):
            return
        await job.wait_until(lambda: self._has_joined(job) and job.view and job.view.committed, until - clock())
        if flush:
            await job.flush()

    def _has_joined(self, job: LocalJob) -> bool:
        """Return True if the job has joined the coordinator that its calls go to."""
        session = self._sessions.get(job.name)
        store = self._redis.store(job.name) if session is None else session.view.store
        return job.machine.is_joined and job.view is not None and job.view.store == store

    async def _check_redis(self, name: str) -> None:
        """Leave an interim coordinator if Redis has taken over from it."""
        if name in self._sessions and self._redis.health().reachable:
            with contextlib.suppress(Unreachable):  # `health` reports it.
                self._on_redis_event(name, PublishView(await self._redis.view(name)))

    async def _watch(self) -> None:
        while True:
            was_woken = self._wake.is_set()  # The job that has joined may not be listed yet.
            self._wake.clear()
            for name in self._sessions.keys() - self._jobs.keys():
                self.interim.leave(name, "the job has left this node")
            self._attempts = {name: self._attempt(name) for name in self._jobs}
            for name, attempt in self._attempts.items():
                if attempt.token is not None and (attempt.check is None or attempt.check.done()):
                    attempt.check = self._context.tasks.start(self._check(name, attempt), f"coordinator of {name}")
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._wake.wait(), CHECK_INTERVAL if self._jobs or was_woken else None)

    async def _check(self, name: str, attempt: _Attempt) -> None:
        job = self._jobs.get(name)
        if job is None or job.token != attempt.token:
            return
        try:
            if job.view is not None:
                self.interim.observe(name, job.view)
            await self._check_redis(name)
            if not self.health().serves(name):
                await self._move_if_due(job)
            elif job.durable.requests.is_moving:
                await self._complete_move(job, attempt)
            elif name not in self._sessions and attempt.nodes_read_in != (store := self._redis.store(name)):
                await self.nodes()  # The next call may wait, and Redis may fail meanwhile.
                await self.nodes(sure=True)
                attempt.nodes_read_in = store
            elif name not in self._sessions:
                await self.interim.locate_host(job)
        except BaftError as error:  # repeated with the next check
            job.log.debug("coordinator_unclear", why=str(error))

    def _takeover_delay(self, name: str, *, is_silent: bool) -> float:
        """Return the seconds that an outage must last before the attempt moves, unless someone waits for a write."""
        job = self._jobs.get(name)
        interval = job.progress.interval_seconds(job.view.cadence.every) if job and job.view else 0.0
        return takeover_delay(interval, self.interim.nodes.count, is_silent=is_silent)

    def _outage_seconds(self, name: str) -> float:
        since = self._attempt(name).unanswered_since
        return max(self._redis.health().away, 0.0 if since is None else self._context.clock() - since)

    async def _move_if_due(self, job: LocalJob) -> None:
        is_silent = self._redis.health().kind == "hung"
        left = self._takeover_delay(job.name, is_silent=is_silent) - self._outage_seconds(job.name)
        if left > CHECK_INTERVAL:
            return
        await asyncio.sleep(max(left, 0.0))
        away = self._redis.health().away
        is_writing = job.view is not None and bool(job.view.persist)
        is_active = job.machine.allocator.registered_ranks() or is_writing or job.durable.requests.waiting
        if self.health().serves(job.name) or not is_active:
            return
        try:
            await self._move(job.name)
        except Unreachable as error:
            if away >= OUTAGE_TIMEOUT:
                job.durable.requests.on_outage(error)
                job.durable.advance()
            await asyncio.sleep(RETRY_DELAY)

    async def _complete_move(self, job: LocalJob, attempt: _Attempt) -> None:
        """Join the new coordinator, so that the job can repeat its durable requests."""
        name, moved_at = job.name, attempt.moved_at
        if name not in self._sessions:
            self._on_redis_event(name, PublishView(await self._redis.view(name)))
        await self._settle(name)
        if self._has_joined(job) and attempt.moved_at == moved_at:
            job.durable.requests.on_moved()
            job.durable.advance()
