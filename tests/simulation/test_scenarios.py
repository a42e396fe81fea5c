"""Scripted scenarios with their expected output. `BAFT_REWRITE=1` regenerates the output; review the diff."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.node.machine import NodeStateMachine
from tests.simulation.broken import NoIncarnation
from tests.simulation.script import run_script

SCENARIOS = Path(__file__).parent / "scenarios"
NAMES = sorted(path.stem for path in SCENARIOS.glob("*.txt"))


@pytest.mark.parametrize("name", NAMES)
def test_scenario(name: str) -> None:
    path = SCENARIOS / f"{name}.txt"
    expected = path.read_text()
    actual = run_script(expected)
    if os.environ.get("BAFT_REWRITE"):
        path.write_text(actual)
    assert actual == expected


def test_a_lost_node_instance_would_count_toward_a_commit_without_withdrawal() -> None:
    expected = (SCENARIOS / "node_incarnation.txt").read_text()
    assert "committed (memory)" not in expected
    assert "committed (memory)" in run_script(expected, NoIncarnation)


def test_the_planned_checkpoint_would_be_freed_without_the_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    expected = (SCENARIOS / "planning.txt").read_text()
    monkeypatch.setattr(NodeStateMachine, "hold", lambda self: None)
    monkeypatch.setattr(NodeStateMachine, "release", lambda self: Effects())
    assert "n0: rank 0 slot 1 is free" not in expected
    assert "n0: rank 0 slot 1 is free" in run_script(expected)
