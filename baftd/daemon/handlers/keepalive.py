"""Progress reports that keep trainers and commands waiting for as long as their job moves data on any node."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from contextlib import contextmanager

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import ALL_WORK
from baftd.daemon.runtime.fanout import idle_seconds
from baftd.wire.messages import ResumeProgress
from baftd.wire.messages.idle import IdleReply, IdleRequest
from baftd.wire.server import Peer

INTERVAL = 5.0
"""Seconds between reports."""


async def answer_idle_request(job: LocalJob, client: Client, request: IdleRequest) -> IdleReply:
    """Report on the kinds of work that can hold a slot.

    A trainer that waits for a slot has no pending request on which `Keepalive` could report, so it asks instead.
    """
    idle = await idle_seconds(job.context, job.name, (*ALL_WORK, "replication"), request.limit / 2)
    return IdleReply(seconds=min(idle, request.limit))


class Keepalive:
    """Reports to pending requests. Those of one job share their queries to other nodes."""

    def __init__(self, context: DaemonContext, open_jobs: Collection[str]) -> None:
        self._context = context
        self._open_jobs = open_jobs
        self._pending: dict[str | None, list[tuple[Peer, int, float]]] = {}
        self._tasks: dict[str | None, asyncio.Task[None]] = {}

    @contextmanager
    def reporting(self, job: str | None, peer: Peer, request_id: int) -> Iterator[None]:
        """Report the progress of `job`, or of any open job if it is None, while the block handles a request."""
        request, pending = (peer, request_id, self._context.clock()), self._pending.setdefault(job, [])
        if not pending:
            self._tasks[job] = self._context.tasks.start(self._report(job), "progress reports")
        pending.append(request)
        try:
            yield
        finally:
            pending.remove(request)
            if not pending:
                del self._pending[job]
                self._tasks.pop(job).cancel()

    @contextmanager
    def reporting_to_command(self, job: str | None, peer: Peer, request_id: int) -> Iterator[None]:
        """Like `reporting`, but also report while the durable tier is queried, which takes longer with every rank."""
        task = self._context.tasks.start(self._report_queries(peer, request_id), "progress reports")
        try:
            with self.reporting(job, peer, request_id):
                yield
        finally:
            task.cancel()

    async def _report_queries(self, peer: Peer, request_id: int) -> None:
        context, began = self._context, self._context.clock()
        while True:
            await asyncio.sleep(INTERVAL)
            if context.workers.awaited_queries:  # A query fails by itself once the tier stops responding.
                waited = context.clock() - began
                context.server.send(peer, ResumeProgress(id=request_id, phase="reading manifests", waited=waited))

    async def _report(self, job: str | None) -> None:
        context, checked_at = self._context, self._context.clock()
        while job in self._pending:
            await asyncio.sleep(INTERVAL)
            now = context.clock()
            period, checked_at = now - checked_at, now
            for name in sorted(self._open_jobs) if job is None else [job]:
                if await idle_seconds(context, name, ALL_WORK, period) < period:
                    # Clients restart their timeout on this message, and it changes no progress bar.
                    phase = f"job {name} is moving checkpoint data"
                    for peer, request_id, began in self._pending.get(job, ()):
                        context.server.send(peer, ResumeProgress(id=request_id, phase=phase, waited=now - began))
                    break
