"""Answer the queries of `baftd status`, `list`, `show`, `verify`, `plan` and `trace`, and heartbeats."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.replication.replicator import Replicator
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.scheduling.planner import AttemptTimings
from baftd.daemon.status.bubbles import bubble_report
from baftd.daemon.status.health import host_problems, job_problems
from baftd.daemon.status.layouts import describe_layout
from baftd.daemon.status.listing import CheckpointLister
from baftd.daemon.status.summary import StatusReporter
from baftd.daemon.status.tracker import ActivityTracker
from baftd.daemon.status.verify_request import CheckpointVerifier
from baftd.errors import UsageError
from baftd.wire.messages import (
    BubblesReply,
    BubblesRequest,
    LayoutReply,
    LayoutRequest,
    Ping,
    Pong,
    TraceReply,
    TraceRequest,
)
from baftd.wire.messages.keepalive import Problem
from baftd.wire.messages.roster import RosterReply
from baftd.wire.server import Peer

__all__ = ["QueryHandler"]


class QueryHandler:
    """Answers queries."""

    def __init__(
        self,
        context: DaemonContext,
        clients: ClientTable,
        jobs: Mapping[str, LocalJob],
        replicators: Mapping[str, Replicator],
        restorer: Restorer,
        read_rosters: Callable[[str | None], Awaitable[RosterReply]],
        started: float,
        http_url: str = "",
    ) -> None:
        self._context = context
        self._clients = clients
        self._jobs = jobs
        self._started = started
        lister = CheckpointLister(context, jobs, restorer)
        self.known_jobs = lister.known_jobs
        self.list_checkpoints = lister.list_checkpoints
        self.verifier = CheckpointVerifier(context, jobs, lister)
        self.activity = ActivityTracker(context, jobs, read_rosters)
        self.reporter = StatusReporter(context, jobs, replicators, restorer, self.activity, started, http_url)
        context.server.on_ping = self._heartbeat

    def _heartbeat(self, peer: Peer, ping: Ping) -> Pong:
        """Record a trainer's stall report, and reply with the problems of this host and of its job."""
        pong = Pong(id=ping.id, problems=host_problems(self._context.faults))
        client = self._clients.of_peer(peer)
        job = self._jobs.get(client.job) if client is not None else None
        if client is None or job is None or client.token is None or client.token != job.token:
            return pong
        client.stall, client.waiting = ping.stall, ping.waiting
        client.accepted = ping.accepted
        client.unrepaired = ping.unrepaired
        job.recorder.on_heartbeat(client, ping)
        warnings = job.replicas.placement.warnings
        pong.problems += [Problem(kind, text[:4000], fatal=False) for kind, text in warnings.items()]
        warnings.clear()
        pong.aborted, pong.refused = job.incomplete.newest(client.token.epoch)
        try:
            if (effects := job.machine.allocator.set_unpinned(client.rank, ping.unpinned)) is not None:
                job.apply(effects)
            job.divergence.overflows.on_heartbeat(client.rank, ping.overflows, needs_slot=ping.needs_slot)
            pong.problems += job_problems(job)
            if warning := job.divergence.warning:  # only for the trainer's log: the job counts as healthy
                pong.problems.append(Problem("statistics", warning[:4000], fatal=False))
        except Exception:  # an error here would end the daemon's receive loop
            self._context.counters.add("internal_errors")
            job.log.exception("health_check_failed")
        return pong

    async def layout(self, message: LayoutRequest) -> LayoutReply:
        """Report the tensor ranges that each rank holds."""
        return await describe_layout(self._context, self._jobs, message)

    async def bubbles(self, message: BubblesRequest) -> BubblesReply:
        """Summarize the windows in which a job's ranks wait."""
        job, timings = self._find_timings(message)
        return await bubble_report(job, timings, message)

    def trace(self, message: TraceRequest) -> TraceReply:
        """Return the timings of a job's recent steps."""
        job, timings = self._find_timings(message)
        return timings.traces.reply(message, self._context.node, timings.epoch, job.spans)

    def _find_timings(self, message: BubblesRequest | TraceRequest) -> tuple[LocalJob, AttemptTimings]:
        """Return a job and the step timings that its ranks have reported, or raise `UsageError`."""
        job = self._jobs.get(message.job)
        if job is None:
            raise UsageError(
                f"job {message.job} has no ranks and no snapshots on node {self._context.node}.",
                hint="Timings are discarded when a job finishes. `baftd status` shows the jobs on this node.",
            )
        timings = job.planner.attempt_timings
        if timings is None:
            raise UsageError(
                f"no rank of job {message.job} has registered on node {self._context.node} since this daemon "
                f"started, {self._context.clock() - self._started:.0f} s ago, or the job has finished.",
                hint="Timings exist from a job's first step until it finishes. `baftd status` shows the running jobs.",
            )
        return job, timings
