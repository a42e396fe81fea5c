"""`baftd restore`: fence a job, then plan, fetch and verify the checkpoint that its next attempt resumes from.

The command opens an epoch under an attempt ID that no process has. That fences all older tokens and records the choice
in the lineage, so the next `resume()` finds exactly this checkpoint as the newest.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable

from baftd.checkpoint.model.ids import MANUAL_SUFFIX
from baftd.checkpoint.model.metadata import StoredShard
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.daemon.job._restore_spec import RestoreSpec
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery._planning import Restorer, format_searched_tier
from baftd.daemon.recovery.restore import Restore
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
        """Answer a command on this node, and report the progress to it."""
        self._context.server.send(
            peer, await self.select(message, f"pid {peer.pid} on node {self._context.node}", peer)
        )

    async def select(self, message: RestoreRequest, sender: str, peer: Peer | None = None) -> RestoreReply:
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
        async with self._restorer.exclusive(job, f"baftd restore ({sender})"):
            job.manual_restore_active = True
            try:
                return await self._restore(job, peer, message, started)
            finally:
                job.manual_restore_active = False

    async def _restore(self, job: LocalJob, peer: Peer | None, message: RestoreRequest, started: float) -> RestoreReply:
        spec = RestoreSpec(
            secrets.token_hex(8) + MANUAL_SUFFIX,
            takeover=message.force,
            step=message.step,
            at_most=message.at_most,
            epoch=message.epoch,
            dry_run=message.dry_run,
        )
        restore = Restore(job, spec)
        reporter = asyncio.ensure_future(self._report_progress(peer, message.id, restore))
        try:
            await restore.run()
        except NothingRestorable as error:
            history = job.machine.history
            is_training = history.head is not None and len(restore.survey.live_trainers) >= history.head.world
            is_selected = restore.planned.is_set() or spec.step is not None or spec.at_most is not None
            if not is_training or not history.highest_step or is_selected:
                raise
            raise TryAgain(
                f"job {job.name} is training but has no complete step yet: its ranks are at step "
                f"{restore.highest_step}.",
                hint="`baftd status` shows when there is one.",
            ) from error
        finally:
            reporter.cancel()
        plan, survey, lost = restore.plan, restore.survey, restore.lost_steps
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
            fenced=list(survey.live_trainers),
            lost_steps=lost,
            seconds=self._context.clock() - started,
            dry_run=message.dry_run,
            nodes=max(1, len(survey.holdings)),
        )
        job.log.info("restore_fixed", step=plan.step, dry_run=message.dry_run, lost_steps=lost, node=self._context.node)
        return reply

    async def _report_progress(self, peer: Peer | None, id: int, restore: Restore) -> None:
        """Send progress every second, once a checkpoint is chosen. The CLI treats a silent daemon as dead."""
        await restore.planned.wait()
        what, total = f"step {restore.plan.step}", restore.plan.nbytes
        while peer is not None:
            done = min(restore.loaded_bytes, total)
            self._context.server.send(peer, Progress(id=id, what=what, done=done, total=total, unit="bytes"))
            await asyncio.sleep(1.0)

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
