"""Run the adapter's kill-and-resume tests and checks on each older MindSpore release.

Pytest collects the imported tests again in this module, where they get this module's `launcher`.
"""

# ruff: noqa: F401

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.mindspore.device.test_device_session import test_a_killed_job_resumes_bit_exactly
from tests.mindspore.launch.test_gate import test_a_slow_copy_beside_the_update
from tests.mindspore.state.test_unsaved import test_unsaved_state
from tests.mindspore.test_on_demand import test_a_failed_run_resumes_exactly
from tests.mindspore.test_resume_equality import (
    test_data_parallel_ranks_come_and_go,
    test_losses_after_a_kill_are_those_of_the_uninterrupted_run,
)
from tests.mindspore.test_subprocess_checks import test_check
from tests.support.framework_jobs import framework_path
from tests.support.rank_launch import Launcher

pytestmark = pytest.mark.full


@pytest.fixture(scope="module", params=["2.7.1", "2.8", "2.9"])
def launcher(request: pytest.FixtureRequest) -> Iterator[Launcher]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(framework_path(f"mindspore-{request.param}")), prepend=os.pathsep)
        with Launcher("mindspore") as made:
            assert made.version.startswith(request.param)
            yield made
