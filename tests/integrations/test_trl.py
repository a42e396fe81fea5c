"""Kill and resume TRL's trainers, and compare the weights and logged metrics with an uninterrupted run.

DPO and GRPO update their reference model every second step. GRPO also trains twice on each generation and adapts its
entropy coefficient. The kills come before the reference first changes, and in the middle of a generation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from baftd.run.auto_attach import AutoAttach
from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, framework_path
from tests.support.transformers_jobs import RESUME, Trainers, parts_read

pytestmark = pytest.mark.slow

PROGRAM = "tests.support.programs.trl_job"
TRAINERS = ["sft", "dpo", "grpo"]


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM, path=[framework_path("trl")]) as server:
        yield server


@pytest.fixture
def trainers(zygote: Zygote, daemon: Daemon) -> Trainers:
    return Trainers(Jobs(zygote, PROGRAM, daemon.dirs))


@pytest.mark.parametrize(
    "trainer", [pytest.param("sft", marks=pytest.mark.full), pytest.param("dpo", marks=pytest.mark.full), "grpo"]
)
def test_resumes_exactly(trainers: Trainers, trainer: str) -> None:
    first = trainers.run(trainer=trainer, kill=1).check_killed()
    second = trainers.check_resume([4, 5], trainer=trainer)
    for event in ("unsaved_state", "state_not_loaded", "dataloader_inexact"):
        assert event not in first.output + second.output


@pytest.mark.full
@pytest.mark.parametrize("trainer", TRAINERS)
def test_resumes_on_two_ranks(trainers: Trainers, trainer: str) -> None:
    trainers.check_resume([1, 5], trainer=trainer, world=2)


@pytest.mark.full
@pytest.mark.parametrize("trainer", TRAINERS)
def test_resumes_under_auto_attach(trainers: Trainers, daemon: Daemon, trainer: str) -> None:
    auto = AutoAttach("gpt", daemon.dirs.base / "records")
    trainers.run(trainer=trainer, kill=5, enable={"auto": True}, env=auto.environment({})).check_killed()
    report = trainers.finish(trainer=trainer, enable={"auto": True}, env=auto.environment({}))
    assert (report["starts"], report["result"]) == ([5], trainers.reference(trainer=trainer))
    assert auto.report().attached == ["gpt"]


@pytest.mark.full
@pytest.mark.parametrize("trainer", TRAINERS)
def test_reads_an_older_checkpoint_only_for_an_overridden_load(trainers: Trainers, trainer: str) -> None:
    args = {"save_strategy": "steps", "save_steps": 3}
    trainers.run(trainer=trainer, args=args, kill=5).check_killed()
    run = trainers.run(trainer=trainer, args=args, train=RESUME).check()
    assert (run.reports[0]["starts"], run.reports[0]["result"]) == ([5], trainers.reference(trainer=trainer, args=args))
    assert parts_read(run) == ({"weights", "optimizer"} if trainer == "grpo" else set())


@pytest.mark.full
def test_resumes_a_reference_model_under_fsdp2(trainers: Trainers) -> None:
    args = {"fsdp": True, "fsdp_config": {"version": 2, "sync_module_states": False}}
    trainers.check_resume([1, 5], trainer="dpo", world=2, args=args)


@pytest.mark.full
def test_resumes_a_generation_that_spans_accumulated_steps(trainers: Trainers) -> None:
    args = {"gradient_accumulation_steps": 2, "steps_per_generation": 4, "per_device_train_batch_size": 2}
    trainers.check_resume([3, 6], trainer="grpo", args=args)


@pytest.mark.full
def test_resharding_keeps_the_reference_model_and_reports_lost_completions(trainers: Trainers) -> None:
    trainers.run(trainer="grpo", world=2, kill=5).check_killed()
    args = {"ignore_data_skip": True, "max_steps": 5}
    env = {"BAFTD_ACCEPT": "other_experiment"}  # the lower limit leaves no step, and changes the schedule
    run = trainers.run(trainer="grpo", args=args, enable={"reshard": True}, env=env).check()
    assert "are generated again" in run.output
    expected = trainers.reference(trainer="grpo", world=2, stop=5)
    assert run.reports[0]["result"]["reference"] == expected["reference"]


def test_a_release_without_the_buffer_of_completions_is_refused(trainers: Trainers) -> None:
    run = trainers.run(trainer="grpo", missing_name=["trl", "_buffered_inputs"])
    assert (run.codes, run.reports) == ([1], [None])
    assert "has no _buffered_inputs, which an exact resume with GRPOTrainer needs" in run.output
