"""This node's part in the rendezvous of an attempt, from the ranks' `Resume` to the reply that lets them train.

The daemon represents the ranks of its node. It reports their state to the rendezvous leader
(`baftd.daemon.recovery.leader`) and relays the leader's replies.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Literal

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.recovery.planner import format_ranks
from baftd.daemon.durable.crash_flush import flush_before_eviction
from baftd.daemon.handlers.resume_shards import ResumeShards, waiting_ranks
from baftd.daemon.handlers.snapshot import SnapshotHandler
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.rendezvous import NODE_TIMEOUT, cutoff_error
from baftd.daemon.recovery.rollback import find_undone_rollback, record_own_checkpoints
from baftd.daemon.recovery.witnesses import FaultFinder, testify
from baftd.daemon.runtime.clients import Client, ClientState
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.fanout import ask_node
from baftd.daemon.runtime.loop_stalls import StallMeter
from baftd.daemon.runtime.notices import leave_notice
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import BaftError, Fenced, TryAgain, Unreachable, UsageError
from baftd.supervision.cutoff import stalling_fault
from baftd.supervision.model.incident import Cutoff
from baftd.wire.cluster_timing import admission_seconds
from baftd.wire.codec import error_reply, reply_error
from baftd.wire.messages import (
    Ack,
    Restored,
    Resume,
    ResumeProgress,
)
from baftd.wire.messages.nodes.rendezvous import (
    RankPresence,
    ReachProbe,
    ReachReply,
    RendezvousReply,
    RendezvousRequest,
)

__all__ = ["RendezvousClient"]

LEADER_TIMEOUT = 15.0
"""Seconds to wait for the leader, which delays its replies by a few seconds."""


@dataclass
class _LocalAttempt:
    """This node's state in the rendezvous of one attempt."""

    attempt_id: str
    changed: asyncio.Event
    last_phase: Literal["", "waiting", "ready", "trains", "failed"] = ""
    """The phase that the leader last reported."""
    replaced_leader: bool = False
    """Whether this node has asked to replace an unreachable leader."""
    lost: bool = False
    all_arrived: bool = False
    """Whether a leader has reported that all ranks have arrived."""
    error: BaftError | None = None
    """The error that stops this node's ranks, if any."""
    cutoff: Cutoff | None = None
    """Its cause, if that is this daemon's own stalling."""
    unanswered_since: tuple[str, float] | None = None
    """The leader that has not answered the latest reports, and when the first of them failed."""
    passed_lead: bool = False
    """Whether this node has had a third member replace such a leader."""
    stalls: StallMeter = field(default_factory=StallMeter)


class RendezvousClient:
    """Handles `Resume` and `Restored` for all jobs."""

    def __init__(self, context: DaemonContext, snapshots: SnapshotHandler, shards: ResumeShards) -> None:
        self._context = context
        self._snapshots = snapshots
        self._shards = shards
        self._attempts: dict[tuple[str, str], _LocalAttempt] = {}
        """Keyed by (job, attempt ID)."""

    def resume(self, job: LocalJob, client: Client, message: Resume) -> None:
        """Handle a rank's request for the checkpoint to resume from."""
        job.clients.check_alive(client)  # it holds its lock by now, so even an immediate exit is then noticed
        client.resume.resume_id = message.id
        if client.resume.has_plan and self._shards.can_read(job, client):
            self._shards.send_plan(job, client)  # the request was repeated after a reconnect
            return
        if client.token is not None:
            raise UsageError(f"{client} of job {job.name} is already training and cannot resume.")
        client.state, client.resume.requested_at, client.resume.failed = (
            ClientState.JOINING,
            self._context.clock(),
            False,
        )
        client.resume.options = (message.fresh, message.takeover, message.reshard)
        client.resume.launch = message.launch
        self.update(job, client.attempt_id)

    def update(self, job: LocalJob, attempt_id: str) -> None:
        """Join the rendezvous of an attempt, or trigger a new report of this node's ranks."""
        attempt = self._attempts.get((job.name, attempt_id))
        if attempt is None:
            attempt = self._attempts[job.name, attempt_id] = _LocalAttempt(attempt_id, asyncio.Event())
            self._context.tasks.start(self._run_rendezvous(job, attempt), f"rendezvous of {job.name} on this node")
        attempt.changed.set()

    async def _run_rendezvous(self, job: LocalJob, attempt: _LocalAttempt) -> None:
        """Report to the leader and relay its replies to the ranks, until the attempt trains or fails."""
        unreachable_since: float | None = None
        try:
            await self._wait_for_final_writes(job, attempt)
            while not job.closed:
                attempt.changed.clear()
                members = job.clients.of_attempt(job.name, attempt.attempt_id)
                if attempt.error is None and not any(client.alive for client in members):
                    return  # all ranks exited before asking to resume
                self._yield_to_spare(job, attempt)
                try:
                    phase = await self._report_to_leader(job, attempt, members)
                except (Unreachable, TryAgain) as error:
                    if (cutoff := await self._find_cutoff(job, attempt)) is not None:
                        self._fail(job, attempt, cutoff_error(job.name, cutoff), cutoff)
                        return
                    now = self._context.clock()
                    if unreachable_since is None:
                        unreachable_since = now
                        job.log.warning("leader_not_reached", why=str(error), note="this node's ranks keep waiting")
                    waited, limit = now - unreachable_since, self._context.settings.rendezvous_timeout
                    if waited > limit:
                        self._fail(job, attempt, error)
                        return
                    self._send_waiting(
                        job, attempt, RendezvousReply(phase="waiting", text=str(error), waited=waited, deadline=limit)
                    )
                    await asyncio.sleep(1.0)
                    continue
                except BaftError as error:
                    self._fail(job, attempt, error)
                    return
                unreachable_since = None
                if phase is not None and self._handle_phase(job, attempt, phase):
                    return
        finally:
            attempt.stalls.close()
            self._attempts.pop((job.name, attempt.attempt_id), None)

    async def _wait_for_final_writes(self, job: LocalJob, attempt: _LocalAttempt) -> None:
        """Keep the epoch from opening until the previous attempt's last step is durable, or its time is up."""
        context, began = self._context, self._context.clock()
        limit = max(job.durable.final_writes.values(), default=began) - began

        def has_moved() -> bool:
            """Return whether the write is for a preempted node, whose shards other nodes have by now."""
            roster, view = context.roster(job.name), job.view
            is_replicated = view and view.peer and view.peer == view.committed and not view.left_out
            return bool(roster and roster.plan == "left" and is_replicated)

        while (writes := set(job.durable.final_writes)) and not has_moved():
            if not (await asyncio.wait(writes, timeout=1.0))[1]:
                return
            text, waited = "the last step of the previous attempt is being made durable", context.clock() - began
            self._send_waiting(job, attempt, RendezvousReply(phase="waiting", text=text, waited=waited, deadline=limit))

    async def _report_to_leader(
        self, job: LocalJob, attempt: _LocalAttempt, members: list[Client]
    ) -> RendezvousReply | None:
        """Send one report and return the leader's reply, or None if the report must be repeated."""
        context = self._context
        unanswered, attempt.unanswered_since = attempt.unanswered_since, None
        leader = await context.coordinator.lead(job.name)
        roster = context.roster(job.name)
        if roster is not None and context.node in roster.members and leader not in roster.members:
            leader = await context.coordinator.lead(job.name, unreachable=leader)  # It may be switched off at any time.
        context.leaders[job.name] = leader
        report = RendezvousRequest(
            node=context.node,
            job=job.name,
            incarnation=attempt.attempt_id,
            world=members[0].world if members else 1,
            ranks=[_rank_state(client) for client in members if client.alive],
            failed=error_reply(attempt.error) if attempt.error is not None else None,
            cutoff=attempt.cutoff,
            lost=attempt.lost,
            known=attempt.last_phase,
            complete=attempt.all_arrived,
        )
        timeout = LEADER_TIMEOUT + admission_seconds(report.world)  # The job has at most one node per rank.
        request = start_optional_task(ask_node(context, leader, report, RendezvousReply, timeout))
        changed = asyncio.ensure_future(attempt.changed.wait())
        try:
            await asyncio.wait({request, changed}, return_when=asyncio.FIRST_COMPLETED)
            if request.done():
                return request.result()
            attempt.unanswered_since = unanswered
            return None
        except Unreachable:
            is_same_leader = unanswered is not None and unanswered[0] == leader
            attempt.unanswered_since = unanswered if is_same_leader else (leader, context.clock())
            # The leader of an earlier attempt may be gone. Replace it at most once, and only before it has any state to
            # lose, so that two nodes that cannot reach each other do not take turns.
            if attempt.last_phase or attempt.replaced_leader or any(client.resume.has_plan for client in members):
                raise
            attempt.replaced_leader = True
            await context.coordinator.lead(job.name, unreachable=leader)
            return None
        finally:
            changed.cancel()
            request.cancel()

    def _yield_to_spare(self, job: LocalJob, attempt: _LocalAttempt) -> None:
        """Fail the attempt if this daemon keeps stalling and a spare is waiting. A restore would crawl."""
        if attempt.error is not None or not attempt.stalls.is_chronic:
            return
        roster = self._context.roster(job.name)
        if roster is not None and len(roster.usable()) > len(roster.members):
            finder = FaultFinder(self._context, job.name, attempt.attempt_id)
            attempt.cutoff = finder.record(stalling_fault(self._context.node))
            attempt.error = cutoff_error(job.name, attempt.cutoff)

    async def _find_cutoff(self, job: LocalJob, attempt: _LocalAttempt) -> Cutoff | None:
        """Return why the attempt must fail, if a leader that is running has not answered for too long."""
        context = self._context
        if attempt.unanswered_since is None:
            return None
        leader, since = attempt.unanswered_since
        roster = context.roster(job.name)
        members = {leader, *(roster.members if roster is not None else ())}
        world = max((client.world for client in job.clients.of_attempt(job.name, attempt.attempt_id)), default=1)
        if leader == context.node or context.clock() - since < NODE_TIMEOUT + admission_seconds(world):
            return None

        finder = FaultFinder(context, job.name, attempt.attempt_id)
        if (fault := await finder.locate([leader], members)) is None:
            return None
        if not attempt.passed_lead and await finder.pass_lead(leader, fault):
            attempt.passed_lead = True
            return None
        cutoff = finder.record(fault)
        await leave_notice(context, job.name, cutoff)  # Otherwise the leader waits until its own time is up.
        return cutoff

    async def on_probe(self, probe: ReachProbe) -> ReachReply:
        """Answer a node that is looking for the cause of a failed connection."""
        reached = await testify(self._context, probe)
        attempt = self._attempts.get((probe.job, probe.incarnation))
        if attempt is None:
            return ReachReply(reached=reached)
        return ReachReply(has_ranks=True, stalled=attempt.stalls.longest, reached=reached)

    def _handle_phase(self, job: LocalJob, attempt: _LocalAttempt, phase: RendezvousReply) -> bool:
        """Act on the leader's reply. Return True if the rendezvous is over."""
        attempt.last_phase = phase.phase
        attempt.all_arrived = attempt.all_arrived or not phase.missing
        if phase.error is not None:
            self._fail(job, attempt, reply_error(phase.error), phase.cutoff)
            return True
        if phase.phase == "trains":
            self._release_ranks(job, attempt)
            return True
        if phase.phase == "waiting":
            self._send_waiting(job, attempt, phase)
            return False
        self._send_waiting(
            job, attempt, RendezvousReply(phase="waiting", text="other ranks are loading"), loaded_only=True
        )
        waiting = waiting_ranks(job, attempt.attempt_id)
        attempt.lost = not all(self._shards.can_read(job, client) for client in waiting)
        if not attempt.lost:
            for client in waiting:
                self._shards.send_plan(job, client)
        return False

    def _send_waiting(
        self, job: LocalJob, attempt: _LocalAttempt, phase: RendezvousReply, *, loaded_only: bool = False
    ) -> None:
        """Send the rendezvous progress to the ranks that wait for their plan or for the other ranks to load."""
        for client in job.clients.of_attempt(job.name, attempt.attempt_id):
            request_id = client.resume.restored_id or (None if loaded_only else client.resume.resume_id)
            if request_id is not None and client.alive:
                progress = ResumeProgress(
                    id=request_id,
                    phase=phase.text,
                    missing=phase.missing,
                    waited=phase.waited,
                    deadline=phase.deadline,
                )
                self._context.server.send(client.peer, progress)

    def _fail(self, job: LocalJob, attempt: _LocalAttempt, error: BaftError, cutoff: Cutoff | None = None) -> None:
        """Report the failure of an attempt to all its ranks on this node, and its `cutoff` to `baftd run`."""
        if cutoff is not None:
            self._context.incidents.post_cutoff(job.name, cutoff)
            self._context.tasks.start(flush_before_eviction(job), f"crash flush of {job.name}")
        job.log.warning("start_failed", why=str(error), code=error.code)
        job.stats.failed_attempt = (job.token, error)
        if job.token is not None and job.token.incarnation == attempt.attempt_id:
            self._shards.close_partial_shards(job)
        for client in job.clients.of_attempt(job.name, attempt.attempt_id):
            client.resume.failed = client.state in (ClientState.JOINING, ClientState.RESTORING, ClientState.LEFT)
            pending = (client.resume.resume_id, client.resume.restored_id)
            client.resume.resume_id = client.resume.restored_id = None
            for request_id in pending:
                if request_id is not None and client.alive:
                    self._context.server.send(client.peer, error_reply(error, id=request_id))

    async def restored(self, job: LocalJob, client: Client, message: Restored) -> None:
        """Handle a rank's report that it loaded its checkpoint or failed to."""
        token = self._snapshots.authorize(job, client, message.token, message.rank)
        client.resume.restored_id = message.id
        if not message.keep_open:
            self._shards.stop_reading(job, client)
        if message.ok and (refusal := find_undone_rollback(job, message)):
            self._abort(job, client.attempt_id, refusal)
        elif message.ok:
            job.apply(job.machine.restored(client.rank, token))
            client.resume.loaded, client.resume.initial_step = True, message.initial_step
            client.resume.own_step = message.own_step
            client.resume.choice = message.choice
            client.step = max(client.step, message.initial_step)
            self.update(job, client.attempt_id)
        else:
            await self._on_load_failure(job, client, token, message.reason)

    def mark_loaded(self, job: LocalJob, client: Client) -> None:
        """Mark a rank as loaded because it has registered or trained, even if its `Restored` message was lost."""
        if not client.resume.loaded:
            client.resume.loaded = True
            if (job.name, client.attempt_id) in self._attempts:
                self.update(job, client.attempt_id)

    def _release_ranks(self, job: LocalJob, attempt: _LocalAttempt) -> None:
        token = job.token
        if token is None or token.incarnation != attempt.attempt_id:
            self._fail(job, attempt, Fenced(f"job {job.name}: another run has taken over."))
            return
        job.ends = {token: job.end}
        job.end.lost_rank = job.end.failure = None  # any rank that died while loading has been replaced
        for client in job.clients.of_attempt(job.name, attempt.attempt_id):
            client.token, client.state, client.resume.loaded = token, ClientState.TRAINING, True
            request_id, client.resume.restored_id = client.resume.restored_id, None
            if request_id is not None:
                # Send the schedule before the first step boundary, so that all ranks agree on whether to snapshot it.
                self._context.server.send(client.peer, self._snapshots.cadence(job, wire_token(token)))
                self._context.server.send(client.peer, Ack(id=request_id))
        record_own_checkpoints(job)
        job.remove_stale_ranks()  # an earlier attempt with more ranks may have left locks and control pages
        loaded = self._shards.result(job)
        job.log.info("restored", epoch=token.epoch, step=loaded.plan.step if loaded else None)
        members = [
            client for client in job.clients.of_attempt(job.name, attempt.attempt_id) if client.resume.requested_at
        ]
        if loaded is not None and members:  # otherwise the attempt resumed under the previous daemon
            seconds = self._context.clock() - min(client.resume.requested_at for client in members)
            step = members[0].resume.initial_step or loaded.plan.step
            job.recorder.on_resume(step, [loaded.tier(client.rank) for client in members], seconds)

    async def _on_load_failure(self, job: LocalJob, client: Client, token: FencingToken, reason: str) -> None:
        """Abort the attempt because one rank failed to load. Reverify its shards, and quarantine only corrupt ones."""
        error = BaftError(
            f"job {job.name}: rank {client.rank} (pid {client.pid} on node {self._context.node}) could not load its "
            f"checkpoint: {reason}",
        )
        damaged = await self._shards.quarantine_damaged(job, client.rank, token)
        if damaged:
            error.hint = (
                f"The data of {format_ranks(damaged)} was corrupt; the next run uses another copy or an older step."
            )
        job.log.error("load_failed", rank=client.rank, damaged=damaged, why=reason)
        self._abort(job, client.attempt_id, error)

    def _abort(self, job: LocalJob, attempt_id: str, error: BaftError) -> None:
        """Fail the attempt on all nodes because this node's ranks cannot continue."""
        self.update(job, attempt_id)
        attempt = self._attempts[job.name, attempt_id]
        attempt.error = attempt.error or error

    def on_rank_death(self, job: LocalJob, client: Client) -> None:
        """Handle a trainer's death during a rendezvous, aborting the attempt if other ranks wait for it."""
        self._shards.stop_reading(job, client)
        attempt = self._attempts.get((job.name, client.attempt_id))
        if attempt is None:
            return
        if client.resume.resume_id is not None or client.resume.has_plan:
            what = "the ranks were loading" if client.resume.has_plan else "the ranks were gathering to resume"
            who = f"rank {client.rank} (pid {client.pid} on node {self._context.node})"
            error = TryAgain(
                f"job {job.name}: {who} died while {what}.",
                hint="Restart the job. That rank's output shows why it died.",
            )
            self._abort(job, client.attempt_id, error)
        else:
            attempt.changed.set()

    def close(self, job: LocalJob) -> None:
        """Wake the job's rendezvous tasks, so that they end."""
        for (name, _), attempt in self._attempts.items():
            if name == job.name:
                attempt.changed.set()


def _rank_state(client: Client) -> RankPresence:
    state: Literal["here", "resumes", "loads", "loaded"] = "here"
    if client.resume.resume_id is not None:
        state = "resumes"
    elif client.resume.loaded:
        state = "loaded"
    elif client.resume.has_plan or client.token is not None:
        state = "loads"
    fresh, takeover, reshard = client.resume.options
    return RankPresence(
        rank=client.rank,
        pid=client.pid,
        state=state,
        fresh=fresh,
        takeover=takeover,
        reshard=reshard,
        launch=client.resume.launch,
        initial_step=client.resume.initial_step,
        choice=client.resume.choice,
    )
