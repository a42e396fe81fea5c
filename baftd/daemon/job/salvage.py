"""Completing snapshots of ranks that died while they were copied, so that their last finished step is not lost.

What a rank alone has lies in its slot since the boundary. The rest is there too if the copy was over, else it is taken
from the verified shard of a rank that holds the same ranges, on this node or another. The result is a verified shard
like any other. Ranks that live finish their copies when they hear of the death, so a replica may take a moment to come.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Protocol

import msgpack

from baftd.checkpoint.model.metadata import Held, Ready, ShardFacts
from baftd.checkpoint.node.commands import NodeInstruction, ReceiveSlot, Rescue
from baftd.checkpoint.node.machine import NodeJob
from baftd.checkpoint.node.slots import Slot
from baftd.checkpoint.recovery.codec import inventory_from
from baftd.checkpoint.recovery.salvage import RescuePlan, plan_rescue
from baftd.daemon.job.divergence import DivergenceMonitor
from baftd.daemon.job.verifier import SlotVerifier
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import Context, may_go_unheard
from baftd.daemon.slots.fetch import FetchingJob, fetch_chunks
from baftd.daemon.slots.partial import Begun, complete_from, complete_here, complete_with, read_begun
from baftd.errors import BaftError, Degraded, Unreachable
from baftd.telemetry.counters import Counters
from baftd.telemetry.log import Logger
from baftd.wire.messages.nodes import Holdings, HoldingsRequest, NodeReply

__all__ = ["Rescues"]

PATIENCE = 10.0
"""Seconds for which a start of the job waits for ranks that may still bring a replica."""
GIVE_UP = 60.0
"""Seconds after a death for which a replica may still come."""
LOOK = 0.1
"""Seconds between two looks whether one has come,"""
ASK = 1.0
"""and between two questions to other nodes."""
ASK_WITHIN = 10.0
"""Seconds for another node to answer."""


class SalvagingJob(FetchingJob, Protocol):
    """The parts of `LocalJob` that salvaging uses."""

    context: Context
    clients: ClientTable
    core: NodeJob
    divergence: DivergenceMonitor
    verifier: SlotVerifier
    counters: Counters
    log: Logger
    closed: bool

    def apply(self, ready: Ready[NodeInstruction]) -> None:
        """Execute the output of the state machine."""
        ...


class Rescues:
    """Those of one job on this node. Belongs to the event loop."""

    def __init__(self, job: SalvagingJob) -> None:
        self._job = job
        self._running: dict[asyncio.Task[None], _Rescue] = {}

    def start(self, order: Rescue) -> None:
        """Complete the slot of a rank that has died, or free it."""
        rescue = _Rescue(self._job, order)
        task = self._job.context.tasks.start(rescue.run(), f"rescue of {self._job.name} rank {order.rank}")
        self._running[task] = rescue
        task.add_done_callback(self._running.pop)

    async def settled(self) -> None:
        """Return when what can be rescued is. Replicas that nobody brings are waited for some seconds."""
        clock = self._job.context.clock
        until = clock() + PATIENCE
        while waiting := {task for task, rescue in self._running.items() if rescue.copying or clock() < until}:
            await asyncio.wait(waiting, timeout=LOOK)


class _Rescue:
    """Of one slot."""

    def __init__(self, job: SalvagingJob, order: Rescue) -> None:
        self.copying = False
        self._job = job
        self._order = order
        self._shard = order.shard
        self._began = job.context.clock()
        self._asked = float("-inf")
        self._asking: dict[str, asyncio.Task[NodeReply]] = {}
        """Other nodes that have not answered yet."""
        self._living_elsewhere = False

    async def run(self) -> None:
        job, order, step = self._job, self._order, self._shard.step
        try:
            found = await self._complete()
            await job.divergence.screen(order.slot, found)
        except asyncio.CancelledError:
            raise  # the daemon ends; the next one finds the slot as it is
        except (BaftError, OSError) as error:
            why = error.message if isinstance(error, BaftError) else str(error)
            job.log.warning("step_not_rescued", rank=order.rank, step=step, why=why)
            job.apply(job.core.receive_failed(order.rank, order.slot, order.generation))
            return
        finally:
            for task in self._asking.values():
                task.cancel()
        job.counters.add("rescued")
        job.log.info("step_rescued", rank=order.rank, step=step, bytes=found.image_length)
        job.apply(job.core.rescued(order.rank, order.slot, order.generation, found))

    async def _complete(self) -> ShardFacts:
        """Raises `BaftError` saying why it cannot be done."""
        job, order, workers = self._job, self._order, self._job.context.workers
        begun = await workers.urgent(read_begun, job.files.get(order.rank, order.slot))
        if begun.stable_bytes == order.copied:
            return await self._copy(complete_here, begun)
        nobody = [place.entry.name for place in plan_rescue(begun.image, {order.rank: begun.image}).own]
        while True:
            self._check_wanted()
            replicas = {} if nobody else self._replicas()
            layouts = {
                rank: await workers.urgent(job.files.layout_of, rank, slot.index, shard.tree_digest)
                for rank, (slot, shard) in replicas.items()
            }
            plan = plan_rescue(begun.image, layouts)
            if not plan.own:
                return await self._take(begun, plan, replicas)
            held = None if nobody else await self._elsewhere()
            if held is not None:
                try:
                    return await self._fetch(begun, held)
                except (Degraded, Unreachable) as error:  # another node may have it, or that one again
                    job.log.warning("replica_not_fetched", rank=order.rank, step=self._shard.step, why=error.message)
            if nobody or not self._others_may_come():
                names = nobody or [place.entry.name for place in plan.own]
                more = f" and {len(names) - 1} more were" if len(names) > 1 else " was"
                raise Degraded(f"the rank died before {names[0]!r}{more} copied, and no other rank has saved that.")
            await asyncio.sleep(LOOK)

    async def _copy(self, work: Callable[..., ShardFacts], *given: object) -> ShardFacts:
        """Bytes are under way: whoever waits for this rescue waits to the end."""
        self.copying = True
        try:
            return await self._job.context.workers.urgent(work, *given)
        finally:
            self.copying = False

    def _check_wanted(self) -> None:
        view, shard = self._job.core.last_view, self._shard
        if self._job.closed or self._job.core.token != shard.token:
            raise Degraded("a newer start of the job goes on without it.")
        done = view.committed if view is not None else None
        if done is not None and done.epoch == shard.token.epoch and done.step >= shard.step:
            raise Degraded(f"step {done.step} is committed already.")

    def _others_may_come(self) -> bool:
        """Whether another rank may still seal the step."""
        job, incarnation = self._job, self._shard.token.incarnation
        if job.context.clock() - self._began > GIVE_UP:
            return False
        others = [one for one in job.clients.of_job(job.name) if one.rank != self._order.rank]
        return (
            self._living_elsewhere
            or job.verifier.is_busy
            or any(one.alive and one.state == "training" and one.incarnation == incarnation for one in others)
        )

    # ------------------------------------------------------------------ replicas of this node

    def _replicas(self) -> dict[int, tuple[Slot, ShardFacts]]:
        """Verified shards of the same step that lie here."""
        found = {}
        for rank, table in self._job.core.tables.items():
            slot = table.content(self._shard.token, self._shard.step)
            if slot is not None and slot.shard is not None and rank != self._order.rank:
                found[rank] = (slot, slot.shard)
        return found

    async def _take(
        self, begun: Begun, plan: RescuePlan, replicas: Mapping[int, tuple[Slot, ShardFacts]]
    ) -> ShardFacts:
        """Copy out of slots of this node, which are kept as they are meanwhile."""
        job, core = self._job, self._job.core
        sources = {rank: replicas[rank] for rank in {one.rank for one in plan.taken}}
        pinned = [(rank, slot.index, slot.generation) for rank, (slot, _) in sources.items()]
        for rank, _, _ in pinned:
            core.send(rank, self._shard.checkpoint)
        try:
            files = {rank: (job.files.get(rank, slot.index), shard.digests) for rank, (slot, shard) in sources.items()}
            return await self._copy(complete_from, begun, plan, files)
        finally:
            for rank, slot, generation in pinned:
                job.apply(core.sent(rank, slot, generation))

    # ------------------------------------------------------------------ replicas of other nodes

    async def _elsewhere(self) -> Held | None:
        """A replica in the memory of another node. Only one of the same layout is looked for."""
        context, shard = self._job.context, self._shard
        if not context.coordinator.several_nodes or context.clock() - self._asked < ASK:
            return None
        self._asked = context.clock()
        try:
            leases = await context.coordinator.nodes()
        except Unreachable:  # which nodes there are is not known now
            self._living_elsewhere = True
            return None
        names = [lease.facts.name for lease in leases if lease.alive and lease.facts.name != context.node]
        request = HoldingsRequest(node=context.node, job=self._job.name, rescue=True)
        for name in names:
            if name not in self._asking:
                self._asking[name] = may_go_unheard(context.ask(name, request, timeout=ASK_WITHIN))
        if self._asking:
            await asyncio.wait(self._asking.values(), timeout=ASK)  # a silent one must not hide what others have
        done = [self._asking.pop(name) for name, task in list(self._asking.items()) if task.done()]
        answers = [task.result() for task in done if not task.cancelled() and task.exception() is None]
        holdings = [answer for answer in answers if isinstance(answer, Holdings)]
        self._living_elsewhere = any(one.living for one in holdings) or len(holdings) < len(names)  # silent: not known
        found = [held for one in holdings for record in one.inventories for held in _shards_of(record)]
        return next((held for held in found if _same_layout(held.shard, shard)), None)

    async def _fetch(self, begun: Begun, held: Held) -> ShardFacts:
        """What is missing out of the replica. What lies there already stays, so whatever breaks it off, it can be tried
        again."""
        job, order = self._job, self._order
        self.copying = True
        try:
            place = ReceiveSlot(order.rank, order.slot, order.generation)
            digests = await fetch_chunks(job.context, job, place, held, frozenset(begun.missing))
            return await job.context.workers.urgent(complete_with, begun, digests)
        finally:
            self.copying = False


def _shards_of(record: bytes) -> tuple[Held, ...]:
    return inventory_from(msgpack.unpackb(record)).shards


def _same_layout(one: ShardFacts, other: ShardFacts) -> bool:
    """Whether the image of `one` has its stable tensors where that of `other` has them, of the same step."""
    return (one.token, one.step, one.tree_digest, one.plan) == (other.token, other.step, other.tree_digest, b"")
