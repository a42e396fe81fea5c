"""Healthy programs finish under `--unattended` as they do without it, and programs that only look busy are ended."""

import os
import sys

import pytest

from scripts.harness.daemon import ROOT
from tests.support.framework_jobs import framework_path

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

LIMIT = 10
LOWER_LIMIT = f"""
import runpy, sys, baftd.run.limits as limits
limits.MIN_LIMIT, limits.GAP_FACTOR = {LIMIT}, 0
del sys.argv[:3]
runpy.run_module(sys.argv[0], run_name="__main__")
"""
"""Precedes `python -m baftd.cli.main`, and makes the learned limit short. The site tests the real one."""
HEALTHY = (
    "validation", "rollouts", "other_model", "export", "torch_recompilation", "jax_recompilation",
    "mindspore_validation", "mindspore_recompilation", "lightning_epoch_hook", "lightning_end_hook",
)  # fmt: skip
SWEEP = """
import sys, time, numpy, baft_client
for trial, factor in enumerate(map(float, sys.argv[2:])):
    weights = numpy.ones(8)
    with baft_client.attach_arrays(f"{sys.argv[1]}{trial}", {"w": weights}) as ckpt:
        for step in range(ckpt.resume() + 1, 151 if factor != 1 else 11):
            with ckpt.update():
                weights *= factor if step > 10 else 1
            time.sleep(0.05)
            ckpt.step()
    print("trial", trial, "has", weights[0], flush=True)
"""
UPLOAD = """
import sys, numpy, baft_client
with baft_client.attach_arrays("job", {"w": numpy.ones(8)}) as ckpt:
    for step in range(ckpt.resume(), 5):
        ckpt.step()
print("uploaded", flush=True)
sys.exit(3)
"""


def only_first_in_ci(names):
    return [pytest.param(name, marks=pytest.mark.full if index else ()) for index, name in enumerate(names)]


def start(launch, program, job, seconds, *flags):
    path = [ROOT, framework_path("jax")] if program.startswith("jax") else [ROOT]
    command = [sys.executable, "-m", "tests.support.programs.healthy_job", program, job, str(seconds)]
    env = {"PYTHONPATH": os.pathsep.join(map(str, path))}
    return launch(command, "--max-restarts=0", *flags, prefix=[sys.executable, "-c", LOWER_LIMIT], env=env)


@pytest.mark.parametrize("program", only_first_in_ci(HEALTHY))
def test_work_between_steps_is_not_cut_short(launch, run_dirs, program):
    control = start(launch, program, "control", 0)
    assert control.wait() == 0, control.output
    run = start(launch, program, "job", 2 * LIMIT, "--unattended")
    assert run.wait() == 0, run.output
    assert (run_dirs.base / "job.txt").read_text() == (run_dirs.base / "control.txt").read_text()


@pytest.mark.full
@pytest.mark.parametrize("program", ["polling_in_model", "polling", "spinning"])
def test_polling_and_spinning_are_no_progress(launch, program):
    run = start(launch, program, "job", 300, "--unattended")
    assert run.wait() == 124, run.output
    assert "the restart may not repeat it" in run.output


@pytest.mark.full
def test_an_explicit_timeout_ends_work_too(launch):
    run = start(launch, "validation", "job", 300, "--unattended", f"--hang-timeout={LIMIT}s")
    assert run.wait() == 124, run.output
    assert "the restart may not repeat it" in run.output


@pytest.mark.full
@pytest.mark.parametrize("flags", [["--unattended"], []], ids=str)
def test_a_diverged_trial_does_not_end_a_sweep(launch, run_dirs, flags):
    run = launch([sys.executable, "-c", SWEEP, "trial", "1", "nan", "1"], f"--durable-dir={run_dirs.durable}", *flags)
    assert run.wait() == 0, run.output
    assert run.output.count("trial 2 has 1.0") == 1
    assert run.output.count("going back to step") == len(flags)

    rerun = launch([sys.executable, "-c", SWEEP.replace("factor if", "1 if"), "trial", "1", "nan"])
    assert rerun.wait() == 0, rerun.output
    assert "trial 1 has 1.0" in rerun.output, "the trial's good step was not kept"


@pytest.mark.full
@pytest.mark.parametrize("factors", [["1", "nan"], ["nan", "1"]], ids=["last", "first"])
def test_a_sweep_fails_if_its_first_or_last_trial_diverges(launch, factors):
    run = launch([sys.executable, "-c", SWEEP, "trial", *factors], "--unattended")
    assert run.wait() == 5, run.output
    assert "going back has not helped" in run.output


@pytest.mark.full
def test_a_finished_scripts_own_status_is_retried_as_without_the_flag(launch):
    run = launch([sys.executable, "-c", UPLOAD], "--unattended")
    assert run.wait() == 3, run.output
    assert run.output.count("uploaded\n") == 4
