"""Compare trials with and without MindSpore's launch callback. No I/O.

The callback shortens the steps that follow a snapshot, and may lengthen every step. It cannot be turned off again, so
each trial is a process of its own. Noise is estimated between the trials, since a process can be slow as a whole.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import mean, variance
from typing import Literal

from msgspec import Struct

from baftd.tools.selftest.protocol import Trial

__all__ = ["MAX_TRIALS", "Comparison", "Difference", "compare"]

_STUDENT_T = {2: 4.30, 3: 2.78, 4: 2.45, 5: 2.31, 6: 2.23, 7: 2.18, 8: 2.14, 9: 2.12, 10: 2.10}
"""The two-sided 95% quantile for the difference of two means, by the number of trials in each."""
MAX_TRIALS = max(_STUDENT_T)


class Difference(Struct, frozen=True):
    """Mean seconds without and with the callback, and the 95% margin of their difference."""

    off: float
    on: float
    margin: float

    @property
    def change(self) -> float:
        """Return the seconds that the callback adds, or 0 if the difference is within noise."""
        return self.on - self.off if abs(self.on - self.off) > self.margin else 0.0


class Comparison(Struct, frozen=True, kw_only=True):
    """What the launch callback costs and saves. `use` is True if the times allow it."""

    use: bool
    outcome: Literal["faster", "slower", "within_noise", "unavailable"]
    text: str
    problem: str = ""
    """Why no overhead budget would allow the callback."""
    slowdown: float = 0.0
    """The share by which it lengthens a step. Noise does not excuse it, since a noisy test proves nothing."""
    step_seconds: Difference | None = None
    snapshot_seconds: Difference | None = None
    trials: list[Trial] = []


def compare(trials: Sequence[Trial], overhead_budget: float) -> Comparison:
    """Allow the callback if it slows steps by no more than `overhead_budget`, and snapshots not measurably.

    Unless a trial has a problem, there must be the same number of trials each way, and at least two.
    """
    if problem := next((trial.problem for trial in trials if trial.problem), ""):
        return Comparison(use=False, outcome="unavailable", text=problem, problem=problem, trials=list(trials))
    off, on = ([trial for trial in trials if trial.launch_callback is value] for value in (False, True))
    step = _difference([trial.step_seconds for trial in off], [trial.step_seconds for trial in on])
    snapshot = _difference([trial.snapshot_seconds for trial in off], [trial.snapshot_seconds for trial in on])
    saving = -snapshot.change
    slowdown = max(0.0, step.on / step.off - 1)
    if saving > 0:
        text = f"The callback saves {saving * 1e3:.1f} ms per snapshot."
    elif saving < 0:
        text = problem = f"The callback adds {-saving * 1e3:.1f} ms to each snapshot."
    else:
        text = "The callback's saving per snapshot is within noise."
    text += f" It slows every step by {slowdown:.1%}, with a noise of {step.margin / step.off:.1%}."
    if saving > 0 and step.change > 0:
        text += f" That breaks even at one snapshot in {saving / step.change:.1f} steps."
    if slowdown > overhead_budget and not step.change:
        text += " For less noise, raise --trials or repeat the test while the machine is idle."
    use = not problem and slowdown <= overhead_budget
    outcome: Literal["faster", "slower", "within_noise"] = "slower"
    if use:
        outcome = "faster" if saving else "within_noise"
    return Comparison(
        use=use, outcome=outcome, text=text, problem=problem, slowdown=slowdown, step_seconds=step,
        snapshot_seconds=snapshot, trials=list(trials),
    )  # fmt: skip


def _difference(off: Sequence[float], on: Sequence[float]) -> Difference:
    return Difference(mean(off), mean(on), _STUDENT_T[len(on)] * math.sqrt((variance(off) + variance(on)) / len(on)))
