"""Judge the runs of a job against a run without baftd."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from itertools import zip_longest
from typing import NamedTuple

from tests.torch.generator.cases import Case

INEXACT = "dataloader_inexact"
UNVERIFIED = "dataloader_unverified"
NOT_RESUMABLE = "dataloader_not_resumable"


class Outcome(Enum):
    EXACT = "exact"
    EXACT_UNVERIFIED = "exact, reported as unverified"
    EXACT_AFTER_MISMATCH = "exact, but a replayed batch differed"
    WARNED = "different, warned"
    SILENTLY_WRONG = "silently wrong"
    FALSELY_WARNED = "falsely warned"
    AVOIDABLE = "warned, but could be exact"
    CRASHED = "crashed"

    @property
    def passes(self) -> bool:
        return self in (Outcome.EXACT, Outcome.EXACT_UNVERIFIED, Outcome.EXACT_AFTER_MISMATCH, Outcome.WARNED)


class Step(NamedTuple):
    samples: list[int]
    values: list[float]
    model_draw: float | None


class Logged(NamedTuple):
    step: int
    """Number of the job's steps that preceded the warning."""
    code: str
    reason: str


@dataclass
class History:
    """What all runs of a job have trained and logged."""

    steps: list[Step] = field(default_factory=list)
    epochs: list[int] = field(default_factory=list)
    warnings: list[Logged] = field(default_factory=list)
    resumes: list[int] = field(default_factory=list)
    loaded: dict[int, int] = field(default_factory=dict)
    """By a run's first step, the number of batches that it had loaded at that step."""
    error: str = ""


class Verdict(NamedTuple):
    outcome: Outcome
    is_equal: bool
    detail: str = ""


def judge(case: Case, expected: list[Step], history: History) -> Verdict:
    """Require equal steps, or a true warning from before the first step that differs."""
    if history.error:
        return Verdict(Outcome.CRASHED, False, history.error)
    claims = [warning for warning in history.warnings if warning.code in (INEXACT, UNVERIFIED)]
    pairs = list(zip_longest(expected, history.steps))
    first = next((index for index, (wanted, trained) in enumerate(pairs) if wanted != trained), None)
    first_resume = min(history.resumes, default=len(pairs))
    if refusals := [warning for warning in history.warnings if warning.code == NOT_RESUMABLE]:
        if case.has_position:
            return Verdict(Outcome.FALSELY_WARNED, first is None, "the loader's position is saved")
        claims += [refusals[0]._replace(step=max(step, refusals[0].step)) for step in history.resumes]
    if first is None:
        if not claims:
            return Verdict(Outcome.EXACT, True)
        # Lost state can change a batch that a resume reads again, and yet none that it trains.
        inexact = [claim for claim in claims if claim.code == INEXACT]
        is_premature = any(claim.step < first_resume for claim in claims)
        if is_premature or any("not reproduce" not in claim.reason for claim in inexact):
            return Verdict(Outcome.FALSELY_WARNED, True, "all steps are equal")
        if case.must_be_exact:
            return Verdict(Outcome.FALSELY_WARNED, True, "all steps are equal, and nothing prevents verifying that")
        return Verdict(Outcome.EXACT_AFTER_MISMATCH if inexact else Outcome.EXACT_UNVERIFIED, True)

    detail = f"step {first + 1} should be {pairs[first][0]}, but is {pairs[first][1]}"
    timely = [claim for claim in claims if first_resume <= claim.step <= first]
    if not timely:
        return Verdict(Outcome.SILENTLY_WRONG, False, detail)
    has_same_samples = [step.samples for step in expected] == [step.samples for step in history.steps]
    if not has_same_samples and all("random transforms" in claim.reason for claim in claims):
        return Verdict(Outcome.FALSELY_WARNED, False, f"samples differ, and not only random transforms: {detail}")
    return Verdict(Outcome.AVOIDABLE if case.must_be_exact else Outcome.WARNED, False, detail)
