"""What a session does under `baftd check`, which has every step sealed at its boundary and reported."""

from __future__ import annotations

from dataclasses import dataclass, replace

from baft_client._step import Omit, StepRunner
from baft_client.process.check_probe import CheckProbe
from baft_client.saving import StepSaver
from baft_client.snapshot.records import Capture, Snapshot
from baft_client.snapshot.registrar import RankDescription
from baft_client.snapshot.standby import Standby
from baft_client.source import Outcome
from baftd.errors import Degraded
from baftd.telemetry import Logger

__all__ = ["CheckedRunner"]


@dataclass(eq=False)
class CheckedRunner(StepRunner):
    """Takes the place of a session's `StepRunner`, and reports its snapshots to `probe`."""

    probe: CheckProbe
    rank_info: RankDescription
    saver: StepSaver
    log: Logger
    _sealed_early: Snapshot | None = None
    """The last snapshot, until the point at which a run without the check would have sealed it."""
    _torn_in_a_row: int = 0

    def boundary(self, capture: Capture, force: bool, gathered: float) -> Outcome:
        self._test_barrier()
        return super().boundary(capture, force, gathered)

    def pass_by(self, step: int, standby: Standby | None, error: str) -> None:
        self._test_barrier()
        super().pass_by(step, standby, error)

    def fence(self, updates: int | None) -> Outcome:
        self._test_barrier()
        return super().fence(updates)

    def _advance(self, step: int, decision: Capture | Omit, force: bool = False, gathered: float = 0.0) -> Outcome:
        """Force a snapshot of the checked job, seal it at once, and report its contents and its commit."""
        if not (isinstance(decision, Capture) and self.state.is_active and self.probe.claim()):
            outcome = super()._advance(step, decision, force, gathered)
            self._report_failure(step)
            return outcome
        outcome = super()._advance(step, decision, True, gathered)
        deadline = self.clock() + self.probe.timeout / 2
        while outcome.code in ("no_slot", "not_divided") and self.clock() < deadline:
            self.state.wait_for_change(0.05)
            self.skips.withdraw_retryable_skip(step)
            outcome = super()._advance(step, decision, True)
        snapshot = self.state.steps.snapshot
        self.fence(decision.updates)
        self.snapshots.wait_for_copies()
        if snapshot is not None and self.state.steps.last_sealed == snapshot.step:
            self._report(snapshot)
        else:
            self._report_failure(step)
        self.await_commit()
        return outcome

    def _report_failure(self, step: int) -> None:
        """Report why this rank has no snapshot of `step`, unless that is normal."""
        if (failure := self.state.progress.failure) is not None and failure[0] == step:
            self.probe.failed(*failure, is_refused=False)

    def _report(self, snapshot: Snapshot) -> None:
        """Report the contents of a sealed snapshot."""
        assert self.layout.writer is not None
        contents = self.layout.writer.contents(snapshot.slot, snapshot.header.small_length)
        self.probe.sealed(snapshot.step, *contents, self.rank_info.run_specific)
        self._sealed_early = replace(snapshot, audited=None) if self.rank_info.fences_updates else None

    def _test_barrier(self) -> None:
        """Test whether the snapshot that was sealed at its boundary would have survived until here."""
        if self._sealed_early is None or (writer := self.layout.writer) is None:
            return
        snapshot, self._sealed_early = self._sealed_early, None
        torn = writer.find_mutation(snapshot, None)
        self._torn_in_a_row = 0 if torn is None else self._torn_in_a_row + 1
        if torn is not None and self._torn_in_a_row == 2:
            note = (
                f"{torn.name or 'The state'} changes after `ckpt.step()` and before an attached optimizer's step. "
                "Outside this check, snapshots are copied during that time, so they are dropped and a restart loses "
                "those steps. Call `ckpt.fence()` before the change, and `ckpt.step()` after it."
            )
            self.log.warning("unfenced_update", step=snapshot.step, note=note)

    def await_commit(self) -> None:
        """Wait until the last snapshot is committed or aborted. The run may end here."""
        step, self.probe.pending_step = self.probe.pending_step, None
        if step is None:
            return
        try:
            self.saver.save(step, durable=False, timeout=self.probe.timeout, pin=None)
        except Degraded as error:  # if another rank has skipped the step, that rank reports why
            self.log.info("not_checked", step=step, why=str(error))
            if self.state.refusal[0] == step:
                self.probe.failed(*self.state.refusal, is_refused=True)
        else:
            self.probe.committed(step)
