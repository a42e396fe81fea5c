"""Check that the default run draws the same random values every time, and that --full explores."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT

PROGRAM = """
import random, numpy, unrelated
from hypothesis import given, settings, strategies

def test_global_generators():
    print("drawn", random.random(), numpy.random.rand())

@settings(max_examples=200)
@given(strategies.integers())
def test_property(value):
    print("drawn", value)
"""


@pytest.mark.full
def test_only_the_full_run_draws_new_examples(tmp_path: Path) -> None:
    (tmp_path / "test_draw.py").write_text(PROGRAM)

    # With CI set, the inner run would report the /dev/shm entries of tests that run in parallel as its own leaks.
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "CI": ""}

    def draw(literal: int, *options: str) -> list[str]:
        (tmp_path / "unrelated.py").write_text(f"LITERALS = {list(range(literal, literal + 1000))}")
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-sq", "-p", "tests.conftest", *options], cwd=tmp_path,
            env=environment, capture_output=True, text=True, timeout=100, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return [line for line in done.stdout.splitlines() if "drawn" in line]

    first = draw(1000)
    assert len(first) == 201
    assert draw(50_000) == first
    assert draw(1000, "--full") != draw(1000, "--full")
