"""The handshake with a trainer that connects or reconnects."""

from __future__ import annotations

from baftd import __version__
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardInventory
from baftd.daemon.handlers.rendezvous import RendezvousClient
from baftd.daemon.handlers.snapshot import SnapshotHandler
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.rendezvous import validate_new_rank
from baftd.daemon.runtime.clients import Client, ClientState
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.errors import ProtocolError, RankError, TryAgain
from baftd.memory.processes import is_process_key, process_key
from baftd.storage.base.recovery import NO_INSTANCE_ID
from baftd.system.procfs import file_id, start_time
from baftd.wire.messages import (
    Committed,
    ErrorReply,
    Hello,
    Welcome,
)
from baftd.wire.server import Peer

__all__ = ["HelloHandler"]

MAX_EPOCH_JUMP = 1 << 16
"""How far a trainer's epoch may be ahead of the newest epoch known on this node."""


class HelloHandler:
    """Handles `Hello` for all jobs."""

    def __init__(self, context: DaemonContext, snapshots: SnapshotHandler, rendezvous: RendezvousClient) -> None:
        self._context = context
        self._snapshots = snapshots
        self._rendezvous = rendezvous

    async def hello(self, job: LocalJob, peer: Peer, message: Hello) -> Client:
        """Register and return a trainer that connects for the first time or reconnects."""
        if message.rank >= message.world:
            raise RankError(
                f"job {job.name}: rank {message.rank} does not exist in a world of {message.world} ranks.",
                hint="RANK starts at 0. Check the environment for a WORLD_SIZE from another launcher.",
            )
        token = read_token(message.token) if message.token else None
        if token is not None:
            await self._learn_epoch(job, token, message.world)
            if job.closed:
                raise TryAgain(f"job {job.name} was removed from node {self._context.node} meanwhile.")
        fenced = token is not None and token != job.token
        client = self._identify(job, peer, message, token)
        if token is None:
            others = [
                (one.rank, one.pid, one.world)
                for one in job.clients.of_attempt(job.name, client.attempt_id)
                if one.alive
            ]
            validate_new_rank(job.name, client.rank, client.pid, client.world, self._context.node, others)
        client = job.clients.add(client)
        client.exit_wait = message.exit_wait
        client.framework_limit = message.framework_limit
        client.duplicates.on_hello(message)
        self._context.server.filter_duplicates(peer, client.duplicates)
        job.on_orphan_reconnect(client.writer)
        if token is not None:
            self._context.counters.add("reconnects")
            client.token = token
        history = job.machine.history
        welcome = Welcome(
            id=message.id,
            node=self._context.node,
            node_incarnation=self._context.instance_id,
            daemon_version=__version__,
            known_epoch=history.epoch,
            highest_step=history.highest_step,
            fenced=fenced,
            lock_path=client.lock_path,
            lock_file_id=file_id(client.lock_path),
            fixed_interval=self._context.settings.interval is not None,
            overhead_budget=self._context.settings.overhead_budget,
        )
        self._context.server.send(peer, welcome)
        job.log.info("hello", rank=client.rank, pid=client.pid, world=client.world, token=token is not None)
        if token is not None and not fenced and not client.has_ended:
            self._reattach(job, client)
        elif token is None:
            self._rendezvous.update(job, client.attempt_id)
        return client

    def _identify(self, job: LocalJob, peer: Peer, message: Hello, token: FencingToken | None) -> Client:
        """Build the table entry for the sender of `message`, and create its lock file."""
        key = process_key(message.pid_namespace, message.pid, message.pid_start, message.rank)
        client = Client(
            job=job.name,
            attempt_id=message.incarnation,
            rank=message.rank,
            world=message.world,
            pid=peer.pid or message.pid,
            pid_start=(start_time(peer.pid) or 0) if peer.pid else key,
            pid_visible=peer.pid > 0,
            peer=peer,
            strict=message.strict,
            former_writer=job.find_orphan(message.rank, token) if token is not None else None,
            version=message.client_version,
        )
        known = job.clients.find(*client.key)
        has_own_lock = not client.pid_visible or is_process_key((known or client).writer.start)
        in_use = {one.lock_path for one in job.clients.of_job(job.name) if one.alive}
        job.arena.remove_process_locks(client.rank, keep=in_use)
        client.lock_path = job.arena.create_lock(client.rank, key if has_own_lock else 0)
        return client

    async def _learn_epoch(self, job: LocalJob, token: FencingToken, world: int) -> None:
        """Accept a trainer's epoch that this node does not know, because its state and slots were lost."""
        if token.epoch > job.machine.history.epoch + MAX_EPOCH_JUMP:
            raise ProtocolError(
                f"job {job.name}: implausible fencing epoch {token.epoch}: the newest known fencing epoch is "
                f"{job.machine.history.epoch}.",
                field="token.epoch",
            )
        if token.epoch > job.machine.history.epoch:
            epoch = EpochMetadata(token, world, None, revision=-1)
            inventory = ShardInventory(self._context.node, NO_INSTANCE_ID, (), (epoch,))
            await self._context.coordinator.join(job.name, inventory)
            job.log.warning("epoch_learnt", epoch=token.epoch, why="a running trainer uses it")

    def _reattach(self, job: LocalJob, client: Client) -> None:
        """Send a reconnected, running trainer the current state, and grant it slots again."""
        client.state = ClientState.TRAINING
        assert client.token is not None
        token, view, send = wire_token(client.token), job.view, self._context.server.send
        if view is not None:
            send(client.peer, self._snapshots.cadence(job, token))
            for tier, newest in (("memory", view.committed), ("durable", view.durable)):
                if newest is not None and newest.epoch == client.token.epoch:
                    send(client.peer, Committed(token=token, step=newest.step, tier=tier))  # type: ignore[arg-type]
        if not self._snapshots.restore_registration(job, client):
            if view is not None and not view.has_own_commit:  # it may still be loading while the others wait for it
                client.resume.has_plan = True
                self._rendezvous.update(job, client.attempt_id)
            text = f"the layout of rank {client.rank} is no longer known on this node."
            send(client.peer, ErrorReply(code="usage", message=text, must_register=True))
        job.planner.on_reconnect(client)
