"""The coordinator of several nodes: what is decided for a job lives in Redis, and is decided there by Lua scripts.

Every event of a rank is one round trip, whatever the size of the job. Lineage changes rarely: it is worked out here by
`History` and written by compare-and-set. What others must hear goes through one stream a job. The daemons' manifests
are the truth and Redis an index of them: when it may have lost anything, the job's store is a new one, and every node
joins and reports again.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from baftd.checkpoint.commit.machine import Joined, NotJoined, Policy, Publish, WriteManifest, plan_digest
from baftd.checkpoint.model.history import BadSource, EpochConflict, History
from baftd.checkpoint.model.ids import CheckpointId, Copied, Token, is_job_name
from baftd.checkpoint.model.membership import NodeFacts, NodeLease, disagreement
from baftd.checkpoint.model.metadata import (
    Answer,
    CadenceProposal,
    Inventory,
    JobView,
    Record,
    Report,
    RestoredRank,
    Said,
    Verdict,
    checkpoint_from,
)
from baftd.checkpoint.recovery.planner import RestorePlan, plan_restore
from baftd.coordination import redis_wire as wire
from baftd.coordination.interface import Health, Listener
from baftd.coordination.owner import Owner
from baftd.coordination.redis_jobs import Decided, RedisJobs
from baftd.coordination.redis_link import Address, RedisLink, readable
from baftd.coordination.redis_news import NewsReader
from baftd.coordination.redis_nodes import BEATS, NodeRegistry
from baftd.errors import BaftError, Fenced, TryAgain, Unreachable, UsageError
from baftd.telemetry import get_logger

__all__ = ["RedisCoordinator"]

_JOBS = "baft:jobs"
_LEAVE_WITHIN = 1.0
"""Seconds in which a daemon that ends says so."""
_SOON = 0.25
"""Seconds until a server that is away is told again that this node lives."""
_TRIES = 20
"""Times that a change of the history is worked out again because another was quicker."""

Change = Callable[[History], tuple[Record, ...]]


class RedisCoordinator:
    """`Coordinator` for the ranks of many nodes. All methods belong to one event loop."""

    def __init__(
        self,
        address: Address,
        *,
        policy: Policy,
        lease: float,
        random_bits: Callable[[], int],
        clock: Callable[[], float],
        time: Callable[[], float] | None = None,
        owner: Owner | None = None,
    ) -> None:
        """`lease`: seconds after which a silent node is lost. `clock`: monotonic seconds, for pauses and `health`.
        `time`: the time of leases and of durable steps; None: the server's. `owner`: of the jobs in this node's state
        directory; None: it has none."""
        self._address = address
        self._policy = policy
        self._clock = clock
        self._link = RedisLink(address, clock=clock)
        self._jobs = RedisJobs(self._link, policy, random_bits=random_bits, time=time)
        self._nodes = NodeRegistry(self._link, lease=lease, time=time)
        self._facts = NodeFacts("", "")
        self._listener: Listener = lambda job, instruction: None
        self._owner = owner
        self._owned: set[str] = set()
        self._waiting = 0
        self._joined: set[str] = set()
        self._disagreement = ""
        self._news: NewsReader | None = None
        self._beat: asyncio.Task[None] | None = None
        self._log = get_logger("coordination")

    @property
    def name(self) -> str:
        """The server's address, without a password."""
        return str(self._address)

    @property
    def several_nodes(self) -> bool:
        """True."""
        return True

    async def start(self, node: NodeFacts, listener: Listener) -> None:
        """See `Coordinator.start`."""
        self._facts, self._listener = node, listener
        if self._owner is not None:
            await asyncio.to_thread(self._owner.check_all, node.name)
        try:
            await self._nodes.register(node)
            await self._compare()
        except Unreachable as error:
            if self._link.unsupported:
                raise UsageError(error.message, hint=error.hint) from None
            if self._link.refused:
                raise UsageError(str(error), hint="Check `redis` and `redis_password_file` in baftd.toml.") from None
            # Training and snapshots need no coordinator: `_live` registers as soon as there is one.
            self._log.warning("coordinator_away", why=str(error))
        self._news = NewsReader(self._address, self._hear, clock=self._clock)
        self._beat = asyncio.get_running_loop().create_task(self._live(), name="lease of this node")

    async def close(self) -> None:
        """See `Coordinator.close`."""
        if self._beat is not None:
            self._beat.cancel()
            await asyncio.gather(self._beat, return_exceptions=True)
            with contextlib.suppress(BaftError, asyncio.TimeoutError):
                await asyncio.wait_for(self._nodes.leave(), _LEAVE_WITHIN)
        if self._news is not None:
            await self._news.close()
        await self._link.close()

    async def nodes(self, *, sure: bool = False) -> Sequence[NodeLease]:
        """See `Coordinator.nodes`."""
        return await self._nodes.all(sure=sure)

    def health(self) -> Health:
        """See `Coordinator.health`."""
        return replace(self._link.health(), waiting=self._waiting)

    async def lead(self, job: str) -> str:
        """See `Coordinator.lead`."""
        name = self._facts.name
        leader = (await self._call(job, "lead", node=name)).decode()
        if leader == name:
            return str(leader)
        if any(one.alive and one.facts.name == leader for one in await self.nodes(sure=True)):
            return str(leader)
        return str((await self._call(job, "lead", node=name, instead=leader)).decode())

    async def jobs(self) -> Sequence[str]:
        """See `Coordinator.jobs`."""
        names = (name.decode(errors="replace") for name in await self._link.ask("SMEMBERS", _JOBS))
        return sorted(name for name in names if is_job_name(name))  # each becomes a directory's name

    async def history(self, job: str) -> History:
        """See `Coordinator.history`."""
        await self._call(job, "view")
        return self._jobs.known(job).history or History()

    async def view(self, job: str) -> JobView:
        """See `Coordinator.view`."""
        await self._call(job, "view")
        return self._jobs.view(job)

    async def join(self, job: str, inventory: Inventory | None) -> Joined:
        """See `Coordinator.join`."""
        facts = self._facts
        await self._nodes.register(facts)  # a server that has lost its data does not know it: others could not ask it
        await self._compare()
        accepted = await self._call(job, "join", node=facts.name, incarnation=facts.incarnation)
        if accepted:
            self._joined.add(job)
            if inventory is not None:
                await self._change(job, lambda history: _learn(history, inventory))
                if inventory.copied is not None:
                    await self._teach(job, inventory.copied)
            await self._own(job)
        return Joined(facts.name, facts.incarnation, bool(accepted), self._jobs.view(job))

    # ------------------------------------------------------------------ every step

    async def report(self, job: str, said: Sequence[Said]) -> Sequence[Answer]:
        """See `Coordinator.report`."""
        answers: list[Answer] = []
        self._waiting += len(said)
        try:
            for count, group in wire.said(said):
                decided = await self._decide(job, "report", **group)
                # With its own view, not the newest: by now there may be another store, to which nobody has said this.
                for message, (verdict, detail) in zip(said[len(answers) :][:count], decided.result, strict=True):
                    answers.append(_answer(message, Verdict(verdict.decode()), decided.view, detail.decode()))
        finally:
            self._waiting -= len(said)
        return answers

    async def adopt(self, job: str, records: Sequence[Record]) -> None:
        """Take over what another coordinator has stored of a job (`JobCoordinator.to_records`). The same again is
        harmless, also when the job has gone on here since. Raises `UsageError` when both have gone on."""

        def change(history: History) -> tuple[Record, ...]:
            brought = History.replay(records)
            known = {epoch.token for epoch in brought.epochs()}
            other = next((epoch.token for epoch in history.epochs() if epoch.token not in known), None)
            if other is not None and known <= {epoch.token for epoch in history.epochs()}:
                return ()
            if other is not None:
                raise UsageError(
                    f"job {job}: {self._address} knows another history of it (epoch {other.epoch}, started as "
                    f"{other.incarnation[:8]}), so this one cannot be adopted.",
                    hint="Give one of the two jobs another name.",
                )
            before = {repr(record) for record in history.to_records()}
            new = tuple(record for record in brought.to_records() if repr(record) not in before)
            for record in new:
                history.apply(record)
            return new

        found = {str(record["k"]): record for record in records}
        durable = checkpoint_from(found["durable"]["checkpoint"]) if "durable" in found else None
        await self._change(
            job,
            change,
            durable=wire.name_of(durable) if durable is not None else None,
            finished=found["finished"]["epoch"] if "finished" in found else None,
        )
        await self._own(job)

    async def tick(self) -> float | None:
        """See `Coordinator.tick`."""
        waits = []
        for job in sorted(self._joined):
            try:
                wait = await self._call(job, "tick", node=self._facts.name)
            except Unreachable:
                return 1.0
            if wait is not False:
                waits.append(float(wait))
        return min(waits, default=None)

    # ------------------------------------------------------------------ cadence

    async def propose(self, job: str, token: Token, proposal: CadenceProposal) -> JobView:
        """See `Coordinator.propose`."""
        proposal.validate()
        incarnation = self._facts.incarnation
        said = wire.pack_proposal(incarnation, proposal)
        done = await self._with_token(job, "propose", token, node=proposal.node, incarnation=incarnation, proposal=said)
        if done == b"not joined":
            raise TryAgain(f"job {job}: node {proposal.node} has not joined, so it cannot propose an interval.")
        return self._jobs.view(job)

    # ------------------------------------------------------------------ durable tier

    async def want_durable(self, job: str, token: Token, step: int) -> None:
        """See `Coordinator.want_durable`."""
        if not self._policy.durable:
            raise UsageError("no durable tier is on.", hint="Set durable_dir in baftd.toml.")
        await self._with_token(job, "want_durable", token, step=step)

    async def manifest_written(self, job: str, checkpoint: CheckpointId) -> None:
        """See `Coordinator.manifest_written`."""
        await self._call(job, "manifest_written", checkpoint=wire.name_of(checkpoint))

    async def durable_failed(self, job: str, token: Token, step: int, rank: int, reason: str) -> None:
        """See `Coordinator.durable_failed`."""
        said = {"step": step, "rank": rank, "reason": reason}
        await self._call(job, "durable_failed", epoch=token.epoch, start=token.incarnation, **said)

    async def copy_failed(self, job: str, token: Token, step: int, rank: int, reason: str, pause: float = 0.0) -> None:
        """See `Coordinator.copy_failed`."""
        said = {"step": step, "rank": rank, "reason": reason, "pause": pause}
        await self._call(job, "copy_failed", epoch=token.epoch, start=token.incarnation, **said)

    async def finish(self, job: str, token: Token, rank: int, step: int) -> None:
        """See `Coordinator.finish`."""
        await self._with_token(job, "finish", token, rank=rank, step=step)

    # ------------------------------------------------------------------ restore

    async def plan(
        self,
        job: str,
        inventories: Sequence[Inventory],
        *,
        world: int | None = None,
        step: int | None = None,
        at_most: int | None = None,
        fresh: bool = False,
        reshard: bool = False,
        prefer: Mapping[int, str] | None = None,
    ) -> RestorePlan:
        """See `Coordinator.plan`."""
        history = await self.history(job)
        return await asyncio.to_thread(
            plan_restore,
            history,
            inventories,
            world=world,
            step=step,
            at_most=at_most,
            fresh=fresh,
            reshard=reshard,
            prefer=prefer,
        )

    async def open_epoch(self, job: str, incarnation: str, plan: RestorePlan, *, world: int, expected: int) -> JobView:
        """See `Coordinator.open_epoch`."""

        def change(history: History) -> tuple[Record, ...]:
            head = history.head
            if head is not None and head.token.incarnation == incarnation and head.world == world:
                return ()
            token = Token(expected + 1, incarnation)
            seen = history.see_step(plan.highest_step)
            return (*seen, *history.open_epoch(token, world=world, parent=plan.checkpoint, expected=expected))

        await self._change(job, change)
        await self._own(job)
        return self._jobs.view(job)

    async def source_failed(self, job: str, token: Token, bad: BadSource) -> None:
        """See `Coordinator.source_failed`."""

        def change(history: History) -> tuple[Record, ...]:
            _check(job, history, token)
            return history.quarantine_source(bad)

        news = ["quarantined", wire.name_of(bad.checkpoint), bad.reason, [[bad.rank, bad.node]]]
        await self._change(job, change, news=[news])

    async def reparent(self, job: str, token: Token, plan: RestorePlan) -> JobView:
        """See `Coordinator.reparent`."""

        def change(history: History) -> tuple[Record, ...]:
            _check(job, history, token)
            return history.reparent(token, plan.checkpoint)

        if not await self._change(job, change, unbegun=True):
            raise UsageError(f"epoch {token.epoch} of job {job} has begun to train: its plan is fixed.")
        return self._jobs.view(job)

    async def quarantine(self, job: str, checkpoint: CheckpointId, reason: str) -> None:
        """See `Coordinator.quarantine`."""
        news = ["quarantined", wire.name_of(checkpoint), reason, []]
        await self._change(job, lambda history: history.quarantine(checkpoint, reason), news=[news])

    async def lease(self, job: str, holder: str, seconds: float) -> None:
        """See `Coordinator.lease`."""
        held = await self._call(job, "lease", holder=holder, seconds=seconds)
        if held:
            other, left = held
            raise TryAgain(f"job {job}: {other.decode()} is changing the restore plan (for {left:.0f} s at most).")

    async def release(self, job: str, holder: str) -> None:
        """See `Coordinator.release`."""
        await self._call(job, "release", holder=holder)

    async def forget(self, job: str) -> None:
        """See `Coordinator.forget`."""
        if self._news is not None:
            self._news.leave(job)
        self._joined.discard(job)
        self._owned.discard(job)
        await self._jobs.ask(job, "forget", {})
        await self._link.ask("SREM", _JOBS, job)
        self._jobs.forget(job)
        if self._owner is not None:
            await asyncio.to_thread(self._owner.remove, job)

    # ------------------------------------------------------------------ the scripts

    async def _call(self, job: str, command: str, **arguments: Any) -> Any:
        """The result of a command: see `_decide`."""
        return (await self._decide(job, command, **arguments)).result

    async def _decide(self, job: str, command: str, **arguments: Any) -> Decided:
        """As `RedisJobs.ask`; returns when the listener has heard what was decided."""
        store = self._jobs.known(job).store
        decided = await self._jobs.ask(job, command, arguments)
        if self._news is not None:
            if self._news.listens(job) and self._jobs.known(job).store != store:
                self._news.listen(job, "0-0")  # another store has another stream; its clock may be behind
            if command == "join" and decided.result and not self._news.listens(job):
                self._news.listen(job, decided.since)
            if decided.told and self._news.listens(job):
                await self._news.reached(job, decided.told)
        return decided

    async def _with_token(self, job: str, command: str, token: Token, **arguments: Any) -> Any:
        done = await self._call(job, command, epoch=token.epoch, start=token.incarnation, **arguments)
        if done == b"fenced":
            epoch = (self._jobs.known(job).history or History()).epoch
            raise Fenced(f"epoch {token.epoch} of job {job} may write nothing: epoch {epoch} is open.")
        return done

    async def _own(self, job: str) -> None:
        """Say in the state directory that this coordinator has the job, once there is anything to have."""
        known = self._jobs.known(job)
        if self._owner is not None and job not in self._owned and known.history is not None and known.history.epoch:
            await asyncio.to_thread(self._owner.claim, job, self._facts.name, known.store)
            self._owned.add(job)

    async def _teach(self, job: str, copied: Copied) -> None:
        """Say which checkpoint was the last that was safe on other nodes: the store may have lost it."""
        for _ in range(_TRIES):
            known = self._jobs.known(job)
            valid = (known.history or History()).valid_copied(copied) is not None
            said = {"checkpoint": wire.name_of(copied.checkpoint), "copied_in": copied.start, "valid": valid}
            if await self._call(job, "teach", **said, lineage=max(known.lineage, 0)) != b"conflict":
                return

    async def _change(
        self, job: str, change: Change, *, unbegun: bool = False, news: Sequence[Sequence[Any]] = (), **more: Any
    ) -> bool:
        """Let `change` work on a copy of the history, and write what it returns if nobody else was quicker.

        False: `unbegun` was asked for, and the head has begun to train. Raises what `change` raises."""
        for _ in range(_TRIES):
            await self._call(job, "view")
            known = self._jobs.known(job)
            history = wire.copy_of(known.history or History())
            records = change(history)
            if not (records or unbegun):
                return True
            await self._link.ask("SADD", _JOBS, job)
            done = await self._call(
                job,
                "write",
                lineage=max(known.lineage, 0),
                records=wire.packed_records(records),
                highest=history.highest_step,
                head=wire.head_of(history),
                limits=wire.limits_of(history),
                unbegun=unbegun,
                news=news,
                **more,
            )
            if done != b"conflict":
                return bool(done != b"begun")
        raise EpochConflict(f"job {job}: others change its history all the time; ask again.")

    # ------------------------------------------------------------------ what others have decided

    async def _hear(self, job: str, entry: bytes) -> None:
        """Hand an entry of the job's stream to the listener."""
        with readable(f"job {job}", self._address):
            store, news, shown = wire.unpack(entry)
            known, old = self._jobs.known(job), store.decode() < self._jobs.known(job).store
        if old:
            return
        if shown is not False and store.decode() == known.store and int(shown[1]) == known.lineage:
            view = self._jobs.take(job, known, known.store, shown, known.lineage, False, 0)
        elif shown is not False:  # its lineage is not known here
            await self._jobs.ask(job, "view", {})
            view = self._jobs.view(job)
        else:
            view = self._jobs.view(job)
        for packed in news:
            if packed[0] != b"manifest":
                self._listener(job, wire.event(packed, view))
            elif packed[1].decode() == self._facts.name:
                order = await self._manifest(job, packed[2])
                if order is not None:
                    self._listener(job, order)
        if shown is not False:
            self._listener(job, Publish(view))
            with contextlib.suppress(BaftError, OSError):  # tried again with the next view
                await self._own(job)

    async def _manifest(self, job: str, name: bytes) -> WriteManifest | None:
        """What this node is asked to write; None when it is not wanted any more."""
        found = (await self._jobs.ask(job, "written", {"checkpoint": name.decode()})).result
        checkpoint, history = wire.checkpoint_of(name), self._jobs.known(job).history or History()
        head, origin = history.head, history.find(checkpoint.epoch) if checkpoint is not None else None
        if not found or checkpoint is None or head is None or origin is None:
            return None
        by_rank = sorted(zip(map(int, found[::2]), found[1::2], strict=True))
        parts = tuple(wire.part_of(packed) for _, packed in by_rank)
        return WriteManifest(
            node=self._facts.name,
            checkpoint=checkpoint,
            token=head.token,
            origin=origin,
            updates=parts[0].shard.updates,
            plan_digest=plan_digest([part.shard.tree_digest for part in parts]),
            parts=parts,
        )

    # ------------------------------------------------------------------ leases

    async def _compare(self) -> None:
        """Say in the log, once, if other nodes are set otherwise."""
        found = disagreement(self._facts.name, await self._nodes.all())
        if found and found != self._disagreement:
            self._log.warning("settings_differ", why=found, hint="Set them alike on all nodes.")
        self._disagreement = found

    async def _live(self) -> None:
        """Say that this node lives, and take those for lost that do not."""
        pause = between = self._nodes.lease / BEATS
        while True:
            await asyncio.sleep(pause)
            try:
                await self._say_alive()
            except BaftError as error:
                self._log.debug("lease_not_renewed", why=str(error))
                pause = min(between, _SOON)
            else:
                pause = between

    async def _say_alive(self) -> None:
        """See `_live`."""
        beat = await self._nodes.beat()
        for job in sorted(self._joined):
            if beat.forgotten:  # the server may have lost its data: a view of another store makes the node join again
                await self._call(job, "view")
                self._listener(job, Publish(self._jobs.view(job)))
            elif beat.late:
                self._listener(job, NotJoined(self._facts.name, self._facts.incarnation))
            if beat.silent:
                nodes = [[one.name, one.incarnation, f"silent for {one.seconds:.0f} s"] for one in beat.silent]
                await self._call(job, "lost", nodes=nodes)


def _answer(message: Said, verdict: Verdict, view: JobView, detail: str) -> Answer:
    if isinstance(message, Report):
        shard = message.shard
        rank, token, step, tier = shard.rank, shard.token, shard.step, message.tier
    else:
        rank, token, tier = message.rank, message.token, None
        step = message.checkpoint.step if isinstance(message, RestoredRank) else message.step
    return Answer(message.node, message.incarnation, rank, token, step, tier, verdict, view, detail)


def _check(job: str, history: History, token: Token) -> None:
    if token != history.token:
        raise Fenced(f"epoch {token.epoch} of job {job} may write nothing: epoch {history.epoch} is open.")


def _learn(history: History, inventory: Inventory) -> tuple[Record, ...]:
    records = list(history.merge(inventory.epochs))
    for checkpoint, reason in inventory.quarantined:
        records += history.quarantine(checkpoint, reason)
    return (*records, *history.see_step(inventory.highest_step))
