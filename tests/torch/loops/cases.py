"""What a generated training script consists of, and where it fails."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import NamedTuple

STEPS_PER_EPOCH = 6
EPOCHS = 7
STEPS = STEPS_PER_EPOCH * EPOCHS
"""More than the first steps, in which a job can be stopped."""

PLACES = ("top", "backward", "update")
"""Where in a step a failure can happen: after the fetch, after the backward pass, and after the update."""


class Failure(NamedTuple):
    """The end of one launch. `how` is "kill", "raise" or "terminate"."""

    step: int
    place: str
    how: str


@dataclass(frozen=True)
class Case:
    """One script. An object is "absent", "saved" in `extra`, "unsaved", or "own" if the script restores it by itself.

    A loader is positioned by "batches", "epochs" or "iterate". A "cycled" one starts over at each launch, and the
    script skips the trained batches of an "own" one. A "redrawn" loader gives each step the first batch of a new pass.
    """

    seed: int
    loader: str = "batches"
    second_loader: str = "absent"
    shuffles: bool = False
    accumulation: int = 1
    scheduler: str = "absent"
    scaler: str = "absent"
    average: str = "absent"
    average_every: int = 1
    noise: str = "absent"
    second_optimizer: str = "absent"
    has_teacher: bool = False
    validation: str = "absent"
    """Or a "pass" in each fifth step, or one batch of a loader that is cycled "before" or "after" each update."""
    failures: tuple[Failure, ...] = ()

    @property
    def flaws(self) -> set[str]:
        """The fields whose value would make a resume wrong."""
        return {name for name, value in vars(self).items() if value in ("cycled", "unsaved")}

    @property
    def acceptable(self) -> set[str]:
        """The findings that the script deals with by itself."""
        findings = {"loader": "loader_not_saved:loader", "scheduler": "scheduler_not_saved:scheduler"}
        return {finding for name, finding in findings.items() if getattr(self, name) == "own"}


def draw_case(seed: int) -> Case:
    rng = random.Random(seed)
    is_careless = rng.random() < 0.5

    def pick(*usual: str, flaw: str = "unsaved") -> str:
        return flaw if is_careless and rng.random() < 0.25 else rng.choice(usual)

    steps = sorted(rng.sample(range(1, STEPS + 1), rng.randint(1, 3)))
    if rng.random() < 0.25:  # before baftd can have found anything
        steps[0] = min(steps[0], rng.randint(1, 3))
    return Case(
        seed,
        loader=pick("batches", "epochs", "iterate", "iterate", "own", "redrawn", flaw="cycled"),
        second_loader=pick("absent", "absent", "iterate", flaw="cycled"),
        shuffles=rng.random() < 0.7,
        accumulation=rng.choice((1, 1, 2)),
        scheduler=pick("absent", "saved", "saved", "own"),
        scaler=pick("absent", "absent", "saved"),
        average=pick("absent", "saved"),
        average_every=rng.choice((1, 1, 5)),
        noise=pick("absent", "saved", "own"),
        second_optimizer=pick("absent", "absent", "saved"),
        has_teacher=rng.random() < 0.2,
        validation=rng.choice(("absent", "pass", "before", "after")),
        failures=tuple(Failure(step, rng.choice(PLACES), rng.choice(("kill", "raise", "terminate"))) for step in steps),
    )
