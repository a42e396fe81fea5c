"""Route the messages and the death of a trainer to the components that they concern, in the required order."""

from __future__ import annotations

from baftd.daemon.handlers._keepalive import answer_idle_request
from baftd.daemon.handlers.hello import HelloHandler
from baftd.daemon.handlers.provision import reserve_buffers
from baftd.daemon.handlers.rendezvous import RendezvousClient
from baftd.daemon.handlers.resume_shards import ResumeShards
from baftd.daemon.handlers.snapshot import SnapshotHandler
from baftd.daemon.handlers.termination import TerminationHandler
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.snapshot_requests import SnapshotRequester
from baftd.daemon.management.manager import CheckpointManager
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import UsageError
from baftd.wire.messages import (
    Begin,
    Declare,
    Finish,
    Hello,
    Leave,
    Request,
    ReserveBuffers,
    Restored,
    Resume,
    Save,
    SaveSignalNotice,
    Seal,
    Skip,
    TerminationNotice,
    TerminationRequest,
    Timings,
)
from baftd.wire.messages._chunk_lease import LeaseChunks
from baftd.wire.messages._idle import IdleRequest
from baftd.wire.messages._shard_list import ListShards
from baftd.wire.server import Peer

__all__ = ["TrainerHandler"]


class TrainerHandler:
    """Owns the handlers of trainers' messages."""

    def __init__(
        self,
        context: DaemonContext,
        rank_failures: RankFailureNotifier,
        requester: SnapshotRequester,
        manager: CheckpointManager,
    ) -> None:
        self._rank_failures = rank_failures
        self._requester = requester
        self._saver = manager.saver
        self._snapshots = snapshots = SnapshotHandler(context)
        self.shards = ResumeShards(context, snapshots)
        self.terminations = TerminationHandler(context, snapshots, rank_failures, requester)
        self._rendezvous = RendezvousClient(context, snapshots, self.shards)
        self._hello = HelloHandler(context, snapshots, self._rendezvous)

    async def hello(self, job: LocalJob, peer: Peer, message: Hello) -> None:
        """Register a trainer, and repeat the notices that it may have missed."""
        if message.token is None:
            await self._end_closed_sessions(job, peer, message)
        client = await self._hello.hello(job, peer, message)
        self._rank_failures.on_reconnect(job, client)
        self._requester.on_reconnect(job, client)

    async def _end_closed_sessions(self, job: LocalJob, peer: Peer, message: Hello) -> None:
        """Handle the `Leave` of an earlier session in the sender's process, in case it was lost.

        A session that closes while the daemon is stalled loses its last messages, and no exit reveals its end. One with
        a stuck device keeps its lock. The new session takes the same lock, so this must run before `Welcome` is sent.
        """
        for client in job.clients.of_job(job.name):
            if (
                (client.pid, client.rank) == (peer.pid, message.rank)
                and client.attempt_id != message.incarnation
                and client.alive
                and not client.has_ended
                and not job.context.server.is_connected(client.peer)
                and client.rank not in job.arena.lock_holders()
            ):
                await self.handle(job, client, Leave(token=None, rank=client.rank, reason="its process attached again"))

    async def handle(self, job: LocalJob, client: Client, message: Request) -> None:
        """Handle a message from a live trainer that has sent `Hello`."""
        if isinstance(message, Resume):
            if message.job != client.job or message.rank != client.rank:
                raise UsageError(f"{client} of job {client.job} asked to resume rank {message.rank} of {message.job}.")
            self._rendezvous.resume(job, client, message)
        elif isinstance(message, ListShards | LeaseChunks):
            await self.shards.answer_reader(job, client, message)
        elif isinstance(message, Restored):
            await self._rendezvous.restored(job, client, message)
        elif isinstance(message, Declare):
            self.shards.stop_reading(job, client)
            await self._snapshots.register(job, client, message)
            self._rendezvous.mark_loaded(job, client)
        elif isinstance(message, ReserveBuffers):
            await reserve_buffers(job, client, message)
        elif isinstance(message, Begin):
            self._snapshots.begin(job, client, message)
            self._requester.on_begin(job, client)
        elif isinstance(message, Seal):
            self._snapshots.seal(job, client, message)
        elif isinstance(message, Skip):
            self._snapshots.skip(job, client, message)
        elif isinstance(message, Timings):
            self._snapshots.timings(job, client, message)
        elif isinstance(message, IdleRequest):
            await answer_idle_request(job.context, job.name, client.peer, message)
        elif isinstance(message, Save):
            await self._snapshots.save(job, client, message)
        elif isinstance(message, Finish):
            self.shards.stop_reading(job, client)
            await self._snapshots.finish(job, client, message)
        elif isinstance(message, TerminationNotice):
            self.terminations.on_notice(client)
            self.terminations.request_snapshot(job, client)
            job.final_replication.advance()
        elif isinstance(message, SaveSignalNotice):
            token = self._snapshots.authorize(job, client, message.token, message.rank)
            self._saver.on_signal(job.name, token, message.step)
        elif isinstance(message, TerminationRequest):
            await self.terminations.on_ending(job, client, message)
        elif isinstance(message, Leave):
            self.shards.stop_reading(job, client)
            self._snapshots.leave(job, client, message)
            self._rank_failures.on_leave(job, client)

    def on_death(self, job: LocalJob, client: Client) -> None:
        """Handle a trainer that has exited without finishing or leaving."""
        if job.record_exit(client) or client.is_ended_by_run:
            job.log.info("rank_terminated", rank=client.rank, pid=client.pid, step=client.step)
        else:
            job.counters.add("lost_ranks")
            job.log.warning("rank_died", rank=client.rank, pid=client.pid, step=client.step)
        job.planner.on_rank_death(client)
        if client.token is not None:  # otherwise no rank of this attempt has started copying
            self._rank_failures.on_rank_death(job, client.token, client.rank)
        try:
            job.on_client_death(client)
        finally:
            self._rendezvous.on_rank_death(job, client)

    def close(self, job: LocalJob) -> None:
        """Drop what is kept about a job that is being closed."""
        self.shards.close(job)
        self._rendezvous.close(job)
