"""`baftd restore`: fence a job, then plan, fetch and verify the checkpoint that its next attempt resumes from.

The command opens an epoch under an attempt ID that no process has. That fences all older tokens and records the choice
in the lineage, so the next `resume()` finds exactly this checkpoint as the newest.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import StoredShard
from baftd.checkpoint.recovery.availability import RestoreRefused
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.restore import Restorer, format_searched_tier
from baftd.daemon.recovery.retry import RetryWindow
from baftd.daemon.recovery.survey import JobSurvey
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import NothingRestorable, TryAgain
from baftd.wire.messages import Progress, RestoreReply, RestoreRequest, RestoreSource
from baftd.wire.server import Peer

__all__ = ["ManualRestoreHandler"]


class ManualRestoreHandler:
    """Answers `RestoreRequest`."""

    def __init__(
        self,
        context: DaemonContext,
        restorer: Restorer,
        open_job: Callable[[str], Awaitable[LocalJob]],
        known_jobs: Callable[[list[str]], Awaitable[set[str]]],
    ) -> None:
        """Create the handler.

        `known_jobs` returns the names of the jobs that have any stored state, and appends errors in reading the durable
        tier to its argument.
        """
        self._context = context
        self._restorer = restorer
        self._open_job = open_job
        self._known_jobs = known_jobs

    async def restore(self, peer: Peer, message: RestoreRequest) -> None:
        """Select the checkpoint that the job resumes from next. With `dry_run`, only report the selection."""
        started = self._context.clock()
        problems: list[str] = []
        names = await self._known_jobs(problems)
        if message.job not in names:
            tier = format_searched_tier(self._context.settings)
            if problems:
                tier = f"The durable tier could not be read: {problems[0]}"
            raise NothingRestorable(
                f"job {message.job} is not known on node {self._context.node}. {tier}",
                hint=f"Known: {', '.join(sorted(names))}." if names else "This node knows no jobs.",
            )
        job = await self._open_job(message.job)
        holder = f"baftd restore (pid {peer.pid} on node {self._context.node})"
        async with self._restorer.exclusive(job, holder):
            job.manual_restore_active = True
            try:
                await self._restore(job, peer, message, started)
            finally:
                job.manual_restore_active = False

    async def _restore(self, job: LocalJob, peer: Peer, message: RestoreRequest, started: float) -> None:
        node, restorer = self._context.node, self._restorer
        token: FencingToken | None = None
        changes = not message.dry_run
        if changes and not message.force:  # check first: holding all nodes' slots costs a running job snapshots
            _check_not_training(job.name, await restorer.survey(job.name, shards=False))
        with job.hold_slots():
            survey, plan = await self._select(job, message)
            trainers = list(survey.live_trainers)
            highest_step = max(job.highest_step, survey.highest_step)  # read before the new epoch resets it
            if changes:
                attempt_id = secrets.token_hex(16)
                async with self._report_progress(peer, message.id, f"step {plan.step}", lambda: 0, plan.nbytes):
                    token, plan, survey = await restorer.open_epoch(job, attempt_id, plan.world, chosen=(survey, plan))
        if token is not None:
            done = 0

            def on_progress(nbytes: int) -> None:
                nonlocal done
                done += nbytes

            async with self._report_progress(peer, message.id, f"step {plan.step}", lambda: done, plan.nbytes):
                plan = await restorer.load_shards(job, token, plan, survey, world=None, on_progress=on_progress)
        lost = max(0, highest_step - plan.step)
        reply = RestoreReply(
            id=message.id,
            job=job.name,
            epoch=plan.checkpoint.epoch if plan.checkpoint else 0,
            step=plan.step,
            updates=plan.updates,
            world=plan.world,
            sources=[
                RestoreSource(
                    rank,
                    held.source.tier,
                    _format_parity_source(held) or self._format_location(job, held),
                    held.shard.image_length,
                )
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

    async def _select(self, job: LocalJob, message: RestoreRequest) -> tuple[JobSurvey, RestorePlan]:
        """Survey the job and plan. Unless it is a dry run, retry for a while if something is unavailable."""
        retry = RetryWindow(self._context)
        while True:
            survey = await self._restorer.survey(job.name, hold=not message.dry_run)
            if not message.dry_run and not message.force:
                _check_not_training(job.name, survey)
            try:
                return survey, await self._plan(job, survey, message)
            except (NothingRestorable, RestoreRefused):
                if message.dry_run or not survey.is_partial or not await retry.wait(survey.unreachable):
                    raise

    async def _plan(self, job: LocalJob, survey: JobSurvey, message: RestoreRequest) -> RestorePlan:
        try:
            candidates = survey if message.epoch is None else survey.of_epoch(message.epoch)
            plan = await self._restorer.plan(job, candidates, world=None, step=message.step, at_most=message.at_most)
            if message.step is None:
                await self._restorer.check_nothing_skipped(job, candidates, plan, at_most=message.at_most)
            if plan.checkpoint is None:
                raise NothingRestorable(
                    f"no step of job {job.name} is committed yet: there is nothing to restore.",
                    hint="Start the job as usual; it begins at step 0.",
                )
        except NothingRestorable as error:
            head, reached = job.machine.history.head, max(job.highest_step, survey.highest_step)
            selected = message.step is not None or message.at_most is not None
            is_training = head is not None and len(survey.live_trainers) >= head.world
            if not is_training or not job.machine.history.highest_step or selected:
                raise
            raise TryAgain(
                f"job {job.name} is training but has no complete step yet: its ranks are at step {reached}.",
                hint="`baftd status` shows when there is one.",
            ) from error
        return plan

    @contextlib.asynccontextmanager
    async def _report_progress(
        self, peer: Peer, id: int, what: str, done: Callable[[], int], total: int
    ) -> AsyncIterator[None]:
        """Send progress every second while the body runs. The CLI treats a silent daemon as dead."""

        async def report() -> None:
            while True:
                progress = Progress(id=id, what=what, done=min(done(), total), total=total, unit="bytes")
                self._context.server.send(peer, progress)
                await asyncio.sleep(1.0)

        reporter = asyncio.ensure_future(report())
        try:
            yield
        finally:
            reporter.cancel()

    def _format_location(self, job: LocalJob, held: StoredShard) -> str:
        if held.source.tier == "peer" and held.source.node != self._context.node:
            return f"node {held.source.node}, peer replica"
        if held.source.tier == "peer":
            return job.arena.replica_path(held.shard.rank, int(held.source.place["copy"]))
        if held.source.tier == "memory" and held.source.node != self._context.node:
            return f"node {held.source.node}, slot {held.source.place['slot']}"
        if held.source.tier == "memory":
            return job.arena.slot_path(held.shard.rank, int(held.source.place["slot"]))
        prefix = f"node {held.source.node}, " if held.source.node not in ("", self._context.node) else ""
        return f"{prefix}{held.source.place['path']}"


def _format_parity_source(held: StoredShard) -> str:
    """Describe the parity that a lost shard is reconstructed from; empty if the shard is stored directly."""
    decode_plan = ParityRebuild.from_source(held.source)
    return f"rebuilt from parity on nodes {', '.join(decode_plan.holders)}" if decode_plan is not None else ""


def _check_not_training(job: str, survey: JobSurvey) -> None:
    """Raise `TryAgain` if the job is training."""
    trainers = list(survey.live_trainers)
    if trainers and any(one.advances for one in survey.holdings.values()):
        names = ", ".join(trainers[:8])
        raise TryAgain(f"job {job} is training: {names}.", hint="Stop it first, or fence it with --force.")
