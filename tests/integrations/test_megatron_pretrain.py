"""Test `enable()` and auto-attach on a stand-in loop, and on Megatron-LM's.

The real loop comes from the checkout that MEGATRON_LM names, or from the wheel that `--latest` installs.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from baftd.run.auto_attach import AutoAttach
from baftd.supervision.rank_errors import classify
from baftd.supervision.rank_file import DIRECTORY_VARIABLE, RankDirectory
from scripts.harness.daemon import ROOT, Daemon, RunDirs, look_for
from scripts.harness.frameworks import framework_directory
from scripts.harness.redis_server import free_port
from scripts.harness.zygote import Zygote
from tests.support.check import assert_exact
from tests.support.framework_jobs import Jobs, Run, framework_path
from tests.support.rollback import ABANDONED, roll_back

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PROGRAM = "tests.support.programs.megatron_pretrain_job"
EVALUATION = "--eval-interval 2 --eval-iters 1"
COMMON = f"--global-batch-size 4 {EVALUATION}"
PIPELINE = "--pipeline-model-parallel-size 2"
PLAIN = f"{PIPELINE} --train-iters 8"
WHEEL_HAS_LOOP = (framework_directory("megatron") / "megatron/training").exists()
if WHEEL_HAS_LOOP:
    RAMP = f"{PLAIN} --step-batch-size-schedule 0:2,32:4"
else:
    RAMP = f"{PIPELINE} --train-samples 28 --rampup-batch-size 2 2 4"
VIRTUAL = f"{PLAIN} --num-layers 4 --num-layers-per-virtual-pipeline-stage 1 --bf16 --use-distributed-optimizer"
EXPERTS = (
    "--train-iters 8 --num-experts 2 --expert-model-parallel-size 2 --disable-bias-linear "
    "--moe-token-dispatcher-type allgather"
)
OWN = "--save own --load own --save-interval 4"
UNPROTECTED = {"BAFTD_ACCEPT": "not_attached"}


def checkout(directory: Path) -> Path:
    """Return a path from which to import the real loop. A checkout's files are linked into `directory`."""
    wheel = framework_path("megatron")  # it has the compiled dataset helpers
    if WHEEL_HAS_LOOP:
        return wheel
    if "MEGATRON_LM" not in os.environ:
        pytest.skip("set MEGATRON_LM to a checkout of Megatron-LM")
    for entry in Path(os.environ["MEGATRON_LM"]).resolve().iterdir():
        if entry.name not in ("tests", "scripts"):  # they would hide this project's
            (directory / entry.name).symlink_to(entry)
    return directory


class Pretrain:
    """Runs the program on two ranks, or the stand-in on one."""

    def __init__(self, jobs: Jobs, *, is_real: bool) -> None:
        self._jobs, self.is_real = jobs, is_real
        self.auto = AutoAttach("gpt", jobs.dirs.base / "auto")

    def __call__(self, arguments: str, *, auto: bool = False, **options: Any) -> Run:
        env = {k: v for k, v in self.auto.environment({}).items() if auto and k != "PYTHONPATH"}
        env |= options.pop("env", {})
        common = EVALUATION if "--step-batch-size-schedule" in arguments else COMMON
        options.setdefault("world", 1 + self.is_real)
        return self._jobs.run(arguments=f"{common} {arguments}", env=env, **options)


@pytest.fixture(scope="module", params=["stand-in", pytest.param("real", marks=pytest.mark.full)])
def loop(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Zygote, bool]]:
    is_real = request.param == "real"
    path = checkout(tmp_path_factory.mktemp("megatron-lm")) if is_real else framework_path("megatron")
    with Zygote(PROGRAM, path=[path]) as running:
        yield running, is_real


@pytest.fixture
def pretrain(loop: tuple[Zygote, bool], daemon: Daemon) -> Pretrain:
    return Pretrain(Jobs(loop[0], PROGRAM, daemon.dirs), is_real=loop[1])


def assert_continues(run: Run, reference: Run, start: int, *, allowed: tuple[str, ...] = ()) -> None:
    """Check that `run` trained the iterations from `start` on exactly as `reference`, with only `allowed` warnings."""
    for ours, theirs in zip(run.check().reports, reference.check().reports, strict=True):
        assert str(start) in ours["iterations"]
        assert ours["iterations"] == {key: each for key, each in theirs["iterations"].items() if int(key) >= start}
    warnings = [line for line in run.output.splitlines() if "baftd: warning" in line or "WARNING:baftd" in line]
    assert not [line for line in warnings if not any(text in line for text in ("durable", *allowed))]


def has_read_own(run: Run) -> bool:
    """Return whether the ranks opened Megatron's checkpoint, which all must do alike."""
    (answer,) = {report["has_read_own"] for report in run.check().reports}
    return bool(answer)


def test_resume_after_a_ramp_a_skipped_iteration_and_an_older_checkpoint(pretrain: Pretrain) -> None:
    batches = PLAIN if WHEEL_HAS_LOOP else RAMP  # with --save, 0.21 exits whenever the batch size changes
    arguments = f"{batches} --iterations-to-skip 4 --num-workers 1"
    reference = pretrain(f"{arguments} --save reference --save-interval 4").check()
    pretrain(f"{arguments} {OWN}", job="gpt", kill=5).check_killed()
    run = pretrain(f"{arguments} {OWN}", job="gpt")
    assert_continues(run, reference, 5)
    assert run.reports[0]["operations"]["8"] == reference.reports[0]["operations"]["8"]
    assert run.reports[0]["paused"] == [True] * 3
    assert not has_read_own(run)
    if WHEEL_HAS_LOOP:  # iteration 4 was skipped
        assert run.reports[0]["resume_fields"] == [5, run.reports[0]["operations"]["8"] * 4 / 7]


@pytest.mark.full
@pytest.mark.parametrize("fallback", [3, 5])
def test_a_damaged_step_is_not_compared_with_megatrons(
    loop: tuple[Zygote, bool], run_dirs: RunDirs, fallback: int
) -> None:
    pretrain = Pretrain(Jobs(loop[0], PROGRAM, run_dirs), is_real=loop[1])
    pretrain(f"{PLAIN} {OWN} --exit-interval 4").check()
    settings = {"durable_dir": str(run_dirs.durable), "durable_every": "1 h"}
    with Daemon(run_dirs, **settings):
        pretrain(PLAIN, job="gpt", durable=[fallback, 7], kill=7).check_killed()
    shutil.rmtree(run_dirs.shm)
    run_dirs.shm.mkdir(mode=0o700)
    shard = max(look_for(run_dirs.durable, "step-7.*/*.safetensors"))
    data = bytearray(shard.read_bytes())
    data[len(data) // 2] ^= 1
    shard.write_bytes(data)
    with Daemon(run_dirs, **settings):
        run = pretrain(f"{PLAIN} --load own", job="gpt")
    is_own_newer = fallback < 4
    reference = pretrain(f"{PLAIN} --load own" if is_own_newer else PLAIN)
    assert_continues(run, reference, max(fallback, 4), allowed=("passed_over", "newer_checkpoint"))
    assert has_read_own(run) == is_own_newer


@pytest.mark.full
def test_the_load_is_kept_if_it_may_supply_more(pretrain: Pretrain) -> None:
    reference = pretrain(PLAIN)
    pretrain(f"{PLAIN} {OWN} --exit-interval 4").check()
    cases = [{"wrap": "load_checkpoint"}, {"wrap": "setup_model_and_optimizer"}, {"unsaved_entry": True}]
    for number, options in enumerate(cases):
        pretrain(PLAIN, job=f"gpt{number}", kill=5).check_killed()
        run = pretrain(f"{PLAIN} --load own", job=f"gpt{number}", **options)
        assert_continues(run, reference, 5, allowed=("entries that the model adds",))
        assert has_read_own(run), options


@pytest.mark.full
@pytest.mark.parametrize("loop", ["real"], indirect=True)
def test_the_load_is_kept_only_for_another_layout(pretrain: Pretrain) -> None:
    arguments = f"--train-iters 8 {OWN}"
    pretrain(arguments, job="gpt", kill=5).check_killed()
    assert not has_read_own(pretrain("--train-iters 8 --load own --exit-interval 6", job="gpt", reshard=True))
    env = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    run = pretrain(arguments, job="gpt", reshard=True, world=1, env=env)
    assert has_read_own(run)
    assert list(run.reports[0]["iterations"]) == ["6", "7"]


@pytest.mark.full
@pytest.mark.parametrize("loop", ["real"], indirect=True)
def test_a_job_that_began_from_megatrons_checkpoint_resumes(pretrain: Pretrain) -> None:
    layout = "--train-iters 8 --bf16 --ckpt-format torch"
    if WHEEL_HAS_LOOP:  # without Apex, 0.16 cannot load its own file of this optimizer
        layout += " --use-distributed-optimizer"
    pretrain(f"{layout} {OWN} --exit-interval 4").check()
    arguments = f"{layout} --load own"
    env = {"TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD": "1"}
    pretrain(arguments, job="gpt", kill=6, env=env).check_killed()
    run = pretrain(arguments, job="gpt")
    assert_continues(run, pretrain(arguments, env=env), 6)
    assert not has_read_own(run)


@pytest.mark.full
def test_a_failed_load_costs_no_progress(pretrain: Pretrain, daemon: Daemon) -> None:
    pretrain(PLAIN, job="gpt", kill=2).check_killed()
    pretrain(f"{PLAIN} {OWN} --exit-interval 4").check()
    shutil.rmtree(daemon.dirs.base / "own/iter_0000004")
    failed = pretrain(f"{PLAIN} --load own", job="gpt")
    assert any(failed.codes)
    assert not failed.reports[0]["iterations"]
    assert_continues(pretrain(PLAIN, job="gpt"), pretrain(PLAIN), 2)


@pytest.mark.full
def test_a_tracker_that_names_another_iteration(pretrain: Pretrain, daemon: Daemon) -> None:
    pretrain(f"{PLAIN} {OWN} --exit-interval 4").check()
    own = daemon.dirs.base / "own"
    (own / "iter_0000004").rename(own / "iter_0000007")
    (own / "latest_checkpointed_iteration.txt").write_text("7")
    (own / "latest_train_state.pt").unlink(missing_ok=True)
    arguments = f"{PLAIN} --load own"
    pretrain(arguments, job="gpt", kill=5).check_killed()
    assert_continues(pretrain(arguments, job="gpt"), pretrain(arguments), 5)


@pytest.mark.full
def test_a_long_load_is_followed_by_a_new_attempt(pretrain: Pretrain, daemon: Daemon) -> None:
    pretrain(f"{PLAIN} {OWN} --exit-interval 4").check()
    arguments = f"{PLAIN} --load own"
    assert_continues(pretrain(arguments, job="gpt", slow_load=True), pretrain(arguments), 4)
    assert "the job attaches again" in daemon.log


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


@pytest.mark.full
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


@pytest.mark.full
@pytest.mark.parametrize("loop", ["stand-in"], indirect=True)
def test_a_request_for_another_gpu_is_kept_without_baftd_run(pretrain: Pretrain) -> None:
    arguments = f"{PLAIN} {OWN} --nan-iteration 3"
    assert pretrain(arguments, job="gpt").codes == [16]
    assert pretrain(arguments, job="gpt").reports[0]["has_read_own"]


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
    pretrain(f"{arguments} {OWN}").check()
    pretrain(arguments, auto=True, kill=1).check_killed()
    roll_back(daemon, "gpt", 1)
    run = pretrain(f"{arguments} --load own", auto=True)
    assert ABANDONED in run.output
    assert_continues(run, pretrain(arguments), 1, allowed=(ABANDONED,))
    assert not has_read_own(run)


@pytest.mark.full
def test_auto_attach_that_fails_leaves_the_load_to_megatron(pretrain: Pretrain) -> None:
    pretrain(f"{PLAIN} {OWN} --exit-interval 4").check()
    run = pretrain(f"{PLAIN} --load own", auto=True, remove="save_checkpoint_and_time", env=UNPROTECTED)
    assert run.check().reports == pretrain(f"{PLAIN} --load own").check().reports


@pytest.mark.full
def test_incompatible_release_names_the_supported_ones(pretrain: Pretrain) -> None:
    message = "has no save_checkpoint_and_time. Install a version from 0.12"
    for form in ({"job": "gpt"}, {"auto": True}):
        refused = pretrain(PLAIN, remove="save_checkpoint_and_time", **form)
        assert message in " ".join(refused.output.split())
        assert not refused.reports[0]["iterations"]
    accepted = pretrain(PLAIN, auto=True, remove="save_checkpoint_and_time", env=UNPROTECTED)
    assert len(accepted.check().reports[0]["iterations"]) == 8
    assert message in " ".join(pretrain.auto.report().summary().split())


@pytest.mark.full
@pytest.mark.parametrize("loop", ["real"], indirect=True)
@pytest.mark.parametrize(
    ("layout", "source"),
    [(VIRTUAL, "--load own --finetune"), (EXPERTS, "--pretrained-checkpoint own")],
    ids=["virtual", "experts"],
)
def test_interrupted_fine_tuning_resumes(pretrain: Pretrain, layout: str, source: str) -> None:
    pretrain(f"{layout} {OWN} --exit-interval 6").check()
    arguments = f"{layout} {source}"
    pretrain(arguments, job="gpt", kill=4).check_killed()
    run = pretrain(arguments, job="gpt")
    assert_continues(run, pretrain(arguments), 4)
    assert not has_read_own(run)


@pytest.mark.full
def test_check_says_exact(tmp_path: Path) -> None:
    links = tmp_path / "megatron-lm"
    links.mkdir()
    env = {**os.environ, "PYTHONPATH": f"{checkout(links)}{os.pathsep}{ROOT}", "GLOO_SOCKET_IFNAME": "lo"}
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    command = [*launcher, "-m", "scripts.harness.megatron_lm", *f"{COMMON} {PLAIN}".split()]
    options = ("--auto-attach", "--steps", "7", "--kill-after", "4")
    assert assert_exact(command, options=options, env=env, cwd=tmp_path)["warnings"] == []
