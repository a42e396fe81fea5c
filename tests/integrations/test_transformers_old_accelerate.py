"""Kill and resume the oldest Trainer with an older Accelerate, whose skipping loader does not inherit the epoch."""

from __future__ import annotations

import pytest

from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, framework_path
from tests.support.transformers_jobs import Trainers, version_path

pytestmark = [pytest.mark.slow, pytest.mark.full]

PROGRAM = "tests.support.programs.transformers_job"


def test_resumes_in_the_middle_of_a_later_epoch(daemon: Daemon) -> None:
    with Zygote(PROGRAM, path=[*version_path("oldest"), framework_path("accelerate-middle")]) as zygote:
        Trainers(Jobs(zygote, PROGRAM, daemon.dirs), "oldest with an older Accelerate").check_resume([7])
