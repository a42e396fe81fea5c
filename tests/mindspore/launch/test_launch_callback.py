"""Test the launch callback inside the real CPU backend of MindSpore. Every snapshot is audited byte by byte.

`../parallel/test_receive_gaps.py` tests an executed pipeline, and `test_launch_gate.py` the streams of a device.
"""

from __future__ import annotations

import importlib.util
import json
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from baft_mindspore._launch.build import VERIFIED_BUILDS, build_library
from baft_mindspore._versions import installed_version
from baftd.tools.selftest.record import Record, cache_dir, identify_node, write_record
from scripts.harness.daemon import Daemon
from tests.support.framework_jobs import framework_path
from tests.support.rank_launch import Ended, Launcher, losses

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.skipif(installed_version("mindspore") not in VERIFIED_BUILDS, reason="needs a verified MindSpore"),
]

STEPS, KILLED = 12, 8


@pytest.fixture(scope="module", autouse=True)
def _compiled() -> None:
    """Fill the user's cache, so that no job spends its time limit on compiling."""
    spec = importlib.util.find_spec("mindspore")
    assert spec is not None
    build_library(Path(str(spec.origin)).parent, installed_version("mindspore"), os.environ)


class Job:
    """Starts `mindspore_launch_job` with the launch callback turned on."""

    def __init__(self, daemon: Daemon, launcher: Launcher, out: Path) -> None:
        self.env = daemon.environ(launch_callback="true")
        self.launcher = launcher
        self.out = out

    def run(self, kind: str, start: str = "0", **options: str) -> Ended:
        """Run the job to its end."""
        program = "mindspore_launch_job"
        return self.launcher.run(kind, 1, STEPS, self.out, env=self.env, start=start, program=program, **options)

    def result(self) -> Any:
        """Return the summary of the last run."""
        return json.loads((self.out / "result.json").read_text())


@pytest.fixture
def job(daemon: Daemon, launcher: Launcher, tmp_path: Path) -> Job:
    return Job(daemon, launcher, tmp_path)


@pytest.mark.full
@pytest.mark.parametrize(("kind", "updates"), [("model", STEPS), ("loop", STEPS - 3), ("decay", STEPS)])
def test_the_first_write_waits_for_the_copy(job: Job, kind: str, updates: int) -> None:
    output = job.run(kind).check().outputs[0]
    result = job.result()
    assert (result["sealed"], result["audits"], result["torn"], result["skipped"]) == (STEPS, STEPS, 0, {})
    # The first snapshot is copied before the launch, because the gate has not been seen yet.
    assert result["concurrent"] == updates - 2
    assert result["gates"][2:] == ["launch_callback"] * (STEPS - 2)
    assert "WARN" not in output.upper()


def test_a_recorded_pass_needs_no_setting_and_each_graph_is_audited(job: Job, tmp_path: Path) -> None:
    shutil.copytree(cache_dir(os.environ), tmp_path / "baftd")
    job.env["XDG_CACHE_HOME"] = str(tmp_path)
    del job.env["BAFTD_LAUNCH_CALLBACK"]
    write_record(Record(node=identify_node(job.env), outcome="passed"), job.env)
    job.run("reshaped").check()
    result = job.result()
    assert result["gates"][2:] == ["launch_callback"] * (STEPS - 2)
    # The first snapshot blocks. The other two audits overlap a step of each graph.
    assert (result["sealed"], result["audits"], result["torn"], result["skipped"]) == (STEPS, 3, 0, {})


@pytest.mark.full
@pytest.mark.parametrize("kind", ["early", "early_jit"])
def test_a_graph_that_first_runs_long_after_its_compilation_is_audited(job: Job, kind: str) -> None:
    job.run(kind).check()
    result = job.result()
    assert (result["sealed"], result["audits"], result["torn"], result["skipped"]) == (STEPS, 3, 0, {})


@pytest.mark.full
def test_a_jit_function_under_the_default_context_is_gated(job: Job) -> None:
    output = job.run("jit").check().outputs[0]
    result = job.result()
    assert (result["sealed"], result["audits"], result["torn"], result["skipped"]) == (STEPS, STEPS, 0, {})
    assert result["concurrent"] == STEPS - 3 - 2
    assert result["gates"][2:] == ["launch_callback"] * (STEPS - 2)
    assert "WARN" not in output.upper()


@pytest.mark.full
def test_an_eager_optimizer_keeps_its_hook(job: Job) -> None:
    output = job.run("mixed").check().outputs[0]
    result = job.result()
    assert (result["sealed"], result["torn"], result["skipped"], result["concurrent"]) == (STEPS, 0, {}, STEPS - 2)
    assert result["gates"][2:] == ["hook"] * (STEPS - 2)
    assert "WARN" not in output.upper()


@pytest.mark.full
@pytest.mark.parametrize("version", VERIFIED_BUILDS)
def test_every_verified_build_passes_the_probe_and_gates_its_updates(
    version: str, daemon: Daemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if version != installed_version("mindspore"):
        packages = framework_path(f"mindspore-{version.rpartition('.')[0]}")
        monkeypatch.setenv("PYTHONPATH", str(packages))
        assert VERIFIED_BUILDS[version] in (packages / "mindspore/.commit_id").read_text()
        monkeypatch.syspath_prepend(packages)
        build_library(packages / "mindspore", version, os.environ)
    with Launcher("mindspore") as launcher:
        job = Job(daemon, launcher, tmp_path)
        for kind, updates in (("model", STEPS), ("jit", STEPS - 3)):
            job.run(kind).check()
            result = job.result()
            assert (result["sealed"], result["audits"], result["torn"]) == (STEPS, STEPS, 0)
            assert (result["concurrent"], result["gates"][-1]) == (updates - 2, "launch_callback")


@pytest.mark.parametrize("kind", ["model", "loop", "jit"])
@pytest.mark.sample(1)
def test_resume_after_a_kill_is_bit_exact(job: Job, kind: str) -> None:
    job.run(kind, "reference", no_baft="").check()
    assert job.run(kind, "1", kill=str(KILLED)).codes == [-9]
    job.run(kind, "2").check()
    expected = {step: loss for step, loss in losses(job.out, "reference", 0).items() if step >= KILLED - 1}
    assert losses(job.out, "2", 0) == expected


@pytest.mark.full
def test_a_graph_that_was_compiled_too_early_gets_blocking_copies(job: Job) -> None:
    output = job.run("late").check().outputs[0]
    result = job.result()
    assert (result["sealed"], result["torn"], result["concurrent"]) == (STEPS, 0, 0)
    assert set(result["gates"][1:]) == {"none"}
    assert "before any graph is compiled" in output


@pytest.mark.full
def test_without_a_compiler_model_train_keeps_its_graph_operator(job: Job, tmp_path: Path) -> None:
    job.env |= {"XDG_CACHE_HOME": str(tmp_path), "CXX": "missing-compiler"}
    output = job.run("model").check().outputs[0]
    assert "the compiler missing-compiler was not found" in output
    assert (job.result()["torn"], job.result()["gates"][-1]) == (0, "custom_op")
