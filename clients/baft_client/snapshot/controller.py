"""The snapshot controller: starts a snapshot at the step boundary and seals it at the staging barrier.

A *period* is the time between two step boundaries of a rank. A snapshot with device tensors is still *pending* after
the barrier, until the device has copied it (`baft_client.snapshot.pending`).
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import ParamSpec

from baft_client.connection._step_state import StepState
from baft_client.connection.io_thread import IoThread, LinkState
from baft_client.connection.session_state import Identity, SessionState
from baft_client.device._window_sampling import WindowSampler
from baft_client.device.copy import StreamCopy
from baft_client.device.interface import CopyOptions
from baft_client.device.timeline import DeviceTimeline
from baft_client.snapshot._replica_checks import ReplicaChecks
from baft_client.snapshot.audit import AuditPolicy
from baft_client.snapshot.aux_state import AuxState
from baft_client.snapshot.pending import PendingSnapshots, Result
from baft_client.snapshot.records import Capture, Snapshot
from baft_client.snapshot.registrar import LayoutRegistrar, RankDescription
from baft_client.snapshot.registration import RegisteredLayout
from baft_client.snapshot.results import ResultReporter
from baft_client.snapshot.shard_writer import ShardWriter
from baft_client.snapshot.skips import SkipReporter
from baft_client.snapshot.standby import Standby, StandbyStager
from baft_client.source import Counters, DeviceCounters, Outcome, OutcomeKind, Source, SourceTable
from baft_client.windows.step_timings import StepTimings
from baft_client.windows.tracker import NO_LIMIT, Windows
from baftd.checkpoint.model.cadence import crosses
from baftd.checkpoint.model.ids import FencingToken
from baftd.errors import BaftError, Degraded, Fenced, ProtocolError, TryAgain, Unreachable
from baftd.settings import Settings
from baftd.telemetry import get_logger
from baftd.wire.messages import Begin, CopyPlan, Grant, ScheduleInfo, WireToken

__all__ = ["ScheduleInfo", "SnapshotController"]

P = ParamSpec("P")

FLUSH_TIMEOUT = 60.0
"""Seconds that the staging barrier waits for the rest of a copy, plus one second per 200 MB."""
QUEUED_STEPS = 4
"""Steps of computation that a device's copy may have to wait for in addition."""
STARTUP_SNAPSHOTS = 32
"""Number of snapshots at the start of a run during which a late slot is expected and causes no warning."""
MISS_REPORTS, MISS_REPORT_SECONDS = 4, 0.5
"""The rate limit on reports of consecutive missed slots. More would further delay a daemon whose grants are late."""
FORCE_WAIT = 5.0
"""Seconds that a forced snapshot waits for other ranks to register, and then again for a slot."""
CLOSE_TIMEOUT = 2.0
"""Seconds that a closing session waits for abandoned device copies."""


class SnapshotController:
    """Manages the snapshot in progress. Only `hurry` and `allow_access` may be called by other threads."""

    def __init__(
        self,
        identity: Identity,
        settings: Settings,
        rank_info: RankDescription,
        *,
        layout: RegisteredLayout,
        state: SessionState,
        link: IoThread,
        skips: SkipReporter,
        counters: Counters,
        windows: Windows,
        timings: StepTimings,
        audit: int,
        clock: Callable[[], float],
        is_terminating: Callable[[], bool],
    ) -> None:
        """Initialize the controller. `audit` configures the `AuditPolicy`, and `clock` returns monotonic seconds."""
        self.steps: StepState[Snapshot, Standby] = state.steps
        self._aux_state: AuxState | None = None
        """The auxiliary state of the newest snapshot."""
        self.device_counters = DeviceCounters()
        self.plan: CopyPlan | None = None
        """The copy plan for this period, or None if none has been received."""
        self._identity = identity
        self._rank_info = rank_info
        self._layout = layout
        self._state = state
        self._link = link
        self._skips = skips
        self._counters = counters
        self._windows = windows
        self._timings = timings
        self._audit = AuditPolicy(audit, settings.overhead_budget)
        self._copy_gaps = settings.device_copy_gaps
        self._window_sampler = WindowSampler()
        self._clock = clock
        self._grant: Grant | None = None
        """The grant taken for a snapshot that has not started yet."""
        self._begin_message: Begin | None = None
        """The `Begin` message of the current snapshot, until it is posted."""
        self._armed = False
        """Whether a snapshot was started in this period."""
        self._window_sources: tuple[str, ...] = ()
        """The window sources that were registered for this period."""
        self._windows_seen = True
        """Whether windows opened in the previous period. Also True right after the sources change."""
        self._reported_misses: deque[float] = deque(maxlen=MISS_REPORTS)
        """When the latest missed slots were reported."""
        self._longest_period = 0.0
        self._attempts = 0
        """Number of snapshots that were due or forced while a layout was registered."""
        self.results = ResultReporter(
            layout=layout, state=state, skips=skips, counters=counters, audit=self._audit, clock=clock
        )
        self._pending = PendingSnapshots(state.outbox, self.results.report_pending, lambda: state.fenced)
        self.registrar = LayoutRegistrar(
            settings, rank_info, layout=layout, state=state, link=link, skips=skips, clock=clock,
            wait_idle=lambda: layout.writer is None or self._pending.wait_idle(self._flush_timeout()),
            on_registered=self._on_registered,
        )  # fmt: skip
        self._replicas = ReplicaChecks(layout, state, timings, is_terminating)
        self._timeline: DeviceTimeline | None = None
        self._unordered: StreamCopy | None = None
        """A copy that `hurry` has sealed. The next update must still wait for the part of it that is stuck."""
        self._lock = threading.RLock()
        """Held while a snapshot is started, sealed or dropped."""
        self.standby = StandbyStager(
            settings, rank_info, layout, state, self._audit, self._lock, counters, audited=audit != 0
        )
        self._log = get_logger("client").bind(job=identity.job, rank=identity.rank)

    @property
    def audit_policy(self) -> AuditPolicy:
        """Decides which snapshots are audited."""
        return self._audit

    @property
    def snapshot(self) -> Snapshot | None:
        """The snapshot in progress."""
        return self.steps.snapshot

    @property
    def last_sealed(self) -> int:
        """Step of the newest sealed snapshot."""
        return self.steps.last_sealed

    @property
    def is_registered(self) -> bool:
        """Whether a layout is registered."""
        return self._layout.writer is not None

    @property
    def has_device_tensors(self) -> bool:
        """Whether the registered layout has tensors in accelerator memory."""
        writer = self._layout.writer
        return writer is not None and writer.has_device_tensors

    @property
    def has_device_copies(self) -> bool:
        """Whether a device is still copying a snapshot, which `hurry` would treat as stuck."""
        return bool(self._pending)

    def _flush_timeout(self) -> float:
        writer, queued = self._layout.writer, QUEUED_STEPS * self._longest_period * self.has_device_tensors
        return FLUSH_TIMEOUT + queued + (0 if writer is None else writer.nbytes) / 200e6

    # ------------------------------------------------------------ periods

    def close_period(self, step: int) -> Sequence[int]:
        """End the period at the boundary of `step`: close its windows and record its copy statistics.

        Returns:
            The budgets of the period's windows.
        """
        granted, sources = self._windows.end(), self._windows.sources
        self._timings.record_cpu_time()
        self._windows_seen, self._window_sources = bool(granted) or sources != self._window_sources, sources
        if 0 <= self._timings.step != step:  # a forced snapshot of the same step continues the period
            length = (time.monotonic_ns() - self._timings.started_at) * 1e-9
            self._longest_period = max(length, 0.9 * self._longest_period)
            self.standby.record_step(length)
            self._link.set_step_time(length)
        if self._armed:
            copied = self._layout.copied()
            self._timings.copied = None if copied is None else copied.renumber_timed(self._windows.timed_from)
            self._armed = False
        if self._timeline is not None:
            self._timeline.copy = None
        return granted

    def open_period(self) -> None:
        """Start the next period with the newest copy plan."""
        plan = self.plan = self._state.plan
        if plan is None:
            self._windows.begin((), NO_LIMIT, 0)
        else:
            self._windows.begin(plan.windows, plan.further, plan.outside)

    # ------------------------------------------------------------ begin

    def begin(self, capture: Capture, *, began: float, force: bool) -> Outcome:
        """Start a snapshot.

        Args:
            capture: The state to save.
            began: Start time of the step boundary, on the session's clock.
            force: Wait a few seconds for a slot.
        """
        step = capture.step
        sources = SourceTable.of(capture.sources)
        token = self._state.token
        skip = self._skips.skip
        if token is None or (self._link.state is not LinkState.UP and self._state.granted == 0):
            return skip(step, "no_daemon", self._link.last_error, Unreachable, retryable=True)
        aux_state = AuxState(capture.aux_state)
        if self._state.must_register or not self._layout.fits(sources, len(aux_state.encoded)):
            skipped = self._register_or_skip(step, token, sources, len(aux_state.encoded), force=force)
            if skipped is not None:
                return skipped
        writer = self._layout.writer
        assert writer is not None

        self._attempts += 1
        if force:  # the device may be several long steps behind, and frees no slot until it has caught up
            self._pending.wait(self._flush_timeout(), lambda: self._state.granted > 0)
        grant = self._state.next_grant
        may_wait = force or self._identity.strict
        if grant is not None and not (may_wait or self._is_ready(writer, grant, step)):
            return self._skip_unprepared(step, "pinning", "memory for the snapshot is being pinned for the device")
        may_be_held = self._state.overflows.report is not None and not self._state.allocating
        if grant is not None:  # a grant that has arrived since may not be ready
            grant = self._grant = self._state.take_grant(FORCE_WAIT if force else 0.0)
        elif force or (may_wait and may_be_held):
            grant = self._grant = self._wait_for_grant()
        if grant is None:
            return self._skip_without_slot(step, began, force=force)
        if not writer.owns(grant.slot):
            return skip(
                step,
                "no_slot",
                f"slot {grant.slot} was granted but is not part of the registered layout",
                ProtocolError,
            )

        if self._rank_info.fetch is not None:
            sources = self._layout.fetch_saved(sources, self._rank_info.fetch)
        saved, recheck = self._layout.select_saved(sources, capture.recheck)
        if writer.has_device_tensors:
            pace = None  # A host that drives a device waits in no window, but has cores to spare.
        else:
            pace = self._outside_rate()
            aux_state.complete(wait=True)
        fingerprints = self._replicas.at_boundary(step, sources, grant.slot, self._flush_timeout(), force=force)
        self._armed = True
        if self._timeline is None:
            self._timings.record_snapshot_start()
        with self._lock:
            is_audited = self._audit.should_audit(step, began, forced=force or self._pending.has_audit)
            overlap = self._audit.begin_overlap() if is_audited else None
            snapshot = self.steps.snapshot = writer.begin(
                grant.slot,
                grant.generation,
                FencingToken(token.epoch, token.incarnation),
                step=step,
                updates=capture.updates,
                sources=saved,
                small=aux_state.encoded,
                recheck=recheck,
                writer=(self._identity.pid, self._identity.pid_start),
                now=began,
                pace=pace,
                audit=is_audited,
                salvageable=self._audit.allows_salvage(overlap),
            )
            snapshot.overlap = overlap
            self._grant = None
            writer.add_fingerprints(snapshot, fingerprints)
            if writer.has_device_tensors:
                snapshot.deferred_aux = None if aux_state.deferred is None else aux_state
                self._start_device_copy(snapshot, writer)
            copied = not self._audit.blocking or writer.flush(self._flush_timeout())
            if self._state.fenced:  # the I/O thread may have handled the fencing before the engine was armed
                self.drop()
                return skip(step, "fenced", self._state.fenced, Fenced)
            if not copied:
                raise Degraded(f"the blocking copy of step {step} timed out.")
            if pace is not None:
                self._windows.arm(writer.gate, None)
            self._begin_message = self._record_start(snapshot, aux_state)
            snapshot.stall_seconds = self._clock() - began
        return Outcome(OutcomeKind.BEGAN, step)

    def _register_or_skip(
        self, step: int, token: WireToken, sources: SourceTable, aux_bytes: int, *, force: bool
    ) -> Outcome | None:
        """Register the layout. Return the outcome of the skipped snapshot if that fails, and otherwise None."""
        deadline = self._clock() + (FORCE_WAIT if force else 0.0)
        while isinstance(problem := self.registrar.register(token, sources, aux_bytes), TryAgain):
            if self._clock() >= deadline:
                return self._skips.skip(step, "not_divided", problem.message, retryable=True)
            self._state.wait_for_change(0.05)
        if problem is None:
            return None
        kind = "no_daemon" if isinstance(problem, Unreachable) else problem.code
        return self._skips.skip(step, kind, str(problem), problem)

    def _skip_without_slot(self, step: int, began: float, *, force: bool) -> Outcome:
        """Skip a snapshot for which no slot was granted. Register again if pending snapshots need more slots."""
        if self._state.allocating and not force:
            return self._skip_unprepared(step, "no_slot", self._state.no_grant_reason)
        committed = self._state.committed.get("memory", 0)
        is_held_by_pending = self._pending and self._state.has_used_all_slots
        if is_held_by_pending and self.registrar.spare_slots.record_miss(self._attempts, committed):
            self._state.must_register = True
        why = self._state.no_grant_reason or "no snapshot buffer was free for this step; training continues"
        notify = force or self._may_report_miss(began)
        warn = not self._is_starting_up()
        return self._skips.skip(step, "no_slot", why, Degraded, retryable=True, notify=notify, warn=warn)

    def _may_report_miss(self, now: float) -> bool:
        times = self._reported_misses
        if self._identity.world > 1 and len(times) == MISS_REPORTS and now - times[0] < MISS_REPORT_SECONDS:
            return False
        times.append(now)
        return True

    def _record_start(self, snapshot: Snapshot, aux_state: AuxState) -> Begin:
        """Count a snapshot whose copy has started, and return the message that announces it."""
        step, token, rank = snapshot.step, self._state.token, self._identity.rank
        assert token is not None
        self.steps.last_started, self._aux_state = step, aux_state
        self._layout.publish(updates=snapshot.updates)
        self._counters.began += 1
        self._reported_misses.clear()
        self._state.policy.note_snapshot()
        return Begin(
            token=token, rank=rank, step=step, slot=snapshot.slot, generation=snapshot.generation,
            max_stride=self._state.boundaries.max_stride,
        )  # fmt: skip

    def _wait_for_grant(self) -> Grant | None:
        """Wait for a slot. If need be, the daemon frees one that it holds because of a loss scaler."""
        state = self._state
        if state.overflows.report is not None:
            state.needs_slot = True
            self._link.send_best_effort(state.make_ping, now=True)
        try:
            return state.take_grant(FORCE_WAIT)
        finally:
            state.needs_slot = False

    def _is_ready(self, writer: ShardWriter, grant: Grant, step: int) -> bool:
        """Return whether a scheduled snapshot should use the grant, or be skipped because of pinning."""
        if not self._counters.began and self._layout.is_large_on_device:
            # The interval that keeps the ranks together while they pin may be announced, but not yet in effect.
            from_step, every, _ = self._state.cadence
            if step < from_step and not crosses(self._state.boundaries.before(step), step, every):
                return False
        return writer.is_ready(grant.slot, grant.generation)

    def _skip_unprepared(self, step: int, kind: str, why: str) -> Outcome:
        if not self._counters.began:
            with self._state.changed:
                self._state.progress.record_allocation()
        return self._skips.skip(step, kind, why, retryable=True, expected=True, warn=False)

    def _start_promoted(self, standby: Standby, until: float) -> None:
        """Make a standby snapshot the one in progress, and copy its device tensors by `until`. Requires `_lock`."""
        writer, snapshot, aux_state = self._layout.writer, standby.snapshot, standby.aux_state
        assert writer is not None
        assert snapshot is not None
        self.steps.snapshot, self._armed, self._timings.atypical = snapshot, True, True
        self._skips.withdraw_retryable_skip(snapshot.step)
        with self._state.changed:
            self.steps.record_promotion(snapshot.step)
        writer.start_copy(snapshot, salvageable=self._audit.allows_salvage(snapshot.overlap))
        self._link.post(self._record_start(snapshot, aux_state))
        device, boundary = writer.device, standby.boundary

        def copy_now() -> Outcome:
            writer.add_fingerprints(snapshot, self._replicas.at_promotion(standby, max(0.0, until - self._clock())))
            if device is not None and boundary is not None:
                snapshot.deferred_aux = None if aux_state.deferred is None else aux_state
                copy = device.promote(snapshot, boundary)
                self._pending.add(snapshot, writer)
                copy.rescue(max(0.0, until - self._clock()))  # so that the mutation checks follow the copy
            return Outcome(OutcomeKind.BEGAN, snapshot.step)

        self.guard(snapshot.step, copy_now)  # drops a failed copy before the barrier can take the lock and seal it

    def _start_device_copy(self, snapshot: Snapshot, writer: ShardWriter) -> None:
        assert writer.device is not None
        audited, timeout = snapshot.audited is not None, self._flush_timeout()
        windows = bool(self._windows.sources)
        # An automatic audit looks for writes by the script. A requested one checks the copy as it normally runs.
        snapshot.deferred = audited and self._audit.looks_for_writes
        if snapshot.deferred:
            options = CopyOptions(gated=True, audited=True, gaps=self._copy_gaps)
        else:
            options = CopyOptions(
                gated=windows and self._outside_rate() == 0,
                staged=0 if self.plan is None else self.plan.staged,
                audited=audited,
                gaps=self._copy_gaps,
                window_budgets=() if self.plan is None else self.plan.windows,
                timing=self._window_sampler.choose(snapshot.step, self.plan, self.device_counters.bytes_at_barrier),
            )
        try:
            writer.device.start(snapshot, options, timeout)
        finally:
            if snapshot.device is not None:
                self._pending.add(snapshot, writer)
        copy = snapshot.device
        assert copy is not None
        if self._audit.blocking:
            copy.fence(timeout)
        elif windows and not snapshot.deferred:
            self._windows.arm(None, copy)
        if self._timeline is not None:
            self._timeline.copy = copy

    def wait_for_audit(self, force: bool) -> float:
        """Wait for a pending automatic audit, whose result decides how the next snapshot is copied.

        With a large state, only a forced snapshot waits. Others are dropped if the audit fails.

        Returns:
            The seconds that this took.
        """
        if not self._pending.has_audit or (self._layout.is_large_on_device and not force):
            return 0.0
        began = self._clock()
        self.wait_for_copies()
        return self._clock() - began

    def _is_starting_up(self) -> bool:
        """Return whether the run has just started, so that the daemon may not have adapted the interval yet.

        If no slot becomes free, the `unprotected` warning reports it.
        """
        return self._counters.began < STARTUP_SNAPSHOTS

    def _outside_rate(self) -> int | None:
        """Return the copy rate outside windows in bytes per second, or None to copy continuously at full speed.

        Without a plan, windows are used only if some actually open. Otherwise a window source that never fires would
        defer every copy to the staging barrier.
        """
        if self.plan is not None:
            return self.plan.outside
        return 0 if self._windows.sources and self._windows_seen else None

    def post_begin_message(self) -> None:
        """Notify the daemon of the new snapshot.

        This is separate from `begin` so that one wakeup of the I/O thread sends all messages of the step boundary.
        """
        message, self._begin_message = self._begin_message, None
        if message is not None:
            self._link.post(message)

    def _on_registered(self) -> None:
        self._counters.declares += 1
        self._timings.atypical = True
        self._start_timeline()
        self.open_period()  # the previous plan was for another layout

    def _start_timeline(self) -> None:
        """Time the periods on the device if the registered layout has tensors there."""
        copier, counters = self._layout.device_copier, self.device_counters
        self._timeline = self._timings.relay = self._windows.synchronizing = None
        if copier is not None:
            counters.host_memory = copier.memory.kind
            if copier.tensors:
                streams, send = copier.tensors[0].streams, self._link.send_best_effort
                self._timeline = DeviceTimeline(streams, counters, copier.warnings, send)
                self._timings.relay = self._timeline.advance
                self._windows.synchronizing = self._timeline.synchronizing

    # ------------------------------------------------------------ seal

    def seal(self, updates: int | None) -> Outcome:
        """Finish the copy, run the mutation checks, seal the slot and notify the daemon."""
        began, began_ns = self._clock(), time.monotonic_ns()
        self._windows.end()
        with self._lock:
            snapshot = self.steps.snapshot
            if snapshot is None:  # `hurry` has already sealed it
                self._order_update()
                self._timings.record_barrier(began_ns, left=0, waited=0)
                return Outcome(OutcomeKind.NOTHING, self.last_sealed)
            outcome = self._seal(snapshot, updates, began, None)
        self._timings.record_barrier(began_ns, left=snapshot.bytes_at_barrier, waited=snapshot.barrier_wait_ns)
        if self.results.barrier_blocks:
            self.wait_for_copies()
        return outcome

    def complete_copy(self) -> Outcome:
        """Make sure that later work cannot change the snapshot in progress. It is still checked at its barrier."""
        with self._lock:
            snapshot = self.steps.snapshot
            writer = self._layout.writer
            timeout = self._flush_timeout()
            if snapshot is not None and writer is not None:
                self._timings.atypical = True
                if not writer.flush(timeout):
                    raise Degraded(f"the blocking copy of step {snapshot.step} timed out.")
                if snapshot.device is not None:
                    snapshot.device.fence(timeout)
        return Outcome(OutcomeKind.NOTHING, self.last_sealed)

    def update_aux_state(self, small: object, tensors: Sequence[Source] = ()) -> bool:
        """Put newer auxiliary state into the latest snapshot. Return False if it is too late or too large for that.

        Those of its volatile `tensors` that are in host memory are copied again with it.
        """
        newer = AuxState(small)
        newer.complete(wait=True)
        with self._lock:
            writer = self._layout.writer
            fits = len(newer.encoded) <= self._layout.aux_capacity
            if self.steps.snapshot is not None and writer is not None and fits and not self._state.fenced:
                writer.replace_aux_state(self.steps.snapshot, newer.encoded, tensors)
                self._aux_state = newer
        self.wait_for_copies()  # a pending snapshot may still have placeholders
        return self._aux_state is not None and newer.encoded == self._aux_state.encoded

    def allow_access(self, *, may_write: bool) -> bool:
        """Return whether the snapshot in progress has read the state, which the script is about to access. Any thread.

        If it has not, and the script `may_write`, the slot is not salvaged without the checks of the staging barrier.
        """
        if self.steps.snapshot is None:
            return False
        with self._lock:
            snapshot, writer = self.steps.snapshot, self._layout.writer
            if snapshot is None or writer is None or self._state.fenced:
                return False
            if writer.has_read_state(snapshot):
                return True
            if may_write and snapshot.device is None:  # the daemon never salvages a device's copy
                snapshot.salvageable = False
                writer.invalidate(snapshot)
            return False

    def hurry(self, within: float, *, promote: bool) -> Outcome:
        """Seal all snapshots from any thread, within `within` seconds, in case the process exits before its barrier.

        This is safe because the state cannot change before the barrier, and the barrier waits for this call. With
        `promote`, the standby snapshot is included.
        """
        until = self._clock() + within
        # The training thread may be blocked in a launch on a stuck device. Earlier snapshots can be saved regardless.
        locked = self._lock.acquire(timeout=within / 4 if self._pending else within)
        try:
            updates = self._rank_info.updates
            if locked and promote and self.steps.standby is not None:
                if self._pending:  # earlier steps first, since the device may never finish this one
                    self._pending.rescue(max(0.0, until - self._clock()))
                count, wait = None if updates is None else updates(), max(0.0, until - self._clock()) / 2
                self.standby.promote(count, wait, lambda standby: self._start_promoted(standby, until))
            snapshot = self.steps.snapshot if locked else None
            if snapshot is not None:
                self._unordered = snapshot.device
                if snapshot.device is None and self._layout.writer is not None:
                    self._layout.writer.flush(max(0.0, until - self._clock()))  # so that `updates` covers the copy
                left = max(0.0, until - self._clock())
                self._seal(snapshot, None if updates is None else updates(), self._clock(), left, hurried=True)
            if self._pending:
                self._pending.rescue(max(0.0, until - self._clock()), snapshot)
        finally:
            if locked:
                self._lock.release()
        return Outcome(OutcomeKind.NOTHING, self.last_sealed)

    def wait_for_copies(self, timeout: float | None = None) -> bool:
        """Wait until no snapshot is pending. Return False after `timeout` seconds, by default that of a copy."""
        writer = self._layout.writer
        return writer is None or self._pending.wait(self._flush_timeout() if timeout is None else timeout)

    def _seal(
        self, snapshot: Snapshot, updates: int | None, began: float, time_limit: float | None, *, hurried: bool = False
    ) -> Outcome:
        """Seal `snapshot`, or leave it pending, limiting the host's copy to `time_limit` seconds. Requires `_lock`.

        If `hurried`, the caller rescues the device's copy.
        """
        writer, copy = self._layout.writer, snapshot.device
        assert writer is not None
        if self._state.fenced or self._state.token is None:
            self.drop()
            return self._skips.skip(snapshot.step, "fenced", self._state.fenced, Fenced)
        if snapshot.is_provisional:
            self.drop()
            why = "the snapshot overlapped an update before an audit had tested the gate"
            return self._skips.skip(snapshot.step, "cancelled", why, slot_owner=snapshot, warn=False)
        timeout = self._flush_timeout()
        deadline = timeout if time_limit is None else min(timeout, time_limit)
        result: Result | None
        if copy is None:
            result = writer.seal(snapshot, updates=updates, deadline=deadline)
        else:
            if not hurried:
                copy.fence(timeout)
                snapshot.bytes_at_barrier, snapshot.barrier_wait_ns = copy.enqueued()[2], copy.host_wait_ns
            result = writer.check(snapshot, updates=updates, deadline=deadline)
        self.steps.snapshot = None
        if snapshot.audited is not None and self._audit.automatic:
            self._timings.atypical = True  # a rare stall must not lengthen the automatic interval
        held = self._clock() - began
        self._counters.held_seconds += held
        snapshot.stall_seconds += held
        self._layout.publish(fence=snapshot.step)
        if result is not None:
            self._pending.discard(snapshot)
            self.results.report(snapshot, result)
        elif copy is not None and not hurried:
            self._pending.release(snapshot)
        return Outcome(OutcomeKind.PENDING, snapshot.step) if snapshot.outcome is None else snapshot.outcome

    def fence(self, updates: int | None) -> Outcome:
        """Run the staging barrier: close the windows, withdraw the standby snapshot and seal the one in progress."""
        self.standby.withdraw()
        if self.steps.snapshot is not None or self._unordered is not None:
            return self.seal(updates)
        began = time.monotonic_ns()
        self._windows.end()
        self._timings.record_barrier(began, left=0, waited=0)
        return Outcome(OutcomeKind.NOTHING, max(0, self._timings.step))

    def _order_update(self, timeout: float = FLUSH_TIMEOUT) -> None:
        """Make the update wait for stuck copies, which would otherwise write its results into a sealed slot."""
        copy, self._unordered = self._unordered, None
        if copy is not None:
            try:
                copy.fence(timeout)
            except Degraded as error:
                self._log.warning("copy_not_ordered", why=str(error), note="the host waits for the copy instead")
                self._pending.wait_idle(timeout)

    # ------------------------------------------------------------ abort

    def drop(self) -> Snapshot | None:
        """Abort the snapshot in progress, if any, and return it."""
        with self._lock:
            snapshot, self.steps.snapshot, self._begin_message = self.steps.snapshot, None, None
            self.steps.last_started = -1
            self._windows.disarm()
            self._layout.cancel()
            if snapshot is not None:
                self._pending.discard(snapshot)
            if snapshot is not None and self._layout.writer is not None and not self._state.fenced:
                self._layout.writer.invalidate(snapshot)  # skipped when fenced: a fenced attempt must not write at all
        return snapshot

    def guard(self, step: int, work: Callable[P, Outcome], /, *args: P.args, **kwargs: P.kwargs) -> Outcome:
        """Run `work`, turning any exception into a skipped snapshot so that it does not reach the training loop."""
        try:
            return work(*args, **kwargs)
        except Exception as error:  # noqa: BLE001 - logged, and raised later in strict mode
            slot_owner = self.steps.snapshot or self._grant
            self._grant = None
            with contextlib.suppress(BaftError):
                self.drop()
            return self._skips.record_failure(step, error, slot_owner)

    def close(self) -> bool:
        """Abandon all unsealed snapshots. Return False if the device may still write to a slot."""
        self.standby.withdraw()
        snapshot, self.steps.snapshot = self.steps.snapshot, None
        if snapshot is not None:
            self._pending.discard(snapshot)
        if (pinner := self._layout.pinner) is not None:
            pinner.stop()
        self._order_update(CLOSE_TIMEOUT)
        idle = self._pending.wait_idle(0.0 if self._pending.stopped else CLOSE_TIMEOUT)
        self._pending.stop()
        return idle

    def abandon_in_child(self) -> None:
        """Discard the snapshot in a forked child, which has no engine thread. Takes no lock."""
        self.steps.snapshot = self._grant = self._begin_message = self._unordered = None
        self._lock = threading.RLock()
        self.standby.abandon_in_child()
        self._windows.forget()
