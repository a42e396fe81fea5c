"""Handling of trainers that received a termination notice: they wait while their last snapshot is made safe.

Only one rank may have been signaled, so all ranks are asked for a snapshot of the newest finished step.
`AttemptEnd` decides whether to wait for it, and whether to make it durable.

If `baftd run` announces a restart, the trainers exit once the write has begun, and the next attempt starts meanwhile.
Its resume waits for the write for as long as they would have.

A snapshot may have to wait for a long step or a free slot, which `exit_wait` does not allow for. The daemon therefore
reports a drain, cancel or restart to `baftd run` only once a requested snapshot is committed, the job hangs, or the
drain's deadline has passed. Training continues meanwhile, and SIGTERM saves those further steps if a slot is free.
"""

from __future__ import annotations

import asyncio
from math import inf

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.slot_state import SlotState
from baftd.daemon.durable.persist import newest_persistable
from baftd.daemon.handlers.snapshot import SnapshotHandler
from baftd.daemon.job.attempt_end import ACTIONS
from baftd.daemon.job.bad_state import find_bad_state
from baftd.daemon.job.durable.requests import Outcome, Reason, Request
from baftd.daemon.job.liveness import is_alive_here
from baftd.daemon.job.local_job import LocalJob, finished_step
from baftd.daemon.job.snapshot_requests import SnapshotRequester, committed_step
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.runtime.clients import Client, ClientState, ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import expedite_all_writes
from baftd.errors import BaftError, Unreachable
from baftd.wire.messages import Ack, TerminationRequest

__all__ = ["NOTICE_GRACE", "TerminationHandler"]

COMMIT_TIMEOUT = 3.0
"""Seconds without progress of the last snapshot after which the newest committed step is persisted. A step's time
is added, up to the same amount. The trainer then waits on, until half of `exit_wait`.
"""
NOTICE_GRACE = 2.0
"""Seconds within which trainers that were signaled together with the daemon must report it. Launchers forward the
signal a few tenths of a second later.
"""
PROGRESS_INTERVAL = 0.25
"""Seconds between checks of the last snapshot's progress."""
POLL_INTERVAL = 0.05
"""Seconds between checks whether the trainers' state is safe."""


def _snapshot_progress(job: LocalJob, step: int) -> set[tuple[int, SlotState]]:
    """Return the stages that local ranks have reached with a snapshot of `step` or a later one."""
    tables = job.machine.tables.items()
    return {(rank, slot.state) for rank, table in tables for slot in table if (slot.step or 0) >= step}


def _waits_for_write(job: LocalJob, client: Client, step: int) -> bool:
    """Return True if a durable write holds the slot that the rank needs for `step`."""
    is_blocked = job.machine.allocator.lacks_slot(client.rank) and not _snapshot_progress(job, step)
    return is_blocked and bool(job.durable.writes) and not job.verifier.is_busy


def _is_rollback(job: LocalJob) -> bool:
    """Return whether that cause applies. The notice of `baftd run` can arrive while the trainers are waiting."""
    return job.end.expects_restart and find_bad_state(job) is not None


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

    def on_notice(self, client: Client) -> None:
        """Record that a trainer received a termination notice and is sealing its last snapshot."""
        client.terminating = True

    def request_snapshot(self, job: LocalJob, client: Client, sealed: int = 0) -> int:
        """Ask all ranks for the trainer's newest finished step or a later one, and return the step to wait for."""
        if client.token == job.token:
            job.end.is_signaled = True
        if client.token is None or client.token != job.token:
            return sealed
        step = max(sealed, finished_step(job, client))
        self._requester.request_once(job, client.token, step)
        if _waits_for_write(job, client, step):  # The rank sends no `TerminationRequest` until it has that slot.
            self._context.tasks.start(self._request_newest(job, client, after=0), f"last write of {job.name}")
        return step

    def delays_end(self, job: LocalJob) -> bool:
        """Return True until the step at which a planned end began is committed. That can outlast `exit_wait`."""
        context, token, end = self._context, job.token, job.end
        if (roster := context.roster(job.name)) is not None:  # on every call, so that old work does not look new
            job.recorder.on_shared_work(roster.worked_at)
        if token is None or not context.is_ending_without_hurry(job.name) or end.has_lost_node or end.failure:
            return False
        trainers = [one for one in job.clients.of_attempt(job.name, token.incarnation) if one.is_present]
        if not trainers or not is_alive_here(context.report_job(job.name)):
            return False
        if end.drain_snapshot is None:
            timeout = max(ACTIONS["drain"].deadline, 3 * job.progress.interval_seconds(1))
            end.drain_snapshot = max(finished_step(job, one) for one in trainers), context.clock() + timeout
        step, deadline = end.drain_snapshot
        if job.view is not None and job.view.restored is not None and step <= job.view.restored.step:
            return False  # There is nothing new to save, and the first step can take minutes.
        self._requester.request_once(job, token, step)
        return committed_step(job) < step and context.clock() < deadline

    async def wait_for_trainers(self, clients: ClientTable) -> None:
        """Wait until all terminating trainers are safe or gone. Called when the daemon itself is signaled.

        Trainers that report nothing within `NOTICE_GRACE` seconds were not signaled, and continue without the daemon.
        """
        clock, started = self._context.clock, self._context.clock()
        while True:
            running = [client for client in clients if client.alive and not client.has_ended]
            timeout = NOTICE_GRACE + max((client.exit_wait for client in running if client.terminating), default=0.0)
            if not running or clock() - started >= timeout:
                return
            await asyncio.sleep(POLL_INTERVAL)

    async def on_ending(self, job: LocalJob, client: Client, message: TerminationRequest) -> None:
        """Handle a trainer that has sealed what it could, and reply once that state is safe."""
        self.on_notice(client)  # even if it sent no notice before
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
        must_wait = context.tier is not None or step > committed_step(job)
        rank_died = must_wait and await self._has_dead_rank(job, client)
        causes = {"signal": True, "rank_died": rank_died, "drain": context.is_ending_for_drain(job.name)}
        durable = context.tier is not None and job.end_of(token).needs("persist", **causes)
        job.log.info("told_to_end", rank=client.rank, pid=client.pid, step=message.step, durable=durable)
        known = self._persistable_step(job, client)  # A new coordinator knows of no commit at first.
        if must_wait and job.end_of(token).needs("snapshot", **causes):
            await context.coordinator.require(job.name)
            await self._wait_for_commit(job, client, token, step)
        if durable and job.end_of(token).needs("persist", **causes, rollback=_is_rollback(job)):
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
        job.durable.expedite()  # A running write holds slots that the last step may need.
        await job.flush()
        timeout = COMMIT_TIMEOUT + min(COMMIT_TIMEOUT, job.progress.interval_seconds(1))
        reached, progress_at, fallback = _snapshot_progress(job, step), context.clock(), 0

        def is_pending() -> bool:
            is_needed = job.end.needs("snapshot", signal=True, rollback=_is_rollback(job))
            return is_needed and job.token == token and not job.closed and committed_step(job) < step

        while is_pending() and not await self._has_lost_node(job):
            now, stages = context.clock(), _snapshot_progress(job, step)
            # Only a rank's first snapshot counts, because ranks that never find a common step keep taking more.
            is_digesting = any(
                state is SlotState.SEALED and (rank, SlotState.VERIFIED) not in reached for rank, state in stages
            )
            if stages - reached or (is_digesting and job.verifier.is_busy):
                reached, progress_at = reached | stages, now
            if now - progress_at >= timeout:
                is_hopeless = job.end_of(token).lost_rank is not None
                if is_hopeless or now - began >= client.exit_wait / 2:
                    break
                fallback = await self._request_newest(job, client, after=fallback)
            elif _waits_for_write(job, client, step):
                fallback = await self._request_newest(job, client, after=fallback)  # frees the older write's slots
            await job.wait_until(lambda: not is_pending(), PROGRESS_INTERVAL)
        if is_pending():
            job.log.warning("last_step_not_committed", rank=client.rank, step=step, committed=committed_step(job))

    async def _has_lost_node(self, job: LocalJob) -> bool:
        """Return True if a node of the attempt was declared lost, and has not returned."""
        coordinator = self._context.coordinator
        if not job.end.has_lost_node or not coordinator.health().reachable:
            return False
        try:
            return not all(lease.alive for lease in (await coordinator.nodes()).absent())
        except Unreachable:  # unknown, so the wait runs its course
            return False

    async def _request_newest(self, job: LocalJob, client: Client, *, after: int) -> int:
        """Have the newest committed step written at once if it is newer than `after`, and return it."""
        step, drain = self._persistable_step(job, client), self._context.is_ending_for_drain(job.name)
        is_needed = job.durable.writes or job.end.needs("persist", signal=True, drain=drain)
        if is_needed and step > after and client.token is not None and self._context.tier is not None:
            await job.durable.request_last(client.token, step)
        return step

    async def _wait_for_write(
        self, job: LocalJob, client: Client, pending: asyncio.Future[Outcome], exits_at: float | None
    ) -> bool:
        """Wait for the outcome. Return False if the trainer dies first, or if a restart lets it exit early."""
        context = self._context

        def may_exit() -> bool:
            return exits_at is not None and job.end_of(client.token).expects_restart

        def is_over() -> bool:
            return pending.done() or not client.alive or may_exit()  # The trainer times out by itself.

        def is_superseded() -> bool:  # A trainer with its own handler may train on, and no write would ever finish.
            return exits_at is not None and self._persistable_step(job, client) > requested

        requested = 0
        while not pending.done():
            try:
                requested = await self._request_newest(job, client, after=requested)
            except BaftError as error:  # `pending` reports it if it lasts.
                requested = self._persistable_step(job, client)
                job.log.debug("coordinator_unclear", why=str(error))
            await job.wait_until(lambda: is_over() or is_superseded(), inf)
            if is_over():
                break
        if pending.done():
            return True
        if exits_at is not None and may_exit() and not _is_rollback(job):
            job.durable.final_writes[pending] = exits_at
            pending.add_done_callback(job.durable.final_writes.pop)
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
        if job.end_of(client.token).lost_rank is not None:
            return True
        if not self._context.coordinator.is_multi_node:
            return False
        query = self._pending_queries.get(job.name)
        if query is None:  # ranks are signaled together, so one query serves all ranks of this node
            query = self._pending_queries[job.name] = asyncio.ensure_future(
                expedite_all_writes(self._context, job.name)
            )
            query.add_done_callback(lambda task: self._pending_queries.pop(job.name))
        return await asyncio.shield(query)
