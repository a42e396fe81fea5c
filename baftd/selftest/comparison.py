"""Decide from trials with and without MindSpore's launch callback which setting to use. No I/O.

The callback shortens the steps that follow a snapshot, and may lengthen every step. It cannot be turned off again, so
each trial is a process of its own. Noise is estimated between the trials, since a process can be slow as a whole.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import mean, variance
from typing import Literal

from msgspec import Struct

from baftd.selftest.protocol import Trial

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
    """The recommendation for the `launch_callback` setting."""

    use: bool
    outcome: Literal["faster", "slower", "within_noise", "unavailable"]
    text: str
    step_seconds: Difference | None = None
    snapshot_seconds: Difference | None = None
    trials: list[Trial] = []


def compare(trials: Sequence[Trial], overhead_budget: float) -> Comparison:
    """Recommend the callback if it measurably shortens snapshots, and slows steps by no more than `overhead_budget`.

    Unless a trial has a problem, there must be the same number of trials each way, and at least two.
    """
    if problem := next((trial.problem for trial in trials if trial.problem), ""):
        return Comparison(use=False, outcome="unavailable", text=problem, trials=list(trials))
    off, on = ([trial for trial in trials if trial.launch_callback is value] for value in (False, True))
    step = _difference([trial.step_seconds for trial in off], [trial.step_seconds for trial in on])
    snapshot = _difference([trial.snapshot_seconds for trial in off], [trial.snapshot_seconds for trial in on])
    saving, slowdown = -snapshot.change, step.change / step.off
    outcome: Literal["faster", "slower", "within_noise"]
    if saving > 0:
        outcome = "faster" if slowdown <= overhead_budget else "slower"
        text = f"The callback saves {saving * 1e3:.1f} ms per snapshot. "
        if slowdown > 0:
            text += (
                f"It slows every step by {slowdown:.1%}, {'within' if outcome == 'faster' else 'more than'} the "
                f"overhead budget of {overhead_budget:.1%}. That breaks even at one snapshot in "
                f"{saving / step.change:.1f} steps."
            )
        else:
            text += f"Steps are not slower by more than the noise of {step.margin / step.off:.1%}."
    elif saving < 0:
        outcome, text = "slower", f"The callback adds {-saving * 1e3:.1f} ms to each snapshot."
    elif slowdown > 0:
        outcome, text = "slower", f"The callback slows every step by {slowdown:.1%}, and its saving is within noise."
    else:
        outcome = "within_noise"
        text = "The difference per snapshot is within noise, so keep the default. Raise --trials or --size to tell."
    return Comparison(
        use=outcome == "faster", outcome=outcome, text=text, step_seconds=step, snapshot_seconds=snapshot,
        trials=list(trials),
    )  # fmt: skip


def _difference(off: Sequence[float], on: Sequence[float]) -> Difference:
    return Difference(mean(off), mean(on), _STUDENT_T[len(on)] * math.sqrt((variance(off) + variance(on)) / len(on)))
