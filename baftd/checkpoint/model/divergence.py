"""Ranges of steps whose checkpoints hold tensors that turned NaN or infinite."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from baftd.checkpoint.model.ids import CheckpointId

__all__ = ["DIVERGED", "Divergence", "merge_divergences"]

DIVERGED = "diverged"
"""Tag kind. It keeps a checkpoint marked when the job's history is lost. `detail` is "<rank> <tensor>"."""
MAX_DIVERGENCES = 64
"""Ranges remembered per epoch."""


@dataclass(frozen=True)
class Divergence:
    """Steps `[start, stop)` of one epoch. `stop` is None until `rank` saves finite values again."""

    start: int
    stop: int | None
    rank: int
    """The rank on which it was detected."""
    tensor: str
    """The first non-finite tensor found."""
    last_finite: CheckpointId | None = None
    """The newest finite checkpoint in memory at that time. Nodes keep it while the newest commit is in the range."""

    def covers(self, step: int) -> bool:
        """Return True if the checkpoint of `step` is marked."""
        return self.start <= step and (self.stop is None or step < self.stop)

    def __str__(self) -> str:
        return f"{self.tensor!r} on rank {self.rank} is non-finite (NaN or infinity) from step {self.start}"


def merge_divergences(divergences: Iterable[Divergence]) -> tuple[Divergence, ...]:
    """Combine reports. Of those with the same start the first wins, unless a later one closes the range."""
    merged: dict[int, Divergence] = {}
    for divergence in divergences:
        if merged.setdefault(divergence.start, divergence).stop is None and divergence.stop is not None:
            merged[divergence.start] = divergence
    return tuple(merged[start] for start in sorted(merged)[-MAX_DIVERGENCES:])
