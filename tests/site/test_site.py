"""Runs the scenarios. Replay one with `python -m tests.site SCENARIO --trace`."""

import pytest

from tests.site.further_cases import ESSENTIAL_CASES, FURTHER_CASES
from tests.site.registry import MEASURED
from tests.site.runner import TIMEOUT, describe_failure, run
from tests.site.scenarios import EXPECTED_FAILURES, SCENARIOS
from tests.support import bench

pytestmark = pytest.mark.timeout(TIMEOUT + 10)

QUICK = {"killed_rank", "restart_during_a_write_on_one_node"}


class KnownDefect(Exception):
    pass


def runs_in_ci(name):
    if SCENARIOS[name].full:
        return name in ESSENTIAL_CASES
    return name not in FURTHER_CASES


def marks(name):
    if name in EXPECTED_FAILURES:
        yield pytest.mark.xfail(raises=KnownDefect, strict=True, reason=SCENARIOS[name].run.__doc__)
    if name not in QUICK:
        yield pytest.mark.slow if runs_in_ci(name) else pytest.mark.full


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[*marks(name)]) for name in SCENARIOS if name not in ("random", *MEASURED)]
)
def test_scenario(name, redis_server):
    result = run(name, 0, redis_server)
    if name in EXPECTED_FAILURES and EXPECTED_FAILURES[name] in result.stdout:
        raise KnownDefect
    assert not result.returncode, describe_failure(result, name, 0)


def test_the_selection_names_existing_scenarios():
    assert not (QUICK | FURTHER_CASES | ESSENTIAL_CASES) - SCENARIOS.keys()


def test_every_name_in_the_selection_takes_effect():
    assert [name for name in ESSENTIAL_CASES if not SCENARIOS[name].full] == []
    assert [name for name in FURTHER_CASES if SCENARIOS[name].full] == []


@pytest.mark.full
def test_the_benchmark_runs():
    figures = bench.quick("simulated_site", timeout=TIMEOUT)["figures"]
    assert [figure["name"] for figure in figures] == ["killed_rank_speedup"]
