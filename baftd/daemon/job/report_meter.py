"""Measure this node's part in a job's recent commits, from which status tells who holds them back. No I/O.

A step is committed when the last node reports it. That node waits the least for the commit, so no clocks are compared.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from statistics import median

from baftd.checkpoint.model.ids import CheckpointId
from baftd.wire.messages.job_reports import CommitTimes

RECENT_STEPS = 32
MIN_COMMITS = 8
"""The commits that it takes to tell a late node from one that was late once."""


class ReportMeter:
    """Follows the newest attempt of one job."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._epoch = 0
        self._decided = 0
        """The newest step that was committed or aborted."""
        self._reported: dict[int, int] = {}
        """The newest step of each rank."""
        self._open: dict[int, float] = {}
        """When each undecided step was last reported."""
        self._waits: deque[float] = deque(maxlen=RECENT_STEPS)
        self._outcomes: deque[str] = deque(maxlen=RECENT_STEPS)
        """For each decided step, why this node has aborted it, or ""."""

    def on_report(self, rank: int, checkpoint: CheckpointId) -> None:
        """Record that a rank's shard is verified."""
        if not self._enter(checkpoint.epoch):
            return
        self._reported[rank] = max(checkpoint.step, self._reported.get(rank, 0))
        is_new = checkpoint.step > self._decided and len(self._open) < RECENT_STEPS
        if is_new or checkpoint.step in self._open:
            self._open[checkpoint.step] = self._clock()

    def on_commit(self, checkpoint: CheckpointId) -> None:
        """Record a commit to memory."""
        if not self._enter(checkpoint.epoch):
            return
        if checkpoint.step in self._open:
            self._waits.append(self._clock() - self._open[checkpoint.step])
            self._outcomes.append("")
        self._open = {step: at for step, at in self._open.items() if step > checkpoint.step}
        self._decided = max(self._decided, checkpoint.step)

    def on_abort(self, checkpoint: CheckpointId, own_reason: str) -> None:
        """Record an aborted step. `own_reason` is empty if a rank of another node has caused that."""
        if self._enter(checkpoint.epoch):
            self._open.pop(checkpoint.step, None)
            self._outcomes.append(own_reason)
            self._decided = max(self._decided, checkpoint.step)

    def describe(self, epoch: int, ranks: Iterable[int]) -> CommitTimes:
        """Describe the node's ranks in an attempt."""
        self._enter(epoch)
        reasons = [reason for reason in self._outcomes if reason]
        oldest = min(self._open, default=0)
        return CommitTimes(
            wait=median(self._waits) if len(self._waits) >= MIN_COMMITS else None,
            decided=len(self._outcomes),
            aborted=len(reasons),
            reason=reasons[-1][:500] if reasons else "",
            reported_step=min((self._reported.get(rank, 0) for rank in ranks), default=0),
            open_step=oldest,
            open_seconds=self._clock() - self._open[oldest] if self._open else 0.0,
        )

    def _enter(self, epoch: int) -> bool:
        """Forget the attempts before `epoch`, and return whether that is the newest."""
        if epoch > self._epoch:
            self._epoch = epoch
            self._decided = 0
            for recent in (self._reported, self._open, self._waits, self._outcomes):
                recent.clear()
        return epoch == self._epoch
