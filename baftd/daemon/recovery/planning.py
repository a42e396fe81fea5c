"""Select the checkpoint that a job would resume from, or explain why there is none.

Without `reshard=True`, a checkpoint of another world size is a `UsageError`. Skipping it would silently select an older
step, and a script that answers `NothingRestorable` with `fresh=True` would lose the job.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace

from baftd.checkpoint.model.history import History
from baftd.checkpoint.recovery.availability import RestoreRefused, find_unavailable_step, restore_command
from baftd.checkpoint.recovery.planner import RestorePlan, has_newest_commit, restorable
from baftd.checkpoint.recovery.rollback import skipped_marks
from baftd.daemon.job.bad_state import find_bad_state
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.recovery.bystanders import find_bystanders
from baftd.daemon.recovery.survey import JobSurvey, Surveyor
from baftd.errors import (
    BaftError,
    NothingRestorable,
    Unreachable,
    UsageError,
)
from baftd.settings import Settings
from baftd.text.display import join_limited

RESTORE_LEASE = 30.0
"""Duration in seconds of the exclusive restore lease. It is renewed during a restore, so that a dead daemon does not
block the job for long.
"""

_MISSING_TIER_HINT = (
    "If the job has durable checkpoints, check that the daemon runs with their durable_dir or durable_url, and that "
    "the storage is mounted."
)


class Restorer(Surveyor):
    """Plans restores without changing the job. `baftd.daemon.recovery.restore` executes them."""

    @contextlib.asynccontextmanager
    async def exclusive(self, job: LocalJob, holder: str, *, lease: float = RESTORE_LEASE) -> AsyncIterator[None]:
        """Hold the job's restore lease. Raises `TryAgain` with the current holder if it is taken.

        `lease` is the number of seconds that others wait if this daemon dies.
        """
        coordinator = self._context.coordinator
        await coordinator.lease(job.name, holder, lease)

        async def renew() -> None:
            while True:
                await asyncio.sleep(lease / 3)
                try:
                    await coordinator.lease(job.name, holder, lease)
                except BaftError as error:  # safe to continue: opening the epoch is a compare-and-set
                    job.log.warning("lease_not_renewed", holder=holder, why=str(error))

        renewing = asyncio.ensure_future(renew())
        try:
            yield
        finally:
            renewing.cancel()
            try:
                await coordinator.release(job.name, holder)
            except BaftError as error:
                job.log.warning("lease_not_released", holder=holder, why=str(error), note="it will expire")

    async def plan(self, job: LocalJob, survey: JobSurvey, spec: RestoreSpec) -> RestorePlan:
        """Return the plan that an attempt would resume from."""
        for holdings in survey.holdings.values():
            if holdings.relocated:
                raise UsageError(holdings.relocated)
        saved = {held.shard.rank for inventory in survey.inventories for held in inventory.shards}
        durable_errors = [f"the durable tier could not be read: {problem}" for problem in survey.durable_problems]
        try:
            plan = await self._context.coordinator.plan(
                job.name,
                survey.inventories,
                world=spec.world,
                step=spec.step,
                at_most=spec.at_most,
                fresh=spec.fresh,
                reshard=spec.reshard,
                prefer={rank: spec.rank_nodes.get(rank, self._context.node) for rank in saved},
            )
        except NothingRestorable as error:
            return await self._start_over_or_raise(job, survey, spec, error)
        await self.check_same_store(job.name, survey)
        if spec.fresh:
            return plan
        if plan.checkpoint is None:
            # An empty history does not show that the job is new: it may have run with another state directory.
            if durable_errors:
                place = self._context.settings.durable_place
                message = f"job {job.name} has no checkpoint in memory, and it is unknown whether {place} has one."
                raise _unreadable_tier_error(message, survey.durable_problems[0])
            return plan
        may_omit_incomplete = bool(plan.incomplete) and not spec.is_manual and spec.at_most is None
        notes = [f"node {node} could not be queried for its shards: {why}" for node, why in survey.unreachable.items()]
        if may_omit_incomplete or survey.replaced:
            has_lost_commit = not await self._has_newest_commit(job.name, survey)
            if may_omit_incomplete and not has_lost_commit:
                plan = _omit_incomplete(plan)
            if survey.replaced and has_lost_commit:
                notes.append(f"the shards on evicted nodes were unreachable: {join_limited(sorted(survey.replaced))}")
        notes += await self._describe_lost_nodes(survey, plan)
        return replace(plan, passed_over=(*plan.passed_over, *notes, *durable_errors))

    async def _start_over_or_raise(
        self, job: LocalJob, survey: JobSurvey, spec: RestoreSpec, error: NothingRestorable
    ) -> RestorePlan:
        """Return a plan for step 0 if that loses nothing. Otherwise raise `error` again, with a cause and advice."""
        missing = join_limited(await self.unreachable_nodes(survey, include_expired=True))
        history = await self._context.coordinator.history(job.name)
        await self.check_same_store(job.name, survey)
        is_automatic = spec.step is None and spec.at_most is None
        nodes_missing = bool(missing) and await self._misses_participant(job.name, survey)
        if is_automatic and (warning := _reason_to_start_over(job, history, survey, nodes_missing)):
            return RestorePlan(None, None, 0, spec.world or 0, {}, (warning,), history.highest_step)

        message = error.message
        if missing:
            message += f" Missing nodes: {missing}."
        alternative = ""
        if is_automatic and (candidates := restorable(history, survey.inventories)):
            alternative = f"To resume from one of these anyway, run `{restore_command(job.name, candidates[-1])}`."
        if unreadable := _read_errors(survey):  # the checkpoint may be intact there, so do not suggest starting over
            raise _unreadable_tier_error(message, unreadable[0], alternative) from error
        message += f" {format_searched_tier(self._context.settings)}"
        is_users_selection = spec.is_manual and not is_automatic  # A launch has a bound only after a failed load.
        if missing or is_users_selection:
            hint = error.hint
        elif alternative:
            hint = f"{alternative} To train from step 0 instead, use a new job name."
        else:
            hint = _nothing_missing_hint(job.name, survey)
        raise NothingRestorable(message, hint=hint) from error

    async def _misses_participant(self, name: str, survey: JobSurvey) -> bool:
        """Return whether a node that is unresponsive or lost may have had a part in the job."""
        leases = tuple(await self._context.coordinator.nodes())
        lost = {lease.info.name for lease in leases if not lease.alive}
        return bool(survey.unreachable or lost - await find_bystanders(self._context, name, leases, reporters=lost))

    async def _describe_lost_nodes(self, survey: JobSurvey, plan: RestorePlan) -> list[str]:
        """Return a note on the lost nodes, if they may hold a step that `plan` skips."""
        skips_wanted_step = not plan.abandoned.issuperset(plan.passed_over)
        if not skips_wanted_step or not (lost := await self.unreachable_nodes(replace(survey, unreachable={}))):
            return []
        advice = "run `baftd start` there if these machines are up"
        return [f"nodes that were not queried may hold newer steps: {join_limited(lost)}; {advice}"]

    async def _has_newest_commit(self, name: str, survey: JobSurvey) -> bool:
        coordinator = self._context.coordinator
        return has_newest_commit(await coordinator.history(name), await coordinator.view(name), survey.inventories)

    async def check_nothing_skipped(
        self, job: LocalJob, survey: JobSurvey, plan: RestorePlan, *, at_most: int | None = None
    ) -> None:
        """Raise `RestoreRefused` if `plan` may skip a step up to `at_most` only because something is unavailable.

        A node whose lease has expired is lost, and is no reason to refuse.
        """
        if not survey.is_partial:
            return
        coordinator = self._context.coordinator
        alive = {lease.info.name for lease in await coordinator.nodes(sure=True) if lease.alive}
        silent = [f"node {node} cannot be asked: {why}" for node, why in survey.unreachable.items() if node in alive]
        found = find_unavailable_step(
            await coordinator.history(job.name),
            await coordinator.view(job.name),
            survey.inventories,
            plan.checkpoint,
            at_most=at_most,
            node_problem=join_limited(silent, 3, " "),
            tier_problem=next((f"the durable tier could not be read: {why}" for why in survey.durable_problems), ""),
        )
        if found is not None:
            raise RestoreRefused.of(job.name, *found, plan.checkpoint)

    async def unreachable_nodes(self, survey: JobSurvey, *, include_expired: bool = False) -> list[str]:
        """Describe the unresponsive and lost nodes, which may hold shards that the survey missed.

        With `include_expired`, also list nodes that have been lost for longer than the memory retention.
        """
        reasons = dict.fromkeys(survey.unreachable, "not responding")
        # List the most recently lost first; the others may have been replaced long ago.
        for lease in sorted(await self._context.coordinator.nodes(), key=lambda lease: lease.silent):
            if not lease.alive and (include_expired or lease.silent < self._context.settings.memory_retention):
                reason = "its daemon was stopped" if lease.stopped else f"unresponsive for {lease.silent:.0f} s"
                reasons.setdefault(lease.info.name, reason)
        return [f"{node} ({reason})" for node, reason in reasons.items()]

    async def check_same_store(self, name: str, survey: JobSurvey) -> None:
        """Raise `Unreachable` if the coordinator may have lost the history from `survey`, which invalidates a plan."""
        if survey.coordinator_store not in ("", (await self._context.coordinator.view(name)).store):
            raise Unreachable(
                f"job {name}: the coordinator restarted or failed over while the restore was being planned.",
                hint="Try again.",
            )


def format_searched_tier(settings: Settings) -> str:
    """Return a sentence that says which durable tier a failed restore has searched."""
    place = settings.durable_place
    return f"The durable tier that was searched is {place}." if place else "No durable tier is configured."


def _omit_incomplete(plan: RestorePlan) -> RestorePlan:
    """Do not report the snapshots that a failure interrupted as skipped checkpoints."""
    return replace(plan, passed_over=tuple(text for text in plan.passed_over if text not in plan.incomplete))


def _unreadable_tier_error(message: str, problem: str, alternative: str = "") -> NothingRestorable:
    hint = "Restart the job when the tier is readable: resume(fresh=True) would abandon the checkpoints stored there."
    return NothingRestorable(
        f"{message} The durable tier could not be read: {problem}", hint=f"{hint} {alternative}".rstrip()
    )


def _read_errors(survey: JobSurvey) -> list[str]:
    """Return why the durable tier, or single checkpoints in it, could not be read."""
    unavailable = [why for inventory in survey.inventories for _, why in inventory.unavailable]
    return [*survey.durable_problems, *unavailable]


def _nothing_missing_hint(name: str, survey: JobSurvey) -> str:
    hint = (
        "No node is missing. To train from step 0 or from the script's own checkpoint, and keep what is stored, use a "
        f"new job name. If you deleted the checkpoints on purpose, `baftd rm --job {name}` frees this one."
    )
    tiers = {held.source.tier for inventory in survey.inventories for held in inventory.shards}
    return hint if "durable" in tiers else f"{_MISSING_TIER_HINT} {hint}"


def _reason_to_start_over(job: LocalJob, history: History, survey: JobSurvey, nodes_missing: bool) -> str:
    """Return why a job without a usable checkpoint may train from step 0, or "" if it may not."""
    if not survey.durable_problems and _never_committed(history, survey, nodes_missing):
        return "the previous run ended before it committed a checkpoint, so training starts over"
    if not survey.is_partial and _goes_back_to_start(job, history):
        return "the previous run had no finite checkpoint, so training starts over"
    if not survey.is_partial and _is_only_unhealthy(history):
        return "the health monitor has marked all checkpoints, so training continues from the framework's own"
    return ""


def _is_only_unhealthy(history: History) -> bool:
    """Return True if a health monitor has made all marks. Its integration refuses to train from the beginning."""
    marks = skipped_marks(history, None)
    return bool(marks) and all(mark.is_about_health for mark in marks)


def _goes_back_to_start(job: LocalJob, history: History) -> bool:
    """Return True if `baftd run` is rolling back an attempt that started at step 0 and never had a good step."""
    head, bad = history.head, find_bad_state(job)
    if head is None or head.parent is not None or bad is None or bad.good_step:
        return False
    was_never_finite = all(mark.stop is None and mark.last_finite is None for mark in head.divergences)
    return was_never_finite and job.context.incidents.has_rolled_back(job.name)


def _never_committed(history: History, survey: JobSurvey, nodes_missing: bool) -> bool:
    """Return True if the last attempt started at step 0 and is known to have left no checkpoint."""
    head = history.head
    if head is None or head.has_committed is not False:
        return False
    epoch = survey.of_epoch(head.token.epoch).inventories
    if any(one.bad for one in epoch):
        return False
    # Nothing commits while the coordinator is down, so missing nodes may hold the rest of these shards.
    return not (nodes_missing and any(one.shards for one in epoch))
