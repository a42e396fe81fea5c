"""The rendezvous leader: the daemon that collects all ranks of an attempt, runs the restore and releases the ranks.

The coordinator elects it (`lead`): the first daemon to ask leads for as long as it lives and can be reached. All of its
state is reported to it repeatedly, so another daemon can take over at any time. A leader that has no contact
with a node finds out which of them is at fault (`witnesses.py`). If neither is, it passes the lead to a third member.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from math import inf
from typing import Any

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.rendezvous import LOAD_TIMEOUT, NODE_TIMEOUT, Phase, Predecessor, cutoff_error
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.recovery.restore import Restore
from baftd.daemon.recovery.survey import JobSurvey
from baftd.daemon.recovery.witnesses import FaultFinder
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import ALL_WORK
from baftd.daemon.runtime.fanout import idle_seconds
from baftd.daemon.runtime.loop_stalls import StallMeter
from baftd.daemon.runtime.notices import read_notice
from baftd.errors import BaftError, NothingRestorable, RankError, TryAgain, Unreachable
from baftd.supervision.cutoff import Fault
from baftd.supervision.model.incident import Cutoff
from baftd.wire.codec import error_reply, reply_error
from baftd.wire.messages.nodes.rendezvous import RendezvousReply, RendezvousRequest

__all__ = ["RendezvousLeader"]

CHECK_INTERVAL = 0.25
"""Seconds between checks of an attempt that waits for missing ranks or for a predecessor to stop."""

PREDECESSOR_CHECK_INTERVAL = 2.0
"""Seconds between queries to all nodes about whether an earlier attempt is still training."""

RETRY_DELAY = 1.0
"""Seconds before a restore is retried when the coordinator is unreachable or the restore lease is taken."""

LONG_POLL_TIMEOUT = 2.0
"""Seconds for which the reply to a report is delayed while nothing changes."""

MAX_REPORT_RATE = 100.0
"""Unchanged reports per second, above which the delay grows. Each costs about a millisecond, which a restore needs."""

CUTOFF_CHECK_INTERVAL = 2.0
"""Seconds between two looks for the finding of a node that cannot report, once ranks are missing for `NODE_TIMEOUT`."""


class _NoContact(Exception):
    """A restore has failed with `error`, and some of its nodes could not be reached."""

    def __init__(self, error: BaftError, restore: Restore) -> None:
        super().__init__(str(error))
        self.error = error
        self.restore = restore


class RendezvousLeader:
    """Answers `RendezvousRequest` for all jobs whose rendezvous this daemon leads."""

    def __init__(
        self, context: DaemonContext, restorer: Restorer, open_job: Callable[[str], Awaitable[LocalJob]]
    ) -> None:
        self._context = context
        self._restorer = restorer
        self._open_job = open_job
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._restoring: dict[str, tuple[str, asyncio.Task[Any] | None]] = {}
        """Job -> the attempt that is being restored, and the task that does so."""
        self._changed: dict[str, asyncio.Event] = {}
        """Job -> event that is set, and then replaced, when one of its attempts has passed a milestone."""
        self._predecessor_cache: dict[str, tuple[float, Predecessor | None]] = {}
        self._cutoff_checked_at: dict[str, float] = {}
        self._passed_on: dict[str, str] = {}
        """Job -> the attempt whose lead this node has passed on. It does so once, so that nodes do not take turns."""

    async def handle_report(self, node: str, message: RendezvousRequest) -> RendezvousReply:
        """Record one node's ranks, and return the attempt's phase when it changes or the long poll times out."""
        job = await self._open_job(message.job)
        rendezvous, clock = job.rendezvous, self._context.clock
        before = rendezvous.milestone(message.incarnation)
        if message.failed is not None:
            rendezvous.fail(message.incarnation, reply_error(message.failed), message.cutoff)
            if message.cutoff is not None:
                self._cancel_restore(job, message.incarnation)
        else:
            try:
                rendezvous.report_ranks(
                    message.incarnation, message.world, node, message.ranks, clock(), lost=message.lost,
                    complete=message.complete,
                )  # fmt: skip
            except RankError as error:  # two nodes disagree, so this attempt can never complete
                rendezvous.fail(message.incarnation, error)
        if rendezvous.milestone(message.incarnation) != before:
            self._wake(job)
        if job.name not in self._tasks and rendezvous.active_attempts:
            task = self._context.tasks.start(self._lead(job), f"rendezvous of {job.name}")
            self._tasks[job.name] = task
            task.add_done_callback(lambda _: self._tasks.pop(job.name, None))
        until = clock() + (
            _poll_timeout(rendezvous.count_nodes(message.incarnation)) if message.known else CHECK_INTERVAL
        )
        while True:
            changed = self._changed.setdefault(job.name, asyncio.Event())
            phase = rendezvous.phase(message.incarnation, clock())
            remaining = until - clock()
            # Reply at once when all ranks have arrived, so that a later leader knows that absent ranks are lost, not
            # late.
            complete = not message.complete and not phase.missing
            if remaining <= 0 or job.closed or complete or (phase.kind != message.known and phase.kind != "waiting"):
                return _to_wire(phase)
            try:
                await asyncio.wait_for(changed.wait(), remaining)
            except asyncio.TimeoutError:
                continue

    def _wake(self, job: LocalJob) -> None:
        changed = self._changed.pop(job.name, None)
        if changed is not None:
            changed.set()

    async def _lead(self, job: LocalJob) -> None:
        """Drive the job's rendezvous until no attempt is active."""
        with closing(StallMeter()) as stalls:
            while job.rendezvous.active_attempts and not job.closed:
                await self._check(job, stalls)
                changed = self._changed.setdefault(job.name, asyncio.Event())
                try:
                    await asyncio.wait_for(changed.wait(), CHECK_INTERVAL)
                except asyncio.TimeoutError:
                    continue

    async def _check(self, job: LocalJob, stalls: StallMeter) -> None:
        """Apply the timeouts, and start the restores of the attempts that have gathered."""
        rendezvous = job.rendezvous
        if rendezvous.loading_seconds(self._context.clock()) >= LOAD_TIMEOUT:  # ranks that reshard fetch as they load
            asked_at = self._context.clock()
            idle = await idle_seconds(self._context, job.name, ("transfer",), LOAD_TIMEOUT / 2)
            rendezvous.record_load_progress(asked_at - idle)
        predecessor = await self._find_predecessor(job) if rendezvous.has_gathered else None
        active = rendezvous.active_attempts
        await self._follow_announced_cutoff(job)
        rendezvous.record_stall(stalls.take(), self._context.clock())
        now = self._context.clock()
        cutoffs = await self._explain_silence(job, now)
        for completed in rendezvous.check(now, predecessor, cutoffs):
            self._context.tasks.start(self._restore(job, completed), f"restore of {job.name}")
        if rendezvous.active_attempts != active:  # One has failed.
            self._wake(job)

    async def _find_predecessor(self, job: LocalJob) -> Predecessor | None:
        """Return the trainers of the current token if their attempt is alive."""
        now = self._context.clock()
        cached = self._predecessor_cache.get(job.name)
        if (
            cached is not None
            and self._context.coordinator.is_multi_node
            and now - cached[0] < PREDECESSOR_CHECK_INTERVAL
        ):
            return cached[1]
        predecessor = None
        if (token := job.token) is not None:
            survey = await self._restorer.survey(job.name, shards=False, is_sufficient=_has_lost_rank)
            if trainers := survey.live_attempt:
                nodes = tuple(sorted(set(trainers.values())))
                predecessor = Predecessor(token.incarnation, token.epoch, tuple(trainers), nodes)
        self._predecessor_cache[job.name] = (now, predecessor)
        return predecessor

    # ------------------------------------------------------------------ unreachable nodes

    async def _follow_announced_cutoff(self, job: LocalJob) -> None:
        """Fail an attempt whose missing ranks are on a node that has given up reaching this one."""
        now = self._context.clock()
        phases = {attempt_id: job.rendezvous.phase(attempt_id, now) for attempt_id in job.rendezvous.active_attempts}
        late = [attempt_id for attempt_id, phase in phases.items() if phase.missing and phase.waited >= NODE_TIMEOUT]
        is_due = now >= self._cutoff_checked_at.get(job.name, -inf) + CUTOFF_CHECK_INTERVAL
        if not (late and is_due):
            return
        self._cutoff_checked_at[job.name] = now
        cutoff = await read_notice(self._context, job.name, Cutoff)
        if cutoff is not None and cutoff.attempt_id in late:
            job.rendezvous.fail(cutoff.attempt_id, cutoff_error(job.name, cutoff), cutoff)

    async def _explain_silence(self, job: LocalJob, now: float) -> dict[str, Cutoff]:
        """Return the cause for each attempt in which running nodes have stopped reporting."""
        cutoffs: dict[str, Cutoff] = {}
        if self._context.leaders.get(job.name) != self._context.node:  # They report to another leader.
            return cutoffs
        for attempt_id in job.rendezvous.active_attempts:
            if silent := job.rendezvous.silent_nodes(attempt_id, now):
                finder = FaultFinder(self._context, job.name, attempt_id)
                fault = await finder.locate(silent, job.rendezvous.nodes_of(attempt_id))
                if fault is not None and not await self._pass_lead(job, attempt_id, finder, fault):
                    cutoffs[attempt_id] = finder.record(fault)
        return cutoffs

    async def _on_no_contact(self, job: LocalJob, spec: RestoreSpec, failure: _NoContact) -> None:
        """Pass the lead on if that may help. Otherwise fail the attempt, and name the nodes that are at fault."""
        finder = FaultFinder(self._context, job.name, spec.attempt_id)
        restore, members = failure.restore, set(spec.rank_nodes.values())
        if restore.failed_fetches and restore.unreached.isdisjoint(members):
            fault = await finder.locate_fetch(*min(restore.failed_fetches))
        else:
            fault = await finder.locate(restore.unreached, members)
        if fault is None:
            self._fail_restore(job, spec, failure.error)
        elif not await self._pass_lead(job, spec.attempt_id, finder, fault):
            self._fail_restore(job, spec, failure.error, finder.record(fault))

    async def _pass_lead(self, job: LocalJob, attempt_id: str, finder: FaultFinder, fault: Fault) -> bool:
        if self._passed_on.get(job.name) == attempt_id or not await finder.pass_lead(self._context.node, fault):
            return False
        self._passed_on[job.name] = attempt_id
        job.rendezvous.forget(attempt_id)
        return True

    # ------------------------------------------------------------------ restore

    async def _restore(self, job: LocalJob, spec: RestoreSpec) -> None:
        if job.name in self._restoring:  # another attempt is being restored; this one is next
            job.rendezvous.retry(spec.attempt_id)
            return
        self._restoring[job.name] = spec.attempt_id, asyncio.current_task()
        try:
            try:
                await self._restore_with_retries(job, spec)
            except _NoContact as failure:
                await self._on_no_contact(job, spec, failure)
        except BaftError as error:
            self._fail_restore(job, spec, error)
        except Exception as error:
            job.rendezvous.fail(spec.attempt_id, BaftError(f"the daemon failed to restore: {error!r}"))
            raise
        finally:
            del self._restoring[job.name]
            self._wake(job)

    def _cancel_restore(self, job: LocalJob, attempt_id: str) -> None:
        """Stop waiting for a node that keeps stalling, so that the next attempt gets the restore lease."""
        restored_id, task = self._restoring.get(job.name, ("", None))
        if restored_id == attempt_id and task is not None:
            task.cancel()

    def _fail_restore(self, job: LocalJob, spec: RestoreSpec, error: BaftError, cutoff: Cutoff | None = None) -> None:
        job.log.error("restore_failed", why=str(error), code=error.code)
        job.rendezvous.fail(spec.attempt_id, error, cutoff)

    async def _restore_with_retries(self, job: LocalJob, spec: RestoreSpec) -> None:
        """Restore under the job's lease, retrying while it is taken or the coordinator is unreachable."""
        context = self._context
        # The holder identifies the attempt, not this daemon, so that a new leader of it need not wait for the lease.
        holder, lease = f"a start of the job ({spec.attempt_id[:8]}...)", context.settings.node_lease
        timeout = context.settings.rendezvous_timeout
        until = context.clock() + timeout
        while job.rendezvous.phase(spec.attempt_id, context.clock()).kind != "failed":
            has_lease = False
            try:
                async with self._restorer.exclusive(job, holder, lease=lease):
                    has_lease = True
                    await self._restore_once(job, spec)
                break
            except (TryAgain, Unreachable) as error:
                is_lease_taken = not has_lease and isinstance(error, TryAgain)
                if is_lease_taken and context.clock() >= until:  # Its holder may be reading or writing a large job.
                    idle = await idle_seconds(context, job.name, ALL_WORK, timeout / 2)
                    until = context.clock() + timeout - idle
                if (has_lease and isinstance(error, TryAgain)) or context.clock() >= until:
                    raise
                job.log.warning("restore_waits", why=str(error))
                await asyncio.sleep(RETRY_DELAY)

    async def _restore_once(self, job: LocalJob, spec: RestoreSpec) -> None:
        started, started_ns = self._context.clock(), time.monotonic_ns()
        restore = Restore(job, spec)
        try:
            token, plan = await restore.run(), restore.plan
        except (TryAgain, NothingRestorable) as error:
            if restore.unreached or restore.failed_fetches:
                raise _NoContact(error, restore) from error
            raise
        self._predecessor_cache.pop(job.name, None)
        seconds = self._context.clock() - started
        job.spans.add("restore", started_ns, step=plan.step, bytes=plan.nbytes)
        job.counters.add("restores")
        job.counters.add("passed_over", len(plan.passed_over))
        job.log.info(
            "restore_plan", step=plan.step, epoch=token.epoch, seconds=round(seconds, 3),
            lost_steps=restore.lost_steps, passed_over=list(plan.passed_over), world=spec.world,
            saved_by=len(plan.sources), reshard=spec.reshard, nodes=sorted(set(spec.rank_nodes.values())),
        )  # fmt: skip
        job.rendezvous.mark_ready(spec.attempt_id, self._context.clock())

    def close(self, job: LocalJob) -> None:
        """Wake pending long polls and drop the job's cached state."""
        self._wake(job)
        self._predecessor_cache.pop(job.name, None)
        self._cutoff_checked_at.pop(job.name, None)
        self._passed_on.pop(job.name, None)


def _poll_timeout(nodes: int) -> float:
    """Return the delay of an unchanged reply. It leaves a node half of `NODE_TIMEOUT` for its next report."""
    return min(max(LONG_POLL_TIMEOUT, nodes / MAX_REPORT_RATE), NODE_TIMEOUT / 2)


async def _has_lost_rank(survey: JobSurvey) -> bool:
    """Return True if the current attempt has lost a rank. Its trainers on silent nodes then block no one."""
    return any(one.broken for one in survey.holdings.values())


def _to_wire(phase: Phase) -> RendezvousReply:
    return RendezvousReply(
        phase=phase.kind,
        text=phase.text[:4000],
        missing=list(phase.missing),
        waited=phase.waited,
        deadline=phase.deadline,
        error=error_reply(phase.error) if phase.error is not None else None,
        cutoff=phase.cutoff,
    )
