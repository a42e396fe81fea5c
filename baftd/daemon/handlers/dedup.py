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

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.recovery.planner import format_ranks
from baftd.checkpoint.serialization.shard import TensorEntry, check_entries
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError, TryAgain
from baftd.wire.messages import ErrorReply

if TYPE_CHECKING:
    from baftd.checkpoint.planning.dedup import DedupPlan

__all__ = ["DedupHandler", "max_load"]

REBALANCE_RATIO = 0.9
"""A new plan is adopted only if its highest load is at most this fraction of the current one."""
MIN_MEASURED_STEPS = 64
"""Steps that a plan must be in use before it is compared with the ranks' capacities."""
REBALANCE_INTERVAL = 60.0
"""Seconds between those comparisons."""
REGISTRATION_WAIT = 1.0
"""Seconds that a rank's first registration of a tree waits for the other ranks, which are at the same boundary."""


@dataclass
class _Round:
    """The registrations of one attempt from which a plan is computed."""

    token: FencingToken
    world: int
    registered: dict[int, tuple[list[TensorEntry], tuple[int, ...]]] = field(default_factory=dict)
    """Rank -> (its entries, indices of the entries that must not be split)."""
    result: asyncio.Future[DedupPlan | None] = field(default_factory=asyncio.Future)
    """The plan, available once all ranks have registered."""
    since_step: int = -1
    """The job's latest step when the plan was made."""
    checked_at: float = float("-inf")
    """When the plan was last compared with the ranks' capacities."""
    rebalancing: bool = False

    @property
    def missing(self) -> list[int]:
        return [rank for rank in range(self.world) if rank not in self.registered]


class DedupHandler:
    """Computes and maintains the deduplication plans of all jobs. Use only on the event loop."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._rounds: WeakKeyDictionary[LocalJob, _Round] = WeakKeyDictionary()
        self._latest_plan: WeakKeyDictionary[LocalJob, tuple[FencingToken, bytes]] = WeakKeyDictionary()
        """The plan of the most recent registration."""

    async def register(
        self,
        job: LocalJob,
        client: Client,
        token: FencingToken,
        entries: list[TensorEntry],
        unsplittable: Sequence[int],
    ) -> DedupPlan | None:
        """Register the entries that a rank holds and return the plan, or None if every rank saves all its entries.

        Raises `TryAgain` until all ranks have registered, and `UsageError` for an invalid entry.
        """
        context, world = self._context, client.world
        if context.settings.redundancy != "none" or world == 1 or context.coordinator.is_multi_node:
            return None
        # validate first, so that one rank's error does not fail the others
        await context.workers.urgent(check_entries, entries)
        registration = (entries, tuple(unsplittable))
        current = self._rounds.get(job)
        if current is None or current.token != token:
            current = self._rounds[job] = _Round(token, world)
        changed = current.registered.get(client.rank) != registration
        if changed and not current.missing:
            current = self._rounds[job] = _Round(token, world)  # a different tree: all ranks must register again
        current.registered[client.rank] = registration
        if changed and not current.missing:
            context.tasks.start(self._make_first_plan(job, current), f"deduplication of {job.name}")
        if current.missing:
            self._request_registration(job, token, current.missing)
        if changed or not current.missing:
            with contextlib.suppress(asyncio.TimeoutError):
                wait = None if not current.missing else REGISTRATION_WAIT
                await asyncio.wait_for(asyncio.shield(current.result), wait)
        if self._rounds.get(job) is not current:
            raise TryAgain(f"job {job.name}: another rank has registered different tensors in the meantime.")
        if not current.result.done():
            missing = current.missing
            verb = "has" if len(missing) == 1 else "have"
            raise TryAgain(
                f"job {job.name}: {format_ranks(missing)} {verb} not registered tensors yet, so the share of rank "
                f"{client.rank} is not known."
            )
        return current.result.result()

    def announce_plan(self, job: LocalJob, token: FencingToken, plan: bytes) -> None:
        """Record that a rank now saves under `plan` (empty: everything), and make ranks with another plan switch."""
        self._latest_plan[job] = (token, plan)
        others = [rank for rank, record in job.layouts.items() if record.get("plan", b"") != plan]
        self._request_registration(job, token, others)

    def is_outdated(self, job: LocalJob, client: Client) -> bool:
        """Return True if a reconnecting rank missed a request to register again."""
        current, newest = self._rounds.get(job), self._latest_plan.get(job)
        if current is not None and current.token == client.token and client.rank in current.missing:
            return True
        plan = job.layouts[client.rank].get("plan", b"")
        return newest is not None and newest[0] == client.token and newest[1] != plan

    def maybe_rebalance(self, job: LocalJob) -> None:
        """Compare the current plan with the measured capacities. Cheap enough to call at every step."""
        current = self._rounds.get(job)
        if (
            current is None
            or current.rebalancing
            or not current.result.done()
            or current.missing
            or current.token != job.token
        ):
            return
        now, division, newest = self._context.clock(), current.result.result(), job.planner.latest_step
        if newest < current.since_step:
            current.since_step = newest  # a new attempt restarted from an earlier step
        if (
            division is None
            or newest - current.since_step < MIN_MEASURED_STEPS
            or now - current.checked_at < REBALANCE_INTERVAL
        ):
            return
        current.checked_at = now
        capacity = job.planner.capacities(range(current.world))
        if capacity is None or max_load(division.nbytes, capacity) <= 1:
            return  # not measured yet, or everything fits
        current.rebalancing = True
        self._context.tasks.start(self._rebalance(job, current, division, capacity), f"deduplication of {job.name}")

    async def _rebalance(
        self, job: LocalJob, current: _Round, division: DedupPlan, capacity: Mapping[int, int]
    ) -> None:
        """Compute a plan weighted by capacity, and have all ranks register again if it is sufficiently better."""
        try:
            candidate = await self._context.workers.urgent(self._compute_plan, current, capacity)
        except BaftError as error:
            job.log.warning("not_divided", why=str(error), note="keeping the current deduplication plan")
            return
        finally:
            current.rebalancing = False
        before, after = max_load(division.nbytes, capacity), max_load(candidate.nbytes, capacity)
        if self._rounds.get(job) is not current or candidate.plan == division.plan or after > REBALANCE_RATIO * before:
            return
        current.result = asyncio.get_running_loop().create_future()
        current.result.set_result(candidate)
        current.since_step = job.planner.latest_step
        job.log.info(
            "divided", plan=candidate.plan.hex()[:8], bytes=sum(candidate.nbytes), most=max(candidate.nbytes),
            why=f"the busiest rank fills {after:.0%} of its windows, down from {before:.0%}",
        )  # fmt: skip
        job.counters.add("divided_anew")
        self._request_registration(job, current.token, range(current.world))

    def _request_registration(self, job: LocalJob, token: FencingToken, ranks: Collection[int]) -> None:
        """Ask those of `ranks` that are already registered to register again."""
        for client in job.clients.of_job(job.name):
            if client.rank in ranks and client.token == token and client.alive and job.is_registered(client.rank):
                text = "the deduplication plan is being recomputed."
                self._context.server.send(client.peer, ErrorReply(code="try_again", message=text, field="declare"))

    async def _make_first_plan(self, job: LocalJob, current: _Round) -> None:
        result: DedupPlan | None = None
        try:
            result = await self._context.workers.urgent(self._compute_plan, current, None)
            job.log.info("divided", plan=result.plan.hex()[:8], bytes=sum(result.nbytes), most=max(result.nbytes))
        except BaftError as error:
            job.log.warning("not_divided", why=str(error), note="every rank saves all of its tensors")
        finally:
            current.since_step = job.planner.latest_step
            current.result.set_result(result)

    @staticmethod
    def _compute_plan(current: _Round, capacity: Mapping[int, int] | None) -> DedupPlan:
        from baftd.checkpoint.planning.dedup import plan_dedup  # imports NumPy, which most daemons never need

        registered = {rank: entries for rank, (entries, _) in current.registered.items()}
        unsplittable = {rank: indices for rank, (_, indices) in current.registered.items()}
        return plan_dedup(registered, unsplittable, capacity)


def max_load(nbytes: Sequence[int], capacity: Mapping[int, int]) -> float:
    """Return the highest ratio, over all ranks, of bytes to save to bytes that fit in one step's windows."""
    return max(
        ((nbytes[rank] / limit if limit else math.inf if nbytes[rank] else 0.0) for rank, limit in capacity.items()),
        default=0.0,
    )
