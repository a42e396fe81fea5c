"""Test the startup hooks of auto-attach in real interpreters, with a stand-in for the framework."""

from __future__ import annotations

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from baftd.run.auto_attach import AutoAttach
from baftd.run.private_directory import read_refusal

TRAIN = "from transformers.trainer import Trainer; print(Trainer().train(3))"
ACCEPTED = {"BAFTD_ACCEPT": "not_attached"}


@pytest.fixture
def auto(tmp_path: Path) -> AutoAttach:
    return AutoAttach("gpt", tmp_path / "records")


@pytest.fixture(scope="module")
def bare_python(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return an interpreter that has no packages, not even baftd."""
    directory = tmp_path_factory.mktemp("bare")
    venv.create(directory, symlinks=True)
    return str(directory / "bin" / "python")


def run(auto: AutoAttach, path: Path, *command: str, **env: str) -> subprocess.CompletedProcess[str]:
    environment = auto.environment({"PATH": os.defpath, "PYTHONPATH": str(path), **env})
    return subprocess.run(command, env=environment, cwd=path, capture_output=True, text=True, timeout=60, check=False)


def write_framework(path: Path, source: str = "class Trainer:\n    def train(self, x): return 2 * x\n") -> None:
    (path / "transformers").mkdir()
    (path / "transformers" / "__init__.py").touch()
    (path / "transformers" / "trainer.py").write_text(source)


def test_process_without_a_framework_is_undisturbed(auto: AutoAttach, bare_python: str, tmp_path: Path) -> None:
    code = "import sys; print(*sorted(sys.modules)); print(*sys.path, sep=':')"
    hooked = run(auto, tmp_path, bare_python, "-c", code)
    plain = run(auto, tmp_path, "env", f"PYTHONPATH={tmp_path}", bare_python, "-c", code)
    (modules, path), (plain_modules, plain_path) = hooked.stdout.splitlines(), plain.stdout.splitlines()
    assert set(modules.split()) - set(plain_modules.split()) <= {"sitecustomize", "_baftd_hooks", "__future__"}
    assert (path, hooked.stderr) == (plain_path, "")
    assert "imported none of" in auto.report().summary()


def test_existing_sitecustomize_runs_once(auto: AutoAttach, bare_python: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("print('loaded')\nVALUE = 7\n")
    result = run(auto, tmp_path, bare_python, "-c", "import sitecustomize; print(sitecustomize.VALUE)")
    assert (result.stdout, result.stderr) == ("loaded\n7\n", "")
    assert auto.report().python_started


def test_failing_sitecustomize_is_reported_and_hooks_stay(auto: AutoAttach, bare_python: str, tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import no_such_module\n")
    write_framework(tmp_path)
    assert "no_such_module" in run(auto, tmp_path, bare_python, "-c", TRAIN).stderr
    assert auto.report().refused


@pytest.mark.parametrize("flag", ["-I", "-E", "-S"])
def test_python_that_ignores_the_hooks(auto: AutoAttach, bare_python: str, tmp_path: Path, flag: str) -> None:
    assert run(auto, tmp_path, bare_python, flag, "-c", "pass").returncode == 0
    assert "-I, -E or -S" in auto.report().summary()


def test_environment_without_baftd(auto: AutoAttach, bare_python: str, tmp_path: Path) -> None:
    write_framework(tmp_path)
    result = run(auto, tmp_path, bare_python, "-c", TRAIN, **ACCEPTED)
    assert (result.returncode, result.stdout) == (0, "6\n")
    assert "is NOT checkpointed" in result.stderr
    report = auto.report()
    assert len(report.refused) == 1
    for settings in ({}, {"BAFTD_STRICT": "true", **ACCEPTED}):
        stopped = run(auto, tmp_path, bare_python, "-c", TRAIN, **settings)
        assert (stopped.returncode, stopped.stdout) == (1, "")
    assert not report.attached
    assert f"{bare_python} cannot load baftd's integration" in report.summary()


def write_adapter(path: Path, body: str) -> None:
    package = path / "baft_torch" / "integrations" / "transformers"
    package.mkdir(parents=True)
    (package / "_auto.py").write_text(f"def train(trainer, original, x):\n    {body}\n")


def test_adapter_that_fails_before_training_is_undone(auto: AutoAttach, bare_python: str, tmp_path: Path) -> None:
    write_framework(
        tmp_path, "class Trainer:\n    def train(self, x): return x, vars(self), sys.exc_info()[0]\nimport sys"
    )
    write_adapter(tmp_path, "trainer.hook = trainer.own = 'hook'; trainer._renamed_in_this_version")
    code = "from transformers.trainer import Trainer; t = Trainer(); t.own = 1; print(t.train(3))"
    result = run(auto, tmp_path, bare_python, "-c", code, **ACCEPTED)
    assert (result.returncode, result.stdout) == (0, "(3, {'own': 1}, None)\n")
    assert "is NOT checkpointed" in result.stderr
    assert "_auto.py:2 (AttributeError" in auto.report().summary()
    stopped = run(auto, tmp_path, bare_python, "-c", code)
    assert (stopped.returncode, stopped.stdout) == (1, "")


@pytest.mark.parametrize(("error", "is_lasting"), [("AttributeError", True), ("ConnectionResetError", False)])
def test_only_a_lasting_failure_of_the_set_up_is_a_refusal(auto, bare_python, tmp_path, error, is_lasting) -> None:
    write_framework(tmp_path)
    write_adapter(tmp_path, f"raise {error}")
    assert run(auto, tmp_path, bare_python, "-c", TRAIN, BAFT_RUN_DIR=str(tmp_path)).returncode == 1
    assert (read_refusal(tmp_path) is not None) == is_lasting


def test_training_that_fails_is_not_run_again(auto: AutoAttach, bare_python: str, tmp_path: Path) -> None:
    write_framework(tmp_path, "class Trainer:\n    def train(self, x): print('started'); raise KeyError(x)\n")
    write_adapter(tmp_path, "return original(x)")
    result = run(auto, tmp_path, bare_python, "-c", TRAIN)
    assert (result.returncode, result.stdout) == (1, "started\n")
    assert result.stderr.endswith("KeyError: 3\n")
    assert not auto.report().refused


def test_failing_import_hook_does_not_fail_the_import(auto: AutoAttach, bare_python: str, tmp_path: Path) -> None:
    write_framework(
        tmp_path, "class Frozen(type):\n    __setattr__ = None\nclass Trainer(metaclass=Frozen):\n    train = abs"
    )
    result = run(auto, tmp_path, bare_python, "-c", TRAIN)
    assert (result.returncode, result.stdout) == (0, "3\n")
    assert "training with transformers is NOT checkpointed" in result.stderr


def test_script_that_clears_its_environment(auto: AutoAttach, bare_python: str, tmp_path: Path) -> None:
    write_framework(tmp_path)
    result = run(auto, tmp_path, bare_python, "-c", f"import os; os.environ.clear(); {TRAIN}")
    assert (result.returncode, result.stdout) == (1, "")
    assert "is NOT checkpointed" in result.stderr


def test_framework_without_the_entry_point(auto: AutoAttach, bare_python: str, tmp_path: Path) -> None:
    write_framework(tmp_path, "")
    assert run(auto, tmp_path, bare_python, "-c", "import transformers.trainer").returncode == 0
    assert "does not define it" in auto.report().summary()


def test_hooked_module_keeps_its_loader_and_signature(auto: AutoAttach, bare_python: str, tmp_path: Path) -> None:
    write_framework(tmp_path)
    code = "import inspect, transformers.trainer as m; print(type(m.__loader__), inspect.signature(m.Trainer.train))"
    result = run(auto, tmp_path, bare_python, "-c", code)
    assert result.stdout.endswith("SourceFileLoader'> (self, x)\n")
    assert "No training went through transformers Trainer.train()" in auto.report().summary()


def test_custom_pytorch_loop_is_told_to_attach(auto: AutoAttach, bare_python: str, tmp_path: Path) -> None:
    (tmp_path / "torch.py").touch()
    assert run(auto, tmp_path, bare_python, "-c", "import torch").returncode == 0
    assert "baft_torch.attach()" in auto.report().summary()


def test_job_that_the_script_attaches_counts(auto: AutoAttach, tmp_path: Path) -> None:
    code = "from baft_client import Session; Session.attach('own').close()"
    path = os.pathsep.join(sys.path)
    result = run(auto, tmp_path, sys.executable, "-c", code, PYTHONPATH=path, BAFTD_RUN_DIR="/nonexistent")
    assert result.returncode == 0, result.stderr
    assert auto.report().summary() == "auto-attach: checkpointed job own."
