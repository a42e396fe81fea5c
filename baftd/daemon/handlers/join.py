"""Handling of trainers that join: the handshake, the rendezvous, and the replies that let them start training.

The daemon represents the ranks of its node. It reports their state to the rendezvous leader
(`baftd.daemon.recovery.leader`), relays the leader's replies, and loads their shards into slots when the leader asks.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, replace
from typing import Literal

from baftd import __version__
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardInventory, StoredShard
from baftd.checkpoint.recovery.planner import RestorePlan, format_ranks
from baftd.daemon.handlers.snapshot import SnapshotHandler
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.rendezvous import validate_new_rank
from baftd.daemon.recovery.partial_shards import PartialShards
from baftd.daemon.recovery.shard_loader import LoadResult, ShardLoader
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.daemon.slots.verify import NO_INSTANCE_ID
from baftd.errors import BaftError, Fenced, ProtocolError, RankError, TryAgain, Unreachable, UsageError
from baftd.memory.processes import is_process_key, process_key
from baftd.system.procfs import file_id, start_time
from baftd.wire.codec import error_reply, reply_error
from baftd.wire.messages import (
    Ack,
    Committed,
    ErrorReply,
    FetchChunks,
    Hello,
    Restored,
    Resume,
    ResumePlan,
    ResumeProgress,
    Welcome,
)
from baftd.wire.messages.nodes import (
    LoadShardsReply,
    LoadShardsRequest,
    RankPresence,
    RendezvousReply,
    RendezvousRequest,
)
from baftd.wire.records import read_inventory, read_plan
from baftd.wire.server import Peer

__all__ = ["JoinHandler"]

LEADER_TIMEOUT = 15.0
"""Seconds to wait for the leader, which delays its replies by a few seconds."""

MAX_EPOCH_JUMP = 1 << 16
"""How far a trainer's epoch may be ahead of the newest epoch known on this node."""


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


class JoinHandler:
    """Handles `Hello`, `Resume`, `FetchChunks` and `Restored` for all jobs."""

    def __init__(
        self, context: DaemonContext, clients: ClientTable, loader: ShardLoader, snapshots: SnapshotHandler
    ) -> None:
        self._context = context
        self._clients = clients
        self._loader = loader
        self._snapshots = snapshots
        self._attempts: dict[tuple[str, str], _LocalAttempt] = {}
        """Keyed by (job, attempt ID)."""
        self._loaded: dict[str, LoadResult] = {}
        """Job -> the shards that its newest attempt resumes from on this node."""
        self._partial: dict[str, PartialShards] = {}
        """Job -> the partial shards among those, while ranks read them."""

    # ------------------------------------------------------------------ hello

    async def hello(self, job: LocalJob, peer: Peer, message: Hello) -> None:
        """Register a trainer that connects for the first time or reconnects."""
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
            others = [(one.rank, one.pid, one.world) for one in self._members(job, client.attempt_id) if one.alive]
            validate_new_rank(job.name, client.rank, client.pid, client.world, self._context.node, others)
        client = self._clients.add(client)
        job.on_orphan_reconnect(job.writer_of(client))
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
        if token is not None and not fenced:
            self._reattach(job, client)
        elif token is None:
            self._update_attempt(job, client.attempt_id)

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
            framework=message.framework,
            strict=message.strict,
            former_writer=job.find_orphan(message.rank, token) if token is not None else None,
            version=message.client_version,
        )
        known = self._clients.find(*client.key)
        has_own_lock = not client.pid_visible or is_process_key((known or client).writer.start)
        in_use = {one.lock_path for one in self._clients.of_job(job.name) if one.alive}
        job.arena.remove_process_locks(client.rank, keep=in_use)
        client.lock_path = job.arena.create_lock(client.rank, key if has_own_lock else 0)
        return client

    async def _learn_epoch(self, job: LocalJob, token: FencingToken, world: int) -> None:
        """Accept a trainer's epoch that this node does not know, because its state and slots were lost."""
        if token.epoch > job.machine.history.epoch + MAX_EPOCH_JUMP:
            raise ProtocolError(
                f"job {job.name}: implausible token epoch {token.epoch}: the newest known epoch is "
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
        client.state = "training"
        job.progress.touch(self._context.clock())
        assert client.token is not None
        token, view, send = wire_token(client.token), job.view, self._context.server.send
        if view is not None:
            send(client.peer, self._snapshots.cadence(job, token))
            for tier, newest in (("memory", view.committed), ("durable", view.durable)):
                if newest is not None and newest.epoch == client.token.epoch:
                    send(client.peer, Committed(token=token, step=newest.step, tier=tier))  # type: ignore[arg-type]
        if not self._snapshots.restore_registration(job, client):
            if (
                view is not None and not view.has_own_commit
            ):  # it may still be loading while the other ranks wait for it
                client.has_restore_plan = True
                self._update_attempt(job, client.attempt_id)
            text = f"the layout of rank {client.rank} is no longer known on this node."
            send(client.peer, ErrorReply(code="usage", message=text, must_register=True))
        job.planner.on_reconnect(client)

    # ------------------------------------------------------------------ rendezvous

    def resume(self, job: LocalJob, client: Client, message: Resume) -> None:
        """Handle a rank's request for the checkpoint to resume from."""
        self._clients.check_alive(client)  # it holds its lock by now, so even an immediate exit is then noticed
        client.pending_requests["resume"] = message.id
        loaded = self._loaded.get(job.name)
        client.accepts_partial_shards = message.partial_shards
        if (
            client.has_restore_plan
            and loaded is not None
            and loaded.token.incarnation == client.attempt_id
            and self._can_read(job, client, loaded)
        ):
            self._send_plan(job, client, loaded)  # the request was repeated after a reconnect
            return
        if client.token is not None:
            raise UsageError(f"{client} of job {job.name} is already training and cannot resume.")
        client.state, client.resume_requested_at, client.resume_failed = "joining", self._context.clock(), False
        client.resume_options = (message.fresh, message.takeover, message.reshard)
        self._update_attempt(job, client.attempt_id)

    def _members(self, job: LocalJob, attempt_id: str) -> list[Client]:
        return [client for client in self._clients.of_job(job.name) if client.attempt_id == attempt_id]

    def _update_attempt(self, job: LocalJob, attempt_id: str) -> None:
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
            while not job.closed:
                attempt.changed.clear()
                members = self._members(job, attempt.attempt_id)
                if attempt.error is None and not any(client.alive for client in members):
                    return  # all ranks exited before asking to resume
                try:
                    phase = await self._report_to_leader(job, attempt, members)
                except (Unreachable, TryAgain) as error:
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
            self._attempts.pop((job.name, attempt.attempt_id), None)

    async def _report_to_leader(
        self, job: LocalJob, attempt: _LocalAttempt, members: list[Client]
    ) -> RendezvousReply | None:
        """Send one report and return the leader's reply, or None if the report must be repeated."""
        context = self._context
        leader = await context.coordinator.lead(job.name)
        report = RendezvousRequest(
            node=context.node,
            job=job.name,
            incarnation=attempt.attempt_id,
            world=members[0].world if members else 1,
            ranks=[_rank_state(client) for client in members if client.alive],
            failed=error_reply(attempt.error) if attempt.error is not None else None,
            lost=attempt.lost,
            known=attempt.last_phase,
            complete=attempt.all_arrived,
        )
        request = start_optional_task(context.ask(leader, report, timeout=LEADER_TIMEOUT))
        changed = asyncio.ensure_future(attempt.changed.wait())
        try:
            await asyncio.wait({request, changed}, return_when=asyncio.FIRST_COMPLETED)
            if not request.done():
                return None
            reply = request.result()
        except Unreachable:
            # The leader of an earlier attempt may be gone. Replace it at most once, and only before it has any state to
            # lose, so that two nodes that cannot reach each other do not take turns.
            if attempt.last_phase or attempt.replaced_leader or any(client.has_restore_plan for client in members):
                raise
            attempt.replaced_leader = True
            await context.coordinator.lead(job.name, unreachable=leader)
            return None
        finally:
            changed.cancel()
            request.cancel()
        if not isinstance(reply, RendezvousReply):
            raise ProtocolError(f"unexpected rendezvous reply from node {leader}: {type(reply).__name__}.")
        return reply

    def _handle_phase(self, job: LocalJob, attempt: _LocalAttempt, phase: RendezvousReply) -> bool:
        """Act on the leader's reply. Return True if the rendezvous is over."""
        attempt.last_phase = phase.phase
        attempt.all_arrived = attempt.all_arrived or not phase.missing
        if phase.phase == "failed":
            # Older daemons may send no error.
            unknown = ErrorReply(code="error", message=f"job {job.name} failed to start.")
            self._fail(job, attempt, reply_error(phase.error or unknown))
            return True
        if phase.phase == "trains":
            self._release_ranks(job, attempt)
            return True
        if phase.phase == "waiting":
            self._send_waiting(job, attempt, phase)
            return False
        loaded = self._loaded.get(job.name)
        waiting = [client for client in self._members(job, attempt.attempt_id) if "resume" in client.pending_requests]
        attempt.lost = bool(waiting) and (
            loaded is None
            or loaded.token.incarnation != attempt.attempt_id
            or not all(self._can_read(job, client, loaded) for client in waiting)
        )
        if loaded is not None and not attempt.lost:
            for client in waiting:
                self._send_plan(job, client, loaded)
        return False

    def _can_read(self, job: LocalJob, client: Client, loaded: LoadResult) -> bool:
        """Return True if `loaded` has all shards that the rank needs, and the rank can fetch any missing chunks."""
        if loaded.needs_all_shards and loaded.plan.checkpoint is not None and len(loaded.images) < loaded.plan.world:
            return False
        has_partial = any(image.partial for image in loaded.images.values())
        return not has_partial or (client.accepts_partial_shards and job.name in self._partial)

    def _send_waiting(self, job: LocalJob, attempt: _LocalAttempt, phase: RendezvousReply) -> None:
        """Send the rendezvous progress to the waiting ranks."""
        for client in self._members(job, attempt.attempt_id):
            if "resume" in client.pending_requests and client.alive:
                progress = ResumeProgress(
                    id=client.pending_requests["resume"],
                    phase=phase.text,
                    missing=phase.missing,
                    waited=phase.waited,
                    deadline=phase.deadline,
                )
                self._context.server.send(client.peer, progress)

    def _fail(self, job: LocalJob, attempt: _LocalAttempt, error: BaftError) -> None:
        """Report the failure of an attempt to all its ranks on this node."""
        job.log.warning("start_failed", why=str(error), code=error.code)
        job.stats.failed_attempt = (job.token, error)
        if job.token is not None and job.token.incarnation == attempt.attempt_id:
            self._close_partial_shards(job)
        for client in self._members(job, attempt.attempt_id):
            client.resume_failed = client.state in ("joining", "restoring", "left")
            for kind in ("resume", "restored"):
                request_id = client.pending_requests.pop(kind, None)
                if request_id is not None and client.alive:
                    self._context.server.send(client.peer, error_reply(error, id=request_id))

    # ------------------------------------------------------------------ loading shards

    async def load_shards(self, job: LocalJob, message: LoadShardsRequest) -> LoadShardsReply:
        """Load the shards that this node's ranks resume from into slots."""
        started = self._context.clock()
        token = read_token(message.token)
        plan = read_plan(message.plan)

        def knows_epoch(job: LocalJob) -> bool:
            head = job.machine.history.head
            return head is not None and head.token == token and head.parent == plan.checkpoint

        while not knows_epoch(job):  # the view with the new epoch may not have arrived yet
            try:
                job.apply(job.machine.apply_view(await self._context.coordinator.view(job.name)))
                break
            except Unreachable:  # retry: the leader would conclude that this node is unreachable
                if self._context.clock() - started > self._context.settings.rendezvous_timeout:
                    raise
                await asyncio.sleep(1.0)
        if job.token != token:
            raise Fenced(f"job {job.name}: epoch {token.epoch} is not the newest on node {self._context.node}.")
        if not knows_epoch(job):
            raise TryAgain(f"job {job.name}: node {message.node} no longer leads this run's rendezvous.")
        for client in self._clients.of_job(job.name):
            if client.attempt_id != token.incarnation and not client.alive:
                self._clients.remove(client)

        def on_progress(what: str, done: int, total: int) -> None:
            self._context.call_in_loop(self._send_load_progress, job, token.incarnation, what, done, total, started)

        loaded = self._loaded.get(job.name)
        if loaded is None or (loaded.token, loaded.plan.checkpoint) != (token, plan.checkpoint):
            self._close_partial_shards(job)
            self._loaded.pop(job.name, None)
            loaded = LoadResult(token, plan)
        remote = self._remote_sources(job, token, plan, message.chunk_sources)
        # Do not verify again what the leader's previous request has just loaded.
        verified = {rank: image for rank, image in loaded.images.items() if message.chunk_sources and not image.partial}
        whole = {rank: held for rank, held in plan.sources.items() if rank not in remote and rank not in verified}
        images, bad = await self._loader.load(job, replace(plan, sources=whole), on_progress)
        images.update(verified)
        for source in bad:
            if not source.absent and source.tier == "memory" and source.node == self._context.node:
                assert plan.checkpoint is not None
                job.apply(job.machine.damaged(source.rank, plan.checkpoint, source.reason))
        if job.token != token or job.closed:
            raise Fenced(f"job {job.name}: another run took over while step {plan.step} was being loaded.")
        if remote and not bad:
            partial = self._partial.setdefault(job.name, PartialShards(self._context, job, token))
            opened, bad = await partial.open(remote)
            images.update(opened)
        if not bad:
            self._loaded[job.name] = LoadResult(token, plan, images, message.reshard)
        return LoadShardsReply(bad=bad)

    def _remote_sources(
        self, job: LocalJob, token: FencingToken, plan: RestorePlan, record: bytes
    ) -> dict[int, list[StoredShard]]:
        """Return the chunk sources of each shard to open as a partial shard. Trainers of 0.1.0 need full shards."""
        waiting = [client for client in self._members(job, token.incarnation) if "resume" in client.pending_requests]
        if not record or not all(client.accepts_partial_shards for client in waiting):
            return {}
        sources: dict[int, list[StoredShard]] = {}
        for stored in read_inventory(record).shards:
            rank, planned = stored.shard.rank, plan.sources.get(stored.shard.rank)
            if planned is not None and job.machine.find_slot(rank, planned.shard.checkpoint) is None:
                sources.setdefault(rank, []).append(stored)
        return sources

    async def fetch_chunks(self, job: LocalJob, client: Client, message: FetchChunks) -> None:
        """Fetch the chunks of partial shards that a rank is about to read."""
        token = self._snapshots.authorize(job, client, message.token, message.rank)
        try:
            await self._fetch_chunks(job, client, message)
        except TryAgain as error:
            failed = job.stats.failed_attempt
            if failed is None or failed[0] != token:
                raise
            raise TryAgain(failed[1].message, hint=failed[1].hint or error.hint) from error  # name the original cause
        self._context.server.send(client.peer, Ack(id=message.id))

    async def _fetch_chunks(self, job: LocalJob, client: Client, message: FetchChunks) -> None:
        context, partial, started = self._context, self._partial.get(job.name), self._context.clock()
        if partial is None or client.rank not in partial.readers:
            raise TryAgain(
                f"job {job.name}: node {context.node} no longer has the shards that {client} is reading, because "
                "another rank failed or the daemon restarted.",
                hint="Restart the job; the checkpoint is unchanged.",
            )

        def send_progress() -> None:
            now = context.clock()
            if now - max(started, client.progress_sent_at) >= 1.0:
                client.progress_sent_at = now
                progress = ResumeProgress(id=message.id, phase="fetching tensor ranges", waited=now - started)
                context.server.send(client.peer, progress)

        await partial.fetch(message.chunks, lambda: context.call_in_loop(send_progress))

    def stop_reading(self, job: LocalJob, client: Client) -> None:
        """Record that a rank has closed its checkpoint, and remove the partial shards after the last one."""
        partial = self._partial.get(job.name)
        if partial is not None and job.token is not None and job.token.incarnation == client.attempt_id:
            partial.readers.discard(client.rank)
            members = self._members(job, client.attempt_id)
            if not partial.readers and not any("resume" in one.pending_requests and one.alive for one in members):
                self._close_partial_shards(job)

    def _close_partial_shards(self, job: LocalJob) -> None:
        partial = self._partial.pop(job.name, None)
        if partial is not None:
            partial.close()

    def _send_load_progress(
        self, job: LocalJob, attempt_id: str, what: str, done: int, total: int, started: float
    ) -> None:
        now = self._context.clock()
        for client in self._members(job, attempt_id):
            if "resume" in client.pending_requests and now - client.progress_sent_at >= 1.0:
                client.progress_sent_at = now
                phase = f"restoring {what}: {done / 1e6:.0f} of {total / 1e6:.0f} MB"
                progress = ResumeProgress(id=client.pending_requests["resume"], phase=phase, waited=now - started)
                self._context.server.send(client.peer, progress)

    def _send_plan(self, job: LocalJob, client: Client, loaded: LoadResult) -> None:
        request_id = client.pending_requests.pop("resume", None)
        if request_id is None:
            return
        plan = loaded.plan
        client.state, client.has_restore_plan = "restoring", True
        if job.name in self._partial:
            self._partial[job.name].readers.add(client.rank)
        reply = ResumePlan(
            id=request_id,
            token=wire_token(loaded.token),
            step=plan.step,
            updates=plan.updates,
            epoch=plan.checkpoint.epoch if plan.checkpoint else 0,
            source=loaded.images.get(client.rank) if plan.world == client.world else None,
            tier=loaded.tier(client.rank),
            passed_over=[text[:4000] for text in plan.passed_over],
            durable=self._context.tier is not None,
            seconds=self._context.clock() - client.resume_requested_at,
            world=plan.world if plan.checkpoint else 0,
            shards=loaded.shards(),
            divided=plan.is_deduplicated and not loaded.reshard,
        )
        self._context.server.send(client.peer, reply)

    # ------------------------------------------------------------------ load results

    async def restored(self, job: LocalJob, client: Client, message: Restored) -> None:
        """Handle a rank's report that it loaded its checkpoint or failed to."""
        token = self._snapshots.authorize(job, client, message.token, message.rank)
        client.pending_requests["restored"] = message.id
        if not message.keep_open:
            self.stop_reading(job, client)
        if message.ok:
            job.apply(job.machine.restored(client.rank, token))
            client.loaded = True
            self._update_attempt(job, client.attempt_id)
        else:
            await self._on_load_failure(job, client, token, message.reason)

    def mark_loaded(self, job: LocalJob, client: Client) -> None:
        """Mark a rank as loaded because it has registered or trained, even if its `Restored` message was lost."""
        if not client.loaded:
            client.loaded = True
            if (job.name, client.attempt_id) in self._attempts:
                self._update_attempt(job, client.attempt_id)

    def _release_ranks(self, job: LocalJob, attempt: _LocalAttempt) -> None:
        token = job.token
        if token is None or token.incarnation != attempt.attempt_id:
            self._fail(job, attempt, Fenced(f"job {job.name}: another run has taken over."))
            return
        job.progress.touch(self._context.clock())
        job.rank_lost_in = None  # any rank that died while loading has been replaced
        for client in self._members(job, attempt.attempt_id):
            client.token, client.state, client.loaded = token, "training", True
            request_id = client.pending_requests.pop("restored", None)
            if request_id is not None:
                # Send the schedule before the first step boundary, so that all ranks agree on whether to snapshot it.
                self._context.server.send(client.peer, self._snapshots.cadence(job, wire_token(token)))
                self._context.server.send(client.peer, Ack(id=request_id))
        job.remove_stale_ranks()  # an earlier attempt with more ranks may have left locks and control pages
        loaded = self._loaded.get(job.name)
        job.log.info("restored", epoch=token.epoch, step=loaded.plan.step if loaded else None)
        members = [client for client in self._members(job, attempt.attempt_id) if client.resume_requested_at]
        if loaded is not None and members:  # otherwise the attempt resumed under the previous daemon
            seconds = self._context.clock() - min(client.resume_requested_at for client in members)
            job.recorder.on_resume(loaded.plan.step, [loaded.tier(client.rank) for client in members], seconds)

    async def _on_load_failure(self, job: LocalJob, client: Client, token: FencingToken, reason: str) -> None:
        """Abort the attempt because one rank failed to load. Reverify its shards, and quarantine only corrupt ones."""
        loaded = self._loaded.get(job.name)
        error = BaftError(
            f"job {job.name}: rank {client.rank} (pid {client.pid} on node {self._context.node}) could not load its "
            f"checkpoint: {reason}",
        )
        damaged: list[int] = []
        for bad in await self._loader.reverify(job, loaded, client.rank) if loaded is not None else ():
            job.counters.add("quarantined")
            await self._context.coordinator.source_failed(job.name, token, bad)
            job.apply(job.machine.damaged(bad.rank, bad.checkpoint, bad.reason))
            damaged.append(bad.rank)
        if damaged:
            error.hint = (
                f"The data of {format_ranks(damaged)} was corrupt; the next run uses another copy or an older step."
            )
        job.log.error("load_failed", rank=client.rank, damaged=damaged, why=reason)
        self._abort(job, client.attempt_id, error)

    def _abort(self, job: LocalJob, attempt_id: str, error: BaftError) -> None:
        """Fail the attempt on all nodes because this node's ranks cannot continue."""
        self._update_attempt(job, attempt_id)
        attempt = self._attempts[job.name, attempt_id]
        attempt.error = attempt.error or error

    # ------------------------------------------------------------------ failures

    def on_rank_death(self, job: LocalJob, client: Client) -> None:
        """Handle a trainer's death during a rendezvous, aborting the attempt if other ranks wait for it."""
        self.stop_reading(job, client)
        attempt = self._attempts.get((job.name, client.attempt_id))
        if attempt is None:
            return
        if "resume" in client.pending_requests or client.has_restore_plan:
            what = "the ranks were loading" if client.has_restore_plan else "the ranks were gathering to resume"
            who = f"rank {client.rank} (pid {client.pid} on node {self._context.node})"
            error = TryAgain(
                f"job {job.name}: {who} died while {what}.",
                hint="Restart the job. That rank's output shows why it died.",
            )
            self._abort(job, client.attempt_id, error)
        else:
            attempt.changed.set()

    def close(self, job: LocalJob) -> None:
        """Drop the job's load result and wake its rendezvous tasks."""
        self._loaded.pop(job.name, None)
        self._close_partial_shards(job)
        for (name, _), attempt in self._attempts.items():
            if name == job.name:
                attempt.changed.set()


def _rank_state(client: Client) -> RankPresence:
    state: Literal["here", "resumes", "loads", "loaded"] = "here"
    if "resume" in client.pending_requests:
        state = "resumes"
    elif client.loaded:
        state = "loaded"
    elif client.has_restore_plan or client.token is not None:
        state = "loads"
    fresh, takeover, reshard = client.resume_options
    return RankPresence(rank=client.rank, pid=client.pid, state=state, fresh=fresh, takeover=takeover, reshard=reshard)
