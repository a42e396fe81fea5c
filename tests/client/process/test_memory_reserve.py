"""Which process takes the memory reserve of a rank."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from scripts.harness.daemon import ROOT

RECORD = "reserve.record_size(100 << 20)"
START = "reserve.fill_while_starting(); print(reserve._reserve.block is not None); reserve.release()"


@pytest.fixture
def run(tmp_path):
    def run(code, rank=0):
        command = [sys.executable, "-c", f"from baft_client.process import memory_reserve as reserve; {code}"]
        environ = {"BAFT_RUN_DIR": str(tmp_path / "attempt-0"), "RANK": str(rank), "WORLD_SIZE": "2"}
        done = subprocess.run(command, cwd=ROOT, env=os.environ | environ, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    return run


def test_only_the_first_successor_of_the_same_rank_takes_it(run):
    run(RECORD)
    assert [run(START, rank=1), run(START), run(START)] == ["False", "True", "False"]


def test_nothing_is_reserved_while_the_rank_runs(run):
    assert run(f"{RECORD}; {START}") == "False"


def test_a_small_state_needs_none(run):
    run("reserve.record_size(1 << 20)")
    assert run(START) == "False"


def test_a_truncated_note_is_ignored(run, tmp_path):
    (tmp_path / "rank-0.bytes").write_text("12")
    assert run(START) == "False"
