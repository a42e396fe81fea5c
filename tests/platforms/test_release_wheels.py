"""Build the release wheels with scripts/build_wheels.sh, and run their extensions on each platform."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT
from tests.support.platforms import TIMEOUT, Platform

pytestmark = [
    pytest.mark.full,
    pytest.mark.timeout(2 * TIMEOUT),
    pytest.mark.skipif(
        not shutil.which("micromamba") or os.uname().machine != "x86_64", reason="needs micromamba on x86-64"
    ),
]

ARCHITECTURES = ("x86_64", "aarch64")


def build(checkout: Path, output: Path) -> subprocess.CompletedProcess[str]:
    script, environ = checkout / "scripts/build_wheels.sh", os.environ | {"WHEEL_DIR": str(output)}
    return subprocess.run([script], env=environ, capture_output=True, text=True, timeout=TIMEOUT)


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    output = tmp_path_factory.mktemp("wheels")
    done = build(ROOT, output)
    assert done.returncode == 0, done.stderr
    return {name: next(output.glob(f"baftd-*-cp310-abi3-*manylinux_2_17_{name}.whl")) for name in ARCHITECTURES}


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_a_wheel_has_both_extensions_and_every_file_of_the_packages(wheels: dict[str, Path], architecture: str) -> None:
    tracked = subprocess.check_output(["git", "ls-files", "adapters", "baftd", "clients"], cwd=ROOT, timeout=60)
    sources = {name.removeprefix("adapters/").removeprefix("clients/") for name in tracked.decode().splitlines()}
    with zipfile.ZipFile(wheels[architecture]) as archive:
        packed = {name for name in archive.namelist() if ".dist-info/" not in name and not name.endswith("/")}
        (license_file,) = (name for name in archive.namelist() if name.endswith("/LICENSE"))
        assert b"Redistributions in binary form" in archive.read(license_file)  # from xxHash
    assert packed == sources | {"baftd/_digest.abi3.so", "baft_client/_engine.abi3.so"}


@pytest.mark.parametrize("name", ["python-3.10", "python-3.15", "aarch64"])
def test_both_extensions_compute_the_hosts_digests(wheels: dict[str, Path], name: str, tmp_path: Path) -> None:
    platform = Platform(name, tmp_path)
    platform.use_extensions(wheels["aarch64" if name == "aarch64" else "x86_64"])
    program = ("-m", "tests.support.programs.native_digests")
    expected = platform.run(sys.executable, *program, cwd=ROOT, PYTHONPATH=str(ROOT / "clients")).splitlines()
    assert {line.split()[0] for line in expected} == {"engine", "daemon", "scan"}
    assert platform.python(*program).splitlines() == expected


def test_an_extension_that_does_not_compile_fails_the_build(tmp_path: Path) -> None:
    checkout = tmp_path / "checkout"
    subprocess.run(["git", "clone", "--quiet", "--shared", ROOT, checkout], check=True, timeout=120)
    shutil.copy(ROOT / "scripts/build_wheels.sh", checkout / "scripts")
    (checkout / ".venv").symlink_to(ROOT / ".venv")
    (checkout / "baftd/csrc/_digest.c").write_text("#error broken on purpose\n")
    done = build(checkout, tmp_path / "dist")
    assert done.returncode == 1
    assert "baftd/_digest did not compile" in done.stderr
    assert "broken on purpose" in done.stderr
    assert not (tmp_path / "dist").exists()
