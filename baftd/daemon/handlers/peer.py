"""Dispatch of requests from other daemons: rendezvous, surveys, shard loading, replication and management."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import inf

import msgpack

from baftd.checkpoint.model.ids import check_job_name
from baftd.daemon.handlers._delegate import DelegateHandler
from baftd.daemon.handlers.resume_shards import ResumeShards
from baftd.daemon.interim.coordinator import ClusterCoordinator
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.management.manager import CheckpointManager
from baftd.daemon.recovery._inventory_request import pack_requested, read_requested
from baftd.daemon.recovery._shard_worker import ShardWorker
from baftd.daemon.recovery.leader import RendezvousLeader
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.replication.parity_decoder import ParityDecoder
from baftd.daemon.replication.parity_encoder import ParityEncoder
from baftd.daemon.replication.receiver import ReplicaReceiver
from baftd.daemon.replication.shard_server import offer_shard
from baftd.daemon.runtime._fanout import until_stalled
from baftd.daemon.runtime._gatherer import Gatherer
from baftd.daemon.runtime._progress import DIGESTS
from baftd.daemon.runtime.clients import ClientState, ClientTable
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.wire_convert import read_token
from baftd.daemon.status.node_loss import available_memory
from baftd.errors import Degraded, Fenced, ProtocolError
from baftd.storage.base.relocated import relocation_problem
from baftd.wire.messages import Ack
from baftd.wire.messages._delegates import DelegatedRequest
from baftd.wire.messages.nodes import (
    CapacityReply,
    CapacityRequest,
    DropMemory,
    EncodeParityRequest,
    FetchRequest,
    FinalizeRequest,
    ForwardedPin,
    GatherRequest,
    InterimRequest,
    InventoryReply,
    InventoryRequest,
    LiveTrainer,
    LoadShardsRequest,
    ManagementStep,
    NodeReply,
    NodeRequest,
    OperationReply,
    OperationRequest,
    RankDied,
    RebuildRequest,
    Relay,
    RendezvousRequest,
    ReplicaProbeReply,
    ReplicaProbeRequest,
    ReplicateRequest,
    ShardSourcesRequest,
    ShardWorkRequest,
    SlotNeed,
)
from baftd.wire.records import inventory_record

__all__ = ["PeerHandler"]

HOLD_TIMEOUT = 60.0
"""Seconds for which slots reported to another daemon are not overwritten, unless its restore plan arrives first."""


class PeerHandler:
    """Answers requests from other daemons, and from this daemon to itself."""

    def __init__(
        self,
        context: DaemonContext,
        clients: ClientTable,
        shards: ResumeShards,
        leader: RendezvousLeader,
        rank_failures: RankFailureNotifier,
        open_job: Callable[[str], Awaitable[LocalJob]],
        is_open: Callable[[str], bool],
        manager: CheckpointManager,
    ) -> None:
        """Create the handler. `is_open` returns whether this node has a job in memory."""
        self._context = context
        self._clients = clients
        self._shards = shards
        self._leader = leader
        self._rank_failures = rank_failures
        self._open_job = open_job
        self._is_open = is_open
        self._manager = manager
        self._receiver = ReplicaReceiver(context)
        self._encoder = ParityEncoder(context)
        self._decoder = ParityDecoder(context)
        self._worker = ShardWorker(context)
        self._delegate = DelegateHandler(context, rank_failures, manager, self._find_job)
        self._gatherer = Gatherer(context)
        self._holds: dict[str, asyncio.Task[None]] = {}

    async def handle(self, node: str, message: NodeRequest) -> NodeReply:
        """Answer one request from the daemon on `node`. A raised `BaftError` is sent back."""
        if isinstance(message, CapacityRequest):
            return CapacityReply(free=await self._context.workers.urgent(available_memory, self._context))
        assert not isinstance(message, Relay)  # the service answers it
        check_job_name(message.job)
        if isinstance(message, DropMemory) and message.release:
            await self._end_hold(message.job)
        if isinstance(message, GatherRequest):
            return await self._gatherer.answer(message)
        if isinstance(message, OperationRequest):
            return await self._update_operation(message)
        if isinstance(message, ShardWorkRequest):
            return await self._worker.work(await self._find_job(message.job), message)
        if isinstance(message, ManagementStep | ForwardedPin):
            return await self._manager.handle_node(message)
        if isinstance(message, InterimRequest) and isinstance(self._context.coordinator, ClusterCoordinator):
            return await self._context.coordinator.interim.answer(node, message)
        if isinstance(message, DelegatedRequest):
            return await self._delegate.handle(message)
        if isinstance(message, RendezvousRequest):
            self._delegate.placements.on_rendezvous(message)
            return await self._leader.handle_report(node, message)
        if isinstance(message, RankDied):
            known = self._is_open(message.job)
            return (
                await self._rank_failures.on_remote_death(await self._open_job(message.job), message)
                if known
                else Ack()
            )
        if isinstance(message, InventoryRequest):
            return await self._holdings(node, message)
        if isinstance(message, LoadShardsRequest):
            job = await self._job_for_restore(message)
            try:
                return await self._shards.load_shards(job, message)
            finally:
                self._release_hold(job)
        if isinstance(message, ShardSourcesRequest):
            return self._shards.list_sources(message)
        if isinstance(message, FetchRequest):
            job = await (self._job_in_memory if message.yields else self._job_in_any_tier)(message.job)
            return await offer_shard(self._context, job, message)
        if isinstance(message, ReplicaProbeRequest):
            known = self._is_open(message.job)
            return (
                await self._receiver.probe(await self._open_job(message.job), message) if known else ReplicaProbeReply()
            )
        if isinstance(message, ReplicateRequest):
            return await self._receiver.receive(await self._job_in_memory(message.job), message)
        if isinstance(message, EncodeParityRequest):
            return await self._encoder.encode(await self._job_in_memory(message.job), message)
        if isinstance(message, RebuildRequest):
            return await self._decoder.decode(await self._job_in_memory(message.job), message)
        if isinstance(message, FinalizeRequest) and self._context.tier is not None:
            return await (await self._job_in_any_tier(message.job)).durable.finalize_for_peer(message)
        raise ProtocolError(f"this daemon does not handle {type(message).__name__}.", field="type")

    async def _find_job(self, name: str) -> LocalJob | None:
        return await self._open_job(name) if self._is_open(name) else None

    async def _update_operation(self, message: OperationRequest) -> OperationReply:
        job = await self._find_job(message.job)
        if job is not None and message.has_ended and message.pauses_retention:
            await self._learn_selection(job)
        reply = self._worker.update(job, message)
        if job is not None and message.slots == "hold":
            self._hold(job)
        elif message.slots == "release":
            await self._end_hold(message.job)
        return reply

    async def _job_in_memory(self, name: str) -> LocalJob:
        """Return a job that is in this node's memory, or raise `Degraded`.

        A late request from another node must not recreate a job that has just finished here.
        """
        if self._is_open(name):
            return await self._open_job(name)
        raise Degraded(f"node {self._context.node} has no data of job {name} in memory.")

    async def _job_in_any_tier(self, name: str) -> LocalJob:
        """Return a job that has data on this node, or raise `Degraded`, so that requests cannot create jobs here."""
        tier = self._context.tier
        if self._is_open(name) or (
            tier is not None and name in await self._context.workers.require_storage(name, tier.jobs)
        ):
            return await self._open_job(name)
        raise Degraded(f"node {self._context.node} has no data of job {name}.")

    async def _job_for_restore(self, message: LoadShardsRequest) -> LocalJob:
        """Return the job of a restore plan, creating it if necessary. Raises `Fenced` if its epoch is not open."""
        if not self._is_open(message.job):
            token = (await self._context.coordinator.history(message.job)).token
            if token is None or (token.epoch, token.incarnation) != (message.token.epoch, message.token.incarnation):
                raise Fenced(f"job {message.job}: fencing epoch {message.token.epoch} is not the current one.")
        return await self._open_job(message.job)

    async def _holdings(self, node: str, message: InventoryRequest) -> InventoryReply:
        """Report this node's shards and trainers of a job, without creating the job. See `InventoryReply`."""
        found: list[bytes] = []
        problems: list[str] = []
        relocated, progress = "", self._context.workers.progress
        if message.durable:
            durable = await read_requested(self._context, message, problems)
            if durable is not None and durable.bad:
                relocated = await self._relocation_problem(message.job, problems)
            if durable is not None and not relocated:
                found.append(msgpack.packb(inventory_record(durable)))
        problem = "; ".join(problems)[:4000]
        if not self._is_open(message.job) and not (message.shards and await self._reopen(message.job)):
            return InventoryReply(
                inventories=found, durable_problem=problem, relocated=relocated, idle=progress.idle(message.job)
            )
        job = await self._open_job(message.job)
        if message.report_parent is not None:
            attempt, ranks = message.report_parent
            for rank in job.machine.tables.keys() & ranks:
                job.apply(job.machine.restored(rank, read_token(attempt)))
        if message.ends and self._context.tier is not None:
            job.durable.expedite()
            self._rank_failures.request_flush(job)
        if message.shards:
            if message.hold and node != self._context.node:
                self._hold(job)
            await job.flush(salvage=not message.rescue)  # a sealed slot is included once it is digested
            found.insert(0, pack_requested(job.inventory(), message))
        token, report = job.token, self._context.report_job(job.name)
        known = [one for one in self._clients.of_job(job.name) if token and one.attempt_id == token.incarnation]
        training = [client for client in known if client.state in (ClientState.TRAINING, ClientState.RESTORING)]
        return InventoryReply(
            inventories=found,
            living=[LiveTrainer(rank=one.rank, pid=one.pid) for one in training if self._clients.check_alive(one)],
            broken=any(
                client.state is not ClientState.TRAINING or not self._clients.check_alive(client) for client in known
            ),
            report=report,
            reached=job.highest_step,
            digests=job.equality.answer(message.digests),
            durable_problem=problem,
            relocated=relocated,
            idle=progress.idle(job.name),
            slots=[
                SlotNeed(rank, one["capacity"], one.get("minimum", 0), one.get("numa", -1))
                for rank, one in sorted(job.layouts.items())
                if job.is_registered(rank)
            ],
        )

    async def _reopen(self, name: str) -> bool:
        """Open a job whose files could not be read at startup. Return False if it has none, or raise `Degraded`."""
        arena = self._context.root.job(name)
        try:
            if not arena.slots() and not arena.has_peer_data():
                return False
            await self._open_job(name)
        except OSError as error:  # an empty answer would be trusted
            raise Degraded(f"node {self._context.node} cannot read its shards of job {name}: {error}.") from error
        return True

    async def _relocation_problem(self, job: str, problems: list[str]) -> str:
        """Check for a renamed or copied job directory. A storage error is added to `problems`."""
        try:
            return (await self._context.workers.query_storage(relocation_problem, self._context.tier, job))[:4000]
        except Degraded as error:
            problems.append(str(error))
            return ""

    # ------------------------------------------------------------------ holding slots while another daemon plans

    def _hold(self, job: LocalJob) -> None:
        timer = self._holds.pop(job.name, None)
        if timer is not None:
            timer.cancel()
        else:
            job.machine.hold()
        self._holds[job.name] = self._context.tasks.start(self._expire_hold(job), f"hold of {job.name}")

    async def _expire_hold(self, job: LocalJob) -> None:
        """Wait for the survey's slowest node, or for a later epoch's commit. A node without ranks gets no plan."""
        epoch = job.machine.history.epoch
        stalled = start_optional_task(until_stalled(self._context, job.name, HOLD_TIMEOUT, DIGESTS))

        def is_over() -> bool:
            committed = job.view.committed if job.view else None
            return stalled.done() or job.closed or (committed is not None and committed.epoch > epoch)

        try:
            await job.wait_until(is_over, inf)
        finally:
            stalled.cancel()
        self._release_hold(job)

    async def _learn_selection(self, job: LocalJob) -> None:
        """Apply the newest view. If an epoch was opened, that retains its parent from now on."""
        job.apply(job.machine.apply_view(await self._context.coordinator.view(job.name)))

    async def _end_hold(self, name: str) -> None:
        if name in self._holds and (job := await self._find_job(name)) is not None:
            await self._learn_selection(job)
            self._release_hold(job)

    def _release_hold(self, job: LocalJob) -> None:
        timer = self._holds.pop(job.name, None)
        if timer is not None:
            timer.cancel()
            if not job.closed:
                job.apply(job.machine.release())
