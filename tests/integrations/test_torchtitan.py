"""torchtitan's checkpoint manager and containers with baftd, compared with an uninterrupted run without it."""

from __future__ import annotations

import functools
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, Run, framework_path
from tests.support.rollback import ABANDONED, roll_back

pytestmark = pytest.mark.slow

PROGRAM = "tests.support.programs.torchtitan_job"

Reference = Callable[[int], str]


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM, path=[framework_path("torchtitan")]) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


@pytest.fixture(scope="module")
def reference(zygote: Zygote) -> Iterator[Reference]:
    """Returns the final weights for a world size."""
    dirs = RunDirs()
    yield functools.cache(lambda world: result(Jobs(zygote, PROGRAM, dirs).run(world=world, baftd=False))["weights"])
    dirs.close()


def result(run: Run) -> Any:
    first, *others = run.check().reports
    assert all(other == first for other in others)
    return first


def outcome(run: Run) -> tuple[int, int, str]:
    report = result(run)
    return report["resumed"], report["step"], report["weights"]


@pytest.mark.parametrize(("world", "mode"), [(1, "disabled"), (2, "async")])
@pytest.mark.sample(1)
def test_resume_after_sigkill_and_after_the_end(jobs: Jobs, reference: Reference, world: int, mode: str) -> None:
    jobs.run(world=world, async_mode=mode, until=5, end="kill").check_killed()
    assert outcome(jobs.run(world=world, async_mode=mode)) == (4, 10, reference(world))
    assert [path.name for path in (jobs.dirs.base / "checkpoint").iterdir()] == ["step-10"]
    assert outcome(jobs.run(world=world, async_mode=mode)) == (10, 10, reference(world))
    if world == 2:  # torchtitan's loader cannot change its number of ranks
        assert result(jobs.run(exclude_from_loading=["dataloader"]))["loaded"] == reference(2)


@pytest.mark.full
def test_resume_after_an_exception_and_a_kill_during_a_save(
    zygote: Zygote, run_dirs: RunDirs, reference: Reference
) -> None:
    with Daemon(run_dirs, interval="auto"):
        jobs, mode = Jobs(zygote, PROGRAM, run_dirs), "async_with_pinned_mem"
        assert "injected" in jobs.run(async_mode=mode, until=4, end="raise").output
        assert "resumed from step 4" in jobs.run(async_mode=mode, until=8, end="kill_now").check_killed().output
        assert outcome(jobs.run(async_mode=mode)) in [(6, 10, reference(1)), (8, 10, reference(1))]
        assert outcome(jobs.run(async_mode=mode)) == (10, 10, reference(1))  # without a durable tier too


def test_the_newer_of_the_folder_and_baftd_is_loaded(jobs: Jobs, reference: Reference) -> None:
    jobs.run(until=2, end="kill").check_killed()
    jobs.run(baftd=False, enable=True, interval=3, until=3).check()
    assert result(jobs.run(until=6))["resumed"] == 3
    assert "load_step=3 would discard progress" in jobs.run(load_step=3).output
    assert result(jobs.run(load_step=3, load_only=True, until=0))["resumed"] == 3

    jobs.run(baftd=False, enable=True, interval=100).check()  # leaves a model-only step 10
    run = jobs.run()
    assert outcome(run) == (6, 10, reference(1))
    assert "has only the model" in run.output


@pytest.mark.full
@pytest.mark.parametrize("background", [False, True])
def test_a_rollback_holds_against_the_folder(
    jobs: Jobs, daemon: Daemon, reference: Reference, background: bool
) -> None:
    options = {"job": "job", "background": background}
    jobs.run(until=2, **options).check()
    jobs.run(baftd=False, enable=True, interval=3, until=3).check()
    roll_back(daemon, "job", 2)
    assert result(jobs.run(load_step=3, load_only=True, until=0, **options))["resumed"] == 3
    assert result(jobs.run(load_step=3, until=0, **options))["resumed"] == 2
    run = jobs.run(**options)
    assert outcome(run) == (2, 10, reference(1))
    assert ABANDONED in run.output


@pytest.mark.full
def test_a_custom_trainer_changes_to_background_copies(jobs: Jobs, reference: Reference) -> None:
    jobs.run(until=3, end="kill").check_killed()
    assert "resumed from step 2" in jobs.run(background=True, until=7, end="raise").output
    assert outcome(jobs.run(background=True)) == (7, 10, reference(1))


@pytest.mark.full
def test_an_incompatible_manager_is_refused(jobs: Jobs) -> None:
    output = jobs.run(lacks="_should_save").output
    assert "CheckpointManager lacks _should_save. Install a version from 0.3 to 0.5" in output
    assert "Exception ignored" not in output


@pytest.mark.full
def test_a_release_with_other_modules_is_refused(tmp_path: Path) -> None:
    (tmp_path / "torchtitan.py").write_text('__version__ = "0.2.0"')
    command = [sys.executable, "-c", "import baft_torch.integrations.torchtitan"]
    errors = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False).stderr
    assert "torchtitan 0.2.0 is not supported" in errors
    assert "Install a version from 0.3 to 0.5" in errors


@pytest.mark.full
def test_a_subclass_that_extends_the_folder_checkpoints_is_named(jobs: Jobs) -> None:
    assert "TaggingManager overrides _flattened_model_states_sd()" in jobs.run(subclass=True, until=0).check().output


@pytest.mark.full
@pytest.mark.parametrize("world", [pytest.param(1, marks=pytest.mark.full), 2])
def test_attach_takes_the_containers(jobs: Jobs, reference: Reference, world: int) -> None:
    jobs.run(world=world, attach=True, until=5).check_killed()
    assert outcome(jobs.run(world=world, attach=True)) == (5, 10, reference(world))


@pytest.mark.full
@pytest.mark.parametrize(("background", "keep"), [(False, 4), (True, 2)])
def test_keep_latest_k_limits_the_durable_checkpoints(
    zygote: Zygote, run_dirs: RunDirs, background: bool, keep: int
) -> None:
    def stored() -> list[Path]:
        return list(run_dirs.durable.glob("job/step-*"))

    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), durable_every="1 h"):
        for until in (2, 4, 6, 8, 10):  # Each run makes its last step durable.
            options = {"job": "job", "background": background, "keep_latest_k": keep}
            Jobs(zygote, PROGRAM, run_dirs).run(until=until, **options).check()
        expected = {f"step-{step}" for step in (2, 4, 6, 8, 10)[-keep:]}
        wait_until(lambda: {path.stem for path in stored()} == expected, lambda: f"retention: {stored()}")
