"""Replicate the newest step at once when training ends, because the node may be lost next.

The spacing of rounds then protects nothing. Transfers still yield the CPU to a durable write or a restart.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from typing import Protocol

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.coordination.calls import ReplicateNow
from baftd.daemon.job.durable.write import WritingJob
from baftd.daemon.runtime.clients import ClientState
from baftd.daemon.runtime.context import start_optional_task
from baftd.daemon.runtime.fanout import ask_nodes, sample_peers, until_stalled
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.daemon.slots.replica_store import ReplicaStore
from baftd.errors import BaftError, Degraded
from baftd.wire.messages.nodes.replication import ParticipationReply, ParticipationRequest

MAX_REPLACED_PROGRESS = 0.5
"""A round that has run for more than this fraction of the usual time is finished, since a new one may come too late."""
MAX_REPLACEMENTS = 3
"""Rounds replaced per attempt. A few steps commit after a notice, but rounds must complete even if training goes on."""
SURVIVOR_CHECK_INTERVAL = 1.0
"""Seconds between a stopping daemon's checks that another node will keep the replicas."""
SAMPLED_NODES = 3
"""The nodes besides its replica holders that it asks."""
STALL_TIMEOUT = 15.0
"""Seconds without progress on any node after which it stops waiting. A round never ends while a daemon is down."""


class _ReplicatingJob(WritingJob, Protocol):
    replicas: ReplicaStore


class FinalReplication:
    """Requests the replication of one job's last step, and lets a stopping daemon wait for it."""

    def __init__(self, job: _ReplicatingJob) -> None:
        self._job = job
        self._requested: tuple[str, CheckpointId] | None = None
        """The coordinator instance and the step of the latest request."""
        self._request: asyncio.Task[None] | None = None
        self._replacements: Counter[int] = Counter()
        """The number of replaced rounds by fencing epoch."""

    def advance(self) -> None:
        """Request a replication if one is needed. Call when the view changes, and when training may have ended."""
        job, view = self._job, self._job.machine.last_view
        if view is None or view.token is None or view.committed is None or not job.context.coordinator.is_multi_node:
            return
        newest, running = view.committed, view.replicating
        if newest in (view.peer, running) or newest.epoch != view.token.epoch or not self.is_needed():
            return
        if running is not None:
            progress = job.planner.governor.replication.progress(time.monotonic())
            if self._replacements[newest.epoch] >= MAX_REPLACEMENTS or progress > MAX_REPLACED_PROGRESS:
                return
        if self._requested != (view.store, newest):
            self._requested = (view.store, newest)
            self._replacements[newest.epoch] += running is not None
            call = ReplicateNow(view.token, running.step if running else 0)
            self._request = job.context.tasks.start(self._submit(call, newest), f"final replication of {job.name}")

    def is_needed(self) -> bool:
        """Return True if the attempt is ending in a way that calls for replicas of its last step."""
        job, token = self._job, self._job.machine.token
        clients = [client for client in job.clients.of_job(job.name) if client.token == token]
        return token is not None and job.end_of(token).needs(
            "replicate",
            shutdown=job.context.is_shutting_down and job.machine.participates_in(token),
            drain=job.context.is_ending_for_drain(job.name),
            signal=any(one.terminating for one in clients),
            rank_gone=any(one.state is ClientState.LEFT for one in clients),
        )

    async def _submit(self, call: ReplicateNow, newest: CheckpointId) -> None:
        job, coordinator = self._job, self._job.context.coordinator
        job.log.info("replicating_now", step=newest.step, instead_of=call.instead_of or None)
        try:
            await coordinator.submit(job.name, call)
            job.apply(job.machine.apply_view(await coordinator.view(job.name)))
        except BaftError as error:  # The coordinator also ends the spacing by itself once commits have stopped.
            job.log.info("replication_not_expedited", step=newest.step, why=error.message)

    async def wait(self, token: FencingToken) -> None:
        """Wait until the last step of the attempt `token` is on other nodes, or cannot get there.

        A restart ends the round and fetches this node's shards itself, so the wait then continues until it has loaded.
        """
        job = self._job
        stalled = start_optional_task(until_stalled(job.context, job.name, STALL_TIMEOUT, ("replication", "transfer")))
        try:
            while self._is_pending(token) and await self._has_survivor(token):
                if stalled.done():
                    raise Degraded(f"no node has made progress for {STALL_TIMEOUT:g} s.")
                await job.wait_until(lambda: not self._is_pending(token), SURVIVOR_CHECK_INTERVAL)
        except BaftError as error:
            job.log.warning("last_step_not_replicated", why=error.message)
        finally:
            stalled.cancel()

    def _is_pending(self, token: FencingToken) -> bool:
        job, view = self._job, self._job.machine.last_view
        if view is None or job.closed or job.end_of(job.machine.token).has_lost_node:
            return False
        if not job.context.coordinator.health().serves(job.name):
            return False
        if view.token != token:
            return view.committed is None and view.restored not in (None, view.peer)
        self.advance()
        if view.replicating is not None or (self._request is not None and not self._request.done()):
            return True
        return job.machine.is_planning_restore and view.committed != view.peer

    async def _has_survivor(self, token: FencingToken) -> bool:
        """Return True if another node of the job keeps running.

        Only this node's holders and a few others are asked. If all of them stop, so does most of the job, and this
        node's replicas would be lost anyway.
        """
        job, context = self._job, self._job.context

        def survives(reply: ParticipationReply) -> bool:
            has_restarted = job.machine.token != token
            return not reply.stopping and (reply.takes_part or has_restarted)

        placement = job.replicas.placement
        holders = (node for report in placement.reports.values() for node in report.holders)
        sample = await sample_peers(context, job.name, SAMPLED_NODES)
        view = await context.coordinator.nodes()
        leases = (view.get(node) for node in (*holders, *placement.planned, *sample) if node != context.node)
        nodes = [lease.info.name for lease in leases if lease is not None and lease.alive]
        request = ParticipationRequest(node=context.node, job=job.name, token=wire_token(token))
        answers = await ask_nodes(context, nodes, request, ParticipationReply, until_any=survives)
        return any(map(survives, answers.replies.values()))
