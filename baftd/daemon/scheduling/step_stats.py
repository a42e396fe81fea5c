"""Snapshot statistics and failures that a job's trainers report, for `baftd status` and the log."""

from __future__ import annotations

import re
import time
from collections import deque
from dataclasses import dataclass, field

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.errors import BaftError, NothingRestorable

__all__ = ["StepStats"]


@dataclass
class StepStats:
    """Statistics of one job on one node."""

    stall_ms: deque[float] = field(default_factory=lambda: deque(maxlen=64))
    last_skip: str = ""
    skip_reasons: dict[int, str] = field(default_factory=dict)
    first_sealed_at: dict[CheckpointId, int] = field(default_factory=dict)
    """Uncommitted step -> time of its first seal on this node, in CLOCK_MONOTONIC nanoseconds."""
    failed_attempt: tuple[FencingToken | None, BaftError] | None = None
    """The job's token when an attempt last failed to start, and the error. Cleared by the next commit."""

    def unrestorable(self, token: FencingToken | None) -> str:
        """Return the last attempt's error if it found nothing to restore and `token` is still the job's."""
        if self.failed_attempt is None or self.failed_attempt[0] != token:
            return ""
        error = self.failed_attempt[1]
        return error.message if isinstance(error, NothingRestorable) else ""

    def record_seal(self, step: CheckpointId) -> None:
        """Record that a rank sealed its snapshot of `step`."""
        if step not in self.first_sealed_at:
            self.first_sealed_at[step] = time.monotonic_ns()
            for old in sorted(self.first_sealed_at)[:-64]:
                del self.first_sealed_at[old]

    def record_commit(self, step: CheckpointId) -> int | None:
        """Record the commit of `step` and return the time of its first seal, if known."""
        self.failed_attempt = None
        began = self.first_sealed_at.get(step)
        self.first_sealed_at = {later: when for later, when in self.first_sealed_at.items() if later > step}
        return began

    def record_skip(self, rank: int, step: int, reason: str) -> bool:
        """Record a skipped snapshot. Return True if the rank's previous skip had the same reason."""
        self.last_skip = f"rank {rank}, step {step}: {reason}"
        kind = re.sub(r"[0-9]+", "#", reason)
        repeated = self.skip_reasons.get(rank) == kind
        self.skip_reasons[rank] = kind
        return repeated
