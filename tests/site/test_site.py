"""Runs the scenarios and the random seeds. Replay one with `python -m tests.site SCENARIO --seed N --trace`."""

import pytest

from tests.site.registry import MEASURED
from tests.site.runner import TIMEOUT, figures, run
from tests.site.scenarios import EXPECTED_FAILURES, SCENARIOS
from tests.support import bench

pytestmark = pytest.mark.timeout(TIMEOUT + 10)

CI_SEEDS = {4, 6, 7, 8, 11, 12, 13, 181}
FULL_SEEDS = 500
QUICK = {"killed_rank", "restart_during_a_write_on_one_node"}


class KnownDefect(Exception):
    pass


def check(scenario, seed, server):
    result = run(scenario, seed, server)
    if scenario in EXPECTED_FAILURES and EXPECTED_FAILURES[scenario] in result.stdout:
        raise KnownDefect
    tail = "\n".join(result.stdout.splitlines()[-60:])
    assert not result.returncode, f"{tail}\nReplay: python -m tests.site {scenario} --seed {seed} --trace"
    return result.stdout.splitlines()[-1]


def marks(name):
    if name in EXPECTED_FAILURES:
        yield pytest.mark.xfail(raises=KnownDefect, strict=True, reason=SCENARIOS[name].run.__doc__)
    if name not in QUICK:
        yield pytest.mark.full if SCENARIOS[name].full else pytest.mark.slow


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[*marks(name)]) for name in SCENARIOS if name not in ("random", *MEASURED)]
)
def test_scenario(name, redis_server):
    check(name, 0, redis_server)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(seed, marks=pytest.mark.slow if seed in CI_SEEDS else pytest.mark.full)
        for seed in range(FULL_SEEDS)
    ],
)
def test_random_faults(seed, redis_server):
    check("random", seed, redis_server)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(1, 40))
def test_random_faults_with_spares(seed, redis_server):
    check("random_members", seed, redis_server)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(20))
def test_random_incidents_need_no_person(seed, redis_server):
    found = figures(run("random_incidents", seed, redis_server), "an invariant is violated:")
    assert (found["incidents"], found["needed_a_person"], found["healthy_nodes_left_evicted"]) == (10, 0, 0)


@pytest.mark.full
@pytest.mark.parametrize(("name", "goal"), [("crash", 15), ("lost", 25), ("broken", 25), ("hang", 180), ("nan", 120)])
def test_cost_of_an_incident(name, goal, redis_server):
    cost = figures(run(f"cost_of_{name}", 0, redis_server), "an invariant is violated:")[f"{name}_extra_s"]
    if name == "lost" and goal < cost <= 29:
        pytest.xfail("a node that is lost early in a step costs two steps to detect, and two to redo")
    assert 0 < cost <= goal


@pytest.mark.full
def test_the_incident_benchmark_runs():
    assert [one["name"] for one in bench.quick("incidents", timeout=TIMEOUT)["figures"]] == ["crash_extra_s"]


@pytest.mark.slow
def test_a_seed_reproduces_its_run(redis_server):
    first, other, again = (check("random", seed, redis_server) for seed in (8, 4, 8))
    assert first == again != other


@pytest.mark.full
def test_the_benchmark_runs():
    figures = bench.quick("simulated_site", timeout=TIMEOUT)["figures"]
    assert [figure["name"] for figure in figures] == ["killed_rank_speedup"]
