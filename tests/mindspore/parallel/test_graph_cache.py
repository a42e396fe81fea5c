"""Graphs from the `compile_cache` directory give the results of compiled ones."""

import shutil

import pytest

from baftd.supervision.environment import GRAPH_CACHE_VARIABLE, RUN_ID_VARIABLE
from tests.support.auto_parallel import GraphJobs, assert_same_steps, graph_zygote, losses_of, steps_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PROGRAM = "tests.support.programs.mindspore_graph_cache_job"
CACHE = {GRAPH_CACHE_VARIABLE: "graphs", RUN_ID_VARIABLE: "first"}
SHARDED = {"world": 2, "shards": 2}


@pytest.fixture(scope="module")
def graphs():
    with graph_zygote(PROGRAM) as zygote:
        yield zygote


@pytest.fixture
def jobs(graphs, daemon):
    return GraphJobs(graphs, daemon.dirs, program=PROGRAM)


def files(jobs, pattern="graphs/*.zip"):
    return {path: path.read_bytes() for path in jobs.dirs.base.glob(pattern)}


def loaded(run):
    """Return how many ranks have skipped the partitioning."""
    return sum(report["is_cached"] for report in run.reports)


@pytest.mark.full
@pytest.mark.parametrize(
    "layout",
    [
        {"shards": 2, "norm": True},
        {"stages": 2, "tied": True, "sink_size": 1, "overflow": True},
        {"api": "model", "shard_optimizer": True},
    ],
    ids=["operators", "tied-sinking", "wrapped"],
)
def test_a_restart_loads_the_graph(jobs, layout):
    reference = jobs.run(world=2, **layout).check()
    jobs.run(world=2, job="job", kill=4, env=CACHE, **layout).check_killed()
    strategies = files(jobs, "strategy/*")
    shutil.rmtree(jobs.dirs.base / "strategy", ignore_errors=True)
    restart = jobs.run(world=2, job="job", env=CACHE, **layout).check()
    assert (loaded(reference), loaded(restart)) == (0, 2), restart.output
    assert list(steps_of(restart)) == [4, 5, 6]
    assert_same_steps(restart, reference)
    assert restart.reports[0].get("evaluation") == reference.reports[0].get("evaluation")
    assert files(jobs, "strategy/*").keys() == strategies.keys()


@pytest.mark.full
@pytest.mark.parametrize("layout", [{"shards": 2}, {"stages": 2, "tied": True}], ids=["operators", "tied"])
def test_a_new_job_has_the_same_random_weights_and_checkpoint_files(jobs, layout):
    first, second = (jobs.run(world=2, job=n, save=n, variant="random", env=CACHE, **layout).check() for n in "ab")
    assert loaded(second) == 2, second.output
    assert_same_steps(second, first)
    saved = [sorted(files(jobs, f"{name}/*/*.ckpt").values()) for name in "ab"]
    assert len(saved[0]) == 2
    assert saved[0] == saved[1]


@pytest.mark.full
def test_another_run_compiles_again(jobs):
    """A `baftd run` of 0.5.0 gives no ID."""
    for number, (run_id, expected) in enumerate([("first", 0), ("second", 0), ("", 0), ("second", 2)]):
        run = jobs.run(job=f"job-{number}", env=CACHE | {RUN_ID_VARIABLE: run_id}, **SHARDED).check()
        assert loaded(run) == expected, run.output
        assert "graph_not_cached" not in run.output


def test_a_stale_or_damaged_graph_is_replaced(jobs):
    first = jobs.run(job="first", env=CACHE, **SHARDED).check()
    stored = files(jobs)
    assert len(stored) == 2, first.output
    for number, change in enumerate(
        [{"variant": "constant"}, {"variant": "code"}, {"variant": "batch"}, {"shards": 1}]
    ):
        run = jobs.run(job=f"job-{number}", env=CACHE, **SHARDED | change).check()
        assert not loaded(run), change
        assert losses_of(run) != losses_of(first)
        assert files(jobs).keys() == stored.keys()
        for path, data in stored.items():
            assert path.read_bytes() != data
            path.write_bytes(data)
    path.write_bytes(data[:2000] + bytes(100) + data[2100:])
    run = jobs.run(job="damaged", env=CACHE, **SHARDED).check()
    assert (loaded(run), "is damaged" in run.output) == (1, True)
    assert_same_steps(run, first)


@pytest.mark.full
@pytest.mark.parametrize(
    ("variant", "directory", "why"),
    [
        ("outside", "graphs", "holds parameter 'factor'"),
        ("python", "graphs", "calls Python code"),
        ("online", "graphs", "enable_save_strategy_online"),
        ("", "missing/graphs", "No such file"),
    ],
)
def test_a_graph_that_cannot_be_stored_still_trains(jobs, variant, directory, why):
    run = jobs.run(job="job", variant=variant, env=CACHE | {GRAPH_CACHE_VARIABLE: directory}, **SHARDED).check()
    assert why in run.output
    assert not files(jobs)


@pytest.mark.full
def test_the_user_can_turn_it_off(jobs):
    jobs.run(job="job", env=CACHE | {"MS_COMPILER_CACHE_ENABLE": "0"}, **SHARDED).check()
    assert not files(jobs)
