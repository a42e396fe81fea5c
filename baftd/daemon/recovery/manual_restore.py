"""`baftd restore`: fence, plan, fetch, verify and pin what the next start of a job goes on from.

It opens an epoch under an incarnation that no process has. Every older token is fenced by that, the lineage records
the choice, and the next `resume()` finds exactly that checkpoint as the newest on its line.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable

from baftd.checkpoint.model.ids import Token
from baftd.checkpoint.model.metadata import Held
from baftd.checkpoint.recovery.parity_sources import Rebuilding
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.recovery.restore import Found, Restorer
from baftd.daemon.runtime.context import Context
from baftd.errors import NothingRestorable, TryAgain
from baftd.wire.messages import Progress, RestoreReply, RestoreRequest, RestoreSource
from baftd.wire.server import Peer

__all__ = ["Operator"]


class Operator:
    """Answers `RestoreRequest`."""

    def __init__(
        self,
        context: Context,
        restorer: Restorer,
        open_job: Callable[[str], Awaitable[JobOnNode]],
        known: Callable[[], Awaitable[set[str]]],
    ) -> None:
        """`known` names the jobs that have left a trace anywhere."""
        self._context = context
        self._restorer = restorer
        self._open_job = open_job
        self._known = known

    async def restore(self, peer: Peer, message: RestoreRequest) -> None:
        """Fix the next restore plan of a job, or with `dry_run` show what it would be."""
        started = self._context.clock()
        names = await self._known()
        if message.job not in names:
            raise NothingRestorable(
                f"job {message.job} is not known on node {self._context.node}.",
                hint=f"Known: {', '.join(sorted(names))}." if names else "No job is known here.",
            )
        job = await self._open_job(message.job)
        holder = f"baftd restore (pid {peer.pid} on node {self._context.node})"
        async with self._restorer.alone(job, holder):
            job.pinned = True
            try:
                await self._restore(job, peer, message, started)
            finally:
                job.pinned = False

    async def _restore(self, job: JobOnNode, peer: Peer, message: RestoreRequest, started: float) -> None:
        node, restorer = self._context.node, self._restorer
        token: Token | None = None
        changes = not message.dry_run
        if changes and not message.force:  # before all nodes hold what they have, which costs a running job snapshots
            _check_still(job.name, await restorer.look(job.name, shards=False))
        with job.held():
            found = await restorer.look(job.name, hold=changes)
            if changes and not message.force:
                _check_still(job.name, found)
            living = list(found.living)
            reached = max(job.reached, found.reached)  # before another epoch, of which nothing is known yet
            try:
                candidates = found if message.epoch is None else found.of_epoch(message.epoch)
                plan = await restorer.plan(job, candidates, world=None, step=message.step, at_most=message.at_most)
                if plan.checkpoint is None:
                    raise NothingRestorable(
                        f"no step of job {job.name} is committed yet: there is nothing to restore.",
                        hint="Start it as always: it begins at step 0.",
                    )
            except NothingRestorable as error:
                head = job.core.history.head
                selected = message.step is not None or message.at_most is not None
                if head is None or len(living) < head.world or not job.core.history.highest_step or selected:
                    raise
                raise TryAgain(
                    f"job {job.name} trains, and has no complete step yet: its ranks are at step {reached}.",
                    hint="`baftd status` shows when there is one.",
                ) from error
            if changes:
                incarnation = secrets.token_hex(16)
                async with self._telling(peer, message.id, f"step {plan.step}", lambda: 0, plan.nbytes):
                    token, plan, found = await restorer.open(job, incarnation, plan.world, chosen=(found, plan))
        if token is not None:
            done = 0

            def told(nbytes: int) -> None:
                nonlocal done
                done += nbytes

            async with self._telling(peer, message.id, f"step {plan.step}", lambda: done, plan.nbytes):
                plan = await restorer.bring(job, token, plan, found, world=None, told=told)
        lost = max(0, reached - plan.step)
        reply = RestoreReply(
            id=message.id,
            job=job.name,
            epoch=plan.checkpoint.epoch if plan.checkpoint else 0,
            step=plan.step,
            updates=plan.updates,
            world=plan.world,
            sources=[
                RestoreSource(rank, held.source.tier, _rebuilt(held) or self._where(job, held), held.shard.image_length)
                for rank, held in sorted(plan.sources.items())
            ],
            passed_over=[text[:4000] for text in plan.passed_over],
            fenced=living,
            lost_steps=lost,
            seconds=self._context.clock() - started,
            dry_run=message.dry_run,
            nodes=max(1, len(found.holdings)),
        )
        job.log.info("restore_fixed", step=plan.step, dry_run=message.dry_run, lost_steps=lost, node=node)
        self._context.server.send(peer, reply)

    @contextlib.asynccontextmanager
    async def _telling(
        self, peer: Peer, id: int, what: str, done: Callable[[], int], total: int
    ) -> AsyncIterator[None]:
        """Within, say every second how far it is: the command takes a daemon that says nothing for dead."""

        async def tell() -> None:
            while True:
                self._context.server.send(peer, Progress(id=id, what=what, done=min(done(), total), total=total))
                await asyncio.sleep(1.0)

        telling = asyncio.ensure_future(tell())
        try:
            yield
        finally:
            telling.cancel()

    def _where(self, job: JobOnNode, held: Held) -> str:
        if held.source.tier == "peer" and held.source.node != self._context.node:
            return f"node {held.source.node}, a copy"
        if held.source.tier == "peer":
            return job.arena.copy_path(held.shard.rank, int(held.source.place["copy"]))
        if held.source.tier == "memory" and held.source.node != self._context.node:
            return f"node {held.source.node}, slot {held.source.place['slot']}"
        if held.source.tier == "memory":
            return job.arena.slot_path(held.shard.rank, int(held.source.place["slot"]))
        there = f"node {held.source.node}, " if held.source.node not in ("", self._context.node) else ""
        return f"{there}{held.source.place['path']}"


def _rebuilt(held: Held) -> str:
    """Where the parity lies that a lost shard is rebuilt from; empty: the shard is there."""
    way = Rebuilding.of(held.source)
    return f"rebuilt from parity on nodes {', '.join(way.keepers)}" if way is not None else ""


def _check_still(job: str, found: Found) -> None:
    """Raise `TryAgain` if the job trains."""
    living = list(found.living)
    if living and any(one.advances for one in found.holdings.values()):
        names = ", ".join(living[:8])
        raise TryAgain(f"job {job} is training: {names}.", hint="Stop it first, or fence it with --force.")
