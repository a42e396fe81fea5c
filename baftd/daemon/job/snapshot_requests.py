"""Ask a job's trainers, on all nodes, for a snapshot outside the cadence.

Ranks can be a step apart when a request arrives. Each then snapshots every step until one is complete on all ranks.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from dataclasses import dataclass

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.membership import running_nodes
from baftd.checkpoint.model.slot_state import SlotState
from baftd.daemon.job.local_job import LocalJob, finished_step
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import ask_any_delegate, ask_nodes
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.wire.messages import Ack, SnapshotRequest
from baftd.wire.messages.nodes.delegates import SpreadSnapshot
from baftd.wire.messages.nodes.snapshots import (
    NodeSnapshotRequest,
    RankSnapshotState,
    RankStatesReply,
    RankStatesRequest,
)

__all__ = ["SnapshotRequester", "committed_step"]

REQUEST_LIFETIME = 60.0
"""Seconds after which this node forgets a request that was not repeated."""
MAX_SILENCE = 86400.0
"""The silence in seconds that is reported for a trainer without a connection."""


@dataclass(frozen=True)
class _Request:
    token: FencingToken
    step: int
    expires_at: float


class SnapshotRequester:
    """Sends snapshot requests to other daemons, and passes theirs on to the local trainers."""

    def __init__(self, context: DaemonContext, jobs: Mapping[str, LocalJob]) -> None:
        self._context = context
        self._jobs = jobs
        self._requests: weakref.WeakKeyDictionary[LocalJob, _Request] = weakref.WeakKeyDictionary()

    async def broadcast(
        self, name: str, token: FencingToken, step: int, *, active: bool = True
    ) -> dict[str, RankStatesReply]:
        """Request a snapshot of `step` or a later one on all live nodes. Return and raise as `collect_states`."""
        node = self._context.node
        request = NodeSnapshotRequest(node=node, job=name, token=wire_token(token), step=step, active=active)
        return {node: self.handle(request), **await self._ask_others(request)}

    async def collect_states(self, name: str, token: FencingToken) -> dict[str, RankStatesReply]:
        """Return the progress of an attempt's trainers by node. Nodes that do not answer are logged and left out.

        Raises:
            Unreachable: The coordinator does not respond.
        """
        node = self._context.node
        request = RankStatesRequest(node=node, job=name, token=wire_token(token))
        return {node: self.rank_states(request), **await self._ask_others(request)}

    async def _ask_others(self, request: NodeSnapshotRequest | RankStatesRequest) -> dict[str, RankStatesReply]:
        context = self._context
        running = running_nodes(await context.coordinator.nodes())
        peers = [node.name for node in running if node.name != context.node]
        answers = await ask_nodes(context, peers, request, RankStatesReply)
        answers.log_errors(context, request.job)
        return answers.replies

    def request_once(self, job: LocalJob, token: FencingToken, step: int) -> None:
        """Broadcast a request in the background, unless `step` is committed or this node has seen such a request."""
        known = self._active_request(job)
        if step <= committed_step(job) or (known is not None and known.step >= step):
            return
        self._activate(job, token, step)
        if self._context.coordinator.is_multi_node:
            request = SpreadSnapshot(node=self._context.node, job=job.name, token=wire_token(token), step=step)
            sending = ask_any_delegate(self._context, request, Ack)
            self._context.tasks.start(sending, f"snapshot request for {job.name}")

    async def spread(self, request: SpreadSnapshot) -> Ack:
        """Broadcast a request whose sender needs no replies."""
        await self.broadcast(request.job, read_token(request.token), request.step)
        return Ack()

    def handle(self, message: NodeSnapshotRequest) -> RankStatesReply:
        """Pass a request on to the local trainers and report their progress. Ignore other attempts."""
        job, token = self._jobs.get(message.job), read_token(message.token)
        if job is None or job.token != token:
            return RankStatesReply()
        if not message.active:
            self._requests.pop(job, None)
            self._notify_trainers(job, SnapshotRequest(token=message.token, step=message.step, active=False))
        elif message.step > committed_step(job):
            self._activate(job, token, message.step)
        return self._describe_ranks(job, token)

    def rank_states(self, message: RankStatesRequest) -> RankStatesReply:
        """Report the progress of the local trainers. Ignore other attempts."""
        job, token = self._jobs.get(message.job), read_token(message.token)
        if job is None or job.token != token:
            return RankStatesReply()
        return self._describe_ranks(job, token)

    def _describe_ranks(self, job: LocalJob, token: FencingToken) -> RankStatesReply:
        sealed = {rank: max(table.live_steps(token), default=0) for rank, table in job.machine.tables.items()}
        ranks = [
            RankSnapshotState(
                rank=client.rank,
                finished_step=finished_step(job, client),
                sealed_step=sealed.get(client.rank, 0),
                waiting=client.waiting,
                silent=min(MAX_SILENCE, self._context.clock() - self._context.server.last_heard(client.peer)),
            )
            for client in _trainers(job)
        ]
        return RankStatesReply(ranks=ranks, last_skip=job.stats.last_skip[:4000])

    def on_reconnect(self, job: LocalJob, client: Client) -> None:
        """Repeat the active request to a trainer that may have missed it."""
        request = self._active_request(job)
        if request is not None and client.token == request.token:
            self._context.server.send(client.peer, SnapshotRequest(token=wire_token(request.token), step=request.step))

    def on_begin(self, job: LocalJob, client: Client) -> None:
        """Abort the steps that the rank has passed, now that it has begun a later one.

        The coordinator would otherwise learn that only from the rank's seal. A rank that holds such a step in its only
        spare slot would then miss the later step too.
        """
        request = self._active_request(job)
        if request is None or client.token != request.token:
            return
        writer = client.writer
        begun = [
            slot.step
            for slot in job.machine.tables.get(client.rank) or ()
            if slot.state is SlotState.FILLING and slot.writer == writer and slot.step
        ]
        if begun:
            reason = "the rank had passed this step when the snapshot was requested"
            job.apply(job.machine.skip(client.rank, writer, request.token, min(begun) - 1, reason))

    def _active_request(self, job: LocalJob) -> _Request | None:
        request = self._requests.get(job)
        if request is None or request.token != job.token or request.step <= committed_step(job):
            return None
        return request if self._context.clock() < request.expires_at else None

    def _activate(self, job: LocalJob, token: FencingToken, step: int) -> None:
        known = self._active_request(job)
        step = max(step, known.step) if known is not None else step
        self._requests[job] = _Request(token, step, self._context.clock() + REQUEST_LIFETIME)
        if known is None:
            for client in _trainers(job):
                self.on_begin(job, client)
        self._notify_trainers(job, SnapshotRequest(token=wire_token(token), step=step))

    def _notify_trainers(self, job: LocalJob, message: SnapshotRequest) -> None:
        for client in _trainers(job):
            self._context.server.send(client.peer, message)


def _trainers(job: LocalJob) -> list[Client]:
    """Return the live trainers of the job's current attempt that have not finished or left."""
    return [
        client
        for client in job.clients.of_job(job.name)
        if client.alive and client.token is not None and client.token == job.token
        if not client.has_ended
    ]


def committed_step(job: LocalJob) -> int:
    """Return the newest step that is committed in memory, or 0."""
    view = job.view
    return view.committed.step if view is not None and view.committed is not None else 0
