"""Compare Lightning runs that are interrupted and resumed through `BaftCallback` with runs without baftd.

Unless a test says otherwise, there are 3 epochs of 7 batches with an accumulation of 2, so 4 steps per epoch.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.check import assert_exact
from tests.support.framework_jobs import Jobs, Run, framework_path
from tests.support.programs.unmodified_job import SCRIPTS
from tests.support.rollback import ABANDONED, roll_back

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
full = pytest.mark.full
all_versions = pytest.mark.parametrize(
    "zygote",
    [pytest.param(None, id="newest"), pytest.param("2.4", marks=full), pytest.param("2.5", marks=full)],
    indirect=True,
)

PROGRAM = "tests.support.programs.lightning_job"

_references: dict[str, Run] = {}


@pytest.fixture(scope="module")
def zygote(request: pytest.FixtureRequest, make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    version = getattr(request, "param", None)
    _references.clear()
    with make_torch_zygote(PROGRAM, path=[framework_path(f"lightning-{version}")] if version else []) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


def reference(jobs: Jobs, **config: Any) -> Run:
    key = json.dumps({"loader": "plain", "world": 1, **config}, sort_keys=True)
    if key not in _references:
        _references[key] = jobs.run(**config, directory="reference").check()
    return _references[key]


def assert_resumed(run: Run, expected: Run, *first_steps: int) -> None:
    """Assert that `run` began at `first_steps`, and has the result and the last logger rows of `expected`."""
    run.check()
    for actual, wanted in zip(run.reports, expected.reports, strict=True):
        assert actual["first_steps"] == list(first_steps), run.output
        assert actual["result"] == wanted["result"], run.output
        assert actual["rows"] == wanted["rows"][len(wanted["rows"]) - len(actual["rows"]) :]


def check_kills(jobs: Jobs, steps: list[int], **config: Any) -> Run:
    """Kill one job after each of `steps`, let it finish, and compare it with the reference."""
    for step in steps:
        jobs.run(job="gpt", stop_after=step, **config).check_killed()
    run = jobs.run(job="gpt", **config)
    assert_resumed(run, reference(jobs, **config), steps[-1])
    return run


@all_versions
@pytest.mark.parametrize(
    ("loader", "world"),
    [("plain", 1), ("stateful", 2), pytest.param("plain", 2, marks=full), pytest.param("stateful", 1, marks=full)],
)
@pytest.mark.sample(1)
def test_kills_mid_epoch_and_at_epoch_end(jobs: Jobs, request: pytest.FixtureRequest, loader: str, world: int) -> None:
    run = check_kills(jobs, [4, 6], loader=loader, world=world)
    assert run.reports[0]["version"].startswith(request.node.callspec.params["zygote"] or "")
    assert run.reports[0]["result"]["step"] == 12
    assert "inexact" not in run.output
    assert "not_saved" not in run.output


VARIANTS: dict[str, tuple[list[int], dict[str, Any]]] = {
    "pytorch_lightning": ([6], {"package": "pytorch_lightning", "features": ["tqdm", "estimate_steps"]}),
    "mid_epoch_validation": ([3], {"trainer": {"val_check_interval": 3}, "features": ["progress_bar"]}),
    "validation_across_epochs": ([5], {"trainer": {"val_check_interval": 4, "check_val_every_n_epoch": None}}),
    "limited_batches": ([3, 4], {"loader": "stateful", "trainer": {"limit_train_batches": 5}}),
    "several_loaders": ([4, 6], {"loader": "several"}),
    "stream": ([4, 7], {"loader": "stream"}),
    "stateful_stream": ([3, 5], {"loader": "endless", "trainer": {"limit_train_batches": 6}}),
    "prefetched_stateful_stream": ([5], {"loader": "endless", "trainer": {"max_steps": 8, "val_check_interval": 4}}),
    "replayed_stateful_dataset": ([4, 6], {"loader": "drifting"}),
    "reloaded_loader": ([6, 8], {"loader": "subset", "trainer": {"reload_dataloaders_every_n_epochs": 2}}),
    "workers": ([6], {"workers": 1}),
    "persistent_workers": ([4, 6], {"workers": 1, "persistent": True, "trainer": {"num_sanity_val_steps": 0}}),
    "two_optimizers": ([14, 20], {"optimization": "manual"}),
    "attributes": ([2, 4, 6], {"features": ["attributes"]}),
    "grad_scaler": ([5], {"features": ["scaler"]}),
    "hooks_change_weights": ([4, 10], {"features": ["mutating_hooks", "teacher"]}),
    "hooks_change_entries": ([6], {"features": ["nested_entries", "teacher_in_hook"]}),
    "model_in_extra": ([6], {"features": ["teacher"], "world": 2}),
    "fully_shard": ([6], {"features": ["fully_shard"], "world": 2}),
}
SLOW_VARIANTS = (
    "pytorch_lightning", "mid_epoch_validation", "several_loaders", "prefetched_stateful_stream", "persistent_workers",
    "two_optimizers", "hooks_change_weights", "hooks_change_entries",
)  # fmt: skip


@pytest.mark.full
@all_versions
@pytest.mark.parametrize("name", [pytest.param(each, marks=() if each in SLOW_VARIANTS else full) for each in VARIANTS])
def test_variants_resume_exactly(jobs: Jobs, name: str) -> None:
    steps, config = VARIANTS[name]
    check_kills(jobs, steps, **config)


@full
def test_loader_whose_state_cannot_be_saved_is_replayed(jobs: Jobs) -> None:
    assert "state_dict() is not saved" in jobs.run(job="other", loader="unsavable_stream", stop_after=0).output
    check_kills(jobs, [6], loader="unsavable_stream")


@pytest.mark.full
def test_no_checkpoint_while_another_optimizer_accumulates(jobs: Jobs) -> None:
    config = {"optimization": "manual_accumulation"}
    # Step 4 ends with gradients pending, so the save requested there is taken at the next complete step.
    jobs.run(job="gpt", save_at=4, stop_after=6, commit=False, **config).check_killed()
    assert_resumed(jobs.run(job="gpt", **config), reference(jobs, **config), 6)


@pytest.mark.full
def test_kill_with_the_default_interval(jobs: Jobs) -> None:
    env = {"BAFTD_INTERVAL": "auto"}
    jobs.run(job="gpt", stop_after=6, env=env).check_killed()
    assert_resumed(jobs.run(job="gpt", env=env), reference(jobs), 6)
    assert_resumed(jobs.run(job="gpt", env=env), reference(jobs))


@full
def test_kill_without_waiting_for_the_commit(jobs: Jobs) -> None:
    jobs.run(job="gpt", save_at=2, stop_after=9, commit=False).check_killed()
    run = jobs.run(job="gpt").check()
    (step,) = run.reports[0]["first_steps"]
    assert 2 <= step <= 9
    assert_resumed(run, reference(jobs), step)


@full
def test_exception_and_interrupt_keep_the_checkpoints(jobs: Jobs) -> None:
    assert "training failed" in jobs.run(job="gpt", stop_after=2, stop_with="error").output
    assert jobs.run(job="gpt", stop_after=4, stop_with="interrupt").codes == [1]
    assert_resumed(jobs.run(job="gpt"), reference(jobs), 4)


@pytest.mark.full
@all_versions
def test_an_exception_saves_the_last_step(jobs: Jobs) -> None:
    run = jobs.run(job="gpt", stop_after=3, stop_with="error", commit=False, env={"BAFTD_INTERVAL": "50 steps"})
    assert "training failed" in run.output
    assert_resumed(jobs.run(job="gpt"), reference(jobs), 3)


@pytest.mark.sample(1)
@pytest.mark.parametrize(("signal_after", "resume_step"), [(1, 2), (2, 2)], ids=["training", "validation"])
def test_sigterm_saves_the_step_only_if_it_is_complete(jobs: Jobs, signal_after: int, resume_step: int) -> None:
    """Lightning completes the batch in which the signal arrives, but aborts the validation that follows step 3."""
    config = {"features": ["averaging"], "trainer": {"accumulate_grad_batches": 1, "val_check_interval": 3}}
    run = jobs.run(job="gpt", stop_after=signal_after, save_at=signal_after + 1, stop_with="sigterm", **config)
    assert run.reports == [None]
    assert_resumed(jobs.run(job="gpt", **config), reference(jobs, **config), resume_step)


@pytest.mark.full
def test_finished_job_reruns_and_extends_with_weight_averaging(jobs: Jobs) -> None:
    def config(steps: int) -> dict[str, Any]:
        return {"features": ["averaging", "progress_bar"], "trainer": {"max_steps": steps, "val_check_interval": 3}}

    check_kills(jobs, [3], **config(6))
    assert_resumed(jobs.run(job="gpt", **config(6)), reference(jobs, **config(6)))
    assert_resumed(jobs.run(job="gpt", **config(11)), reference(jobs, **config(11)), 6)


@pytest.mark.full
@all_versions
def test_more_epochs_extend_a_finished_job(jobs: Jobs) -> None:
    jobs.run(job="gpt", trainer={"max_epochs": 1}).check()
    assert "no steps remain" in jobs.run(job="gpt", trainer={"max_epochs": 1}).check().output
    assert_resumed(jobs.run(job="gpt"), reference(jobs), 4)


@pytest.mark.full
def test_an_edited_rate_needs_a_step_to_apply_to(jobs: Jobs) -> None:
    edited: dict[str, Any] = {"features": ["half_rate"]}
    jobs.run(job="gpt", trainer={"max_epochs": 1}).check()
    stopped = jobs.run(job="gpt", trainer={"max_epochs": 1}, **edited)
    assert stopped.codes == [1]
    assert "another job name" in stopped.output
    (report,) = jobs.run(job="gpt", **edited).check().reports
    assert report["first_steps"] == [4]
    assert report["rates"] == pytest.approx(reference(jobs, **edited).reports[0]["rates"])


@pytest.mark.full
def test_what_only_lightning_would_save_is_named_before_the_first_step(jobs: Jobs) -> None:
    run = jobs.run(job="gpt", features=["other_writers", "unread_entry"], stop_after=0).check_killed()
    assert "AnnotatingStrategy.optimizer_state(), AnnotatingIO.save_checkpoint()" in run.output
    assert "puts into checkpoint['hyper_parameters'] is not saved" in run.output
    run = jobs.run(job="other", baft={"checkpoint_hooks": False}, stop_after=0).check_killed()
    assert "does not call Module_lightning.on_load_checkpoint()" in run.output


@pytest.mark.full
@all_versions
def test_early_stopping_and_best_models_survive(jobs: Jobs) -> None:
    config = {"features": ["best", "early_stopping"], "trainer": {"max_epochs": 9}}
    jobs.run(job="gpt", stop_after=9, directory="version_0", **config).check_killed()
    expected = reference(jobs, **config)
    assert expected.reports[0]["result"]["step"] == 12
    assert_resumed(jobs.run(job="gpt", directory="version_1", **config), expected, 9)
    assert_resumed(jobs.run(job="gpt", directory="version_2", **config), expected)


@pytest.mark.full
@all_versions
def test_model_checkpoint_keeps_its_cadence(jobs: Jobs) -> None:
    check_kills(jobs, [3], features=["every_3"])
    assert {path.name for path in (jobs.dirs.base / "out").iterdir()} == {f"step={n}.ckpt" for n in (3, 6, 9, 12)}


@all_versions
def test_ckpt_path(jobs: Jobs) -> None:
    config = {"features": ["every_3"]}
    expected = jobs.run(directory="files", **config).check()

    jobs.run(job="newer", stop_after=7, **config).check_killed()
    run = jobs.run(job="newer", ckpt_path="files/step=6.ckpt", **config)
    assert_resumed(run, expected, 7)
    assert "ckpt_path_superseded" in run.output

    # A new job continues from the file as Lightning does, and can then be resumed exactly.
    from_file = {"ckpt_path": "files/step=6.ckpt"}
    expected = jobs.run(**from_file).check()
    jobs.run(job="new", stop_after=7, **from_file).check_killed()
    assert_resumed(jobs.run(job="new", **from_file), expected, 7)

    jobs.run(job="older", stop_after=2).check_killed()
    run = jobs.run(job="older", **from_file)
    assert_resumed(run, expected, 6)
    assert "ckpt_path_newer" in run.output


@full
@all_versions
@pytest.mark.parametrize(("step", "file_step", "limit"), [(2, 6, {}), (4, 12, {}), (5, 9, {"max_steps": 9})])
def test_a_rollback_holds_against_ckpt_path(jobs: Jobs, daemon: Daemon, step: int, file_step: int, limit: Any) -> None:
    config = {"features": ["every_3"], "trainer": limit}
    expected = jobs.run(directory="files", **config).check()
    jobs.run(job="gpt", stop_after=step, **config).check_killed()
    roll_back(daemon, "gpt", step)
    run = jobs.run(job="gpt", ckpt_path=f"files/step={file_step}.ckpt", **config)
    assert_resumed(run, expected, step)
    assert ABANDONED in run.output


@full
@all_versions
def test_second_fit_is_a_job_of_its_own(jobs: Jobs) -> None:
    check_kills(jobs, [6], features=["second_fit"], trainer={"max_epochs": 1})


@full
@all_versions
def test_tuner_validate_and_fast_dev_run_do_not_attach(jobs: Jobs) -> None:
    invalid = "not a job name!"  # attach() would reject it
    jobs.run(job=invalid, features=["lr_find", "validate", "no_fit"]).check()
    jobs.run(job=invalid, trainer={"fast_dev_run": True}).check()
    assert "JobNameError" in jobs.run(job=invalid).output
    check_kills(jobs, [6], features=["lr_find", "validate"])


@full
def test_pinned_save_and_fresh(jobs: Jobs) -> None:
    jobs.run(job="gpt", features=["pin"]).check()
    assert_resumed(jobs.run(job="gpt", baft={"fresh": True}), reference(jobs), 0)


@pytest.mark.full
def test_reshard_restarts_the_interrupted_epoch(jobs: Jobs) -> None:
    jobs.run(job="gpt", stop_after=6, world=2).check_killed()
    run = jobs.run(job="gpt", baft={"reshard": True}).check()
    assert run.reports[0]["first_steps"] == [6]
    assert run.reports[0]["result"]["step"] == 14
    assert "beginning of epoch 1" in run.output


@full
def test_launcher_that_starts_the_ranks_from_the_trainer(jobs: Jobs) -> None:
    config = {"trainer": {"devices": 2, "strategy": "ddp_fork"}, "features": ["pickle"]}
    assert jobs.run(job="gpt", stop_after=6, **config).codes == [1]
    assert_resumed(jobs.run(job="gpt", **config), reference(jobs, **config), 6)


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("feature", "message"),
    [
        ("swa", "does not support StochasticWeightAveraging"),
        ("finetuning", "does not support BackboneFinetuning"),
        ("local_sgd", "does not support post-local SGD"),
        ("custom_strategy", "does not support OtherStrategy"),
        ("unsavable", "cannot save the Trainer"),
        ("old_version", "_batches_that_stepped is missing"),
        ("version_2_3", "2.3.3 is not supported: it is older than 2.4. Install a version from 2.4 to"),
    ],
)
def test_refused_before_the_first_step(jobs: Jobs, feature: str, message: str) -> None:
    run = jobs.run(job="gpt", features=[feature], stop_after=0)
    assert run.codes == [1]
    assert "UsageError" in run.output
    assert message in run.output


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("config", "package", "name"),
    [
        ({"loader": "several"}, "lightning", "_consumed"),
        ({"features": ["local_sgd_state"]}, "lightning", "_model_averager"),
        ({}, "torchmetrics", "_update_count"),
    ],
)
def test_a_release_without_a_private_name_is_refused(jobs: Jobs, config: Any, package: str, name: str) -> None:
    run = jobs.run(job="gpt", stop_after=0, missing_name=[package, name], **config)
    assert run.codes == [1]
    assert f"has no {name}, which an exact resume" in run.output


@full
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("auto_attach", "version"), [(False, None), (True, None), (True, "2.4")])
def test_baftd_check_reports_exact(tmp_path: Path, auto_attach: bool, version: str | None) -> None:
    scenario = {"default_outputs": True, "epochs": 3, "explicit": None if auto_attach else "gpt"}
    env = {**os.environ, "SCENARIO": json.dumps(scenario)}
    if version:
        env["PYTHONPATH"] = str(framework_path(f"lightning-{version}"))
    options = ["--steps", "14", "--kill-after", "8", *["--auto-attach"] * auto_attach]
    assert_exact([sys.executable, SCRIPTS / "lightning_script.py"], options=options, env=env, cwd=tmp_path)
