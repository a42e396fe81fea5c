"""Ranges of steps whose checkpoints hold tensors that turned NaN or infinite, or may hold another rank's."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from baftd.checkpoint.model.ids import CheckpointId

__all__ = ["DIVERGED", "Divergence", "merge_divergences"]

DIVERGED = "diverged"
"""Tag kind. It keeps a checkpoint marked when the job's history is lost. `detail` is "<rank> <tensor>"."""
MAX_DIVERGENCES = 64
"""Ranges remembered per epoch."""
_REPLICAS = "baft.replicas:"
"""Precedes the tensor in a mark about replicas. No tensor has such a name, and earlier releases honor the mark too."""


@dataclass(frozen=True)
class Divergence:
    """Steps `[start, stop)` of one epoch. `stop` is None until `rank` saves finite values again."""

    start: int
    stop: int | None
    rank: int
    """The rank on which it was detected."""
    tensor: str
    """The first non-finite tensor found. See also `of_replicas`."""
    last_finite: CheckpointId | None = None
    """The newest finite checkpoint in memory at that time. Nodes keep it while the newest commit is in the range."""

    @staticmethod
    def of_replicas(start: int, stop: int, rank: int, tensor: str) -> Divergence:
        """Mark deduplicated steps that were only sampled before the replicas of `tensor` differed at step `stop`."""
        return Divergence(start, stop, rank, _REPLICAS + tensor)

    def covers(self, step: int) -> bool:
        """Return True if the checkpoint of `step` is marked."""
        return self.start <= step and (self.stop is None or step < self.stop)

    def __str__(self) -> str:
        if self.tensor.startswith(_REPLICAS):
            return (
                f"{self.tensor.removeprefix(_REPLICAS)!r} was saved once for several ranks, and may already have "
                "differed between them (`baftd restore --step` selects it anyway)"
            )
        return f"{self.tensor!r} on rank {self.rank} is non-finite (NaN or infinity) from step {self.start}"


def merge_divergences(divergences: Iterable[Divergence]) -> tuple[Divergence, ...]:
    """Combine reports. Of those with the same start the first wins, unless a later one closes the range."""
    merged: dict[int, Divergence] = {}
    for divergence in divergences:
        if merged.setdefault(divergence.start, divergence).stop is None and divergence.stop is not None:
            merged[divergence.start] = divergence
    return tuple(merged[start] for start in sorted(merged)[-MAX_DIVERGENCES:])
