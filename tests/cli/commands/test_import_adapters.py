"""Whatever `baftd import` accepts is resumed by its adapter, and refused with an explanation by the others."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from baftd.formats.mindspore_checkpoint import record_beginning
from scripts.harness.daemon import ROOT, Daemon
from tests.support.cli import Cli
from tests.support.framework_jobs import framework_path

WEIGHT = np.full((2, 2), 3, np.float32)
IMPORTS = {
    "dcp": ("dcp",),
    "dcp-weights": ("dcp-weights",),
    "dcp-verbatim": ("dcp", "--for", "dcp"),
    "ms-ckpt": ("ms.ckpt",),
    "ms-safetensors": ("ms.safetensors",),
    "ms-converted": ("pt.safetensors",),
}
MINDSPORE = [job for job in IMPORTS if job.startswith("ms-")]


def write_sources() -> None:
    import torch
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict

    model = torch.nn.Linear(2, 2, bias=False)
    model.load_state_dict({"weight": torch.from_numpy(WEIGHT)})
    weights, moments = get_state_dict(model, torch.optim.AdamW(model.parameters()))
    dcp.save({"model": weights, "optimizer": moments}, checkpoint_id="dcp")
    dcp.save({"model": weights}, checkpoint_id="dcp-weights")
    Path("ms.ckpt").write_bytes(record_beginning("weight", "Float32", WEIGHT.shape, WEIGHT.nbytes) + WEIGHT.tobytes())
    for writer in ("ms", "pt"):
        save_file({"weight": WEIGHT}, f"{writer}.safetensors", {"format": writer})


@pytest.mark.full
@pytest.mark.timeout(400)
@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize(
    ("adapter", "resumable", "error"),
    [
        ("torch", ["dcp", "dcp-weights"], "ModelMismatch"),
        ("dcp", ["dcp-verbatim"], "UsageError"),
        ("mindspore", MINDSPORE, "ModelMismatch"),
        ("numpy", MINDSPORE, "LayoutError"),
        ("jax", [], "ModelMismatch"),
    ],
)
def test_each_format_with_each_adapter(cli: Cli, adapter: str, resumable: list[str], error: str) -> None:
    write_sources()
    environ = cli.dirs.environ()
    if adapter == "jax":
        environ |= {"PYTHONPATH": f"{framework_path('jax')}{os.pathsep}{environ['PYTHONPATH']}", "JAX_PLATFORMS": "cpu"}
    with Daemon(cli.dirs, durable_dir=str(cli.dirs.durable)):
        for job, arguments in IMPORTS.items():
            code, document = cli.json("import", *arguments, "--job", job, "--step", "500")
            assert code == 0, document
            assert ("initial_step" in str(document["notes"])) == (job == "ms-converted")
        command = [sys.executable, str(ROOT / "tests/support/programs/resume_imports.py"), adapter, *IMPORTS]
        run = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=300, check=False)
    assert run.returncode == 0, run.stderr
    expected = {job: [500, 12.0] if job in resumable else error for job in IMPORTS}
    assert json.loads(run.stdout.splitlines()[-1]) == expected, run.stderr
    assert ("optimizer keeps its initial state" in run.stderr) == (adapter == "torch")


def test_what_no_adapter_could_resume_is_refused(cli: Cli) -> None:
    with zipfile.ZipFile("lightning.ckpt", "w") as archive:
        archive.writestr("archive/data.pkl", b"")
    for name in ("orbax/500/_CHECKPOINT_METADATA", "trainer/training_args.bin", "zero/mp_rank_00_model_states.pt"):
        Path(name).parent.mkdir(parents=True)
        Path(name).touch()
    for source in ("lightning.ckpt", "orbax", "orbax/500", "trainer", "zero"):
        options = ("--job", "job", "--step", "500", "--durable-dir", str(cli.dirs.durable))
        code, document = cli.json("import", source, *options)
        assert code == (4 if source.endswith(".ckpt") else 2), document
        assert "resume(initial_step=)" in document["error"]["hint"]
    assert not (cli.dirs.durable / "job").exists()
