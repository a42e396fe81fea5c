"""Test the recommendation for `launch_callback` on given measurements."""

from __future__ import annotations

import random

import pytest

from baftd.tools.selftest.comparison import compare
from baftd.tools.selftest.protocol import Trial

BUDGET = 0.01


def trials(step: float, snapshot: float, noise: float = 0.1) -> list[Trial]:
    """Return trials with these milliseconds, and as many without the callback at 1000 and 200."""
    return [
        Trial(launch_callback=on, step_seconds=(times[0] + error) / 1e3, snapshot_seconds=(times[1] + error) / 1e3)
        for on, times in ((False, (1000, 200)), (True, (step, snapshot)))
        for error in (-noise, 0, noise)
    ]


@pytest.mark.parametrize(
    ("given", "outcome", "text"),
    [
        (trials(1000, 20), "faster", "saves 180.0 ms per snapshot. It slows every step by 0.0%"),
        (trials(1020, 20, noise=20), "slower", "by 2.0%, with a noise of 4.5%. For less noise"),
        (trials(1005, 20), "faster", "by 0.5%"),
        (trials(1060, 20), "slower", "That breaks even at one snapshot in 3.0"),
        (trials(1060, 200), "slower", "saving per snapshot is within noise"),
        (trials(1000, 250), "slower", "adds 50.0 ms"),
        (trials(990, 170, noise=20), "within_noise", "within noise"),
        ([Trial(launch_callback=True, problem="no compiler")], "unavailable", "no compiler"),
    ],
)  # fmt: skip
def test_only_a_cost_within_the_budget_turns_the_callback_on(given: list[Trial], outcome: str, text: str) -> None:
    comparison = compare(given, BUDGET)
    assert (comparison.outcome, comparison.use) == (outcome, outcome in ("faster", "within_noise"))
    assert text in comparison.text


@pytest.mark.parametrize("count", [2, 3, 10])
def test_noise_rarely_hides_a_cost(count: int) -> None:
    gauss = random.Random(count).gauss

    def noise() -> list[Trial]:
        return [
            Trial(launch_callback=on, step_seconds=gauss(1.12 if on else 1, 0.05), snapshot_seconds=gauss(0.2, 0.05))
            for on in (False, True) * count
        ]

    assert sum(compare(noise(), BUDGET).use for _ in range(400)) < 20
