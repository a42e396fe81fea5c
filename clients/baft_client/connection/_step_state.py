"""Whether a rank's latest step has a snapshot, can still get one, or is lost. No I/O.

    OPEN ---------------> COPYING --> PENDING --> SEALED
      |  \\                ^  |          |
      |   STAGED ---------+  |          |
      |   RETRYABLE ------+  v          |
      +----------------> SKIPPED <------+

`baft_client._step` drives these transitions. STAGED and RETRYABLE end when the training state is about to change.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Generic, TypeVar

from baftd.wire.messages import Skip

__all__ = ["StepPhase", "StepState"]

SnapshotT = TypeVar("SnapshotT")
StandbyT = TypeVar("StandbyT")


class StepPhase(Enum):
    """The phase of one step on one rank."""

    OPEN = auto()
    """No snapshot was started. One can be forced while the training state is unchanged."""
    STAGED = auto()
    """Any thread can promote its standby snapshot."""
    COPYING = auto()
    PENDING = auto()
    """Past the staging barrier, and waiting for a device's copy."""
    SEALED = auto()
    RETRYABLE = auto()
    """A snapshot was due but not started. The daemon has not been notified, so one can still be forced."""
    SKIPPED = auto()
    """Reported as skipped, which aborts it on all ranks."""


class StepState(Generic[SnapshotT, StandbyT]):
    """The state of one rank's steps.

    `SessionState.changed` guards `entered`, `forced` and `missed`, which the I/O thread needs for a new schedule. The
    controller's lock guards `snapshot` and `standby`, which any thread may seal or promote.
    """

    def __init__(self) -> None:
        self.resumed = 0
        self.initial = 0
        """The step of the state that the script has loaded itself, if that is later than `resumed`. Otherwise 0."""
        self.current = 0
        """The step of the latest boundary, or the one at which the run began."""
        self.entered = 0
        """The step of the latest boundary under the current fencing token, or 0."""
        self.forced = 0
        """The newest step whose snapshot does not depend on the schedule."""
        self.missed = 0
        """`entered`, if a schedule that includes it arrived after its boundary. Otherwise 0."""
        self.deferred_skip: Skip | None = None
        """The message for a due step that had no slot or no daemon."""
        self.pausing = False
        """Whether the barrier is that of `paused()`, which restores the training state afterward."""
        self.standby: StandbyT | None = None
        """The standby snapshot that can be promoted now."""
        self.snapshot: SnapshotT | None = None
        """The snapshot that is being copied, until its staging barrier."""
        self.last_started = -1
        """Step of the newest snapshot that was started and not dropped."""
        self.last_sealed = 0
        self.last_skipped = -1
        """The newest step that was reported as skipped. It and all earlier steps can no longer be saved."""

    def phase(self, step: int) -> StepPhase:
        """Return the phase of `step`, which must be the latest one."""
        if self.last_started == step:
            if self.snapshot is not None:
                return StepPhase.COPYING
            return StepPhase.SEALED if self.last_sealed == step else StepPhase.PENDING
        if self.last_skipped >= step:
            return StepPhase.SKIPPED
        if self.standby is not None:
            return StepPhase.STAGED
        is_deferred = self.deferred_skip is not None and self.deferred_skip.step == step
        return StepPhase.RETRYABLE if is_deferred or 0 < self.missed == step else StepPhase.OPEN

    def enter(self, step: int, *, force: bool) -> int:
        """Record the boundary of `step`. Return a missed step that is lost now, or 0."""
        missed, self.missed, self.entered = self.missed, 0, step
        if force:
            self.forced = step
        return 0 if force and missed == step else missed

    def record_promotion(self, step: int) -> None:
        """Record that `step` has a snapshot, so that a late schedule that includes it does not abort it."""
        self.forced = step
        if self.missed == step:
            self.missed = 0

    def record_skip(self, step: int) -> None:
        """Record that the daemon is being notified that `step` was skipped."""
        self.last_skipped = max(self.last_skipped, step)

    def retry(self, step: int) -> Skip | None:
        """Remove and return the deferred skip of `step`, if there is one."""
        skip = self.deferred_skip
        if skip is None or skip.step != step:
            return None
        self.deferred_skip = None
        return skip

    def close_step(self, keep: int | None = None) -> tuple[Skip | None, int]:
        """Abort a RETRYABLE step other than `keep`, unless `pausing`. Withdraw the standby snapshot first.

        Returns:
            What to report: the deferred skip or None, and the missed step or 0.
        """
        if self.pausing:
            return None, 0
        skip, missed = self.deferred_skip, 0
        if skip is not None and skip.step != keep:
            self.deferred_skip = None
            self.record_skip(skip.step)
        else:
            skip = None
        if self.missed != keep:
            missed, self.missed = self.missed, 0
        return skip, missed
