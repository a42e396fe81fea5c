"""The adapter that `baftd import` names resumes the step, and the other frameworks' adapters refuse it."""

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


def write_sources() -> None:
    import torch
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict

    model = torch.nn.Linear(2, 2, bias=False)
    model.load_state_dict({"weight": torch.from_numpy(WEIGHT)})
    weights, moments = get_state_dict(model, torch.optim.AdamW(model.parameters()))
    dcp.save({"model": weights, "optimizer": moments}, checkpoint_id="dcp")
    dcp.save({"model": weights}, checkpoint_id="dcp-weights")
    header = record_beginning("model.weight", "Float32", WEIGHT.shape, WEIGHT.nbytes)
    Path("ms.ckpt").write_bytes(header + WEIGHT.tobytes())
    for writer in ("ms", "pt"):
        save_file({"model.weight": WEIGHT}, f"{writer}.safetensors", {"format": writer})


def import_step(cli: Cli, job: str, *arguments: str) -> list[str]:
    """Import a step, and return the adapters that the command names."""
    code, document = cli.json("import", *arguments, "--job", job)
    assert code == 0, document
    assert ("initial_step" in str(document["notes"])) == (job == "ms-converted")
    return list(document["adapters"])


def run_adapter(cli: Cli, adapter: str, *jobs: str) -> subprocess.CompletedProcess[str]:
    environ = cli.dirs.environ()
    if adapter == "jax":
        environ |= {"PYTHONPATH": f"{framework_path('jax')}{os.pathsep}{environ['PYTHONPATH']}", "JAX_PLATFORMS": "cpu"}
    command = [sys.executable, str(ROOT / "tests/support/programs/resume_imports.py"), adapter, *jobs]
    run = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=180, check=False)
    assert run.returncode == 0, run.stderr
    return run


@pytest.mark.full
@pytest.mark.timeout(400)
@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize(
    ("adapter", "module", "error"),
    [
        ("torch", "baft_torch", "ModelMismatch"),
        ("dcp", "baft_torch.integrations.dcp", "UsageError"),
        ("mindspore", "baft_mindspore", "ModelMismatch"),
        ("jax", "baft_jax", "ModelMismatch"),
        ("numpy", "baft_client", None),  # it reads the tensors of any job by their stored names
    ],
)
def test_each_format_with_each_adapter(cli: Cli, adapter: str, module: str, error: str | None) -> None:
    write_sources()
    with Daemon(cli.dirs, durable_dir=str(cli.dirs.durable)):
        named = {job: import_step(cli, job, *arguments, "--step", "500") for job, arguments in IMPORTS.items()}
        run_adapter(cli, adapter, "trained")
        for job in ("trained", "dcp", "dcp-verbatim", "ms-ckpt"):
            archive = f"{job}-archive"
            options = ("--format", "archive", "--bits", "8", "--tables", "model.weight", "--to", archive)
            code, document = cli.json("export", "--job", job, *options)
            assert code == 0, document
            named[archive] = import_step(cli, archive, archive)
        run = run_adapter(cli, adapter, *named)
    assert named.pop("trained-archive") == [module]
    assert {*map(tuple, named.values())} == {("baft_torch",), ("baft_torch.integrations.dcp",), ("baft_mindspore",)}
    expected = {job: [500, 12.0] if module in named[job] or error is None else error for job in named}
    expected["trained-archive"] = [1, 12.0]
    assert json.loads(run.stdout.splitlines()[-1]) == expected, run.stderr
    assert ("optimizer keeps its initial state" in run.stderr) == (adapter == "torch")


def test_a_job_that_only_reads_an_import_ends_as_durable(cli: Cli) -> None:
    save_file({"model.weight": WEIGHT}, "ms.safetensors", {"format": "ms"})
    with Daemon(cli.dirs, durable_dir=str(cli.dirs.durable)):
        import_step(cli, "imported", "ms.safetensors", "--step", "500")
        for _ in range(2):
            assert "memory tier" not in run_adapter(cli, "numpy", "imported").stderr


def test_the_text_names_the_adapter_and_its_call(cli: Cli) -> None:
    save_file({"weight": WEIGHT}, "ms.safetensors", {"format": "ms"})
    options = ("ms.safetensors", "--step", "500", "--durable-dir", str(cli.dirs.durable))
    code, out, _ = cli("import", *options, "--job", "text")
    assert code == 0
    assert 'baft_mindspore can resume this step, with job="text".\nCall resume()' in out
    assert import_step(cli, "json", *options) == ["baft_mindspore"]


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
