"""The answer to `baftd status`, which the web page and other nodes also show."""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from collections.abc import Coroutine, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any, TypeVar

from msgspec.structs import replace

from baftd import __version__
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.membership import describe_settings_mismatch
from baftd.checkpoint.model.node_view import NodeView
from baftd.checkpoint.model.records import token_from_record
from baftd.daemon.durable.shutdown import format_pending
from baftd.daemon.job.adaptation import recorded_adaptation
from baftd.daemon.job.liveness import RUNNING
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.snapshot_requests import SnapshotRequester
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.replication.replicator import Replicator
from baftd.daemon.runtime.clients import Client, ClientState
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.fanout import REQUEST_TIMEOUT
from baftd.daemon.runtime.gatherer import ask_gatherer
from baftd.daemon.runtime.node_probe import probe_nodes
from baftd.daemon.runtime.versions import list_mismatches
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.daemon.status.bubbles import pacing_status
from baftd.daemon.status.health import job_problems
from baftd.daemon.status.job_progress import summarize_job
from baftd.daemon.status.job_summary import limit_to_surveyed
from baftd.daemon.status.node_loss import incomplete_status, node_loss_status, recoverable_state
from baftd.daemon.status.peers import REPORT_TIMEOUT
from baftd.daemon.status.tracker import MAX_JOBS, RETENTION, ActivityTracker
from baftd.inspection.account import has_moved_on
from baftd.inspection.health import RUNNING_STATES
from baftd.inspection.runs import with_account, with_last_commit, with_roster
from baftd.scheduling.final_save import ASSUMED_SHARD_RATE, final_save_seconds
from baftd.settings import SETTINGS
from baftd.system.procfs import status_fields, status_size
from baftd.wire.cluster_timing import round_seconds
from baftd.wire.messages import (
    ClientStatus,
    FinalSaveStatus,
    JobStatus,
    NodeLossStatus,
    NodeStatus,
    PacingStatus,
    StatusReply,
    StatusRequest,
)
from baftd.wire.messages.gathering import RanksQuery, RanksSummary
from baftd.wire.messages.job_reports import JobProgress, JobReport
from baftd.wire.messages.nodes.status import NodeStatusReply
from baftd.wire.messages.operator import RankProgress

__all__ = ["StatusReporter", "private_rss_bytes"]

STATUS_TIMEOUT = 4.0
"""Seconds for which a status query waits for anything outside the daemon."""
LOOKUP_WAIT = 1.0
"""Seconds of those for which it waits for the durable tier."""
T = TypeVar("T")


async def _until(deadline: float, work: Coroutine[Any, Any, T] | None) -> T | None:
    """Return the result of `work`, or None if there is no work or it is unfinished at the loop time `deadline`."""
    if work is None:
        return None
    task = start_optional_task(work)
    try:
        await asyncio.wait({task}, timeout=max(0.0, deadline - asyncio.get_running_loop().time()))
        return task.result() if task.done() else None
    finally:
        task.cancel()


def private_rss_bytes() -> int:
    """Return the resident bytes of this process, excluding the slots' shared pages."""
    status = status_fields("self")
    return status_size(status, "VmRSS") - status_size(status, "RssShmem")


def _current_clients(job: LocalJob) -> dict[int, Client]:
    """Return the trainer that represents each rank. A waiting or failed attempt never hides one that is training."""

    def priority(client: Client) -> tuple[bool, bool]:
        active = client.alive and not client.has_ended
        return active, job.token is not None and client.attempt_id == job.token.incarnation

    clients = [client for client in job.clients.of_job(job.name) if not client.resume.failed]
    return {client.rank: client for client in sorted(clients, key=priority)}


def _is_superseded(job: LocalJob, token: FencingToken | None) -> bool:
    """Return whether the job has moved on since the attempt of `token`, so that a death in it no longer matters."""
    return token not in (None, job.token) and job.recorder.record.state != "failed"


def _size_and_step(job: LocalJob) -> tuple[int, int]:
    """Return the job's world size and highest step. An attempt that has failed to load changes neither."""
    view, failed = job.view, job.stats.failed_attempt
    if view is None or not view.lineage:
        return 0, job.highest_step
    has_failed_to_load = failed is not None and failed[0] == job.token and view.committed is None
    saved_by = job.machine.history.find(view.restored.epoch) if view.restored is not None else None
    if not has_failed_to_load or saved_by is None or job.stats.unrestorable(job.token):
        return view.lineage[0].world, job.highest_step
    previous = job.planner.attempt_timings
    return saved_by.world, max(job.highest_step, previous.latest_step + 1 if previous is not None else 0)


def _restored_step(job: LocalJob) -> int | None:
    restored = job.view.restored if job.view is not None else None
    return None if restored is None or job.stats.unrestorable(job.token) else restored.step


def _apply_summaries(reply: StatusReply, surveys: Mapping[str, NodeLossStatus | None]) -> None:
    """Correct the summaries with the surveys of their jobs, and copy their steps to `reply.jobs`."""
    for job in reply.jobs:
        if (progress := reply.progress.get(job.job)) is None:
            continue
        summary = progress.summary
        if (survey := surveys.get(job.job)) is not None:
            summary = limit_to_surveyed(summary, survey.goes_on)
            reply.progress[job.job] = replace(progress, summary=summary)
        job.committed, job.diverged = summary.committed, [*summary.diverged]


def _stall_ms(job: LocalJob, pacing: PacingStatus | None) -> list[float]:
    # A seal reports the host's time, which does not show how long a device waited.
    device_stall_ms = [rank.held_seconds * 1e3 for rank in pacing.ranks if rank.host_memory] if pacing else []
    return device_stall_ms or list(job.stats.stall_ms)


def _client_statuses(job: LocalJob, lock_holders: Mapping[int, int]) -> list[ClientStatus]:
    """Describe each rank that has a trainer or slots on this node."""
    clients = _current_clients(job)
    ranks_with_slots = {rank for rank, table in job.machine.tables.items() if table.slots}
    statuses: list[ClientStatus] = []
    for rank in sorted(clients.keys() | ranks_with_slots):
        client = clients.get(rank)
        slots = job.machine.describe(rank)
        if client is None:  # the slots predate this daemon; a live trainer reconnects within seconds
            holder = lock_holders.get(rank)
            if holder is not None:
                state = "joining"
            else:
                state = "left" if _is_removed(job, rank) else "dead"
            status = ClientStatus(rank=rank, pid=holder or 0, state=state, slots=slots)
        else:
            has_moved = client.state is ClientState.DEAD and _is_superseded(job, client.token)
            state = "left" if has_moved else client.state.value
            status = ClientStatus(rank, client.pid, state, client.step, slots, client.version)
        status.was_terminated = state == "dead" and rank in job.recorder.record.terminated_ranks
        statuses.append(status)
    return statuses


def _final_save_status(job: LocalJob, pacing: PacingStatus | None) -> FinalSaveStatus | None:
    """Estimate how long the job's final save would take on this node.

    Return None unless the job trains here, has a commit and has a durable tier.
    """
    settings, newest = job.context.settings, job.view and job.view.committed
    trainers = [client for client in job.clients.of_job(job.name) if client.is_training]
    slots = [job.machine.find_slot(client.rank, newest) for client in trainers] if newest else []
    sizes = [slot.shard.image_length for slot in slots if slot is not None and slot.shard is not None]
    if job.context.tier is None or not sizes:
        return None
    measured, ranks = job.durable.meter.rate, pacing.ranks if pacing else []
    rate = min(measured or ASSUMED_SHARD_RATE * sum(sizes) / max(sizes), settings.durable_rate or inf)
    copy_seconds = max((rank.bytes / rank.copy_rate for rank in ranks if rank.copy_rate), default=0.0)
    seconds = final_save_seconds(
        # The host runs ahead of a device, so the copy usually waits for a step that is already queued.
        step_seconds=job.progress.interval_seconds(1) if any(rank.device for rank in ranks) else 0.0,
        commit_seconds=copy_seconds + job.planner.turnaround.commit_seconds,
        node_bytes=sum(sizes),
        disk_rate=rate,
    )
    exit_wait = min(client.exit_wait for client in trainers)
    return FinalSaveStatus(seconds, sum(sizes), rate, measured is not None, exit_wait, job.durable.meter.is_store_busy)


async def _rank_progress(
    context: DaemonContext, jobs: Mapping[str, LocalJob], name: str | None
) -> list[RankProgress] | None:
    """Return the live trainers of the job's current attempt, or None if this node does not know that attempt.

    `baftd run` needs their progress on all nodes to tell a hang from a pause.

    Raises:
        Unreachable: The coordinator does not respond.
    """
    job = jobs.get(name or "")
    if job is None or job.token is None:
        return None
    replies = await SnapshotRequester(context, jobs).collect_states(job.name, job.token)
    return [
        RankProgress(rank.rank, node, rank.finished_step, rank.waiting, rank.silent)
        for node, reply in replies.items()
        for rank in reply.ranks
    ]


async def _notable_ranks(context: DaemonContext, job: LocalJob | None) -> list[RankProgress] | None:
    """Like `_rank_progress`, but return only `RanksSummary.notable`."""
    if job is None or job.token is None:
        return None
    query = RanksQuery(wire_token(job.token), REQUEST_TIMEOUT)
    return (await ask_gatherer(context, job.name, query, RanksSummary)).notable


def _is_removed(job: LocalJob, rank: int) -> bool:
    """Return whether the job no longer expects a trainer for the slots that a rank has on this node."""
    head = job.machine.history.head
    is_beyond_world = head is not None and rank >= head.world  # by resharding to fewer ranks
    layout = job.layouts.get(rank)  # there is none if its shard was only fetched to this node
    has_moved = layout is None or _is_superseded(job, token_from_record(layout["token"]))
    return is_beyond_world or has_moved


def _useful_holders(replicator: Replicator | None, nodes: NodeView, *, parity: bool) -> list[str]:
    """Return the live nodes whose replicas or parity could restore this node's shards."""
    if replicator is None:
        return []
    lost = {lease.info.name for lease in nodes if not lease.alive}
    holders = [node for node in replicator.holders if node not in lost]
    if parity and len(holders) < len(replicator.holders):
        return []  # the remaining parity cannot reconstruct anything
    return holders


def _has_trainers(report: JobReport) -> bool:
    return report.state in (*RUNNING, "starting") and bool(report.present)


def _describe_fenced(job: LocalJob | None) -> str:
    """Describe the trainers that keep running although they are fenced, or return "" if there are none."""
    if job is None or {one.token for one in job.clients.of_job(job.name) if one.is_training} <= {None, job.token}:
        return ""
    return f"the trainers on {job.context.node} are fenced by a restore or a newer run, and save nothing. Restart them."


class StatusReporter:
    """Builds the status of this node and its jobs."""

    def __init__(
        self,
        context: DaemonContext,
        jobs: Mapping[str, LocalJob],
        replicators: Mapping[str, Replicator],
        restorer: Restorer,
        activity: ActivityTracker,
        started: float,
        http_url: str,
    ) -> None:
        self._context = context
        self._jobs = jobs
        self._replicators = replicators
        self._restorer = restorer
        self._activity = activity
        self._started = started
        self._http_url = http_url

    async def status(self, message: StatusRequest) -> StatusReply:
        """Return the status, without what Redis, other nodes and the durable tier fail to supply in time."""
        context = self._context
        reply = await (self._node_status(message.job) if message.local else self._cluster_status(message))
        reply.finished = {
            name: record.step
            for name, record in context.activity.records.items()
            if record.outcome == "finished" and name not in self._jobs and message.job in (None, name)
        }
        if message.ranks and message.local and context.coordinator.is_multi_node:
            reply.ranks = await _notable_ranks(context, self._jobs.get(message.job or ""))
        elif message.ranks:
            reply.ranks = await _rank_progress(context, self._jobs, message.job)
        if message.look:
            reply.settings = {name: context.settings.shown(name)[:4000] for name in SETTINGS}
        return reply

    def _shown(self, only: str | None) -> list[LocalJob]:
        return [job for name, job in sorted(self._jobs.items()) if only in (None, name)]

    async def _node_status(self, only: str | None) -> StatusReply:
        """Describe only this node."""
        here = self._context.node
        await self._activity.memory.refresh()
        reply = self._build_status(self._shown(only), NodeView(), {}, {})
        reports = [report for report in self._activity.reports() if only in (None, report.job)]
        reply.progress = {report.job: summarize_job({here: report}, here, is_complete=False) for report in reports}
        self._add_records(reply, reply.progress)
        _apply_summaries(reply, {})
        return reply

    async def _cluster_status(self, message: StatusRequest) -> StatusReply:
        context = self._context
        loop = context.loop
        peers = self._activity.peers
        deadline = loop.time() + STATUS_TIMEOUT
        nodes = await _until(deadline, self._activity.poll_cluster()) or NodeView()
        deadline = max(deadline, loop.time() + REPORT_TIMEOUT / 2) + round_seconds(len(nodes))
        wants_survey = message.remains or message.look

        self._activity.refresh()
        probes, surveys, *_ = await asyncio.gather(
            probe_nodes(context, nodes if message.look else ()),
            self.survey(self._shown(message.job) if wants_survey else (), nodes, deadline),
            _until(deadline, peers.refresh(wait=deadline - loop.time()) if wants_survey else None),
            self._activity.durable.wait(LOOKUP_WAIT if wants_survey else 0.0),
            self._activity.memory.refresh(),
        )
        # built last: the queries above may be the first to find the coordinator unreachable
        reply = self._build_status(self._shown(message.job), nodes, probes, surveys)
        if nodes and message.remains:
            reply.elsewhere = self._remote_jobs(message.job)
        self._add_progress(reply, message.job)
        _apply_summaries(reply, surveys)
        return reply

    async def survey(
        self, jobs: Sequence[LocalJob], nodes: NodeView, deadline: float
    ) -> dict[str, NodeLossStatus | None]:
        """Return each job's `recoverable_state`, or None if that is unknown at the loop time `deadline`."""
        surveys = [_until(deadline, recoverable_state(self._context, self._restorer, job, nodes)) for job in jobs]
        return {job.name: found for job, found in zip(jobs, await asyncio.gather(*surveys), strict=True)}

    def local_status(self, surveys: Mapping[str, NodeLossStatus | None] | None = None) -> StatusReply:
        """Return the status from what is already known and from earlier `surveys`, without waiting for anything."""
        surveys = surveys or {}
        reply = self._build_status(self._shown(None), self._activity.nodes, {}, surveys)
        self._add_progress(reply, None)
        _apply_summaries(reply, surveys)
        return reply

    def node_report(self) -> NodeStatusReply:
        """Return what other nodes show of this one."""
        return NodeStatusReply(faults=self._context.faults.current(), jobs=self._activity.reports())

    def _summarize(self, reports: Mapping[str, Mapping[str, JobReport]], only: str | None) -> dict[str, JobProgress]:
        """Combine the nodes' reports with what `baftd run` has recorded. An old run is included only by its name."""
        (runs, stale), found = self._activity.runs(), {}
        is_complete, leases = self._activity.peers.is_complete, self._activity.nodes
        unresponsive = self._activity.peers.unresponsive()
        summarize = partial(
            summarize_job, node=self._context.node, is_complete=is_complete, leases=leases, unresponsive=unresponsive
        )
        for name in sorted({*reports, *runs.rosters, *runs.accounts}):
            roster, account, by_node = runs.rosters.get(name), runs.accounts.get(name), reports.get(name, {})
            one = summarize(by_node, roster=roster, now=time.time())
            if one.state == "finished" and has_moved_on(account, name):
                account = None
            if account is not None and (roster is None or roster.phase == "over"):
                is_alive = any(report.is_supervised for report in by_node.values())
                is_supervised = is_alive if is_alive or (is_complete and stale is None) else None
                one = with_account(replace(one, stale_seconds=stale), account, time.time(), is_supervised=is_supervised)
            elif roster is not None:
                one = with_roster(replace(one, stale_seconds=stale), roster, runs.now)
            one = with_last_commit(one, self._activity.last_commits.get(name, 0))
            is_recent = one.account and any(runs.now - entry.at < RETENTION for entry in one.account.entries)
            if is_recent or not one.outcome or name in (only, *reports, *self._activity.rosters.rosters):
                found[name] = one
        return found

    def _add_progress(self, reply: StatusReply, only: str | None) -> None:
        """Add the other nodes' reports: their faults, this node's jobs, and up to `MAX_JOBS` notable others."""
        here = self._context.node
        reports = self._activity.cluster_reports()
        peers = self._activity.peers
        reply.peer_faults = {node: report.faults for node, report in peers.reports().items() if report.faults}
        reply.unresponsive = peers.unresponsive()
        found = self._summarize(reports, only)
        by_job = {name: reports.get(name, {}) for name in found}
        # A commit needs the daemons of all ranks, so it proves that the job does without a node that was down by then.
        ages = {job: min((one.commit_age or inf for one in by_job[job].values()), default=inf) for job in found}
        active = [age for job, age in ages.items() if age < inf and found[job].state in (*RUNNING_STATES, "failed")]
        commit_age = max(active, default=min(ages.values(), default=inf))
        for node in reply.nodes:
            node.retired = not node.alive and node.silent > commit_age + self._context.settings.node_lease
        found = {name: one for name, one in found.items() if only in (None, name)}
        self._add_records(reply, found)
        remote = [name for name in found if here not in by_job[name] and found[name].state in RUNNING_STATES]
        remote += [name for name in found if here not in by_job[name] and found[name].state == "failed"]
        remote += [name for name in found if here not in by_job[name] and found[name].account and name not in remote]
        reply.progress = {name: one for name, one in found.items() if here in by_job[name] or name in remote[:MAX_JOBS]}

    def _add_records(self, reply: StatusReply, found: dict[str, JobProgress]) -> None:
        """Add what only this node's records have to the jobs in `found`, and to `reply.unsaved`."""
        here = self._context.node
        for name, record in self._context.activity.records.items():
            if name in found:
                found[name] = replace(found[name], restarts=record.ledger.restarts)
                if record.unsaved and here in found[name].nodes and record.state == "finished":
                    reply.unsaved[name] = record.unsaved
                elif record.state not in RUNNING_STATES and (fenced := _describe_fenced(self._jobs.get(name))):
                    reply.unsaved[name] = fenced

    def _build_status(
        self,
        shown: Sequence[LocalJob],
        nodes: NodeView,
        probes: Mapping[str, tuple[int | None, str]],
        recoverable: Mapping[str, NodeLossStatus | None],
    ) -> StatusReply:
        context, settings = self._context, self._context.settings
        self._activity.refresh()
        counters = context.counters.as_dict()
        counters["bad_messages"] = sum(context.server.counters.refused.values())
        counters["foreign_peers"] = context.server.counters.refused.get("uid", 0)
        health = context.coordinator.health()
        written, to_write = context.workers.write_progress.totals()
        memory = self._activity.memory.newest
        return StatusReply(
            node=context.node,
            pid=os.getpid(),
            version=__version__,
            uptime=context.clock() - self._started,
            coordinator=context.coordinator.name,
            shm_dir=str(settings.shm_dir),
            shm_dir_id=memory.directory_id,
            available_memory=memory.available_bytes if memory.directory_id else None,
            durable_dir=settings.durable_place,
            rss_bytes=private_rss_bytes(),
            counters=counters,
            jobs=[self._job_status(job, nodes, recoverable.get(job.name)) for job in shown],
            nodes=[
                NodeStatus(
                    name=lease.info.name,
                    alive=lease.alive and not lease.stopped,
                    silent=lease.silent,
                    stopped=lease.stopped,
                    domain=lease.info.domain,
                    version=lease.info.version,
                    bulk=lease.info.bulk,
                    free=probes.get(lease.info.name, (None, ""))[0],
                    problem=probes.get(lease.info.name, (None, ""))[1][:4000],
                )
                for lease in nodes
            ],
            coordinator_away=None if health.reachable else health.away,
            coordinator_why=health.why[:4000],
            waiting=health.waiting,
            disagreement=describe_settings_mismatch(context.node, nodes)[:4000],
            ending=format_pending(self._jobs.values())[:4000] if self._context.is_shutting_down else "",
            ending_done=written,
            ending_total=to_write,
            incompatible=[text[:4000] for text in list_mismatches(context, nodes)],
            http_url=self._http_url,
            faults=context.faults.current(),
        )

    def _remote_jobs(self, only: str | None) -> dict[str, list[str]]:
        """Return the nodes of each job that trains on other nodes only. Call this after those have reported."""
        training = {
            name: sorted(node for node, report in reports.items() if _has_trainers(report))
            for name, reports in self._activity.cluster_reports().items()
            if only in (None, name) and name not in self._jobs
        }
        return {name: nodes for name, nodes in sorted(training.items()) if nodes}

    def _job_status(self, job: LocalJob, nodes: NodeView, recoverable: NodeLossStatus | None) -> JobStatus:
        """Build the status of one job. `recoverable` is its survey. `_apply_summaries` adds its checkpoints."""
        memory = self._activity.memory.newest.job(job.name)
        world, highest_step = _size_and_step(job)
        pacing = pacing_status(job)
        stall_ms = _stall_ms(job, pacing)
        statuses = _client_statuses(job, memory.lock_holders)
        replicator = self._replicators.get(job.name)
        parity = self._context.settings.redundancy == "parity"
        holders = _useful_holders(replicator, nodes, parity=parity)
        trainers = [client for client in job.clients.of_job(job.name) if client.token == job.token]
        return JobStatus(
            job=job.name,
            epoch=job.machine.history.epoch,
            world=world,
            highest_step=highest_step,
            committed={},
            clients=statuses,
            counters=job.counters.as_dict(),
            last_skip=job.stats.last_skip,
            durable_failure=(job.durable.stall or job.durable.requests.failure)[:4000],
            held_ms_median=statistics.median(stall_ms) if stall_ms else 0.0,
            slot_bytes=memory.slot_bytes,
            restored=_restored_step(job),
            pacing=pacing,
            node_loss=recoverable or node_loss_status(self._context, job, nodes),
            incomplete=incomplete_status(job),
            copies_on=holders,
            parity=parity,
            copies_problem=replicator.problem[:4000] if replicator is not None else "",
            copies_kept=sorted({copy.shard.rank for copy in job.replicas}),
            copies_bytes=job.replicas.nbytes,
            adaptation=recorded_adaptation(job),
            accepted=sorted({name for trainer in trainers for name in trainer.accepted}),
            unrepaired=sorted({name for trainer in trainers for name in trainer.unrepaired}),
            problems=[problem.message for problem in job_problems(job)],
            outcome=job.recorder.outcome or "",
            final_save=_final_save_status(job, pacing),
        )
