"""Find the sources of installed frameworks without importing them, and imitate releases that lack a name."""

from __future__ import annotations

import re
import sys
from importlib import metadata
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import pytest

from baft_client.adapter._private_names import PRIVATE_NAMES, Names
from baft_client.adapter.release_checks import package_of
from baftd.releases import DISTRIBUTIONS
from tests.support.framework_jobs import framework_path

DIRECTORIES = {
    "litdata": "streams",
    "megatron.core": "megatron",
    "streaming": "streams",
    "torchrec": "torchrec",
    "torchtitan": "torchtitan",
    "trl": "trl",
}
"""The packages that are installed outside the environment, and their names in scripts/frameworks."""


class Release(NamedTuple):
    root: Path
    version: str

    def source(self, module: str) -> Path:
        return self.root.joinpath(*module.split(".")).with_suffix(".py")


def installed_release(package: str) -> Release:
    """Return the release of `package` that the tests run, or skip the test."""
    path = [str(framework_path(DIRECTORIES[package]))] if package in DIRECTORIES else sys.path
    found = next(iter(metadata.distributions(name=DISTRIBUTIONS.get(package, package), path=path)), None)
    if found is None:
        pytest.skip(f"{package} is not installed")
    return Release(Path(str(found.locate_file(""))), found.version)


def entries_of(package: str) -> list[Names]:
    return [entry for entries in PRIVATE_NAMES.values() for entry in entries if package_of(entry.module) == package]


def remove_name(monkeypatch: pytest.MonkeyPatch, directory: Path, package: str, name: str) -> ModuleType:
    """Point `package` to a copy of its sources in which `name` is renamed. If it is not imported, add a stand-in."""
    release = installed_release(package)
    edited = Release(directory, release.version)
    for module in {entry.module for entry in entries_of(package)}:
        edited.source(module).parent.mkdir(parents=True, exist_ok=True)
        edited.source(module).write_text(re.sub(rf"\b{name}\b", f"{name}_v2", release.source(module).read_text()))
    init = edited.source(f"{package}.__init__")
    init.touch()
    if package not in sys.modules:
        monkeypatch.setitem(sys.modules, package, ModuleType(package))
        vars(sys.modules[package]).update(__version__=release.version, __file__=None)
    monkeypatch.setattr(sys.modules[package], "__file__", str(init))
    return sys.modules[package]


def stand_in(module: str, name: str, *bases: type) -> type:
    """Return an empty class that appears to be a framework's."""
    return type(name, bases, {"__module__": module})
