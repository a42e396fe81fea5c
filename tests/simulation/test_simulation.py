"""Hundreds of seeds must not violate an invariant, and every deliberately broken variant must be detected."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.simulation.broken import BROKEN
from tests.simulation.run import simulate

SEEDS = int(os.environ.get("BAFT_SIMULATION_SEEDS", "1500"))
CHUNK = 250


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, SEEDS, CHUNK))
@pytest.mark.sample(1)
def test_no_seed_breaks_an_invariant(first: int) -> None:
    bad = [outcome for seed in range(first, first + CHUNK) if (outcome := simulate(seed)).violation]
    message = "\n".join(f"python -m tests.simulation --trace --seed {o.seed}: {o.violation}" for o in bad)
    assert not bad, message


@pytest.mark.slow
def test_sparse_slots_keep_the_invariants() -> None:
    """Slots are backed, denied and released under faults. Jobs that can afford only the minimum must still commit."""
    outcomes = [simulate(seed, sparse=True) for seed in range(SEEDS // 10)]
    bad = [
        f"python -m tests.simulation --sparse --trace --seed {o.seed}: {o.violation}" for o in outcomes if o.violation
    ]
    assert not bad, "\n".join(bad)
    memories = [outcome.memory for outcome in outcomes if outcome.memory is not None]
    assert sum(memory.released for memory in memories) > len(outcomes) // 2
    assert sum(memory.denied for memory in memories) > len(outcomes) // 2


@pytest.mark.full
def test_boundaries_of_many_steps_keep_the_invariants() -> None:
    outcomes = [simulate(seed, strides=True) for seed in range(SEEDS // 15)]
    bad = [
        f"python -m tests.simulation --strides --trace --seed {o.seed}: {o.violation}" for o in outcomes if o.violation
    ]
    assert not bad, "\n".join(bad)
    assert sum(o.changes for o in outcomes) > len(outcomes) // 2


@pytest.mark.full
def test_runs_exercise_commits_restarts_resharding_and_replication() -> None:
    """A simulation in which nothing happens proves nothing."""
    outcomes = [simulate(seed) for seed in range(200)]
    assert sum(o.commits for o in outcomes) > 800
    assert sum(o.runs for o in outcomes) > 250
    assert sum(o.rollbacks for o in outcomes) > 5
    assert sum(o.reshards for o in outcomes) > 20
    assert sum(o.changes for o in outcomes) > 100
    assert sum(o.copied for o in outcomes) > 100
    assert sum(o.aux_replicas for o in outcomes) > 100
    assert sum(o.replaced for o in outcomes) > 30
    assert sum(o.rebuilt for o in outcomes) > 5


@pytest.mark.full
def test_a_seed_gives_the_same_trace_in_separate_processes() -> None:
    texts = []
    for salt in ("0", "1"):
        command = [sys.executable, "-m", "tests.simulation", "--seed", "7", "--trace"]
        environment = {**os.environ, "PYTHONHASHSEED": salt}
        texts.append(subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=True))
    assert texts[0].stdout == texts[1].stdout
    assert len(texts[0].stdout.splitlines()) > 100


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("rule", BROKEN)
def test_a_broken_rule_is_detected(rule: str) -> None:
    broken = BROKEN[rule]
    for seed in range(broken.first, broken.first + 400):
        message = simulate(seed, rules=broken.rules, stress=broken.stress).violation
        if re.search(broken.expected, message):
            return
    pytest.fail(f"the simulation does not test this rule: none of 400 seeds without it reported {broken.expected!r}")
