"""Replication of this node's shards to other nodes, for the step that the coordinator selects."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from functools import partial
from math import inf
from typing import overload

import msgpack
from msgspec.structs import replace as replace_fields

from baftd.checkpoint.health.node_loss import MEMORY_FAILURE
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.records import replicated_record
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy.holder_search import Exposure, HolderRequest, HolderSearch, SlowHolder
from baftd.checkpoint.redundancy.job_placement import is_outside, sketch_stride
from baftd.checkpoint.redundancy.placement import HolderChoice, PlacementCandidate
from baftd.checkpoint.redundancy.transfer_pace import Transfer, TransferPace
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.bypass import Bypass, LinkFailure
from baftd.daemon.replication.census import COMPARED_NODES, MEMBERSHIP_TTL, REQUEST_TIMEOUT, describe_unresponsive
from baftd.daemon.replication.good_replicas import is_doubtful, wait_for_next_update, wait_until_replaceable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import ask_delegates, ask_node, ask_nodes, find_delegates
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.daemon.slots.replica_store import MAX_AUX_BYTES
from baftd.errors import BaftError, Degraded, NoRoom, ProtocolError, TryAgain, Unreachable
from baftd.text.display import format_bytes
from baftd.wire.messages.job_reports import PlacementReport
from baftd.wire.messages.nodes.delegates import PlacementReply, PlacementRequest
from baftd.wire.messages.nodes.replication import (
    EncodeParityRequest,
    ReplicaProbeReply,
    ReplicaProbeRequest,
    ReplicateReply,
    ReplicateRequest,
)
from baftd.wire.messages.nodes.transfer import RebuildOffer, RebuildRequest

__all__ = ["Replicator", "poll_until_done", "replication_request"]

STALL_TIMEOUT = 15.0
"""Seconds without progress after which a peer is considered stalled."""
MIN_BACKOFF, MAX_BACKOFF = 1.0, 600.0
"""Bounds in seconds of the backoff after a failed replication of auxiliary state."""
PLACEMENT_TIMEOUT = 3 * REQUEST_TIMEOUT
"""Seconds for a delegate to take a census and reply."""
MAX_MEMORY_BACKOFF = 60.0
"""The most seconds between rounds while replicas do not fit."""

OnProgress = Callable[[ReplicateReply], Awaitable[None]]
"""Gets the progress of an unfinished request, and may raise to end it."""


class Replicator:
    """Replicates the shards of one job on this node."""

    def __init__(self, context: DaemonContext, job: LocalJob) -> None:
        self._context = context
        self._job = job
        self._task: asyncio.Task[None] | None = None
        self._assignment = PlacementReply(ring_id=0, valid_for=0.0)
        """Where the shards of the attempt `_assigned_token` belong."""
        self._assigned_token: FencingToken | None = None
        self._assigned_at = -inf
        self._expires_at = -inf
        self._has_failed = False
        """Whether the assignment has turned out to be unusable."""
        self.holders: tuple[str, ...] = ()
        """The nodes that hold the newest replicas. They are tried first."""
        self._placed: ReplicatedCheckpoint | None = None
        """The checkpoint that `holders` have."""
        self.problem = ""
        """Why there are fewer replicas than configured; empty if there are enough."""
        self._bytes_sent = 0
        """Bytes that the holders have stored so far for the current step, whether transferred or reused."""
        self._backoff = 0.0
        """The current backoff, in seconds."""
        self._peers: dict[str, PlacementCandidate] = {}
        """The nodes that the assignment names."""
        self._exposure = Exposure()
        self._bypass = Bypass(job, None)
        self._had_left_out = False
        """Whether the round before the last one has left out any node."""
        self._awaits_slow_holders = False

    def start(self, order: StartReplication) -> None:
        """Cancel the running replication and start the one that `command` asks for."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        self._job.replicas.placement.sending_since = None if order.checkpoint is None else self._context.clock()
        if order.checkpoint is not None:
            work = self._replicate(order.checkpoint, order)
            self._task = self._context.tasks.start(work, f"copies of {self._job.name}")

    def close(self) -> None:
        """Cancel the running replication."""
        if self._task is not None:
            self._task.cancel()

    async def _replicate(self, checkpoint: CheckpointId, command: StartReplication) -> None:
        job, shards = self._job, command.shards
        self._bytes_sent = 0
        # If the last round failed elsewhere, these holders were perhaps another node's only choice.
        has_failed = command.last_replicated is None or command.last_replicated != self._placed
        has_left_out = job.view is not None and bool(job.view.left_out)
        has_node_returned = self._had_left_out and not has_left_out
        self._had_left_out = has_left_out
        if has_failed or has_node_returned:
            self.holders = ()
            self._expires_at = min(self._expires_at, self._assigned_at + MEMBERSHIP_TTL)
        try:
            self.holders, problem = await self._replace_replicas(checkpoint, command)
        except Exception as error:  # report every error: all nodes wait until this one succeeds or aborts the step
            self._report_failure(checkpoint, command, error)
            if not isinstance(error, BaftError | OSError):
                raise
            return
        self._backoff = 0.0
        self._placed = ReplicatedCheckpoint(checkpoint, command.token.epoch)
        job.replicas.placement.sending_since = None
        if command.token == job.token and self.holders:
            self._record_placement(checkpoint, command)
        if problem != self.problem:
            job.log.info("copies", step=checkpoint.step, on=self.holders, missing=problem or None)
            self.problem = problem
        location = {"nodes": list(self.holders), "light": self._bytes_sent <= MAX_AUX_BYTES * len(shards)}
        if not self.holders:
            location["left_out"] = problem
        location |= job.planner.replication_schedule()
        for shard in shards:
            job.apply(job.machine.copied(shard.rank, checkpoint, location))

    async def _replace_replicas(
        self, checkpoint: CheckpointId, command: StartReplication
    ) -> tuple[tuple[str, ...], str]:
        """Return as `_place_or_bypass`, once the previous replicas may be freed."""
        if was_doubtful := is_doubtful(self._job, checkpoint):
            await wait_until_replaceable(self._job, checkpoint)
        placed = await self._place_or_bypass(checkpoint, command)
        await wait_for_next_update(self._job, checkpoint)
        if not was_doubtful and is_doubtful(self._job, checkpoint):
            await wait_until_replaceable(self._job, checkpoint)
        return placed

    async def _place_or_bypass(
        self, checkpoint: CheckpointId, command: StartReplication
    ) -> tuple[tuple[str, ...], str]:
        """Return as `_place_replicas`, or no holders and the reason if the round is to complete without this node."""
        if self._bypass.token != command.token:
            has_other_nodes = len(command.shards) < self._world(command)
            expects_replicas = has_other_nodes and self._context.settings.redundancy != "none"
            self._bypass = Bypass(self._job, command.token, expects_replicas=expects_replicas)
        bypass = self._bypass
        self._awaits_slow_holders = False
        while await self._begin_try(checkpoint, command):
            try:
                placed = await self._place_replicas(command)
            except BaftError as error:
                if await bypass.on_failure(checkpoint, error):
                    await self._leave_round(command, error)
                    break
                if not (isinstance(error, LinkFailure) and error.is_slow):
                    raise
                self._awaits_slow_holders = True  # Slow replicas are better than none.
            else:
                bypass.on_placed(checkpoint)
                return placed
        await bypass.wait_until_covered(checkpoint)
        return (), f"node {self._context.node} is left out of replication: {bypass.reason}"

    async def _begin_try(self, checkpoint: CheckpointId, command: StartReplication) -> bool:
        """Return True if this node tries to place its shards in this round."""
        return self._bypass.begin_try(checkpoint)

    async def _leave_round(self, command: StartReplication, error: BaftError) -> None:
        """Let the other nodes continue without this one, or raise if they need a new round for that."""

    def _report_failure(self, checkpoint: CheckpointId, command: StartReplication, error: Exception) -> None:
        """Abort the round on all nodes."""
        job, replicates = self._job, self._context.settings.redundancy != "none"
        reason = error.message if isinstance(error, BaftError) else str(error)
        pause = self._retry_delay()
        if not isinstance(error, NoRoom):
            if not self.problem:
                log = job.log.warning if replicates else job.log.debug
                log("no_copies", step=checkpoint.step, why=str(error))
        elif replicates and checkpoint.epoch == command.token.epoch:  # A resume step competes with leftovers.
            reason = MEMORY_FAILURE + reason
            pause = min(MEMBERSHIP_TTL * job.replicas.placement.failed_rounds, MAX_MEMORY_BACKOFF)
        self.problem = str(error)
        self.holders = ()
        job.apply(job.machine.copy_failed(command.shards[0].rank, checkpoint, reason[:4000], pause))

    def _record_placement(self, checkpoint: CheckpointId, command: StartReplication) -> None:
        """Publish the holders, warn if they do not cover this node's domain, and keep a bypassed twin up to date."""
        job, settings, placement = self._job, self._context.settings, self._job.replicas.placement
        is_parity, problem = settings.redundancy == "parity", ""
        is_covered = (all if is_parity else any)(map(self._is_outside, self.holders))
        if not is_covered and settings.redundancy != "none" and self._assignment.has_node_outside:
            problem = self._explain_exposure()[:3000]
        report = PlacementReport(domain=settings.domain, holders=list(self.holders), parity=is_parity, problem=problem)
        last = command.last_replicated.checkpoint if command.last_replicated is not None else None
        placement.reports = {key: one for key, one in placement.reports.items() if key == last} | {checkpoint: report}
        if checkpoint.epoch == command.token.epoch:
            if problem and not placement.problem:
                job.log.warning("domain_not_covered", domain=settings.domain, why=problem)
                warning = f"losing domain {settings.domain} would lose the checkpoints in memory: {problem}"
                placement.warnings["host_domain"] = warning
            placement.problem = problem
        bypassed = placement.bypasses_twin
        sends_tensors = any(self._peers[node].overlap < 64 for node in self.holders)
        placement.bypasses_twin = settings.redundancy == "auto" and self._assignment.has_twin_inside and sends_tensors
        if placement.bypasses_twin and not bypassed:
            job.apply(job.machine.set_aux_interval(1))

    def _explain_exposure(self) -> str:
        """Return why the holders do not cover the loss of this node's domain, and the next step."""
        if isinstance(self._exposure.refusal, NoRoom):
            return f"{self._exposure.refusal.message} Free memory there or raise `memory_limit`."
        if self._exposure.refusal is not None:
            return f"{self._exposure.refusal.message} Run `baftd doctor`."
        return {
            "replicas": 'no node of another domain holds the same tensors. Set redundancy = "auto".',
            "parity": 'parity cannot cover a domain with more than half of the nodes. Set redundancy = "auto".',
        }.get(self._context.settings.redundancy, "no node of another domain responds. Run `baftd doctor`.")

    def _is_outside(self, node: str) -> bool:
        return is_outside(self._context.settings.domain, self._peers[node])

    def _retry_delay(self) -> float:
        """Return the seconds to wait after a failure. After the first failure, the next step is tried immediately."""
        if self._context.settings.redundancy == "none":
            return self._increase_backoff()
        return MEMBERSHIP_TTL if self.problem else 0.0

    def _increase_backoff(self) -> float:
        """Double the backoff for auxiliary-state replication and return it.

        The usual cause is that no other node holds the same tensors, which rarely changes while the job trains.
        """
        self._backoff = min(max(2 * self._backoff, MIN_BACKOFF), MAX_BACKOFF)
        return self._backoff

    async def _place_replicas(self, command: StartReplication) -> tuple[tuple[str, ...], str]:
        """Replicate all shards to the configured number of nodes.

        Return the nodes that succeeded and, if they are too few, the reason. If none succeeded, raises `NoRoom` if a
        planned holder lacks the memory, `LinkFailure` if holders were unreachable or slow, and otherwise `Degraded`.
        """
        context, wanted = self._context, self._context.settings.copies
        assignment = await self._assign(command)
        choice = HolderChoice(tuple(assignment.distant), tuple(assignment.balanced), tuple(assignment.stand_ins))
        # One node's second replica must not take the memory of another's first.
        copies = 1 if self._job.copy_watch.lacks_memory else wanted
        # Every second retry asks a stand-in, because the fault may be the planned holder's.
        first = choice.stand_ins[:1] if self._bypass.failed_retries % 2 else self.holders
        search = HolderSearch(
            choice,
            self._exposure,
            copies=copies,
            previous=first,
            present={peer.node for peer in assignment.peers if peer.is_present},
            outside=set(filter(self._is_outside, self._peers if context.settings.domain else ())),
            is_resume=command.shards[0].token != command.token,
            now=context.clock(),
            is_retry=bool(self._bypass.reason),
        )
        while requests := search.next_requests():
            sends = (self._replicate_to(request, command) for request in requests)
            for request, error in zip(requests, await asyncio.gather(*sends, return_exceptions=True), strict=True):
                if error is not None and not isinstance(error, BaftError):
                    raise error
                search.on_result(request.node, error, context.clock())
        succeeded = search.holders
        problems = search.problems + describe_unresponsive(assignment)
        default = "memory is short" if succeeded and copies < wanted else "no other node takes part in the job"
        reason = "; ".join(problems[:4]) or default
        if not succeeded:
            self._has_failed = True  # another node may be responding by now
            if full := next((node for node in choice.balanced if node in search.shortages), None):
                shortage = search.shortages[full]
                raise NoRoom(f"on node {full}, {shortage.message}", missing=shortage.missing)
            message = f"node {self._context.node} has no replicas of its shards on other nodes: {reason}"
            if search.failed_links or assignment.unresponsive:
                is_slow = bool(search.slow_links)
                raise LinkFailure(message, reason, has_bystanders=self._has_bystanders(), is_slow=is_slow)
            raise Degraded(message)
        return tuple(succeeded), f"{len(succeeded)} of {wanted} replicas: {reason}" if len(succeeded) < wanted else ""

    def _has_bystanders(self) -> bool:
        """Return True if other nodes could replicate among themselves without this one."""
        others = {*self._peers, *self._assignment.unresponsive}
        return len(others) > 1 and self._context.settings.redundancy != "none"

    async def _replicate_to(self, request: HolderRequest, command: StartReplication) -> None:
        """Replicate to one node. Raises `SlowHolder`, or as `poll_until_done`."""
        context, node = self._context, request.node
        message = replication_request(context, context.node, self._job.name, command)
        nbytes = sum(shard.image_length for shard in command.shards) if request.reserves and not message.light else 0
        message.expected_bytes = nbytes if message.whole else nbytes * (64 - self._peers[node].overlap) // 64
        message.priority = request.priority.value
        started, started_ns = context.clock(), time.monotonic_ns()
        pace = TransferPace(sum(shard.image_length for shard in command.shards), started)
        reply = await poll_until_done(context, node, message, partial(self._stop_if_slow, node, message, command, pace))
        placement, checkpoint = self._job.replicas.placement, command.shards[0].checkpoint
        if not message.light and checkpoint not in placement.sent:
            placement.sent = {checkpoint: Transfer(reply.fetched, context.clock() - started)}
        self._bytes_sent += reply.fetched + reply.reused
        self._job.counters.add("copy_bytes_sent", reply.fetched)
        self._job.spans.add("copy", started_ns, step=command.shards[0].step, bytes=reply.fetched)

    async def _stop_if_slow(
        self, holder: str, message: ReplicateRequest, command: StartReplication, pace: TransferPace, got: ReplicateReply
    ) -> None:
        """Cancel a transfer and raise `SlowHolder` if other nodes have sent the same step far faster."""
        context = self._context
        if message.light or not pace.is_suspect(got.fetched + got.reused, context.clock()):
            return
        present = [peer.node for peer in self._assignment.peers if peer.is_present and peer.node != holder]
        if await self._should_stop(pace.is_outpaced, [context.node, *present[:COMPARED_NODES]], command):
            await context.ask(holder, replace_fields(message, cancel=True), timeout=REQUEST_TIMEOUT)
            raise SlowHolder(f"its transfer to node {holder} ran at only {format_bytes(int(pace.rate))}/s.")

    async def _should_stop(
        self, is_outpaced: Callable[[Iterable[Transfer]], bool], compared: list[str], command: StartReplication
    ) -> bool:
        """Return True if a suspect transfer is far slower than those of the `compared` nodes, and can be avoided.

        A durable write is due then, and also if it is only far slower than this node's last transfer.
        """
        may_stop = self._has_bystanders() and not self._awaits_slow_holders
        should_stop = may_stop and is_outpaced(await self._finished_transfers(compared, command))
        if should_stop or is_outpaced(self._job.replicas.placement.sent.values()):
            await self._bypass.ensure_recent_durable(command.shards[0].checkpoint)
        return should_stop

    async def _finished_transfers(self, nodes: list[str], command: StartReplication) -> list[Transfer]:
        """Return the transfers that `nodes` have finished in this round."""
        token, step = wire_token(command.token), command.shards[0].step
        probe = ReplicaProbeRequest(node=self._context.node, job=self._job.name, token=token, step=step)
        answers = await ask_nodes(self._context, nodes, probe, ReplicaProbeReply)
        return [Transfer(*reply.sent) for reply in answers.replies.values() if reply.sent is not None]

    # ------------------------------------------------------------------ membership

    def _world(self, command: StartReplication) -> int:
        """Return the number of ranks in the attempt. A resume step may have been saved by another number."""
        head = self._job.machine.history.head
        return head.world if head is not None else command.shards[0].world

    def _min_overlap(self) -> int:
        """Return the 64ths of this node's tensors that another must already hold to qualify as a replica holder."""
        return {"replicas": 1, "none": 64}.get(self._context.settings.redundancy, 0)

    async def _assign(self, command: StartReplication, *, leaves_group: bool = False) -> PlacementReply:
        """Return where this node's shards belong. Raises `Degraded` if no other node qualifies."""
        context = self._context
        settings = context.settings
        replicas = self._job.replicas
        if self._assigned_token != command.token:
            self._assigned_token = command.token
            self._expires_at = -inf
            self._has_failed = False
            self.holders = ()
            self._exposure.refusal = None
            self._exposure.full_holders.clear()
        if context.clock() < self._expires_at and not self._has_failed:
            return self._assignment
        shard = command.shards[0]
        own = replicas.local_shards(shard.checkpoint)
        request = PlacementRequest(
            node=context.node,
            job=self._job.name,
            token=wire_token(command.token),
            step=shard.step,
            world=self._world(command),
            stride=sketch_stride(await context.workers.urgent(replicas.large_chunks, own)),
            domain=settings.domain,
            copies=settings.copies,
            min_overlap=self._min_overlap(),
            whole=settings.redundancy == "peer" and not command.aux_only,
            parity_group=settings.parity_group if settings.redundancy == "parity" and not command.aux_only else 0,
            has_failed=self._has_failed,
            leaves_group=leaves_group,
        )
        self._has_failed = True  # until there is a usable reply
        assignment = await self._request_assignment(request)
        if assignment.ring_id != self._assignment.ring_id:
            self.holders = ()
        self._assignment = assignment
        self._peers = {peer.node: PlacementCandidate(peer.node, peer.domain, peer.overlap) for peer in assignment.peers}
        self._assigned_at = context.clock()
        self._expires_at = self._assigned_at + assignment.valid_for
        self._has_failed = False
        if not command.aux_only:
            replicas.placement.planned = (*assignment.distant, *assignment.balanced, *assignment.group)
        return assignment

    async def _request_assignment(self, request: PlacementRequest) -> PlacementReply:
        """Ask the job's delegate. If it cannot reach this node, which may be so for the next too, ask this node."""
        context = self._context
        delegates = await find_delegates(context, request.job)
        try:
            return await ask_delegates(context, delegates, request, PlacementReply, PLACEMENT_TIMEOUT)
        except TryAgain as error:
            if delegates == [context.node]:
                raise
            self._job.log.debug("node_does_not_answer", node=delegates[0], why=error.message)
        return await ask_node(context, context.node, request, PlacementReply, PLACEMENT_TIMEOUT)


def replication_request(context: DaemonContext, node: str, job: str, command: StartReplication) -> ReplicateRequest:
    """Build the request that asks a peer to replicate the shards on `node`."""
    return ReplicateRequest(
        node=node,
        job=job,
        token=wire_token(command.token),
        shards=msgpack.packb([replace(shard, digests=b"").to_record() for shard in command.shards]),
        whole=context.settings.redundancy == "peer" and not command.aux_only,
        light=command.aux_only,
        safe=replicated_record(command.last_replicated),
    )


@overload
async def poll_until_done(
    context: DaemonContext,
    node: str,
    message: ReplicateRequest | EncodeParityRequest,
    on_progress: OnProgress | None = None,
) -> ReplicateReply: ...


@overload
async def poll_until_done(
    context: DaemonContext, node: str, message: RebuildRequest
) -> ReplicateReply | RebuildOffer: ...


async def poll_until_done(
    context: DaemonContext,
    node: str,
    message: ReplicateRequest | EncodeParityRequest | RebuildRequest,
    on_progress: OnProgress | None = None,
) -> ReplicateReply | RebuildOffer:
    """Repeat a request until it completes or fails. Raises the remote error, or `Unreachable` if progress stops."""
    moved, fetched, reused = context.clock(), 0, 0
    while True:
        reply = await context.ask(node, message, timeout=REQUEST_TIMEOUT)
        if isinstance(reply, RebuildOffer) and isinstance(message, RebuildRequest):
            return reply
        if not isinstance(reply, ReplicateReply):
            kinds = f"{type(message).__name__} with {type(reply).__name__}"
            raise ProtocolError(f"node {node} answered {kinds}.", field="type")
        if reply.fetched + reply.reused > fetched + reused:
            moved, fetched, reused = context.clock(), reply.fetched, reply.reused
            context.workers.progress.record(message.job, "replication")
        if reply.complete or reply.away:
            return replace_fields(reply, fetched=fetched, reused=reused)  # the final reply may carry no byte count
        if context.clock() - moved >= STALL_TIMEOUT:
            raise Unreachable(
                f"node {node} has made no progress for {STALL_TIMEOUT:g} s while replicating or reconstructing shards."
            )
        if on_progress is not None:
            await on_progress(replace_fields(reply, fetched=fetched, reused=reused))
