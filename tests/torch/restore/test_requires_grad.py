"""A layer that training has unfrozen stays trainable with FSDP2, after resharding, and under Lightning."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs
from tests.support.torch_versions import needs_fsdp2_on_cpu

pytestmark = [pytest.mark.slow, pytest.mark.full]

PROGRAM = "tests.support.programs.thawing_job"


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    with Zygote(PROGRAM) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


def assert_exact(jobs: Jobs, steps: int, **options: Any) -> None:
    resumed = jobs.run(job="job", steps=12, **options).check()
    assert f"resumed from step {steps}" in resumed.output
    assert resumed.reports == jobs.run(job="reference", steps=12, **options).check().reports


@needs_fsdp2_on_cpu
def test_sharded_and_resharded(jobs: Jobs) -> None:
    jobs.run(job="job", steps=4, world=2).check()
    assert_exact(jobs, 4, world=2)
    resharded = jobs.run(job="job", steps=13).check()
    assert "resumed from step 12" in resharded.output
    assert resharded.reports[0]["flags"] == [True, False, True, True]


@pytest.mark.parametrize(
    ("steps", "older_format"), [(2, False), (8, False), (8, True)], ids=["unfinished-epoch", "later-epoch", "older"]
)
def test_lightning(jobs: Jobs, steps: int, older_format: bool) -> None:
    jobs.run(job="job", steps=steps, lightning=True, older_format=older_format).check()
    assert_exact(jobs, steps, lightning=True)
