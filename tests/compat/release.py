"""Extract release 0.1.0 from the git history, and run its daemons and trainers."""

from __future__ import annotations

import shutil
import subprocess
import sysconfig
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT
from scripts.harness.zygote import Zygote
from tests.support.lockstep import PROGRAMS

COMMIT = "f4b950f"


def start_release(directory: Path) -> Zygote:
    """Build the release in `directory` and return a fork server that imports it. Skip the test if it cannot be."""
    if shutil.which("git") is None or shutil.which("cc") is None:
        pytest.skip("building the release needs git and a C compiler")
    command = ["git", "-C", str(ROOT), "archive", COMMIT, "baftd", "clients"]
    archive = subprocess.run(command, capture_output=True, timeout=120, check=False)
    if archive.returncode:
        pytest.skip(f"commit {COMMIT} is not in this clone")
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, timeout=120, check=True)
    # Without its own extension, an editable installation would supply the current one.
    client = directory / "clients" / "baft_client"
    flags = ["-shared", "-fPIC", "-pthread", "-DPy_LIMITED_API=0x030A0000", f"-I{sysconfig.get_path('include')}"]
    sources = sorted(client.glob("*.c"))
    subprocess.run(["cc", *flags, *sources, "-o", client / "_engine.abi3.so"], timeout=300, check=True)
    return start_zygote(directory)


def start_zygote(directory: Path) -> Zygote:
    """Return a fork server that imports the packages in `directory` in place of this tree's."""
    hook = directory / "hook"
    hook.mkdir()
    paths = [str(directory), str(directory / "clients")]
    (hook / "select_release.py").write_text(f"import sys\nsys.path[:0] = {paths!r}\n")
    modules = ("select_release", "baftd.cli.main", "baftd.daemon.service", "baft_client.arrays", "lockstep_trainer")
    return Zygote(*modules, path=[hook, PROGRAMS])
