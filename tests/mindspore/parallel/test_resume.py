"""Kill jobs whose auto-parallel graphs are executed, and compare their restarts with runs without baftd."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest

from tests.support.auto_parallel import CACHE, GraphJobs, assert_resumes, assert_same_steps, losses_of, steps_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

LAYOUTS = {
    "operators": {"shards": 2, "norm": True},
    "optimizer": {"shard_optimizer": True},
    "stages": {"stages": 2, "norm": True},
    "tied": {"stages": 2, "tied": True},
    "propagation": {"shards": 2, "context": {"parallel_mode": "auto_parallel", "search_mode": "sharding_propagation"}},
    "wrapped-model": {"api": "model", "shard_optimizer": True},
    "wrapped-cell": {"api": "cell", "shards": 2},
    "wrapped-function": {"api": "function", "stages": 2, "tied": True, "norm": True},
}


@pytest.mark.sample("optimizer")
@pytest.mark.parametrize("name", ["optimizer", "propagation", "wrapped-model", "wrapped-function"])
def test_two_ranks(name: str, jobs: GraphJobs) -> None:
    assert_resumes(jobs, world=2, epochs=2, kill=9, **LAYOUTS[name])


@pytest.mark.full
def test_the_placeholder_of_a_tied_embedding_is_not_state(jobs: GraphJobs) -> None:
    """The last stage's optimizer updates its own copy of the table, but the head reads the one that it receives."""
    reference, restart = assert_resumes(jobs, world=2, **LAYOUTS["tied"])
    assert len({run.reports[1]["placeholders"]["embedding.table"] for run in (reference, restart)}) == 2


@pytest.mark.full
def test_eight_ranks(jobs: GraphJobs) -> None:
    reference, _ = assert_resumes(jobs, world=8, stages=2, shards=2, shard_optimizer=True, tied=True)
    assert losses_of(reference) == pytest.approx(losses_of(jobs.run(tied=True).check()), rel=1e-5)


@pytest.mark.full
@pytest.mark.parametrize("name", ["operators", "stages"])
def test_overflows(name: str, jobs: GraphJobs) -> None:
    reference, restart = assert_resumes(jobs, world=2, epochs=2, kill=6, overflow=True, **LAYOUTS[name])
    steps, first = steps_of(reference, 0), min(steps_of(restart))
    assert {values["overflow"] for step, values in steps.items() if step < first} == {False, True}
    assert {values["overflow"] for step, values in steps.items() if step >= first} == {False, True}
    for before, after in pairwise(steps.values()):
        assert (before["state"]["column.weight"] == after["state"]["column.weight"]) == after["overflow"]


@pytest.mark.full
@pytest.mark.parametrize("name", ["tied", "optimizer", "wrapped-cell"])
def test_compile_cache(name: str, jobs: GraphJobs) -> None:
    """The killed run fills the cache, and the restart loads its graph from there."""
    options: dict[str, Any] = {"world": 2, **LAYOUTS[name]}
    reference = jobs.run(**options).check()
    jobs.run(job="job", kill=4, env=CACHE, **options).check_killed()
    graphs = {path: path.stat().st_mtime_ns for path in jobs.dirs.base.glob("cache/rank_*/**/*.mindir")}
    restart = jobs.run(job="job", env=CACHE, **options).check()
    assert len(graphs) >= 2
    assert graphs == {path: path.stat().st_mtime_ns for path in graphs}
    assert list(steps_of(restart)) == [4, 5, 6]
    assert_same_steps(restart, reference)
