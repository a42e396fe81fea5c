"""torchtitan's real Trainer on CPUs, compared bit for bit with an uninterrupted run without baftd."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.zygote import Zygote
from tests.support.bench import quick
from tests.support.check import assert_exact
from tests.support.framework_jobs import Jobs, Run, framework_path

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PROGRAM = "tests.support.programs.torchtitan_trainer_job"
PIPELINE = {"pipeline_parallel_degree": 2, "pipeline_parallel_schedule": "1F1B"}
INTERLEAVED = {**PIPELINE, "pipeline_parallel_schedule": "Interleaved1F1B"}
TP = {"tensor_parallel_degree": 2}


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    with Zygote(PROGRAM, path=[framework_path("torchtitan")]) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


def state(run: Run) -> dict[str, Any]:
    assert all(run.reports), run.output[-8000:]
    return {name: value for report in run.reports for name, value in (report["state"] | report["counters"]).items()}


def resumed(run: Run) -> int:
    (step,) = {report["resumed"] for report in run.check().reports}
    return int(step)


def warnings(run: Run) -> list[str]:
    return [line for line in run.output.splitlines() if "baftd: warning" in line or "WARNING:baftd" in line]


@pytest.mark.parametrize(
    "layout",
    [
        pytest.param({"world": 2, "parallelism": PIPELINE, "layers": 2}, id="pipeline"),
        pytest.param({"world": 2, "parallelism": INTERLEAVED, "layers": 6}, id="interleaved", marks=pytest.mark.full),
        pytest.param({"world": 4, "parallelism": TP, "validate": 1, "ema": True}, id="fsdp-tp", marks=pytest.mark.full),
    ],
)
def test_resume_after_sigkill(jobs: Jobs, layout: dict[str, Any]) -> None:
    expected = state(jobs.run(**layout).check())
    killed = jobs.run(baftd={}, until=5, end="kill", **layout).check_killed()
    run = jobs.run(baftd={}, **layout)
    assert 0 < resumed(run) <= 5
    assert state(run) == expected
    assert not warnings(killed) + warnings(run)


@pytest.mark.full
def test_resume_after_an_exception_and_after_the_end(zygote: Zygote, run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, interval="auto"):
        jobs, options = Jobs(zygote, PROGRAM, run_dirs), {"validate": 3, "ema": True, "workers": 1}
        expected = state(jobs.run(**options).check())
        assert "injected" in jobs.run(baftd={}, until=3, end="raise", **options).output
        for step in (3, 6):
            run = jobs.run(baftd={}, **options)
            assert (resumed(run), state(run)) == (step, expected)
        assert not warnings(run), "a durable tier is missing only by choice"
        assert [path.name for path in (run_dirs.base / "checkpoint").rglob("step-*")] == ["step-6"]


@pytest.mark.full
def test_a_dcp_save_has_the_position_of_a_worker_that_reads_ahead(jobs: Jobs) -> None:
    options = {"noise": False, "workers": 1}
    expected = state(jobs.run(**options).check())
    jobs.run(baftd={"interval": 1}, until=1, **options).check()
    run = jobs.run(baftd={"interval": 1}, **options)
    assert (resumed(run), state(run)) == (1, expected)


@pytest.mark.full
def test_continues_from_dcp_saves_and_from_the_folder(jobs: Jobs) -> None:
    expected = state(jobs.run(noise=False).check())  # neither has the RNG state
    jobs.run(noise=False, baftd={"interval": 1}, until=1, end="kill").check_killed()
    assert resumed(jobs.run(noise=False, baftd={"interval": 1}, until=2)) == 1
    assert resumed(jobs.run(noise=False, baftd={}, until=3)) == 2
    assert resumed(jobs.run(noise=False, baftd={}, until=3)) == 3
    jobs.run(noise=False, interval=4, until=4).check()
    assert resumed(jobs.run(noise=False, baftd={}, until=5)) == 4
    assert "load_step=4 would discard progress" in jobs.run(baftd={}, load_step=4).output
    assert resumed(jobs.run(baftd={}, load_step=4, load_only=True)) == 4
    run = jobs.run(noise=False, baftd={})
    assert (resumed(run), state(run)) == (5, expected)


@pytest.mark.full
def test_resume_with_another_layout(jobs: Jobs) -> None:
    options = {"baftd": {}, "layers": 2, "until": 2}
    saved = state(jobs.run(world=2, **options).check())
    same, wider = jobs.run(world=2, **options).check(), jobs.run(world=4, parallelism=TP, **options).check()
    assert state(wider) == saved
    first, second = (report["next_batch"] for report in same.reports)
    assert first != second
    assert [report["next_batch"] for report in wider.reports] == [first, first, second, second]
    assert not [line for line in warnings(wider) if "dataloader" in line]
    refused = jobs.run(**options).output
    assert "dp_degree is inconsistent" in refused or "data-parallel degree" in refused, refused
    for parallelism in (TP, PIPELINE):
        run = jobs.run(world=2, parallelism=parallelism, exclude_from_loading=["dataloader"], **options)
        assert (resumed(run), state(run)) == (2, saved)


@pytest.mark.full
def test_excluded_states_are_treated_as_by_torchtitan(jobs: Jobs) -> None:
    results = []
    for options in ({"interval": 2, "folder": "own"}, {"baftd": {}}):
        jobs.run(noise=False, until=2, **options).check()
        excluded = ["optimizer", "lr_scheduler", "dataloader"]
        results.append(state(jobs.run(noise=False, exclude_from_loading=excluded, **options).check()))
    assert results[0] == results[1]


@pytest.mark.full
def test_check_says_exact(tmp_path: Path) -> None:
    options = json.dumps({"baftd": {}, "validate": 2})
    command = [sys.executable, "-c", f"from {PROGRAM} import main; main()", options, "report.json", "600"]
    env = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "PYTHONPATH": str(framework_path("torchtitan"))}
    assert_exact(command, options=("--steps", "5", "--kill-after", "2"), env=env, cwd=tmp_path)


@pytest.mark.full
def test_benchmark_reports_its_figures(tmp_path: Path) -> None:
    framework_path("torchtitan")
    report = quick("stacks", "--only", "torchtitan", "--disk", str(tmp_path), timeout=550)
    names = {figure["name"].removeprefix("torchtitan_") for figure in report["figures"]}
    assert names >= {"snapshots_per_step", "overhead_percent", "own_overhead_percent"}
