"""The account of a job under `baftd run`: why each attempt and run has ended, what was done, and what it has cost.

It is part of the roster in Redis, so a new field needs a default. Its text can be the user's, and is true on any host.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from baftd.supervision.model.incident import Progress

PLANNED_KINDS = ("restart", "rollback", "drain", "left", "resize", "relaunch", "busy")
"""Why an attempt ends without a failure. A node has "left" if its `baftd run` was signaled, as in a preemption."""
END = "end"
"""The kind of the entry that ends a run."""
DIVERGED = "diverged"
"""The kind of incident to which diverged steps are charged, whatever has ended their attempt."""
MAX_STOP = 300.0
"""Seconds within which a resume after an orderly exit is a restart. Launchers terminate the survivors of a failure."""


class Entry(Struct, kw_only=True, omit_defaults=True):
    """An incident, a planned restart or the end of a run."""

    number: int
    """Counts the job's entries from 1."""
    at: float
    kind: str
    """An `Incident.kind`, one of `PLANNED_KINDS`, or `END`."""
    reason: str
    attempt: int = 0
    suspects: tuple[str, ...] = ()
    evidence: tuple[str, ...] = ()
    """What the ranks and the health checks have shown, in a few lines."""
    action: str = ""
    evicted: tuple[str, ...] = ()
    step: int = 0
    """The step that the job had reached."""
    steps_lost: int | None = None
    seconds_lost: float | None = None
    """None until that is known. The seconds include the time to train the lost steps again."""
    diverged_steps: int = 0
    diverged_seconds: float = 0.0
    """The steps that had diverged before, and their time. They count toward `DIVERGED`, and not as lost here."""
    counted_until: float | None = None
    """Set if the cost can still grow, because the run has ended before the job made another step or failed again."""
    status: int | None = None
    outcome: str = ""
    """At the end of a run, the exit status, and "finished", "failed", "canceled", "terminated" or "vanished"."""

    @property
    def steps_redone(self) -> int:
        """The steps from the one that the job has resumed from up to `step`, once `steps_lost` is known."""
        return (self.steps_lost or 0) + self.diverged_steps


class Total(Struct, kw_only=True):
    """The sum of all entries of one kind."""

    count: int = 0
    steps_lost: int = 0
    seconds_lost: float = 0.0


class Account(Struct, kw_only=True):
    """The latest entries, oldest first, and the totals of all entries by kind, except for `END`."""

    format: Literal[1] = 1
    entries: list[Entry] = []
    totals: dict[str, Total] = {}
    idle_since: float = 0.0
    """From when the time counts toward the newest entry without `seconds_lost`."""
    progress: Progress | None = None
    step_seconds: float = 0.0
    """How far the job had come at the newest entry, and the mean duration of its steps."""
    diverged_from: int | None = None
    """The first diverged step of the attempt that has ended last."""
    started_at: float = 0.0
    """When the run began. Only the account of a run without a roster has this and the following fields."""
    earlier: list[Entry] = []
    """The latest entries of the job's earlier runs, which the daemon adds. `totals` leaves them out."""
    earlier_step_seconds: float = 0.0
    first_steps: Progress | None = None
    """The run's first report with a new step, which ends the cost of the last of those entries."""


class Exit(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How a `baftd run` ends."""

    status: int | None
    """None if it has vanished."""
    reason: str
    outcome: str = ""
    """`Entry.outcome`, unless the run has finished or failed. A command can fail with any status."""
    saved: str = ""
    """What has become of the last step, if that is known."""
    is_safe: bool = True
