"""Act on the trainers' reports about their loss scalers and health monitors. See `OverflowTracker`.

Healthy jobs overflow now and then, so each node keeps the checkpoint from before the last applied update on its own,
without a message. Only a divergence is marked in the job's history. Under a health monitor, each node likewise keeps
the last checkpoint that the monitor has vouched for.

Memory does not outlast a node, so the node of rank 0 has the kept checkpoint written if the overflows go on, or if the
job ends during them. See `_Precautions`. Until then, the last good replicas stay (`replication.good_replicas`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from msgspec import structs

from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.checkpoint.model.overflows import OverflowReport
from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import NodeCommand
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.coordination.calls import WantOlder
from baftd.daemon.job.exact_step import request_exact_step
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError

MIN_OVERFLOWS = 3
"""Overflows in a row after which the step before them is written. A scaler with hysteresis often has two."""
BACKOFF_SECONDS = 600.0
"""How long a write makes the next one less likely."""


class OverflowMonitor:
    """Follows the ranks of one job on this node. Use only on the event loop."""

    def __init__(
        self,
        context: DaemonContext,
        machine: NodeStateMachine,
        apply: Callable[[Effects[NodeCommand]], None],
        annotate: Callable[[EpochMetadata], Awaitable[None]],
        is_durable: Callable[[CheckpointId], bool],
    ) -> None:
        self._is_durable = is_durable
        self._context = context
        self._machine = machine
        self._apply = apply
        self._annotate = annotate
        self._log = context.log.bind(job=machine.job)
        self._token: FencingToken | None = None
        self._reports: dict[int, OverflowReport] = {}
        """Each rank's newest report in the attempt `_token`."""
        self._trusted: set[int] = set()
        """The ranks of that attempt that have finished with an applied update."""
        self._blocked: set[int] = set()
        """The ranks of that attempt whose last heartbeat has asked for a slot."""
        self._has_finished = False
        self._unproven_before_restart = 0
        self._has_lacked_memory = False
        self._marking = asyncio.Lock()
        self._precautions = _Precautions()
        self._requesting = asyncio.Lock()

    @property
    def is_overflowing(self) -> bool:
        """True if a local rank has skipped its last update."""
        return any(report.overflows for report in self._reports.values())

    @property
    def is_trainer_blocked(self) -> bool:
        """True if a local trainer is waiting for a slot that its pool cannot add."""
        allocator = self._machine.allocator
        return any(allocator.lacks_slot(rank) and not allocator.is_growing(rank) for rank in self._blocked)

    def casts_doubt_on(self, checkpoint: CheckpointId) -> bool:
        """Return True if the checkpoint contains an update that only overflows have followed, and training goes on."""
        if self._has_finished:
            return False
        return any(report.overflows and report.last_update <= checkpoint.step for report in self._reports.values())

    @property
    def first_unproven_step(self) -> int:
        """The first step whose checkpoint may yet turn out to have diverged, or 0 for a job without a scaler."""
        return min((report.last_update for report in self._reports.values()), default=0)

    @property
    def first_unchecked_step(self) -> int:
        """The first step that a health monitor may yet condemn, or 0 for a job without one."""
        return min((report.first_unchecked for report in self._reports.values()), default=0)

    def on_seal(self, rank: int, report: OverflowReport | None) -> None:
        """Handle the report that comes with a snapshot of the current attempt, before that can displace another."""
        self._record(rank, report)
        self._keep_fallback(rank)
        self._take_precaution()

    def on_heartbeat(self, rank: int, report: OverflowReport | None, *, needs_slot: bool) -> None:
        """Handle a heartbeat of the current attempt. A trainer that `needs_slot` is waiting for one to save a step."""
        if report is None:
            return
        self._record(rank, report)
        if needs_slot:
            self._blocked.add(rank)
        else:
            self._blocked.discard(rank)
        self._keep_fallback(rank, needs_slot=needs_slot)
        self._take_precaution()
        if not self.is_marked_correctly(rank) and not self._marking.locked():
            self._context.tasks.start(self._try_to_mark(rank), f"overflow mark of {self._machine.job}")

    def on_finish(self, rank: int) -> None:
        """Trust a finished rank's last update, unless overflows have followed it."""
        self._has_finished = True
        if rank in self._reports and not self._reports[rank].overflows:
            del self._reports[rank]
            self._trusted.add(rank)

    def _record(self, rank: int, report: OverflowReport | None) -> None:
        if self._token != self._machine.token:
            self._unproven_before_restart = self.first_unproven_step
            self._token = self._machine.token
            self._reports = {}
            self._trusted = set()
            self._blocked = set()
            self._has_finished = False
        if report is None or rank in self._trusted or not self._context.settings.divergence_check:
            return
        head = self._machine.history.head
        resumed_step = head.parent.step if head is not None and head.parent is not None else 0
        if 0 < self._unproven_before_restart < report.last_update <= resumed_step:
            # The checkpoint was taken before its trainer had learned of the overflows from the device.
            report = structs.replace(report, last_update=self._unproven_before_restart)
        if rank not in self._reports or report.version > self._reports[rank].version:
            self._reports[rank] = report

    # ------------------------------------------------------------------ the checkpoint to go back to

    def _keep_fallback(self, rank: int, *, needs_slot: bool = False) -> None:
        report, allocator = self._reports.get(rank), self._machine.allocator
        if report is None:
            is_needed = False
        elif not allocator.can_spare_slot(rank):
            self._has_lacked_memory = True
            is_needed = report.overflows > 0 and not (needs_slot and allocator.lacks_slot(rank))
        else:
            # The first overflow can be reported after the snapshot before it has displaced the good one.
            is_needed = report.overflows > 0 or not (self._has_lacked_memory or self._has_other_tier())
        step = report.last_update if report is not None and is_needed else 0
        if report is not None and report.first_unchecked and allocator.can_spare_slot(rank):
            step = min(step or report.first_unchecked, report.first_unchecked)
        if (effects := allocator.keep_before(rank, step)) is not None:
            self._apply(effects)

    def _has_other_tier(self) -> bool:
        """Return whether a checkpoint is durable or replicated, or about to be."""
        view = self._machine.last_view
        return view is not None and any((view.durable, view.persist, view.peer, view.replicating))

    def _newest_before(self, rank: int, step: int) -> CheckpointId | None:
        view, history = self._machine.last_view, self._machine.history
        known = () if view is None else (view.last_finite, view.peer)
        good = [
            checkpoint
            for checkpoint in filter(None, (self._machine.allocator.fallback(rank), *known))
            if checkpoint.step < step and history.valid(checkpoint) and not history.divergence(checkpoint)
        ]
        return max(good, key=history.order, default=None)

    # ------------------------------------------------------------------ its write before a verdict

    async def persist_before_end(self) -> None:
        """Have the checkpoint before ongoing overflows written, however few they are. Call it before a final save."""
        await self._request_precaution()

    def _take_precaution(self) -> None:
        if self._requesting.locked() or (good := self._unsaved_good_step()) is None:
            return
        if self._precautions.is_due(good, self._reports[0].overflows, self._context.clock()):
            self._context.tasks.start(self._request_precaution(), f"last good step of {self._machine.job}")

    def _unsaved_good_step(self) -> CheckpointId | None:
        """Return the checkpoint before the overflows of rank 0, if a write of it is possible and still missing."""
        report, view = self._reports.get(0), self._machine.last_view
        if report is None or not report.overflows or view is None:
            return None
        if self._token != view.token and view.has_own_commit:  # Rank 0 has moved to another node.
            return None
        good = self._newest_before(0, report.last_update)
        if good is None or not self._can_be_written(good) or self._precautions.is_requested(good, view):
            return None
        has_better_durable = view.durable is not None and good.step <= view.durable.step < report.last_update
        return None if has_better_durable else good

    def _can_be_written(self, good: CheckpointId) -> bool:
        """Return True unless the checkpoint is durable, or has other shards than the current ranks would write."""
        head, origin = self._machine.history.head, self._machine.history.find(good.epoch)
        is_same_world = head is not None and origin is not None and origin.world == head.world
        return is_same_world and self._context.tier is not None and not self._is_durable(good)

    async def _request_precaution(self) -> None:
        async with self._requesting:
            good, view = self._unsaved_good_step(), self._machine.last_view
            if good is None or view is None or view.token is None:
                return
            try:
                # It is optional because the ranks free the step as soon as an update is applied.
                await self._context.coordinator.submit(self._machine.job, WantOlder(view.token, good, is_optional=True))
            except BaftError as error:  # The next report tries again.
                self._log.debug("coordinator_unclear", why=str(error))
            else:
                self._precautions.on_requested(good, view, self._context.clock())

    # ------------------------------------------------------------------ marks

    def is_marked_correctly(self, rank: int) -> bool:
        """Return False if `mark` has something to do for the rank."""
        return not self._missing_marks(rank)

    async def mark(self, rank: int) -> None:
        """Open or withdraw a mark, as the rank's report calls for. Raises `BaftError`."""
        async with self._marking:
            for mark in self._missing_marks(rank):
                await self._publish(mark, rank)

    async def _publish(self, mark: Divergence, rank: int) -> None:
        for epoch in self._machine.history.lineage:  # The marked steps may have begun before a restart.
            await self._annotate(replace(epoch, divergences=(mark,)))
            if epoch.parent is None or epoch.parent.step < mark.start:
                break
        if mark.stop is None:
            self._log.warning("diverged", step=mark.start, rank=rank, why=str(mark))
            await self._persist_last_good(mark)
        else:
            self._log.info("divergence_ended", step=mark.start, rank=rank)

    async def _persist_last_good(self, mark: Divergence) -> None:
        """Make the step before a new mark durable. Of all the ranks that report it, only one has its mark accepted."""
        head, good = self._machine.history.head, mark.last_finite
        if head is not None and mark in head.divergences and good is not None and self._can_be_written(good):
            await request_exact_step(self._context, self._machine.job, head.token, good)

    async def _try_to_mark(self, rank: int) -> None:
        try:
            await self.mark(rank)
        except BaftError as error:  # The next heartbeat tries again.
            self._log.debug("coordinator_unclear", why=str(error))

    def _missing_marks(self, rank: int) -> list[Divergence]:
        head, report = self._machine.history.head, self._reports.get(rank)
        if head is None or head.token != self._token:
            return []
        overflows_from = max(1, report.last_update) if report is not None and report.is_divergence else 0
        unhealthy_from = report.first_unchecked if report is not None and report.is_unhealthy else 0
        if not (overflows_from or unhealthy_from or head.divergences):
            return []
        changes = (
            self._missing_mark(head, rank, Divergence.of_overflows(overflows_from, rank, None)),
            self._missing_mark(head, rank, Divergence.of_health(unhealthy_from, rank, None)),
        )
        return [mark for mark in changes if mark is not None]

    def _missing_mark(self, head: EpochMetadata, rank: int, reported: Divergence) -> Divergence | None:
        """Return the change to the marks of one kind. `reported` starts at 0 if the rank reports no such trouble."""
        marks = [mark for mark in head.divergences if mark.tensor == reported.tensor]
        ongoing = next((mark for mark in marks if mark.stop is None), None)
        if ongoing is not None:
            has_recovered = rank in self._reports and not reported.start and ongoing.rank == rank
            is_disabled = not self._context.settings.divergence_check
            return replace(ongoing, stop=ongoing.start) if has_recovered or is_disabled else None
        if not (start := reported.start):
            return None
        if head.parent is not None and self._machine.history.divergence(head.parent):  # An operator has chosen it.
            start = max(start, head.parent.step + 1)
        if any(mark.start == start for mark in marks):  # Another rank has already seen the recovery.
            return None
        return replace(reported, start=start, last_finite=self._newest_before(rank, start))


class _Precautions:
    """Decides when the step before a run of overflows is written to the durable tier, ahead of any verdict.

    Replication waits until that step is durable. A verdict takes 25 overflows or more, and the loss of several nodes in
    that time would take the job back to its last periodic write. Healthy jobs skip one or two updates now and then,
    which costs no write. Those with longer runs pay for few of them, since every write doubles the length that the next
    one needs, for a while.
    """

    def __init__(self) -> None:
        self._requested_at: dict[CheckpointId, float] = {}
        self._last_request: tuple[CheckpointId, str, int] | None = None

    def is_due(self, good: CheckpointId, overflows: int, now: float) -> bool:
        """Return True if a run of `overflows` is long enough to write `good`, the checkpoint before it."""
        recent = [other for other, at in self._requested_at.items() if other != good and now - at < BACKOFF_SECONDS]
        return overflows >= MIN_OVERFLOWS << len(recent)

    def is_requested(self, good: CheckpointId, view: JobView) -> bool:
        """Return True if the coordinator of `view` has got the request. A new store or attempt forgets it."""
        return self._last_request == _request_key(good, view)

    def on_requested(self, good: CheckpointId, view: JobView, now: float) -> None:
        """Record that the coordinator of `view` has accepted the request."""
        self._last_request = _request_key(good, view)
        self._requested_at = {other: at for other, at in self._requested_at.items() if now - at < BACKOFF_SECONDS}
        self._requested_at[good] = now


def _request_key(good: CheckpointId, view: JobView) -> tuple[CheckpointId, str, int]:
    return good, view.store, view.lineage[0].token.epoch
