"""Restoring a job over all its nodes: what there is, the restore plan, the epoch, and bringing the shards.

The order matters: the epoch is opened (which fences every older start) before any shard is fetched; a shard that then
turns out to be bad is quarantined, the plan is made again, and the epoch gets an older parent. Only when every image
that some node needs lies verified in its slots may the ranks go on.

A start that may reshard reads from all ranks that saved, so each of its nodes is given all images. So is one from a
checkpoint of which each byte was saved by one rank.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TypeVar

import msgpack
from msgspec import structs

from baftd.checkpoint.model.history import BadSource, History
from baftd.checkpoint.model.ids import CheckpointId, Token
from baftd.checkpoint.model.metadata import Inventory
from baftd.checkpoint.recovery.codec import plan_record
from baftd.checkpoint.recovery.planner import RestorePlan, restorable
from baftd.daemon.durable.persist import persist_newest
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.runtime.context import Context
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.daemon.slots.verify import NO_PLACE
from baftd.display import join_limited
from baftd.errors import (
    BaftError,
    Degraded,
    Fenced,
    NothingRestorable,
    ProtocolError,
    TryAgain,
    Unreachable,
    UsageError,
)
from baftd.wire.messages.nodes import BadShard, Bring, BringReply, Holdings, HoldingsRequest
from baftd.wire.records import read_inventory

__all__ = ["Found", "Restorer"]

ASK_TIMEOUT = 30.0
"""Seconds within which a node must say what it holds; it digests what was sealed last before it answers."""

QUICKLY = 3.0
"""The same where somebody only wants to know."""

ASK_AGAIN = 0.5
"""Seconds until a node is asked again whose daemon was not there."""

LEASE = 30.0
"""Seconds for which nobody else may restore the job. Renewed while a restore is at work: one whose daemon has died is
not in the way for long."""

LOOK_AFTER = 1.0
"""Seconds between two looks whether nodes that have not answered still live."""

BRING_TIMEOUT = 3600.0
"""Seconds within which a node must have brought its part of a restore plan; one that dies is noticed at once."""


T = TypeVar("T")


@dataclass(frozen=True)
class Found:
    """What all nodes hold of a job, and who trains it."""

    inventories: tuple[Inventory, ...]
    holdings: Mapping[str, Holdings]
    """By node."""
    absent: Mapping[str, str]
    """Nodes that should have answered and did not, and why."""

    @property
    def reached(self) -> int:
        """The highest step that any node knows of."""
        return max((one.reached for one in self.holdings.values()), default=0)

    @property
    def living(self) -> dict[str, str]:
        """`rank 0 (pid 4711) on node a` -> its node, of every process of the running start."""
        return {
            f"rank {process.rank} (pid {process.pid or 'unknown'}) on node {node}": node
            for node, holdings in sorted(self.holdings.items())
            for process in holdings.living
        }

    def without(self, nodes: Iterable[str]) -> Found:
        """The same without what lies in the memory of some nodes."""
        gone = set(nodes)
        kept = tuple(
            replace(one, shards=tuple(held for held in one.shards if held.source.node not in gone))
            for one in self.inventories
        )
        return replace(self, inventories=kept)

    def of_epoch(self, epoch: int) -> Found:
        """Return only what one epoch has saved."""
        kept = tuple(
            replace(
                one,
                shards=tuple(held for held in one.shards if held.shard.token.epoch == epoch),
                bad=tuple(entry for entry in one.bad if entry[0].epoch == epoch),
            )
            for one in self.inventories
        )
        return replace(self, inventories=kept)


class Restorer:
    """Plans restores and has them carried out, for the daemon that leads one."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @contextlib.asynccontextmanager
    async def alone(self, job: JobOnNode, holder: str, *, lease: float = LEASE) -> AsyncIterator[None]:
        """Within, nobody else restores the job. Raises `TryAgain` naming who does.

        `lease`: seconds for which others wait if this daemon dies."""
        coordinator = self._context.coordinator
        await coordinator.lease(job.name, holder, lease)

        async def renew() -> None:
            while True:
                await asyncio.sleep(lease / 3)
                try:
                    await coordinator.lease(job.name, holder, lease)
                except BaftError as error:  # opening an epoch is what decides: by compare-and-set
                    job.log.warning("lease_not_renewed", holder=holder, why=str(error))

        renewing = asyncio.ensure_future(renew())
        try:
            yield
        finally:
            renewing.cancel()
            try:
                await coordinator.release(job.name, holder)
            except BaftError as error:
                job.log.warning("lease_not_released", holder=holder, why=str(error), note="it ends by itself")

    # ------------------------------------------------------------------ what there is

    async def look(self, name: str, *, shards: bool = True, hold: bool = True, quick: bool = False) -> Found:
        """Ask every node that lives what it holds of a job (with `shards`), and who trains there.

        `hold`: a restore will be planned from it, so nothing of it may be overwritten on other nodes for now. `quick`:
        what is being completed is not waited for, nor a node that is slow.

        What is proved to have been teaches the coordinator."""
        leases = [lease for lease in await self._context.coordinator.nodes(sure=True) if lease.alive]
        names = {lease.facts.name for lease in leases} | {self._context.node}
        own = next((lease.facts.store for lease in leases if lease.facts.name == self._context.node), "")
        stores = {lease.facts.store: lease.facts.name for lease in reversed(leases)}  # one node speaks for a directory
        stores[own] = self._context.node
        speakers = set(stores.values())
        request = HoldingsRequest(node=self._context.node, job=name, shards=shards, hold=hold, rescue=quick)
        asked = {
            node: self._ask(
                node,
                structs.replace(request, durable=shards and node in speakers),
                QUICKLY if quick else ASK_TIMEOUT,
            )
            for node in sorted(names)
        }
        results = await self._while_alive(asked)
        holdings: dict[str, Holdings] = {}
        absent: dict[str, str] = {}
        inventories: list[Inventory] = []
        for node, answer in results.items():
            result: Holdings | BaseException = answer
            if isinstance(answer, Holdings):
                try:
                    inventories += [read_inventory(record) for record in answer.inventories]
                except BaftError as error:  # of one node: the others may have all that is needed
                    result = error
            if isinstance(result, Holdings):
                holdings[node] = result
            elif isinstance(result, BaftError) and node != self._context.node:
                absent[node] = result.message
                self._context.log.warning("node_does_not_answer", job=name, node=node, why=str(result))
            else:
                raise result
        if inventories:
            await self._context.coordinator.join(name, self._lessons(inventories))
        return Found(tuple(inventories), holdings, absent)

    async def _while_alive(self, asked: Mapping[str, Coroutine[None, None, T]]) -> dict[str, T | BaseException]:
        """What each node answers, or why it does not. A node whose lease ends meanwhile is waited for no longer."""
        tasks = {node: asyncio.ensure_future(question) for node, question in asked.items()}
        lost: dict[str, BaseException] = {}
        try:
            while True:
                _, open_ = await asyncio.wait(tasks.values(), timeout=LOOK_AFTER)
                if not open_:
                    break
                for node, seconds in (await self._lost_nodes()).items():
                    if node in tasks and not tasks[node].done() and node != self._context.node:
                        why = f"node {node} is lost: its daemon has been silent for {seconds:.0f} s."
                        lost[node] = Unreachable(why)
                        tasks[node].cancel()
        finally:
            for task in tasks.values():
                task.cancel()
            ended = dict(zip(tasks, await asyncio.gather(*tasks.values(), return_exceptions=True), strict=True))
        return {**ended, **lost}

    async def _lost_nodes(self) -> dict[str, float]:
        """How many seconds each has been silent."""
        try:
            leases = await self._context.coordinator.nodes(sure=True)
        except Unreachable:  # then only the links say who is there
            return {}
        return {lease.facts.name: lease.silent for lease in leases if not lease.alive}

    def _lessons(self, inventories: list[Inventory]) -> Inventory:
        """What all of them together say of the job's past, without the shards."""
        return Inventory(
            self._context.node,
            NO_PLACE,
            (),
            tuple(dict.fromkeys(facts for one in inventories for facts in one.epochs)),
            max(one.highest_step for one in inventories),
            (),
            tuple(dict.fromkeys(bad for one in inventories for bad in one.quarantined)),
        )

    async def _ask(self, node: str, message: HoldingsRequest, timeout: float) -> Holdings:
        """`_while_alive` ends it when the node is lost. Until then its daemon may be starting again, beside slots."""
        until = self._context.clock() + self._context.settings.node_lease
        while True:
            try:
                reply = await self._context.ask(node, message, timeout=timeout)
                break
            except Unreachable:
                if not message.hold or node == self._context.node or self._context.clock() >= until:
                    raise
                await asyncio.sleep(ASK_AGAIN)
        if not isinstance(reply, Holdings):
            raise ProtocolError(f"node {node} answered {type(reply).__name__} to a question for its holdings.")
        return reply

    # ------------------------------------------------------------------ the plan

    async def plan(
        self,
        job: JobOnNode,
        found: Found,
        *,
        world: int | None,
        step: int | None = None,
        at_most: int | None = None,
        fresh: bool = False,
        reshard: bool = False,
        places: Mapping[int, str] | None = None,
    ) -> RestorePlan:
        """What a start of the job would go on from; changes nothing.

        `places`: the node of each rank that starts, whose memory is taken first; None: shards are wanted where they
        lie."""
        for holdings in found.holdings.values():
            if holdings.relocated:
                raise UsageError(holdings.relocated)
        saved = {held.shard.rank for inventory in found.inventories for held in inventory.shards}
        problems = dict.fromkeys(one.durable_problem for one in found.holdings.values() if one.durable_problem)
        unread = [f"the durable tier could not be read: {problem}" for problem in problems]
        try:
            plan = await self._context.coordinator.plan(
                job.name,
                found.inventories,
                world=world,
                step=step,
                at_most=at_most,
                fresh=fresh,
                reshard=reshard,
                prefer={rank: (places or {}).get(rank, self._context.node) for rank in saved},
            )
        except NothingRestorable as error:
            missing = await self._missing(found)
            history = await self._context.coordinator.history(job.name)
            if step is None and at_most is None and not unread and _never_committed(history, found, bool(missing)):
                warning = "the previous run ended before it committed a checkpoint, so training restarts from step 0"
                return RestorePlan(None, None, 0, world or 0, {}, (warning,), history.highest_step)
            said = f"{error.message} Missing nodes: {missing}." if missing else error.message
            if unread:  # there may be all that is wanted: nobody should begin again for it
                hint = "Start again when it can be read: resume(fresh=True) would leave what lies there behind."
                raise NothingRestorable(f"{said} {unread[0][0].upper()}{unread[0][1:]}", hint=hint) from error
            if missing or step is not None or at_most is not None:
                raise NothingRestorable(said, hint=error.hint) from error
            hint = "No node is missing. To train from step 0 and keep what is stored, use a new job name."
            if candidates := restorable(history, found.inventories):
                hint = f"To resume from one of these anyway, run `{_restore_command(job, candidates[-1])}`."
            raise NothingRestorable(said, hint=hint) from error
        if fresh:
            return plan
        if plan.checkpoint is None:
            return replace(plan, passed_over=tuple(unread))
        away = [f"node {node} was not asked for what it holds: {why}" for node, why in found.absent.items()]
        if plan.passed_over and (lost := await self.out_of_reach(replace(found, absent={}))):
            away.append(
                f"not asked, and may hold more: {join_limited(lost)}; `baftd start` there, if these machines run"
            )
        return replace(plan, passed_over=(*plan.passed_over, *away, *unread))

    async def _missing(self, found: Found) -> str:
        return join_limited(await self.out_of_reach(found, ever=True))

    async def out_of_reach(self, found: Found, *, ever: bool = False) -> list[str]:
        """Nodes that may hold what was not found, each with the reason: those that did not answer, and those that are
        lost; with `ever` also those lost for so long that nothing is left in their memory."""
        gone = dict.fromkeys(found.absent, "does not answer")
        # Those that were lost last first: the others may have been replaced long ago.
        for lease in sorted(await self._context.coordinator.nodes(), key=lambda lease: lease.silent):
            if not lease.alive and (ever or lease.silent < self._context.settings.memory_retention):
                why = "its daemon was stopped" if lease.stopped else f"silent for {lease.silent:.0f} s"
                gone.setdefault(lease.facts.name, why)
        return [f"{node} ({why})" for node, why in gone.items()]

    async def open(
        self,
        job: JobOnNode,
        incarnation: str,
        world: int,
        *,
        fresh: bool = False,
        reshard: bool = False,
        places: Mapping[int, str] | None = None,
        chosen: tuple[Found, RestorePlan] | None = None,
        given: bool = False,
    ) -> tuple[Token, RestorePlan, Found]:
        """Open the epoch of a start, or find the one that it has opened already.

        `chosen`: what was found and planned already. `given`: see `Completed`. Raises `NothingRestorable`,
        `EpochConflict`, `UsageError` for a start that has trained already, or whose world is not that of the newest
        checkpoint (unless `reshard`).
        """
        with job.held():  # until the epoch pins what the plan has chosen; other nodes hold theirs for some seconds
            found, plan = chosen or (await self.look(job.name), None)
            token, plan = await self._open(job, incarnation, world, fresh, reshard, places, found, plan, given)
        return token, plan, found

    async def _open(
        self,
        job: JobOnNode,
        incarnation: str,
        world: int,
        fresh: bool,
        reshard: bool,
        places: Mapping[int, str] | None,
        found: Found,
        plan: RestorePlan | None,
        given: bool,
    ) -> tuple[Token, RestorePlan]:
        coordinator = self._context.coordinator
        history = await coordinator.history(job.name)
        expected, head = history.epoch, history.head  # before the plan is made: a start in between is a conflict
        if head is not None and head.token.incarnation == incarnation:
            view = await coordinator.view(job.name)
            if view.begun or head.world != world:
                raise UsageError(
                    f"job {job.name}: incarnation {incarnation[:8]}... has trained already (epoch {head.token.epoch}).",
                    hint="BAFTD_INCARNATION must be new at each start of the job.",
                )
            if head.parent is None:
                return head.token, await self.plan(job, found, world=world, fresh=True)
            at_most = head.parent.step
            plan = await self.plan(job, found, world=world, at_most=at_most, reshard=reshard, places=places)
            if plan.checkpoint != head.parent:  # what was chosen before cannot be had any more
                await self._reparent(job, head.token, plan, head.parent, given)
            return head.token, plan
        rollback = plan is not None  # An operator chose it.
        if plan is None:
            plan = await self.plan(job, found, world=world, fresh=fresh, reshard=reshard, places=places)
        if fresh or rollback:
            plan = replace(plan, passed_over=(*plan.passed_over, *await self._preserve_newest(job, found, plan)))
        view = await coordinator.open_epoch(job.name, incarnation, plan, world=world, expected=expected)
        token = view.token
        if token is None or token.incarnation != incarnation:
            raise UsageError(f"job {job.name}: another start has taken over.")
        if plan.checkpoint is None:
            await job.annotate(replace(view.line[0], has_committed=False))
        return token, plan

    async def _preserve_newest(self, job: JobOnNode, found: Found, plan: RestorePlan) -> list[str]:
        """Make the newest checkpoint durable if `plan` abandons it. Return a note on how to undo that, if it does."""
        history = await self._context.coordinator.history(job.name)
        newest = max((c for c in restorable(history, found.inventories) if not history.is_abandoned(c)), default=None)
        if newest is None or history.descends_from(plan.checkpoint, newest):
            return []
        shards = [held for one in found.inventories for held in one.shards]
        durable = any(held.shard.checkpoint == newest and held.source.tier == "durable" for held in shards)
        if not durable and not any(one.durable_problem for one in found.holdings.values()):
            try:
                timeout = self._context.settings.rendezvous_timeout
                persisted = await persist_newest(self._context, job, timeout=timeout, hold=True)
            except (Degraded, Unreachable) as error:
                job.log.warning("abandoned_not_saved", step=newest.step, why=error.message)
            else:
                if persisted is not None and persisted >= newest:
                    newest, durable = persisted, True
        kept = (
            f"is kept for {self._context.settings.shown('abandoned_retention')}"
            if durable
            else "is only in memory, where the next snapshots replace it"
        )
        return [f"step {newest.step} (epoch {newest.epoch}) {kept}; to return to it: `{_restore_command(job, newest)}`"]

    async def _reparent(
        self, job: JobOnNode, token: Token, plan: RestorePlan, before: CheckpointId | None, given: bool
    ) -> None:
        """Let the epoch begin from what is planned now. Raises `TryAgain` if ranks were given something else."""
        if given and plan.checkpoint != before:
            raise TryAgain(
                f"job {job.name}: some ranks were given {before}, which the others cannot have any more.",
                hint="Start the job again: it goes on from an older step.",
            )
        await self._context.coordinator.reparent(job.name, token, plan)

    async def _open_durable(self, job: JobOnNode, token: Token, found: Found) -> None:
        """Fence older tokens in the durable tier, and remove what killed writers left there."""
        tier, workers = self._context.tier, self._context.workers
        own = found.holdings.get(self._context.node)
        if tier is None:
            return
        if own is not None and own.durable_problem:  # ranks would wait for it a second time
            job.log.warning("durable_not_fenced", why=own.durable_problem)
            return
        try:
            await workers.asking(tier.open_epoch, job.name, token)
            await workers.asking(tier.sweep, job.name)
        except Fenced:
            raise
        except (BaftError, OSError) as error:  # every durable write fences by itself, before it writes
            job.log.warning("durable_not_fenced", why=str(error))

    # ------------------------------------------------------------------ bringing

    async def bring(
        self,
        job: JobOnNode,
        token: Token,
        plan: RestorePlan,
        found: Found,
        *,
        world: int | None,
        places: Mapping[int, str] | None = None,
        reshard: bool = False,
        told: Callable[[int], None] = lambda nbytes: None,
        given: bool = False,
    ) -> RestorePlan:
        """Have every node bring into its slots what its ranks resume from; walk back when some of it is bad.

        `places`: the node of each rank that starts; None: no rank does yet, and shards stay where they lie. Returns the
        plan that was carried out. Raises `NothingRestorable` when nothing is left, `NoRoom`, `UsageError` when the next
        older checkpoint is one of another world. `told` hears how many bytes one more node has brought.

        Older tokens are fenced in the durable tier by then, if it could be read: raises `Fenced` if this one is older
        itself.
        """
        # Beside the bytes, which a directory that is slow to sync would hold up.
        fencing = asyncio.ensure_future(self._open_durable(job, token, found))
        try:
            return await self._bring_any(job, token, plan, found, world, places, reshard, told, given)
        finally:
            await fencing

    async def _bring_any(
        self,
        job: JobOnNode,
        token: Token,
        plan: RestorePlan,
        found: Found,
        world: int | None,
        places: Mapping[int, str] | None,
        reshard: bool,
        told: Callable[[int], None],
        given: bool,
    ) -> RestorePlan:
        """The plan, or the newest older one of which nothing is bad."""
        said: list[str] = list(plan.passed_over)
        away: dict[str, str] = {}
        while True:
            bad = await self._bring(job, token, plan, places, reshard, told)
            if not bad:
                return replace(plan, passed_over=tuple(dict.fromkeys(said)))
            assert plan.checkpoint is not None
            for node, one in bad:
                if one.absent:
                    away[one.node] = one.reason
                    where = f"rank {one.rank} could not be had from node {one.node}"
                    said.append(f"step {plan.step}: {where}: {one.reason}")
                    continue
                job.counters.add("quarantined")
                job.log.error("bad_source", rank=one.rank, step=plan.step, tier=one.tier, node=node, why=one.reason)
                source = BadSource(plan.checkpoint, one.rank, one.tier, one.node, one.reason)
                await self._context.coordinator.source_failed(job.name, token, source)
            before = plan.checkpoint
            plan = await self.plan(
                job, found.without(away), world=world, at_most=plan.step, reshard=reshard, places=places
            )
            said += plan.passed_over
            await self._reparent(job, token, plan, before, given)

    async def _bring(
        self,
        job: JobOnNode,
        token: Token,
        plan: RestorePlan,
        places: Mapping[int, str] | None,
        reshard: bool,
        told: Callable[[int], None],
    ) -> list[tuple[str, BadShard]]:
        """One round of it: what could not be had, and on which node."""
        parts = _parts(plan, places, reshard, self._context.node)
        asked = {
            node: self._bring_on(node, job.name, token, part, reshard, told) for node, part in sorted(parts.items())
        }
        bad: list[tuple[str, BadShard]] = []
        for node, result in (await self._while_alive(asked)).items():
            if isinstance(result, BringReply):
                bad += [(node, one) for one in result.bad]
            elif isinstance(result, Unreachable) and node != self._context.node:
                raise TryAgain(
                    f"job {job.name}: node {node} was lost while its ranks were restored: {result.message}",
                    hint="Start the job again, without that node or when its daemon runs.",
                ) from result
            else:
                raise result
        return bad

    async def _bring_on(
        self, node: str, job: str, token: Token, plan: RestorePlan, reshard: bool, told: Callable[[int], None]
    ) -> BringReply:
        record = msgpack.packb(plan_record(plan))
        message = Bring(node=self._context.node, job=job, token=wire_token(token), plan=record, reshard=reshard)
        reply = await self._context.ask(node, message, timeout=BRING_TIMEOUT)
        if not isinstance(reply, BringReply):
            raise ProtocolError(f"node {node} answered {type(reply).__name__} when it was to bring shards.")
        told(plan.nbytes)
        return reply


def _restore_command(job: JobOnNode, checkpoint: CheckpointId) -> str:
    return f"baftd restore --job {job.name} --step {checkpoint.step} --epoch {checkpoint.epoch}"


def _never_committed(history: History, found: Found, nodes_missing: bool) -> bool:
    """Return True if the last attempt started at step 0 and is known to have left no checkpoint."""
    head = history.head
    if head is None or head.has_committed is not False:
        return False
    epoch = found.of_epoch(head.token.epoch).inventories
    if any(one.bad for one in epoch):
        return False
    # Nothing commits while the coordinator is down, so missing nodes may hold the rest of these shards.
    return not (nodes_missing and any(one.shards for one in epoch))


def _parts(plan: RestorePlan, places: Mapping[int, str] | None, reshard: bool, own: str) -> dict[str, RestorePlan]:
    """What each node is to bring: all of it where ranks read from all shards, else the shards of its ranks."""
    together = reshard or plan.divided
    if places is None:
        wanted: dict[str, list[int]] = {}
        for rank, held in plan.sources.items():
            wanted.setdefault(held.source.node if held.source.tier != "durable" else own, []).append(rank)
    else:
        wanted = {node: [] for node in places.values()}
        for rank, node in places.items():
            if not together and rank in plan.sources:
                wanted[node].append(rank)
        if together:
            wanted = {node: list(plan.sources) for node in wanted}
    return {
        node: replace(plan, sources={rank: plan.sources[rank] for rank in sorted(ranks)})
        for node, ranks in wanted.items()
    }
