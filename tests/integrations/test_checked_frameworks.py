"""With its default kills, `baftd check` finds that the training programs of these integrations resume exactly."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import ROOT
from tests.support.check import ONE_KILL, assert_exact, run_check
from tests.support.framework_jobs import framework_path

pytestmark = [pytest.mark.full, pytest.mark.timeout(1200)]  # each test starts its framework up to five times

OPTIONS: dict[str, dict[str, Any]] = {
    "accelerate": {"job": "job", "scaler": True, "stateful": True},
    "dcp": {"scenario": "train", "steps": 14},
    "deepspeed": {"job": "job", "stage": 3, "precision": "fp16", "teacher": "engine"},
    "megatron": {"job": "job", "dtype": "bfloat16", "average": True, "steps": 8},
    "mindformers": {"job": "job", "from_python": True, "average": True},
    "torchtitan": {},
}
PREINSTALLED = ("accelerate", "dcp")


@pytest.mark.parametrize("name", OPTIONS)
def test_check_says_exact(name: str, tmp_path: Path) -> None:
    code = f"from tests.support.programs.{name}_job import main; main()"
    command = [sys.executable, "-c", code, json.dumps(OPTIONS[name]), "report.json", "600"]
    env = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "LOCAL_DEFAULT_PATH": str(tmp_path)}
    if name not in PREINSTALLED:
        env["PYTHONPATH"] = str(framework_path(name))
    # TorchTitan's last step writes an export, which the next run would load.
    options = ("--steps", "4") if name == "torchtitan" else ()
    assert_exact(command, options=options, env=env, cwd=tmp_path)


@pytest.mark.parametrize("name", ["lightning", "transformers", "mindspore"])
def test_an_unmodified_script_is_exact_in_several_epochs(name: str, tmp_path: Path) -> None:
    command = [sys.executable, ROOT / f"tests/support/programs/unmodified/{name}_script.py"]
    env = {**os.environ, "SCENARIO": json.dumps({"epochs": 3})}
    document = assert_exact(command, options=("--auto-attach",), env=env, cwd=tmp_path)
    assert len(document["kill_points"]) > 1
    assert {gap["kind"] for gap in document["not_tested"]} <= {"later_steps", "epoch_end"}


@pytest.mark.parametrize("is_registered", [False, True])
def test_an_ema_that_only_a_hook_of_accelerate_saves(is_registered: bool, tmp_path: Path) -> None:
    command = [sys.executable, ROOT / "tests/support/programs/diffusers_ema_job.py", *["register"] * is_registered]
    env = {**os.environ, "PYTHONPATH": str(framework_path("diffusers"))}
    checked = run_check(command, options=("--json", *ONE_KILL), env=env, cwd=tmp_path)
    assert checked.code == (0 if is_registered else 5), checked.out + checked.err
    assert ["EMAModel `ema`" in cause["text"] for cause in checked.document["causes"]] == [True] * (not is_registered)


def test_an_average_outside_the_tree_of_jax() -> None:
    script = """
import jax, baft_jax
update = jax.jit(lambda tree: {"w": tree["w"] * 0.5 + 1}, donate_argnums=0)
initial, average, key = {"w": jax.numpy.ones((4, 40))}, {"w": jax.numpy.zeros((4, 40))}, jax.random.key(0)
with baft_jax.attach(job="job") as ckpt:
    state = ckpt.resume(initial)
    for _ in range(ckpt.steps, 20):
        state = update(state)
        average = jax.tree.map(lambda old, new: 0.9 * old + 0.1 * new, average, state)
        ckpt.step(state)
"""
    env = {**os.environ, "PYTHONPATH": str(framework_path("jax"))}
    checked = run_check([sys.executable, "-c", script], options=("--json", *ONE_KILL), env=env)
    assert checked.code == 5, checked.out + checked.err
    assert "`average['w']`." in checked.document["causes"][0]["text"]
