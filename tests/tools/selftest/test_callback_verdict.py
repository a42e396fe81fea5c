"""Test which verdict on the launch callback follows from given trials and rounds."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from baftd.settings import Settings
from baftd.tools.selftest import launch_callback
from baftd.tools.selftest.protocol import NOT_COMMITTED, Restore, Round, Trial
from baftd.tools.selftest.runner import Result, RunOptions

OPTIONS = RunOptions(settings=Settings(), device="cpu", nbytes=1, steps=4, timeout=1, progress=print)
TRIALS = [Trial(launch_callback=on, step_seconds=1.005 if on else 1.0) for on in (True, False, False, True)]
GOOD = Round(
    kind="overlap", mode="graph", steps=4, snapshots=4, last_committed=4, gate="launch_callback",
    restore=Restore(step=4, mismatches=[]),
)  # fmt: skip
WRONG = Restore(step=4, mismatches=["weight"])


@pytest.mark.parametrize(
    ("changes", "outcome", "reason"),
    [
        ({}, "passed", ""),
        ({"gate": "custom_op"}, "unusable", "not used"),
        ({"restore": WRONG}, "failed", "is wrong"),
        ({"snapshots": 1}, "unusable", "too few"),
        ({"snapshots": 1, "restore": WRONG}, "failed", "is wrong"),
        ({"failures": [f"step 4 {NOT_COMMITTED} 75 s"]}, "unusable", "75 s"),
        ({"failures": ["a snapshot was dropped"]}, "failed", "dropped"),
    ],
)
def test_the_verdict(changes: dict[str, Any], outcome: str, reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def run_selftest(options: RunOptions, **_: object) -> Result:
        assert options.settings.launch_callback is True
        return Result(None, [replace(GOOD, **changes)])

    monkeypatch.setattr(launch_callback, "run_trials", lambda options, count: TRIALS)
    monkeypatch.setattr(launch_callback, "run_selftest", run_selftest)
    _, verdict = launch_callback.try_callback(OPTIONS, 2)
    assert verdict.outcome == outcome
    assert reason in verdict.reason
    assert verdict.slowdown == pytest.approx(0.005 if outcome == "passed" else 0.0)
