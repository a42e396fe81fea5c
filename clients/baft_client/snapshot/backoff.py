"""Steps at which all ranks find a slot, where steps are shorter than a daemon needs to grant the next one.

A step is worth something only if every rank takes it. A rank that gets its slots late takes one step in a few, others
take other ones, and the more ranks there are the rarer is a step that all have: of many ranks none ever. So a rank that
misses slots while nothing is committed takes every second step only, then every fourth, and so on. These numbers divide
one another: what the slowest rank takes all take, and by then all have a slot. Of the others the daemon is told
nothing: a word for each would be what keeps it late, for ever. Pure: told the time.
"""

from __future__ import annotations

__all__ = ["LONGEST", "Meeting"]

LONGEST = 1.0
"""Seconds from one step that is taken to the next, at most: a longer wait for a slot has other reasons."""
MISSES = 3
"""Steps without a slot, and nothing committed since, after which fewer are taken."""
CALM = 4
"""Commits without a miss after which more are taken again."""


class Meeting:
    """Of one rank. Steps are counted among those that the job's cadence takes."""

    def __init__(self, ranks: int) -> None:
        """`ranks`: of the job. One that is alone meets nobody: it takes every step for which it finds a slot."""
        self._alone = ranks == 1
        self.every = 1
        """One step in so many is taken: a power of two."""
        self._missed = self._commits = self._committed = 0
        self._last: float | None = None
        self._pace = 0.0

    def takes(self, number: int, committed: int, now: float) -> bool:
        """Whether to take the step, the `number`-th of the cadence.

        committed: the newest step known to be committed. now: monotonic seconds."""
        if self._last is not None:
            gap = now - self._last
            self._pace = self._pace + (gap - self._pace) / 8 if self._pace else gap
        self._last = now
        if self.every > 1 and self.every * self._pace > 2 * LONGEST:  # the cadence takes fewer steps than before
            self.every //= 2
        if committed != self._committed:
            self._committed, self._missed, self._commits = committed, 0, self._commits + 1
            if self._commits >= CALM and self.every > 1:
                self.every, self._commits = self.every // 2, 0
        return number % self.every == 0

    def missed(self) -> None:
        """The step was to be taken, and there was no slot for it."""
        self._commits, self._missed = 0, self._missed + 1
        if self._missed >= MISSES and not self._alone and 2 * self.every * self._pace <= LONGEST:
            self.every, self._missed = 2 * self.every, 0
