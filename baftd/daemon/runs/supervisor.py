"""Answer `baftd run`, which asks why a job's steps have stopped and reports the attempts that it ends."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping

from baftd.checkpoint.model.ids import FencingToken, check_job_name
from baftd.coordination.redis_nodes import HEARTBEATS_PER_LEASE
from baftd.daemon.job.attempt_end import RankFailure
from baftd.daemon.job.bad_state import BadStateWatch
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.snapshot_requests import SnapshotRequester
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.runs.local_runs import find_rollback
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.gatherer import ask_gatherer
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.daemon.status.job_progress import summarize_job
from baftd.daemon.status.peers import PeerReports
from baftd.errors import Unreachable
from baftd.supervision.model.account import Account
from baftd.supervision.model.incident import BadState, Request
from baftd.wire.messages import Ack, HangReport
from baftd.wire.messages.gathering import EvidenceQuery, EvidenceSummary, RanksQuery, RanksSummary
from baftd.wire.messages.incidents import IncidentSync, IncidentSyncReply
from baftd.wire.messages.supervision import (
    AttemptEnded,
    FailuresReply,
    FailuresRequest,
    HeadReply,
    HeadRequest,
    RestartNotice,
    TerminationAhead,
)

__all__ = ["SupervisorHandler"]

REQUEST_TIMEOUT = 1.0
"""Seconds for Redis, and then for the other nodes, to answer."""


class SupervisorHandler:
    """Handles the messages of `baftd run` that do not concern its roster."""

    def __init__(
        self,
        context: DaemonContext,
        jobs: Mapping[str, LocalJob],
        notifier: RankFailureNotifier,
        requester: SnapshotRequester,
        delays_end: Callable[[LocalJob], bool],
        keep_account: Callable[[str, Account], Account],
    ) -> None:
        self._keep_account = keep_account
        self._delays_end = delays_end
        self._context = context
        self._jobs = jobs
        self._notifier = notifier
        self._bad_states = BadStateWatch(requester)

    def on_hang(self, message: HangReport) -> Ack:
        """Record that `baftd run` has found an attempt hung."""
        if (job := self._jobs.get(message.job)) is not None:
            job.recorder.on_hang(message.epoch, message.idle_seconds)
        return Ack()

    def on_termination_ahead(self, message: TerminationAhead) -> Ack:
        """Record that the trainers that are still alive are about to be ended, and have not failed."""
        if (job := self._jobs.get(message.job)) is not None:
            for client in job.clients.of_attempt(job.name, message.attempt_id):
                client.is_ended_by_run = job.clients.check_alive(client)  # A death may not have been noticed yet.
        return Ack()

    def on_attempt_ended(self, message: AttemptEnded) -> Ack:
        """Notify the other nodes that no launcher will restart this node's ranks."""
        if (attempt := self._current_attempt(message.job, message.epoch)) is not None:
            self._notifier.on_rank_death(*attempt, message.rank, is_final=True)
        return Ack()

    def on_restart_notice(self, message: RestartNotice) -> Ack:
        """Record that `baftd run` stays on this node after the attempt."""
        if (attempt := self._current_attempt(message.job, message.epoch)) is not None:
            job, _ = attempt
            job.end.expects_restart = True
            job.changed.set()
        return Ack()

    async def failures(self, message: FailuresRequest) -> FailuresReply:
        """Report the failures of an attempt on other nodes."""
        if (attempt := self._current_attempt(message.job, message.epoch)) is None:
            return _superseded(self._jobs.get(message.job), message.epoch)
        if self._context.coordinator.is_multi_node and self._context.roster(message.job) is None:
            self._context.tasks.start(self._notifier.look_for_end(attempt[0]), f"end of {message.job}")
        return await self._failures(*attempt, message.max_downtime)

    def _current_attempt(self, name: str, epoch: int) -> tuple[LocalJob, FencingToken] | None:
        """Return a job and its token, unless `epoch` is not its current one on this node."""
        job = self._jobs.get(name)
        if job is None or job.token is None or job.token.epoch != epoch:
            return None
        return job, job.token

    async def sync(self, message: IncidentSync) -> IncidentSyncReply:
        """Take a run's evidence and account, and tell it what ends or has ended its attempt."""
        context, name = self._context, check_job_name(message.job)
        if message.account is not None:
            message.account = self._keep_account(name, message.account)
        context.incidents.post(message)
        bad_state = await self._bad_state(name, message.epoch, may_wait=message.has_exited)
        reply = IncidentSyncReply(node=context.node, bad_state=bad_state, request=self._request(message))
        reply.cutoff = context.incidents.cutoff(name)
        if context.coordinator.is_multi_node and message.inquiry is not None and message.evidence is not None:
            query = EvidenceQuery(message.epoch, message.evidence, message.inquiry)
            with contextlib.suppress(Unreachable):  # `baftd run` then has only its own evidence.
                reply.finding = (await ask_gatherer(context, name, query, EvidenceSummary)).finding
        if reply.finding is not None and (job := self._jobs.get(name)) is not None:
            job.recorder.on_shared_work(reply.finding.worked_at)
        return reply

    def _request(self, message: IncidentSync) -> Request | None:
        """Return what ends the attempt now."""
        job = self._jobs.get(message.job)
        if (pending := self._context.incidents.pending(message.job)) is not None:
            return None if job is not None and self._delays_end(job) else pending
        return find_rollback(job, message.epoch)

    async def _bad_state(self, name: str, epoch: int, *, may_wait: bool) -> BadState | None:
        job = self._jobs.get(name)
        if may_wait and job is not None and epoch and not any(one.is_present for one in job.clients.of_job(name)):
            await job.wait_until(lambda: not job.verifier.is_busy, REQUEST_TIMEOUT / 2)  # for the last snapshot
        if job is not None and not job.closed and job.token is not None:
            return self._bad_states.check(job) if job.token.epoch == epoch else None
        finished_in, bad = self._context.incidents.finished.get(name, (0, None))
        return bad if finished_in == epoch else None

    async def head(self, message: HeadRequest) -> HeadReply:
        """Report a cluster job's newest commit, and whether it has finished."""
        name = message.job
        if not self._context.coordinator.is_multi_node:
            return HeadReply()
        view = await self._context.coordinator.view(check_job_name(name))
        newest = max(filter(None, (view.committed, view.durable)), default=None)
        finished = view.finished or (message.ask_nodes and await self._has_finished_elsewhere(name))
        return HeadReply(committed=(newest.epoch, newest.step) if newest else (0, 0), finished=finished)

    async def _has_finished_elsewhere(self, name: str) -> bool:
        peers = PeerReports(self._context)
        peers.set_nodes(await self._context.coordinator.nodes())
        await peers.refresh(wait=peers.timeout)
        reports = {node: one for node, reply in peers.reports().items() for one in reply.jobs if one.job == name}
        return summarize_job(reports, self._context.node, is_complete=peers.is_complete).state == "finished"

    async def _failures(self, job: LocalJob, token: FencingToken, max_downtime: float) -> FailuresReply:
        context = self._context
        reply = _failure_reply(job.end_of(token).failure)
        if reply.ended_on or not context.coordinator.is_multi_node or not context.coordinator.health().reachable:
            return reply
        # While Redis is down, and until every node has had time to return to it, leases prove nothing.
        with contextlib.suppress(Unreachable, asyncio.TimeoutError):
            nodes = await asyncio.wait_for(context.coordinator.nodes(sure=True), REQUEST_TIMEOUT)
            period = context.settings.node_lease / HEARTBEATS_PER_LEASE
            down = {
                lease.info.name: (lease.silent - period, lease.silent)
                for lease in nodes.absent()
                if not (lease.alive or lease.stopped) and lease.silent - period <= max_downtime
            }
            if not down:
                return reply
            roster = context.roster(job.name)
            suspects = down.keys() - (roster.lost if roster is not None else ())
            head = job.machine.history.head
            query = RanksQuery(wire_token(token), REQUEST_TIMEOUT, head.world if head else 0, tuple(sorted(suspects)))
            asking = start_optional_task(ask_gatherer(context, job.name, query, RanksSummary))
            while not (await asyncio.wait({asking}, timeout=REQUEST_TIMEOUT / 10))[0]:
                if (roster := context.roster(job.name)) and not suspects.isdisjoint(roster.lost):
                    return await self._failures(job, token, max_downtime)  # the roster's own probe has ended first
            summary = asking.result()
            have_answered = suspects.difference(summary.unreachable)
            reply.lost = {node: bounds for node, bounds in down.items() if node not in have_answered}
            reply.missing = summary.missing
            reply.waiting = any(rank.waiting for rank in summary.notable)
        return reply


def _failure_reply(failure: RankFailure | None) -> FailuresReply:
    """Report a recorded failure. A final one names the node whose `baftd run` has ended the attempt."""
    if failure is None:
        return FailuresReply()
    return FailuresReply(ended_on=failure.node if failure.is_final else "", died=(failure.rank, failure.node))


def _superseded(job: LocalJob | None, epoch: int) -> FailuresReply:
    """Report on an earlier fencing epoch. A fenced attempt may continue, unless a `baftd run` has ended it."""
    for token, end in job.ends.items() if job is not None else ():
        if token.epoch == epoch and (failure := end.failure) is not None and failure.is_final:
            return _failure_reply(failure)
    return FailuresReply()
