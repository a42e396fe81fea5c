"""The stories that every adapter with a loss scaler must get right. Each program takes the options of `Story`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from tests.support.framework_jobs import Jobs, report

LAST_UPDATE, STEPS = 8, 70
STUCK = list(range(LAST_UPDATE + 1, STEPS + 1))


@dataclass
class Story:
    """What happens in which step, counted from 1."""

    steps: int = STEPS
    overflows: Sequence[int] = ()
    skips: Sequence[int] = ()
    """The script attempts no update."""
    scale: float = 2.0**10
    is_fixed: bool = False
    save_at: int = 0
    """A durable checkpoint, after which no node keeps an older step in memory as a precaution."""
    _has_begun: bool = False

    def begin(self, step: int) -> float:
        """Return the factor of the step's loss. The first call reports the step from which the job has resumed."""
        if not self._has_begun:
            self._has_begun = True
            report(resumed=step - 1)
        return float("inf") if step in self.overflows else 1.0


def resumed_step(jobs: Jobs, steps: int = STEPS, **options: Any) -> int:
    """Train to the end, and return the step from which the same job resumes afterwards."""
    jobs.run(steps=steps, **options).check()
    layout = {name: value for name, value in options.items() if name not in ("overflows", "skips", "save_at")}
    (step,) = {rank["resumed"] for rank in jobs.run(steps=steps + 1, **layout).check().reports}
    return int(step)
