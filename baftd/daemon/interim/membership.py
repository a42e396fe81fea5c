"""Moving attempts from Redis to an interim coordinator and back.

To a node, each move looks like a failover: it sees a newer store ID, joins again and repeats its reports. A node uses
one coordinator at a time and never returns to an older store ID, so a commit still needs every rank's report in one
place, whatever the other nodes use.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from baftd.checkpoint.commit.events import CoordinatorEvent, NodeJoined, PublishView
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, is_newer_incarnation
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.reports import CoordinatorReply
from baftd.checkpoint.model.view import JobView
from baftd.coordination.calls import Call
from baftd.coordination.interface import Listener
from baftd.daemon.interim.codec import decode, encode
from baftd.daemon.interim.election import FIRST_CANDIDATES, find_host, find_members, local_ranks
from baftd.daemon.interim.host import InterimHost, seed_coordinator
from baftd.daemon.interim.known_nodes import KnownNodes
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.coordinator_factory import policy_from_settings
from baftd.daemon.runtime.fanout import ask_node
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.errors import BaftError, TryAgain, Unreachable
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes.interim import (
    InterimCall,
    InterimInvitation,
    InterimProbe,
    InterimProbeReply,
    InterimReply,
)

if TYPE_CHECKING:
    from baftd.coordination.redis_coordinator import RedisCoordinator

__all__ = ["InterimMembership"]

INVITATION_WAIT = 5.0
"""Seconds for which a node that does not know the host waits for its invitation, before it searches a large cluster.
If Redis has failed for all nodes, the host notices that too.
"""
CALL_TIMEOUT = 5.0
"""Seconds for the host to answer."""


class _HostLocation(NamedTuple):
    """The node of an attempt's rank 0, or "" if Redis did not know it when `committed` was the newest commit."""

    token: FencingToken
    node: str
    committed: CheckpointId | None = None


class InterimMembership:
    """Owns this node's interim sessions and hosts, and answers other nodes about them. Use only on the event loop."""

    def __init__(
        self,
        context: DaemonContext,
        redis: RedisCoordinator,
        jobs: Mapping[str, LocalJob],
        *,
        deliver: Listener,
        on_move: Callable[[str, JobView | None], None],
        last_write: Callable[[LocalJob], float],
        may_return: Callable[[str], bool],
    ) -> None:
        """Create the membership.

        Args:
            deliver: Receives the events of interim coordinators.
            on_move: Receives a job that changes its coordinator, and the last view from the previous one.
            last_write: Returns the time at which a job's last durable write was selected.
            may_return: Returns False while a job should stay with its interim coordinator although Redis works.
        """
        self.sessions: dict[str, InterimSession] = {}
        self.nodes = KnownNodes()
        self.node_info = NodeInfo("", "")
        self.restoring_until: dict[str, float] = {}
        """Job -> when this node's restore lease expires. A restore must stay with Redis."""
        self._context = context
        self._redis = redis
        self._jobs = jobs
        self._deliver = deliver
        self._on_move = on_move
        self._last_write = last_write
        self._may_return = may_return
        self._hosts: dict[str, InterimHost] = {}
        self._starting: dict[str, asyncio.Task[None]] = {}
        self._locations: dict[str, _HostLocation] = {}

    def liveness(self) -> Mapping[str, bool]:
        """Return whether each member of this node's sessions is alive."""
        known = [session.liveness for session in self.sessions.values()]
        if len(known) == 1:  # The same object until it changes, which spares the caller a comparison.
            return known[0]
        return {name: is_alive for liveness in known for name, is_alive in liveness.items()}

    async def locate_host(self, job: LocalJob) -> None:
        """Learn from Redis, while it works, which node would host the attempt's interim coordinator."""
        view = job.view
        if view is None or view.token is None or view.committed is None:
            return
        known = self._locations.get(job.name)
        if known is not None and known.token == view.token and (known.node or known.committed == view.committed):
            return
        node = await self._redis.node_of_rank_zero(job.name, view.token)
        self._locations = {name: location for name, location in self._locations.items() if name in self._jobs}
        self._locations[job.name] = _HostLocation(view.token, node, view.committed)

    async def enter(self, job: LocalJob) -> None:
        """Move the job's attempt to an interim coordinator. Raise `Unreachable` with the reason if that fails."""
        task = self._starting.get(job.name)
        if task is None:
            task = self._starting[job.name] = start_optional_task(self._start(job))
            task.add_done_callback(lambda _: self._starting.pop(job.name))
        await asyncio.shield(task)

    def leave(self, name: str, why: str) -> None:
        """Return a job to Redis, under a store ID that is newer than the interim coordinator's."""
        session = self.sessions.pop(name, None)
        if session is None:
            return
        session.closed = True
        host = self._hosts.get(name)
        if host is not None and host.store == session.view.store:
            host.end()
        self._redis.supersede(name, session.view.store)
        self._context.log.info("interim_ended", job=name, why=why)
        self._on_move(name, session.view)

    def observe(self, name: str, view: JobView) -> None:
        """Leave the job's interim coordinator if `view` shows that another attempt or coordinator has taken over."""
        session = self.sessions.get(name)
        if session is None:
            return
        if is_newer_incarnation(view.store, session.view.store):
            self.leave(name, "a node has returned to Redis")
        elif view.token is not None and view.token != session.token and view.token.epoch >= session.token.epoch:
            self.leave(name, f"fencing epoch {view.token.epoch} has begun")

    async def close(self) -> None:
        """End the interim coordinators on this node, after their members have received the last events."""
        for task in list(self._starting.values()):
            task.cancel()
        await asyncio.gather(*self._starting.values(), return_exceptions=True)
        for host in self._hosts.values():
            host.end()
        await asyncio.gather(*(host.wait_for_members() for host in self._hosts.values()))

    async def _start(self, job: LocalJob) -> None:
        context, head = self._context, job.machine.history.head
        if head is None or not local_ranks(job) or self._is_restoring(job.name):
            raise Unreachable(f"it is not running on node {context.node}.")
        self.nodes.learn(self.node_info)
        probe = partial(
            InterimProbe, node=context.node, job=job.name, token=wire_token(head.token), sender=encode(self.node_info)
        )
        if 0 in local_ranks(job):
            replies = await find_members(context, probe(), self.nodes.infos(), head.world)
            await self._host(job, head.token, replies)
        else:
            await self._ask_for_invitation(job, head.token, probe(wanted=True))
        if job.name not in self.sessions:
            raise Unreachable("one of its nodes has moved on to Redis or to another attempt.")

    async def _ask_for_invitation(self, job: LocalJob, token: FencingToken, probe: InterimProbe) -> None:
        nodes, location = self.nodes.leases(), self._locations.get(job.name)
        host = nodes.get(location.node) if location is not None and location.token == token else None
        if host is not None:
            await find_host(self._context, probe, [host.info])
            return
        if len(nodes) > FIRST_CANDIDATES:
            await job.wait_until(lambda: job.name in self.sessions, INVITATION_WAIT)
            if job.name in self.sessions:
                return
        await find_host(self._context, probe, self.nodes.infos())

    async def _host(self, job: LocalJob, token: FencingToken, replies: Mapping[str, InterimProbeReply]) -> None:
        context = self._context
        views = [decode(reply.view, JobView) for reply in replies.values() if reply.view]
        if not views or job.token != token:
            raise Unreachable("none of its daemons has its current state.")
        policy = policy_from_settings(context.settings, durable=context.tier is not None)
        bits, written_at = secrets.randbits(64), self._last_write(job)
        machine = seed_coordinator(job.name, policy, job.machine.history, views, bits, written_at)
        if job.name in self._hosts:
            self._hosts[job.name].end()
        may_return = partial(self._may_return, job.name)
        host = self._hosts[job.name] = InterimHost(context, machine, replies.keys(), self.nodes.infos, may_return)
        await asyncio.gather(*(host.invite(node) for node in host.members))

    def _is_restoring(self, name: str) -> bool:
        return self._context.clock() < self.restoring_until.get(name, float("-inf"))

    # ------------------------------------------------------------------ requests from other nodes

    async def on_call(self, message: InterimCall) -> InterimReply:
        """Pass a member's calls to the interim coordinator on this node."""
        node = message.node
        host = self._hosts.get(message.job)
        if host is None or host.store != message.store or node not in host.members:
            raise Unreachable(f"node {self._context.node} no longer coordinates job {message.job}.")
        return await host.answer(node, message)

    async def on_probe(self, probe: InterimProbe) -> InterimProbeReply:
        """Report this node's ranks of an attempt, and coordinate it if the sender wants that of rank 0."""
        node = probe.node
        job = self._jobs.get(probe.job)
        if job is None or job.token != read_token(probe.token):
            return InterimProbeReply()
        sender: NodeInfo = decode(probe.sender, NodeInfo)
        if sender.name == node:
            self.nodes.learn(sender)
        reply = InterimProbeReply(ranks=sorted(local_ranks(job)), view=encode(job.view) if job.view else b"")
        if probe.wanted and 0 in reply.ranks:
            host = self._hosts.get(job.name)
            try:
                if host is not None and not host.ended and node in host.members and job.name not in self._starting:
                    await host.invite(node)
                else:
                    await self.enter(job)
            except BaftError as error:
                reply.problem = error.message[:4000]
        return reply

    def on_invitation(self, invitation: InterimInvitation) -> Ack:
        """Follow the interim coordinator that has sent the invitation."""
        context, name = self._context, invitation.job
        job, view = self._jobs.get(name), decode(invitation.view, JobView)
        if job is None:  # The host keeps serving the others, as if this node were lost.
            raise Unreachable(f"node {context.node} has no data of job {name} in memory.")
        if job.token != read_token(invitation.token) or self._is_restoring(name):
            raise TryAgain(f"job {name} is being restarted on node {context.node}.")
        if job.view is not None and is_newer_incarnation(job.view.store, view.store):
            raise TryAgain(f"job {name} has a newer coordinator on node {context.node}.")
        for data in invitation.nodes:
            self.nodes.learn(decode(data, NodeInfo))
        if name in self.sessions and self.sessions[name].view.store == view.store:
            return Ack()
        self.leave(name, "another interim coordinator replaces it")
        self._locations[name] = _HostLocation(read_token(invitation.token), invitation.node)
        deliver = partial(self._deliver, name)
        self.sessions[name] = InterimSession(context, invitation, view, deliver, partial(self.leave, name))
        note = "commits and durable writes continue until all of the job's nodes can use Redis again"
        job.log.warning("interim_coordinator", host=invitation.node, note=note)
        self._on_move(name, job.view)
        deliver(PublishView(view))
        job.apply(job.machine.not_joined())
        return Ack()


class InterimSession:
    """A member's connection to the interim coordinator of its attempt.

    It sends calls to the host and delivers its events, in order and once each. Use only on the event loop.
    """

    def __init__(
        self,
        context: DaemonContext,
        invitation: InterimInvitation,
        view: JobView,
        deliver: Callable[[CoordinatorEvent], None],
        on_end: Callable[[str], None],
    ) -> None:
        """Start polling. `on_end` receives the reason when the host ends the session or stops answering."""
        self.job, self.host = invitation.job, invitation.node
        self.token = read_token(invitation.token)
        self.view = view
        """The newest view from the host."""
        self.liveness = dict.fromkeys(invitation.members, True)
        """Whether each member is alive. It is replaced when that changes, and never modified."""
        self.closed = False
        self._context = context
        self._cursor = invitation.cursor
        self._lost: list[str] = []
        """The members whose lease has expired on the host."""
        self._deliver = deliver
        self._on_end = on_end
        context.tasks.start(self._poll(), f"interim events of {self.job}")

    async def call(self, *calls: Call, wait: bool = False) -> list[Any]:
        """Return the answers to `calls`, after the events that they caused were delivered.

        With `wait`, the host delays its reply briefly until it has an event. Raises `Unreachable` or a call's error.
        """
        context = self._context
        request = InterimCall(
            node=context.node,
            job=self.job,
            store=self.view.store,
            cursor=self._cursor,
            has_redis=context.coordinator.health().reachable,
            wait=wait,
            calls=[encode(call) for call in calls],
        )
        reply = await ask_node(context, self.host, request, InterimReply, CALL_TIMEOUT)
        self._receive(reply)
        if self.closed:
            raise Unreachable(f"job {self.job}: node {self.host} no longer coordinates it; try again.")
        answers = [decode(data, CoordinatorEvent) for data in reply.answers]
        for answer in answers:
            self._observe(answer)
        return answers

    def _receive(self, reply: InterimReply) -> None:
        for number, data in reply.events:
            if number > self._cursor and not self.closed:  # Concurrent replies can carry the same events.
                self._cursor, event = number, decode(data, CoordinatorEvent)
                self._observe(event)
                self._deliver(event)
        self._cursor = max(self._cursor, reply.cursor)
        if reply.lost != self._lost:
            self._lost = reply.lost
            self.liveness = dict.fromkeys(self.liveness, True) | dict.fromkeys(reply.lost, False)
        if reply.ended and not self.closed:
            self._on_end(f"node {self.host} has ended it")

    def _observe(self, event: CoordinatorEvent) -> None:
        if isinstance(event, PublishView | NodeJoined | CoordinatorReply) and event.view.version > self.view.version:
            self.view = event.view

    async def _poll(self) -> None:
        try:
            while not self.closed:
                await self.call(wait=True)
        except BaftError as error:
            if not self.closed:
                self._on_end(error.message)
