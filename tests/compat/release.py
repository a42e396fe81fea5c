"""List the releases, extract them from the git history, and run their daemons and trainers."""

from __future__ import annotations

import json
import shutil
import subprocess
import sysconfig
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import ROOT
from scripts.harness.zygote import Zygote
from tests.support.lockstep import PROGRAMS


@dataclass(frozen=True)
class Release:
    """A released commit. `version` is what its processes report."""

    name: str
    commit: str
    version: str

    def __str__(self) -> str:
        return self.name

    @property
    def golden(self) -> Path:
        """Return the directory of the files that this release wrote."""
        return Path(__file__).parent / "golden" / self.name

    def read(self, name: str) -> Any:
        return json.loads((self.golden / f"{name}.json").read_text())


RELEASES = (
    V010 := Release("0.1.0", "f4b950f", "0.1.0"),
    V020 := Release("0.2.0", "8029fa8d", "0.2.0.dev0"),
    V030 := Release("0.3.0", "9107afa6", "0.3.0.dev0"),
    V040 := Release("0.4.0", "167d723a", "0.4.0.dev0"),
    V050 := Release("0.5.0", "80e10148", "0.5.0.dev0"),
    V060 := Release("0.6.0", "61363dae", "0.6.0.dev0"),
)


def releases_since(first: Release) -> tuple[Release, ...]:
    return RELEASES[RELEASES.index(first) :]


def start_release(release: Release, directory: Path) -> Zygote:
    """Build the release in `directory` and return a fork server that imports it. Skip the test if it cannot be."""
    if shutil.which("git") is None or shutil.which("cc") is None:
        pytest.skip("building the release needs git and a C compiler")
    command = ["git", "-C", str(ROOT), "archive", release.commit, "baftd", "clients"]
    archive = subprocess.run(command, capture_output=True, timeout=120, check=False)
    if archive.returncode:
        pytest.skip(f"commit {release.commit} is not in this clone")
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, timeout=120, check=True)
    # Without its own extensions, an editable installation would supply the current ones.
    client = directory / "clients" / "baft_client"
    flags = ["-shared", "-fPIC", "-pthread", "-DPy_LIMITED_API=0x030A0000", f"-I{sysconfig.get_path('include')}"]
    sources = sorted(client.rglob("*.c"))
    subprocess.run(["cc", *flags, *sources, "-o", client / "_engine.abi3.so"], timeout=300, check=True)
    if (digest := directory / "baftd" / "csrc" / "_digest.c").exists():
        sources = [f"-I{client / 'csrc'}", digest, *client.rglob("_isa_*.c")]
        subprocess.run(["cc", *flags, *sources, "-o", directory / "baftd" / "_digest.abi3.so"], timeout=300, check=True)
    return start_zygote(directory)


def start_zygote(directory: Path) -> Zygote:
    """Return a fork server that imports the packages in `directory` in place of this tree's."""
    paths = [str(directory / part) for part in ("", "clients", "adapters")]
    modules = ("select_release", "baftd.cli.main", "baftd.daemon.service", "baft_client.arrays", "lockstep_trainer")
    with tempfile.TemporaryDirectory() as hook:
        Path(hook, "select_release.py").write_text(f"import sys\nsys.path[:0] = {paths!r}\n")
        return Zygote(*modules, path=[hook, PROGRAMS])
