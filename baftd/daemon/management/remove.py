"""Remove a checkpoint or a whole job from every tier on every node."""

from __future__ import annotations

import secrets
from collections.abc import Collection
from dataclasses import replace

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.management.catalog import Catalog, broadcast, noting_on_error, read_catalog
from baftd.daemon.management.pins import persist
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.recovery.survey import JobSurvey
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import NothingRestorable, TryAgain, UsageError
from baftd.text.display import join_limited
from baftd.wire.messages import RemovedCheckpoint, RemoveReply, RemoveRequest, Tier
from baftd.wire.messages.nodes.management import DeleteDurable, DropMemory

__all__ = ["Remover"]

_INCOMPLETE = "The removal has begun, and cannot be undone. Repeat the command to finish it."


class Remover:
    """Handles one `RemoveRequest`. The caller holds the job's restore lease, so the job cannot start meanwhile."""

    def __init__(self, context: DaemonContext, restorer: Restorer, job: LocalJob, request: RemoveRequest) -> None:
        self._context = context
        self._restorer = restorer
        self._job = job
        self._request = request

    async def run(self) -> RemoveReply:
        """Check the request and, unless it is a dry run, carry it out."""
        request = self._request
        if request.step is None and request.epoch is not None:
            raise UsageError(
                "--epoch needs --step.", hint=f"`baftd list --job {request.job}` shows steps and fencing epochs."
            )
        catalog = await read_catalog(self._context, request.job)
        catalog.check_exists()
        targets = catalog.checkpoints if request.step is None else {catalog.resolve(request.step, request.epoch)}
        rows = [_describe(catalog, checkpoint) for checkpoint in sorted(targets, reverse=True)]
        self._check_allowed(catalog, rows)
        whole_job = targets == catalog.checkpoints
        resume_step: int | None = 0
        if whole_job:
            await self._remove_job(catalog)
        else:
            resume_step = await self._remove_checkpoint(catalog, *targets)
        if not request.dry_run:
            self._job.log.info("removed_by_operator", steps=[row.step for row in rows], whole_job=whole_job)
        return RemoveReply(request.job, rows, whole_job, request.dry_run, resume_step, catalog.offline)

    def _check_allowed(self, catalog: Catalog, rows: Collection[RemovedCheckpoint]) -> None:
        pinned = [f"step {row.step} ({', '.join(row.pins)})" for row in rows if row.pins]
        if pinned and not self._request.force:
            raise UsageError(
                f"nothing was removed because job {catalog.job} has pinned {join_limited(pinned)}.",
                hint=f"Review its pins with `baftd list --job {catalog.job}`; `baftd rm --help` lists the options.",
            )
        if catalog.offline and not self._request.ignore_offline:
            raise TryAgain(
                f"nothing was removed because offline nodes may hold parts of job {catalog.job}: "
                f"{join_limited(catalog.offline)}.",
                hint="Start their daemons, or pass --ignore-offline if these nodes will not return.",
            )

    async def _remove_job(self, catalog: Catalog) -> None:
        context, job = self._context, catalog.job
        _check_stopped(catalog, "it cannot be removed")
        if not self._request.dry_run:
            await self._delete(catalog, None)
            # The history goes last, so that an interrupted removal can be repeated.
            with noting_on_error(_INCOMPLETE):
                await broadcast(context, catalog.nodes, DropMemory(node=context.node, job=job, forget=True))

    async def _remove_checkpoint(self, catalog: Catalog, checkpoint: CheckpointId) -> int | None:
        """Remove one of several checkpoints. Return the step that the job now resumes from, if that has changed."""
        context, job = self._context, catalog.job
        view = await context.coordinator.view(job)
        is_current = checkpoint in (view.committed, view.restored)
        newest_stored = _find_newest_durable(catalog, await context.coordinator.history(job))
        is_newest_durable = checkpoint in (view.durable, newest_stored)
        if is_current or is_newest_durable or catalog.entries(checkpoint, "memory"):
            _check_stopped(catalog, f"it still needs step {checkpoint.step}")
        relocated = any(entry.saved_as for entry in catalog.entries(checkpoint, "durable").values())
        running = any(node.running for node in catalog.nodes.values())
        fallback = None
        if not (running or relocated):
            # Hold the slots until the rollback: a replication that completes meanwhile would free the fallback.
            with self._job.hold_slots():
                fallback = await self._find_fallback(checkpoint, is_current)
                if fallback is not None and not self._request.dry_run:
                    with noting_on_error(_INCOMPLETE):
                        await self._roll_back(catalog, checkpoint, fallback)
        if not self._request.dry_run:
            if fallback is None and is_newest_durable and view.committed is not None and not is_current:
                await persist(context, catalog, view.committed)  # Keep the job safe against a reboot.
            await self._delete(catalog, checkpoint)
        return fallback.step if fallback is not None else None

    async def _roll_back(self, catalog: Catalog, checkpoint: CheckpointId, fallback: RestorePlan) -> None:
        """Resume from `fallback`, so that the coordinator no longer reports `checkpoint` or tries to persist it."""
        coordinator, job = self._context.coordinator, self._job
        await broadcast(self._context, catalog.nodes, self._drop_request(checkpoint))
        epoch = (await coordinator.history(job.name)).epoch
        attempt_id = secrets.token_hex(16)
        view = await coordinator.open_epoch(job.name, attempt_id, fallback, world=fallback.world, expected=epoch)
        job.apply(job.machine.apply_view(view))

    async def _find_fallback(self, checkpoint: CheckpointId, is_current: bool) -> RestorePlan | None:
        """Return the plan that replaces `checkpoint` as the resume point, or None if the job does not depend on it."""
        job = self._job.name
        survey = await self._restorer.survey(job, hold=not self._request.dry_run)
        plan = await self._plan(survey)
        if plan is None or plan.checkpoint != checkpoint:
            if plan is not None and is_current:  # opening its epoch would abandon a newer step that cannot be read
                await self._restorer.check_nothing_skipped(self._job, survey, plan)
            return plan if is_current else None
        others = tuple(
            replace(one, shards=tuple(held for held in one.shards if held.shard.checkpoint != checkpoint))
            for one in survey.inventories
        )
        fallback = await self._plan(replace(survey, inventories=others))
        if fallback is None:
            raise UsageError(
                f"job {job} resumes from step {checkpoint.step} and has no earlier checkpoint to fall back to.",
                hint=f"Choose another resume point first with `baftd restore --job {job} --step N`.",
            )
        await self._restorer.check_nothing_skipped(self._job, survey, fallback, at_most=checkpoint.step - 1)
        return fallback

    async def _plan(self, survey: JobSurvey) -> RestorePlan | None:
        try:
            plan = await self._restorer.plan(self._job, survey, RestoreSpec())
        except NothingRestorable:
            return None
        return plan if plan.checkpoint is not None else None

    def _drop_request(self, checkpoint: CheckpointId | None, *, release: bool = False) -> DropMemory:
        target = (checkpoint.epoch, checkpoint.step) if checkpoint is not None else None
        return DropMemory(node=self._context.node, job=self._job.name, checkpoint=target, release=release)

    async def _delete(self, catalog: Catalog, checkpoint: CheckpointId | None) -> None:
        """Delete one checkpoint, or all. Memory goes first, so that nothing is persisted again afterwards."""
        context, drop = self._context, self._drop_request(checkpoint, release=True)
        delete = DeleteDurable(node=context.node, job=catalog.job, checkpoint=drop.checkpoint)
        with noting_on_error(_INCOMPLETE):
            await broadcast(context, catalog.nodes, drop)
            await broadcast(context, catalog.stores, delete, context.settings.durable_timeout)


def _find_newest_durable(catalog: Catalog, history: History) -> CheckpointId | None:
    """Return the newest complete durable checkpoint of the job's lineage."""
    newest_first = sorted(filter(history.valid, catalog.checkpoints), key=history.order, reverse=True)
    return next(filter(catalog.is_durable, newest_first), None)


def _check_stopped(catalog: Catalog, consequence: str) -> None:
    nodes = sorted(name for name, node in catalog.nodes.items() if node.running)
    if nodes:
        raise TryAgain(
            f"job {catalog.job} is running on {join_limited(nodes)}, so {consequence}.", hint="Stop the job first."
        )


def _describe(catalog: Catalog, checkpoint: CheckpointId) -> RemovedCheckpoint:
    tiers: tuple[Tier, ...] = ("memory", "durable")
    entries = catalog.entries(checkpoint, "durable") or catalog.entries(checkpoint, "memory")
    return RemovedCheckpoint(
        step=checkpoint.step,
        epoch=checkpoint.epoch,
        tiers=[tier for tier in tiers if catalog.entries(checkpoint, tier)],
        bytes=sum(entry.bytes for entry in entries.values()),
        pins=sorted(name for one, name in catalog.pins if one == checkpoint),
    )
