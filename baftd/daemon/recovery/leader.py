"""Leading the starts of a job: one daemon hears of all ranks, has the restore planned, and says when all may go on.

Which daemon that is, the coordinator says (`lead`): the first that asks, as long as it lives. All it knows it is told
again and again, so another one can take its place at any moment.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.job.rendezvous import Completed, Member, Phase, Predecessor
from baftd.daemon.recovery.restore import Found, Restorer
from baftd.daemon.runtime.context import Context
from baftd.errors import BaftError, RankError, TryAgain, Unreachable
from baftd.wire.codec import error_reply, reply_error
from baftd.wire.messages.nodes import StartNews, StartPhase

__all__ = ["Leading"]

CHECK_EVERY = 0.25
"""Seconds between two looks at a start that waits: for missing ranks, or for a predecessor to fall silent."""

LOOK_EVERY = 2.0
"""Seconds between two questions to all nodes whether an earlier start still trains."""

AGAIN_AFTER = 1.0
"""Seconds until a restore goes on that the coordinator did not answer."""

PATIENCE = 2.0
"""Seconds for which the answer to news is held back while nothing changes."""


class Leading:
    """Answers `StartNews` for all jobs whose starts this daemon leads."""

    def __init__(self, context: Context, restorer: Restorer, open_job: Callable[[str], Awaitable[JobOnNode]]) -> None:
        self._context = context
        self._restorer = restorer
        self._open_job = open_job
        self._leading: dict[str, asyncio.Task[None]] = {}
        self._restoring: set[str] = set()
        self._changed: dict[str, asyncio.Event] = {}
        """Job -> set when something may have changed; a new one is made each time."""
        self._looked: dict[str, tuple[float, Predecessor | None]] = {}

    async def news(self, node: str, message: StartNews) -> StartPhase:
        """Ranks of a start on one node: how the start stands, as soon as that is news to them."""
        job = await self._open_job(message.job)
        rendezvous, clock = job.rendezvous, self._context.clock
        if message.failed is not None:
            rendezvous.fail(message.incarnation, reply_error(message.failed))
        else:
            members = [
                Member(one.rank, one.pid, one.state, one.fresh, one.takeover, one.reshard) for one in message.ranks
            ]
            try:
                rendezvous.news(
                    message.incarnation, message.world, node, members, clock(), lost=message.lost,
                    complete=bool(message.complete),
                )  # fmt: skip
            except RankError as error:  # of two nodes: whoever is wrong, this start can never be complete
                rendezvous.fail(message.incarnation, error)
        self._wake(job)
        if job.name not in self._leading and rendezvous.incarnations:
            task = self._context.tasks.start(self._lead(job), f"start of {job.name}")
            self._leading[job.name] = task
            task.add_done_callback(lambda _: self._leading.pop(job.name, None))
        until = clock() + (PATIENCE if message.known else CHECK_EVERY)
        while True:
            changed = self._changed.setdefault(job.name, asyncio.Event())
            phase = rendezvous.phase(message.incarnation, clock())
            left = until - clock()
            # Told at once, so that whoever leads after this one knows that ranks are gone, not late.
            complete = message.complete is False and not phase.missing
            if left <= 0 or job.closed or complete or (phase.kind != message.known and phase.kind != "waiting"):
                return _to_wire(phase)
            try:
                await asyncio.wait_for(changed.wait(), left)
            except asyncio.TimeoutError:
                continue

    def _wake(self, job: JobOnNode) -> None:
        changed = self._changed.pop(job.name, None)
        if changed is not None:
            changed.set()

    async def _lead(self, job: JobOnNode) -> None:
        """Look at the job's starts until none is under way."""
        while job.rendezvous.incarnations and not job.closed:
            predecessor = await self._predecessor(job) if job.rendezvous.complete else None
            before = {one: job.rendezvous.phase(one, 0.0).kind for one in job.rendezvous.incarnations}
            for completed in job.rendezvous.check(self._context.clock(), predecessor):
                self._context.tasks.start(self._restore(job, completed), f"restore of {job.name}")
            if any(job.rendezvous.phase(one, 0.0).kind != kind for one, kind in before.items()):
                self._wake(job)
            changed = self._changed.setdefault(job.name, asyncio.Event())
            try:
                await asyncio.wait_for(changed.wait(), CHECK_EVERY)
            except asyncio.TimeoutError:
                continue

    async def _predecessor(self, job: JobOnNode) -> Predecessor | None:
        """Processes of the job's token, if all of them live and they advance. A start that has lost a rank commits
        nothing any more: nobody waits for it."""
        now = self._context.clock()
        looked = self._looked.get(job.name)
        if looked is not None and self._context.coordinator.several_nodes and now - looked[0] < LOOK_EVERY:
            return looked[1]
        token = job.token
        found = await self._restorer.look(job.name, shards=False) if token is not None else None
        predecessor = None if token is None or found is None else _predecessor(found, token.incarnation, token.epoch)
        self._looked[job.name] = (now, predecessor)
        return predecessor

    # ------------------------------------------------------------------ restore

    async def _restore(self, job: JobOnNode, completed: Completed) -> None:
        if job.name in self._restoring:  # another start is at it: this one is next
            job.rendezvous.retry(completed.incarnation)
            return
        self._restoring.add(job.name)
        try:
            await self._restore_patiently(job, completed)
        except BaftError as error:
            job.log.error("restore_failed", why=str(error), code=error.code)
            job.rendezvous.fail(completed.incarnation, error)
        except Exception as error:
            job.rendezvous.fail(completed.incarnation, BaftError(f"the daemon failed to restore: {error!r}"))
            raise
        finally:
            self._restoring.discard(job.name)
            self._wake(job)

    async def _restore_patiently(self, job: JobOnNode, completed: Completed) -> None:
        """While the coordinator is away, or somebody else restores the job, the start waits, as it does before; all
        that was done can be done again."""
        context = self._context
        # Not of this daemon: another one that leads the same start after it need not wait.
        holder, lease = f"a start of the job ({completed.incarnation[:8]}...)", context.settings.node_lease
        until = context.clock() + context.settings.rendezvous_timeout
        while job.rendezvous.phase(completed.incarnation, context.clock()).kind != "failed":
            alone = False
            try:
                async with self._restorer.alone(job, holder, lease=lease):
                    alone = True
                    await self._restore_now(job, completed)
                break
            except (TryAgain, Unreachable) as error:
                if (alone and isinstance(error, TryAgain)) or context.clock() >= until:
                    raise
                job.log.warning("restore_waits", why=str(error))
                await asyncio.sleep(AGAIN_AFTER)

    async def _restore_now(self, job: JobOnNode, completed: Completed) -> None:
        started, begun = self._context.clock(), time.monotonic_ns()
        world, reshard, places = completed.world, completed.reshard, dict(completed.places)
        reached = job.reached  # before the new epoch, of which nothing is known yet
        token, plan, found = await self._restorer.open(
            job, completed.incarnation, world, fresh=completed.fresh, reshard=reshard, places=places,
            given=completed.given,
        )  # fmt: skip
        plan = await self._restorer.bring(
            job, token, plan, found, world=world, places=places, reshard=reshard, given=completed.given
        )
        self._looked.pop(job.name, None)
        seconds = self._context.clock() - started
        nbytes = sum(held.shard.image_length for held in plan.sources.values())
        job.spans.add("restore", begun, step=plan.step, bytes=nbytes)
        job.counters.add("restores")
        job.counters.add("passed_over", len(plan.passed_over))
        job.log.info(
            "restore_plan", step=plan.step, epoch=token.epoch, seconds=round(seconds, 3),
            lost_steps=max(0, max(reached, found.reached) - plan.step), passed_over=list(plan.passed_over), world=world,
            saved_by=len(plan.sources), reshard=reshard, nodes=sorted(set(places.values())),
        )  # fmt: skip
        job.rendezvous.ready(completed.incarnation, self._context.clock())

    def close(self, job: JobOnNode) -> None:
        """The job ends here: nobody waits for an answer."""
        self._wake(job)
        self._looked.pop(job.name, None)


def _predecessor(found: Found, incarnation: str, epoch: int) -> Predecessor | None:
    living, holdings = found.living, found.holdings.values()
    if not living or any(one.broken for one in holdings) or not any(one.advances for one in holdings):
        return None
    return Predecessor(incarnation, epoch, tuple(living), tuple(sorted(set(living.values()))))


def _to_wire(phase: Phase) -> StartPhase:
    return StartPhase(
        phase=phase.kind,
        text=phase.text[:4000],
        missing=list(phase.missing[:64]),
        waited=phase.waited,
        deadline=phase.deadline,
        error=error_reply(phase.error) if phase.error is not None else None,
    )
