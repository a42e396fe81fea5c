"""Tell apart the two kinds of hand-written epoch loop when a job resumes at an epoch's last batch.

A loader saved at that point yields an empty pass. A loop that saves its epoch needs that pass. A loop that computes
`ckpt.resume() // len(loader)` has already advanced, and would lose a whole epoch to it. Both make the same calls on the
loader, so the division is the only observable difference.

The inference is deprecated in favor of `ckpt.batches()`. It stays for scripts that were written against it.
"""

from __future__ import annotations

from typing import Any

__all__ = ["ResumeStep"]


class ResumeStep(int):
    """A step count that records how the script divides it. Used only when resuming at an epoch's last batch."""

    def __init__(self, value: int) -> None:
        self._divisors: set[int] = set()
        self._moduli: set[int] = set()

    def __floordiv__(self, other: int) -> int:
        if isinstance(other, int):
            self._divisors.add(other)
        return int(self) // other

    def __mod__(self, other: int) -> int:
        if isinstance(other, int):
            self._moduli.add(other)
        return int(self) % other

    def __reduce__(self) -> tuple[Any, ...]:
        return int, (int(self),)

    def advanced_epoch(self, steps_per_epoch: set[int]) -> bool:
        """Return True if the script derived its epoch from this step and did not inspect the remainder."""
        return any(n and int(self) % n == 0 for n in (self._divisors - self._moduli) & steps_per_epoch)
