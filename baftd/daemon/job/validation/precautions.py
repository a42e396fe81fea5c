"""Decide when the step before a run of overflows is written to the durable tier, ahead of any verdict. Does no I/O.

Replication waits until that step is durable. A verdict takes 25 overflows or more, and the loss of several nodes in
that time would take the job back to its last periodic write. Healthy jobs skip one or two updates now and then, which
costs no write. Those with longer runs pay for few of them, since every write doubles the length that the next one
needs, for a while.
"""

from __future__ import annotations

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.view import JobView

MIN_OVERFLOWS = 3
"""Overflows in a row after which the step before them is written. A scaler with hysteresis often has two."""
BACKOFF_SECONDS = 600.0
"""How long a write makes the next one less likely."""


class Precautions:
    """The precautionary writes that this node has requested for one job."""

    def __init__(self) -> None:
        self._requested_at: dict[CheckpointId, float] = {}
        self._last_request: tuple[CheckpointId, str, int] | None = None

    def is_due(self, good: CheckpointId, overflows: int, now: float) -> bool:
        """Return True if a run of `overflows` is long enough to write `good`, the checkpoint before it."""
        recent = [other for other, at in self._requested_at.items() if other != good and now - at < BACKOFF_SECONDS]
        return overflows >= MIN_OVERFLOWS << len(recent)

    def is_requested(self, good: CheckpointId, view: JobView) -> bool:
        """Return True if the coordinator of `view` has got the request. A new store or attempt forgets it."""
        return self._last_request == _request_key(good, view)

    def on_requested(self, good: CheckpointId, view: JobView, now: float) -> None:
        """Record that the coordinator of `view` has accepted the request."""
        self._last_request = _request_key(good, view)
        self._requested_at = {other: at for other, at in self._requested_at.items() if now - at < BACKOFF_SECONDS}
        self._requested_at[good] = now


def _request_key(good: CheckpointId, view: JobView) -> tuple[CheckpointId, str, int]:
    return good, view.store, view.lineage[0].token.epoch
