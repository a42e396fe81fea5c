"""The accounting of a job's time: what each restart cost, and the share that was spent on new steps. No I/O.

Every second from the job's first resume belongs either to training or to one phase of a restart. A restart lasts from
the last step before it until the job finishes a step that it has not finished before.

Steps that have diverged are training time, but no goodput. As a restart repeats them, their loss moves to that restart,
so that it is counted once.
"""

from __future__ import annotations

from msgspec import Struct

from baftd.supervision.model.account import MAX_STOP
from baftd.wire.messages.job_reports import REDO_PARTS, RESTART_PHASES, RestartCost

__all__ = ["GoodputLedger"]

MAX_RESTARTS = 16
"""Restarts whose costs are kept."""


class GoodputLedger(Struct, kw_only=True):
    """Accounts for the time of one job on this node. Times are Unix times."""

    accounted_until: float | None = None
    """None before the first resume and after the job has finished."""
    first_epoch: int = 0
    """The first attempt that it has accounted for. It is 0 in a ledger from before 0.7.0."""
    epoch: int = 0
    step: int = 0
    """The newest step of the current attempt."""
    reached: int = 0
    """The newest step of any attempt."""
    training_seconds: float = 0.0
    lost_seconds: float = 0.0
    restarts: list[RestartCost] = []

    # The parts of `training_seconds` that were spent on diverged steps:
    spoiled_from: int | None = None
    spoiled_seconds: float = 0.0
    """The steps from `spoiled_from` to `reached`, which a restart may yet repeat."""
    wasted_seconds: float = 0.0
    """Those that no restart is going to repeat."""
    is_diverging: bool = False
    """Whether the current attempt's new steps diverge too."""

    # The time since `reached` was finished:
    phases: dict[str, float] = {}
    redo_parts: dict[str, float] = {}
    data_seconds: float | None = None
    """The longest time that a rank has taken to restore its data. None unless a restart awaits its first step."""
    steps_redone: int = 0
    exit_step: int | None = None
    """The last step of the slowest rank of the current attempt that has exited."""
    has_resumed: bool = False
    has_stopped: bool = False
    """Whether the last attempt exited in order, and no failure is being recovered from."""

    @property
    def diverged_seconds(self) -> float:
        """Return the time of the diverged steps that have not run again."""
        return min(self.spoiled_seconds + self.wasted_seconds, self.training_seconds)

    @property
    def goodput(self) -> float | None:
        """Return the share of the time that was spent on new and good steps, or None before the first step."""
        lost = self.lost_seconds + (sum(self.phases.values()) if self.has_resumed else 0.0)
        useful = self.training_seconds - self.diverged_seconds
        return useful / (self.training_seconds + lost) if self.training_seconds else None

    def on_divergence(self, first_step: int, step_seconds: float) -> None:
        """Record that the current attempt has diverged at `first_step`. Past steps count with the usual duration."""
        counted_from = self.reached + 1 if self.spoiled_from is None else self.spoiled_from
        self.spoiled_seconds += max(0, counted_from - first_step) * step_seconds
        self.spoiled_from = min(first_step, counted_from)
        self.is_diverging = True

    def on_recovery(self, *, was_false_alarm: bool) -> None:
        """Record that the divergence has ended without a restart."""
        self.is_diverging = False
        if was_false_alarm or self.step < self.reached:
            self._release_spoiled(self.step)
        else:
            self._write_off_spoiled()

    def on_exit(self, now: float, *, failed: bool, step: int | None = None) -> None:
        """Record that a rank that was training has exited after `step`. `failed` applies to the whole attempt."""
        if step is not None:
            self.exit_step = step if self.exit_step is None else min(step, self.exit_step)
        self._charge("stop", now)
        self.has_stopped = not failed and not self.has_resumed

    def on_hang(self, since: float) -> None:
        """Count the time from `since` as lost, even if the termination woke the ranks and they finished their step."""
        if self.accounted_until is not None:
            reached_at = self.accounted_until - sum(self.phases.values())
            seconds = min(max(0.0, reached_at - since), self.training_seconds)
            self.training_seconds -= seconds
            self.phases["stop"] = self.phases.get("stop", 0.0) + seconds

    def on_resume(self, epoch: int, step: int, now: float, load_seconds: float) -> None:
        """Record that the attempt `epoch` has loaded `step`."""
        if not self.epoch:
            self.first_epoch = epoch
        ran_elsewhere = epoch > self.epoch + 1 and step > self.reached
        since = self.accounted_until
        if since is None or ran_elsewhere or (self.has_stopped and now - load_seconds - since > MAX_STOP):
            self._release_spoiled(step)
            self._write_off_spoiled()
            self.accounted_until, self.reached = now, step
            self._clear()
        else:
            self._charge("start", now - load_seconds)
            self._charge("load", now)
            self.data_seconds = 0.0
            self.steps_redone += max(0, (self.step if self.exit_step is None else self.exit_step) - step)
            self._release_spoiled(step)
            self.reached, self.has_resumed, self.has_stopped = max(self.reached, step), True, False
        self.epoch, self.step = epoch, step
        self.exit_step, self.is_diverging = None, False

    def on_data_restore(self, seconds: float) -> None:
        """Record how long a rank of the current attempt has taken so far to return to its data position."""
        if self.data_seconds is not None:
            self.data_seconds = max(self.data_seconds, seconds)

    def on_step(self, step: int, now: float, step_seconds: float) -> RestartCost | None:
        """Record a finished step, and return the cost of the restart that it ends, if any.

        Args:
            step: The step. The ones before it need not have been recorded.
            now: The time.
            step_seconds: The usual duration of a step, which is not part of the cost.
        """
        if self.accounted_until is None or step <= self.step:
            return None
        if self.data_seconds is not None:
            delay = max(0.0, now - self.accounted_until - (step - self.step) * step_seconds)
            data, self.data_seconds = min(self.data_seconds, delay), None
            for part, spent in zip(REDO_PARTS, (data, delay - data), strict=True):
                self.redo_parts[part] = self.redo_parts.get(part, 0.0) + spent
        self._charge("redo", now)
        self.step = step
        if not self.is_diverging:
            self._release_spoiled(step)
        if step <= self.reached:
            return None
        cost, trained_before = None, self.training_seconds
        if self.has_resumed:
            usual = min(self.phases["redo"] - sum(self.redo_parts.values()), (step - self.reached) * step_seconds)
            self.phases["redo"] -= usual
            seconds = {phase: self.phases.get(phase, 0.0) for phase in RESTART_PHASES}
            cost = RestartCost(
                epoch=self.epoch, at=now, steps_redone=self.steps_redone, seconds=seconds, redo_parts=self.redo_parts
            )
            self.restarts = [*self.restarts, cost][-MAX_RESTARTS:]
            self.training_seconds += usual
            self.lost_seconds += cost.total
        else:
            self.training_seconds += sum(self.phases.values())
        if self.is_diverging:
            self.spoiled_seconds += self.training_seconds - trained_before
        self.reached = step
        self._clear()
        return cost

    def on_finish(self) -> None:
        """Record that the job has finished, so that continuing it later is not a restart."""
        self.accounted_until = None

    def _release_spoiled(self, step: int) -> None:
        """Stop counting the steps up to `step` as diverged."""
        if self.spoiled_from is None or step < self.spoiled_from:
            return
        if step >= self.reached:
            self.spoiled_from, self.spoiled_seconds = None, 0.0
            return
        self.spoiled_seconds *= (self.reached - step) / (self.reached + 1 - self.spoiled_from)
        self.spoiled_from = step + 1

    def _write_off_spoiled(self) -> None:
        self.wasted_seconds += self.spoiled_seconds
        self.spoiled_from, self.spoiled_seconds = None, 0.0

    def _charge(self, phase: str, until: float) -> None:
        if self.accounted_until is not None:  # the clock can be set back
            self.phases[phase] = self.phases.get(phase, 0.0) + max(0.0, until - self.accounted_until)
            self.accounted_until = until if phase != "start" else max(until, self.accounted_until)

    def _clear(self) -> None:
        self.phases, self.steps_redone, self.has_resumed, self.has_stopped = {}, 0, False, False
        self.redo_parts, self.data_seconds = {}, None
