"""Answer the requests of daemons that concern a job on this node, which a request may find, reopen or create."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgpack

from baftd.daemon.handlers.delegate import DelegateHandler
from baftd.daemon.handlers.durable_check import local_shard_bytes
from baftd.daemon.handlers.resume_shards import ResumeShards
from baftd.daemon.handlers.slot_holds import SlotHolds
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.management.local import LocalOperations
from baftd.daemon.management.manager import CheckpointManager
from baftd.daemon.recovery.inventory_request import pack_requested, read_requested
from baftd.daemon.recovery.leader import RendezvousLeader
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.recovery.shard_worker import ShardWorker
from baftd.daemon.replication.parity_decoder import ParityDecoder
from baftd.daemon.replication.parity_encoder import ParityEncoder
from baftd.daemon.replication.receiver import ReplicaReceiver
from baftd.daemon.replication.shard_server import offer_shard
from baftd.daemon.runtime.clients import Client, ClientState, ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.node_probe import call_back
from baftd.daemon.runtime.wire_convert import read_token
from baftd.daemon.status.node_loss import available_memory
from baftd.errors import Degraded, Fenced, ProtocolError
from baftd.storage.base.relocated import relocation_problem
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes.durable import (
    ExpediteWrites,
    FinalizeRequest,
    IdleProbe,
    IdleTimes,
    ReportParent,
    ShardSizeReply,
    ShardSizeRequest,
    WritesExpedited,
)
from baftd.wire.messages.nodes.inventory import (
    DigestReply,
    DigestRequest,
    InventoryReply,
    InventoryRequest,
    LiveTrainer,
    SlotNeed,
    SlotNeedsReply,
    SlotNeedsRequest,
)
from baftd.wire.messages.nodes.management import DropMemory
from baftd.wire.messages.nodes.rendezvous import RankDied, RendezvousReply, RendezvousRequest
from baftd.wire.messages.nodes.replication import (
    EncodeParityRequest,
    ParticipationReply,
    ParticipationRequest,
    ReplicaProbeReply,
    ReplicaProbeRequest,
    ReplicateReply,
    ReplicateRequest,
)
from baftd.wire.messages.nodes.restore import (
    LoadShardsReply,
    LoadShardsRequest,
    OperationReply,
    OperationRequest,
    ShardWorkReply,
    ShardWorkRequest,
)
from baftd.wire.messages.nodes.runs import EvidenceReply, EvidenceRequest
from baftd.wire.messages.nodes.status import CapacityReply, CapacityRequest
from baftd.wire.messages.nodes.transfer import FetchOffer, FetchRequest, RebuildOffer, RebuildRequest
from baftd.wire.records import inventory_record

__all__ = ["PeerHandler"]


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
        local: LocalOperations,
        manager: CheckpointManager,
    ) -> None:
        self.delegate = DelegateHandler(context, manager, self._find_job)
        self._context = context
        self._clients = clients
        self._shards = shards
        self._leader = leader
        self._rank_failures = rank_failures
        self._open_job = open_job
        self._is_open = local.is_open
        self._local = local
        self._receiver = ReplicaReceiver(context)
        self._encoder = ParityEncoder(context)
        self._decoder = ParityDecoder(context)
        self._worker = ShardWorker(context)
        self._holds = SlotHolds(context)

    # ------------------------------------------------------------------ rendezvous

    async def on_rendezvous(self, message: RendezvousRequest) -> RendezvousReply:
        """Take the report of a node's ranks, as the leader of their rendezvous."""
        self.delegate.placements.on_rendezvous(message)
        return await self._leader.handle_report(message.node, message)

    async def on_rank_died(self, message: RankDied) -> Ack:
        """Notify this node's trainers of a death elsewhere."""
        job = await self._find_job(message.job)
        return Ack() if job is None else await self._rank_failures.on_remote_death(job, message)

    # ------------------------------------------------------------------ what this node has

    async def inventory(self, message: InventoryRequest) -> InventoryReply:
        """Report this node's shards and trainers of a job, without creating the job."""
        found: list[bytes] = []
        problems: list[str] = []
        relocated = ""
        if message.durable:
            durable = await read_requested(self._context, message, problems)
            if durable is not None and durable.bad:
                relocated = await self._relocation_problem(message.job, problems)
            if durable is not None and not relocated:
                found.append(msgpack.packb(inventory_record(durable)))
        problem = "; ".join(problems)[:4000]
        job = await (self._find_or_reopen_job if message.shards else self._find_job)(message.job)
        if job is None:
            return InventoryReply(inventories=found, durable_problem=problem, relocated=relocated)
        if message.shards:
            if message.hold and message.node != self._context.node:
                self._holds.hold(job)
            await job.flush(salvage=not message.rescue)  # a sealed slot is included once it is digested
            found.insert(0, pack_requested(job.inventory(), message))
        report = self._context.report_job(job.name)
        active = (ClientState.TRAINING, ClientState.RESTORING)
        living = [
            LiveTrainer(rank=client.rank, pid=client.pid)
            for client in self._current_trainers(job)
            if client.state in active and self._clients.check_alive(client)
        ]
        is_for_restore = message.shards and message.hold
        return InventoryReply(
            inventories=found,
            living=living,
            broken=self._has_lost_trainer(job),
            report=report,
            write_rate=(job.durable.meter.rate or 0.0) if is_for_restore else 0.0,
            replication_seconds=(job.copy_watch.best_duration or 0.0) if is_for_restore else 0.0,
            reached=job.highest_step,
            durable_problem=problem,
            relocated=relocated,
        )

    async def slot_needs(self, message: SlotNeedsRequest) -> SlotNeedsReply:
        """Report the slots that this node's registered ranks keep."""
        job = await self._find_job(message.job)
        if job is None:
            return SlotNeedsReply()
        return SlotNeedsReply(
            [
                SlotNeed(rank, layout["capacity"], layout.get("minimum", 0), layout.get("numa", -1))
                for rank, layout in sorted(job.layouts.items())
                if job.is_registered(rank)
            ]
        )

    async def digests(self, message: DigestRequest) -> DigestReply:
        """Report the digests of this node's replicated tensors."""
        job = await self._find_job(message.job)
        return DigestReply(None if job is None else job.equality.answer(message.query))

    async def capacity(self, message: CapacityRequest) -> CapacityReply:
        """Measure the memory that is available for slots and replicas, and call the sender back if it asks."""
        free = await self._context.workers.urgent(available_memory, self._context)
        problem = await call_back(self._context, message.node) if message.wants_call_back else ""
        return CapacityReply(free=free, call_back_problem=problem)

    def evidence(self, message: EvidenceRequest) -> EvidenceReply:
        """Report what this node's `baftd run` has seen of a failure."""
        return EvidenceReply(self._context.incidents.evidence(message.job, message.epoch))

    def _current_trainers(self, job: LocalJob) -> list[Client]:
        return [] if job.token is None else self._clients.of_attempt(job.name, job.token.incarnation)

    def _has_lost_trainer(self, job: LocalJob) -> bool:
        return any(
            client.state is not ClientState.TRAINING or not self._clients.check_alive(client)
            for client in self._current_trainers(job)
        )

    # ------------------------------------------------------------------ restores and removals

    async def load_shards(self, message: LoadShardsRequest) -> LoadShardsReply:
        """Load the shards of a restore plan, which ends the hold of its survey."""
        job = await self._job_for_restore(message)
        try:
            return await self._shards.load_shards(job, message)
        finally:
            self._holds.release(job)

    async def update_operation(self, message: OperationRequest) -> OperationReply:
        """Begin, renew or end this node's part in an operation on shards."""
        job = await self._find_job(message.job)
        if job is not None and message.has_ended and message.pauses_retention:
            await self._holds.learn_selection(job)
        reply = self._worker.update(job, message)
        if job is not None and message.slots == "hold":
            self._holds.hold(job)
        elif message.slots == "release":
            await self._holds.end(await self._find_job(message.job))
        return reply

    async def work_on_shards(self, message: ShardWorkRequest) -> ShardWorkReply:
        """Verify shards, or write them to the durable tier."""
        return await self._worker.work(await self._find_job(message.job), message)

    async def drop_memory(self, message: DropMemory) -> Ack:
        """Discard a checkpoint or a job from memory."""
        if message.release:
            await self._holds.end(await self._find_job(message.job))
        await self._local.drop_memory(message)
        return Ack()

    # ------------------------------------------------------------------ transfers and replication

    async def offer_shard(self, message: FetchRequest) -> FetchOffer:
        """Hold a shard for another node to fetch."""
        job = await (self._job_in_memory if message.yields else self._job_in_any_tier)(message.job)
        return await offer_shard(self._context, job, message)

    async def probe_for_replicas(self, message: ReplicaProbeRequest) -> ReplicaProbeReply:
        """Report whether this node could hold replicas."""
        job = await self._find_job(message.job)
        return ReplicaProbeReply() if job is None else await self._receiver.probe(job, message)

    async def participation(self, message: ParticipationRequest) -> ParticipationReply:
        """Report whether this node still takes part in an attempt."""
        job = await self._find_job(message.job)
        if job is None:
            return ParticipationReply()
        takes_part = job.machine.participates_in(read_token(message.token))
        return ParticipationReply(takes_part=takes_part, stopping=self._context.is_shutting_down)

    async def replicate(self, message: ReplicateRequest) -> ReplicateReply:
        """Fetch and keep replicas of the sender's shards."""
        return await self._receiver.receive(await self._job_in_memory(message.job), message)

    async def encode_parity(self, message: EncodeParityRequest) -> ReplicateReply:
        """Compute and keep this node's parity of a group."""
        return await self._encoder.encode(await self._job_in_memory(message.job), message)

    async def rebuild(self, message: RebuildRequest) -> RebuildOffer | ReplicateReply:
        """Rebuild a part of a lost shard from parity."""
        return await self._decoder.decode(await self._job_in_memory(message.job), message)

    # ------------------------------------------------------------------ durable writes

    async def expedite_writes(self, message: ExpediteWrites) -> WritesExpedited:
        """Stop throttling a job's writes, because trainers elsewhere wait for them."""
        job = await self._find_job(message.job)
        if job is None:
            return WritesExpedited()
        if self._context.tier is not None:
            job.durable.expedite()
            self._rank_failures.request_flush(job)
        return WritesExpedited(has_lost_trainer=self._has_lost_trainer(job))

    def idle_times(self, message: IdleProbe) -> IdleTimes:
        """Report when this node last moved a job's data."""
        return IdleTimes(self._context.workers.progress.idle(message.job))

    async def shard_size(self, message: ShardSizeRequest) -> ShardSizeReply:
        """Report the size of this node's part of a checkpoint."""
        job = await self._find_job(message.job)
        return ShardSizeReply(0 if job is None else local_shard_bytes(job, read_token(message.token)))

    async def report_parent(self, message: ReportParent) -> Ack:
        """Report shards to the coordinator as restored, and wait until it has the reports."""
        if (job := await self._find_or_reopen_job(message.job)) is not None:
            for rank in job.machine.tables.keys() & message.ranks:
                job.apply(job.machine.restored(rank, read_token(message.token)))
            await job.flush(salvage=False)
        return Ack()

    async def finalize(self, message: FinalizeRequest) -> Ack:
        """Write the manifest of a checkpoint to this node's own durable directory."""
        if self._context.tier is None:
            raise ProtocolError(f"node {self._context.node} has no durable tier.", field="type")
        job = await self._job_in_any_tier(message.job)
        return await job.durable.finalize_for_peer(message)

    # ------------------------------------------------------------------ finding the job

    async def _find_job(self, name: str) -> LocalJob | None:
        return await self._open_job(name) if self._is_open(name) else None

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

    async def _find_or_reopen_job(self, name: str) -> LocalJob | None:
        """Like `_find_job`, but also open a job whose files could not be read at startup. Raises `Degraded`."""
        if self._is_open(name):
            return await self._open_job(name)
        arena = self._context.root.job(name)
        try:
            return await self._open_job(name) if arena.slots() or arena.has_peer_data() else None
        except OSError as error:  # an empty answer would be trusted
            raise Degraded(f"node {self._context.node} cannot read its shards of job {name}: {error}.") from error

    async def _relocation_problem(self, job: str, problems: list[str]) -> str:
        """Check for a renamed or copied job directory. A storage error is added to `problems`."""
        try:
            return (await self._context.workers.query_storage(relocation_problem, self._context.tier, job))[:4000]
        except Degraded as error:
            problems.append(str(error))
            return ""
