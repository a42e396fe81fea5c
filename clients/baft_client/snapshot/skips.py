"""Boundaries without a snapshot: each is counted and told to the daemon, each kind is warned of once."""

from __future__ import annotations

import time
from collections.abc import Callable

from baft_client.connection.state import Standing
from baft_client.snapshot.shard_writer import Snapshot, Torn
from baft_client.source import Counters, Outcome, OutcomeKind
from baftd.errors import BaftError, Degraded, TornSnapshot
from baftd.telemetry import get_logger
from baftd.wire.messages import Grant, Skip

__all__ = ["MUTATION_HINT", "Skips"]

MUTATION_HINT = (
    "Make every change that belongs to a step (EMA update, weight clipping, row reset) before ckpt.step(): "
    "a resumed run does not repeat the code between ckpt.step() and the end of that iteration."
)


class Skips:
    """What a session does instead of raising into the training loop."""

    def __init__(self, standing: Standing, counters: Counters, *, strict: bool, post: Callable[[Skip], None]) -> None:
        """`strict`: keep the error for `raise_pending`; `post` sends to the daemon."""
        self._standing = standing
        self._counters = counters
        self._strict = strict
        self._post = post
        self._warned: set[str] = set()
        self.last_skip = (-1, "")
        """Step and reason of the latest skipped snapshot."""
        self._outages = 0
        self._pending: BaftError | None = None
        self._open: tuple[Skip, str] | None = None
        self._log = get_logger("client").bind(job=standing.identity.job, rank=standing.identity.rank)

    def skip(
        self,
        step: int,
        kind: str,
        reason: str,
        error: type[BaftError] | BaftError | None = None,
        *,
        torn: bool = False,
        begun: Snapshot | Grant | None = None,
        final: bool = True,
        told: bool = True,
        expected: bool = False,
    ) -> Outcome:
        """There is no snapshot of `step`.

        Args:
            step: the boundary; the step is dead for the whole job.
            kind: one word, counted.
            reason: a sentence for people.
            error: what a strict session raises at its next call; a class is made into an error from the reason.
            torn: the state changed under the copy.
            begun: the snapshot that was in progress, or the grant that was used up for it.
            final: False where the step may still be taken before the state changes: the daemon is told by `close_open`.
            told: False: the daemon learns of it from what this rank says next.
            expected: the skip is part of normal training and does not count towards a stall.
        """
        self.last_skip = (step, reason)
        if not expected:
            with self._standing.changed:
                self._standing.progress.record_skip(step, kind, reason, time.monotonic())
        counted = self._counters.skipped
        counted[kind] = counted.get(kind, 0) + 1
        if self._outages != self._standing.outages:
            self._outages = self._standing.outages
            self._warned.discard("no_daemon")  # every outage is told of, once
        if kind in self._warned:
            self._log.debug("skipped", step=step, kind=kind, why=reason)
        else:
            self._warned.add(kind)
            self._log.warning("skipped", step=step, kind=kind, why=reason, note="more of this kind are only counted")
        token = self._standing.token
        if told and token is not None and not self._standing.fenced:
            message = Skip(
                token=token, rank=self._standing.identity.rank, step=step, reason=f"{kind}: {reason}"[:4096], torn=torn
            )
            if begun is not None:
                message.slot, message.generation = begun.slot, begun.generation
            if final:
                self._say(message)
            else:
                self._open = (message, kind)
        if self._strict and error is not None and self._pending is None:
            me = self._standing.identity
            if isinstance(error, type):
                error = error(f"job {me.job}, rank {me.rank}, step {step}: no snapshot ({kind}): {reason}")
            self._pending = error
        return Outcome(OutcomeKind.SKIPPED, step, f"{kind}: {reason}", code=kind)

    def torn(self, snapshot: Snapshot, torn: Torn, *, fatal: bool = True) -> Outcome:
        """Report a snapshot that failed a mutation check or was copied too late. `fatal`: raise it under strict."""
        step = snapshot.step
        if torn.witness == "late":
            self.skip(step, "late", torn.detail, Degraded, begun=snapshot)
            return Outcome(OutcomeKind.TORN, step, f"late: {torn.detail}", code="late")
        self._counters.torn += 1
        where = f" in tensor {torn.name!r}" if torn.name else ""
        reason = f"{torn.witness}: the state changed between boundary and fence{where}: {torn.detail}. {MUTATION_HINT}"
        self.skip(step, "torn", reason, TornSnapshot if fatal else None, torn=True, begun=snapshot)
        return Outcome(OutcomeKind.TORN, step, reason, torn.name, code="torn")

    def close_open(self) -> None:
        """The state is about to change: a step that could still have been taken is dead now."""
        if self._open is not None:
            message, self._open = self._open[0], None
            self._say(message)

    def _say(self, message: Skip) -> None:
        self._standing.gone = max(self._standing.gone, message.step)
        self._post(message)

    def reopen(self, step: int) -> None:
        """`step` is tried once more: forget that it was skipped, if that is still open."""
        if self._open is not None and self._open[0].step == step:
            kind, self._open = self._open[1], None
            self._pending = None
            self._counters.skipped[kind] -= 1
            if not self._counters.skipped[kind]:
                del self._counters.skipped[kind]

    def failed(self, step: int, error: Exception, begun: Snapshot | Grant | None) -> Outcome:
        """A part of a boundary or a fence raised."""
        if isinstance(error, BaftError):
            return self.skip(step, error.code, str(error), error, begun=begun)
        reason = f"{type(error).__name__}: {error}"
        if "error" not in self._warned:
            self._log.exception("session_failed", step=step)
        wrapped = BaftError(f"job {self._standing.identity.job}, step {step}: no snapshot: {reason}")
        return self.skip(step, "error", reason, wrapped, begun=begun)

    def refused(self, error: BaftError) -> None:
        """Something failed that costs no snapshot yet: a strict session raises it at its next call."""
        if self._strict and self._pending is None:
            self._pending = error

    def raise_pending(self) -> None:
        """Raise what a strict session skipped over."""
        error, self._pending = self._pending, None
        if error is not None:
            raise error
