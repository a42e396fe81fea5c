"""Incompatible package versions are reported with the command that fixes them."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from types import ModuleType

import pytest

from baftd.errors import UsageError
from scripts.harness.daemon import ROOT


def versions() -> ModuleType:
    """The module by its path: it imports no framework, and its package may not be importable."""
    place = Path(ROOT, "adapters", "baft_mindspore", "_versions.py")
    spec = importlib.util.spec_from_file_location("versions", place)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def checked(mindspore: str, numpy: str) -> None:
    versions().check_versions(mindspore, numpy)


def test_a_distribution_may_be_called_otherwise_than_its_package() -> None:
    assert versions().installed_version("_pytest") == versions().installed_version("pytest") == pytest.__version__
    assert versions().installed_version("no_such_package") == ""


@pytest.mark.parametrize(
    ("mindspore", "numpy", "message"),
    [
        ("", "1.26.4", r"not installed.*pip install 'mindspore>=.*' 'numpy.*<2'"),
        ("2.7.0", "1.26.4", "MindSpore 2.7.0 is too old.*pip install 'mindspore>=2.7.1'"),
        ("1.10.1", "1.26.4", "too old"),
        ("2.10.0", "2.4.6", "does not work with numpy 2.4.6.*pip install 'numpy<2'"),
    ],
)
def test_unsupported_versions_are_refused(mindspore: str, numpy: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        checked(mindspore, numpy)


@pytest.mark.parametrize("mindspore", ["2.7.1", "2.7.1.post1", "2.9.0.post1", "2.10.0", "3.0.0rc1"])
def test_what_works_passes(mindspore: str) -> None:
    checked(mindspore, "1.26.4")


@pytest.mark.parametrize(("mindformers", "mindspore"), [("1.8.0", "2.7.2"), ("1.9.1", "2.9.0"), ("2.0.0", "2.10.0rc1")])
def test_tested_mindformers_pairs_get_no_warning(mindformers: str, mindspore: str) -> None:
    assert versions().check_mindformers(mindformers, mindspore) == ""


@pytest.mark.parametrize(
    ("mindformers", "mindspore", "problem"),
    [
        ("1.8.0", "2.8.0", "requires MindSpore 2.7, but 2.8.0 is installed"),
        ("2.1.0", "2.10.0", "requires MindSpore 2.11, but 2.10.0 is installed"),
        ("2.1.0", "2.11.0", "has not been tested"),
        ("2.2.0", "2.10.0", "has not been tested"),
        ("dev", "2.10.0", "has not been tested"),
    ],
)
def test_other_mindformers_pairs_get_a_warning(mindformers: str, mindspore: str, problem: str) -> None:
    warning = versions().check_mindformers(mindformers, mindspore)
    assert problem in warning
    assert warning.endswith("1.8 with MindSpore 2.7, 1.9 with MindSpore 2.9, 2.0 with MindSpore 2.10")


def test_an_older_mindformers_is_refused() -> None:
    with pytest.raises(UsageError, match=r"MindFormers 1\.7\.0 is too old.*1\.8 with MindSpore 2\.7"):
        versions().check_mindformers("1.7.0", "2.7.1")
