"""Handling of trainers that join: the handshake, the rendezvous, and the replies that let them start training.

The daemon represents the ranks of its node. It reports their state to the rendezvous leader
(`baftd.daemon.recovery.leader`), relays the leader's replies, and loads their shards into slots when the leader asks.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Literal

from baftd import __version__
from baftd.checkpoint.model.ids import Token
from baftd.checkpoint.model.metadata import EpochFacts, Inventory
from baftd.checkpoint.recovery.planner import name_ranks
from baftd.daemon.handlers.snapshot import Trainer
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.job.rendezvous import check_newcomer
from baftd.daemon.recovery.shard_loader import Bringer, Brought
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import Context, may_go_unheard
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.daemon.slots.verify import NO_PLACE
from baftd.errors import BaftError, Fenced, ProtocolError, RankError, TryAgain, Unreachable, UsageError
from baftd.procfs import start_time
from baftd.wire.codec import error_reply, reply_error
from baftd.wire.messages import (
    Ack,
    Committed,
    ErrorReply,
    Hello,
    Restored,
    Resume,
    ResumePlan,
    ResumeProgress,
    Welcome,
)
from baftd.wire.messages.nodes import Bring, BringReply, RankHere, StartNews, StartPhase
from baftd.wire.records import read_plan
from baftd.wire.server import Peer

__all__ = ["Joining"]

ANSWER_TIMEOUT = 15.0
"""Seconds to wait for the leader, which delays its replies by a few seconds."""

BELIEVED = 1 << 16
"""How far a trainer's epoch may be ahead of the newest epoch known on this node."""


@dataclass
class _Start:
    """This node's state in the rendezvous of one attempt."""

    incarnation: str
    changed: asyncio.Event
    known: Literal["", "waiting", "ready", "trains", "failed"] = ""
    """The phase that the leader last reported."""
    lost: bool = False
    complete: bool = False
    """Whether a leader has reported that all ranks have arrived."""
    failed: BaftError | None = None
    """The error that stops this node's ranks, if any."""


class Joining:
    """Handles `Hello`, `Resume` and `Restored` for all jobs."""

    def __init__(self, context: Context, clients: ClientTable, bringer: Bringer, trainer: Trainer) -> None:
        self._context = context
        self._clients = clients
        self._bringer = bringer
        self._trainer = trainer
        self._starts: dict[tuple[str, str], _Start] = {}
        """Keyed by (job, attempt ID)."""
        self._brought: dict[str, Brought] = {}
        """Job -> the shards that its newest attempt resumes from on this node."""

    # ------------------------------------------------------------------ hello

    async def hello(self, job: JobOnNode, peer: Peer, message: Hello) -> None:
        """Register a trainer that connects for the first time or reconnects."""
        if message.rank >= message.world:
            raise RankError(
                f"job {job.name}: rank {message.rank} does not exist in a world of {message.world} ranks.",
                hint="RANK starts at 0. Check the environment for a WORLD_SIZE from another launcher.",
            )
        token = read_token(message.token) if message.token else None
        if token is not None:
            await self._learn(job, token, message.world)
            if job.closed:
                raise TryAgain(f"job {job.name} was removed from node {self._context.node} meanwhile.")
        fenced = token is not None and token != job.token
        pid = peer.pid
        client = Client(
            job=job.name,
            incarnation=message.incarnation,
            rank=message.rank,
            world=message.world,
            pid=pid or message.pid,
            # A process in another PID namespace reports its own PID; only its lock is trusted for liveness.
            pid_start=(start_time(pid) or 0) if pid else message.pid_start,
            visible=pid > 0,
            peer=peer,
            framework=message.framework,
            lock_path=job.arena.create_lock(message.rank),
        )
        if token is None:
            others = [(one.rank, one.pid, one.world) for one in self._members(job, client.incarnation) if one.alive]
            check_newcomer(job.name, client.rank, client.pid, client.world, self._context.node, others)
        client = self._clients.add(client)
        job.adopted(job.writer_of(client))
        if token is not None:
            self._context.counters.add("reconnects")
            client.token = token
        history = job.core.history
        welcome = Welcome(
            id=message.id,
            node=self._context.node,
            node_incarnation=self._context.incarnation,
            daemon_version=__version__,
            known_epoch=history.epoch,
            highest_step=history.highest_step,
            fenced=fenced,
            lock_path=client.lock_path,
        )
        self._context.server.send(peer, welcome)
        job.log.info("hello", rank=client.rank, pid=client.pid, world=client.world, token=token is not None)
        if token is not None and not fenced:
            self._go_on(job, client)
        elif token is None:
            self._follow(job, client.incarnation)

    async def _learn(self, job: JobOnNode, said: Token, world: int) -> None:
        """Accept a trainer's epoch that this node does not know, because its state and slots were lost."""
        if said.epoch > job.core.history.epoch + BELIEVED:
            raise ProtocolError(
                f"job {job.name}: implausible token epoch {said.epoch}: the newest known epoch is "
                f"{job.core.history.epoch}.",
                field="token.epoch",
            )
        if said.epoch > job.core.history.epoch:
            epoch = EpochFacts(said, world, None, revision=-1)
            inventory = Inventory(self._context.node, NO_PLACE, (), (epoch,))
            await self._context.coordinator.join(job.name, inventory)
            job.log.warning("epoch_learnt", epoch=said.epoch, why="a running trainer uses it")

    def _go_on(self, job: JobOnNode, client: Client) -> None:
        """Send a reconnected, running trainer the current state, and grant it slots again."""
        client.state = "training"
        job.pace.touch(self._context.clock())
        assert client.token is not None
        token, view, send = wire_token(client.token), job.view, self._context.server.send
        if view is not None:
            send(client.peer, self._trainer.cadence(job, token))
            for tier, newest in (("memory", view.committed), ("durable", view.durable)):
                if newest is not None and newest.epoch == client.token.epoch:
                    send(client.peer, Committed(token=token, step=newest.step, tier=tier))  # type: ignore[arg-type]
        if not self._trainer.declare_again(job, client):
            if view is not None and not view.begun:  # it may still be loading while the other ranks wait for it
                client.loads = True
                self._follow(job, client.incarnation)
            text = f"the layout of rank {client.rank} is no longer known on this node."
            send(client.peer, ErrorReply(code="usage", message=text, field="declare"))
        job.pacing.greeted(client)

    # ------------------------------------------------------------------ rendezvous

    def resume(self, job: JobOnNode, client: Client, message: Resume) -> None:
        """Handle a rank's request for the checkpoint to resume from."""
        client.asked["resume"] = message.id
        loaded = self._brought.get(job.name)
        if client.loads and loaded is not None and loaded.token.incarnation == client.incarnation:
            self._announce_to(job, client, loaded)  # the request was repeated after a reconnect
            return
        if client.token is not None:
            raise UsageError(f"{client} of job {job.name} is already training and cannot resume.")
        client.state, client.since, client.refused = "joining", self._context.clock(), False
        client.wishes = (message.fresh, message.takeover, message.reshard)
        self._follow(job, client.incarnation)

    def _members(self, job: JobOnNode, incarnation: str) -> list[Client]:
        return [client for client in self._clients.of_job(job.name) if client.incarnation == incarnation]

    def _follow(self, job: JobOnNode, incarnation: str) -> None:
        """Join the rendezvous of an attempt, or trigger a new report of this node's ranks."""
        attempt = self._starts.get((job.name, incarnation))
        if attempt is None:
            attempt = self._starts[job.name, incarnation] = _Start(incarnation, asyncio.Event())
            self._context.tasks.start(self._take_part(job, attempt), f"rendezvous of {job.name} on this node")
        attempt.changed.set()

    async def _take_part(self, job: JobOnNode, start: _Start) -> None:
        """Report to the leader and relay its replies to the ranks, until the attempt trains or fails."""
        unreachable_since: float | None = None
        try:
            while not job.closed:
                start.changed.clear()
                members = self._members(job, start.incarnation)
                if start.failed is None and not any(client.alive for client in members):
                    return  # all ranks exited before asking to resume
                try:
                    phase = await self._tell(job, start, members)
                except (Unreachable, TryAgain) as error:
                    now = self._context.clock()
                    if unreachable_since is None:
                        unreachable_since = now
                        job.log.warning("leader_not_reached", why=str(error), note="this node's ranks keep waiting")
                    waited, limit = now - unreachable_since, self._context.settings.rendezvous_timeout
                    if waited > limit:
                        self._fail(job, start, error)
                        return
                    self._say(job, start, StartPhase(phase="waiting", text=str(error), waited=waited, deadline=limit))
                    await asyncio.sleep(1.0)
                    continue
                except BaftError as error:
                    self._fail(job, start, error)
                    return
                unreachable_since = None
                if phase is not None and self._take(job, start, phase):
                    return
        finally:
            self._starts.pop((job.name, start.incarnation), None)

    async def _tell(self, job: JobOnNode, start: _Start, members: list[Client]) -> StartPhase | None:
        """Send one report and return the leader's reply, or None if the ranks' state changed first."""
        context = self._context
        leader = await context.coordinator.lead(job.name)
        report = StartNews(
            node=context.node,
            job=job.name,
            incarnation=start.incarnation,
            world=members[0].world if members else 1,
            ranks=[_here(client) for client in members if client.alive],
            failed=error_reply(start.failed) if start.failed is not None else None,
            lost=start.lost,
            known=start.known,
            complete=start.complete,
        )
        request = may_go_unheard(context.ask(leader, report, timeout=ANSWER_TIMEOUT))
        changed = asyncio.ensure_future(start.changed.wait())
        try:
            await asyncio.wait({request, changed}, return_when=asyncio.FIRST_COMPLETED)
            if not request.done():
                return None
            reply = request.result()
        finally:
            changed.cancel()
            request.cancel()
        if not isinstance(reply, StartPhase):
            raise ProtocolError(f"unexpected rendezvous reply from node {leader}: {type(reply).__name__}.")
        return reply

    def _take(self, job: JobOnNode, start: _Start, phase: StartPhase) -> bool:
        """Act on the leader's reply. Return True if the rendezvous is over."""
        start.known = phase.phase
        start.complete = start.complete or not phase.missing
        if phase.phase == "failed":
            # Older daemons may send no error.
            unknown = ErrorReply(code="error", message=f"job {job.name} failed to start.")
            self._fail(job, start, reply_error(phase.error or unknown))
            return True
        if phase.phase == "trains":
            self._all_loaded(job, start)
            return True
        if phase.phase == "waiting":
            self._say(job, start, phase)
            return False
        loaded = self._brought.get(job.name)
        waiting = [client for client in self._members(job, start.incarnation) if "resume" in client.asked]
        start.lost = bool(waiting) and (loaded is None or loaded.token.incarnation != start.incarnation)
        if loaded is not None and not start.lost:
            for client in waiting:
                self._announce_to(job, client, loaded)
        return False

    def _say(self, job: JobOnNode, start: _Start, phase: StartPhase) -> None:
        """Send the rendezvous progress to the waiting ranks."""
        for client in self._members(job, start.incarnation):
            if "resume" in client.asked and client.alive:
                progress = ResumeProgress(
                    id=client.asked["resume"],
                    phase=phase.text,
                    missing=phase.missing,
                    waited=phase.waited,
                    deadline=phase.deadline,
                )
                self._context.server.send(client.peer, progress)

    def _fail(self, job: JobOnNode, start: _Start, error: BaftError) -> None:
        """Report the failure of an attempt to all its ranks on this node."""
        job.log.warning("start_failed", why=str(error), code=error.code)
        job.training.failed_start = (job.token, error)
        for client in self._members(job, start.incarnation):
            client.refused = client.state in ("joining", "restoring", "left")
            for kind in ("resume", "restored"):
                request_id = client.asked.pop(kind, None)
                if request_id is not None and client.alive:
                    self._context.server.send(client.peer, error_reply(error, id=request_id))

    # ------------------------------------------------------------------ loading shards

    async def bring(self, job: JobOnNode, message: Bring) -> BringReply:
        """Load the shards that this node's ranks resume from into slots."""
        started = self._context.clock()
        token = read_token(message.token)
        plan = read_plan(message.plan)

        def knows_epoch(job: JobOnNode) -> bool:
            head = job.core.history.head
            return head is not None and head.token == token and head.parent == plan.checkpoint

        while not knows_epoch(job):  # the view with the new epoch may not have arrived yet
            try:
                job.apply(job.core.take_view(await self._context.coordinator.view(job.name)))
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
            if client.incarnation != token.incarnation and not client.alive:
                self._clients.remove(client)

        def on_progress(what: str, done: int, total: int) -> None:
            self._context.loop_call(self._say_progress, job, token.incarnation, what, done, total, started)

        images, bad = await self._bringer.bring(job, plan, on_progress)
        for source in bad:
            if source.tier == "memory" and source.node == self._context.node:
                assert plan.checkpoint is not None
                job.apply(job.core.damaged(source.rank, plan.checkpoint, source.reason))
        if not bad:
            self._brought[job.name] = Brought(token, plan, images, message.reshard)
        return BringReply(bad=bad)

    def _say_progress(self, job: JobOnNode, incarnation: str, what: str, done: int, total: int, started: float) -> None:
        now = self._context.clock()
        for client in self._members(job, incarnation):
            if "resume" in client.asked and now - client.told >= 1.0:
                client.told = now
                phase = f"restoring {what}: {done / 1e6:.0f} of {total / 1e6:.0f} MB"
                progress = ResumeProgress(id=client.asked["resume"], phase=phase, waited=now - started)
                self._context.server.send(client.peer, progress)

    def _announce_to(self, job: JobOnNode, client: Client, brought: Brought) -> None:
        request_id = client.asked.pop("resume", None)
        if request_id is None:
            return
        plan = brought.plan
        client.state, client.loads = "restoring", True
        reply = ResumePlan(
            id=request_id,
            token=wire_token(brought.token),
            step=plan.step,
            updates=plan.updates,
            epoch=plan.checkpoint.epoch if plan.checkpoint else 0,
            source=brought.images.get(client.rank) if plan.world == client.world else None,
            tier=brought.tier(client.rank),
            passed_over=[text[:4000] for text in plan.passed_over],
            durable=self._context.tier is not None,
            seconds=self._context.clock() - client.since,
            world=plan.world if plan.checkpoint else 0,
            shards=brought.shards(),
            divided=plan.divided and not brought.reshard,
        )
        self._context.server.send(client.peer, reply)

    # ------------------------------------------------------------------ load results

    async def restored(self, job: JobOnNode, client: Client, message: Restored) -> None:
        """Handle a rank's report that it loaded its checkpoint or failed to."""
        token = self._trainer.admit(job, client, message.token, message.rank)
        client.asked["restored"] = message.id
        if message.ok:
            job.apply(job.core.restored(client.rank, token))
            client.loaded = True
            self._follow(job, client.incarnation)
        else:
            await self._cannot_load(job, client, token, message.reason)

    def trains(self, job: JobOnNode, client: Client) -> None:
        """Mark a rank as loaded because it has registered or trained, even if its `Restored` message was lost."""
        if not client.loaded:
            client.loaded = True
            if (job.name, client.incarnation) in self._starts:
                self._follow(job, client.incarnation)

    def _all_loaded(self, job: JobOnNode, start: _Start) -> None:
        token = job.token
        if token is None or token.incarnation != start.incarnation:
            self._fail(job, start, Fenced(f"job {job.name}: another run has taken over."))
            return
        job.pace.touch(self._context.clock())
        job.lost_in = None  # any rank that died while loading has been replaced
        for client in self._members(job, start.incarnation):
            client.token, client.state, client.loaded = token, "training", True
            request_id = client.asked.pop("restored", None)
            if request_id is not None:
                # Send the schedule before the first step boundary, so that all ranks agree on whether to snapshot it.
                self._context.server.send(client.peer, self._trainer.cadence(job, wire_token(token)))
                self._context.server.send(client.peer, Ack(id=request_id))
        job.tidy()  # an earlier attempt with more ranks may have left locks and control pages
        loaded = self._brought.get(job.name)
        job.log.info("restored", epoch=token.epoch, step=loaded.plan.step if loaded else None)

    async def _cannot_load(self, job: JobOnNode, client: Client, token: Token, reason: str) -> None:
        """Abort the attempt because one rank failed to load. Reverify its shards, and quarantine only corrupt ones."""
        loaded = self._brought.get(job.name)
        error = BaftError(
            f"job {job.name}: rank {client.rank} (pid {client.pid} on node {self._context.node}) could not load its "
            f"checkpoint: {reason}",
        )
        damaged: list[int] = []
        for bad in await self._bringer.check_again(job, loaded, client.rank) if loaded is not None else ():
            job.counters.add("quarantined")
            await self._context.coordinator.source_failed(job.name, token, bad)
            job.apply(job.core.damaged(bad.rank, bad.checkpoint, bad.reason))
            damaged.append(bad.rank)
        if damaged:
            error.hint = f"The data of {name_ranks(damaged)} was corrupt; the next run will resume from an older step."
        job.log.error("load_failed", rank=client.rank, damaged=damaged, why=reason)
        self._give_up(job, client.incarnation, error)

    def _give_up(self, job: JobOnNode, incarnation: str, error: BaftError) -> None:
        """Fail the attempt on all nodes because this node's ranks cannot continue."""
        self._follow(job, incarnation)
        attempt = self._starts[job.name, incarnation]
        attempt.failed = attempt.failed or error

    # ------------------------------------------------------------------ failures

    def died(self, job: JobOnNode, client: Client) -> None:
        """Handle a trainer's death during a rendezvous, aborting the attempt if other ranks wait for it."""
        attempt = self._starts.get((job.name, client.incarnation))
        if attempt is None:
            return
        if "resume" in client.asked or client.loads:
            what = "the ranks were loading" if client.loads else "the ranks were gathering to resume"
            who = f"rank {client.rank} (pid {client.pid} on node {self._context.node})"
            error = TryAgain(
                f"job {job.name}: {who} died while {what}.",
                hint="Restart the job. That rank's output shows why it died.",
            )
            self._give_up(job, client.incarnation, error)
        else:
            attempt.changed.set()

    def close(self, job: JobOnNode) -> None:
        """Drop the job's load result and wake its rendezvous tasks."""
        self._brought.pop(job.name, None)
        for (name, _), attempt in self._starts.items():
            if name == job.name:
                attempt.changed.set()


def _here(client: Client) -> RankHere:
    state: Literal["here", "resumes", "loads", "loaded"] = "here"
    if "resume" in client.asked:
        state = "resumes"
    elif client.loaded:
        state = "loaded"
    elif client.loads or client.token is not None:
        state = "loads"
    fresh, takeover, reshard = client.wishes
    return RankHere(rank=client.rank, pid=client.pid, state=state, fresh=fresh, takeover=takeover, reshard=reshard)
