"""The three ways in which a session ends: it finishes the job, leaves it, or is inherited by a forked child."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from dataclasses import dataclass

from baft_client._check import CheckedRunner
from baft_client._step import StepRunner
from baft_client.connection.auto_attach_report import record_no_checkpoint
from baft_client.connection.handshake import Handshake
from baft_client.connection.io_thread import LinkState
from baft_client.process import exit_status, fork_hooks, sigterm
from baft_client.process.exit_reason import UNFINISHED_EXIT
from baft_client.saving import StepSaver
from baft_client.snapshot.registrar import RankDescription
from baft_client.snapshot.save_log import log_finished
from baft_client.windows.tracker import Windows
from baftd.errors import BaftError, Degraded
from baftd.settings import Settings
from baftd.supervision.rank_state import Phase, RankResult
from baftd.telemetry import Logger
from baftd.wire.messages import Leave, Saved

__all__ = ["Shutdown"]

LEAVE_TIMEOUT = 2.0
_DURABLE_PROBLEMS = ("durable", "host_durable", "no_commit")
_FINISH_HINT = "End the script with ckpt.finish(), or use `with attach(...) as ckpt`."

_retained: list[object] = []
"""Objects that outlive their session, because freeing them would call a stuck device, or the parent's device."""


@dataclass(eq=False)
class Shutdown:
    """Implements the `Session` methods of the same names, which document them."""

    session: fork_hooks.ManagedSession
    runner: StepRunner
    saver: StepSaver
    handshake: Handshake
    windows: Windows
    rank_info: RankDescription
    settings: Settings
    log: Logger
    is_accumulating: bool = False
    """Set by an adapter that cannot read its state inside a gradient accumulation."""
    uncounted: str = ""
    """Set by an adapter whose script has trained without ending any step: the error."""
    shared_counters: Callable[[], exit_status.SharedCounters | None] = lambda: None
    """Set by an adapter whose framework has a store that ranks on several hosts share. It is used after a failure."""

    def finish(self, timeout: float | None, *, strict: bool) -> Saved | None:
        """Seal the last step, wait for the job's final checkpoint and end the session."""
        runner, state = self.runner, self.runner.state
        runner.run_reporter.set_phase(Phase.WAITING)
        try:
            if isinstance(runner, CheckedRunner):
                runner.await_commit()
                runner.probe.finishing()
            runner.close_step()
            if state.phase == "training":
                runner.seal(None)
                self._persist_resumed_step(timeout)
            saved = self.saver.finish(
                state.steps.current, timeout, is_optional=self._is_optional(), error=self.uncounted
            )
        except BaftError as error:
            self.log.error("last_step_not_saved", step=state.steps.current, why=str(error))
            self._report_result(str(error))
            self._end()
            if strict:
                raise
            return None
        with state.changed:
            state.progress.record_commit(saved.step)
        state.record_failed_steps(saved)
        self._report_result("", saved)
        runner.run_reporter.close(Phase.FINISHED)
        log_finished(self.log, saved, state.steps.current, self._why_unsaved(), rank=state.identity.rank)
        self._check_finished(saved)
        self._end()
        runner.skips.raise_pending()
        return saved

    def _persist_resumed_step(self, timeout: float | None) -> None:
        """Repeat the final write of a relaunched job that has no step left. `Finish` writes only this run's steps."""
        state, plan = self.runner.state, self.handshake.plan
        is_only_in_memory = plan is not None and plan.durable and plan.tier in ("memory", "peer")
        is_unchanged = state.steps.current == state.steps.resumed > 0
        if is_only_in_memory and is_unchanged and state.identity.rank == 0 and self.runner.link.state is LinkState.UP:
            try:
                self.saver.save(state.steps.current, durable=True, timeout=timeout, pin=None)
            except BaftError as error:
                self.log.error("last_step_not_saved", step=state.steps.current, why=str(error))

    def _is_optional(self) -> bool:
        """Return whether the job may end without its last step: the script has left it, and nothing else has failed."""
        state = self.runner.state
        steps, progress = state.steps, state.progress
        if steps.current <= max(steps.resumed, steps.initial):
            return not self.uncounted
        is_omitted = self.is_accumulating or self.runner.skips.omitted_step == steps.current
        has_earlier = 0 < max(steps.resumed, steps.last_sealed) < steps.current
        return is_omitted and has_earlier and progress.stall is None and progress.first_failed_step >= steps.current

    def _why_unsaved(self) -> str:
        """Return this rank's best explanation in case its last step is not committed, or "" if it has none."""
        state, skip = self.runner.state, self.runner.skips.last_skip
        step, failure = state.steps.current, state.progress.failure
        if state.refusal[0] > state.progress.committed:
            return state.refusal[1]
        if skip[0] >= step and state.steps.last_sealed < skip[0]:
            is_consequence = failure is not None and self.runner.skips.omitted_step == step != failure[0]
            return state.progress.reason if is_consequence else skip[1]
        if state.aborted is not None and state.aborted[0] == step:
            return state.aborted[1]
        return state.progress.reason if failure or state.progress.stall else ""

    def _report_result(self, fallback: str, saved: Saved | None = None, *, sets_status: bool = True) -> None:
        """Report which step the job must have: to `baftd run`, or else for the exit status of this process.

        Args:
            fallback: Why the step may be missing, if this rank knows no better reason.
            saved: The job's final checkpoint.
            sets_status: Whether the script would otherwise end as if the step were saved.
        """
        state, plan = self.runner.state, self.handshake.plan
        steps = state.steps
        required = steps.current + bool(self.uncounted)
        if self._is_optional():  # any checkpoint will do, and none is needed if nothing was trained
            required = int(steps.current > max(steps.resumed, steps.initial))
        is_final = saved is not None and (saved.tier == "durable" or (plan is not None and not plan.durable))
        result = RankResult(
            step=steps.current,
            required=required,
            final_step=saved.step if saved is not None and is_final else 0,
            reason=self.uncounted or self._why_unsaved() or fallback,
            fenced=state.fenced,
            divergence=next((one.message for one in state.problems() if one.kind == "diverged"), ""),
        )
        is_judged_elsewhere = self.runner.run_reporter.ended(result) or isinstance(self.runner, CheckedRunner)
        required = max(required, saved.step if saved is not None else 0)  # A relaunch may have trained nothing.
        kept = max(result.final_step, self.saver.durable_step, state.committed.get("durable", 0))
        if kept >= required:
            exit_status.record_saved(state.identity.job, kept, has_trained=result.required > 0)
        elif sets_status and not is_judged_elsewhere and self._expects_durable():
            epoch = state.token.epoch if state.token is not None else 0
            end = exit_status.JobEnd(state.identity, epoch, required, self.settings.socket)
            exit_status.record_unsaved(end, self.shared_counters())

    def _expects_durable(self) -> bool:
        """Return False if the user has turned the durable tier off."""
        if (plan := self.handshake.plan or self.runner.state.late_plan) is not None:
            return plan.durable
        return not self.settings.is_tier_off

    def _is_left_to_daemon(self, reason: str) -> bool:
        """Return whether a job that has not finished can expect its daemon to make the last step durable."""
        state = self.runner.state
        has_snapshot = state.steps.last_sealed >= state.steps.current
        is_writable = not any(problem.kind in _DURABLE_PROBLEMS for problem in state.problems())
        is_served = self.runner.link.state is LinkState.UP and is_writable
        return is_served and (has_snapshot or reason != UNFINISHED_EXIT)  # `close()` asks for no snapshot

    def _check_finished(self, saved: Saved) -> None:
        """Report a run that ends unprotected, which a short run can do before any problem is detected."""
        state, plan = self.runner.state, self.handshake.plan
        job, progress, resumed, step = state.identity.job, state.progress, state.steps.resumed, state.steps.current
        if saved.step <= resumed < step and (progress.failures or not self._is_optional()):
            note = "the job has finished without a checkpoint" + (f" after step {saved.step}" if saved.step > 0 else "")
            self.log.error("last_step_not_saved", step=step, why=self._why_unsaved() or progress.reason, note=note)
            if saved.step <= 0:
                record_no_checkpoint(job)
            if progress.failures:
                with state.changed:
                    progress.mark_stalled(step)
                self.runner.report_problems()
        elif state.refusal[0] > saved.step:
            self.runner.skips.defer_error(Degraded(f"job {job}: {saved.note}"))
        elif saved.step > resumed and saved.tier != "durable" and plan is not None and plan.durable:
            error = Degraded(f"job {job}: final step {saved.step} is only in memory: {saved.note}")
            self.runner.skips.defer_error(error)

    def leave(self, reason: str, *, orderly: bool) -> None:
        """Save the last step if it is intact, notify the daemon and end the session."""
        runner, state = self.runner, self.runner.state
        try:
            if not orderly:
                runner.run_reporter.failed(reason)
            with contextlib.suppress(BaftError):
                if runner.clock_windows.update_skipped():
                    runner.clock_windows.called_off(has_run=False)
                runner.check_gate()
                runner.on_demand.before_leave()
                is_unsaved = state.steps.current > max(state.steps.last_sealed, state.steps.resumed)
                if is_unsaved and reason == UNFINISHED_EXIT:
                    self.log.warning("last_step_not_saved", step=state.steps.current, why=reason, hint=_FINISH_HINT)
                runner.close_step()
                try:
                    sigterm.wait_if_signaled(self.session)
                    runner.on_demand.secure_later_step()
                finally:  # a signal handler may have raised
                    # Leave would let the daemon reuse slots that a stuck device copy may still write to.
                    if runner.snapshots.close() and runner.link.state is LinkState.UP:
                        message = Leave(token=state.token, rank=state.identity.rank, reason=reason, orderly=orderly)
                        runner.link.request(message, LEAVE_TIMEOUT)
        finally:
            hint = f" {_FINISH_HINT}" if reason in ("closed", UNFINISHED_EXIT) else ""
            unsealed = f"rank {state.identity.rank} left without a snapshot of it ({reason}).{hint}"
            is_lost = (orderly or reason == UNFINISHED_EXIT) and not self._is_left_to_daemon(reason)
            self._report_result(unsealed if state.steps.last_sealed < state.steps.current else "", sets_status=is_lost)
            self._end()

    def _end(self) -> None:
        runner = self.runner
        runner.state.phase = "over"
        runner.run_reporter.close(Phase.LEFT)
        self.windows.end()
        idle = runner.snapshots.close()
        self.handshake.close()
        if idle:
            self._release_layout()
        else:
            note = "its slots stay reserved until this process exits"
            self.log.warning("device_stuck", why="the device has not finished its copies", note=note)
            runner.layout.cancel()
            _retained.append(self.session)
        runner.link.close()
        if idle:
            runner.state.release()
        fork_hooks.unregister(self.session)

    def _release_layout(self) -> None:
        """Unmap the slots and free the copier's resources, waiting at most `exit_wait` for the device."""
        copier = self.rank_info.device
        if copier is None or not copier.in_use:
            self.runner.layout.close()
            return

        def release() -> None:
            self.runner.layout.close()
            copier.close()

        # CUDA waits for all streams before it unpins or frees memory, even for one that is behind a dead peer.
        thread = threading.Thread(target=release, name="baft-release", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # the interpreter is exiting, which releases everything
            _retained.append(self.session)
            return
        thread.join(self.session.exit_wait)
        if thread.is_alive():
            note = "the slots stay mapped until it has finished, or until this process exits"
            self.log.warning("device_stuck", why="the device is still busy", note=note)

    def abandon_in_child(self) -> None:
        """Release inherited resources, without contacting the daemon or taking any lock."""
        runner, state = self.runner, self.runner.state
        state.phase = "forked"
        writer = runner.layout.writer
        if writer is not None and writer.device is not None:
            _retained.append((self.session, writer.device, state.steps.snapshot, state.steps.standby))
        for part in (runner.snapshots, runner.link, runner.run_reporter, state, self.handshake, runner.layout):
            part.abandon_in_child()
