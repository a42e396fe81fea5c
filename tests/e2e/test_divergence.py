"""Checkpoints with non-finite parameters are marked, and never displace the last finite one."""

import math

import pytest

from tests.support.deployment import deploy

pytestmark = pytest.mark.slow

LARGE = 1 << 20
"""Elements of a tensor that is only sampled at each snapshot."""


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("kind", "value", "size", "engine"),
    [("memory", "nan", 64, "auto"), ("memory", "-inf", LARGE, "python"), ("cluster", "inf", LARGE, "auto")],
)
def test_restart_resumes_from_the_last_finite_step(node_zygote, kind, value, size, engine):
    with deploy(kind, node_zygote, engine=engine) as site:
        options = {"size": size, "mask": True, "poison": (len(site.nodes) - 1, 4, 99, value, None)}
        site.train(until=12, **options)
        assert site.rows()[1, 12]["state"] == "diverged"
        assert "'weight'" in site.cli("status", code=5)
        site.restart()
        for _ in range(2):  # The second time, the very first snapshot after the resume had diverged.
            resumed = site.train(until=9, **options)
            assert (resumed.start, resumed.value) == (3, 3)
            assert "diverged" in resumed.log


def test_marks_survive_the_loss_of_memory_and_history(node_zygote, tmp_path):
    with deploy("single", node_zygote, durable_keep="1") as site:
        run = site.train(until=9, save=[2, 4, 5, 7], poison=(0, 4, 99, "nan", None), end="finish")
        assert "training has diverged" in run.log
        assert "`baftd run --unattended` restarts the job by itself" in run.log
        site.wait_durable((1, 3), (1, 9))
        site.nodes[0].daemon.terminate()
        assert "step 3 " in site.cli("restore", "--to", tmp_path / "out")
        site.reboot(lose_state=True)
        assert site.train().value == 3
        site.cli("restore", "--step", 9)
        resumed = site.train(until=11, save=[10, 11], poison=(0, 4, 99, "nan", None))
        assert resumed.start == 9
        assert math.isnan(resumed.value)
        site.wait_durable((1, 3), (4, 11))


def test_the_last_finite_step_is_durable_although_another_node_saves_the_next(node_zygote):
    with deploy("cluster", node_zygote, durable_keep="1") as site:
        site.train(until=6, save=[2, 4], poison=(0, 4, 99, "nan", None), end="finish")
        site.wait_durable((1, 3), (1, 6))
        assert site.train().value == 3


def test_durable_write_finds_what_sampling_misses(node_zygote):
    with deploy("single", node_zygote, durable_keep="1") as site:
        site.train(until=9, size=LARGE, save=[2, 6, 8], poison=(0, 5, 99, "nan", 7))
        site.wait_durable((1, 2), (1, 8))
        assert site.train(size=LARGE).value == 2


@pytest.mark.full
def test_a_restart_keeps_the_baseline(node_zygote):
    with deploy("single", node_zygote) as site:
        options = {"size": LARGE, "poison": (0, 5, 99, "nan", 7)}
        site.train(until=6, save=[2], **options)
        assert site.train(until=9, save=[8], **options).start == 6
        assert site.rows()[2, 8]["state"] == "diverged"
        assert site.train(size=LARGE).value == 2


@pytest.mark.full
@pytest.mark.parametrize("kind", ["memory", "cluster"])
def test_job_that_repairs_itself_is_trusted_again(node_zygote, kind):
    with deploy(kind, node_zygote) as site:
        site.train(until=9, size=LARGE, poison=(0, 3, 6, "nan", None))
        assert site.train(size=LARGE).value == 9


@pytest.mark.sample(1)
@pytest.mark.parametrize("size", [64, LARGE])
def test_mask_is_not_divergence(node_zygote, size):
    with deploy("single", node_zygote) as site:
        for until in (3, 6, 9):
            assert site.train(until=until, size=size, mask=True, save=[until - 1]).start == until - 3


@pytest.mark.full
def test_a_job_without_a_finite_step_resumes_only_on_request(node_zygote):
    with deploy("single", node_zygote) as site:
        options = {"size": LARGE, "poison": (0, 1, 99, "nan", None), "tied": True}
        site.train(until=3, **options)
        assert site.rows()[1, 3]["state"] == "diverged"
        assert "use a new job name" in site.train(size=LARGE).error
        site.cli("restore", "--step", 3)
        assert site.train(until=5, **options).start == 3
        assert site.train(size=LARGE).start == 5


@pytest.mark.full
def test_check_can_be_disabled(node_zygote):
    with deploy("memory", node_zygote, divergence_check="false") as site:
        site.train(until=6, poison=(0, 3, 99, "nan", None))
        assert site.train().start == 6
