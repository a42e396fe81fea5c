"""The `device_staging` setting with the PyTorch adapter, on the simulated device."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from baft_client.device.tensors import SPLIT_ALIGNMENT
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.device.torch_build import build_backend
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

STAGING_PROGRAM = "tests.support.programs.torch_staging_job"
PLAIN_PROGRAM = "tests.support.programs.torch_device_job"


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    build_backend()  # outside the timeout of the first job
    with make_torch_zygote(STAGING_PROGRAM) as running:
        yield running


@pytest.mark.parametrize(("flavor", "limit"), [("cuda", 1 << 20), ("cuda", 8192), ("npu", 8192)])
@pytest.mark.sample(1)
def test_a_staged_snapshot_resumes_exactly(
    zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs, flavor: str, limit: int
) -> None:
    run_dirs.more["device_staging"] = f"{limit} B"
    with Daemon(run_dirs, zygote=node_zygote):
        (killed,) = Jobs(zygote, STAGING_PROGRAM, run_dirs).run(flavor=flavor).check_killed().reports
        assert (killed["sealed"], killed["torn"]) == (5, 0)
        assert 0 <= killed["staged"] - min(limit, killed["stable"]) < SPLIT_ALIGNMENT
        assert killed["downloaded"] == killed["staged"]
        jobs = Jobs(zygote, PLAIN_PROGRAM, run_dirs)
        expected = jobs.run(scenario="reference", flavor=flavor, amp=True).check().reports
        assert jobs.run(scenario="resume", flavor=flavor, amp=True).check().reports == expected
