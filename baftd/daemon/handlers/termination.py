"""Handling of trainers that received a termination notice: they wait while their last snapshot is made safe.

Only one rank may have been signaled, so all ranks are asked for a snapshot of the newest finished step.

If a rank has died, the others are being terminated for a restart, and the checkpoint in memory is enough. Otherwise the
job is being preempted, by an operator or because the node and its memory are being reclaimed, and the newest complete
step is made durable regardless of the schedule. A node that shuts down signals its daemon at the same time, and the
daemon keeps running until its trainers' state is safe.

If `baftd run` announces a restart, the trainers exit once the write has begun, and the next attempt starts meanwhile.
Its resume waits for the write for as long as they would have.
"""

from __future__ import annotations

import asyncio
from math import inf

from baftd.checkpoint.model.ids import FencingToken
from baftd.daemon.durable.persist import newest_persistable
from baftd.daemon.handlers.snapshot import SnapshotHandler
from baftd.daemon.job._durable_requests import Outcome, Reason, Request
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.snapshot_requests import SnapshotRequester, committed_step, finished_step
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.runtime._fanout import expedite_writes, live_peers
from baftd.daemon.runtime.clients import Client, ClientState, ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.wire.messages import Ack, TerminationNotice, TerminationRequest

__all__ = ["NOTICE_GRACE", "TerminationHandler"]

COMMIT_TIMEOUT = 3.0
"""Seconds to wait for the other ranks to complete the step that a rank finished last. After that, the newest committed
step is persisted. A trainer that takes snapshots on demand then waits on, for up to half of `exit_wait` in total.
"""
NOTICE_GRACE = 2.0
"""Seconds within which trainers that were signaled together with the daemon must report it. Launchers forward the
signal a few tenths of a second later.
"""
POLL_INTERVAL = 0.05
"""Seconds between checks whether the trainers' state is safe."""


class TerminationHandler:
    """Handles `TerminationRequest`, and tracks which trainers are about to send it."""

    def __init__(
        self,
        context: DaemonContext,
        snapshots: SnapshotHandler,
        rank_failures: RankFailureNotifier,
        requester: SnapshotRequester,
    ) -> None:
        self._requester = requester
        self._context = context
        self._rank_failures = rank_failures
        self._snapshots = snapshots
        self._pending_queries: dict[str, asyncio.Task[bool]] = {}
        """Job -> the running query to other nodes."""

    def on_notice(self, client: Client, message: TerminationNotice | TerminationRequest) -> None:
        """Record that a trainer received a termination notice and is sealing its last snapshot."""
        client.terminating = True
        time_left = message.exits_within if isinstance(message, TerminationRequest) else 0.0  # for older trainers
        client.exit_wait = message.exit_wait or max(time_left, self._context.settings.exit_wait)

    def request_snapshot(self, job: LocalJob, client: Client, sealed: int = 0) -> int:
        """Ask all ranks for the trainer's newest finished step or a later one, and return the step to wait for."""
        if not client.accepts_snapshot_requests or client.token is None or client.token != job.token:
            return sealed
        step = max(sealed, finished_step(job, client))
        self._requester.request_once(job, client.token, step)
        return step

    async def wait_for_trainers(self, clients: ClientTable) -> None:
        """Wait until the state of all terminating trainers is safe. Called when the daemon itself is signaled.

        Trainers that report nothing within `NOTICE_GRACE` seconds were not signaled, and continue without the daemon.
        """
        clock, started = self._context.clock, self._context.clock()
        while True:
            training = [client for client in clients if client.is_training]
            timeout = max([NOTICE_GRACE, *(client.exit_wait for client in training if client.terminating)])
            if not training or clock() - started >= timeout:
                return
            await asyncio.sleep(POLL_INTERVAL)

    async def on_ending(self, job: LocalJob, client: Client, message: TerminationRequest) -> None:
        """Handle a trainer that has sealed what it could, and reply once that state is safe."""
        self.on_notice(client, message)  # even if it sent no notice before
        try:
            await self._secure_last_step(job, client, message)
        finally:
            client.terminating = False

    async def _secure_last_step(self, job: LocalJob, client: Client, message: TerminationRequest) -> None:
        """Persist the newest step if the job is being preempted. The trainer's seals have already been processed."""
        context, deadline = self._context, self._context.clock() + message.exits_within
        token = self._snapshots.authorize(job, client, message.token, message.rank)
        step = self.request_snapshot(job, client, message.step)  # the notice may have been lost
        job.recorder.on_termination_request(client, step)
        must_wait = context.tier is not None or (client.accepts_snapshot_requests and step > committed_step(job))
        preempted = must_wait and not await self._has_dead_rank(job, client)
        durable = preempted and context.tier is not None
        job.log.info("told_to_end", rank=client.rank, pid=client.pid, step=message.step, durable=durable)
        known = self._persistable_step(job, client)  # A new coordinator knows of no commit at first.
        if preempted:
            await context.coordinator.require(job.name)
            await self._wait_for_commit(job, client, token, step)
        if durable:
            step = max(known, self._persistable_step(job, client)) if job.token == token else 0
            if step > 0:
                pending = await job.durable.begin_wait(Request(Reason.EXIT, token, step, client.rank))
                if await self._wait_for_write(job, client, pending, deadline if message.exits_within > 0 else None):
                    context.server.send(client.peer, job.durable.reply(pending.result(), message.id))
                    return
        context.server.send(client.peer, Ack(id=message.id))

    async def _wait_for_commit(self, job: LocalJob, client: Client, token: FencingToken, step: int) -> None:
        """Wait for the other ranks to complete `step` or a later one. The trainer keeps running meanwhile."""
        context, began = self._context, self._context.clock()
        self._rank_failures.request_flush(job)
        await job.flush()

        def is_pending() -> bool:
            return job.token == token and not job.closed and committed_step(job) < step

        await job.wait_until(lambda: not is_pending(), COMMIT_TIMEOUT)
        if not is_pending() or not client.accepts_snapshot_requests:
            return
        fallback = self._persistable_step(job, client)
        if fallback > 0 and context.tier is not None:  # the node may be reclaimed before the newer step is complete
            await job.durable.request(token, fallback)
        left = began + client.exit_wait / 2 - context.clock()
        await job.wait_until(lambda: not is_pending() or job.rank_lost_in == token, left)
        if is_pending():
            job.log.warning("last_step_not_committed", rank=client.rank, step=step, committed=committed_step(job))

    async def _wait_for_write(
        self, job: LocalJob, client: Client, pending: asyncio.Future[Outcome], exits_at: float | None
    ) -> bool:
        """Wait for the outcome. Return False if the trainer dies first, or if a restart lets it exit early."""
        context = self._context

        def may_exit() -> bool:
            return exits_at is not None and job.restart_expected_in == client.token

        await job.wait_until(lambda: pending.done() or not client.alive or may_exit(), inf)  # The trainer times out.
        if pending.done():
            return True
        if exits_at is not None and may_exit():
            job.final_writes[pending] = exits_at
            pending.add_done_callback(job.final_writes.pop)
            context.loop.call_later(exits_at - context.clock(), pending.cancel)
        else:
            pending.cancel()
        return False

    def _persistable_step(self, job: LocalJob, client: Client) -> int:
        """Return the newest step in memory that the trainer's attempt can persist, or 0."""
        done = newest_persistable(job) if job.token == client.token else None
        return done.step if done is not None else 0

    async def _has_dead_rank(self, job: LocalJob, client: Client) -> bool:
        """Return True if a rank of the same attempt has died, on any node."""
        if any(one.state is ClientState.DEAD for one in job.clients.of_attempt(job.name, client.attempt_id)):
            return True
        if client.token is not None and job.rank_lost_in == client.token:
            return True
        if not self._context.coordinator.is_multi_node:
            return False
        query = self._pending_queries.get(job.name)
        if query is None:  # ranks are signaled together, so one query serves all ranks of this node
            query = self._pending_queries[job.name] = asyncio.ensure_future(self._has_remote_dead_rank(job.name))
            query.add_done_callback(lambda task: self._pending_queries.pop(job.name))
        return await asyncio.shield(query)

    async def _has_remote_dead_rank(self, job: str) -> bool:
        answers = await expedite_writes(self._context, await live_peers(self._context), job)
        return any(reply.broken for reply in answers.replies.values())
