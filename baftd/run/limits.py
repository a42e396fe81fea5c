"""For how long a job may go without a step before `baftd run` ends its attempt. This module has no I/O."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf

from baftd.supervision.liveness import LONG_WORK
from baftd.supervision.model.incident import History

MIN_LIMIT = 120.0
GAP_FACTOR, SAVE_FACTOR, START_FACTOR = 5.0, 3.0, 2.0
"""The multiples of the longest gap between steps, of that between saves, and of the slowest start that are allowed."""


@dataclass(frozen=True)
class Limits:
    """The timeouts that the user has set, with `inf` for "off". An unattended run learns those that are None.

    A timeout that is set counts from the last step. A learned one counts from the last visible progress.
    """

    hang_timeout: float | None = None
    start_timeout: float | None = None
    unattended: bool = False
    history: History = field(default_factory=History)
    is_uncached: bool = False
    """Whether the attempt runs without the configured compile cache."""

    @property
    def may_compile(self) -> bool:
        """Whether this start may have to compile what the earlier ones found in a cache."""
        return self.history.expects_compilation or (self.is_uncached and not self.history.has_uncached_start)

    @property
    def is_first_start(self) -> bool:
        """Whether nothing tells how long a start takes. Its limit then counts only while no rank moves."""
        return self.start_timeout is None and not self.history.slowest_start

    def is_learned(self, *, has_started: bool) -> bool:
        """Return whether the user has left the limit for this phase to baftd."""
        return (self.hang_timeout if has_started else self.start_timeout) is None

    def step(self, gap: float, *, is_tolerated: bool = False) -> float:
        """Return the limit between two steps, given the longest gap so far."""
        if self.hang_timeout is not None or not self.unattended:
            return self.hang_timeout or inf
        return max(LONG_WORK if is_tolerated else MIN_LIMIT, GAP_FACTOR * gap)

    def start(self, *, is_attached: bool, is_tolerated: bool = False) -> float:
        """Return the limit from the start of the command to a job's first step."""
        if self.start_timeout is not None or not self.unattended:
            return self.start_timeout or inf
        usual = START_FACTOR * self.history.slowest_start or (LONG_WORK if is_attached else inf)
        limit = max(self.hang_timeout or MIN_LIMIT, usual) * 2.0**self.history.expired_starts
        return max(limit, LONG_WORK) if is_tolerated or self.may_compile else limit
