"""Test `enable()` and auto-attach on a stand-in loop, and on the checkout of Megatron-LM that MEGATRON_LM names."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from baftd.launch.auto_attach import AutoAttach
from baftd.supervision._errors import classify
from baftd.supervision.rank_file import DIRECTORY_VARIABLE, RankDirectory
from scripts.harness.daemon import ROOT, Daemon, RunDirs
from scripts.harness.zygote import Zygote
from tests.support.check import assert_exact
from tests.support.framework_jobs import Jobs, Run, framework_path
from tests.support.rollback import ABANDONED, roll_back

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PROGRAM = "tests.support.programs.megatron_pretrain_job"
COMMON = "--global-batch-size 4 --eval-interval 2 --eval-iters 1"
PIPELINE = "--pipeline-model-parallel-size 2"
PLAIN = f"{PIPELINE} --train-iters 8"
RAMP = f"{PIPELINE} --train-samples 28 --rampup-batch-size 2 2 4"
VIRTUAL = f"{PLAIN} --num-layers 4 --num-layers-per-virtual-pipeline-stage 1 --bf16 --use-distributed-optimizer"
OWN = "--save own --load own --save-interval 4"


def checkout() -> Path:
    framework_path("megatron")  # it has the compiled dataset helpers
    if "MEGATRON_LM" not in os.environ:
        pytest.skip("set MEGATRON_LM to a checkout of Megatron-LM")
    return Path(os.environ["MEGATRON_LM"]).resolve()


class Pretrain:
    """Runs the program on two ranks, or the stand-in on one."""

    def __init__(self, jobs: Jobs, *, is_real: bool) -> None:
        self._jobs, self.is_real = jobs, is_real
        self.auto = AutoAttach("gpt", jobs.dirs.base / "auto")

    def __call__(self, arguments: str, *, auto: bool = False, **options: Any) -> Run:
        env = {k: v for k, v in self.auto.environment({}).items() if auto and k != "PYTHONPATH"}
        env |= options.pop("env", {})
        return self._jobs.run(world=1 + self.is_real, arguments=f"{COMMON} {arguments}", env=env, **options)


@pytest.fixture(scope="module", params=["stand-in", pytest.param("real", marks=pytest.mark.full)])
def loop(request: pytest.FixtureRequest) -> Iterator[tuple[Zygote, bool]]:
    is_real = request.param == "real"
    with Zygote(PROGRAM, path=[checkout() if is_real else framework_path("megatron")]) as running:
        yield running, is_real


@pytest.fixture
def pretrain(loop: tuple[Zygote, bool], daemon: Daemon) -> Pretrain:
    return Pretrain(Jobs(loop[0], PROGRAM, daemon.dirs), is_real=loop[1])


def assert_continues(run: Run, reference: Run, start: int) -> None:
    """Check that `run` trained the iterations from `start` on exactly as `reference`, without a warning."""
    for ours, theirs in zip(run.check().reports, reference.check().reports, strict=True):
        assert str(start) in ours["iterations"]
        assert ours["iterations"] == {key: each for key, each in theirs["iterations"].items() if int(key) >= start}
    assert not [line for line in run.output.splitlines() if "baftd: warning" in line and "durable" not in line]


def test_resume_after_a_ramp_a_skipped_iteration_and_an_older_checkpoint(pretrain: Pretrain) -> None:
    arguments = f"{RAMP} --iterations-to-skip 4 --num-workers 1"
    reference = pretrain(f"{arguments} --save reference --save-interval 4")
    pretrain(f"{arguments} {OWN}", job="gpt", kill=5).check_killed()
    run = pretrain(f"{arguments} {OWN}", job="gpt")
    assert_continues(run, reference, 5)
    assert run.reports[0]["operations"]["8"] == reference.reports[0]["operations"]["8"]
    assert run.reports[0]["paused"] == [True] * 3


@pytest.mark.full
def test_auto_attach_resumes_after_an_exit_interval(pretrain: Pretrain) -> None:
    arguments = f"{PLAIN} --dataloader-type cyclic"
    runs = [pretrain(f"{arguments} --exit-interval 5", auto=True, mindspeed=not pretrain.is_real) for _ in range(2)]
    runs[0].check()
    assert_continues(runs[1], pretrain(arguments), 5)
    assert pretrain.auto.report().summary() == "auto-attach: checkpointed job gpt."


@pytest.mark.full
@pytest.mark.parametrize("loop", ["real"], indirect=True)
def test_auto_attach_extends_a_finished_job(loop: tuple[Zygote, bool], run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)):
        pretrain = Pretrain(Jobs(loop[0], PROGRAM, run_dirs), is_real=True)
        pretrain(PLAIN, auto=True).check()
        pretrain.auto = AutoAttach("gpt", run_dirs.base / "second launch")
        run = pretrain(f"{PIPELINE} --train-iters 10 --lr-decay-iters 10 --override-opt_param-scheduler", auto=True)
    assert min(map(int, run.check().reports[0]["iterations"])) == 8


@pytest.mark.parametrize("loop", ["stand-in"], indirect=True)
def test_a_request_for_another_gpu_is_the_error_of_its_rank(pretrain: Pretrain, tmp_path: Path) -> None:
    with closing(RankDirectory(tmp_path / "ranks", probes=False)) as ranks:
        env = {DIRECTORY_VARIABLE: str(ranks.path)}
        for _ in range(2):
            assert pretrain(f"{PLAIN} {OWN} --nan-iteration 3", job="gpt", env=env).codes == [16]
        errors = [rank.error for rank in ranks.read()]
        on_a_spare = pretrain(f"{PLAIN} {OWN} --nan-iteration 99", job="gpt", env=env)
    assert [classify(error.summary, error.traceback) for error in errors] == ["own"] * 2
    assert all("on another GPU" in error.summary for error in errors)
    assert list(on_a_spare.check().reports[0]["iterations"]) == list("34567")


def test_newer_checkpoint_of_megatron_is_kept(pretrain: Pretrain) -> None:
    pretrain(PLAIN, job="gpt", kill=2).check_killed()
    pretrain(f"{PLAIN} {OWN} --exit-interval 4").check()
    run = pretrain(f"{PLAIN} --load own", job="gpt", auto=True).check()
    assert "Megatron's checkpoint is at iteration 4 and baftd's at 2" in run.output
    assert run.reports[0]["iterations"] == pretrain(f"{PLAIN} --load own").check().reports[0]["iterations"]


@pytest.mark.full
@pytest.mark.parametrize("arguments", [PLAIN, RAMP], ids=["plain", "ramp"])
def test_a_rollback_holds_against_the_last_checkpoint_of_megatron(
    pretrain: Pretrain, daemon: Daemon, arguments: str
) -> None:
    reference = pretrain(f"{arguments} {OWN}").check()
    pretrain(arguments, auto=True, kill=1).check_killed()
    roll_back(daemon, "gpt", 1)
    run = pretrain(f"{arguments} --load own", auto=True)
    assert ABANDONED in run.output
    other_lines = [line for line in run.output.splitlines() if ABANDONED not in line]
    assert_continues(Run(run.codes, "\n".join(other_lines), run.reports), reference, 1)


@pytest.mark.full
def test_incompatible_release_names_the_supported_ones(pretrain: Pretrain) -> None:
    message = "has no save_checkpoint_and_time. Install a version from 0.12"
    refused = pretrain(PLAIN, job="gpt", remove="save_checkpoint_and_time")
    assert message in " ".join(refused.output.split())
    assert not refused.reports[0]["iterations"]
    assert len(pretrain(PLAIN, auto=True, remove="save_checkpoint_and_time").check().reports[0]["iterations"]) == 8
    assert message in " ".join(pretrain.auto.report().summary().split())


@pytest.mark.full
@pytest.mark.parametrize("loop", ["real"], indirect=True)
@pytest.mark.parametrize(
    "layout", [VIRTUAL, "--train-iters 8 --num-experts 2 --expert-model-parallel-size 2 --disable-bias-linear"]
)
def test_interrupted_fine_tuning_resumes(pretrain: Pretrain, layout: str) -> None:
    pretrain(f"{layout} {OWN} --exit-interval 6").check()
    arguments = f"{layout} --load own --finetune"
    pretrain(arguments, job="gpt", kill=4).check_killed()
    assert_continues(pretrain(arguments, job="gpt"), pretrain(arguments), 4)


@pytest.mark.full
def test_check_says_exact(tmp_path: Path) -> None:
    env = {**os.environ, "PYTHONPATH": f"{checkout()}{os.pathsep}{ROOT}", "GLOO_SOCKET_IFNAME": "lo"}
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    command = [*launcher, "-m", "scripts.harness.megatron_lm", *f"{COMMON} {PLAIN}".split()]
    options = ("--auto-attach", "--steps", "7", "--kill-after", "4")
    assert assert_exact(command, options=options, env=env, cwd=tmp_path)["warnings"] == []
