"""Kill and resume DeepSpeed jobs, and compare them with uninterrupted runs that do not use baftd."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import look_for
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, Run, framework_path
from tests.support.rollback import ABANDONED, roll_back

pytestmark = pytest.mark.slow

PROGRAM = "tests.support.programs.deepspeed_job"
AUTO = {"BAFTD_INTERVAL": "auto"}
RARELY = {"BAFTD_INTERVAL": "1000 steps"}
OFFLOAD = {"offload_optimizer": {"device": "cpu", "pin_memory": False}}


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM, path=[framework_path("deepspeed")]) as started:
        yield started


@pytest.fixture
def jobs(zygote: Zygote, daemon: Any) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


def full(*arguments: Any) -> Any:
    return pytest.param(*arguments, marks=pytest.mark.full)


def values(run: Run, key: str) -> list[Any]:
    """Return one entry of every rank's report."""
    assert all(key in each for each in run.check().reports), f"{run.reports}\n{run.output[-8000:]}"
    return [each[key] for each in run.reports]


@pytest.mark.sample("1-3-fp16-more4")
@pytest.mark.parametrize(
    ("world", "stage", "precision", "more"),
    [
        full(1, 0, "fp32", {}),
        (1, 0, "fp16", {"step_on": "update"}),
        (1, 1, "bf16", {"loader": "deepspeed", "teacher": "module"}),
        (1, 2, "fp32", {"zero": OFFLOAD}),
        (1, 3, "fp16", {"zero": {**OFFLOAD, "offload_param": {"device": "cpu"}}}),
        full(2, 0, "bf16", {"loader": "deepspeed"}),
        full(2, 1, "fp32", {"step_on": "update"}),
        (2, 1, "bf16", {"config": {"data_types": {"grad_accum_dtype": "fp32"}}}),
        (2, 2, "fp16", {"zero": {"round_robin_gradients": True}}),
        full(2, 3, "fp32", {"loader": "deepspeed", "teacher": "module"}),
        full(1, 0, "fp32", {"teacher": "engine"}),
        (2, 3, "bf16", {"step_on": "update", "teacher": "engine"}),
    ],
)
def test_resume_mid_epoch_and_at_epoch_end(jobs: Jobs, world: int, stage: int, precision: str, more: Any) -> None:
    config = {"world": world, "stage": stage, "precision": precision, **more}
    reference = jobs.run(**config)
    jobs.run(job="a", kill_at=6, **config).check_killed()  # the end of the first epoch
    jobs.run(job="a", kill_at=11, **config).check_killed()  # in the middle of an epoch and of an accumulation
    run = jobs.run(job="a", **config)
    assert values(run, "resumed") == [5] * world
    assert values(run, "start") == [5 if more.get("step_on") == "update" else 10] * world
    assert values(run, "final") == values(reference, "final")
    assert values(run, "steps") == [9] * world
    assert values(run, "torn") == [0] * world
    assert "WARNING baft" not in run.output
    if precision == "fp16":
        assert run.reports[0]["final"]["skipped_steps"] == 3


@pytest.mark.full
def test_resume_after_an_overflow_in_the_first_step(jobs: Jobs) -> None:
    config = {"stage": 2, "precision": "fp16", "epochs": 2}
    jobs.run(job="a", kill_at=2, **config).check_killed()
    run = jobs.run(job="a", **config)
    assert values(run, "resumed") == [1]
    assert values(run, "final") == values(jobs.run(**config), "final")


@pytest.mark.full
def test_kill_without_waiting_for_the_commit(jobs: Jobs) -> None:
    config = {"stage": 3, "precision": "bf16", "loader": "range"}
    jobs.run(job="a", kill_at=4, **config).check_killed()
    jobs.run(job="a", kill_at=15, wait=False, **config).check_killed()
    run = jobs.run(job="a", **config)
    assert 2 <= values(run, "resumed")[0] <= 7
    assert values(run, "final") == values(jobs.run(**config), "final")


@pytest.mark.full
@pytest.mark.parametrize(("env", "loader"), [(AUTO, "torch"), full(RARELY, "range")], ids=["auto", "rarely"])
def test_save_and_finish_during_an_accumulation(jobs: Jobs, env: dict[str, str], loader: str) -> None:
    config = {"stage": 2, "accumulation": 4, "loader": loader, "env": env}
    jobs.run(job="a", kill_at=10, **config).check_killed()
    run = jobs.run(job="a", **config)  # ends two micro-batches after update 4
    assert values(run, "resumed") == [2]
    assert values(run, "final") == values(jobs.run(**config), "final")
    again = jobs.run(job="a", **config)
    assert values(again, "resumed") == [4]
    assert values(again, "final") == values(run, "final")
    assert values(jobs.run(job="a", epochs=4, **config), "final") == values(jobs.run(epochs=4, **config), "final")


@pytest.mark.full
def test_step_before_the_update_takes_no_checkpoint(jobs: Jobs) -> None:
    run = jobs.run(job="a", stage=2, epochs=1, step_on="early").check()
    assert "gradient accumulation is in progress" in run.output
    assert not look_for(jobs.dirs.durable, "*.safetensors")


@pytest.mark.full
@pytest.mark.parametrize(("stage", "precision"), [full(2, "bf16"), (3, "fp32")])
def test_export_has_whole_weights_under_their_names(jobs: Jobs, stage: int, precision: str) -> None:
    import torch
    from safetensors.torch import load_file

    base = jobs.dirs.base
    config = {"epochs": 1, "accumulation": 4, "weights_to": "weights"}  # ends during an accumulation
    run = jobs.run(job="a", world=2, stage=stage, precision=precision, env=RARELY, **config)
    assert values(run, "torn") == [0, 0]
    command = [
        sys.executable,
        "-m",
        "baftd.cli.main",
        "restore",
        "--job",
        "a",
        "--to",
        "out",
        "--format",
        "safetensors",
    ]
    done = subprocess.run(command, env=jobs.dirs.environ(), cwd=base, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    exported = {name: t for path in (base / "out").glob("*.safetensors") for name, t in load_file(path).items()}
    weights = torch.load(base / "weights.0")
    for name in set(weights) - {"mean", "head.weight"}:  # the buffer differs by rank, and head.weight is tied
        assert torch.equal(exported[f"model.{name}"], weights[name]), name
    assert ("optim.0.group0.0" in exported) == (precision == "bf16")  # masters are saved only if they add precision
    assert "optim.0.group0.0.exp_avg" in exported


@pytest.mark.full
def test_changed_partitioning_is_refused(jobs: Jobs) -> None:
    jobs.run(job="a", stage=2, kill_at=2).check_killed()
    for change, message in [
        ({"stage": 3}, "the ZeRO stage was 2 and is now 3"),
        ({"precision": "bf16"}, "the precision was fp32 and is now bf16"),
        ({"model": "reordered"}, "parameter order"),
        ({"world": 2, "reshard": True}, "the world size was 1 and is now 2"),
    ]:
        run = jobs.run(job="a", **{"stage": 2, **change})
        assert any(message in each for each in values(run, "message")), run.reports
        assert not any(values(run, "micro_steps"))
    assert values(jobs.run(job="a", stage=2, epochs=1), "resumed") == [1]


@pytest.mark.full
def test_reshard_without_zero(jobs: Jobs) -> None:
    config = {"precision": "bf16", "epochs": 1}
    first = jobs.run(job="a", **config)
    run = jobs.run(job="a", world=2, reshard=True, **config)
    assert values(run, "resumed") == [3, 3]
    assert values(run, "final") == values(first, "final") * 2


@pytest.mark.full
def test_changed_accumulation_starts_a_full_one(jobs: Jobs) -> None:
    jobs.run(job="a", stage=1, kill_at=2).check_killed()
    run = jobs.run(job="a", stage=1, accumulation=4, epochs=1)
    assert values(run, "final")[0]["counters"] == [2, 8 + 16, 8]


@pytest.mark.full
def test_a_job_moves_with_its_initial_step(jobs: Jobs) -> None:
    jobs.run(job="old", epochs=2, save_native_at=4)
    config = {"epochs": 2, "load_native": "before", "resume": {"initial_step": 2, "initial_position": [0, 4]}}
    reference = jobs.run(job="reference", **config)
    assert [values(reference, key) for key in ("start", "steps")] == [[2], [6]]
    jobs.run(job="job", kill_at=4, **config).check_killed()
    run = jobs.run(job="job", **config)
    assert (values(run, "resumed"), values(run, "final")) == ([4], values(reference, "final"))


@pytest.mark.full
def test_native_checkpoint(jobs: Jobs) -> None:
    config = {"stage": 3, "precision": "bf16", "epochs": 2}
    reference = jobs.run(**config)
    jobs.run(job="older", kill_at=2, **config).check_killed()
    jobs.run(job="newer", save_native_at=4, kill_at=8, **config).check_killed()
    assert "already at step 2" in values(jobs.run(job="older", load_native="before", **config), "message")[0]
    assert "replaced the state" in values(jobs.run(job="newer", load_native="after", **config), "message")[0]
    run = jobs.run(job="newer", load_native="before", **config)
    assert values(run, "resumed") == [4]
    assert values(run, "final") == values(reference, "final")
    assert "continues from baftd's checkpoint of step 4" in run.output
    assert values(jobs.run(job="new", load_native="before", **config), "steps") == [8]


@pytest.mark.full
@pytest.mark.parametrize("resume", [{}, {"initial_step": 2, "initial_position": [0, 4]}], ids=["inferred", "stated"])
def test_a_rollback_holds_against_a_native_checkpoint(jobs: Jobs, daemon: Any, resume: dict[str, Any]) -> None:
    config = {"stage": 2, "precision": "bf16", "epochs": 2}
    reference = jobs.run(**config)
    jobs.run(job="files", save_native_at=4, **config).check()
    jobs.run(job="job", kill_at=2, **config).check_killed()
    roll_back(daemon, "job", 1)
    run = jobs.run(job="job", load_native="before", resume=resume, **config)
    assert (values(run, "resumed"), values(run, "final")) == ([1], values(reference, "final"))
    assert ABANDONED in run.output


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"model": "pipeline"}, "PipelineEngine is not supported"),
        ({"teacher": "trained"}, "teacher is a second DeepSpeed engine with an optimizer"),
        ({"model": "moe"}, "(MoE) is not supported"),
        ({"stage": 2, "zero": {"offload_optimizer": {"device": "nvme", "pin_memory": False}}}, "NVMe offload"),
        ({"stage": 2, "attach": "wrapper"}, "integrations.deepspeed.attach"),
        ({"stage": 3, "attach": "inner"}, "integrations.deepspeed.attach"),
    ],
)
def test_unsupported_engine_is_refused(jobs: Jobs, config: dict[str, Any], message: str) -> None:
    run = jobs.run(job="a", **config)
    assert message in values(run, "message")[0]
    assert values(run, "micro_steps") == [0]


@pytest.mark.full
def test_additions_to_native_checkpoints_are_named(jobs: Jobs) -> None:
    output = jobs.run(job="a", additions=True, save_native_at=4, epochs=1).check().output
    assert "TaggingEngine overrides module_state_dict()" in output
    assert "does not save best_loss from the client_state" in output


@pytest.mark.full
def test_plain_attach_with_the_inner_optimizer(jobs: Jobs) -> None:
    config = {"stage": 2, "precision": "bf16", "step_on": "update", "attach": "inner", "epochs": 2}
    jobs.run(job="a", kill_at=4, **config).check_killed()
    assert "no DeepSpeed engine state" in values(jobs.run(job="a", stage=2, precision="bf16"), "message")[0]
    run = jobs.run(job="a", **config)
    assert values(run, "start") == [2]
    assert run.reports[0]["final"]["weights"] == values(jobs.run(**config), "final")[0]["weights"]
    assert "step counters" in run.output


@pytest.mark.full
def test_documented_example(jobs: Jobs) -> None:
    page = Path(__file__).parents[2] / "docs/deepspeed.md"
    source = page.read_text().split("```python\n")[1].split("```")[0]
    assert values(jobs.run(source=source), "steps") == [24]
    assert values(jobs.run(source=source), "trained") == [False]
