"""Tracking of each job's state on this node, including jobs that have ended.

The records are saved in the state directory, so that a restarted daemon still knows how old a durable checkpoint is and
whether a job without trainers crashed or ended in order. Losing the file affects only monitoring.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from math import inf

import msgspec

from baftd.checkpoint.model.node_view import NodeView
from baftd.checkpoint.model.view import JobView
from baftd.daemon.job.compute_meter import ComputeMeter
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.activity import JobActivity, JobState
from baftd.daemon.runtime.clients import Client, ClientState
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.status.bubbles import pacing_status
from baftd.daemon.status.durable_lookup import DurableLookup
from baftd.daemon.status.health import job_problems
from baftd.daemon.status.job_progress import STALL_TIMEOUT, summarize_job
from baftd.daemon.status.job_summary import has_memory, summarize_record, update_checkpoints
from baftd.daemon.status.node_loss import node_loss_status, placement_report, sending_seconds
from baftd.daemon.status.peers import PeerReports
from baftd.daemon.status.shared_memory import SharedMemoryReader
from baftd.daemon.status.stragglers import slowest_of_each_stage
from baftd.errors import BaftError
from baftd.inspection.account import final_entry, has_moved_on
from baftd.inspection.incidents import incident_status
from baftd.inspection.node_loss import needs_attention, node_loss_line
from baftd.inspection.runs import may_have_vanished
from baftd.scheduling.records import CpuUsage
from baftd.supervision.model.account import Account
from baftd.wire.messages.job_reports import AttemptFailure, ComputeTime, JobProgress, JobReport
from baftd.wire.messages.roster import RosterReply

__all__ = ["MAX_JOBS", "PROBLEM_KINDS", "ActivityTracker"]

MAX_JOBS = 32
"""Jobs that are reported. Running jobs come first, then failed ones, then those that ended most recently."""
RETENTION = 86400.0
"""Seconds for which a job is reported after it has ended, if its memory was freed before."""
POLL_INTERVAL = 2.0
QUIET_POLL_INTERVAL = 20.0
"""Seconds between polls of the coordinator if there are no metrics and no page to keep current."""
WATCH_TIME = 15.0
"""Seconds after a status or a view of the page for which the polls cover all jobs, and not only this node's."""
STRAGGLER_INTERVAL = 10.0
FILE_NAME = ".activity.json"
"""No job name begins with a dot."""
PROBLEM_KINDS = ("no_commit", "durable", "replication", "domain", "memory", "diverged", "unrestorable")


class ActivityTracker:
    """Keeps the records of `DaemonContext.activity` up to date and saves them. Use only on the event loop."""

    def __init__(
        self,
        context: DaemonContext,
        jobs: Mapping[str, LocalJob],
        read_rosters: Callable[[str | None], Awaitable[RosterReply]],
    ) -> None:
        self._read_rosters = read_rosters
        self._context = context
        self._jobs = jobs
        self._path = context.state.path / FILE_NAME
        self._open: set[str] = set()
        """The jobs that were open at the last refresh."""
        self._saved = b"[]"
        self._closing = asyncio.Event()
        self.nodes = NodeView()
        """The cluster's nodes as last polled. Empty on a single node and while the coordinator is unreachable."""
        self.rosters = RosterReply()
        """The rosters as last polled, without those of runs that ended before the `RETENTION`."""
        self._last_read, self._read_at = RosterReply(), context.clock()
        self.last_commits: dict[str, int] = {}
        """The newest committed steps of the runs that may have vanished, as of the last poll of all jobs."""
        self._is_stale = False
        self._watched_until = -inf
        self.progress: dict[str, JobProgress] = {}
        """That of the jobs whose rank 0 is here, for the metrics. If all nodes polled, the load would be quadratic."""
        self._complete_jobs: dict[str, JobProgress] = {}
        """Those of them whose ranks have all been found."""
        self.omitted = 0
        """The number of jobs beyond `MAX_JOBS`."""
        self.memory = SharedMemoryReader(context)
        self.peers = PeerReports(context)
        self.durable = DurableLookup(context, jobs)
        self._saving: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Load the records and begin to update them. Call this after the jobs have been reopened."""
        self._load()
        await self.memory.refresh()
        self._saving = self._context.tasks.start(self._save_periodically(), "job activity")
        self._context.tasks.start(self._poll_coordinator(), "job activity in the cluster")
        if self._context.settings.http_listen:
            self._context.tasks.start(self._poll_stragglers(), "stragglers")

    async def close(self) -> None:
        """Save the records. Call this before the jobs are closed."""
        self._closing.set()
        if self._saving is not None:
            await asyncio.wait({self._saving}, timeout=POLL_INTERVAL)

    def unconnected_ranks(self, job: LocalJob) -> dict[int, int]:
        """Return rank -> PID for the trainers that outlived the previous daemon and have not connected to this one."""
        known = {client.rank for client in job.clients.of_job(job.name)}
        return {rank: pid for rank, pid in self.memory.newest.job(job.name).lock_holders.items() if rank not in known}

    def reports(self) -> list[JobReport]:
        """Update the records, and describe this node's ranks of each job for `baftd.daemon.status.job_progress`."""
        reported = {record.name for record in self.refresh()} | self._jobs.keys()
        records = [record for record in self._context.activity.records.values() if record.name in reported]
        reports = [
            msgspec.structs.replace(self._report(record), summary=summarize_record(record)) for record in records
        ]
        unattached = filter(self._context.incidents.is_running, self._context.incidents.accounts().keys() - reported)
        return reports + [
            JobReport(job=name, state="inactive", is_supervised=True, has_memory=False) for name in unattached
        ]

    def report(self, name: str) -> JobReport:
        """Do the same for one job, without its summary."""
        if (job := self._jobs.get(name)) is None:
            return JobReport(job=name, state="inactive")
        self._update_open(job, time.time())
        return self._report(job.recorder.record)

    def cluster_reports(self) -> dict[str, dict[str, JobReport]]:
        """Return the recent reports of all nodes, by job and node."""
        by_node = {node: reply.jobs for node, reply in self.peers.reports().items()}
        by_job: dict[str, dict[str, JobReport]] = {}
        for node, reports in {**by_node, self._context.node: self.reports()}.items():
            for report in reports:
                by_job.setdefault(report.job, {})[node] = report
        return by_job

    def runs(self) -> tuple[RosterReply, float | None]:
        """Return the last known rosters and accounts of all jobs, and their age if Redis cannot be read."""
        context, read, age = self._context, self._last_read, self._context.clock() - self._read_at
        rosters, accounts, local = read.rosters, read.accounts, context.incidents.accounts()
        if not context.coordinator.is_multi_node:
            accounts = {name: one.account for name, one in context.activity.records.items() if one.account} | local
        elif self._is_stale:
            rosters = rosters | {job: one for job, (one, at) in context.rosters.items() if at > self._read_at}
            accounts = accounts | {job: one for job, one in local.items() if context.incidents.is_running(job)}
        now = read.now + age if read.now else time.time()
        return RosterReply(rosters, now, accounts), age if self._is_stale else None

    def _report(self, record: JobActivity) -> JobReport:
        job, now, death = self._jobs.get(record.name), time.time(), record.failure
        head = job.machine.history.head if job is not None else None
        is_running = job is not None and record.ended_at is None
        problems = job_problems(job) if job is not None and is_running else []
        longest_gap = record.longest_gap
        if not longest_gap and record.stepped_at is not None and record.resumes:  # only one step has been seen
            longest_gap = max(0.0, record.stepped_at - record.resumes[-1].at)
        present, has_lost_rank = self._find_ranks(job) if job is not None else ([], False)
        compute, obstacle = _compute_times(job) if job is not None and record.state == "training" else ([], "")
        health = self._context.coordinator.health()
        ranks = job.recorder.rank_reports(self.unconnected_ranks(job)) if job is not None and is_running else []
        commits = None
        if job is not None and record.state == "training":
            commits = job.verifier.reports.describe(job.machine.history.epoch, (rank.rank for rank in ranks))
        failure = None
        if death is not None:
            node, age = self._context.node, now - death.at
            failure = AttemptFailure(rank=death.rank, node=node, step=death.step, age=age, error=death.error)
        return JobReport(
            job=record.name,
            state=record.state,
            epoch=job.machine.history.epoch if job is not None else record.epoch or 0,
            world=head.world if head is not None else 0,
            step=record.step,
            step_age=None if record.stepped_at is None else max(0.0, now - record.stepped_at),
            step_seconds=record.step_seconds,
            longest_gap=longest_gap,
            ranks=ranks,
            failure=failure,
            problem=problems[0].message if problems else "",
            replication_problem=self._replication_problem(job) if job is not None and is_running else "",
            commit_age=now - record.committed_at if record.committed_at else None,
            placement=placement_report(job) if job is not None and is_running else None,
            compute=compute,
            compute_obstacle=obstacle,
            incident=incident_status(self._context.incidents.read(record.name)[0]),
            is_supervised=self._context.incidents.is_running(record.name),
            present=present,
            has_lost_rank=has_lost_rank,
            has_lost_node=job is not None and job.end.has_lost_node,
            bad_statistics=job.divergence.warning[:4000] if job is not None else "",
            has_memory=job is not None and has_memory(job),
            has_coordinator=health.serves(record.name),
            interim_coordinator=health.interim.get(record.name, ""),
            commits=commits,
            sending_seconds=sending_seconds(job) if job is not None and is_running else 0.0,
        )

    def _replication_problem(self, job: LocalJob) -> str:
        loss = node_loss_status(self._context, job, self.nodes)
        return node_loss_line(loss)[:4000] if loss is not None and needs_attention(loss) else ""

    def _find_ranks(self, job: LocalJob) -> tuple[list[int], bool]:
        """Return `JobReport.present` and `JobReport.has_lost_rank`."""
        server, token = self._context.server, job.token
        if token is None:
            return [], False

        def takes_part(client: Client) -> bool:
            if client.state is ClientState.FINISHED:  # The process may go on to other work.
                silence = self._context.clock() - server.last_heard(client.peer)
                return server.is_connected(client.peer) and silence < STALL_TIMEOUT
            return client.is_present and not client.resume.failed

        clients = job.clients.of_attempt(job.name, token.incarnation)
        present = [one.rank for one in clients if job.clients.check_alive(one) and takes_part(one)]
        has_lost_rank = len(present) < len(clients) or job.end.lost_rank is not None
        if job.recorder.record.state in ("training", "paused") and not has_lost_rank:
            present += self.unconnected_ranks(job)
        return present, has_lost_rank

    def refresh(self) -> list[JobActivity]:
        """Update the records without waiting for anything, and return those to report, sorted by name."""
        now, jobs, log = time.time(), self._jobs, self._context.activity
        runs, _ = self.runs()
        for name, record in log.records.items():
            account = runs.accounts.get(name) or (runs.rosters[name].account if name in runs.rosters else None)
            record.account = None if self._context.coordinator.is_multi_node else account
            if record.state in ("failed", "finished") and _was_canceled(record, account):
                record.outcome = "stopped"
        for job in jobs.values():
            self._update_open(job, now)
        self.durable.advance()
        for record in [record for record in log.records.values() if record.name not in jobs]:
            self._update_closed(record, now)
            if record.ended_at is not None and now - record.ended_at > RETENTION:
                log.remove(record.name)
        self._open = set(jobs)
        records = sorted(
            log.records.values(),
            key=lambda one: (one.ended_at is not None, one.state != "failed", -(one.ended_at or 0.0), one.name),
        )
        self.omitted = max(0, len(records) - MAX_JOBS)
        return sorted(records[:MAX_JOBS], key=lambda one: one.name)

    def _update_open(self, job: LocalJob, now: float) -> None:
        record, view = job.recorder.record, job.view
        record.advance(_state_of(job, record, bool(self.unconnected_ranks(job))), now)
        record.problems = sorted({problem.kind for problem in job_problems(job)})
        if (loss := node_loss_status(self._context, job, self.nodes)) is not None and loss.late:
            record.problems.append("replication")
        if loss is not None and job.replicas.placement.problem:
            record.problems.append("domain")
        pacing = pacing_status(job, with_ranks=False)
        record.overhead = pacing.expected if pacing is not None else None
        record.overhead_measured = pacing.measured if pacing is not None else None
        counts = self._context.activity.counts(record)
        counts.cpu = CpuUsage(pacing.daemon_cores, pacing.rank_cores, pacing.core_scarcity) if pacing else None
        record.step_seconds = counts.mean_step or record.step_seconds
        record.stride = job.planner.stride if job.planner.latest_step >= 0 else record.stride
        job.recorder.update_history()
        update_checkpoints(job)
        if view is None:  # the coordinator has been unreachable since the daemon started
            return
        if view.token == job.token and not _is_current(job, record):  # it was rolled back, restarts or has moved
            steps = [one.step for one in (view.committed, view.restored, view.durable) if one is not None]
            record.step, record.stepped_at = max(steps, default=0), None
        record.interval_steps = max(view.cadence.every, view.cadence.at(record.step).every, record.stride)

    def _update_closed(self, record: JobActivity, now: float) -> None:
        """Update a job that has no memory on this node: it finished, was removed, or the node has rebooted."""
        if record.name in self._open and record.outcome != "finished":
            record.epoch = None
        record.advance("inactive" if record.epoch is None else record.outcome or "failed", now)
        record.problems = []
        record.overhead = record.overhead_measured = self._context.activity.counts(record).cpu = None
        record.forget_memory()

    # ------------------------------------------------------------------ the coordinator

    async def poll_cluster(self) -> NodeView:
        """Update all rosters and the nodes, and return the latter. There are none while Redis is unreachable."""
        self._watched_until = self._context.clock() + WATCH_TIME
        return await self._poll(None, max_age=0.0)

    async def watch_cluster(self, wait: float) -> None:
        """Have the polls cover all jobs for a while. If they do not yet, wait at most `wait` seconds for one."""
        was_watched = self._is_watched
        self._watched_until = self._context.clock() + WATCH_TIME
        if not was_watched:
            await asyncio.wait({start_optional_task(self.poll_cluster())}, timeout=wait)

    @property
    def _is_watched(self) -> bool:
        return self._context.clock() < self._watched_until

    def _own_jobs(self) -> list[str]:
        """Return the jobs whose roster or account may concern this node."""
        context, read = self._context, self._last_read
        listed = {job for job, roster in read.rosters.items() if roster.role_of(context.node)}
        recorded = context.activity.records.keys() & {*read.rosters, *read.accounts}
        return sorted({*self._jobs, *context.rosters, *context.incidents.accounts(), *listed, *recorded})

    async def _read_runs(self, jobs: Collection[str] | None) -> RosterReply:
        if jobs is None:
            return await self._read_rosters(None)
        merged = RosterReply()
        for job in jobs:
            reply = await self._read_rosters(job)
            merged = RosterReply(merged.rosters | reply.rosters, reply.now, merged.accounts | reply.accounts)
        return merged

    async def _read_last_commits(self, runs: RosterReply) -> dict[str, int]:
        """Ask the coordinator about the runs that have recorded no end, and for which no node is known to report."""
        reports = (report for reply in self.peers.reports().values() for report in reply.jobs)
        reported = {report.job for report in reports if report.state != "inactive"} | self._jobs.keys()
        unreported = sorted({*runs.rosters, *runs.accounts} - reported)
        names = [name for name in unreported if may_have_vanished(runs.rosters.get(name), runs.accounts.get(name))]
        return {name: _newest_step(await self._context.coordinator.view(name)) for name in names}

    async def _poll(self, jobs: Collection[str] | None, *, max_age: float) -> NodeView:
        """Read the nodes, and the rosters of `jobs`, or of all."""
        coordinator, reply = self._context.coordinator, None
        nodes = NodeView()
        try:
            if coordinator.is_multi_node and coordinator.health().reachable:
                nodes = await coordinator.nodes(max_age=max_age)
                reply = await self._read_runs(jobs)
                if jobs is None and self._is_watched:
                    self.last_commits = await self._read_last_commits(reply)
        except BaftError as error:  # an outage is reported by `Coordinator.health`
            self._context.log.debug("activity_poll_failed", why=str(error))
        if jobs is not None and self._is_watched:  # a poll of all jobs has overtaken this one
            return nodes
        self._is_stale = coordinator.is_multi_node and reply is None
        self.nodes, self.rosters = nodes, RosterReply()
        self.peers.set_nodes(nodes)
        if reply is not None:
            self._last_read, self._read_at = reply, self._context.clock()
            recent = {
                job: roster
                for job, roster in reply.rosters.items()
                if roster.phase != "over" or any(reply.now - at < RETENTION for _, at, _ in roster.events)
            }
            self.rosters = RosterReply(recent, reply.now)
        return nodes

    async def _poll_stragglers(self) -> None:
        while True:
            await asyncio.sleep(STRAGGLER_INTERVAL)
            led = [report for report in self.reports() if any(rank.rank == 0 for rank in report.ranks)]
            for report in led:
                await self.peers.refresh(wait=self.peers.timeout, max_age=POLL_INTERVAL, only=self._nodes_of(report))
            reports = self.cluster_reports() if led else {}
            self.progress = {
                report.job: summarize_job(reports.get(report.job, {}), "", is_complete=True) for report in led
            }
            self._complete_jobs = {
                job: progress
                for job, progress in self.progress.items()
                if sum(len(reports[job][node].ranks) for node in progress.nodes) >= progress.world
            }

    def _nodes_of(self, report: JobReport) -> Collection[str] | None:
        """Return the other nodes of this node's attempt, or None if they have yet to be found."""
        if len(report.ranks) >= report.world:
            return ()
        if (roster := self._context.roster(report.job)) is not None:
            return roster.members
        known = self._complete_jobs.get(report.job)
        return known.nodes if known is not None and known.epoch == report.epoch else None

    async def _poll_coordinator(self) -> None:
        settings = self._context.settings
        # The metrics also show a role that dates from before this daemon, such as an eviction.
        must_read_all = bool(settings.http_listen)
        while True:
            jobs = None if must_read_all or self._is_watched else self._own_jobs()
            await self._poll(jobs, max_age=settings.node_lease / 2)
            must_read_all &= self._is_stale
            try:
                await self._resolve_lost_jobs()
            except BaftError as error:  # an outage is reported by `Coordinator.health`
                self._context.log.debug("activity_poll_failed", why=str(error))
            await asyncio.sleep(POLL_INTERVAL if settings.http_listen else QUIET_POLL_INTERVAL)

    async def _resolve_lost_jobs(self) -> None:
        """Stop reporting the failure of a job that is not open here, once it has run elsewhere or was removed."""
        coordinator, jobs = self._context.coordinator, self._jobs
        for record in list(self._context.activity.records.values()):
            if record.state == "failed" and record.name not in jobs and coordinator.health().reachable:
                view = await coordinator.view(record.name)
                if record.name not in jobs and (view.token is None or view.token.epoch != record.epoch):
                    record.epoch = None
                elif record.name not in jobs and view.finished and record.outcome is None:
                    record.outcome = "finished"

    # ------------------------------------------------------------------ the file

    def _load(self) -> None:
        try:
            records = msgspec.json.decode(self._context.state.cached(self._path) or b"[]", type=list[JobActivity])
        except (ValueError, msgspec.MsgspecError) as error:
            self._context.log.warning("activity_unreadable", path=str(self._path), why=str(error))
            return
        log = self._context.activity
        for record in records:
            # Reopening a job can commit a step, which creates a record before this file is read.
            if (early := log.records.get(record.name)) is not None:
                for checkpoint in (*early.checkpoints.values(), *early.snapshots):
                    if checkpoint.saved_at is not None:
                        record.record_snapshot_time(checkpoint.id, checkpoint.saved_at)
            log.records[record.name] = record

    async def _save_periodically(self) -> None:
        closing = asyncio.ensure_future(self._closing.wait())
        try:
            while not closing.done():
                await asyncio.wait({closing}, timeout=POLL_INTERVAL)
                if any(map(self.unconnected_ranks, self._jobs.values())):  # they may have exited
                    await self.memory.refresh()
                self._save()
        finally:
            closing.cancel()

    def _save(self) -> None:
        records = self.refresh()
        # Compare without the time of the refresh, so that an idle daemon does not write.
        content = msgspec.json.encode([msgspec.structs.replace(record, updated_at=0.0) for record in records])
        if content != self._saved:
            self._saved = content
            self._context.state.put(self._path, msgspec.json.encode(records))


def _newest_step(view: JobView) -> int:
    known = (view.committed, view.restored, view.peer, view.durable)
    return max((checkpoint.step for checkpoint in known if checkpoint is not None), default=0)


def _compute_times(job: LocalJob) -> tuple[list[ComputeTime], str]:
    """Return `JobReport.compute` and `JobReport.compute_obstacle`."""
    measured: list[ComputeTime] = []
    obstacle = ""
    for client in job.clients.of_job(job.name):
        if client.token != job.token or not client.is_training:
            continue
        meter = job.recorder.meters.get(client) or ComputeMeter()
        if times := meter.report(client.rank, _describe_stage(job, client.rank)):
            measured.append(times)
        else:
            obstacle = meter.obstacle
    return slowest_of_each_stage(measured), obstacle if measured else obstacle or "measuring"


def _describe_stage(job: LocalJob, rank: int) -> str:
    """Identify a rank's work. Where stages are not declared, the size of the state tells them apart."""
    if (setup := job.planner.setup(rank)) is None:
        return f"rank {rank}"
    first = min(job.layouts.get(rank, {}).get("stages", ()), default=0)
    return f"{setup.place} {first} {setup.held_bytes or setup.nbytes:.1e}"


def _was_canceled(record: JobActivity, account: Account | None) -> bool:
    """Return whether the record's attempt was part of a run that was canceled, however its ranks have exited."""
    if record.state == "finished" and has_moved_on(account, record.name):
        return False
    end, times = final_entry(account), [one.at for one in record.resumes] + [one.at for one in record.deaths]
    return end is not None and end.outcome == "canceled" and all(at < end.at + 1 for at in times)


def _is_current(job: LocalJob, record: JobActivity) -> bool:
    """Return whether the record is of the newest attempt. A provisional epoch only persists that attempt's step."""
    history = job.machine.history
    attempt = next((one.token.epoch for one in history.lineage if not one.token.is_provisional), 0)
    return record.epoch is not None and attempt <= record.epoch <= history.epoch


def _state_of(job: LocalJob, record: JobActivity, awaits_ranks: bool) -> JobState:
    """Derive the state of an open job from its trainers and from how its last attempt on this node ended."""
    live = [client for client in job.clients.of_job(job.name) if client.is_present]
    training = [
        one for one in live if one.state in (ClientState.TRAINING, ClientState.FINISHED) and one.token == job.token
    ]
    if training:
        record.enter_epoch(job.machine.history.epoch)
    running: JobState = "paused" if record.paused_ranks else "training"
    if training and record.outcome in (None, "stopped"):
        return running
    if any(
        client.state in (ClientState.JOINING, ClientState.RESTORING) and client.resume.requested_at for client in live
    ):
        return "starting"
    if not _is_current(job, record):
        return "inactive"
    if record.outcome is not None:
        return record.outcome
    return running if awaits_ranks else "failed"
