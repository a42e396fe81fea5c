"""Notification of an attempt's surviving trainers, on all nodes, that a rank has died or left.

Launchers terminate the survivors, some with SIGKILL only, so they must seal their newest finished step first.

The nodes learn of a death through the job's delegate, which runs `DeathNotices`.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from baftd.checkpoint.model.ids import FencingToken
from baftd.daemon.job.attempt_end import RankFailure
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import Client, ClientState
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.delegation import SharedRounds
from baftd.daemon.runtime.fanout import ask_any_delegate, delegate_spacing
from baftd.daemon.runtime.notices import leave_notice, read_notice
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.errors import BaftError, Fenced
from baftd.wire.messages import Ack, RankLost
from baftd.wire.messages.nodes.delegates import SpreadDeath, SpreadReply
from baftd.wire.messages.nodes.rendezvous import RankDied
from baftd.wire.messages.stop import StopNotice

__all__ = ["RankFailureNotifier"]

RETRY_DELAY = 1.0
"""Seconds before a node that has not answered is notified again."""
BROADCAST_TIMEOUT = 60.0
"""Seconds after which retries stop, because salvaging no longer waits for that node's replicas."""
FINAL_TIMEOUT = 3600.0
"""Seconds for which a lost node is still told that the attempt has ended. Its collectives usually time out sooner."""
RETURN_CHECK_INTERVAL = 5.0
"""Seconds between checks for the return of such a node, and between its own looks for the notice."""

REQUEST_TIMEOUT = 10.0
"""Seconds for another node to answer."""
ROUND_TIMEOUT = 0.5
"""Seconds for which a round waits for the answers. Slower ones count in a later round."""
NOTICE_RETENTION = 60.0
"""Seconds after which a notice that nobody has repeated is forgotten."""
MAX_ORIGINS = 2
"""The nodes whose notices are passed on. The second one's is for the first, which may not know of another's death."""


class RankFailureNotifier:
    """Propagates rank deaths for all jobs."""

    def __init__(self, context: DaemonContext) -> None:
        self.notices = DeathNotices(context)
        self._context = context

    def on_rank_death(self, job: LocalJob, token: FencingToken, rank: int, *, is_final: bool = False) -> None:
        """Handle the death of a local rank, connected or not. It is final if `baftd run` has ended the attempt."""
        self._notify_trainers(job, token, rank)
        if job.token == token:
            is_new = job.end.on_failure(RankFailure(rank, self._context.node, is_final))
            job.final_replication.advance()
            if is_new:
                self._start_broadcast(job, token, rank, job.end.failure)

    def on_leave(self, job: LocalJob, client: Client) -> None:
        """Handle a local trainer that exits without finishing, as it does after an exception."""
        token = client.token
        if token is None or token != job.token:
            return
        self._notify_trainers(job, token, client.rank)
        job.final_replication.advance()
        left = [one for one in job.clients.of_job(job.name) if one.state is ClientState.LEFT and one.token == token]
        if left == [client] and job.end.lost_rank is None:
            self._start_broadcast(job, token, client.rank)

    async def on_stop_notice(self, job: LocalJob, client: Client, notice: StopNotice) -> Ack:
        """Pass a local trainer's notice on to the attempt's trainers, and reply when all nodes have it."""
        if client.token is None or client.token != job.token:
            return Ack()
        self._send_stop(job, notice)
        if self._context.coordinator.is_multi_node:
            token = wire_token(client.token)
            request = SpreadDeath(node=self._context.node, job=job.name, token=token, rank=client.rank, stop=notice)
            await self._broadcast(job, request)
        return Ack()

    def _send_stop(self, job: LocalJob, notice: StopNotice) -> None:
        unsolicited = StopNotice(rank=notice.rank, boundary=notice.boundary, reason=notice.reason)  # without its ID
        for client in job.clients.of_job(job.name):
            if client.is_present and client.token == job.token and client.rank != notice.rank:
                self._context.server.send(client.peer, unsolicited)

    async def on_remote_death(self, job: LocalJob, message: RankDied) -> Ack:
        """Handle the death of a trainer on another node. Raises `Fenced` if it belongs to an older attempt."""
        token, origin = read_token(message.token), message.origin or message.node
        failure = RankFailure(message.rank, origin, message.final)
        if job.token is not None and token != job.token and token.epoch <= job.token.epoch:
            if message.final:  # this node may have been lost, and its `baftd run` may still be running that attempt
                job.end_of(token).on_failure(failure)
            raise Fenced(f"fencing epoch {token.epoch} of job {job.name} has ended: another run has taken over.")
        if token == job.token and message.stop is not None:
            self._send_stop(job, message.stop)
        elif token == job.token:
            # All nodes are notified of the first death, so later ones in this attempt need no broadcast.
            job.end.lost_rank = message.rank
            if message.failed:
                job.end.on_failure(failure)
            job.log.info("rank_died_elsewhere", rank=message.rank, on=origin)
            self._notify_trainers(job, token, message.rank)
        return Ack()

    async def look_for_end(self, job: LocalJob) -> None:
        """Fetch the notice that `baftd run` has ended the attempt elsewhere, in case this node could not be reached."""
        context, now = self._context, self._context.clock()
        if now < job.end.looked_for_at + RETURN_CHECK_INTERVAL:
            return
        job.end.looked_for_at = now
        notice = await read_notice(context, job.name, SpreadDeath)
        if notice is not None and read_token(notice.token) == job.token and notice.node != context.node:
            death = RankDied(node=notice.node, job=job.name, token=notice.token, rank=notice.rank)
            death.failed = death.final = True
            await self.on_remote_death(job, death)

    def request_flush(self, job: LocalJob) -> None:
        """Make the local trainers finish their copies, because a rank on some node received a termination notice.

        The other ranks may get theirs later or never, and the last finished step is incomplete without their copies.
        """
        if job.token is not None:
            self._notify_trainers(job, job.token)

    def on_reconnect(self, job: LocalJob, client: Client) -> None:
        """Notify a reconnecting trainer of a death that it may have missed."""
        if client.token is not None and (rank := job.end_of(client.token).lost_rank) is not None:
            self._context.server.send(client.peer, RankLost(token=wire_token(client.token), rank=rank))

    def _notify_trainers(self, job: LocalJob, token: FencingToken, rank: int | None = None) -> None:
        """Tell the attempt's trainers to finish their snapshots now, since they may be terminated at any moment."""
        roster = self._context.roster(job.name)
        node_lost = job.end_of(token).has_lost_node or bool(roster and roster.lost)
        for client in job.clients.of_job(job.name):
            if client.is_present and client.token == token:
                self._context.server.send(
                    client.peer, RankLost(token=wire_token(token), rank=rank, node_lost=node_lost)
                )

    def _start_broadcast(
        self, job: LocalJob, token: FencingToken, rank: int, failure: RankFailure | None = None
    ) -> None:
        if self._context.coordinator.is_multi_node:
            request = SpreadDeath(node=self._context.node, job=job.name, token=wire_token(token), rank=rank)
            request.failed = failure is not None
            request.final = failure is not None and failure.is_final
            self._context.tasks.start(self._broadcast(job, request), f"death of {job.name} rank {rank}")

    async def _broadcast(self, job: LocalJob, request: SpreadDeath) -> None:
        """Repeat a notice until all other nodes have it.

        A node's daemon may be restarting while its ranks hang in a collective with a half-finished copy. A final notice
        is also kept for the nodes that are lost, because the restart may need one that returns. If a running node
        does not get it, it is also left with the coordinator. See `look_for_end`.
        """
        context = self._context
        began = context.clock()
        logged = False
        is_left = False
        while _is_current(job, request):
            try:
                left = await ask_any_delegate(context, request, SpreadReply)
            except BaftError as error:
                if not logged:
                    job.log.warning("death_not_said_on", rank=request.rank, why=error.message)
                    logged = True
                left = SpreadReply(unresponsive=True)
            if left.unresponsive and request.final and not is_left:
                is_left = await leave_notice(context, job.name, request)
            elapsed = context.clock() - began
            if left.unresponsive and elapsed < BROADCAST_TIMEOUT:
                await asyncio.sleep(RETRY_DELAY)
            elif (left.unresponsive or left.lost) and request.final and elapsed < FINAL_TIMEOUT:
                await asyncio.sleep(RETURN_CHECK_INTERVAL)
            else:
                return


def _is_current(job: LocalJob, message: SpreadDeath) -> bool:
    """Return whether a notice still matters. A final one outlasts the fencing epoch of a flush from replicas."""
    token = read_token(message.token)
    has_failed = token in job.ends and job.ends[token].failure is not None  # until the job trains again
    return not job.closed and (has_failed if message.final else token == job.token)


@dataclass
class _Notice:
    """The equal notices of one attempt."""

    used_at: float = 0.0
    by_origin: dict[str, SpreadDeath] = field(default_factory=dict)
    notified: set[str] = field(default_factory=set)
    sending: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    logged: set[str] = field(default_factory=set)


class DeathNotices:
    """Sends each node one notice of each kind, however many nodes report a death."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._notices: dict[tuple[object, ...], _Notice] = {}
        self._rounds = SharedRounds(context.tasks)

    async def spread(self, request: SpreadDeath) -> SpreadReply:
        """Notify the live nodes that have not been, concurrently, and return which kinds of nodes are left."""
        now = self._context.clock()
        key = (request.job, request.token, request.failed, request.final, request.stop is not None)
        self._notices = {
            key: notice for key, notice in self._notices.items() if now - notice.used_at < NOTICE_RETENTION
        }
        notice = self._notices.setdefault(key, _Notice())
        notice.used_at = now
        if len(notice.by_origin) < MAX_ORIGINS:
            notice.by_origin.setdefault(request.node, request)
        spacing = await delegate_spacing(self._context)
        reply = await self._rounds.join(key, spacing, lambda: self._send_round(notice))
        return reply if request.node in notice.by_origin else SpreadReply()  # The origins keep it going.

    async def _send_round(self, notice: _Notice) -> SpreadReply:
        waiting, has_lost = [], False
        for lease in await self._context.coordinator.nodes():
            node = lease.info.name
            request = next((request for origin, request in notice.by_origin.items() if origin != node), None)
            if request is None or node in notice.notified:
                continue
            if not lease.alive:
                has_lost = True
                continue
            waiting.append(node)
            if node not in notice.sending:
                notice.sending[node] = start_optional_task(self._send(notice, node, request))
        if notice.sending:
            await asyncio.wait(notice.sending.values(), timeout=ROUND_TIMEOUT)
        return SpreadReply(unresponsive=not notice.notified.issuperset(waiting), lost=has_lost)

    async def _send(self, notice: _Notice, node: str, request: SpreadDeath) -> None:
        context = self._context
        message = RankDied(
            node=context.node,
            job=request.job,
            token=request.token,
            rank=request.rank,
            failed=request.failed,
            final=request.final,
            origin=request.node,
            stop=request.stop,
        )
        try:
            await context.ask(node, message, timeout=REQUEST_TIMEOUT)
        except Fenced:
            notice.notified.add(node)
        except BaftError as error:
            if node not in notice.logged:
                notice.logged.add(node)
                context.log.info("death_not_heard", job=request.job, rank=request.rank, node=node, why=error.message)
        else:
            notice.notified.add(node)
        finally:
            del notice.sending[node]
