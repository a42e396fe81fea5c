"""Pass the events of a trainer that concern several components to each of them, in the required order."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from baftd.daemon.handlers.hello import HelloHandler
from baftd.daemon.handlers.rendezvous import RendezvousClient
from baftd.daemon.handlers.resume_shards import ResumeShards
from baftd.daemon.handlers.snapshot import SnapshotHandler
from baftd.daemon.handlers.termination import TerminationHandler
from baftd.daemon.job.local_job import LocalJob, finished_step
from baftd.daemon.job.snapshot_requests import SnapshotRequester
from baftd.daemon.management.manager import CheckpointManager
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import UsageError
from baftd.wire.messages import (
    Begin,
    Declare,
    ErrorReply,
    Finish,
    Hello,
    Leave,
    Resume,
    SaveSignalNotice,
    TerminationNotice,
)
from baftd.wire.server import Peer

__all__ = ["TrainerHandler"]


class TrainerHandler:
    """Owns the handlers of trainers' messages."""

    def __init__(
        self,
        context: DaemonContext,
        clients: ClientTable,
        jobs: Mapping[str, LocalJob],
        open_job: Callable[[str], Awaitable[LocalJob]],
        rank_failures: RankFailureNotifier,
        requester: SnapshotRequester,
        manager: CheckpointManager,
    ) -> None:
        self._context = context
        self._clients = clients
        self._jobs = jobs
        self._open_job = open_job
        self._rank_failures = rank_failures
        self._requester = requester
        self._saver = manager.saver
        self.snapshots = snapshots = SnapshotHandler(context)
        self.shards = ResumeShards(context, snapshots)
        self.terminations = TerminationHandler(context, snapshots, rank_failures, requester)
        self.rendezvous = RendezvousClient(context, snapshots, self.shards)
        self._hello = HelloHandler(context, snapshots, self.rendezvous)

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
                self.leave(job, client, Leave(token=None, rank=client.rank, reason="its process attached again"))

    async def find_sender(self, peer: Peer) -> tuple[LocalJob, Client] | None:
        """Return the live trainer behind a connection and its job, or None if its message must not be handled."""
        client = self._clients.of_peer(peer)
        if client is None:
            # The Hello of an older connection was handled last. ID 0 makes the trainer reconnect and ask again.
            text = "this connection has no registered trainer: send Hello first."
            self._context.server.send(peer, ErrorReply(code=UsageError.code, message=text, field="hello"))
            return None
        if not client.alive:
            return None  # queued before the trainer died; its sealed snapshots were read from the slots
        return self._jobs.get(client.job) or await self._open_job(client.job), client

    def resume(self, job: LocalJob, client: Client, message: Resume) -> None:
        """Join the rendezvous, which sends the plan."""
        if message.job != client.job or message.rank != client.rank:
            raise UsageError(f"{client} of job {client.job} asked to resume rank {message.rank} of {message.job}.")
        self.rendezvous.resume(job, client, message)

    async def declare(self, job: LocalJob, client: Client, message: Declare) -> None:
        """Register a rank's tensors, which also shows that it has loaded."""
        self.shards.stop_reading(job, client)
        await self.snapshots.register(job, client, message)
        self.rendezvous.mark_loaded(job, client)

    def begin(self, job: LocalJob, client: Client, message: Begin) -> None:
        """Record the start of a snapshot."""
        self.snapshots.begin(job, client, message)
        self._requester.on_begin(job, client)

    def on_save_signal(self, job: LocalJob, client: Client, message: SaveSignalNotice) -> None:
        """Save the job, because a rank has received `save_signal`."""
        token = self.snapshots.authorize(job, client, message.token, message.rank)
        self._saver.on_signal(job.name, token, message.step)

    async def finish(self, job: LocalJob, client: Client, message: Finish) -> None:
        """Save the last step of a rank that has finished."""
        self.shards.stop_reading(job, client)
        await self.snapshots.finish(job, client, message)

    def on_termination_notice(self, job: LocalJob, client: Client, message: TerminationNotice) -> None:
        """Begin to secure the last step, because a rank has received SIGTERM."""
        self.terminations.on_notice(client)
        self.terminations.request_snapshot(job, client)
        job.final_replication.advance()

    def leave(self, job: LocalJob, client: Client, message: Leave) -> None:
        """End the session of a rank that has not finished."""
        self.shards.stop_reading(job, client)
        self.snapshots.leave(job, client, message)
        self._rank_failures.on_leave(job, client)

    def on_death(self, job: LocalJob, client: Client) -> None:
        """Handle a trainer that has exited without finishing or leaving."""
        if job.record_exit(client) or client.is_ended_by_run:
            job.log.info("rank_terminated", rank=client.rank, pid=client.pid, step=finished_step(job, client))
        else:
            job.counters.add("lost_ranks")
            job.log.warning("rank_died", rank=client.rank, pid=client.pid, step=finished_step(job, client))
        job.planner.on_rank_death(client)
        if client.token is not None:  # otherwise no rank of this attempt has started copying
            self._rank_failures.on_rank_death(job, client.token, client.rank)
        try:
            job.on_client_death(client)
        finally:
            self.rendezvous.on_rank_death(job, client)

    def close(self, job: LocalJob) -> None:
        """Drop what is kept about a job that is being closed."""
        self.shards.close(job)
        self.rendezvous.close(job)
