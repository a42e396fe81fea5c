"""The transitions of `StepState`."""

from __future__ import annotations

from baft_client.connection._step_state import StepPhase, StepState
from baftd.wire.messages import Skip, WireToken

SKIP = Skip(token=WireToken(1, "0" * 32), rank=0, step=3, reason="no_slot: none is free")


def test_phases_of_a_promoted_step() -> None:
    steps: StepState[str, str] = StepState()
    steps.enter(3, force=False)
    phases = [steps.phase(3)]
    for change in (
        {"missed": 3},
        {"standby": "staged"},
        {"snapshot": "copying", "last_started": 3, "standby": None},
        {"snapshot": None},
        {"last_sealed": 3},
    ):
        vars(steps).update(change)
        phases.append(steps.phase(3))
    assert [phase.name for phase in phases] == ["OPEN", "RETRYABLE", "STAGED", "COPYING", "PENDING", "SEALED"]
    steps.record_promotion(3)
    assert steps.close_step() == (None, 0)


def test_closing_reports_a_retryable_step_once_unless_it_is_kept() -> None:
    steps: StepState[str, str] = StepState()
    steps.deferred_skip, steps.missed = SKIP, 3
    assert steps.close_step(keep=3) == (None, 0)
    assert steps.phase(3) is StepPhase.RETRYABLE
    assert steps.close_step(keep=4) == (SKIP, 3)
    assert steps.phase(3) is StepPhase.SKIPPED
    assert (steps.close_step(), steps.retry(3)) == ((None, 0), None)


def test_only_a_forced_boundary_of_the_same_step_recovers_a_missed_one() -> None:
    for step, force, lost in [(3, True, 0), (3, False, 3), (4, True, 3)]:
        steps: StepState[str, str] = StepState()
        steps.missed = 3
        assert (steps.enter(step, force=force), steps.missed) == (lost, 0)
