"""Reporting of each finished snapshot to the counters, the audit policy and the daemon."""

from __future__ import annotations

from collections.abc import Callable

from baft_client.connection.session_state import SessionState
from baft_client.snapshot.audit import AuditPolicy
from baft_client.snapshot.pending import Result
from baft_client.snapshot.records import Snapshot, Torn
from baft_client.snapshot.registration import RegisteredLayout
from baft_client.snapshot.skips import MUTATION_HINT, SkipReporter
from baft_client.source import Counters, Outcome, OutcomeKind
from baftd.telemetry import get_logger
from baftd.wire.messages import Seal

__all__ = ["ResultReporter"]


class ResultReporter:
    """Records whether each snapshot was sealed or dropped."""

    def __init__(
        self,
        *,
        layout: RegisteredLayout,
        state: SessionState,
        skips: SkipReporter,
        counters: Counters,
        audit: AuditPolicy,
        clock: Callable[[], float],
    ) -> None:
        self.barrier_blocks = False
        """Whether the host must wait for the device's copy at the staging barrier."""
        self._layout = layout
        self._state = state
        self._skips = skips
        self._counters = counters
        self._audit = audit
        self._clock = clock
        self._log = get_logger("client").bind(job=state.identity.job, rank=state.identity.rank)

    def report_pending(self, snapshot: Snapshot, result: Result) -> None:
        """Report the result of a pending snapshot, from any thread."""
        if isinstance(result, Torn) and result.check != "frozen" and not self.barrier_blocks:
            self.barrier_blocks = True
            self._log.warning(
                "blocking_barrier", step=snapshot.step, tensor=result.name,
                why="a tensor changed on the device during its copy, possibly in an update on another stream",
                note="the host now waits for the copy before each update",
            )  # fmt: skip
        self.report(snapshot, result)

    def report(self, snapshot: Snapshot, result: Result) -> None:
        """Count a snapshot's result and notify the daemon."""
        if not isinstance(result, Exception):
            self._record_checks(snapshot, result if isinstance(result, Torn) else None)
        if isinstance(result, Torn | Exception):
            if self._state.steps.last_started == snapshot.step:
                self._state.steps.last_started = -1
            if isinstance(result, Exception):
                snapshot.outcome = self._skips.record_failure(snapshot.step, result, snapshot)
            elif result.check == "frozen":  # the script is correct, so this is never fatal
                snapshot.outcome = self._skips.skip(
                    snapshot.step, "frozen_changed", result.detail, slot_owner=snapshot, warn=False
                )
            else:  # An audit that the user did not ask for must not stop a script whose snapshot was correct.
                fatal = not (result.intact and self._audit.automatic)
                snapshot.outcome = self._skips.record_invalid_snapshot(snapshot, result, fatal=fatal)
            return
        writer, token, stall = self._layout.writer, self._state.token, snapshot.stall_seconds
        assert writer is not None
        assert token is not None
        self._state.steps.last_sealed = snapshot.step
        self._counters.sealed += 1
        self._counters.bytes_copied += writer.nbytes - snapshot.bytes_unchanged
        self._counters.bytes_unchanged += snapshot.bytes_unchanged
        self._counters.last_held_ms = stall * 1e3
        self._layout.publish(held_ns=int(stall * 1e9), held_total_ns=int(self._counters.held_seconds * 1e9))
        self._state.outbox.post(
            Seal(
                token=token,
                rank=self._state.identity.rank,
                step=snapshot.step,
                updates=snapshot.updates,
                slot=snapshot.slot,
                generation=snapshot.generation,
                image_length=snapshot.header.image_length,
                small_length=snapshot.header.small_length,
                digests=result.digests,
                held_ms=stall * 1e3,
                copy_ms=(self._clock() - snapshot.began) * 1e3,
                busy=result.busy,
                overflows=self._state.overflows.report,
            )
        )
        snapshot.outcome = Outcome(OutcomeKind.SEALED, snapshot.step)

    def _record_checks(self, snapshot: Snapshot, torn: Torn | None) -> None:
        was_blocking = self._audit.blocking
        self._audit.record_checks(torn)
        if snapshot.audited is not None:
            self._counters.audits += 1
            mutated = torn is not None and torn.check == "audit"
            self._audit.record_audit(snapshot.audit_seconds, passed=torn is None, mutated=mutated)
            if torn is None:
                self._audit.gate.record_pass(snapshot.overlap)
        if torn is not None and torn.check == "frozen":
            self._state.policy.note_warning("frozen_tensor_changed")
        if torn is not None and self._audit.blocking and not was_blocking:
            self._state.policy.note_warning("untracked_write")
            self._log.warning(
                "untracked_write", step=snapshot.step, tensor=torn.name,
                why="the script writes to the tensor after ckpt.step(), in a way that no version counter shows",
                note="step() now blocks until each snapshot is copied", hint=MUTATION_HINT,
            )  # fmt: skip
