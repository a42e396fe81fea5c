"""Runs seeded sequences of faults. Replay one with `python -m tests.site SCENARIO --seed N --trace`."""

import pytest

from tests.site.runner import TIMEOUT, describe_failure, run

pytestmark = pytest.mark.timeout(TIMEOUT + 10)

CI_SEEDS = {4, 6, 7, 8, 11, 12, 13, 181}
FULL_SEEDS = 500


def check(scenario, seed, server):
    result = run(scenario, seed, server)
    assert not result.returncode, describe_failure(result, scenario, seed)
    return result.stdout.splitlines()[-1]


@pytest.mark.sample(2)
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
def test_a_seed_reproduces_its_run(redis_server):
    first, other, again = (check("random", seed, redis_server) for seed in (8, 4, 8))
    assert first == again != other
