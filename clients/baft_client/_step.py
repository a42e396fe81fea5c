"""One training step of a rank, in order. `Session` documents the methods that it forwards here.

1. The step ends with `boundary`, or with `pass_by` or `skip` if the adapter has not collected its state.
2. `_advance` closes the timing period, consults the schedule, and starts a snapshot, stages a standby snapshot or
   reports a skip.
3. The next forward and backward passes run while the engine copies. Until 4, another thread may promote the standby
   snapshot or seal the one in progress (`baft_client.on_demand`).
4. `fence`, the staging barrier, calls `close_step` and seals the snapshot. Then the training state changes.

`StepState` records how far a step has come.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from baft_client.connection.health import ProblemReporter
from baft_client.connection.io_thread import IoThread, LinkState
from baft_client.connection.session_state import SessionState
from baft_client.on_demand import OnDemandSaver
from baft_client.process import sigterm
from baft_client.process.run_reporter import RunReporter
from baft_client.snapshot.clock_windows import ClockWindows
from baft_client.snapshot.controller import SnapshotController
from baft_client.snapshot.records import Capture
from baft_client.snapshot.registration import RegisteredLayout
from baft_client.snapshot.skips import SkipReporter
from baft_client.snapshot.standby import Standby
from baft_client.snapshot.standby_budget import Stopwatch
from baft_client.source import Counters, Outcome, OutcomeKind, Source
from baft_client.windows.step_timings import StepTimings
from baftd.errors import BaftError, Degraded, Fenced

__all__ = ["Omit", "StepRunner"]

_WITHHELD = "withheld"


@dataclass(slots=True)
class Omit:
    """The decision for a step whose state was not collected. If a snapshot is due, `step` is reported as skipped."""

    step: int
    kind: str
    reason: str
    expected: bool = False
    standby: Standby | None = None
    """An earlier standby snapshot that stays valid if no snapshot is due."""


@dataclass(eq=False)
class StepRunner:
    """Runs the step boundaries and staging barriers of one session. Use it from the training thread."""

    session: sigterm.Terminable
    state: SessionState
    link: IoThread
    layout: RegisteredLayout
    snapshots: SnapshotController
    skips: SkipReporter
    on_demand: OnDemandSaver
    clock_windows: ClockWindows
    timings: StepTimings
    counters: Counters
    run_reporter: RunReporter
    problems: ProblemReporter
    clock: Callable[[], float]
    _reported_overflows: tuple[bool, ...] = field(default=(False, False, False), init=False)

    # ------------------------------------------------------------ 1. the end of a step

    def boundary(self, capture: Capture, force: bool, gathered: float) -> Outcome:
        """End a step whose state has been collected."""
        step, steps = capture.step, self.state.steps
        self.close_step(step if force else None)
        if force:
            if step == steps.current == steps.last_started:  # promoted since the caller checked
                return Outcome(OutcomeKind.BEGAN, step)
            self.skips.withdraw_retryable_skip(step)
        self._raise_pending_at(step)
        self._check_durable()
        if self.state.is_active:
            force = force or self.on_demand.is_requested(step)
        waits = self.run_reporter.begin_wait()  # registration and forced snapshots wait for the daemon
        try:
            return self._advance(step, capture, force, gathered)
        finally:
            self.run_reporter.end_wait(waits)

    def pass_by(self, step: int, standby: Standby | None, error: str) -> None:
        """End a step that needs no snapshot."""
        if self.state.phase == "training":
            self.close_step()
            self._raise_pending_at(step)
            self._check_durable()
            if error:
                self.snapshots.standby.report("error", error)
            why = "the snapshot schedule that includes this step arrived too late"
            self._advance(step, Omit(step, "cadence", why, standby=standby))

    def skip(self, step: int, reason: str, force: bool, expected: bool) -> None:
        """End a step that cannot be saved, or drop its snapshot."""
        steps = self.state.steps
        if (snapshot := steps.snapshot) is not None and snapshot.step == step:
            self.cancel(reason)
        else:
            self.close_step(step)
            self._advance(max(steps.current, step), Omit(step, "asked", reason, expected), force)

    def withhold(self, step: int, sources: Sequence[Source], aux_state: object) -> Outcome:
        """End a step whose checkpoint might turn out to be incomplete. See `baft_client.policy`."""
        self.close_step()
        self._raise_pending_at(step)
        self._check_durable()
        if self.state.is_active and self.snapshots.registrar.needs_registration:
            with self.run_reporter.waiting():
                self.snapshots.registrar.register_early(step, sources, aux_state)
        return self._advance(step, Omit(step, _WITHHELD, "the script may have state that is not saved", expected=True))

    def _check_durable(self) -> None:
        if self.state.policy.is_new and self.snapshots.registrar.needs_durable_check:
            self.timings.atypical = True
            with self.run_reporter.waiting():
                self.snapshots.registrar.check_durable()

    def _raise_pending_at(self, step: int) -> None:
        """Raise a deferred error. The boundary of `step` still counts, or only this rank would save the next one."""
        try:
            self.skips.raise_pending()
        except BaftError:
            self.state.record_boundary(step)
            raise

    # ------------------------------------------------------------ 2. the step boundary

    def _advance(self, step: int, decision: Capture | Omit, force: bool = False, gathered: float = 0.0) -> Outcome:
        """Close the current timing period, carry out `decision` and open the next period."""
        clock, state, snapshots, timings = self.clock, self.state, self.snapshots, self.timings
        began, began_ns = clock() - gathered, time.monotonic_ns() - int(gathered * 1e9)
        keep, expected = (decision.standby, decision.expected) if isinstance(decision, Omit) else (None, False)
        if keep is None:
            snapshots.standby.discard()
        self.check_gate()
        if state.steps.snapshot is not None:
            snapshots.guard(state.steps.current, snapshots.seal, None)  # no barrier ran in this step
        if waited := snapshots.wait_for_audit(force):  # belongs to the audited period, which is atypical
            self.counters.held_seconds += waited
            began, began_ns = began + waited, began_ns + int(waited * 1e9)
        granted = snapshots.close_period(step)
        self._report_overflows()

        state.steps.current = step
        self.counters.boundaries += 1
        self.layout.publish(step=step)
        self.run_reporter.stepped(step)
        snapshots.open_period()
        if state.enter_step(step, force=force):
            outcome = snapshots.guard(step, self._start, decision, began, force)
            if not (expected or state.pause_depth):
                with state.changed:
                    state.progress.record_due(step, began)
            self.counters.held_seconds += clock() - began
        else:
            outcome = Outcome(OutcomeKind.NOT_DUE, step)
            if keep is not None:
                snapshots.standby.reinstate(keep)
            elif isinstance(decision, Capture) and self._stage(decision, began):
                self.counters.held_seconds += clock() - began

        if state.pause_depth:
            timings.atypical = True
        token = state.token if self.link.state is LinkState.UP and not state.fenced else None
        timings.advance(step, began_ns, granted, snapshots.plan, token, state.cadence)
        snapshots.post_begin_message()
        if self.on_demand.after_boundary(step):
            timings.atypical = True
        if not force:  # save() and finish() report their own result
            self.report_problems()
        sigterm.pause_if_terminating(self.session)
        return outcome

    def _start(self, decision: Capture | Omit, began: float, force: bool) -> Outcome:
        """Start the snapshot that is due, or report why there is none."""
        if self.state.fenced:
            return self.skips.skip(decision.step, "fenced", self.state.fenced, Fenced)
        if self.state.pause_depth:
            return self.skips.skip(decision.step, "paused", "training is paused", expected=True)
        if isinstance(decision, Omit):
            is_withheld = decision.kind == _WITHHELD
            return self.skips.skip(
                decision.step, decision.kind, decision.reason, expected=decision.expected, retryable=is_withheld,
                warn=not is_withheld,
            )  # fmt: skip
        outcome = self.snapshots.begin(decision, began=began, force=force)
        if outcome.code == "no_slot" and not force:
            self._stage(decision, began)
        return outcome

    def _stage(self, capture: Capture, began: float) -> bool:
        """Register the layout if necessary, and stage a standby snapshot. Return whether either was tried."""
        standby, registrar = self.snapshots.standby, self.snapshots.registrar
        if registers := registrar.needs_registration and self.state.is_active:
            registrar.register_early(capture.step, capture.sources, capture.aux_state)
            began = self.clock()
        if not (self.state.is_active and standby.enabled):
            return registers
        stopwatch = capture.stopwatch or Stopwatch()
        standby.stage(capture, began)
        standby.budget.record_staging(stopwatch.elapsed())
        return True

    def _report_overflows(self) -> None:
        """Send a heartbeat early if overflows have begun or ended, or if a verdict on the recent steps has changed."""
        if (report := self.state.overflows.report) is None:
            return
        current = (report.overflows > 0, report.is_divergence, report.is_unhealthy)
        if current != self._reported_overflows:
            self._reported_overflows = current
            self.link.send_best_effort(self.state.make_ping, now=True)

    def report_problems(self) -> None:
        """Warn if the job is not protected. A strict session raises at its next call."""
        if problems := self.state.problems():
            identity = self.state.identity
            for problem in self.problems.report(problems, self.state.steps.current, self.clock()):
                self.link.send_best_effort(self.state.make_ping, now=True)  # keep `baftd status` in step with the log
                if problem.fatal:
                    error = Fenced if problem.kind == "fenced" else Degraded
                    self.skips.defer_error(error(f"job {identity.job}, rank {identity.rank}: {problem.message}"))

    # ------------------------------------------------------------ 4. the staging barrier

    def fence(self, updates: int | None) -> Outcome:
        """Run the staging barrier."""
        sigterm.pause_if_terminating(self.session)
        self.close_step()
        self.skips.raise_pending()
        return self.seal(updates)

    def close_step(self, keep: int | None = None) -> None:
        """End the time in which the last step can get a snapshot, unless it is `keep` and is about to be retried.

        The order matters. `withdraw` waits for a promotion in another thread, which cancels the step's deferred skip.
        """
        self.snapshots.standby.withdraw()
        steps = self.state.steps
        if steps.deferred_skip is not None or steps.missed:
            self.state.abort_retryable_step(keep)

    def seal(self, updates: int | None) -> Outcome:
        """Close the windows, and finish, check and seal the snapshot in progress."""
        self.check_gate()
        return self.snapshots.guard(self.state.steps.current, self.snapshots.fence, updates)

    def check_gate(self) -> None:
        """Drop a snapshot that overlapped a launch whose update gate did not fire: the update may have changed it."""
        if self.clock_windows.missed():
            self.cancel("the gate before the optimizer update did not fire")

    def cancel(self, reason: str) -> None:
        """Withdraw the standby snapshot, and drop the one in progress."""
        self.snapshots.standby.withdraw()
        if self.state.steps.snapshot is not None and (snapshot := self.snapshots.drop()) is not None:
            self.skips.skip(snapshot.step, "cancelled", reason, slot_owner=snapshot)
