"""Runs the scenarios. Replay one with `python -m tests.site SCENARIO --trace`."""

import pytest

from tests.site.registry import MEASURED
from tests.site.runner import TIMEOUT, describe_failure, run
from tests.site.scenarios import EXPECTED_FAILURES, SCENARIOS
from tests.site.selection import IN_CI, QUICK
from tests.support import bench

pytestmark = pytest.mark.timeout(TIMEOUT + 10)


class KnownDefect(Exception):
    pass


def marks(name):
    if name in EXPECTED_FAILURES:
        yield pytest.mark.xfail(raises=KnownDefect, strict=True, reason=SCENARIOS[name].run.__doc__)
    if name not in QUICK:
        yield pytest.mark.slow if name in IN_CI else pytest.mark.full


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[*marks(name)]) for name in SCENARIOS if name not in ("random", *MEASURED)]
)
def test_scenario(name, redis_server):
    result = run(name, 0, redis_server)
    if name in EXPECTED_FAILURES and EXPECTED_FAILURES[name] in result.stdout:
        raise KnownDefect
    assert not result.returncode, describe_failure(result, name, 0)


def test_the_selection_names_existing_scenarios():
    assert not (QUICK | IN_CI) - SCENARIOS.keys()


@pytest.mark.full
def test_the_benchmark_runs():
    figures = bench.quick("simulated_site", timeout=TIMEOUT)["figures"]
    assert [figure["name"] for figure in figures] == ["killed_rank_speedup"]
