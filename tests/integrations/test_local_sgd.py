"""Every integration that takes `layout=` resumes local SGD exactly.

Do not regenerate the archives. Each holds the job "stored", from a run with `fail_at=7`.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.zygote import Zygote
from tests.compat.archive import unpack
from tests.support.framework_jobs import Jobs, framework_path

PROGRAM = "tests.support.programs.local_sgd_trainers"
PRELOADED = {"accelerate": ["accelerate"], "lightning": ["lightning.pytorch"], "transformers": ["transformers.trainer"]}
GOLDEN = Path(__file__).parents[1] / "compat" / "golden" / "ddp-1"


@pytest.mark.full
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("framework", [*PRELOADED, "deepspeed"])
def test_local_sgd_resumes_exactly(run_dirs: RunDirs, framework: str) -> None:
    path = [framework_path(framework)] if framework == "deepspeed" else []
    if has_own_counter := framework in ("accelerate", "lightning"):
        unpack(GOLDEN / f"{framework}.tar.xz", run_dirs, None)
    with (
        Zygote(PROGRAM, *PRELOADED.get(framework, ()), path=path) as zygote,
        Daemon(run_dirs, durable_dir=str(run_dirs.durable)),
    ):
        jobs, job = Jobs(zygote, PROGRAM, run_dirs), {"framework": framework, "world": 2, "timeout": 300}
        reference = jobs.run(**job, job="reference").check()
        assert "is not saved" not in reference.output
        first, second = reference.reports
        assert first["final"] != second["final"]
        for step in (5, 7):  # at the end of an epoch, and between two averages
            jobs.run(**job, job="resumed", fail_at=step).check_killed()
        assert jobs.run(**job, job="resumed").check().reports == [first | {"passes": 3}, second | {"passes": 3}]
        if has_own_counter:  # another CPU may round differently
            stored = jobs.run(**job, job="stored").check().reports[1]
            assert (stored["passes"], stored["weights"]) == (3, pytest.approx(second["weights"], abs=1e-5))
