"""A resume restores frozen weights too. Other tests would miss a gap, because their restarts build the same ones."""

import pytest

from tests.support.framework_jobs import Jobs, framework_path

pytestmark = [pytest.mark.full, pytest.mark.timeout(600)]

PROGRAM = "tests.support.programs.frozen_weights_job"


def assert_resumes_with_another_seed(jobs, restart=(), **options):
    reference = jobs.run(**options).check()
    jobs.run(job="job", steps=2, **options).check()
    resumed = jobs.run(job="job", seed=1, **options | dict(restart)).check()
    assert resumed.reports[0]["losses"] == reference.reports[0]["losses"][2:]
    assert "state_not_" not in resumed.output


@pytest.mark.parametrize("integration", ["accelerate", "lightning", "transformers"])
def test_front_ends(make_torch_zygote, daemon, integration):
    with make_torch_zygote(PROGRAM) as zygote:
        assert_resumes_with_another_seed(Jobs(zygote, PROGRAM, daemon.dirs), integration=integration)


@pytest.mark.parametrize("stage", [2, 3])
def test_deepspeed(make_torch_zygote, daemon, stage):
    with make_torch_zygote("tests.support.programs.deepspeed_job", path=[framework_path("deepspeed")]) as zygote:
        jobs = Jobs(zygote, PROGRAM, daemon.dirs)
        assert_resumes_with_another_seed(jobs, integration="deepspeed", stage=stage, world=2)


@pytest.fixture
def titan(make_torch_zygote, daemon):
    with make_torch_zygote(PROGRAM, path=[framework_path("torchtitan-0.5")]) as zygote:
        yield Jobs(zygote, PROGRAM, daemon.dirs)


@pytest.mark.parametrize(("first", "second"), [(False, False), (False, True), (True, True)])
def test_torchtitan_with_a_base_model(titan, first, second):
    assert_resumes_with_another_seed(titan, {"background": second}, integration="torchtitan", background=first)


def test_torchtitan_names_weights_that_come_from_nowhere(titan):
    run = titan.run(integration="torchtitan", job="job", has_base=False).check()
    assert "omit base.bias, base.weight" in run.output
