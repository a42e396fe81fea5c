"""Judge the batches and warnings of a job against a run without baftd."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any

from tests.mindspore.pipelines.cases import Case

OTHER_SAMPLES = "other_batches"
OTHER_VALUES = "other_draws"
UNVERIFIED = "dataloader_unverified"


@dataclass(frozen=True)
class Attempt:
    """What one process trained and logged."""

    batches: list[Any]
    warnings: list[str]

    @property
    def claims(self) -> set[str]:
        """Return the warnings that question the batches."""
        return set(re.findall(f"{OTHER_SAMPLES}|{OTHER_VALUES}|{UNVERIFIED}", "\n".join(self.warnings)))


@dataclass(frozen=True)
class Outcome:
    is_exact: bool
    claims: set[str]
    faults: list[str]


def judge(case: Case, reference: list[Any], attempts: list[Attempt]) -> Outcome:
    """Require of each attempt that its batches are equal, or that its own warnings cover the difference."""
    faults = []
    trained: list[Any] = []
    for attempt in attempts:
        begin = len(trained)
        end = None if attempt is attempts[-1] else begin + len(attempt.batches)
        if fault := _find_fault(case, attempt, reference[begin:end], is_resume=bool(begin)):
            faults.append(f"{fault} in the attempt from step {begin}, which warned {sorted(attempt.claims)}")
        trained += attempt.batches
    claims = {claim for attempt in attempts for claim in attempt.claims}
    is_exact = trained == reference
    if is_exact and claims - {UNVERIFIED} and not _can_recover(case):
        faults.append(f"false alarm: an exact job warned {sorted(claims)}")
    return Outcome(is_exact, claims, faults)


def _find_fault(case: Case, attempt: Attempt, expected: list[Any], *, is_resume: bool) -> str:
    reads_epochs_again = case.loop == "by_epoch" and case.rereads and not case.keeps_iterator
    may_differ = not case.is_stateless and (is_resume or reads_epochs_again)
    if attempt.batches == expected:
        is_hidden = is_resume and case.loop == "sink"
        return "needless doubt" if UNVERIFIED in attempt.claims and not (may_differ or is_hidden) else ""
    if not may_differ:
        return "wrong batches"
    if _indices(attempt.batches) != _indices(expected):
        return "" if attempt.claims & {OTHER_SAMPLES, UNVERIFIED} else "unreported other samples"
    return "" if attempt.claims else "unreported other values"


def _can_recover(case: Case) -> bool:
    """Return True if the batches just before a resume can truly differ although all later ones are equal."""
    has_rare_state = any(stage.is_rare and stage.kind not in ("none", "plain", "cache") for stage in case.stages)
    has_pool = case.order == "pooled" or any(stage.kind == "pool" for stage in case.stages)
    return has_rare_state or has_pool or "random_op" in case.operations  # whose coin flips can coincide


def _indices(batches: list[Any]) -> list[list[int]]:
    return [[row[0] for row in batch] for batch in batches]
