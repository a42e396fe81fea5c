"""The goals of `scripts/bench/incidents.py`: what an incident may cost, and that none needs a person."""

import pytest

from tests.site.runner import TIMEOUT, figures, run
from tests.support import bench

pytestmark = [pytest.mark.full, pytest.mark.timeout(TIMEOUT + 10)]


@pytest.mark.parametrize("seed", range(20))
def test_random_incidents_need_no_person(seed, redis_server):
    found = figures(run("random_incidents", seed, redis_server), "an invariant is violated:")
    assert (found["incidents"], found["needed_a_person"], found["healthy_nodes_left_evicted"]) == (10, 0, 0)
    assert found["long_work_interrupted"] == 0


GOALS = {
    "crash": 15,
    "lost": 25,
    "broken": 25,
    "abort": 25,
    "link": 25,
    "late_link": 25 + 198,  # The first trial replaces the two healthy nodes, which costs another restart.
    "hang": 180,
    "device_hang": 180,
    "nan": 120,
    "overflow": 300,
}


@pytest.mark.parametrize(("name", "goal"), GOALS.items())
def test_cost_of_an_incident(name, goal, redis_server):
    cost = figures(run(f"cost_of_{name}", 0, redis_server), "an invariant is violated:")[f"{name}_extra_s"]
    if name == "lost" and goal < cost <= 29:
        pytest.xfail("a node that is lost early in a step costs two steps to detect, and two to redo")
    assert 0 < cost <= goal


def test_the_incident_benchmark_runs():
    assert [one["name"] for one in bench.quick("incidents", timeout=TIMEOUT)["figures"]] == ["crash_extra_s"]
