"""Deduplication of replicated tensor ranges across the ranks of a job (`redundancy = "none"`).

The daemon collects what each rank holds and assigns each range to one rank. The training loop never blocks for long: a
rank that registers before the others is told to retry at its next step boundary. If a rank registers a different tree,
all ranks must register again. A daemon restart loses this state, which is harmless until a rank registers again,
because every shard records the plan that it was saved under. Steps whose ranks saved under different plans are aborted.

The first plan treats all ranks as equal. Once their copy capacities are measured and some rank's share does not fit its
windows, the job is rebalanced if that reduces the highest load by at least 10%.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from baftd.checkpoint.model.ids import Token
from baftd.checkpoint.recovery.planner import name_ranks
from baftd.checkpoint.serialization.shard import TensorEntry, check_entries
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.context import Context
from baftd.errors import BaftError, TryAgain
from baftd.wire.messages import ErrorReply

if TYPE_CHECKING:
    from baftd.checkpoint.planning.dedup import Division

__all__ = ["Divisions", "fullest"]

BETTER = 0.9
"""A new plan is adopted only if its highest load is at most this fraction of the current one."""
MEASURED = 64
"""Steps that a plan must be in use before it is compared with the ranks' capacities."""
RECONSIDER = 60.0
"""Seconds between those comparisons."""
FIRST_WAIT = 1.0
"""Seconds that a rank's first registration of a tree waits for the other ranks, which are at the same boundary."""


@dataclass
class _Round:
    """The registrations of one attempt from which a plan is computed."""

    token: Token
    world: int
    declared: dict[int, tuple[list[TensorEntry], tuple[int, ...]]] = field(default_factory=dict)
    """Rank -> (its entries, indices of the entries that must not be split)."""
    work: asyncio.Future[Division | None] = field(default_factory=asyncio.Future)
    """The plan, available once all ranks have registered."""
    since: int = -1
    """The job's latest step when the plan was made."""
    looked_at: float = float("-inf")
    """When the plan was last compared with the ranks' capacities."""
    looking: bool = False

    @property
    def missing(self) -> list[int]:
        return [rank for rank in range(self.world) if rank not in self.declared]


class Divisions:
    """Computes and maintains the deduplication plans of all jobs. Use only on the event loop."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._rounds: WeakKeyDictionary[JobOnNode, _Round] = WeakKeyDictionary()
        self._newest: WeakKeyDictionary[JobOnNode, tuple[Token, bytes]] = WeakKeyDictionary()
        """The plan of the most recent registration."""

    async def agree(
        self, job: JobOnNode, client: Client, token: Token, held: list[TensorEntry], uncut: Sequence[int]
    ) -> Division | None:
        """Register the entries that a rank holds and return the plan, or None if every rank saves all its entries.

        Raises `TryAgain` until all ranks have registered, and `UsageError` for an invalid entry.
        """
        context, world = self._context, client.world
        if context.settings.redundancy != "none" or world == 1 or context.coordinator.several_nodes:
            return None
        # validate first, so that one rank's error does not fail the others
        await context.workers.urgent(check_entries, held)
        registration = (held, tuple(uncut))
        current = self._rounds.get(job)
        if current is None or current.token != token:
            current = self._rounds[job] = _Round(token, world)
        changed = current.declared.get(client.rank) != registration
        if changed and not current.missing:
            current = self._rounds[job] = _Round(token, world)  # a different tree: all ranks must register again
        current.declared[client.rank] = registration
        if changed and not current.missing:
            context.tasks.start(self._divide(job, current), f"deduplication of {job.name}")
        if current.missing:
            self._ask(job, token, current.missing)
        if changed or not current.missing:
            with contextlib.suppress(asyncio.TimeoutError):
                wait = None if not current.missing else FIRST_WAIT
                await asyncio.wait_for(asyncio.shield(current.work), wait)
        if self._rounds.get(job) is not current:
            raise TryAgain(f"job {job.name}: another rank has registered different tensors in the meantime.")
        if not current.work.done():
            missing = current.missing
            verb = "has" if len(missing) == 1 else "have"
            raise TryAgain(
                f"job {job.name}: {name_ranks(missing)} {verb} not registered tensors yet, so the share of rank "
                f"{client.rank} is not known."
            )
        return current.work.result()

    def tell(self, job: JobOnNode, token: Token, plan: bytes) -> None:
        """Record that a rank now saves under `plan` (empty: everything), and make ranks with another plan switch."""
        self._newest[job] = (token, plan)
        others = [rank for rank, record in job.layouts.items() if record.get("plan", b"") != plan]
        self._ask(job, token, others)

    def outdated(self, job: JobOnNode, client: Client) -> bool:
        """Return True if a reconnecting rank missed a request to register again."""
        current, newest = self._rounds.get(job), self._newest.get(job)
        if current is not None and current.token == client.token and client.rank in current.missing:
            return True
        plan = job.layouts[client.rank].get("plan", b"")
        return newest is not None and newest[0] == client.token and newest[1] != plan

    def reconsider(self, job: JobOnNode) -> None:
        """Compare the current plan with the measured capacities. Cheap enough to call at every step."""
        current = self._rounds.get(job)
        if (
            current is None
            or current.looking
            or not current.work.done()
            or current.missing
            or current.token != job.token
        ):
            return
        now, division, newest = self._context.clock(), current.work.result(), job.pacing.newest
        if newest < current.since:
            current.since = newest  # a new attempt restarted from an earlier step
        if division is None or newest - current.since < MEASURED or now - current.looked_at < RECONSIDER:
            return
        current.looked_at = now
        capacity = job.pacing.capacities(range(current.world))
        if capacity is None or fullest(division.nbytes, capacity) <= 1:
            return  # not measured yet, or everything fits
        current.looking = True
        self._context.tasks.start(self._divide_better(job, current, division, capacity), f"deduplication of {job.name}")

    async def _divide_better(
        self, job: JobOnNode, known: _Round, division: Division, capacity: Mapping[int, int]
    ) -> None:
        """Compute a plan weighted by capacity, and have all ranks register again if it is sufficiently better."""
        try:
            candidate = await self._context.workers.urgent(self._work, known, capacity)
        except BaftError as error:
            job.log.warning("not_divided", why=str(error), note="keeping the current deduplication plan")
            return
        finally:
            known.looking = False
        before, after = fullest(division.nbytes, capacity), fullest(candidate.nbytes, capacity)
        if self._rounds.get(job) is not known or candidate.plan == division.plan or after > BETTER * before:
            return
        known.work = asyncio.get_running_loop().create_future()
        known.work.set_result(candidate)
        known.since = job.pacing.newest
        job.log.info(
            "divided", plan=candidate.plan.hex()[:8], bytes=sum(candidate.nbytes), most=max(candidate.nbytes),
            why=f"the busiest rank fills {after:.0%} of its windows, down from {before:.0%}",
        )  # fmt: skip
        job.counters.add("divided_anew")
        self._ask(job, known.token, range(known.world))

    def _ask(self, job: JobOnNode, token: Token, ranks: Collection[int]) -> None:
        """Ask those of `ranks` that are already registered to register again."""
        for client in job.clients.of_job(job.name):
            if client.rank in ranks and client.token == token and client.alive and job.declared(client.rank):
                text = "the deduplication plan is being recomputed."
                self._context.server.send(client.peer, ErrorReply(code="try_again", message=text, field="declare"))

    async def _divide(self, job: JobOnNode, known: _Round) -> None:
        result: Division | None = None
        try:
            result = await self._context.workers.urgent(self._work, known, None)
            job.log.info("divided", plan=result.plan.hex()[:8], bytes=sum(result.nbytes), most=max(result.nbytes))
        except BaftError as error:
            job.log.warning("not_divided", why=str(error), note="every rank saves all of its tensors")
        finally:
            known.since = job.pacing.newest
            known.work.set_result(result)

    @staticmethod
    def _work(known: _Round, capacity: Mapping[int, int] | None) -> Division:
        from baftd.checkpoint.planning.dedup import divide_declared  # imports NumPy, which most daemons never need

        registered = {rank: entries for rank, (entries, _) in known.declared.items()}
        unsplittable = {rank: indices for rank, (_, indices) in known.declared.items()}
        return divide_declared(registered, unsplittable, capacity)


def fullest(nbytes: Sequence[int], capacity: Mapping[int, int]) -> float:
    """Return the highest ratio, over all ranks, of bytes to save to bytes that fit in one step's windows."""
    return max(
        ((nbytes[rank] / limit if limit else math.inf if nbytes[rank] else 0.0) for rank, limit in capacity.items()),
        default=0.0,
    )
