"""`baftd restore`: fence a job, then plan, fetch and verify the checkpoint that its next attempt resumes from.

The command opens an epoch under an attempt ID that no process has. That fences all older tokens and records the choice
in the lineage, so the next `resume()` finds exactly this checkpoint as the newest.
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
        """Create the handler. `known_jobs` returns the names of the jobs that have any stored state."""
        self._context = context
        self._restorer = restorer
        self._open_job = open_job
        self._known = known

    async def restore(self, peer: Peer, message: RestoreRequest) -> None:
        """Select the checkpoint that the job resumes from next. With `dry_run`, only report the selection."""
        started = self._context.clock()
        names = await self._known()
        if message.job not in names:
            raise NothingRestorable(
                f"job {message.job} is not known on node {self._context.node}.",
                hint=f"Known: {', '.join(sorted(names))}." if names else "This node knows no jobs.",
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
        if changes and not message.force:  # check first: holding all nodes' slots costs a running job snapshots
            _check_still(job.name, await restorer.look(job.name, shards=False))
        with job.held():
            survey = await restorer.look(job.name, hold=changes)
            if changes and not message.force:
                _check_still(job.name, survey)
            trainers = list(survey.living)
            highest_step = max(job.reached, survey.reached)  # read before the new epoch resets it
            try:
                candidates = survey if message.epoch is None else survey.of_epoch(message.epoch)
                plan = await restorer.plan(job, candidates, world=None, step=message.step, at_most=message.at_most)
                if plan.checkpoint is None:
                    raise NothingRestorable(
                        f"no step of job {job.name} is committed yet: there is nothing to restore.",
                        hint="Start the job as usual; it begins at step 0.",
                    )
            except NothingRestorable as error:
                head = job.core.history.head
                selected = message.step is not None or message.at_most is not None
                if head is None or len(trainers) < head.world or not job.core.history.highest_step or selected:
                    raise
                raise TryAgain(
                    f"job {job.name} is training but has no complete step yet: its ranks are at step {highest_step}.",
                    hint="`baftd status` shows when there is one.",
                ) from error
            if changes:
                attempt_id = secrets.token_hex(16)
                async with self._telling(peer, message.id, f"step {plan.step}", lambda: 0, plan.nbytes):
                    token, plan, survey = await restorer.open(job, attempt_id, plan.world, chosen=(survey, plan))
        if token is not None:
            done = 0

            def on_progress(nbytes: int) -> None:
                nonlocal done
                done += nbytes

            async with self._telling(peer, message.id, f"step {plan.step}", lambda: done, plan.nbytes):
                plan = await restorer.bring(job, token, plan, survey, world=None, told=on_progress)
        lost = max(0, highest_step - plan.step)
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
            fenced=trainers,
            lost_steps=lost,
            seconds=self._context.clock() - started,
            dry_run=message.dry_run,
            nodes=max(1, len(survey.holdings)),
        )
        job.log.info("restore_fixed", step=plan.step, dry_run=message.dry_run, lost_steps=lost, node=node)
        self._context.server.send(peer, reply)

    @contextlib.asynccontextmanager
    async def _telling(
        self, peer: Peer, id: int, what: str, done: Callable[[], int], total: int
    ) -> AsyncIterator[None]:
        """Send progress every second while the body runs. The CLI treats a silent daemon as dead."""

        async def report() -> None:
            while True:
                self._context.server.send(peer, Progress(id=id, what=what, done=min(done(), total), total=total))
                await asyncio.sleep(1.0)

        reporter = asyncio.ensure_future(report())
        try:
            yield
        finally:
            reporter.cancel()

    def _where(self, job: JobOnNode, held: Held) -> str:
        if held.source.tier == "peer" and held.source.node != self._context.node:
            return f"node {held.source.node}, peer replica"
        if held.source.tier == "peer":
            return job.arena.copy_path(held.shard.rank, int(held.source.place["copy"]))
        if held.source.tier == "memory" and held.source.node != self._context.node:
            return f"node {held.source.node}, slot {held.source.place['slot']}"
        if held.source.tier == "memory":
            return job.arena.slot_path(held.shard.rank, int(held.source.place["slot"]))
        prefix = f"node {held.source.node}, " if held.source.node not in ("", self._context.node) else ""
        return f"{prefix}{held.source.place['path']}"


def _rebuilt(held: Held) -> str:
    """Describe the parity that a lost shard is reconstructed from; empty if the shard is stored directly."""
    decode_plan = Rebuilding.of(held.source)
    return f"rebuilt from parity on nodes {', '.join(decode_plan.keepers)}" if decode_plan is not None else ""


def _check_still(job: str, found: Found) -> None:
    """Raise `TryAgain` if the job is training."""
    trainers = list(found.living)
    if trainers and any(one.advances for one in found.holdings.values()):
        names = ", ".join(trainers[:8])
        raise TryAgain(f"job {job} is training: {names}.", hint="Stop it first, or fence it with --force.")
