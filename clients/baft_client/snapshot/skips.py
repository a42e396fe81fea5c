"""Reporting of skipped snapshots. Each is counted and sent to the daemon, with one warning per kind."""

from __future__ import annotations

import time

from baft_client.connection.health import BACKPRESSURE
from baft_client.connection.session_state import SessionState
from baft_client.snapshot.shard_writer import Snapshot, Torn
from baft_client.source import Counters, Outcome, OutcomeKind
from baftd.errors import BaftError, Degraded, StateTreeError, TornSnapshot
from baftd.telemetry import get_logger
from baftd.wire.messages import Grant, Skip

__all__ = ["MUTATION_HINT", "SkipReporter"]

MUTATION_HINT = (
    "Make every change that belongs to a step (EMA update, weight clipping, row reset) before ckpt.step(): "
    "a resumed run does not repeat the code between ckpt.step() and the end of that iteration. "
    "Put a temporary change, such as evaluating with averaged weights, inside `with ckpt.paused():`."
)


class SkipReporter:
    """Records snapshot failures instead of raising them into the training loop."""

    def __init__(self, state: SessionState, counters: Counters, *, strict: bool) -> None:
        """Initialize the reporter. If `strict`, errors are kept for `raise_pending`."""
        self._state = state
        self._counters = counters
        self._strict = strict
        self._warned: set[str] = set()
        self.last_skip = (-1, "")
        """Step and reason of the latest skipped snapshot."""
        self.omitted_step = -1
        """The latest step that was skipped because the script's state was not, or no longer, that of a whole step."""
        self._outages = 0
        self._pending: BaftError | None = None
        self._log = get_logger("client").bind(job=state.identity.job, rank=state.identity.rank)

    def skip(
        self,
        step: int,
        kind: str,
        reason: str,
        error: type[BaftError] | BaftError | None = None,
        *,
        state_changed: bool = False,
        slot_owner: Snapshot | Grant | None = None,
        retryable: bool = False,
        notify: bool = True,
        expected: bool = False,
        warn: bool = True,
    ) -> Outcome:
        """Record that `step` has no snapshot, which aborts it for the whole job.

        Args:
            step: The skipped step.
            kind: One-word code under which the skip is counted.
            reason: Human-readable explanation.
            error: What a strict session raises at its next call. A class is instantiated with the reason.
            state_changed: The training state changed during the copy, so the snapshot is inconsistent.
            slot_owner: The snapshot in progress, or the slot grant taken for it if the copy has not started. The skip
                message names its slot, so that the daemon can release it.
            retryable: If True, the step can be retried until the state changes. `close_step` then notifies the daemon.
            notify: If False, the daemon infers the skip from this rank's next message.
            expected: The skip is part of normal training and does not count toward a stall.
            warn: If False, log at debug level only. A later skip of this kind still warns.
        """
        self.last_skip = (step, reason)
        if state_changed or (expected and kind in ("asked", "paused")):
            self.omitted_step = step
        if not expected:
            with self._state.changed:
                self._state.progress.record_skip(step, kind, reason, time.monotonic())
        counted = self._counters.skipped
        counted[kind] = counted.get(kind, 0) + 1
        if self._outages != self._state.outages:
            self._outages = self._state.outages
            self._warned.discard("no_daemon")  # warn once per outage
        # The automatic interval adapts to backpressure. If commits stop, the `unprotected` warning reports that.
        is_routine = kind in BACKPRESSURE and not self._state.fixed_interval
        if kind in self._warned or is_routine or not warn:
            self._log.debug("skipped", step=step, kind=kind, why=reason)
        else:
            self._warned.add(kind)
            self._log.warning(
                "skipped",
                step=step,
                kind=kind,
                why=reason,
                note="further skips of this kind are counted but not logged",
            )
        token = self._state.token
        if notify and token is not None and not self._state.fenced:
            message = Skip(
                token=token,
                rank=self._state.identity.rank,
                step=step,
                reason=f"{kind}: {reason}"[:4096],
                kind=kind,
                torn=state_changed,
                max_stride=self._state.boundaries.max_stride,
            )
            if slot_owner is not None:
                message.slot, message.generation = slot_owner.slot, slot_owner.generation
            if retryable:
                self._state.steps.deferred_skip = message
            else:
                self._state.steps.record_skip(step)
                self._state.outbox.post(message)
        if self._strict and error is not None and self._pending is None:
            identity = self._state.identity
            if isinstance(error, type):
                error = error(f"job {identity.job}, rank {identity.rank}, step {step}: no snapshot ({kind}): {reason}")
            self._pending = error
        return Outcome(OutcomeKind.SKIPPED, step, f"{kind}: {reason}", code=kind)

    def record_invalid_snapshot(self, snapshot: Snapshot, failure: Torn, *, fatal: bool = True) -> Outcome:
        """Record a snapshot that failed a mutation check or was copied too late.

        A strict session raises the error at its next call. `fatal=False` suppresses that for a failed mutation check.
        """
        step = snapshot.step
        if failure.check == "late":
            self.skip(step, "late", failure.detail, Degraded, slot_owner=snapshot)
            return Outcome(OutcomeKind.TORN, step, f"late: {failure.detail}", code="late")
        self._counters.torn += 1
        where = f" in tensor {failure.name!r}" if failure.name else ""
        reason = (
            f"{failure.check}: the state changed during the snapshot copy{where}: {failure.detail}. {MUTATION_HINT}"
        )
        self.skip(step, "torn", reason, TornSnapshot if fatal else None, state_changed=True, slot_owner=snapshot)
        return Outcome(OutcomeKind.TORN, step, reason, failure.name, code="torn")

    def withdraw_retryable_skip(self, step: int) -> None:
        """Withdraw the skip of `step` for a retry, unless it has already been reported."""
        if (skip := self._state.steps.retry(step)) is not None:
            kind = skip.kind
            self._pending = None
            self._counters.skipped[kind] -= 1
            if not self._counters.skipped[kind]:
                del self._counters.skipped[kind]

    def record_failure(self, step: int, error: Exception, slot_owner: Snapshot | Grant | None) -> Outcome:
        """Record an exception at a step boundary or staging barrier as a skipped snapshot."""
        if isinstance(error, StateTreeError):
            self._state.record_bad_state(error)
        if isinstance(error, BaftError):
            return self.skip(step, error.code, str(error), error, slot_owner=slot_owner)
        reason = f"{type(error).__name__}: {error}"
        if "error" not in self._warned:
            self._log.exception("session_failed", step=step)
        wrapped = BaftError(f"job {self._state.identity.job}, step {step}: no snapshot: {reason}")
        return self.skip(step, "error", reason, wrapped, slot_owner=slot_owner)

    def defer_error(self, error: BaftError) -> None:
        """Keep an error that did not cost a snapshot, for a strict session to raise at its next call."""
        if self._strict and self._pending is None:
            self._pending = error

    def raise_pending(self) -> None:
        """Raise the deferred error of a strict session, if any."""
        error, self._pending = self._pending, None
        if error is not None:
            raise error
