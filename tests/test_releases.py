"""The errors for incompatible framework releases."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module
from types import ModuleType

import pytest

from baft_client.adapter.release_checks import report_if_untested
from baftd.errors import UsageError
from baftd.releases import SUPPORTED, check_not_too_old, explain_missing_names
from tests.support.framework_jobs import framework_path


@pytest.mark.parametrize(
    "statement", ["import torchrec.gone", "from torchrec import gone", "torchrec.gone", "torchrec.Table().gone"]
)
def test_a_missing_name_is_an_incompatible_release(statement, monkeypatch):
    package = ModuleType("torchrec")
    vars(package).update(__version__="9.0", __path__=[], Table=type("Table", (), {"__module__": "torchrec.tables"}))
    monkeypatch.setitem(sys.modules, "torchrec", package)
    expected = r"torchrec 9\.0 is not supported: .*gone.*\. Install a version from 1\.8 to"
    with pytest.raises(UsageError, match=expected), explain_missing_names("torchrec"):
        exec(statement, {"torchrec": package})
    with pytest.raises(ModuleNotFoundError), explain_missing_names("torchrec"):
        import_module("torchrec_dependency")
    with pytest.raises(AttributeError), explain_missing_names("torchrec"):
        sys.gone()


def test_an_absent_framework_keeps_its_error():
    with pytest.raises(ModuleNotFoundError), explain_missing_names("absent_framework"):
        import_module("absent_framework")


def test_versions_are_compared_as_numbers():
    check_not_too_old("lightning", "2.10.0rc1")
    with pytest.raises(UsageError, match=r"transformers 4\.9\.0 is not supported: it is older than 4\.57"):
        check_not_too_old("transformers", "4.9.0")


@pytest.mark.parametrize(
    ("newest", "version", "warnings"),
    [
        ("1.9", "1.9.7+cpu", 0),
        ("1.9", "1.2", 0),
        ("1.9", "unknown", 0),
        ("1.9", "1.10.0rc1", 1),
        ("0.2.78", "0.2.79", 1),
    ],
)
def test_a_release_above_the_range_gets_one_warning(newest, version, warnings, monkeypatch, caplog):
    monkeypatch.setitem(SUPPORTED, "streaming", ("0.1", newest))
    for _ in range(2):
        report_if_untested("streaming", version)
    assert [record.msg.name for record in caplog.records] == ["untested_versions"] * warnings
    assert caplog.text.count(f"mosaicml-streaming {version} is newer than {newest}") == warnings


@pytest.mark.full
@pytest.mark.parametrize(
    ("integration", "name"),
    [
        ("baft_jax", "jax.sharding.AxisType"),
        ("baft_torch.integrations.accelerate", "accelerate.local_sgd.LocalSGD"),
        ("baft_torch.integrations.dcp", "torch.distributed.checkpoint.staging.AsyncStager"),
        ("baft_torch.integrations.transformers", "transformers.trainer_callback.ExportableState"),
    ],
)
def test_an_import_names_the_supported_releases(integration, name, monkeypatch):
    package, module = name.partition(".")[0], name.rpartition(".")[0]
    if package == "jax":
        monkeypatch.setenv("PYTHONPATH", str(framework_path("jax")))
    user = "transformers.trainer" if package == "transformers" else package  # it needs the name itself
    script = f"import {user}, {module}; del {name}; import {integration}"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=250)
    error = done.stderr.splitlines()[-1]
    assert f"UsageError: {package} " in error
    assert "Install a version from" in error
