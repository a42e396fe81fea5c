"""Every adapter saves, restores and exports the same table of values. Most assertions are in the program."""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys

import numpy as np
import pytest
from safetensors.numpy import load_file

from baftd.cli.main import main
from scripts.harness.daemon import ROOT, Daemon, RunDirs
from tests.support.framework_jobs import framework_path
from tests.support.programs import values_job


@pytest.mark.timeout(300)
@pytest.mark.parametrize("framework", ["torch", "mindspore", "jax"])
def test_extra_values_are_saved_restored_and_exported(run_dirs: RunDirs, framework: str) -> None:
    environ = run_dirs.environ() | {"JAX_PLATFORMS": "cpu"}
    if framework == "jax":
        environ["PYTHONPATH"] = f"{framework_path('jax')}{os.pathsep}{environ['PYTHONPATH']}"
    elif importlib.util.find_spec(framework) is None:
        pytest.skip(f"{framework} is not installed")
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable), interval="2 steps"):
        command = [sys.executable, "-m", values_job.__name__, framework]
        run = subprocess.run(command, env=environ, cwd=ROOT, capture_output=True, text=True, timeout=280, check=False)
    assert run.returncode == 0, run.stderr
    assert "extra_not_restorable" not in run.stderr

    export = ["export", "--job", "table", "--durable-dir", str(run_dirs.durable), "--run-dir", str(run_dirs.run)]
    assert main([*export, "--to", str(run_dirs.base / "all")]) == 0
    tensors = load_file(run_dirs.base / "all" / "model.safetensors")
    assert np.array_equal(tensors["extra.dict.large_tensor.value.shadow.0"], values_job.large(1))
    assert tensors["extra.dict.large_tensor.value.shadow.1"].tolist() == [1]
    assert np.array_equal(tensors["extra.dict.large_views.0"], values_job.large(1).reshape(64, -1).T)
    assert not any(name.startswith("extra.random_state") for name in tensors)
    if framework == "mindspore":
        assert main([*export, "--format", "mindspore", "--to", str(run_dirs.base / "ranks")]) == 0
        (file,) = (run_dirs.base / "ranks").rglob("*.ckpt")
        assert b"extra." not in file.read_bytes()
