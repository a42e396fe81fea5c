"""How training processes come in: hello, the start that they take part in, and the answers that let them train.

This daemon speaks for the ranks of its node: it tells the daemon that leads the start how far they are, and them what
comes of it (`leading.py`). It brings what they resume from into its slots when it is told to.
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
"""Seconds within which the daemon that leads a start must answer; it holds an answer back for a few."""

BELIEVED = 1 << 16
"""How far above the newest epoch known here a training process's own may lie."""


@dataclass
class _Start:
    """A start of a job as this node takes part in it."""

    incarnation: str
    changed: asyncio.Event
    known: Literal["", "waiting", "ready", "trains", "failed"] = ""
    """The phase that was told last."""
    lost: bool = False
    complete: bool = False
    """A leader has said that all ranks have come."""
    failed: BaftError | None = None
    """Why its ranks here cannot go on."""


class Joining:
    """Answers hello, resume and restored of all jobs."""

    def __init__(self, context: Context, clients: ClientTable, bringer: Bringer, trainer: Trainer) -> None:
        self._context = context
        self._clients = clients
        self._bringer = bringer
        self._trainer = trainer
        self._starts: dict[tuple[str, str], _Start] = {}
        """By job and incarnation."""
        self._brought: dict[str, Brought] = {}
        """Job -> what its newest start resumes from here."""

    # ------------------------------------------------------------------ hello

    async def hello(self, job: JobOnNode, peer: Peer, message: Hello) -> None:
        """A process says who it is, for the first time or after a reconnect."""
        if message.rank >= message.world:
            raise RankError(
                f"job {job.name}: rank {message.rank} does not exist in a world of {message.world} ranks.",
                hint="RANK counts from 0; is WORLD_SIZE of another launcher in the environment?",
            )
        said = read_token(message.token) if message.token else None
        if said is not None:
            await self._learn(job, said, message.world)
            if job.closed:
                raise TryAgain(f"job {job.name} was removed from node {self._context.node} meanwhile.")
        fenced = said is not None and said != job.token
        pid = peer.pid
        client = Client(
            job=job.name,
            incarnation=message.incarnation,
            rank=message.rank,
            world=message.world,
            pid=pid or message.pid,
            # Of a process in another PID namespace only its own word is there; nothing but its lock is trusted then.
            pid_start=(start_time(pid) or 0) if pid else message.pid_start,
            visible=pid > 0,
            peer=peer,
            framework=message.framework,
            lock_path=job.arena.create_lock(message.rank),
        )
        if said is None:
            others = [(one.rank, one.pid, one.world) for one in self._members(job, client.incarnation) if one.alive]
            check_newcomer(job.name, client.rank, client.pid, client.world, self._context.node, others)
        client = self._clients.add(client)
        job.adopted(job.writer_of(client))
        if said is not None:
            self._context.counters.add("reconnects")
            client.token = said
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
        job.log.info("hello", rank=client.rank, pid=client.pid, world=client.world, token=said is not None)
        if said is not None and not fenced:
            self._go_on(job, client)
        elif said is None:
            self._follow(job, client.incarnation)

    async def _learn(self, job: JobOnNode, said: Token, world: int) -> None:
        """A process trains under an epoch that nobody here remembers (state and slots were lost): believe it."""
        if said.epoch > job.core.history.epoch + BELIEVED:
            raise ProtocolError(
                f"job {job.name}: a token of epoch {said.epoch} cannot be: the newest known here is "
                f"{job.core.history.epoch}.",
                field="token.epoch",
            )
        if said.epoch > job.core.history.epoch:
            epoch = EpochFacts(said, world, None, revision=-1)
            inventory = Inventory(self._context.node, NO_PLACE, (), (epoch,))
            await self._context.coordinator.join(job.name, inventory)
            job.log.warning("epoch_learnt", epoch=said.epoch, why="a training process trains under it")

    def _go_on(self, job: JobOnNode, client: Client) -> None:
        """The process trains already: tell it what it must know, and grant again."""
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
            if view is not None and not view.begun:  # it may still load, and the others wait for it
                client.loads = True
                self._follow(job, client.incarnation)
            text = f"the layout of rank {client.rank} is not known here any more."
            send(client.peer, ErrorReply(code="usage", message=text, field="declare"))
        job.pacing.greeted(client)

    # ------------------------------------------------------------------ what the leader is told

    def resume(self, job: JobOnNode, client: Client, message: Resume) -> None:
        """A rank asks what to resume from."""
        client.asked["resume"] = message.id
        brought = self._brought.get(job.name)
        if client.loads and brought is not None and brought.token.incarnation == client.incarnation:
            self._announce_to(job, client, brought)  # said again after a reconnect
            return
        if client.token is not None:
            raise UsageError(f"{client} of job {job.name} trains already: it cannot resume.")
        client.state, client.since, client.refused = "joining", self._context.clock(), False
        client.wishes = (message.fresh, message.takeover, message.reshard)
        self._follow(job, client.incarnation)

    def _members(self, job: JobOnNode, incarnation: str) -> list[Client]:
        return [client for client in self._clients.of_job(job.name) if client.incarnation == incarnation]

    def _follow(self, job: JobOnNode, incarnation: str) -> None:
        """Take part in a start, or say what is new of its ranks here."""
        start = self._starts.get((job.name, incarnation))
        if start is None:
            start = self._starts[job.name, incarnation] = _Start(incarnation, asyncio.Event())
            self._context.tasks.start(self._take_part(job, start), f"start of {job.name} on this node")
        start.changed.set()

    async def _take_part(self, job: JobOnNode, start: _Start) -> None:
        """Tell the leader, and the ranks what it answers, until the start trains or has failed."""
        silent_since: float | None = None
        try:
            while not job.closed:
                start.changed.clear()
                members = self._members(job, start.incarnation)
                if start.failed is None and not any(client.alive for client in members):
                    return  # all had only said hello, and are gone
                try:
                    phase = await self._tell(job, start, members)
                except (Unreachable, TryAgain) as error:
                    now = self._context.clock()
                    if silent_since is None:
                        silent_since = now
                        job.log.warning("leader_not_reached", why=str(error), note="the ranks here wait for it")
                    waited, limit = now - silent_since, self._context.settings.rendezvous_timeout
                    if waited > limit:
                        self._fail(job, start, error)
                        return
                    self._say(job, start, StartPhase(phase="waiting", text=str(error), waited=waited, deadline=limit))
                    await asyncio.sleep(1.0)
                    continue
                except BaftError as error:
                    self._fail(job, start, error)
                    return
                silent_since = None
                if phase is not None and self._take(job, start, phase):
                    return
        finally:
            self._starts.pop((job.name, start.incarnation), None)

    async def _tell(self, job: JobOnNode, start: _Start, members: list[Client]) -> StartPhase | None:
        """One round of news; None: there are newer ones already."""
        context = self._context
        leader = await context.coordinator.lead(job.name)
        news = StartNews(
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
        asking = may_go_unheard(context.ask(leader, news, timeout=ANSWER_TIMEOUT))
        changing = asyncio.ensure_future(start.changed.wait())
        try:
            await asyncio.wait({asking, changing}, return_when=asyncio.FIRST_COMPLETED)
            if not asking.done():
                return None
            reply = asking.result()
        finally:
            changing.cancel()
            asking.cancel()
        if not isinstance(reply, StartPhase):
            raise ProtocolError(f"node {leader} answered {type(reply).__name__} to news of a start.")
        return reply

    def _take(self, job: JobOnNode, start: _Start, phase: StartPhase) -> bool:
        """What the leader says; whether that was its last word."""
        start.known = phase.phase
        start.complete = start.complete or not phase.missing
        if phase.phase == "failed":
            # Of an older daemon, if it does not say why.
            unknown = ErrorReply(code="error", message=f"the start of job {job.name} has failed.")
            self._fail(job, start, reply_error(phase.error or unknown))
            return True
        if phase.phase == "trains":
            self._all_loaded(job, start)
            return True
        if phase.phase == "waiting":
            self._say(job, start, phase)
            return False
        brought = self._brought.get(job.name)
        waiting = [client for client in self._members(job, start.incarnation) if "resume" in client.asked]
        start.lost = bool(waiting) and (brought is None or brought.token.incarnation != start.incarnation)
        if brought is not None and not start.lost:
            for client in waiting:
                self._announce_to(job, client, brought)
        return False

    def _say(self, job: JobOnNode, start: _Start, phase: StartPhase) -> None:
        """Tell the ranks that wait how the start stands."""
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
        """Tell every rank of a start here that it has failed."""
        job.log.warning("start_failed", why=str(error), code=error.code)
        job.training.failed_start = (job.token, error)
        for client in self._members(job, start.incarnation):
            client.refused = client.state in ("joining", "restoring", "left")
            for kind in ("resume", "restored"):
                asked = client.asked.pop(kind, None)
                if asked is not None and client.alive:
                    self._context.server.send(client.peer, error_reply(error, id=asked))

    # ------------------------------------------------------------------ bringing

    async def bring(self, job: JobOnNode, message: Bring) -> BringReply:
        """Bring what this node's ranks are to resume from into its slots."""
        started = self._context.clock()
        token = read_token(message.token)
        plan = read_plan(message.plan)

        def is_told(job: JobOnNode) -> bool:
            head = job.core.history.head
            return head is not None and head.token == token and head.parent == plan.checkpoint

        while not is_told(job):  # the news of the epoch may still be under way
            try:
                job.apply(job.core.take_view(await self._context.coordinator.view(job.name)))
                break
            except Unreachable:  # the leader would take it for this node's own silence
                if self._context.clock() - started > self._context.settings.rendezvous_timeout:
                    raise
                await asyncio.sleep(1.0)
        if job.token != token:
            raise Fenced(f"job {job.name}: epoch {token.epoch} is not the newest on node {self._context.node}.")
        if not is_told(job):
            raise TryAgain(f"job {job.name}: node {message.node} does not lead this start any more.")
        for client in self._clients.of_job(job.name):
            if client.incarnation != token.incarnation and not client.alive:
                self._clients.remove(client)

        def told(what: str, done: int, total: int) -> None:
            self._context.loop_call(self._say_progress, job, token.incarnation, what, done, total, started)

        images, bad = await self._bringer.bring(job, plan, told)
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
        asked = client.asked.pop("resume", None)
        if asked is None:
            return
        plan = brought.plan
        client.state, client.loads = "restoring", True
        reply = ResumePlan(
            id=asked,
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

    # ------------------------------------------------------------------ loaded

    async def restored(self, job: JobOnNode, client: Client, message: Restored) -> None:
        """A rank has loaded its image, or could not."""
        token = self._trainer.admit(job, client, message.token, message.rank)
        client.asked["restored"] = message.id
        if message.ok:
            job.apply(job.core.restored(client.rank, token))
            client.loaded = True
            self._follow(job, client.incarnation)
        else:
            await self._cannot_load(job, client, token, message.reason)

    def trains(self, job: JobOnNode, client: Client) -> None:
        """A rank declares or takes steps: it has loaded, whatever became of the message that said so."""
        if not client.loaded:
            client.loaded = True
            if (job.name, client.incarnation) in self._starts:
                self._follow(job, client.incarnation)

    def _all_loaded(self, job: JobOnNode, start: _Start) -> None:
        token = job.token
        if token is None or token.incarnation != start.incarnation:
            self._fail(job, start, Fenced(f"job {job.name}: another start has taken over."))
            return
        job.pace.touch(self._context.clock())
        job.lost_in = None  # who died while it loaded has come again
        for client in self._members(job, start.incarnation):
            client.token, client.state, client.loaded = token, "training", True
            asked = client.asked.pop("restored", None)
            if asked is not None:
                # Before the first boundary, so that no rank chooses for itself whether to take it.
                self._context.server.send(client.peer, self._trainer.cadence(job, wire_token(token)))
                self._context.server.send(client.peer, Ack(id=asked))
        job.tidy()  # an earlier start of more ranks may have left locks and control pages
        brought = self._brought.get(job.name)
        job.log.info("restored", epoch=token.epoch, step=brought.plan.step if brought else None)

    async def _cannot_load(self, job: JobOnNode, client: Client, token: Token, reason: str) -> None:
        """One rank failed: all ranks stop. What it was given is read once more; only bytes that are wrong are
        quarantined."""
        brought = self._brought.get(job.name)
        error = BaftError(
            f"job {job.name}: rank {client.rank} (pid {client.pid} on node {self._context.node}) could not load "
            f"what it was given: {reason}",
        )
        damaged: list[int] = []
        for bad in await self._bringer.check_again(job, brought, client.rank) if brought is not None else ():
            job.counters.add("quarantined")
            await self._context.coordinator.source_failed(job.name, token, bad)
            job.apply(job.core.damaged(bad.rank, bad.checkpoint, bad.reason))
            damaged.append(bad.rank)
        if damaged:
            error.hint = f"The bytes of {name_ranks(damaged)} were damaged; the next start goes on from an older step."
        job.log.error("load_failed", rank=client.rank, damaged=damaged, why=reason)
        self._give_up(job, client.incarnation, error)

    def _give_up(self, job: JobOnNode, incarnation: str, error: BaftError) -> None:
        """The ranks here cannot go on: the start ends everywhere."""
        self._follow(job, incarnation)
        start = self._starts[job.name, incarnation]
        start.failed = start.failed or error

    # ------------------------------------------------------------------ deaths

    def died(self, job: JobOnNode, client: Client) -> None:
        """A process is gone: those that wait for it are told."""
        start = self._starts.get((job.name, client.incarnation))
        if start is None:
            return
        if "resume" in client.asked or client.loads:
            what = "the ranks were loading" if client.loads else "the ranks gathered to resume"
            who = f"rank {client.rank} (pid {client.pid} on node {self._context.node})"
            error = TryAgain(
                f"job {job.name}: {who} died while {what}.",
                hint="Start the job again; the output of that rank says why it died.",
            )
            self._give_up(job, client.incarnation, error)
        else:
            start.changed.set()

    def close(self, job: JobOnNode) -> None:
        """The job ends here: what was brought for it goes."""
        self._brought.pop(job.name, None)
        for (name, _), start in self._starts.items():
            if name == job.name:
                start.changed.set()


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
